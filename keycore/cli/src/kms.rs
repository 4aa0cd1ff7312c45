//! `hsm kms`: who may call `hsm-kms`, and the keys that it serves. Run as its crypto user.

use clap::Subcommand;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::output::Answer;

mod access_key;
mod key;
mod principal;
mod records;

pub(crate) use key::check_may_lose_version;

#[derive(Subcommand)]
pub(crate) enum KmsCommand {
    /// Create, list and revoke client credentials
    #[command(subcommand)]
    AccessKey(access_key::AccessKeyCommand),
    /// Manage the actions and keys that clients may use
    #[command(subcommand)]
    Principal(principal::PrincipalCommand),
    /// Make one of your keys available to clients, or reset a key's policy
    #[command(subcommand)]
    Key(key::KmsKeyCommand),
}

impl KmsCommand {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Answer, Failure> {
        match self {
            Self::AccessKey(command) => command.run(connection),
            Self::Principal(command) => command.run(connection),
            Self::Key(command) => connection.as_user(|engine| command.run(engine)),
        }
    }
}
