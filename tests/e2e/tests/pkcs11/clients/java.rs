//! keytool and jarsigner.

use hsm_e2e::{Machine, tool};

use super::{PAGES, certify, make_ca};

/// keytool with the settings of the page.
const KEYTOOL: &str = "keytool -conf /etc/hsm/keytool.conf";

#[test]
#[ignore = "needs privileged, systemd, iproute2, java"]
fn keytool_makes_keys_in_the_engine_and_jarsigner_signs_with_them() {
    tool::require_all(["keytool", "jarsigner", "openssl"]);
    let machine = Machine::with_library();
    let screen = machine.follow(&PAGES, "## Java", &[]);
    assert!(screen.contains("release, PrivateKeyEntry"), "{screen}");
    assert!(screen.contains("jar verified."), "{screen}");

    make_ca(&machine);
    certify(&machine, "release.csr", "release.pem");
    // keytool wants to know the chain up to the root.
    machine.run("cat ca.pem >> release.pem").success();
    machine
        .run(&format!("{KEYTOOL} -importcert -noprompt -alias release -file release.pem"))
        .success();
    let listed = machine.run(&format!("{KEYTOOL} -list -v -alias release")).success();
    assert!(listed.contains("Issuer: CN=CA"), "{listed}");

    // Without attributes in java.cfg, keytool generates a session key and copies it to the token.
    machine.run("sed -i /attributes/d /etc/hsm/java.cfg").success();
    let generate = "-genkeypair -providername SunPKCS11-hsm -keyalg RSA -keysize 2048";
    machine.run(&format!("{KEYTOOL} {generate} -alias copied -dname CN=copied")).success();

    let keys = machine.run("hsm --user apps --peer key list").success();
    assert_eq!(keys.matches(" engine ").count(), 3, "{keys}");
    assert!(!keys.contains("imported"), "{keys}");
    machine.run(&format!("{KEYTOOL} -delete -alias copied")).success();
    let keys = machine.run("hsm --user apps --peer key list").success();
    assert_eq!(keys.matches(" engine ").count(), 2, "{keys}");
}
