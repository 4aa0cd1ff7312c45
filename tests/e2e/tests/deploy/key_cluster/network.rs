//! Key machines and web machines on one network. Its switch is a bridge in the first web machine.

use hsm_e2e::{Machine, tool, wait};

use crate::key_machine::{add_proxy, copy, data};
use crate::recovery::TYPED;
use crate::setup::{ANSWERS, SETUP, self_signed, write};

/// The admin's password, for a command that runs without a terminal.
pub(super) const AS_ADMIN: &str = "--password-file /root/admin.password";

/// A pattern, because a single key machine has neither a link nor etcd.
const UNITS: &str = "'hsm-*.service'";

const VISIT: &str = "curl -fsS --max-time 60 --cacert /etc/site.pem --connect-to ::127.0.0.1 \
                     -o /dev/null https://www.example.org/";

pub(super) struct Network {
    pub(super) web1: Machine,
}

impl Network {
    pub(super) fn new() -> Self {
        tool::require_all(["curl", "openssl", "etcd", "etcdctl"]);
        let web1 = boot("hsm hsm-proxy");
        web1.run("ip link add br0 address 02:00:00:00:00:01 type bridge").success();
        web1.run("ip address add 192.0.2.101/24 dev br0 && ip link set br0 up").success();
        self_signed(&web1, "site", "www.example.org");
        Self { web1 }
    }

    /// Boots keysN.example.org, with only the programs.
    pub(super) fn boot_keys(&self, number: u8) -> Machine {
        let keys = boot("hsm hsm-engine hsm-store-link");
        keys.plug_into(&self.web1, &format!("keys{number}"), &format!("192.0.2.{number}/24"));
        keys.run(&format!("umask 077; echo '{TYPED}' >/root/admin.password")).success();
        // A directory with another etcd and etcdctl, to try that version.
        if let Ok(directory) = std::env::var("HSM_TEST_ETCD_DIR") {
            keys.run(&format!("cd {directory} && install -t /usr/local/bin etcd etcdctl"))
                .success();
        }
        keys
    }

    /// Sets up keys1 with backups, and web1 with a site.
    pub(super) fn first_key_machine(&self) -> Machine {
        let keys = self.boot_first_key_machine();
        join_web_machine(&keys, "web1", &self.web1);
        keys
    }

    pub(super) fn boot_first_key_machine(&self) -> Machine {
        let keys = self.boot_keys(1);
        let created = keys.run("hsm backup keygen --out identity.txt").success();
        let recipient = created.split('"').find(|word| word.starts_with("age1")).unwrap();
        let answers = format!(
            "address = 'keys1.example.org'\nadmin-password-file = '/root/admin.password'\n\
             backup-recipient = '{recipient}'\n"
        );
        write(&keys, ANSWERS, &answers);
        keys.run(&format!("{SETUP} --engines-only")).success();
        keys
    }

    pub(super) fn second_web_machine(&self, keys: &Machine) -> Machine {
        let web2 = self.boot_web(2);
        join_web_machine(keys, "web2", &web2);
        web2
    }

    /// Boots webN, with only the programs and the site's certificate.
    pub(super) fn boot_web(&self, number: u8) -> Machine {
        let web = boot("hsm hsm-proxy");
        web.plug_into(&self.web1, &format!("web{number}"), &format!("192.0.2.10{number}/24"));
        copy(&self.web1, "/etc/site.pem /etc/site.key", &web);
        web
    }

    /// Disconnects a machine, and kills its services. Its disk keeps even unsynced writes.
    pub(super) fn power_off(&self, keys: &Machine, number: u8) {
        self.web1.run(&format!("ip link set keys{number} down")).success();
        let kill = format!("systemctl kill --signal=KILL {UNITS}; systemctl stop {UNITS}");
        keys.run(&kill).success();
    }

    pub(super) fn power_on(&self, keys: &Machine, number: u8) {
        self.web1.run(&format!("ip link set keys{number} up")).success();
        keys.reboot();
    }
}

fn boot(programs: &str) -> Machine {
    let machine = Machine::boot();
    match std::env::var("HSM_TEST_PACKAGES") {
        Ok(directory) => install_packages(&machine, &directory, programs),
        Err(_) => {
            machine
                .run(&format!("cd target/release; install -t /usr/local/bin {programs}"))
                .success();
        }
    }
    let hosts = "for n in 1 2 3 4; do echo 192.0.2.$n keys$n.example.org; done >>/etc/hosts";
    machine.run(hosts).success();
    machine
}

