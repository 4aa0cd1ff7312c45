//! The engines of a benchmark: a supervisor, usually with one replica, in a directory of its own.

use std::path::{Path, PathBuf};
use std::process::Command;

use hsm_hosts::engines::EngineDirectory;
use rustix::process::Pid;
use serde_json::Value;
use tempfile::TempDir;

use super::cores::Cores;
use xtask::engines::{self, UNSEAL_KEY};
use xtask::error::Error;
use xtask::process::{HelperProgram, Server, report_of};

/// Password of all users. Not a secret: the cluster exists only in a temporary directory while the
/// benchmark runs.
pub(super) const PASSWORD: &str = "the benchmark's password";

/// A temporary directory in memory, if there is such a file system. For measurements that don't
/// depend on the speed of a disk.
pub(super) fn memory_directory() -> Result<TempDir, Error> {
    let memory = Path::new("/dev/shm");
    let base = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
    Ok(tempfile::Builder::new().prefix("hsm-bench-").tempdir_in(base)?)
}

/// The state directory of an engine, and the programs that are measured with it.
pub(super) struct EngineSetup {
    directory: EngineDirectory,
    programs: PathBuf,
    replicas: u16,
}

impl EngineSetup {
    /// Writes the files that an engine needs to start in `directory`, which must exist.
    pub(super) fn prepare(
        directory: &Path,
        programs: &Path,
        settings: &str,
    ) -> Result<Self, Error> {
        Self::prepare_replicas(1, directory, programs, settings)
    }

    /// Like [`Self::prepare`], for a cluster with several replicas.
    pub(super) fn prepare_replicas(
        replicas: u16,
        directory: &Path,
        programs: &Path,
        settings: &str,
    ) -> Result<Self, Error> {
        let directory = EngineDirectory::new(directory);
        directory.prepare(
            UNSEAL_KEY,
            &format!("replicas = {replicas}\nworker-threads = 2\n{settings}"),
        )?;
        Ok(Self { directory, programs: programs.to_owned(), replicas })
    }

    /// Size of the store's database.
    pub(super) fn store_bytes(&self) -> Result<u64, Error> {
        let path = self.directory.path("state/store.db");
        Ok(std::fs::metadata(&path).map_err(Error::file(&path))?.len())
    }

    /// Starts the supervisor on both cores and returns at once.
    pub(super) fn start(&self, cores: &Cores) -> Result<Server, Error> {
        let command = self.directory.run_command(&self.programs);
        cores.pinned_to_both_cores(|| Server::start(command, &self.directory.path("log")))
    }

    /// Waits until its replicas accept connections, and moves them to the server's core.
    pub(super) fn await_ready(&self, engine: &mut Server, cores: &Cores) -> Result<(), Error> {
        engines::await_ready(&self.directory, engine, self.replicas)?;
        cores.move_to_server(engine.pid())
    }

    /// Process id of a replica.
    pub(super) fn replica(&self, index: u16) -> Result<Pid, Error> {
        Ok(self.directory.replica(index).pid()?)
    }

    /// Runs a client of this engine on the client's core.
    pub(super) fn client(
        &self,
        cores: &Cores,
        command: &str,
        arguments: &[&str],
    ) -> Result<Value, Error> {
        cores.pinned_to_client_core(|| report_of(self.client_command(0, command, arguments)))
    }

    /// Like [`Self::client`], with the PKCS#11 library configured for the provisioned user.
    pub(super) fn client_with_library(
        &self,
        cores: &Cores,
        command: &str,
        arguments: &[&str],
    ) -> Result<Value, Error> {
        let settings = self.directory.path("pkcs11.toml");
        let engines = [self.directory.replica(0).socket()];
        let text = format!("engines = {engines:?}\n[[slot]]\nlabel = \"web\"\nuser = \"web\"\n");
        std::fs::write(&settings, text).map_err(Error::file(&settings))?;
        let mut client = self.client_command(0, command, arguments);
        client.arg("--library").arg(self.programs.join("libhsm_pkcs11.so"));
        client.env("HSM_PKCS11_CONFIG", settings);
        cores.pinned_to_client_core(|| report_of(client))
    }

    /// Runs a client of this engine on the engine's core.
    pub(super) fn colocated_client(
        &self,
        cores: &Cores,
        command: &str,
        arguments: &[&str],
    ) -> Result<Value, Error> {
        cores.pinned_to_server_core(|| report_of(self.client_command(0, command, arguments)))
    }

    /// Starts a client of this engine on the client's core. It signs on request.
    pub(super) fn spawn_client(
        &self,
        cores: &Cores,
        command: &str,
        arguments: &[&str],
    ) -> Result<HelperProgram, Error> {
        cores.pinned_to_client_core(|| {
            HelperProgram::start(self.client_command(0, command, arguments))
        })
    }

    /// Like [`Self::spawn_client`], for the second replica, and on the first replica's core.
    pub(super) fn spawn_colocated_client(
        &self,
        cores: &Cores,
        command: &str,
        arguments: &[&str],
    ) -> Result<HelperProgram, Error> {
        cores.pinned_to_server_core(|| {
            HelperProgram::start(self.client_command(1, command, arguments))
        })
    }

    /// Starts a program on the engine's core that signs in process on request.
    pub(super) fn spawn_in_process_signer(
        &self,
        cores: &Cores,
        arguments: &[&str],
    ) -> Result<HelperProgram, Error> {
        let mut raw = Command::new(self.programs.join("hsm-bench-signatures"));
        raw.arg("raw").args(arguments);
        cores.pinned_to_server_core(|| HelperProgram::start(raw))
    }

    fn client_command(&self, replica: u16, command: &str, arguments: &[&str]) -> Command {
        let mut client = Command::new(self.programs.join("hsm-bench-signatures"));
        client.arg(command).arg("--socket").arg(self.directory.replica(replica).socket());
        client.arg("--token").arg(self.directory.path("token")).args(arguments);
        client
    }
}
