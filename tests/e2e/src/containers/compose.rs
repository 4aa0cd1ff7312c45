//! Runs the services of `docker/compose.yaml`. An unknown key in the file fails the test.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

use super::{Container, Mount, Specification, unpack};
use crate::namespaces::Namespaces;
use crate::{CommandOutput, run, tool};

const DOCKER_DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docker");

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ComposeFile {
    services: BTreeMap<String, Service>,
    secrets: BTreeMap<String, Secret>,
    volumes: BTreeMap<String, Option<()>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Secret {
    file: PathBuf,
}

/// A service. Settings that only a container engine can apply are read and ignored.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "snake_case")]
#[derive(Default)]
struct Service {
    #[serde(rename = "pull_policy")]
    _pull_policy: Option<String>,
    image: String,
    command: Vec<String>,
    user: Option<String>,
    network_mode: Option<String>,
    read_only: bool,
    cap_drop: Vec<String>,
    security_opt: Vec<String>,
    ulimits: BTreeMap<String, i64>,
    #[serde(rename = "stop_grace_period")]
    _stop_grace_period: Option<String>,
    #[serde(rename = "restart")]
    _restart: Option<String>,
    #[serde(rename = "logging")]
    _logging: Option<serde::de::IgnoredAny>,
    ports: Vec<String>,
    #[serde(rename = "depends_on")]
    _depends_on: Vec<String>,
    volumes: Vec<String>,
    tmpfs: Vec<PathBuf>,
    environment: BTreeMap<String, String>,
    secrets: Vec<String>,
}

/// The Compose project: its images, volumes and network, in a temporary directory.
#[derive(Debug)]
pub struct Project {
    file: ComposeFile,
    network: Namespaces,
    directory: tempfile::TempDir,
}

impl Project {
    /// Prepares the project in a copy of the shipped files.
    ///
    /// # Panics
    ///
    /// If the file has an unknown key.
    pub fn prepare() -> Self {
        tool::require_privileged();
        let directory = tempfile::tempdir().expect("a temporary directory");
        run(Command::new("cp").args(["-a", DOCKER_DIRECTORY]).arg(directory.path().join("docker")))
            .success();
        let text =
            fs::read_to_string(directory.path().join("docker/compose.yaml")).expect("a copy");
        let file: ComposeFile =
            serde_saphyr::from_str(&text).expect("compose.yaml has only supported keys");
        // Services find each other by name. Here they share one network, so all names are local.
        let names: Vec<_> = file.services.keys().map(String::as_str).collect();
        fs::write(directory.path().join("hosts"), format!("127.0.0.1 {}\n", names.join(" ")))
            .expect("a writable directory");
        let network = Namespaces::with_shell(&["--net", "--uts"]);
        network.in_network(&["ip", "link", "set", "lo", "up"]);
        Self { file, network, directory }
    }

    /// The directory for relative paths in the file: the copy of the repository's root.
    pub fn root(&self) -> &Path {
        self.directory.path()
    }

    /// Starts a service of the file.
    ///
    /// # Panics
    ///
    /// If the service has an unsupported setting.
    pub fn start(&self, name: &str) -> Container {
        let service = &self.file.services[name];
        assert!(service.read_only, "only read-only containers are supported");
        assert_eq!(service.cap_drop, ["ALL"]);
        assert_eq!(service.security_opt, ["no-new-privileges:true"]);
        let image = unpack(&service.image, self.root());
        let specification = Specification {
            mounts: self.mounts(name, &image),
            image,
            command: service.command.clone(),
            environment: service.environment.clone(),
            user: service.user.clone().expect("uid:gid"),
            limits: service.ulimits.clone(),
            has_pid_namespace: true,
            has_network: match service.network_mode.as_deref() {
                None => true,
                Some("none") => false,
                Some(other) => panic!("network_mode {other}"),
            },
        };
        Container::start(&self.network, &specification, &self.root().join(name))
    }

    fn mounts(&self, name: &str, image: &Path) -> Vec<Mount> {
        let service = &self.file.services[name];
        let docker = self.root().join("docker");
        // As in Docker, a new volume starts with the image's content at the mount point.
        let volume = |name: &str, to: &Path| {
            let volume = self.root().join(name);
            if !volume.exists() {
                let in_image = image.join(to.strip_prefix("/").expect("an absolute path"));
                run(Command::new("cp").arg("-a").arg(in_image).arg(&volume)).success();
            }
            volume
        };
        let mut mounts = vec![Mount::read_only(self.root().join("hosts"), "/etc/hosts")];
        for mount in &service.volumes {
            let mut parts = mount.split(':');
            let from = parts.next().expect("a name");
            let to = parts.next().expect("a mount point");
            let from = match self.file.volumes.contains_key(from) {
                true => volume(from, Path::new(to)),
                false => docker.join(from),
            };
            mounts.push(Mount { from, to: to.into(), is_read_only: parts.next() == Some("ro") });
        }
        for secret in &service.secrets {
            let from = docker.join(&self.file.secrets[secret].file);
            mounts.push(Mount::read_only(from, &format!("/run/secrets/{secret}")));
        }
        for (index, to) in service.tmpfs.iter().enumerate() {
            let from = volume(&format!("{name}-tmpfs-{index}"), to);
            mounts.push(Mount { from, to: to.clone(), is_read_only: false });
        }
        mounts
    }

    /// The published port of a service.
    ///
    /// # Panics
    ///
    /// If the service publishes no port.
    pub fn port(&self, service: &str) -> &str {
        let published = self.file.services[service].ports.first().expect("a port");
        published.rsplit_once(':').map_or(published, |(_, container_port)| container_port)
    }

    /// Runs a shell command line in the shared network, in the project's root.
    pub fn run(&self, line: &str) -> CommandOutput {
        run(&mut self.network.command(self.root(), &["sh", "-c", line]))
    }

    /// Runs a command in a terminal like `docker exec`, optionally as another user of the image.
    /// Types `password` at each prompt.
    pub fn exec(
        &self,
        service: &str,
        user: Option<&str>,
        line: &str,
        password: &str,
    ) -> CommandOutput {
        let line = format!("AS={} sh {service}/enter {line}", user.unwrap_or_default());
        self.network.run_in_terminal(self.root(), &line, password)
    }
}
