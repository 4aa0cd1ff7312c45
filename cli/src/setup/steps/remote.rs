//! Connects a web machine to the engines of a key machine.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use keycore_client::blocking::Client;
use keycore_client::{Endpoint, Error, FailureKind, Identity, TlsFiles};
use keycore_wire::{
    ClientInfo, ClusterInfo, ConfirmClient, ListKeys, Logout, RefusalCode, Secret, UserName,
};
use serde::Deserialize;

use super::certificates::pem::read_chain;
use super::engines::settings::Settings;
use super::proxy_config::{self, ExistingConfig};
use super::{client_list, engines};
use crate::account::Account;
use crate::connection::query_all;
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::{ENGINE_CONFIGURATION, PROXY_CONFIGURATION, PROXY_STATE_DIRECTORY};
use crate::setup::host::program::{command, has_systemd, query, run};
use crate::setup::host::scratch::Scratch;
use crate::setup::host::trust::{Kind, Owners};
use crate::{file, password};

pub(crate) mod join_file;

use join_file::{JoinFile, damaged};

/// The name in the cluster's certificate. It is not in DNS, so the address may change.
pub(crate) const TLS_NAME: &str = "hsm.internal";

/// The directory of the files below.
const DIRECTORY: &str = "/etc/hsm-proxy/remote";
const TRUST_ANCHOR: &str = "trust-anchor.pem";
const CERTIFICATE: &str = "client.pem";
const KEY: &str = "client.key";
const PASSWORD: &str = "password";

/// A private directory for those files while they are tested.
const STAGING: &str = "/run/hsm-setup-join";

/// The engines of a key machine, and this machine's proven access to them.
pub(crate) struct Remote {
    pub(crate) engines: Vec<String>,
    /// The engines that have answered.
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) user: UserName,
    /// Only engines that lack this machine's record need one, until the import of their list.
    password: Option<Secret>,
}

impl Remote {
    /// Returns whether an earlier run has joined this machine.
    pub(crate) fn is_installed() -> bool {
        files::exists(&Self::certificate_path())
    }

    /// Proves the join file at `path` with a request to each engine. Changes nothing.
    pub(crate) fn from_join_file(
        path: &Path,
        file: &JoinFile,
        context: &Context,
    ) -> Result<Self, CliError> {
        let staging = Scratch::create(STAGING.into())?;
        for (name, content, _) in contents(file) {
            file::write(&staging.0.join(name), content.expose(), files::PRIVATE, false)?;
        }
        let endpoints = match endpoints(&staging.0, &file.engines) {
            Err(CliError::Tls(_)) => return Err(damaged(path, "its key")),
            Err(error) => return Err(damaged(path, error)),
            Ok(endpoints) => endpoints,
        };
        let engines = file.engines.clone();
        let password = file.password.as_ref().map(Secret::duplicate);
        let remote =
            Self { engines, endpoints, user: file.user.clone(), password }.prove(path, context)?;
        let installed = Path::new(DIRECTORY).join(TRUST_ANCHOR);
        if files::exists(&installed) && read_chain(&installed)?.der() != file.trust_anchor.der() {
            remote.check_may_change_anchor(context)?;
        }
        Ok(remote)
    }

    /// Like [`Self::from_join_file`], with the files that an earlier run has installed.
    pub(crate) fn from_installed(context: &Context) -> Result<Self, CliError> {
        let directory = Path::new(DIRECTORY);
        let Some(engines) = remote_engines()? else {
            let problem = "this machine has begun to join a key machine";
            let advice = format!("add --join FILE again; for local engines, remove {DIRECTORY}");
            return Err(CliError::setup(CliError::USAGE, problem, advice));
        };
        let mut all = engines.clone();
        all.extend(discovered_engines().into_iter().filter(|engine| !engines.contains(engine)));
        let password = directory.join(PASSWORD);
        let remote = Self {
            endpoints: endpoints(directory, &all)?,
            engines,
            user: proxy_config::configured_user()?,
            password: files::exists(&password)
                .then(|| password::from_file(&password))
                .transpose()?,
        };
        remote.prove(PROXY_CONFIGURATION.as_ref(), context)
    }

