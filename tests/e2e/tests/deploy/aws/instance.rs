//! An instance of the template: Debian with systemd, behind the rules of its security group.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};

use hsm_e2e::namespaces::Namespaces;
use hsm_e2e::{CommandOutput, run, wait};
use hsm_hosts::Network;
use serde_json::Value;

use crate::json::text;
use crate::workstation::{TESTS, Workstation};

/// The next unused number for an instance or a network link.
static NEXT: AtomicU8 = AtomicU8::new(2);

pub(super) struct Instance {
    pub(super) address: String,
    number: usize,
    id: String,
    folder: PathBuf,
    firewall: String,
    namespaces: Option<Namespaces>,
}

impl Instance {
    /// Boots the machine of this number with a new disk, and starts its user data.
    pub(super) fn launch(
        operator: &Workstation,
        network: &Network,
        plan: &Value,
        number: usize,
    ) -> Self {
        let id = format!("i-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let folder = operator.path(&id);
        fs::create_dir_all(folder.join("disk")).unwrap();
        fs::write(folder.join("disk/user-data"), text(&plan["user-data"])).unwrap();
        let address = text(&plan["addresses"][number - 1]).to_owned();
        let firewall = text(&plan["firewall"]).to_owned();
        let mut instance = Self { address, number, id, folder, firewall, namespaces: None };
        instance.boot(operator, network);
        let start = "chmod +x /user-data; setsid /user-data >/var/log/user-data 2>&1 &";
        instance.run(start).success();
        instance
    }

    pub(super) fn boot(&mut self, operator: &Workstation, network: &Network) {
        let script = format!("{TESTS}/aws/boot.sh");
        let debian = operator.sh("echo \"$DEBIAN\"");
        let boot = ["sh", &script, &debian, self.folder.to_str().unwrap()];
        let namespaces = Namespaces::start(&["--net", "--uts", "--ipc", "--cgroup"], &boot);
        network.connect(&namespaces, NEXT.fetch_add(1, Ordering::Relaxed));
        let Self { address, number, firewall, .. } = &*self;
        let connect = format!(
            "nft 'table ip t {{ chain in {{ type filter hook input priority 0; policy drop
                 iif lo accept; ct state established,related accept; {firewall} }}
             }}'
             ip link set eth0 address 02:00:00:00:00:0{number}
             ip address flush eth0; ip address add {address}/16 dev eth0"
        );
        namespaces.in_network(&["sh", "-ec", &connect]);
        let name = format!("/proc/{}/comm", namespaces.init_pid());
        self.namespaces = Some(namespaces);
        wait::eventually("systemd runs", || fs::read_to_string(&name).unwrap() == "systemd\n");
        wait::eventually("the instance boots", || {
            self.run("systemctl is-active basic.target").code == Some(0)
        });
    }

    /// Waits for the instance's success signal, as CloudFormation does.
    pub(super) fn await_signal(&self) {
        let signal = wait::until("the machine's signal", 10 * wait::DEFAULT_TIMEOUT, || {
            std::thread::sleep(std::time::Duration::from_millis(200));
            fs::read_to_string(self.folder.with_extension("signal"))
                .ok()
                .filter(|signal| !signal.is_empty())
        });
        assert_eq!(signal, format!("Machine{} SUCCESS", self.number));
    }

    /// Runs a shell script as root.
    pub(super) fn run(&self, lines: &str) -> CommandOutput {
        let target_pid = self.namespaces.as_ref().unwrap().init_pid().to_string();
        let mut shell = Command::new("timeout");
        shell.args(["600", "nsenter", "--all", "--target", &target_pid, "env", "-i", "HOME=/root"]);
        shell.arg("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin");
        run(shell.args(["sh", "-ec", lines]))
    }

    /// Kills all its processes, and removes their control groups. The disk stays.
    pub(super) fn power_off(&mut self) {
        self.namespaces = None;
        let remove = "mount -t cgroup2 cgroup2 cgroup && find cgroup/$0 -type d -delete";
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--cgroup", "sh", "-c", remove, &self.id]);
        let _best_effort = run(unshare.current_dir(&self.folder));
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.power_off();
        if std::thread::panicking() {
            let mut tail = Command::new("sh");
            tail.args(["-c", "cd disk/var/log && tail -n 20 user-data services"]);
            eprintln!("machine {}: {}", self.number, run(tail.current_dir(&self.folder)).stdout);
        }
    }
}
