//! A LUKS2 volume whose key is encrypted with a key of the engines.

use hsm_e2e::{Machine, tool};

use super::PAGES;

#[test]
fn a_volume_opens_with_the_engines_and_not_without() {
    let Some(_) = tool::find_all(["systemd-cryptenroll", "cryptsetup"]) else { return };
    let Some(machine) = Machine::with_library() else { return };
    // cryptsetup drops what is typed before it has turned off the terminal's echo, and stretches the
    // passphrase for two seconds.
    let quick = "printf 'correct horse battery staple' | cryptsetup luksFormat --pbkdf pbkdf2 \
                 --pbkdf-force-iterations 1000";
    let screen = machine.follow(&PAGES, "## Encrypted disks", &[("cryptsetup luksFormat", quick)]);
    assert!(screen.contains("New PKCS#11 token enrolled"), "{screen}");

    machine.run("systemctl stop hsm-engine").success();
    let open = "cryptsetup open --token-only --test-passphrase disk.img < /dev/null";
    assert_ne!(machine.run(open).code, Some(0));
    machine.run("systemctl start hsm-engine").success();
    machine.await_engines();
    machine.run(open).success();
}
