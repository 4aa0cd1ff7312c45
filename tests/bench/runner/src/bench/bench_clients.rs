//! Runs `hsm-bench-clients`: attackers, a normal client beside them, and idle connections.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::cores::Cores;
use super::peers::Peer;
use xtask::error::Error;
use xtask::process::{HelperProgram, report_of};

/// Starts `hsm-bench-clients` on the clients' core.
pub(super) struct BenchClients<'a> {
    pub(super) programs: &'a Path,
    pub(super) cores: &'a Cores,
}

impl BenchClients<'_> {
    /// Runs one of the clients to completion, and returns its report.
    pub(super) fn client(
        &self,
        server: &Peer,
        subcommand: &str,
        arguments: &[&str],
    ) -> Result<Value, Error> {
        let command = self.client_command(server, subcommand, arguments);
        self.cores.pinned_to_client_core(|| report_of(command))
    }

    /// Starts one of the clients. An attacker gets the lowest priority, because in reality it would
    /// not slow down the other client's machine.
    pub(super) fn start_client(
        &self,
        server: &Peer,
        subcommand: &str,
        arguments: &[&str],
    ) -> Result<HelperProgram, Error> {
        let command = self.client_command(server, subcommand, arguments);
        self.cores.pinned_to_client_core(|| HelperProgram::start(command))
    }

    fn client_command(&self, server: &Peer, subcommand: &str, arguments: &[&str]) -> Command {
        let program = self.programs.join("hsm-bench-clients");
        let mut command = if subcommand == "flood" {
            let mut command = Command::new("nice");
            command.args(["-n", "19"]).arg(program);
            command
        } else {
            Command::new(program)
        };
        command
            .arg(subcommand)
            .args(["--connect", &server.address().to_string(), "--ca"])
            .arg(server.ca());
        command.args(arguments);
        command
    }
}
