//! The commands of `hsm setup`, with a file for each. [`device`] has those of `hsm device`, which
//! use the same steps.

use std::path::Path;

use hsm_certs::DnsName;
use zeroize::Zeroizing;

use super::context::Context;
use super::host::lock::{begin, require_root};
use super::steps::answers::address::Address;
use super::steps::engine_options::EngineOptions;
use super::steps::remote::join_file::JoinFile;
use crate::connection::Connection;
use crate::error::CliError;
use crate::output::Output;

mod add_machine;
mod add_proxy;
pub(crate) mod device;
mod join_machine;
mod key_machine;
mod list;
pub(crate) mod provision;
pub(crate) mod remove_machine;
mod remove_proxy;
pub(crate) mod restore;
mod single_machine;
mod web_machine;

use provision::ProvisionedMember;
use remove_machine::WithoutMajority;
use restore::Restore;

/// A command of `hsm setup`. `answers` is the file of `--answers`.
pub(crate) enum Command<'a> {
    /// No option: engines and a proxy on one machine.
    SingleMachine { answers: Option<&'a Path>, options: EngineOptions<'a> },
    /// `--engines-only`
    KeyMachine { answers: Option<&'a Path>, options: EngineOptions<'a> },
    /// `--join` with a file from `--add-proxy`, or no option on a machine that has joined.
    WebMachine {
        join: Option<(&'a Path, JoinFile)>,
        answers: Option<&'a Path>,
        options: EngineOptions<'a>,
    },
    /// `--restore`
    Restore(Restore<'a>),
    /// `--add-proxy`
    AddProxy { name: &'a DnsName, out: &'a Path },
    /// `--remove-proxy`
    RemoveProxy { name: &'a DnsName },
    /// `--list`
    List,
    /// `--add-machine`
    AddMachine { address: &'a Address, out: &'a Path },
    /// `--join` with a file from `--add-machine`, whose content is `text`.
    JoinMachine { path: &'a Path, text: Zeroizing<String> },
    /// `--remove-machine`
    RemoveMachine { address: &'a Address, without_majority: WithoutMajority },
    /// The hidden option `--member`
    Provision(&'a ProvisionedMember),
}

impl Command<'_> {
    pub(crate) fn run(self, connection: &Connection) -> Result<Output, CliError> {
        require_root("hsm setup")?;
        let _lock = match self {
            // It changes nothing, and so may run beside another command.
            Self::List => None,
            _ => Some(begin("hsm setup")?),
        };
        let context = &Context::new(connection.timeout());
        match self {
            Self::SingleMachine { answers, options } => {
                single_machine::run(answers, &options, context)
            }
            Self::KeyMachine { answers, options } => key_machine::run(answers, &options, context),
            Self::WebMachine { join, answers, options } => {
                web_machine::run(join.as_ref(), answers, &options, context)
            }
            Self::Restore(restore) => restore.run(connection, context),
            Self::AddProxy { name, out } => add_proxy::run(name, out, context),
            Self::RemoveProxy { name } => remove_proxy::run(name, context),
            Self::List => list::run(context),
            Self::AddMachine { address, out } => add_machine::run(address, out, context),
            Self::JoinMachine { path, text } => join_machine::run(path, &text, connection, context),
            Self::RemoveMachine { address, without_majority } => {
                remove_machine::run(address, without_majority, connection, context)
            }
            Self::Provision(member) => provision::run(member, context),
        }
    }
}
