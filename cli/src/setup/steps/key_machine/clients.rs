//! `hsm setup --add-proxy` and `--remove-proxy`: the web machines that the key machines admit.
//!
//! Each is a record of the store, so any key machine can change the list, and all obey it.

use std::path::Path;
use std::time::Duration;

use hsm_certs::{Certificate, ClientKey, ClientKeyType, DnsName};
use keycore_client::blocking::Client;
use keycore_files::printable;
use keycore_wire::{
    AdmitClient, CertificateSha256, ClientInfo, ClientName, ClientPage, ClusterInfo, ClusterState,
    ListClients, ListMachines, RefusalCode, RemoveClient, RequireAdmission, UserName,
};

use super::anchor::{self, Anchor};
use super::client_directory;
use crate::error::CliError;
use crate::output::Output;
use crate::recovery::TicketKeys;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::trust::Kind;
use crate::setup::steps::answers::key_machine::{KeyAnswers, SAVED_KEY_ANSWERS};
use crate::setup::steps::answers::site::is_wildcard;
use crate::setup::steps::cluster::{Cluster, Location};
use crate::setup::steps::engines::{self, Settings};
use crate::setup::steps::proxy;
use crate::setup::steps::proxy::certificate::{read_chain, sha256};
use crate::setup::steps::remote::join_file::JoinFile;
use crate::{file, wait};

pub(crate) struct Clients<'a> {
    settings: &'a Settings,
    anchor: &'a Anchor<'a>,
}

impl<'a> Clients<'a> {
    pub(crate) fn open(settings: &'a Settings, anchor: &'a Anchor<'a>) -> Result<Self, CliError> {
        if !files::exists(SAVED_KEY_ANSWERS.as_ref()) {
            return Err(not_a_key_machine(&format!("{SAVED_KEY_ANSWERS} is missing")));
        }
        // Any process that listens there could claim that a machine is locked out.
        anchor.engine_account.owners().check(anchor.sockets, Kind::Directory)?;
        Ok(Self { settings, anchor })
    }

    /// Ensures that the store has the list of web machines, and returns it. A key machine of 0.7.0
    /// has it in the directory of `allow-clients`.
    pub(crate) fn ensure_recorded(&self) -> Result<ClientPage, CliError> {
        let list = self.list()?;
        if list.trust_anchor.is_empty() {
            return Err(not_a_key_machine("hsm setup --engines-only has not completed"));
        }
        if list.enforced_by.is_some() {
            return Ok(list);
        }
        let Some(directory) = &self.settings.allow_clients else {
            let problem = "the store has no list of web machines yet, and this machine has none \
                           to import";
            let advice = "run hsm setup --engines-only on the key machine that has \
                          /etc/hsm-engine/clients";
            return Err(CliError::setup(CliError::REFUSED, problem, advice));
        };
        let user = proxy::configured_user()?;
        for (name, certificate) in client_directory::admitted(directory, self.anchor)? {
            match self.admit(&name, &certificate, &user, &list) {
                Ok(()) => self.anchor.context.created(format_args!("record of web machine {name}")),
                // The engines have compared certificates, so a copy under another name was unused.
                Err(error) if error.is_refusal(RefusalCode::AlreadyExists) => {
                    self.anchor.context.warn(format_args!("{name} is not imported: {error}"));
                }
                Err(error) => return Err(error),
            }
        }
        // Last, so that no admitted machine is refused meanwhile.
        self.anchor.as_user(|engine| engine.call(&RequireAdmission))?;
        self.anchor.context.created(format_args!(
            "the store's list of web machines, which replaces {}",
            directory.display()
        ));
        self.list()
    }

    /// Warns of each key machine that may still admit web machines that are not on the list.
    pub(crate) fn warn_of_unconfirmed(&self) -> Result<(), CliError> {
        for machine in self.lagging()? {
            self.anchor.context.warn(format_args!("a removed web machine may still use {machine}"));
        }
        Ok(())
    }

    /// Fails unless every key machine has applied all changes.
    pub(crate) fn check_all_are_current(&self) -> Result<(), CliError> {
        let unconfirmed = self.lagging()?;
        if unconfirmed.is_empty() {
            return Ok(());
        }
        let advice = "start or reconnect them, then run this command again";
        Err(CliError::setup(CliError::TEMPORARY, unconfirmed.join("; "), advice))
    }

