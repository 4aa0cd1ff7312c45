//! The Helm chart, installed as docs/kubernetes.md says.

mod previous_release;

use hsm_e2e::{KeyInventory, binary};

use crate::gateway;
use crate::kubernetes::{with_cluster, with_dns_cache, with_node};
use crate::workstation::{Workstation, commands};

const INSTALL: &str = "helm install hsm deploy/chart --values deploy/site.yaml \
                       --set image.registry=registry.example.org/hsm";
const UPGRADE: &str = "helm upgrade hsm deploy/chart --reuse-values --wait --timeout 10m";
/// `helm uninstall --wait` does not wait for pods.
const NO_PODS: &str = "kubectl wait --for delete pods --all --timeout 5m";
/// Command prefix that runs a program in the first engine pod.
const FIRST: &str = "kubectl exec hsm-engine-0 --";
/// `hsm`, logged in as the user web.
const WEB: &str = "hsm --user web --password-file /tmp/web";
/// `hsm`, logged in as the user ca.
const CA: &str = "hsm --user ca --password-file /tmp/ca";

/// The pause between pods allows for DNS caching, which `with_cluster` turns off.
fn shorten_pause(operator: &Workstation) {
    operator.sh("echo 'engine: {minReadySeconds: 10}' >>deploy/site.yaml");
}

fn await_log(operator: &Workstation, pod: u8, expected: &str) {
    operator.until(&format!("kubectl logs hsm-engine-{pod} | grep '{expected}'"));
}

fn await_site(operator: &Workstation) {
    operator.until("visit --connect-timeout 3 | grep -x 'a page'");
}

fn trust_private_ca(operator: &Workstation) {
    await_log(operator, 0, "part of the cluster");
    operator.until(&format!("{FIRST} {CA} object show site-ca >ca.pem"));
}

/// The last command is retried, because a Service learns of a ready pod after Helm does.
fn install_as_documented(operator: &Workstation) {
    let commands = commands("## Install the chart");
    let (install, visit) = commands.trim_end().rsplit_once('\n').unwrap();
    operator.sh(install);
    operator.until(&format!("{visit} | grep -x 'a page'"));
}

/// Deletes a StatefulSet's pod, and waits until its successor is ready.
fn replace_pod(operator: &Workstation, name: &str) {
    operator.sh(&format!(
        "kubectl delete pod {name}
         kubectl wait --for create --timeout 5m pod/{name}
         kubectl wait --for condition=Ready --timeout 5m pod/{name}"
    ));
}

fn certificate_serial(operator: &Workstation) -> String {
    operator.sh("visit -w '%{certs}' | grep -m1 Serial")
}

fn assert_keys_are_recommended(operator: &Workstation) {
    let mut inventory = KeyInventory::default();
    let template = "{{range .items}}{{range .data}}{{base64decode .}}{{end}}{{end}}";
    let secrets = operator.sh(&format!("kubectl get secrets --output 'go-template={template}'"));
    assert!(secrets.contains("PRIVATE KEY"));
    inventory.add_file("the Secrets", secrets.as_bytes());
    inventory.add_files(|script| operator.sh(script), "ca.pem");
    inventory.add_engines(
        |script| operator.sh(&format!("kubectl exec -i hsm-engine-0 -- sh <<'END'\n{script}\nEND")),
        |user| format!("hsm --user {user} --password-file /tmp/{user}"),
    );
    inventory.assert_recommended(&[]);
}

/// Creates a key, and returns its label and its public key.
fn create_key(operator: &Workstation, label: &'static str) -> (&'static str, String) {
    let generate = "key generate-asymmetric-pair ec --curve p256";
    operator.sh(&format!("{FIRST} {WEB} {generate} --label {label}"));
    (label, operator.sh(&format!("{FIRST} {WEB} key public {label}")))
}

