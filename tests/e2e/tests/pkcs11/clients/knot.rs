//! A name server that signs its zones.

use std::time::Duration;

use hsm_e2e::{Machine, tool, wait};

use super::{DOC_PAGES, install};

const ZONE: &str = "$ORIGIN example.org.\n$TTL 3600\n@ SOA ns admin 1 3600 900 86400 300\n@ NS \
                    ns\nns A 127.0.0.1\n";

#[test]
#[ignore = "variant of command_line_tools_sign_and_issue; \
            needs privileged, systemd, iproute2, knot"]
fn knot_signs_a_zone_and_rolls_its_key_over() {
    tool::require_all(["knotd", "kzonecheck"]);
    let machine = Machine::with_pkcs11_library();
    install(&machine, "knot", "install -d -o knot /var/lib/knot");
    let file = "/var/lib/knot/example.org.zone";
    machine.run(&format!("printf '{ZONE}' > {file} && chown knot {file}")).success();
    machine.follow_doc_section(&DOC_PAGES, "## Knot", &[]);

    let await_signed = |keys: usize| {
        let what = format!("the zone is signed, and has {keys} keys");
        wait::until(&what, Duration::from_secs(60), || {
            let flushed = machine.run("knotc --blocking zone-flush example.org").code == Some(0);
            let zone = machine.run(&format!("cat {file}")).stdout;
            let records = zone.lines().filter(|line| line.contains("\tDNSKEY\t")).count();
            (flushed && zone.contains("RRSIG") && records == keys).then_some(())
        });
        machine.run(&format!("kzonecheck -d on -o example.org {file}")).success();
    };
    await_signed(2);
    machine.reboot_with_late_unseal();
    await_signed(2);
    machine.run("knotc zone-key-rollover example.org zsk").success();
    await_signed(3);
    let keys = machine.run("runuser -u knot -- hsm --user knot --peer key list").success();
    assert_eq!(keys.matches("p384").count(), 3, "{keys}");

    let forge = format!("sed -i 's/127.0.0.1/127.0.0.2/' {file}");
    machine.run(&forge).success();
    assert_ne!(machine.run(&format!("kzonecheck -d on -o example.org {file}")).code, Some(0));
}