/// Installs the packages of `programs` from the output of `cargo xtask dist`. Overlays keep their
/// files off the host, and the machine's empty dpkg database lacks their dependencies.
fn install_packages(machine: &Machine, directory: &str, programs: &str) {
    let server = if programs.contains("hsm-proxy") { "hsm-proxy" } else { "hsm-engine" };
    let script = format!(
        "set -e; folder=$(cat /etc/machine-folder); mkdir /var/lib/dpkg
         for path in bin share lib/systemd/system lib/sysusers.d lib/tmpfiles.d; do
             layer=$folder/layers/$path; mkdir -p $layer/upper $layer/work
             mount -t overlay -o lowerdir=/usr/$path,upperdir=$layer/upper,workdir=$layer/work \
                 overlay /usr/$path
         done
         dpkg --force-depends -i {directory}/hsm-tools_*.deb {directory}/{server}_*.deb
         cp /usr/lib/systemd/system/hsm-* $folder/units; systemctl daemon-reload"
    );
    machine.run(&script).success();
}

pub(super) fn join_web_machine(keys: &Machine, name: &str, web: &Machine) {
    add_proxy(keys, name, web);
    let answers = "host = 'www.example.org'\nto = 'respond:200'\ncertificate = 'files'\n\
                   certificate-file = '/etc/site.pem'\nkey-file = '/etc/site.key'\n";
    write(web, ANSWERS, answers);
    web.run(&format!("{SETUP} --join {name}.join")).success();
}

/// Has `member` write the join file of keysN, and copies it to `new`.
pub(super) fn add_machine(member: &Machine, number: u8, new: &Machine) {
    let file = format!("keys{number}.join");
    let add = format!("setup --timeout 100 --add-machine keys{number}.example.org --out {file}");
    data(member.run(&format!("hsm --output json {add}")));
    copy(member, &file, new);
    member.run(&format!("rm {file}")).success();
}

pub(super) fn join_command(number: u8) -> String {
    format!("hsm setup --timeout 100 {AS_ADMIN} --join keys{number}.join")
}

/// Waits until the proxy has saved the address of keysN.
pub(super) fn await_discovery(web: &Machine, number: u8) {
    let saved = format!("grep -rq keys{number}.example.org /var/lib/hsm-proxy");
    wait::eventually(&saved, || web.run(&saved).code == Some(0));
}

/// Replaces the running proxy as docs/upgrade.md says.
pub(super) fn hand_over(web: &Machine) {
    let main_pid = || web.run("systemctl show --value -p MainPID hsm-proxy").success();
    let before = main_pid();
    web.run("systemctl kill -s USR2 --kill-who=main hsm-proxy").success();
    wait::eventually("the new proxy serves", || main_pid() != before);
}

pub(super) fn serves(web: &Machine) -> bool {
    web.run(VISIT).code == Some(0)
}

/// Makes full handshakes on each web machine during `disturbance`, and fails if one is lost. They
/// are paced, so that etcd's members keep their share of a small machine.
pub(super) fn assert_no_loss(webs: &[&Machine], disturbance: impl FnOnce()) {
    // One curl makes ten of them, because its start costs more than a handshake.
    let options = "--rate 10/s --http1.1 --no-sessionid -H Connection:close";
    let report = r#"--write-out "exit %{exitcode}, connections %{num_connects}\n""#;
    let visits = format!(
        "while test ! -e stop; do {VISIT}#[1-10] {options} {report} || date; done; touch stopped"
    );
    for web in webs {
        web.run(&format!("rm -f stop stopped; setsid sh -c '{visits}' >visits 2>&1 &")).success();
    }
    disturbance();
    for web in webs {
        wait::eventually("the load ends", || web.run("touch stop; ls stopped").code == Some(0));
        let visits = web.run("cat visits").success();
        let (served, lost): (Vec<_>, Vec<_>) =
            visits.lines().partition(|line| *line == "exit 0, connections 1");
        println!("{} handshakes", served.len());
        assert!(!served.is_empty() && lost.is_empty(), "{lost:?}\n{}", web.log());
    }
}
