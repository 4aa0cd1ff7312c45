//! Renders the chart and the template with the options that the deployment tests don't use.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use data_encoding::BASE64;
use hsm_e2e::{CommandOutput, KeyInventory, run};
use serde_json::{Value, json};

use crate::json::{items, text};
use crate::workstation::TESTS;

const REQUIRED: &str = "Bucket=bucket Host=a.example Upstream=http://web KeyName=key";

const EXISTING_VPC: &str = "ExistingVpc=vpc-1 MachineSubnets=subnet-1,subnet-2,subnet-3 \
    BalancerSubnets=subnet-a,subnet-b,subnet-c Zone1=x Zone2=y Zone3=z \
    Address1=172.31.0.5 Address2=172.31.0.50 Address3=172.31.32.7";

/// Runs a shell script in a directory that has `deploy`, and `input` in the file `parameters`.
fn shell(script: &str, input: &str) -> CommandOutput {
    let folder = tempfile::tempdir().unwrap();
    symlink(format!("{TESTS}/../../../../deploy"), folder.path().join("deploy")).unwrap();
    fs::write(folder.path().join("parameters"), input).unwrap();
    let path = std::env::var("HSM_E2E_PATH").expect("run this by `cargo xtask images --check`");
    let mut command = Command::new("sh");
    command.env_clear().env("PATH", path).env("HOME", folder.path()).env("TESTS", TESTS);
    run(command.current_dir(folder.path()).args(["-ec", script]))
}

/// Omits the Secrets, whose keys take seconds to generate.
fn render_chart(values: &Value) -> Vec<Value> {
    render_chart_with("--set secrets.create=false", values)
}

fn render_chart_with(options: &str, values: &Value) -> Vec<Value> {
    let helm = "helm template hsm deploy/chart --values deploy/site.yaml --values parameters";
    let manifests = shell(&format!("{helm} {options}"), &values.to_string()).success();
    manifests.split("\n---\n").map(|manifest| serde_saphyr::from_str(manifest).unwrap()).collect()
}

fn find<'a>(manifests: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let is_wanted = |manifest: &&Value| {
        manifest["kind"] == kind && text(&manifest["metadata"]["name"]).starts_with(name)
    };
    manifests.iter().find(is_wanted).unwrap_or_else(|| panic!("no {kind} {name}"))
}

fn render_template(zones: &str, parameters: &str) -> CommandOutput {
    let all = format!("{REQUIRED} Bundle={} {parameters}", "0".repeat(64));
    shell(&format!("python3 \"$TESTS/aws/mock.py\" render {zones}"), &all.replace(' ', "\n"))
}

/// Returns the number that the user data gives the machine with this address.
fn machine_number(resources: &Value, address: &str) -> String {
    let user_data = text(&resources["Launch"]["LaunchTemplateData"]["UserData"]);
    let line = user_data.lines().find(|line| line.starts_with("number=")).unwrap();
    let ip = format!("ip() {{ echo '2: ens5    inet {address}/20 scope global ens5'; }}");
    shell(&format!("{ip}\n{line}\nprintf %s \"$number\""), "").success()
}

#[test]
#[ignore = "manual: cargo xtask images --check"]
fn the_secrets_of_the_chart_and_of_its_script_have_recommended_keys() {
    let manifests = render_chart_with("", &json!({ "gateway": { "enabled": true } }));
    let mut inventory = KeyInventory::default();
    for name in ["hsm-tls", "hsm-gateway", "hsm-etcd"] {
        for (file, content) in find(&manifests, "Secret", name)["data"].as_object().unwrap() {
            let content = BASE64.decode(text(content).as_bytes()).unwrap();
            inventory.add_file(&format!("{name}/{file}"), &content);
        }
    }
    let create = "sh deploy/certificates.sh secrets DNS:etcd";
    inventory.add_files(|script| shell(&format!("{create}; {script}"), "").success(), "secrets");
    inventory.assert_recommended(&[]);
}

#[test]
#[ignore = "manual: cargo xtask images --check"]
fn the_chart_uses_the_configured_acme_challenge() {
    for (acme, expected) in [
        (json!({ "terms-agreed": true }), "http-01"),
        (json!({ "terms-agreed": true, "challenge": "dns-01" }), "dns-01"),
    ] {
        let manifests = render_chart(&json!({
            "sites": { "www": { "acme": true } },
            "acme": { "claim": "shared" },
            "proxy": { "settings": { "acme": acme } },
        }));
        let config = text(&find(&manifests, "ConfigMap", "hsm-proxy")["data"]["proxy.toml"]);
        assert!(config.contains(&format!("challenge = \"{expected}\"")), "{config}");
    }
}

#[test]
#[ignore = "manual: cargo xtask images --check"]
fn the_chart_overrides_the_plain_listener_under_either_name() {
    for key in ["plain-listen", "redirect-listen"] {
        let settings = json!({ "proxy": { key: ["0.0.0.0:81"] } });
        let manifests = render_chart(&json!({ "proxy": { "settings": settings } }));
        let config = text(&find(&manifests, "ConfigMap", "hsm-proxy")["data"]["proxy.toml"]);
        assert!(config.contains(":8080") && !config.contains(":81"), "{config}");
    }
}