/// Reinstalls over the kept volumes and Secrets, and checks that each engine pod has `keys`.
fn reinstall(operator: &Workstation, pods: u8, keys: &[(&str, String)]) {
    let serial = certificate_serial(operator);
    operator.sh(&format!(
        "helm get values hsm --output yaml >values.yaml
         helm uninstall hsm --wait; {NO_PODS}
         {INSTALL} --values values.yaml --wait --timeout 10m"
    ));
    await_site(operator);
    assert_eq!(certificate_serial(operator), serial);
    for pod in 0..pods {
        for (label, public) in keys {
            let show = format!("kubectl exec hsm-engine-{pod} -- {WEB} key public {label}");
            assert_eq!(&operator.sh(&show), public, "{label} in pod {pod}");
        }
    }
    println!("reinstalled: each of {pods} engine pods has all {} keys", keys.len());
}

/// Deletes pods, restarts and upgrades under load, then reinstalls. Each step adds a key.
fn run_routine_operations(store: &str, engine_pods: u8, pods_to_delete: &[&'static str]) {
    with_dns_cache(|operator| {
        operator.sh(&format!("echo 'engine: {{store: {store}}}' >>deploy/site.yaml"));
        install_as_documented(operator);
        operator.sh(&format!(
            "kubectl get secret hsm-unseal --output yaml >unseal.yaml
             kubectl delete secret hsm-unseal
             ({UPGRADE} 2>&1 || true) | grep 'hsm-unseal is missing'
             grep -v resourceVersion: unseal.yaml | kubectl create --filename -"
        ));
        let mut keys = vec![create_key(operator, "installed")];
        // No pod may need the admin's first password after this.
        operator.sh(&format!(
            "{FIRST} hsm --user admin --password-file /tmp/admin user change-password \
             --new-password-file /tmp/ca"
        ));
        for &pod in pods_to_delete {
            operator.assert_no_downtime(&format!("{pod} deleted"), || replace_pod(operator, pod));
            keys.push(create_key(operator, pod));
        }
        operator.assert_no_downtime("all pods restarted", || {
            operator.sh("kubectl rollout restart statefulset,deployment");
            operator.sh("kubectl rollout status statefulset,deployment");
        });
        keys.push(create_key(operator, "restarted"));
        let before = certificate_serial(operator);
        operator.assert_no_downtime("engines, proxies and certificate upgraded", || {
            operator
                .sh(&format!("{UPGRADE} --set engine.settings.key-cache=99,privateCa.serial=2"));
        });
        assert_ne!(certificate_serial(operator), before);
        keys.push(create_key(operator, "upgraded"));
        reinstall(operator, engine_pods, &keys);
    });
}

/// The only test of the chart in CI, so it uses as few pods as it can.
#[test]
#[ignore = "needs privileged, containerd, kubernetes, etcd, iproute2, nftables, python3, \
            python-grpc"]
fn a_real_node_serves_the_site_from_a_new_engine_pod_and_then_a_gateway() {
    with_node(&["hsm-engine", "hsm-tools", "hsm-proxy", "hsm-gateway"], |operator, _| {
        // First, because the garbage collector looks for new kinds only every 30 seconds.
        gateway::fixture::install_crds(operator);
        operator.sh("echo 'engine: {store: volume}\nproxy: {replicas: 1}' >>deploy/site.yaml");
        install_as_documented(operator);
        assert_keys_are_recommended(operator);
        replace_pod(operator, "hsm-engine-0");
        await_site(operator);
        gateway::serve_two_tenants(operator);
    });
}

#[test]
#[ignore = "manual: cargo xtask images --check; \
            needs privileged, containerd, kubernetes, etcd, iproute2, nftables, python3"]
fn with_etcd_routine_operations_lose_no_handshake_and_no_key() {
    run_routine_operations("etcd", 3, &["hsm-engine-0", "hsm-etcd-0"]);
}

#[test]
#[ignore = "manual: cargo xtask images --check; \
            needs privileged, containerd, kubernetes, etcd, iproute2, nftables, python3"]
fn with_one_volume_routine_operations_lose_no_handshake_and_no_key() {
    run_routine_operations("volume", 1, &["hsm-engine-0"]);
}

#[test]
#[ignore = "manual: cargo xtask images --check; \
            needs privileged, containerd, kubernetes, etcd, iproute2, nftables, python3"]
fn with_etcd_a_site_outlives_lost_volumes() {
    with_cluster(|operator| {
        shorten_pause(operator);
        install_as_documented(operator);
        for (component, port, is_open) in [
            ("proxy", 8443, true),
            ("proxy", 9443, false),
            ("engine", 2223, false),
            ("etcd", 2379, false),
        ] {
            let address = operator.sh(&format!(
                "kubectl get pods -l app.kubernetes.io/component={component} \
                 -o jsonpath='{{.items[0].status.podIP}}'"
            ));
            let output = operator.attempt(&format!("connects {address} {port}"));
            assert_eq!(output.code == Some(0), is_open, "{component}:{port}");
        }
        operator.assert_no_downtime("the first engine's volume lost", || {
            operator.follow_doc_section("## An engine's volume is lost");
            await_log(operator, 0, "this is machine 3; it has all");
            await_log(operator, 0, "part of the cluster");
            operator.until(&format!(
                "{FIRST} hsm --user admin --password-file /tmp/admin cluster forget 0 --yes"
            ));
        });
        operator.assert_no_downtime("etcd's volumes lost", || {
            operator.follow_doc_section("## A volume of etcd is lost");
            operator.until(&format!("kubectl exec hsm-engine-2 -- {WEB} key info www"));
        });
        operator.follow_doc_section("## A certificate of your CA");
        operator.sh(&format!("certify; {UPGRADE} --set-file sites.www.chain=www.pem"));
        await_site(operator);
    });
}

#[test]
#[ignore = "manual: cargo xtask images --check; \
            needs privileged, containerd, kubernetes, etcd, iproute2, nftables, python3"]
fn with_custodians_each_pod_waits_for_their_shares() {
    with_cluster(|operator| {
        operator.follow_doc_section("## Secrets of your own");
        operator.sh("kubectl delete secret hsm-unseal");
        let values = "engine.unseal=custodians,engine.replicas=2,secrets.create=false";
        operator.sh(&format!("{INSTALL} --set {values}"));
        await_log(operator, 0, "hsm cluster init");
        // The Job and the proxies are waiting now, and must stop on SIGTERM.
        operator.until("kubectl logs deployment/hsm-proxy --container prepare | grep .");
        operator.until("kubectl logs --selector app.kubernetes.io/component=sites | grep .");
        operator.sh(&format!("helm uninstall hsm --wait; {NO_PODS}; {INSTALL} --set {values}"));
        await_log(operator, 0, "hsm cluster init");
        operator.sh(&format!(
            "{FIRST} hsm cluster init --custodians 2/3 --share-out /tmp/s
             for n in 1 3; do {FIRST} cat /tmp/s-$n.share >$n.share; done"
        ));
        for pod in [0, 1] {
            await_log(operator, pod, "hsm cluster unseal");
            operator.sh(&format!(
                "kubectl wait --for condition=Ready=false pod/hsm-engine-{pod}
                 for n in 1 3; do
                     kubectl exec -i hsm-engine-{pod} -- hsm cluster unseal --share-file - <$n.share
                 done
                 kubectl wait --for condition=Ready --timeout 5m pod/hsm-engine-{pod}"
            ));
        }
        trust_private_ca(operator);
        await_site(operator);
    });
}

#[test]
#[ignore = "manual: cargo xtask images --check; \
            needs privileged, containerd, kubernetes, etcd, iproute2, nftables, python3"]
fn one_volume_comes_back_from_a_backup_and_moves_to_etcd() {
    with_cluster(|operator| {
        shorten_pause(operator);
        operator.sh(&format!(
            "to=$('{hsm}' backup keygen --out identity | grep -om1 'age1[a-z0-9]*')
             {INSTALL} --set engine.store=volume,engine.settings.backup.recipients={{$to}} \
                 --set engine.settings.backup.directory=/var/lib/hsm-engine/state/backups",
            hsm = binary("hsm").display(),
        ));
        trust_private_ca(operator);
        await_site(operator);
        operator.sh(&format!(
            "{FIRST} hsm --user admin --password-file /tmp/admin backup create
             {FIRST} sh -c 'cat $(ls -t $STATE/backups/*.age | head -1)' >backup.age
             helm uninstall hsm --wait; kubectl delete pvc --all
             {INSTALL} --set engine.store=volume,engine.restore=true"
        ));
        await_log(operator, 0, "hsm backup restore");
        operator.follow_doc_section("## Restore a backup");
        await_site(operator);
        operator.sh(&format!("{UPGRADE} --set engine.store=etcd,engine.replicas=1"));
        await_log(operator, 0, "records; this is machine 0");
        operator.sh(&format!("{UPGRADE} --set engine.replicas=2"));
        operator.sh(&format!("kubectl exec hsm-engine-1 -- {WEB} key info www"));
        await_site(operator);
        let downgrade = operator.attempt(&format!("{UPGRADE} --set engine.store=volume"));
        assert!(downgrade.stderr.contains("can't go back"), "{downgrade:?}");
    });
}

#[test]
#[ignore = "manual: cargo xtask images --check; \
            needs privileged, containerd, kubernetes, etcd, iproute2, nftables, python3, pebble"]
fn acme_brings_the_first_certificate_and_wrong_values_are_refused() {
    with_cluster(|operator| {
        for (wrong, refusal) in [
            ("--set engine.stor=volume", "'stor' not allowed"),
            ("--set engine.settings.state-dir=/tmp", "state-dir"),
            ("--set 'sites.www.hosts={a b}'", "does not match pattern"),
            ("--set sites.www.acme=true", "needs acme.claim"),
            ("--set-file sites.www.chain=other/tls/client.key", "has a private key"),
        ] {
            let output = operator.attempt(&format!("{INSTALL} {wrong}"));
            assert!(output.code == Some(1) && output.stderr.contains(refusal), "{output:?}");
        }
        operator.serve("acme", "serve_acme");
        operator.until("trust_acme");
        operator.sh(&format!(
            "kubectl create --filename \"$TESTS/kubernetes/claim.yaml\"
             {INSTALL} --values \"$TESTS/kubernetes/acme.yaml\" \
                 --set-file proxy.files.authority=other/etcd/ca.crt"
        ));
        await_site(operator);
    });
}

#[test]
#[ignore = "manual: cargo xtask images --check; \
            needs privileged, containerd, kubernetes, etcd, iproute2, nftables, python3"]
fn the_kms_answers_behind_its_proxy() {
    with_cluster(|operator| {
        shorten_pause(operator);
        operator.sh(&format!("{INSTALL} --set engine.store=volume"));
        trust_private_ca(operator);
        let access_key = operator.follow_doc_section("## hsm-kms");
        std::fs::write(operator.path("access-key"), access_key).unwrap();
        operator.sh("address=$(kubectl get service hsm-kms -o jsonpath='{.spec.clusterIP}')
             echo $address hsm-kms.default.svc >>hosts");
        operator.until("curl --fail -m5 --cacert ca.pem https://hsm-kms.default.svc/healthz");
        assert!(operator.sh("kms CreateKey '{}'").contains("KeyMetadata"));
        assert!(!operator.sh(&format!("{FIRST} {WEB} key list")).contains("hsm-kms"));
        let config = operator.sh("kubectl get configmap hsm-engine -o jsonpath='{.data}'");
        assert!(config.contains("mib = 2560"), "{config}");
    });
}