    /// Reports the installed certificate to the engines if this machine has several, so that they
    /// know when the previous trust anchor is unused.
    pub(crate) fn confirm_certificate(&self, context: &Context) -> Result<(), CliError> {
        // The engines then have no record of this machine.
        if self.password.is_some() {
            return Ok(());
        }
        let mut client = Client::connect(&self.endpoints, context.timeout)?;
        let records = client_list::list(&mut client)?.clients;
        let Some(own) = Self::installed_record(&records)? else { return Ok(()) };
        let mut others = records.iter().filter(|it| it.certificate != own.certificate);
        if !others.any(|it| it.name == own.name && !it.is_removed && !it.is_replaced) {
            return Ok(());
        }
        client.login(&self.identity())?;
        client.call(&ConfirmClient).map_err(|error| CliError::Advised {
            error,
            advice: "the sites work, but the key machines don't know that this machine has its \
                     certificate: run hsm setup again once they accept changes"
                .into(),
        })?;
        context.created("the key machines' record of the certificate in use");
        Ok(())
    }

    /// Returns the record of the installed certificate, if there are both.
    fn installed_record(records: &[ClientInfo]) -> Result<Option<&ClientInfo>, CliError> {
        if !Self::is_installed() {
            return Ok(None);
        }
        let installed = client_list::fingerprint(&read_chain(&Self::certificate_path())?);
        Ok(records.iter().find(|record| record.certificate == installed))
    }

    /// Fails unless these engines are the ones that this machine has joined with another anchor.
    fn check_may_change_anchor(&self, context: &Context) -> Result<(), CliError> {
        let list = client_list::list(&mut Client::connect(&self.endpoints, context.timeout)?)?;
        if Self::installed_record(&list.clients)?.is_none() {
            return Err(CliError::setup(
                CliError::REFUSED,
                "this machine has joined other engines, which have its sites' keys",
                format!(
                    "if these engines were restored from their backup, or to give up those keys, \
                     remove {DIRECTORY}, and run this command again"
                ),
            ));
        }
        Ok(())
    }

    pub(crate) fn identity(&self) -> Arc<Identity> {
        match &self.password {
            Some(password) => Identity::with_password(self.user.clone(), password.duplicate()),
            None => Identity::with_process_uid(self.user.clone()),
        }
    }

    pub(crate) fn warn_of_unused_password(&self, context: &Context) {
        if self.password.is_none() && files::exists(&Path::new(DIRECTORY).join(PASSWORD)) {
            context.warn(format_args!(
                "this machine logs in by its certificate: delete any `password-file` from [hsm] in \
                 {PROXY_CONFIGURATION}, send the proxy SIGUSR2 as in docs/upgrade.md, and then \
                 delete {DIRECTORY}/{PASSWORD}"
            ));
        }
    }

    /// Returns the path by which a configuration shows that it uses these engines.
    pub(crate) fn certificate_path() -> PathBuf {
        Path::new(DIRECTORY).join(CERTIFICATE)
    }

    /// Returns the keys of the proxy's `[hsm]` table, apart from `user`.
    pub(crate) fn settings(&self) -> String {
        let password = match self.password {
            Some(_) => format!("password-file = \"{DIRECTORY}/{PASSWORD}\"\n"),
            None => String::new(),
        };
        format!(
            "engines = {}\n{password}\
             tls-name = \"{TLS_NAME}\"\ntls-ca = \"{DIRECTORY}/{TRUST_ANCHOR}\"\n\
             tls-certificate = \"{DIRECTORY}/{CERTIFICATE}\"\ntls-key = \"{DIRECTORY}/{KEY}\"\n",
            toml::Value::from(self.engines.clone())
        )
    }

    /// Fails if this machine's own engines have keys that the remote ones may lack.
    pub(crate) fn check_replaces_local_engines(&self, context: &Context) -> Result<(), CliError> {
        let settings = Settings::read()?;
        if !settings.has_store() {
            return Ok(());
        }
        let local = engines::connect(settings.sockets(), context.timeout)?.call(&ClusterInfo)?;
        if Client::connect(&self.endpoints, context.timeout)?.call(&ClusterInfo)?.cluster
            == local.cluster
        {
            return Ok(());
        }
        Err(CliError::setup(
            CliError::REFUSED,
            "the keys of this machine's sites are in its own engines, and not in the key machine",
            "follow \"Move from a single machine\" in docs/key-machine-reference.md",
        ))
    }

