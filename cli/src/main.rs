//! `hsm`: the command-line tool for administering an HSM cluster. See `docs/cli.md`.

mod account;
mod arguments;
mod audit;
mod backup;
mod cert;
mod cluster;
mod connection;
mod crypto;
mod device;
mod device_status;
mod error;
mod file;
mod idempotency;
mod key;
mod key_argument;
mod kms;
mod login;
mod machines;
mod object;
mod output;
mod password;
mod pkcs11;
mod private_key;
mod prompt;
mod proposal;
mod public_key;
mod query;
mod quorum;
mod recovery;
mod session_store;
mod sessions;
mod setup;
mod shell;
mod signer;
mod site;
mod split;
mod tls_key_type;
mod tsig_file;
mod user;
mod user_key;
mod user_lists;
mod wait;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser};

use arguments::{Cli, Command};
use connection::Connection;
use error::CliError;
use output::{Format, Output};
use quorum::ParsedCommand;

fn main() -> ExitCode {
    let Cli { connection, output, command } =
        Cli::try_parse().unwrap_or_else(|error| arguments::with_tip(error).exit());
    // Passwords and imported keys are in memory, so core dumps and debuggers are disabled. hsm
    // works even if the kernel refuses that.
    let _ = keycore_service::lockdown::protect_memory();
    output.print(run(&connection, output, command))
}

fn run(connection: &Connection, output: Format, command: Command) -> Result<Output, CliError> {
    if matches!(
        command,
        Command::Key(_)
            | Command::Cert(_)
            | Command::Crypto(_)
            | Command::Object(_)
            | Command::Site(_)
    ) {
        connection.default_to_proxy_user();
    }
    match command {
        Command::Setup(setup) => setup.run(connection),
        Command::Cluster(command) => command.run(connection),
        Command::Login(login) => login.run(connection),
        Command::Logout => login::log_out(connection),
        Command::Session(command) => command.run(connection),
        Command::User(command) => command.run(connection),
        Command::Quorum(command) => command.run(connection, parse_command),
        Command::Key(command) => command.run(connection),
        Command::Device(command) => command.run(connection, output),
        Command::Object(command) => command.run(connection),
        Command::Site(command) => command.run(connection),
        Command::Crypto(command) => command.run(connection),
        Command::Cert(command) => command.run(connection),
        Command::Pkcs11(command) => command.run(connection),
        Command::Kms(command) => command.run(connection),
        Command::Backup(command) => command.run(connection),
        Command::Audit(command) => command.run(connection, output),
        Command::Completions { shell } => Ok(shell::completions(shell)),
        Command::Man { directory } => shell::man_pages(&directory),
    }
}

/// Parses a command that is to be proposed.
fn parse_command(arguments: &[String]) -> Result<ParsedCommand, CliError> {
    let arguments = core::iter::once("hsm").chain(arguments.iter().map(String::as_str));
    let usage = |error: clap::Error| CliError::Usage(error.to_string());
    let matches = Cli::command().try_get_matches_from(arguments).map_err(usage)?;
    proposal::check(&matches)?;
    let Cli { output, command, .. } = Cli::from_arg_matches(&matches).map_err(usage)?;
    Ok(Box::new(move |connection| run(connection, output, command)))
}
