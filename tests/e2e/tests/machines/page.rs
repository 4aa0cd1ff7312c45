//! Follows docs/machines.md on a machine whose systemd has the shipped units.

use hsm_e2e::{Machine, tool, wait};

const PAGE: &str = include_str!("../../../../docs/machines.md");

/// Creates a CA and one certificate for both client and server, and starts a single-member etcd.
const START_ETCD: &str = "mkdir /etc/hsm-store-link && cd /etc/hsm-store-link && umask 077 && \
    new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes' && \
    $new -subj /CN=CA -keyout ca.key -out ca.pem && \
    $new -subj /CN=link -keyout link.key -out link.pem -CA ca.pem -CAkey ca.key \
        -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.7 && \
    setsid --fork etcd --data-dir=/media/etcd --max-txn-ops=10000 --max-request-bytes=8388608 \
        --listen-client-urls=https://127.0.0.7:2379 --advertise-client-urls=https://127.0.0.7:2379 \
        --client-cert-auth --trusted-ca-file=ca.pem --cert-file=link.pem --key-file=link.key \
        >/run/etcd.log 2>&1";

#[test]
#[ignore = "needs privileged, systemd, iproute2, etcd"]
fn the_documented_setup_of_the_first_machine_works() {
    tool::require("etcd");
    let machine = Machine::with_pkcs11_library();
    machine.run(START_ETCD).success();
    wait::eventually("etcd serves", || {
        machine.run("grep 'serving client' /run/etcd.log").code == Some(0)
    });
    let replacements = [
        (r#", "https://192.0.2.8:2379", "https://192.0.2.9:2379""#, ""),
        ("192.0.2.", "127.0.0."),
        ("useradd --system", "useradd --system --uid 791"),
        ("991", "791"),
    ];
    machine.follow_doc_section(&[PAGE], "### On every machine", &replacements);
    let status = "hsm-engine store status --config /etc/hsm-engine/engine.toml";
    wait::eventually("the link is connected", || {
        machine.run(status).stdout.contains("hsm-store-link is connected: etcd")
    });
    let transcript =
        machine.follow_doc_section(&[PAGE], "### The first machine publishes its store", &[]);
    assert!(transcript.contains("this is machine 0"), "{transcript}");

    // Although root ran the commands, the engine's user can still open all files.
    machine.run(&format!("systemctl stop hsm-engine && {status}")).success();
    machine.reboot();
    wait::eventually("the machine is in touch", || {
        let info = machine.run("hsm cluster info").stdout;
        info.contains("in-touch") && info.contains("tcp://127.0.0.7:2224")
    });
}