    /// Returns the result of a command, with the list of admitted machines.
    pub(crate) fn finish(&self, text: &str) -> Result<Output, CliError> {
        let list = self.list()?;
        let output = self.anchor.context.finish_with(format!("{text}\n{}", summary(&list)), None);
        Ok(output.with("proxies", admitted_names(&list).into()))
    }

    pub(crate) fn list(&self) -> Result<ClientPage, CliError> {
        list(&mut connect_unsealed(self.anchor.sockets, self.anchor.context.timeout)?)
    }

    fn admit(
        &self,
        name: &ClientName,
        certificate: &Certificate,
        user: &UserName,
        list: &ClientPage,
    ) -> Result<(), CliError> {
        let request = AdmitClient {
            name: name.clone(),
            certificate: fingerprint(certificate),
            trust_anchor: CertificateSha256(sha256(&list.trust_anchor)),
            user: user.clone(),
        };
        self.anchor.as_user(|engine| engine.call(&request)).map(drop)
    }

    /// Waits for the last change, and returns the engines or machines that have not applied it.
    fn lagging(&self) -> Result<Vec<String>, CliError> {
        self.anchor.as_user(|engine| wait::lagging(engine, self.anchor.context.timeout))
    }
}

/// Admits a machine, and writes its join file to `out`.
pub(crate) fn add(clients: &Clients<'_>, name: &DnsName, out: &Path) -> Result<Output, CliError> {
    let context = clients.anchor.context;
    let list = clients.ensure_recorded()?;
    clients.anchor.check_is_trusted()?;
    let user = proxy_user(&list)?;
    let client = client_name(name)?;
    let is_printed = file::is_standard_output(out);
    // A machine with a certificate of the previous anchor needs a second one.
    let is_taken = admitted_names(&list).contains(&client.as_str())
        && !with_previous_anchor(&list).contains(&client.as_str());
    // The file comes first, so that an interruption leaves no admitted machine without one.
    let certificate = if !is_printed && files::exists(out) {
        let certificate = read_own_file(clients, out, &client, is_taken, &list)?;
        context.kept(out.display());
        certificate
    } else if is_taken {
        return Err(CliError::setup(
            CliError::REFUSED,
            format!("{name} is already admitted"),
            format!(
                "give each machine its own name. To replace that machine, first run hsm setup \
                 --remove-proxy {name}, which stops its sites"
            ),
        ));
    } else {
        let file = new_join_file(clients, name, &user)?;
        if is_printed {
            let stdout = Path::new("/dev/stdout");
            file::write(stdout, file.to_text().as_bytes(), files::PRIVATE, false)?;
        } else {
            let out = std::path::absolute(out).map_err(files::unwritable(out))?;
            files::ensure(&out, files::PRIVATE, context, || Ok(file.to_text()))?;
        }
        file.certificate
    };
    clients
        .admit(&client, &certificate, &user, &list)
        .map_err(|error| not_changed(&format!("{name} is NOT admitted yet"), &error))?;
    for machine in clients.lagging()? {
        context.warn(format_args!("{name} is admitted later by {machine}"));
    }
    if is_printed {
        return Ok(Output::empty().note(format!(
            "{name} is admitted. Save the output there in a file of mode 0600, run hsm setup \
             --join with it, and delete it\n{}",
            summary(&clients.list()?)
        )));
    }
    clients.finish(&format!(
        "{name} is admitted. Copy {} to it, run hsm setup --join with that file there, and \
         delete both copies",
        out.display()
    ))
}

