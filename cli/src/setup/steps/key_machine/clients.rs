//! Changes the list of the web machines that the key machines admit.
//!
//! Each is a record of the store, so any key machine can change the list, and all obey it.

use hsm_certs::{Certificate, DnsName};
use keycore_wire::{
    AdmitClient, CertificateSha256, ClientName, ClientPage, RefusalCode, RequireAdmission, UserName,
};

use super::anchor::Anchor;
use super::client_directory;
use crate::error::CliError;
use crate::output::Output;
use crate::setup::host::files;
use crate::setup::host::paths::SAVED_KEY_ANSWERS;
use crate::setup::host::trust::Kind;
use crate::setup::steps::certificates::pem::sha256;
use crate::setup::steps::client_list::{
    admitted_names, connect_unsealed, fingerprint, list, summary,
};
use crate::setup::steps::engines::settings::Settings;
use crate::setup::steps::proxy_config;
use crate::wait;

pub(crate) struct Clients<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) anchor: &'a Anchor<'a>,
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
        let user = proxy_config::configured_user()?;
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

    pub(crate) fn admit(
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
    pub(crate) fn lagging(&self) -> Result<Vec<String>, CliError> {
        self.anchor.as_user(|engine| wait::lagging(engine, self.anchor.context.timeout))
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
pub(crate) fn not_changed(state: &str, error: &CliError) -> CliError {
    let lacks_majority =
        error.is_refusal(RefusalCode::ReadOnly) || error.is_refusal(RefusalCode::StoreUnavailable);
    let advice = if lacks_majority {
        "changes need a majority of the key machines: start the others, or run this on one of \
         them. If they are lost permanently, see hsm setup --remove-machine --force in \
         docs/key-recovery.md"
    } else {
        "run this command again once the engines are running and unsealed"
    };
    CliError::setup(CliError::TEMPORARY, format!("{state}: {error}"), advice)
}

pub(crate) fn client_name(name: &DnsName) -> Result<ClientName, CliError> {
    name.as_str().parse().map_err(|error| CliError::Usage(format!("{name}: {error}")))
}
