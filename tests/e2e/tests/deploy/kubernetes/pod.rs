//! The pod lifecycle: init containers, containers, probes and termination.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use hsm_e2e::containers::{Container, Mount, Specification, unpack};
use hsm_e2e::namespaces::Namespaces;
use hsm_e2e::run;
use hsm_hosts::Network;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::json::{entries, items, text};
use crate::workstation::Workstation;

pub(super) struct Pod {
    pub(super) manifest: Value,
    pub(super) address: String,
    pub(super) is_ready: bool,
    /// The running containers, each with its part of the manifest.
    running: Vec<(Value, Container)>,
    pub(super) namespaces: Namespaces,
    /// How many init containers have succeeded, and one more once all containers have.
    stage: usize,
    volumes: BTreeMap<String, PathBuf>,
    /// The test's folder.
    root: PathBuf,
    last_probe: Instant,
    deleted_at: Option<Instant>,
    /// The names of the containers that have been sent SIGTERM.
    signalled: Vec<Value>,
}

impl Pod {
    pub(super) fn new(
        manifest: &Value,
        volumes: BTreeMap<String, PathBuf>,
        operator: &Workstation,
        network: &Network,
        host: u8,
    ) -> Self {
        let name = text(&manifest["metadata"]["name"]);
        let namespaces = Namespaces::with_shell(&["--net", "--uts"]);
        network.connect(&namespaces, host);
        namespaces.send_line(&format!("hostname {name}"));
        let folder = operator.path(&format!("pods/{name}"));
        let _may_be_missing = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).unwrap();
        let annotations = &manifest["metadata"]["annotations"];
        let default = annotations.get("kubectl.kubernetes.io/default-container");
        let default = text(default.unwrap_or(&manifest["spec"]["containers"][0]["name"]));
        let init_pid = namespaces.init_pid();
        let enter = folder.join(default).join("enter");
        let exec = format!("exec nsenter -a -t {init_pid} sh '{}' \"$@\"\n", enter.display());
        fs::write(folder.join("exec"), exec).unwrap();
        Self {
            manifest: manifest.clone(),
            address: Network::address(host).to_string(),
            is_ready: false,
            running: Vec::new(),
            namespaces,
            stage: 0,
            volumes,
            root: operator.path(""),
            last_probe: Instant::now(),
            deleted_at: None,
            signalled: Vec::new(),
        }
    }

    pub(super) fn is(&self, manifest: &Value) -> bool {
        self.manifest["metadata"]["uid"] == manifest["metadata"]["uid"]
    }

    pub(super) fn has_labels(&self, labels: &Value) -> bool {
        let own = &self.manifest["metadata"]["labels"];
        labels.is_object() && entries(labels).all(|(name, value)| own[name] == *value)
    }

    /// Resolves a port that may be given by name.
    pub(super) fn port<'a>(&'a self, port: &'a Value) -> &'a Value {
        let containers = items(&self.manifest["spec"]["containers"]).iter();
        let mut ports = containers.flat_map(|container| items(&container["ports"]));
        ports.find(|entry| entry["name"] == *port).map_or(port, |entry| &entry["containerPort"])
    }

    /// Advances the lifecycle by one step. Returns the pod's status if it has changed.
    pub(super) fn advance(&mut self) -> Option<Value> {
        let spec = &self.manifest["spec"];
        let name = &self.manifest["metadata"]["name"];
        let inits = items(&spec["initContainers"]);
        if let Some(status) =
            self.running.iter_mut().find_map(|(_, container)| container.exit_status())
        {
            let may_exit = self.stage < inits.len() || spec["restartPolicy"] == "Never";
            assert!(may_exit && status.success(), "a container of {name} has exited: {status}");
            self.running.clear();
            self.stage += 1;
            if self.stage > inits.len() {
                self.is_ready = false;
                return Some(self.status("Succeeded"));
            }
        }
        if self.running.is_empty() && self.stage <= inits.len() {
            let next = inits.get(self.stage..=self.stage).unwrap_or(items(&spec["containers"]));
            self.running =
                next.iter().map(|container| (container.clone(), self.start(container))).collect();
            return (self.stage == inits.len()).then(|| self.status("Running"));
        }
        let pause = if self.is_ready { 5 } else { 1 };
        if self.stage != inits.len() || self.last_probe.elapsed().as_secs() < pause {
            return None;
        }
        let is_ready = self.passes("readinessProbe") && self.passes("livenessProbe");
        self.last_probe = Instant::now();
        let was_ready = std::mem::replace(&mut self.is_ready, is_ready);
        (is_ready != was_ready).then(|| self.status("Running"))
    }

    /// Advances the termination, and returns whether it is complete. Panics if a container would
    /// need SIGKILL.
    pub(super) fn terminate(&mut self) -> bool {
        self.is_ready = false;
        if self.stage < items(&self.manifest["spec"]["initContainers"]).len() {
            return true;
        }
        let seconds = self.deleted_at.get_or_insert_with(Instant::now).elapsed().as_secs();
        self.running.retain_mut(|(_, container)| container.exit_status().is_none());
        for (manifest, container) in &mut self.running {
            let name = &manifest["name"];
            assert!(seconds < 120, "the container {name} ignores SIGTERM");
            let sleep = manifest["lifecycle"]["preStop"]["sleep"]["seconds"].as_u64();
            if seconds >= sleep.unwrap_or(0) && !self.signalled.contains(name) {
                container.signal(Signal::TERM);
                self.signalled.push(name.clone());
            }
        }
        self.running.is_empty()
    }

    fn start(&self, container: &Value) -> Container {
        let spec = &self.manifest["spec"];
        let name = text(&self.manifest["metadata"]["name"]);
        let security = &container["securityContext"];
        assert_eq!(security["readOnlyRootFilesystem"], true);
        let mut environment = BTreeMap::new();
        let mut command = words(&container["command"]);
        for variable in items(&container["env"]) {
            let is_name = variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name";
            let value = if is_name { name } else { text(&variable["value"]) };
            let variable = text(&variable["name"]);
            for word in &mut command {
                *word = word.replace(&format!("$({variable})"), value);
            }
            environment.insert(variable.to_owned(), value.to_owned());
        }
        let mounts = items(&container["volumeMounts"]).iter().map(|mount| Mount {
            from: self.volumes[text(&mount["name"])].clone(),
            to: text(&mount["mountPath"]).into(),
            is_read_only: mount["readOnly"] == true,
        });
        let hosts_file = Mount::read_only(self.root.join("hosts"), "/etc/hosts");
        let specification = Specification {
            image: unpack(text(&container["image"]), &self.root),
            command,
            environment,
            user: format!("{}:{}", security["runAsUser"], spec["securityContext"]["runAsGroup"]),
            mounts: mounts.chain([hosts_file]).collect(),
            limits: BTreeMap::new(),
            has_pid_namespace: spec["shareProcessNamespace"] != true,
            has_network: true,
        };
        let folder = self.root.join(format!("pods/{name}/{}", text(&container["name"])));
        Container::start(&self.namespaces, &specification, &folder)
    }

    fn passes(&self, kind: &str) -> bool {
        self.running.iter().all(|(manifest, container)| {
            let Some(probe) = manifest.get(kind) else { return true };
            let result = match probe.get("httpGet") {
                Some(get) => {
                    let port = self.port(&get["port"]);
                    let path = text(&get["path"]);
                    let url = format!("http://{}:{port}{path}", self.address);
                    run(&mut self.namespaces.command(&self.root, &["curl", "-fm5", &url]))
                }
                None => container.exec(&words(&probe["exec"]["command"])),
            };
            result.code == Some(0)
        })
    }

    fn status(&self, phase: &str) -> Value {
        let now = self.namespaces.in_network(&["date", "-u", "+%FT%TZ"]);
        let ready = if self.is_ready { "True" } else { "False" };
        let ready = json!({ "type": "Ready", "status": ready, "lastTransitionTime": now.trim() });
        json!({ "phase": phase, "podIP": self.address, "conditions": [ready] })
    }
}

fn words(list: &Value) -> Vec<String> {
    items(list).iter().map(|word| text(word).to_owned()).collect()
}