/// Returns the certificate of a join file that an interrupted run has written. Any other file
/// may be that of another or a removed machine.
fn read_own_file(
    clients: &Clients<'_>,
    path: &Path,
    name: &ClientName,
    is_name_taken: bool,
    list: &ClientPage,
) -> Result<Certificate, CliError> {
    let foreign = || CliError::KeyExists { path: path.to_owned() };
    let certificate = JoinFile::read(path).map_err(|_| foreign())?.certificate;
    let hash = fingerprint(&certificate);
    if certificate.verify_issuer(&read_chain(anchor::FILE.as_ref())?).is_err() {
        return Err(foreign());
    }
    let is_own = match list.clients.iter().find(|client| client.certificate == hash) {
        Some(recorded) => recorded.name == *name && !recorded.is_removed,
        None => {
            !is_name_taken
                && certificate.summary()?.subject == format!("CN={name}")
                && !clients.anchor.has_revoked(&certificate)?
        }
    };
    if is_own { Ok(certificate) } else { Err(foreign()) }
}

fn new_join_file(
    clients: &Clients<'_>,
    name: &DnsName,
    user: &UserName,
) -> Result<JoinFile, CliError> {
    let mut engines = KeyAnswers::read(SAVED_KEY_ANSWERS.as_ref())?.engines(clients.settings);
    let cluster = clients.anchor.as_user(|engine| engine.call(&ListMachines))?;
    for machine in cluster.machines.into_iter().filter(|it| it.machine != cluster.own) {
        engines.extend(machine.addresses);
    }
    let common_name = name.as_str().parse().map_err(hsm_certs::Error::from)?;
    let key = ClientKey::generate(ClientKeyType::MlDsa87)?;
    Ok(JoinFile {
        engines,
        user: user.clone(),
        password: None,
        trust_anchor: read_chain(anchor::FILE.as_ref())?,
        certificate: clients.anchor.certify_client(&key, &common_name)?,
        key: key.pem()?,
    })
}

/// Locks a machine out, and replaces the secrets that it knows. That needs no password, so a
/// locked account can't prevent it.
pub(crate) fn remove(clients: &Clients<'_>, name: &DnsName) -> Result<Output, CliError> {
    let not_removed = |error| not_changed(&format!("{name} is NOT locked out yet"), &error);
    let list = clients.ensure_recorded().map_err(not_removed)?;
    let request = RemoveClient { name: client_name(name)? };
    match clients.anchor.as_user(|engine| engine.call(&request)) {
        Err(error) if error.is_refusal(RefusalCode::NotFound) => {
            let problem = format!("there is no web machine {name}");
            return Err(CliError::setup(CliError::REFUSED, problem, summary(&list)));
        }
        removed => removed.map_err(not_removed)?,
    };
    let completed = clients.lagging().and_then(|rest| {
        // Until now, the machine could have fetched the new keys from a lagging engine.
        replace_ticket_keys(clients, &request)?;
        Ok(rest)
    });
    let unconfirmed = completed.map_err(|error| {
        let problem = format!("the removal of {name} is recorded, but incomplete: {error}");
        CliError::setup(CliError::TEMPORARY, problem, "run this command again")
    })?;
    if !unconfirmed.is_empty() {
        return Err(CliError::setup(
            CliError::TEMPORARY,
            format!(
                "{name} is NOT locked out everywhere yet. These have not applied its removal: {}",
                unconfirmed.join("; ")
            ),
            "start or reconnect them, then run this command again. Switch off a key machine \
             that stays isolated, because it still signs",
        ));
    }
    clients.finish(&format!(
        "{name} is locked out. Create a backup now, because an older one admits it again. \
         After a break-in, continue with docs/threat-model.md"
    ))
}

/// Deletes the keys of session tickets, and has the other web machines fetch new ones.
fn replace_ticket_keys(clients: &Clients<'_>, removed: &RemoveClient) -> Result<(), CliError> {
    let Anchor { sockets, context, .. } = *clients.anchor;
    let cluster = Cluster {
        location: Location::Local { sockets, proxy_account: None },
        proxy_user: &proxy_user(&clients.list()?)?,
        link: None,
        context,
    };
    let mut tickets = TicketKeys::default();
    cluster.as_proxy(|session| Ok(tickets.delete_all(&mut session.borrow_mut())?))?;
    for (key, reason) in &tickets.remaining {
        context.warn(format_args!(
            "the proxies don't use the ticket key {}, which can't be deleted: {}",
            key.label,
            printable(reason)
        ));
    }
    // The repetition ends the proxies' sessions, and they then drop their copies.
    clients.anchor.as_user(|engine| engine.call(removed))?;
    context.created("new keys for session tickets");
    Ok(())
}