    /// Tests every engine, because a closed port would otherwise show only in a failover. One key
    /// machine whose engines all answer is enough. `source` is the file with their addresses.
    fn prove(mut self, source: &Path, context: &Context) -> Result<Self, CliError> {
        let log_in = |remote: &Self| {
            query_all(&remote.endpoints, |endpoint| {
                let mut client = Client::connect(core::slice::from_ref(endpoint), context.timeout)?;
                client.login(&remote.identity())?;
                client.call(&ListKeys { after: None, limit: 1 })?;
                // Ignore errors: the session expires anyway.
                let _ = client.call(&Logout);
                Ok(())
            })
        };
        let password = self.password.take();
        let mut results = log_in(&self);
        if password.is_some() && results.iter().any(|it| matches!(it, Err(Error::Login(_)))) {
            self.password = password;
            results = log_in(&self);
        }
        let mut failures = Vec::new();
        for (endpoint, result) in self.endpoints.iter().zip(results) {
            failures.extend(result.err().map(|error| (host(endpoint), error)));
        }
        self.endpoints.retain(|endpoint| failures.iter().all(|(it, _)| *it != host(endpoint)));
        if self.endpoints.is_empty() && !failures.is_empty() {
            return Err(self.explain(failures.swap_remove(0).1, source));
        }
        let answering: Vec<_> = self.endpoints.iter().map(ToString::to_string).collect();
        context.note(format_args!("the engines at {} answer", answering.join(" and ")));
        for (_, error) in failures {
            match &error {
                Error::NoEngine { engines } if let Some(engine) = engines.first() => {
                    context
                        .warn(format_args!("{engine}; if that machine runs, check its firewall"));
                }
                _ => context.warn(format_args!("one of the other engines fails: {error}")),
            }
        }
        Ok(self)
    }

    fn explain(&self, error: Error, source: &Path) -> CliError {
        let user = &self.user;
        let advice = match &error {
            Error::NoEngine { engines } => match engines.first().map(|engine| engine.kind) {
                Some(FailureKind::UntrustedCertificate) => format!(
                    "compare the clocks of both machines (date -u), and correct the wrong one. If \
                     they agree, another server has that address: correct `engines` in {}",
                    source.display()
                ),
                Some(FailureKind::NotAdmitted) => {
                    "the key machine does not admit this machine. If it was removed, get a new \
                     file from hsm setup --add-proxy. Otherwise repeat that command"
                        .to_owned()
                }
                Some(FailureKind::TlsAlert) => {
                    "the key machine rejects the certificate: check its clock (date -u)".to_owned()
                }
                Some(FailureKind::Closed) => {
                    "the engines may be sealed: see hsm cluster info on the key machine".to_owned()
                }
                _ => format!(
                    "check that hsm-engine runs on the key machine, and that each firewall admits \
                     that port. If the address is wrong, correct `engines` in {}, and `address` in \
                     the key machine's /etc/hsm-engine/setup.toml",
                    source.display()
                ),
            },
            Error::Login(refusal) if refusal.code == RefusalCode::BadCredentials => format!(
                "this machine can't log in as {user}: run hsm setup --engines-only on the first \
                 key machine"
            ),
            _ => return error.into(),
        };
        CliError::Advised { error, advice: advice.into() }
    }
}

/// Installs the content of a proven join file. It replaces that of an earlier one.
pub(crate) fn install(file: &JoinFile, proxy: &Account, context: &Context) -> Result<(), CliError> {
    let directory = Path::new(DIRECTORY);
    Owners::operators().check(directory, Kind::Directory)?;
    for (name, content, mode) in contents(file) {
        let path = directory.join(name);
        let old = file::read_secret(&path, content.expose().len());
        if old.is_ok_and(|old| *old == content.expose()) {
            context.kept(path.display());
        } else {
            files::create_parent(&path)?;
            file::write(&path, content.expose(), mode, true)?;
            context.created(path.display());
        }
        if mode == files::PRIVATE {
            proxy.chown_from_root(&path, Kind::Secret)?;
        }
    }
    Ok(())
}

