//! Several key machines, each with one etcd member. See `docs/key-cluster.md`.
//!
//! etcd decides who is a member, and whether there is a majority. Setup only asks it for changes.

use keycore_wire::Secret;

use super::answers::address::Address;
use super::answers::key_machine::KeyAnswers;
use super::cluster::{Cluster, Location};
use super::engines::settings::Settings;
use super::key_machine::anchor::Anchor;
use super::key_machine::clients::not_a_key_machine;
use super::proxy_config;
use super::session::Session;
use crate::account::Account;
use crate::connection::Connection;
use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::SAVED_KEY_ANSWERS;
use crate::setup::host::program::has_systemd;
use crate::setup::host::trust::Kind;

pub(crate) mod admission;
pub(crate) mod authority;
pub(crate) mod credentials;
pub(crate) mod etcd;
pub(crate) mod machine_file;
pub(crate) mod members;
pub(crate) mod probe;
pub(crate) mod retry;
pub(crate) mod store;

use members::Members;

/// This machine, once it has an address and engines.
pub(crate) struct LocalMachine {
    pub(crate) address: Address,
    pub(crate) settings: Settings,
    pub(crate) engine_account: Account,
}

impl LocalMachine {
    /// Fails unless this is a key machine whose shared store, if it has one, is setup's.
    pub(crate) fn open() -> Result<Self, CliError> {
        require_systemd()?;
        let saved = SAVED_KEY_ANSWERS.as_ref();
        let Some(engine_account) = Account::find("hsm-engine").filter(|_| files::exists(saved))
        else {
            return Err(not_a_key_machine("hsm setup --engines-only has not completed"));
        };
        let settings = Settings::read()?;
        store::check_has_no_other(&settings)?;
        // Passwords are sent to any process that listens there.
        engine_account.owners().check(settings.sockets(), Kind::Directory)?;
        let address = KeyAnswers::read(saved)?.address;
        etcd::check_address(&address)?;
        Ok(Self { address, settings, engine_account })
    }

    pub(crate) fn anchor<'a>(&'a self, context: &'a Context) -> Anchor<'a> {
        Anchor { engine_account: &self.engine_account, sockets: self.settings.sockets(), context }
    }

    /// Runs `work` as the admin of `--user`, or else of the saved answers. Obtains the password
    /// unless it is `given`.
    pub(crate) fn as_admin(
        &self,
        given: Option<Secret>,
        connection: &Connection,
        context: &Context,
        work: impl FnOnce(&Cluster<'_>, &Session) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let mut answers = KeyAnswers::read(SAVED_KEY_ANSWERS.as_ref())?;
        answers.admin = connection.user.clone().or(answers.admin);
        let admin = answers.admin();
        let password = given.map_or_else(|| connection.password(&admin.name), Ok)?;
        let cluster = Cluster {
            location: Location::Local { sockets: self.settings.sockets(), proxy_account: None },
            proxy_user: &proxy_config::configured_user()?,
            link: None,
            context,
        };
        cluster.as_password_user(&admin, password, |session| work(&cluster, session))
    }
}

/// Returns the result of a command, with the key machines and how many of them may fail.
pub(crate) fn finish(text: &str, members: &Members, context: &Context) -> Output {
    let voters = members.voters();
    let may_fail = voters.len().saturating_sub(1) / 2;
    let tolerance = match voters.len() {
        0 | 1 => "No machine may fail: the only one is a single point of failure".to_owned(),
        2 => format!(
            "If either fails, the sites keep working for {} days, but changes stop until it \
             returns or you run hsm setup --remove-machine ADDRESS --force. With a third, any \
             one may fail",
            store::STALE_FOR_DAYS
        ),
        count => format!("Any {may_fail} of the {count} may fail"),
    };
    let text = format!("{text}\nkey machines: {}. {tolerance}", members.list());
    let addresses: Vec<_> = voters.iter().map(ToString::to_string).collect();
    let output = context.finish_with(text, None);
    output.with("machines", addresses.into()).with("may_fail", may_fail.into())
}

pub(crate) fn require_systemd() -> Result<(), CliError> {
    if has_systemd() {
        return Ok(());
    }
    let problem = "setup runs several key machines only with systemd";
    Err(CliError::setup(CliError::REFUSED, problem, "follow docs/machines.md instead"))
}