#[test]
#[ignore = "manual: cargo xtask images --check"]
fn the_chart_has_no_ipv4_listener_in_an_ipv6_cluster() {
    let enabled = json!({ "enabled": true });
    let manifests = render_chart(&json!({ "ipv6": true, "gateway": enabled, "kms": enabled }));
    for name in ["hsm-engine", "hsm-proxy", "hsm-kms"] {
        assert!(find(&manifests, "ConfigMap", name).to_string().contains("[::]:"), "{name}");
    }
    // Go, and so etcd, listens on both families for this address.
    for manifest in manifests.iter().filter(|it| it["metadata"]["name"] != "hsm-etcd") {
        assert!(!manifest.to_string().contains("0.0.0.0"), "{manifest}");
    }
}

#[test]
#[ignore = "manual: cargo xtask images --check"]
fn the_chart_passes_pod_and_service_values_on() {
    let affinity = json!({ "nodeAffinity": { "a": 1 }, "podAntiAffinity": { "b": 2 } });
    let volume = json!({ "name": "extra", "emptyDir": {} });
    let mount = json!({ "name": "extra", "mountPath": "/extra" });
    let etcd = json!({ "podAnnotations": { "team": "web" }, "affinity": affinity });
    let mut engine = etcd.clone();
    engine["extraVolumes"] = json!([volume]);
    engine["extraVolumeMounts"] = json!([mount]);
    let mut proxy = engine.clone();
    proxy["service"] = json!({ "type": "LoadBalancer", "loadBalancerClass": "example.org/lb" });
    let mut kms = proxy.clone();
    kms["enabled"] = true.into();
    let manifests =
        render_chart(&json!({ "proxy": proxy, "engine": engine, "etcd": etcd, "kms": kms }));

    for (kind, name, containers) in [
        ("Deployment", "hsm-proxy", &["proxy"][..]),
        ("Deployment", "hsm-kms", &["proxy", "kms"]),
        ("StatefulSet", "hsm-engine", &["engine", "admin"]),
        ("StatefulSet", "hsm-etcd", &[]),
    ] {
        let pod = &find(&manifests, kind, name)["spec"]["template"];
        let annotations = &pod["metadata"]["annotations"];
        assert_eq!(annotations["team"], "web", "{name}");
        assert_eq!(annotations["checksum/config"].is_string(), name != "hsm-etcd");
        assert_eq!(pod["spec"]["affinity"], affinity, "{name}");
        assert_eq!(items(&pod["spec"]["volumes"]).contains(&volume), !containers.is_empty());
        let mounting = items(&pod["spec"]["containers"])
            .iter()
            .filter(|container| items(&container["volumeMounts"]).contains(&mount));
        let mounting: Vec<_> = mounting.map(|container| text(&container["name"])).collect();
        assert_eq!(mounting, containers);
    }
    let job = &find(&manifests, "Job", "hsm-sites")["spec"]["template"];
    assert_eq!(job["spec"]["affinity"], json!({ "nodeAffinity": { "a": 1 } }));
    for name in ["hsm-proxy", "hsm-kms"] {
        let service = &find(&manifests, "Service", name)["spec"];
        assert_eq!(service["loadBalancerClass"], "example.org/lb");
    }
}

#[test]
#[ignore = "manual: cargo xtask images --check"]
fn the_template_works_with_two_zones() {
    let default = render_template("x y z", "").json();
    assert_eq!(default["Balancer"]["Subnets"], json!(["Public1", "Public2", "Public3"]));
    assert_eq!(machine_number(&default, "10.77.2.10"), "2");

    let resources = render_template("x y", "Zone1=x Zone2=y Zone3=x").json();
    assert_eq!(resources["Balancer"]["Subnets"], json!(["Public1", "Public2"]));
    assert!(text(&resources["Settings"]["Value"]).contains("ZONES='x y x'"));
    assert!(render_template("x y", "Zone3=x").stderr.contains("Zone1, Zone2 and Zone3 together"));
}

#[test]
#[ignore = "manual: cargo xtask images --check"]
fn the_template_joins_an_existing_vpc() {
    let resources = render_template("x y z", EXISTING_VPC).json();
    assert!(resources["Vpc"].is_null() && resources["Nat"].is_null());
    assert_eq!(resources["MachineGroup"]["VpcId"], "vpc-1");
    assert_eq!(resources["Balancer"]["Subnets"], json!(["subnet-a", "subnet-b", "subnet-c"]));
    for (number, address) in (1..).zip(["172.31.0.5", "172.31.0.50", "172.31.32.7"]) {
        let machine = &resources[format!("Machine{number}")];
        assert_eq!(machine["SubnetId"], format!("subnet-{number}"));
        assert_eq!(machine["PrivateIpAddress"], address);
        assert_eq!(machine_number(&resources, address), number.to_string());
        let setting = format!("ADDRESS{number}='{address}'");
        assert!(text(&resources["Settings"]["Value"]).contains(&setting));
    }
    assert!(render_template("x y z", "ExistingVpc=vpc-1").stderr.contains("ExistingVpc requires"));
    assert!(
        render_template("x y z", "Address1=10.0.0.1").stderr.contains("together with ExistingVpc")
    );
}
