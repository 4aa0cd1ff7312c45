//! `hsm kms`: manages the clients and keys of `hsm-kms`. Runs as the gateway's crypto user.

use clap::Subcommand;

use crate::connection::Connection;
use crate::error::CliError;
use crate::output::Output;

mod access_key;
mod import_vault;
mod key;
mod principal;
mod records;
mod vault_export;

pub(crate) use key::{check_grace_period_allowed, check_rotation_allowed};

#[derive(Subcommand)]
pub(crate) enum KmsCommand {
    /// Create, list and revoke client credentials
    #[command(subcommand)]
    AccessKey(access_key::AccessKeyCommand),
    /// Manage the actions and keys that clients may use
    #[command(subcommand)]
    Principal(principal::PrincipalCommand),
    /// List and import the keys of clients, or recover from a client's mistake
    #[command(subcommand)]
    Key(key::KmsKeyCommand),
}

impl KmsCommand {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        match self {
            Self::AccessKey(command) => command.run(connection),
            Self::Principal(command) => command.run(connection),
            Self::Key(command) => connection.as_user(|engine| command.run(engine)),
        }
    }
}