/// Keeps the proxy's unit from starting a packaged engine that has no configuration, and warns of
/// keys that are still on this machine.
pub(crate) fn disable_local_engines(context: &Context) -> Result<(), CliError> {
    let settings = Settings::read()?;
    if settings.has_store() {
        context.warn(format_args!(
            "{} still has keys, which root on this machine can read: see \"Move from a single \
             machine\" in docs/key-machine-reference.md",
            settings.state_directory().display()
        ));
    } else if has_systemd()
        && !files::exists(ENGINE_CONFIGURATION.as_ref())
        && !files::exists("/etc/systemd/system/hsm-engine.service".as_ref())
        && query("systemctl", &["cat", "hsm-engine.service"]).is_some()
    {
        run(command("systemctl").args(["mask", "hsm-engine.service"]), "run this command again")?;
        context.created("mask of hsm-engine.service");
    }
    Ok(())
}

/// Returns the name, the content and the mode of each file. The certificate is last, because later
/// runs conclude from it that the others exist.
fn contents(file: &JoinFile) -> Vec<(&'static str, Secret, u32)> {
    let mut contents = vec![
        (TRUST_ANCHOR, Secret::new(file.trust_anchor.pem().into_bytes()), files::PUBLIC),
        (KEY, Secret::new(file.key.as_bytes().to_vec()), files::PRIVATE),
    ];
    if let Some(password) = &file.password {
        contents.push((PASSWORD, password.duplicate(), files::PRIVATE));
    }
    contents.push((CERTIFICATE, Secret::new(file.certificate.pem().into_bytes()), files::PUBLIC));
    contents
}

/// Returns the engines that the proxy has found itself. The configured ones may all be replaced.
fn discovered_engines() -> Vec<String> {
    #[derive(Deserialize)]
    struct Members {
        machines: Vec<Member>,
    }
    #[derive(Deserialize)]
    struct Member {
        addresses: Vec<String>,
    }
    let path = Path::new(PROXY_STATE_DIRECTORY).join("members.json");
    // The proxy owns that directory, so root must not follow its links.
    let Some(proxy) = Account::find("hsm-proxy") else { return Vec::new() };
    let read = || Ok(keycore_files::read(&path, keycore_files::MAX_CONFIG_FILE).ok());
    let Ok(Some(content)) = proxy.impersonate(read) else { return Vec::new() };
    let Ok(Members { machines }) = serde_json::from_slice(&content) else { return Vec::new() };
    let addresses = machines.into_iter().flat_map(|machine| machine.addresses);
    addresses.filter(|address| address.starts_with("tcp://")).collect()
}

/// Returns the part of an engine's address that its machine's other engines share.
fn host(endpoint: &Endpoint) -> String {
    let address = endpoint.to_string();
    address.rsplit_once(':').map_or(&*address, |(host, _)| host).to_owned()
}

fn endpoints(directory: &Path, engines: &[String]) -> Result<Vec<Endpoint>, CliError> {
    let mut addresses = Vec::new();
    for engine in engines {
        addresses.push(engine.parse().map_err(|error| CliError::Usage(format!("{error}")))?);
    }
    let [ca, certificate, key] =
        [TRUST_ANCHOR, CERTIFICATE, KEY].map(|it| Some(directory.join(it)));
    let name = TLS_NAME.parse().expect("a valid name");
    Ok(TlsFiles { ca, certificate, key }.endpoints_with_server_name(Some(&name), addresses)?)
}

/// Returns the engines of the configuration, if it presents the certificate of a join file to them.
fn remote_engines() -> Result<Option<Vec<String>>, CliError> {
    let hsm = ExistingConfig::read()?.unwrap_or_default().hsm;
    Ok((hsm.tls_certificate == Some(Remote::certificate_path())).then_some(hsm.engines))
}

pub(crate) fn check_may_hold_keys() -> Result<(), CliError> {
    if Remote::is_installed() {
        let problem = "this machine has joined a key machine, and must not hold keys itself";
        return Err(CliError::setup(CliError::REFUSED, problem, "use another machine"));
    }
    Ok(())
}
