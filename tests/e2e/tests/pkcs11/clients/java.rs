//! keytool and jarsigner.

use hsm_e2e::{Machine, tool};

use super::{DOC_PAGES, create_ca, sign_csr};

/// keytool with the settings from docs/pkcs11.md.
const KEYTOOL: &str = "keytool -conf /etc/hsm/keytool.conf";

#[test]
#[ignore = "needs privileged, systemd, iproute2, java"]
fn keytool_generates_keys_in_the_engine_and_jarsigner_signs_with_them() {
    tool::require_all(["keytool", "jarsigner", "openssl"]);
    let machine = Machine::with_pkcs11_library();
    let output = machine.follow_doc_section(&DOC_PAGES, "## Java", &[]);
    assert!(output.contains("release, PrivateKeyEntry"), "{output}");
    assert!(output.contains("jar verified."), "{output}");

    create_ca(&machine);
    sign_csr(&machine, "release.csr", "release.pem");
    // keytool requires the chain up to the root.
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
