//! A LUKS2 volume whose key is encrypted with a key of the engines.

use hsm_e2e::{Machine, tool};

use super::DOC_PAGES;

#[test]
#[ignore = "needs privileged, systemd, iproute2, cryptsetup"]
fn a_volume_opens_only_while_the_engines_run() {
    tool::require_all(["systemd-cryptenroll", "cryptsetup"]);
    let machine = Machine::with_pkcs11_library();
    // cryptsetup drops what is typed before it has turned off the terminal's echo, and stretches
    // the passphrase for two seconds.
    let format = "printf 'correct horse battery staple' | cryptsetup luksFormat --pbkdf pbkdf2 \
                 --pbkdf-force-iterations 1000";
    let output = machine.follow_doc_section(
        &DOC_PAGES,
        "## Encrypted disks",
        &[("cryptsetup luksFormat", format)],
    );
    assert!(output.contains("New PKCS#11 token enrolled"), "{output}");

    machine.run("systemctl stop hsm-engine").success();
    let open = "cryptsetup open --token-only --test-passphrase disk.img < /dev/null";
    assert_ne!(machine.run(open).code, Some(0));
    machine.run("systemctl start hsm-engine").success();
    machine.await_engines();
    machine.run(open).success();
}