/// Returns all pages of the list as one.
pub(crate) fn list(client: &mut Client) -> Result<ClientPage, CliError> {
    let mut all = client.call(&ListClients { after: None })?;
    while all.more {
        let after = all.clients.last().map(|last| last.certificate);
        let page = client.call(&ListClients { after })?;
        all.clients.extend(page.clients);
        all.more = page.more;
    }
    Ok(all)
}

/// Returns whether the running engines obey the store's list, whatever `allow-clients` says.
pub(crate) fn are_recorded(settings: &Settings, context: &Context) -> Result<bool, CliError> {
    let mut client = connect_unsealed(settings.sockets(), context.timeout)?;
    Ok(client.call(&ListClients { after: None })?.enforced_by.is_some())
}

fn connect_unsealed(sockets: &Path, timeout: Duration) -> Result<Client, CliError> {
    let mut client = engines::connect(sockets, timeout)?;
    if client.call(&ClusterInfo)?.state == ClusterState::Sealed {
        let advice = "run hsm cluster unseal, then this command again";
        return Err(CliError::setup(CliError::REFUSED, "the engines are sealed", advice));
    }
    Ok(client)
}

/// Returns the user as whom web machines log in. Only the first key machine may have a proxy's
/// configuration that names it.
pub(crate) fn proxy_user(list: &ClientPage) -> Result<UserName, CliError> {
    match list.clients.iter().find_map(|client| client.user.clone()) {
        Some(user) => Ok(user),
        None => proxy::configured_user(),
    }
}

pub(crate) fn admitted_names(list: &ClientPage) -> Vec<&str> {
    names(list.clients.iter().filter(|client| !client.is_removed))
}

/// Returns the admitted machines that have not confirmed a certificate of the current anchor.
pub(crate) fn with_previous_anchor(list: &ClientPage) -> Vec<&str> {
    if list.previous_anchor.is_empty() {
        return Vec::new();
    }
    let current = CertificateSha256(sha256(&list.trust_anchor));
    let in_use = list.clients.iter().filter(|client| !client.is_removed && !client.is_replaced);
    names(in_use.filter(|client| client.trust_anchor != current))
}

fn names<'a>(clients: impl Iterator<Item = &'a ClientInfo>) -> Vec<&'a str> {
    let mut names: Vec<_> = clients.map(|client| client.name.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    names
}

pub(crate) fn summary(list: &ClientPage) -> String {
    let names = admitted_names(list);
    let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    format!("admitted web machines: {names}")
}

/// Parses the name of a web machine, which becomes that of a certificate's subject.
pub(crate) fn parse_name(text: &str) -> Result<DnsName, &'static str> {
    match text.parse::<DnsName>() {
        Ok(name) if !is_wildcard(&name) && text.len() <= ClientName::MAX => Ok(name),
        _ => Err("expected a host name of up to 64 characters, such as web1"),
    }
}

pub(crate) fn not_a_key_machine(reason: &str) -> CliError {
    CliError::setup(
        CliError::REFUSED,
        format!("this is not a key machine: {reason}"),
        "run this on a machine with the engines, after hsm setup --engines-only there",
    )
}

/// Returns the error for a change that the engines could not make. `state` says what holds.
fn not_changed(state: &str, error: &CliError) -> CliError {
    let lacks_majority =
        error.is_refusal(RefusalCode::ReadOnly) || error.is_refusal(RefusalCode::StoreUnavailable);
    let advice = if lacks_majority {
        "changes need a majority of the key machines: start the others, or run this on one of \
         them. If they are lost permanently, see hsm setup --remove-machine --force in \
         docs/key-machine.md"
    } else {
        "run this command again once the engines are running and unsealed"
    };
    CliError::setup(CliError::TEMPORARY, format!("{state}: {error}"), advice)
}

fn client_name(name: &DnsName) -> Result<ClientName, CliError> {
    name.as_str().parse().map_err(|error| CliError::Usage(format!("{name}: {error}")))
}

pub(crate) fn fingerprint(certificate: &Certificate) -> CertificateSha256 {
    CertificateSha256(sha256(certificate.der()))
}
