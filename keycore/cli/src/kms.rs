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
    /// Make, list and take back the credentials of clients
    #[command(subcommand)]
    AccessKey(access_key::AccessKeyCommand),
    /// Say what clients may do, and with which keys
    #[command(subcommand)]
    Principal(principal::PrincipalCommand),
    /// Offer one of your keys to clients, or rescue one from its policy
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
