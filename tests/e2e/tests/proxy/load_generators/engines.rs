//! Two engines of the build under test, with a key and a certificate of each type.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use hsm_e2e::{Program, run, self_signed, tool};
use hsm_hosts::CpuQuota;
use hsm_hosts::engines::{EngineDirectory, UNSEAL_KEY, User};
use rustix::process::Pid;
use tempfile::TempDir;

use super::cell::Key;
use crate::testbed::matrix;

const REPLICAS: [u16; 2] = [0, 1];

/// Running engines. Unlike a `Stack`, they have no second proxy that would use their CPU time.
pub(super) struct Engines {
    supervisor: Program,
    files: EngineDirectory,
    _directory: TempDir,
}

impl Engines {
    pub(super) fn start(quota: Option<&CpuQuota>) -> Self {
        let programs = matrix::programs();
        let directory = tempfile::tempdir().unwrap();
        let files = EngineDirectory::new(directory.path());
        files.prepare(UNSEAL_KEY, "replicas = 2\n").unwrap();
        let mut command = files.run_command(&programs);
        if let Some(quota) = quota {
            command = quota.wrap(&command);
        }
        let log = std::fs::File::create(files.path("engine.log")).unwrap();
        let supervisor = Program::start(command.stdin(Stdio::null()).stderr(log));
        for index in REPLICAS {
            files.replica(index).await_running();
        }

        let [admin_file, web_file] = ["alice", "web"].map(|name| {
            files.write_secret(name, &format!("the password of {name}\n")).unwrap();
            files.path(name)
        });
        let admin = User::new("alice", admin_file.to_str().unwrap());
        let web = User::new("web", web_file.to_str().unwrap());
        files.initialize(&programs, admin, &[web]).unwrap();

        let openssl = tool::require("openssl");
        self_signed(&openssl, directory.path(), Key::P256.name());
        let engines = Self { supervisor, files, _directory: directory };
        let mut request = Command::new(openssl);
        request.args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost"]);
        request.args(["-addext", "subjectAltName=DNS:localhost"]);
        request.args(["-addext", "basicConstraints=critical,CA:FALSE"]);
        request.arg("-keyout").arg(engines.key_file(Key::Rsa2048));
        run(request.arg("-out").arg(engines.certificate(Key::Rsa2048))).success();
        for key in Key::ALL {
            let file = engines.key_file(key);
            let mut import = web.run(&["key", "import", "--usage", "tls-server"]);
            import.extend(["--label", key.name(), "--file", file.to_str().unwrap()]);
            engines.files.hsm(&programs, &import).unwrap();
        }
        engines
    }

    pub(super) fn sockets(&self) -> [PathBuf; 2] {
        REPLICAS.map(|index| self.files.replica(index).socket())
    }

    /// Returns the file with the password of the user `web`.
    pub(super) fn password_file(&self) -> PathBuf {
        self.files.path("web")
    }

    pub(super) fn certificate(&self, key: Key) -> PathBuf {
        self.files.path(&format!("{}.pem", key.name()))
    }

    /// Returns the file from which the key was imported.
    pub(super) fn key_file(&self, key: Key) -> PathBuf {
        self.files.path(&format!("{}.key", key.name()))
    }

    /// Returns the process ids of the supervisor and the replicas.
    pub(super) fn pids(&self) -> Vec<Pid> {
        let mut pids = vec![self.supervisor.pid()];
        pids.extend(REPLICAS.map(|index| self.files.replica(index).await_running()));
        pids
    }
}
