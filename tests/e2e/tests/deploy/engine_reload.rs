//! `hsm-engine check` and `systemctl reload hsm-engine` with the shipped unit.

use hsm_e2e::{Machine, wait};

const OPERATIONS: &str = include_str!("../../../../docs/operations.md");
const CONFIG: &str = "/etc/hsm-engine/engine.toml";

#[test]
#[ignore = "needs privileged, systemd, iproute2"]
fn check_and_reload_report_the_truth_under_systemd() {
    let machine = Machine::boot();
    let programs = [("cargo xtask release", ""), (" target/release/hsm-proxy", "")];
    machine.follow_doc_section(&[OPERATIONS], "## 1. Programs and users", &programs);
    let uid = machine.run("id -u hsm-proxy").success();
    machine.follow_doc_section(&[OPERATIONS], "## 2. The engines", &[("990", uid.trim())]);
    machine.await_engines();
    machine.follow_doc_section(&[OPERATIONS], "## 3. The cluster and its users", &[]);
    let checked = machine.run("hsm-engine check").success();
    let (library, rest) = checked.split_once('\n').unwrap();
    assert!(library.starts_with("note: ") && library.contains("batches"), "{checked}");
    let (warning, rest) = rest.split_once('\n').unwrap();
    assert!(warning.starts_with("warning: no backup is scheduled"), "{checked}");
    assert_eq!(rest, format!("{CONFIG}: ok\n"));

    for line in ["bogus = 1", "replicas = 3"] {
        machine.run(&format!("sed -i '1i {line}' {CONFIG}")).success();
        assert_eq!(machine.run("systemctl reload hsm-engine").code, Some(1), "{}", machine.log());
        machine.run(&format!("hsm cluster info && sed -i 1d {CONFIG}")).success();
    }
    machine.run(&format!("sed -i '1i zone = \"new\"' {CONFIG}")).success();
    assert_eq!(machine.run("systemctl reload hsm-engine").code, Some(0), "{}", machine.log());
    assert_eq!(machine.run("hsm cluster info").success().matches(" new ").count(), 2);

    // The supervisor enables the watchdog itself. A shorter timeout saves a minute.
    let property =
        |name| machine.run(&format!("systemctl show --value -p {name} hsm-engine")).success();
    let await_watchdog =
        |timeout| wait::eventually(timeout, || property("WatchdogUSec").trim() == timeout);
    await_watchdog("1min");
    let unit = "/etc/systemd/system/hsm-engine.service";
    machine.run(&format!("sed -i '/^Type=/a WatchdogSec=6s' {unit}")).success();
    machine.run("systemctl daemon-reload && systemctl restart hsm-engine").success();
    for file in [CONFIG, "/etc/hsm-engine/unseal"] {
        machine.run(&format!("mv {file} {file}.away")).success();
        await_watchdog("0");
        machine.run(&format!("mv {file}.away {file}")).success();
        await_watchdog("6s");
    }
    wait::eventually("the supervisor freezes with the watchdog enabled", || {
        machine.run("systemctl kill --kill-who=main -s CONT hsm-engine").success();
        machine.run("systemctl kill --kill-who=main -s STOP hsm-engine").success();
        property("WatchdogUSec") == "6s\n"
    });
    wait::eventually("systemd restarts the frozen supervisor", || property("NRestarts") != "0\n");
    machine.await_engines();

    // systemd has copied the secret, so only the next start would miss it.
    const MISSING: &str = "/etc/hsm-engine/unseal is missing";
    machine.run("mv /etc/hsm-engine/unseal /root/").success();
    assert!(machine.run("hsm-engine check").stderr.contains(MISSING));
    assert_eq!(machine.run("systemctl reload hsm-engine").code, Some(1), "{}", machine.log());
    wait::eventually("the engines warn", || {
        machine.run("hsm cluster info").stdout.contains(MISSING)
    });
    machine.run("systemctl restart hsm-engine");
    wait::eventually("systemd is past its usual limit of five starts", || {
        let restarts = machine.run("systemctl show --value -p NRestarts hsm-engine").success();
        restarts.trim().parse::<u32>().unwrap() > 5
    });
    assert_eq!(machine.run("hsm-engine check").code, Some(70));
    machine.run("mv /root/unseal /etc/hsm-engine/").success();
    machine.await_engines();
    machine.run("hsm-engine check").success();

    // Only root can read the secret, which the check needs for the anchors.
    machine.run("systemctl stop hsm-engine && rm -r /var/lib/hsm-engine/audit").success();
    let check = machine.run("hsm-engine check");
    assert!(check.code == Some(70) && check.stderr.contains("\", \"1@"), "{check:?}");
}
