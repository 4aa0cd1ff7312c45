//! Follows "Removing" in docs/install.md, as the end of other tests.

use hsm_e2e::Machine;
use hsm_e2e::page::{self, Step};

use crate::setup::{read, write};

const PAGE: &str = include_str!("../../../../docs/install.md");
const DISKS: &str = "/etc /root /var/lib /var/log /usr/local/bin /usr/local/lib";

/// Enables every unit that is shipped or that the manual prints, and creates the other files that
/// the manual names. A new recipe therefore fails the test until the removal steps cover it.
pub(crate) fn add_the_files_of_other_recipes(machine: &Machine) {
    let script = r"set -e
        units=/etc/systemd/system
        cp -rn docs/systemd/hsm-* $units
        places='etc|etc/ssl|etc/systemd/system|etc/pkcs11/modules|var/lib|var/log|usr/local/lib'
        for path in $(grep -ohP '/('$places')/hsm[\w@.-]*+(?<![-.])(?![*{])' docs/*.md); do
            test -e $path || install -D -m 644 /dev/null $path
        done
        install -D /dev/null /var/lib/private/hsm-audit/cursor
        install -D /dev/null /var/lib/hsm-setup-saved/etc/password
        install -D /dev/null /etc/letsencrypt/renewal-hooks/deploy/hsm-proxy
        ln -s /usr/local/lib/hsm-lexicon/bin/lexicon /usr/local/bin
        for unit in $(ls $units | grep -E '^hsm-.*\.(service|socket|path|timer)$'); do
            ln -sf ../$unit $units/multi-user.target.wants/$(echo $unit | sed 's/@\./@a./')
        done";
    machine.run(script).success();
}

/// Checks that no file, user, process, unit or secret is left, and that the machine still boots.
pub(crate) fn remove_everything(machine: &Machine, secrets: &[&str]) {
    let unseal = read(machine, "/etc/hsm-engine/unseal");
    let searches = secrets.iter().copied().chain([unseal.trim()]);
    let searches: Vec<_> = searches.map(|it| format!("grep -rlF -e '{it}' {DISKS}")).collect();
    for search in &searches {
        machine.run(search).success();
    }
    let copies = "/var/lib/hsm-engine.old /var/lib/hsm-engine-backups /etc/hsm-engine.bak";
    machine.run(&format!("mkdir {copies}")).success();
    for step in page::steps(&[PAGE], "## Uninstalling") {
        let Step::Command(line) = step else { panic!("unexpected {step:?}") };
        // These commands need bash's brace expansion.
        write(machine, "/etc/step", &line);
        machine.run("bash -e /etc/step").success();
    }
    // The operator's own copies have survived.
    machine.run(&format!("rmdir {copies}")).success();
    let leftovers = format!(
        "find {DISKS} -name 'hsm*' -o -name 'libhsm*' -o -lname '*/hsm*'
         grep hsm- /etc/passwd /etc/group
         grep -ls ^hsm /proc/*/comm; systemctl list-units --all --no-legend 'hsm*'; {}",
        searches.join("; ")
    );
    assert_eq!(machine.run(&leftovers).stdout, "");
    machine.reboot();
    assert_eq!(machine.run(&leftovers).stdout, "");
}
