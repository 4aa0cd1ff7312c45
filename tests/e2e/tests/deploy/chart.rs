//! The Helm chart, installed as docs/deploy.md says.

use crate::kubernetes::with_cluster;
use crate::workstation::Workstation;

const INSTALL: &str = "helm install hsm deploy/chart --values deploy/site.yaml";
const UPGRADE: &str = "helm upgrade hsm deploy/chart --reuse-values --wait --timeout 10m";
/// Command prefix that runs a program in the first engine pod.
const FIRST: &str = "kubectl exec hsm-engine-0 --";
/// `hsm`, logged in as the user web.
const WEB: &str = "hsm --user web --password-file /tmp/web";
/// `hsm`, logged in as the user ca.
const CA: &str = "hsm --user ca --password-file /tmp/ca";

/// The pause between pods allows for DNS caching, and the tests have no DNS cache.
fn shorten_pause(operator: &Workstation) {
    operator.sh("echo 'engine: {minReadySeconds: 10}' >>deploy/site.yaml");
}

fn await_log(operator: &Workstation, pod: u8, expected: &str) {
    operator.until(&format!("grep '{expected}' pods/hsm-engine-{pod}/admin/log"));
}

fn await_site(operator: &Workstation) {
    operator.until("visit --connect-timeout 3 | grep -x 'a page'");
}

fn trust_private_ca(operator: &Workstation) {
    await_log(operator, 0, "part of the cluster");
    operator.until(&format!("{FIRST} {CA} object show site-ca >ca.pem"));
}

#[test]
#[ignore = "manual: cargo xtask images --check"]
fn with_etcd_a_site_outlives_an_upgrade_and_lost_volumes() {
    with_cluster(|operator| {
        shorten_pause(operator);
        assert!(operator.follow_doc_section("### Install the chart").ends_with("a page"));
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
        // No pod may need the admin's first password after this.
        operator.sh(&format!(
            "{FIRST} hsm --user admin --password-file /tmp/admin user change-password \
             --new-password-file /tmp/ca"
        ));
        let serial = "visit -w '%{certs}' | grep -m1 Serial";
        let before = operator.sh(serial);
        operator.assert_no_downtime("all engines and proxies replaced", || {
            operator
                .sh(&format!("{UPGRADE} --set engine.settings.key-cache=99,privateCa.serial=2"));
            operator.sh("kubectl rollout status statefulset/hsm-engine");
        });
        assert_ne!(operator.sh(serial), before);
        operator.assert_no_downtime("the first engine's volume lost", || {
            operator.follow_doc_section("### An engine's volume is lost");
            await_log(operator, 0, "this is machine 3; it has all");
            await_log(operator, 0, "part of the cluster");
        });
        operator.assert_no_downtime("etcd's volumes lost", || {
            operator.follow_doc_section("### A volume of etcd is lost");
            operator.until(&format!("kubectl exec hsm-engine-2 -- {WEB} key info www"));
        });
        operator.follow_doc_section("### A certificate of your CA");
        operator.sh(&format!("certify; {UPGRADE} --set-file sites.www.chain=www.pem"));
        await_site(operator);
    });
}

#[test]
#[ignore = "manual: cargo xtask images --check"]
fn with_custodians_each_pod_waits_for_their_shares() {
    with_cluster(|operator| {
        operator.follow_doc_section("### Secrets of your own");
        operator.sh("kubectl delete secret hsm-unseal");
        let values = "engine.unseal=custodians,engine.replicas=2,secrets.create=false";
        operator.sh(&format!("{INSTALL} --set {values}"));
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
#[ignore = "manual: cargo xtask images --check"]
fn one_volume_comes_back_from_a_backup_and_moves_to_etcd() {
    with_cluster(|operator| {
        shorten_pause(operator);
        operator.sh(&format!(
            "dpkg-deb -x target/dist/hsm-tools_*_$(dpkg --print-architecture).deb tools
             to=$(tools/usr/bin/hsm backup keygen --out identity | grep -om1 'age1[a-z0-9]*')
             {INSTALL} --set engine.store=volume,engine.settings.backup.recipients={{$to}} \
                 --set engine.settings.backup.directory=/var/lib/hsm-engine/state/backups"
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
        operator.follow_doc_section("### Restore a backup");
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
#[ignore = "manual: cargo xtask images --check"]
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
#[ignore = "manual: cargo xtask images --check"]
fn the_kms_answers_behind_its_proxy() {
    with_cluster(|operator| {
        shorten_pause(operator);
        operator.sh(&format!("{INSTALL} --set engine.store=volume"));
        trust_private_ca(operator);
        let access_key = operator.follow_doc_section("### hsm-kms");
        std::fs::write(operator.path("access-key"), access_key).unwrap();
        operator.until("curl --fail -m5 --cacert ca.pem https://hsm-kms.default.svc/healthz");
        assert!(operator.sh("kms CreateKey '{}'").contains("KeyMetadata"));
        assert!(!operator.sh(&format!("{FIRST} {WEB} key list")).contains("hsm-kms"));
        let config = operator.sh("kubectl get configmap hsm-engine -o jsonpath='{.data}'");
        assert!(config.contains("mib = 2560"), "{config}");
    });
}
