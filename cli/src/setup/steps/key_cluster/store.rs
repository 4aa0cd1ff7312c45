//! Connects this machine's engines to its etcd member, through `hsm-store-link`.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::credentials::{CA, CERTIFICATE, Credentials, KEY};
use super::etcd;
use super::members::{self, CLIENT_PORT};
use super::retry::retry;
use crate::account::Account;
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::ENGINE_CONFIGURATION;
use crate::setup::host::program::{self, RETRY_ADVICE, command, run};
use crate::setup::host::service::Service;
use crate::setup::steps::answers::address::Address;
use crate::setup::steps::engines::settings::Settings;

/// With the default of an hour, the loss of either of two machines would soon stop the other.
pub(crate) const STALE_FOR_DAYS: u32 = 7;

/// The name of the program, of its unit and of its user.
const LINK: &str = "hsm-store-link";

const DIRECTORY: &str = "/etc/hsm-store-link";
const CONFIGURATION: &str = "/etc/hsm-store-link/link.toml";

/// The link of this machine. It need not be configured yet.
pub(crate) struct StoreLink<'a> {
    program: PathBuf,
    account: Account,
    context: &'a Context,
}

/// The output of `hsm-engine store status --json`.
#[derive(Deserialize)]
struct Status {
    standing: Standing,
    healthy: bool,
}

/// The replication state of the local store.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Standing {
    Own,
    Publishing,
    Joining,
    Shared,
}

impl<'a> StoreLink<'a> {
    pub(crate) fn find_program() -> Result<PathBuf, CliError> {
        program::find(LINK)
    }

    /// Creates the link's user, if it is missing.
    pub(crate) fn prepare(
        engine_account: &Account,
        context: &'a Context,
    ) -> Result<Self, CliError> {
        let program = Self::find_program()?;
        let account = Account::ensure(LINK, Some(engine_account), context)?;
        Ok(Self { program, account, context })
    }

    /// Adds `[cluster]` to the engines' configuration, unless it has that table.
    pub(crate) fn configure_engines(
        &self,
        settings: &Settings,
        address: &Address,
    ) -> Result<(), CliError> {
        let what = format!("[cluster] in {ENGINE_CONFIGURATION}");
        if settings.has_cluster_table() {
            self.context.kept(what);
            return Ok(());
        }
        let ports = settings.listen_tcp.iter().map(std::net::SocketAddr::port);
        let advertised: Vec<_> = ports.map(|it| format!("tcp://{address}:{it}")).collect();
        // Dotted keys at the top are valid whatever follows, and capture no keys that are appended.
        let text = format!(
            "# Added by hsm setup for several key machines: see docs/key-cluster.md\n\
             cluster.advertise = {}\ncluster.link-uid = {} # {LINK}\n\
             cluster.stale-for = \"{STALE_FOR_DAYS}d\"\n\n{}",
            toml::Value::from(advertised),
            self.account.uid,
            files::read_text(ENGINE_CONFIGURATION.as_ref())?.as_str()
        );
        let path = Path::new(ENGINE_CONFIGURATION);
        crate::file::write_through_links(path, text.as_bytes(), files::PUBLIC, true)?;
        self.context.created(what);
        Ok(())
    }

    /// Starts the link. A key machine's `endpoints` are only its own member, so that no other
    /// machine's files change with the membership.
    pub(crate) fn start(
        &self,
        credentials: &Credentials,
        endpoints: &[&Address],
    ) -> Result<(), CliError> {
        let urls: Vec<_> = endpoints.iter().map(|it| members::url(it, CLIENT_PORT)).collect();
        credentials.install(DIRECTORY.as_ref(), &self.account, self.context)?;
        files::ensure(CONFIGURATION.as_ref(), files::PUBLIC, self.context, || {
            Ok(format!(
                "{}[etcd]\nendpoints = {}\nca = \"{DIRECTORY}/{CA}\"\n\
                 certificate = \"{DIRECTORY}/{CERTIFICATE}\"\nkey = \"{DIRECTORY}/{KEY}\"\n",
                files::reference_comment("link-settings.md"),
                toml::Value::from(urls)
            ))
        })?;
        // The unit reports its own readiness.
        self.service().ensure(false, self.context, || Ok::<_, CliError>(()))
    }

    /// Runs `hsm-engine store publish` or `join`, and returns its result. Both can be repeated, and
    /// fail while the link is starting.
    pub(crate) fn share(&self, subcommand: &str) -> Result<String, CliError> {
        let attempt = || run_engine(&["store", subcommand]);
        Ok(self.service().wait_until(self.context.timeout, attempt)?.trim_end().to_owned())
    }

    fn service(&self) -> Service<'_> {
        Service::store_link(self.program.clone(), &self.account, CONFIGURATION.into())
    }
}

/// Fails if the engines have a shared store that setup has not created.
pub(crate) fn check_has_no_other(settings: &Settings) -> Result<(), CliError> {
    let is_shared = settings.has_cluster_table() || files::exists(CONFIGURATION.as_ref());
    if is_shared && !etcd::is_installed() {
        let problem = "this machine's shared store was set up by hand, and setup leaves it alone";
        let advice = "add and remove its machines as in docs/machines.md";
        return Err(CliError::setup(CliError::REFUSED, problem, advice));
    }
    Ok(())
}

/// Has running engines load `[cluster]`, unless they have.
pub(crate) fn reload_engines(settings: &Settings) -> Result<(), CliError> {
    let socket = |index| settings.sockets().join(format!("link-{index}.sock"));
    if (0..settings.replicas()).all(|index| files::exists(&socket(index))) {
        return Ok(());
    }
    if settings.has_custodians() {
        return Err(CliError::setup(
            CliError::TEMPORARY,
            "the engines must restart to share their store, and will then be sealed",
            "when the custodians are ready, run systemctl restart hsm-engine and hsm cluster \
             unseal, then this command again",
        ));
    }
    run_engine(&["reload"]).map(drop)
}

pub(crate) fn standing(settings: &Settings) -> Result<Standing, CliError> {
    if settings.has_cluster_table() { Ok(status()?.standing) } else { Ok(Standing::Own) }
}

/// Waits until the engines can make changes in the shared store.
pub(crate) fn await_contact(context: &Context) -> Result<(), CliError> {
    retry(context.timeout, || match status()? {
        Status { standing: Standing::Shared, healthy: true } => Ok(()),
        _ => Err(CliError::setup(
            CliError::TEMPORARY,
            "this machine's engines can't make changes in the shared store",
            "hsm-engine store status shows why. Fix that, and run this command again",
        )),
    })
}

fn status() -> Result<Status, CliError> {
    serde_json::from_str(&run_engine(&["store", "status", "--json"])?).map_err(|error| {
        let problem = format!("can't parse the output of hsm-engine store status: {error}");
        CliError::setup(CliError::DATA, problem, "install the same version of hsm and hsm-engine")
    })
}

fn run_engine(arguments: &[&str]) -> Result<String, CliError> {
    let mut engine = command(program::find("hsm-engine")?);
    run(engine.args(arguments).args(["--config", ENGINE_CONFIGURATION]), RETRY_ADVICE)
}
