//! A real Kubernetes cluster with one node: API server, controllers, kubelet, containerd, Services,
//! DNS and local volumes. `node/network.py` stands in for a cloud's load balancers, and for a
//! network plugin's policies.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use hsm_hosts::Network;
use serde_json::Value;

use crate::runtime::Sandbox;
use crate::{CommandOutput, run, tool};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/node");

/// The exit codes of a container that has finished, or has been stopped by SIGTERM.
const CLEAN_EXITS: [i64; 2] = [0, 143];

/// A running cluster, whose namespace `default` enforces the Pod Security Standard `restricted`.
///
/// Other hosts of its network reach pods, Services and load balancers if they route 10.0.0.0/8 to
/// [its address](Self::address). Dropping this stops the cluster and deletes its volumes.
#[derive(Debug)]
pub struct Node {
    sandbox: Sandbox,
    address: Ipv4Addr,
}

impl Node {
    /// The address of the first load balancer. Further ones get the next free addresses.
    pub const LOAD_BALANCER: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 1);

    /// Boots the node as host `number`, and waits until it accepts pods. Its DNS caches answers for
    /// `dns_cache`; most clusters use 30 seconds.
    ///
    /// # Panics
    ///
    /// Unless the test declares `privileged`, `containerd`, `kubernetes`, `etcd`, `iproute2`,
    /// `nftables` and `python3`.
    pub fn boot(network: &Network, number: u8, dns_cache: Duration) -> Self {
        tool::require_all(["etcd", "nft", "python3"]);
        let sandbox = Sandbox::start(&["kubernetes"]);
        network.connect(sandbox.namespaces(), number);
        let node = Self { sandbox, address: Network::address(number) };
        run(node.start_script().env("DNS_CACHE", dns_cache.as_secs().to_string())).success();
        node.import_stand_in("localhost/pause:1", &[]);
        node
    }

    fn start_script(&self) -> Command {
        let mut script = self.sandbox.command(r#"exec timeout 600 sh "$0" "$@""#);
        script.arg(format!("{SCRIPTS}/start.sh")).env("ADDRESS", self.address.to_string());
        script
    }

    /// Runs a shell command line on the node, which sees etcd's files and the pods' processes.
    pub fn run(&self, line: &str) -> CommandOutput {
        self.sandbox.run(line)
    }

    /// Kills the API server, runs `action`, and waits until a new API server is ready.
    pub fn without_api_server(&self, action: impl FnOnce()) {
        self.kill("kube-apiserver");
        action();
        run(self.start_script().arg("api-server")).success();
    }

    /// Restarts the kubelet. The pods keep running.
    pub fn restart_kubelet(&self) {
        self.kill("kubelet");
        run(self.start_script().arg("kubelet")).success();
    }

    fn kill(&self, program: &str) {
        let kill = format!(
            "pid=$(cat {program}.pid); kill -KILL $pid
             while grep -qs . /proc/$pid/cmdline; do sleep 0.1; done"
        );
        self.run(&kill).success();
    }

    /// The node's address.
    pub const fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// The administrator's configuration for `kubectl` and `helm`.
    pub fn kubeconfig(&self) -> PathBuf {
        self.sandbox.directory().join("kubeconfig")
    }

    /// Imports one of the project's [images](Sandbox::image), as if from `registry`. The node can't
    /// pull any.
    pub fn import(&self, name: &str, registry: &str) {
        self.import_archive(self.sandbox.image(name));
        let image = format!("{name}:{}", env!("CARGO_PKG_VERSION"));
        let tag = format!("ctr --namespace k8s.io images tag localhost/{image} {registry}/{image}");
        self.sandbox.run(&tag).success();
    }

    /// Imports an image with BusyBox and local programs, in place of one from a registry.
    pub fn import_stand_in(&self, reference: &str, programs: &[PathBuf]) {
        self.import_archive(self.sandbox.stand_in(reference, "65535", "sleep 36500d", programs));
    }

    fn import_archive(&self, archive: PathBuf) {
        let import = r#"exec timeout 600 ctr --namespace k8s.io images import "$0""#;
        run(self.sandbox.command(import).arg(archive)).success();
    }

    /// Checks the history of all pods in the namespace `default`.
    ///
    /// # Panics
    ///
    /// If a container has failed, has restarted, or was killed because it ignored SIGTERM.
    pub fn assert_no_container_failed(&self) {
        let history = fs::read(self.sandbox.directory().join("pods.json")).expect("a history");
        let pods = serde_json::Deserializer::from_slice(&history).into_iter::<Value>();
        // The last entry may be incomplete.
        let pods: Vec<_> = pods.map_while(Result::ok).collect();
        assert!(!pods.is_empty(), "no pod was recorded");
        for pod in &pods {
            let lists = ["initContainerStatuses", "containerStatuses"];
            let lists = lists.into_iter().filter_map(|list| pod["status"][list].as_array());
            for container in lists.flatten() {
                let exit = &container["state"]["terminated"];
                // The kubelet makes up an exit code for a container that never started.
                let code = exit["exitCode"].as_i64().filter(|_| exit["startedAt"].is_string());
                let is_clean = code.is_none_or(|code| CLEAN_EXITS.contains(&code));
                let name = &pod["metadata"]["name"];
                assert!(is_clean && container["restartCount"] == 0, "{name}: {container:#}");
            }
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let state = self.sandbox.run(
                "set +e; export KUBECONFIG=kubeconfig
                 tail -n 12 *.log /var/log/pods/*/*/*.log | cut -c -400
                 kubectl get events --field-selector type=Warning
                 kubectl get pods,pvc,services --output wide",
            );
            eprintln!("{}{}", state.stdout, state.stderr);
        }
    }
}
