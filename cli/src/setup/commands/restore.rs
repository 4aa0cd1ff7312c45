//! `hsm setup --restore`: leads from a backup and the saved configuration to working sites. See
//! `docs/backup.md`.

use std::path::Path;

use keycore_backup::{BackupReader, Identity, Manifest};
use keycore_wire::{ADMISSION_RECORD_KIND, BackupEndBy, ClusterInfo, ClusterState, Secret};

use crate::account::Account;
use crate::backup::{self, IdentityFiles};
use crate::connection::Connection;
use crate::error::CliError;
use crate::output::{Output, timestamp};
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::{ENGINE_CONFIGURATION, PROXY_CONFIGURATION, SAVED_KEY_ANSWERS};
use crate::setup::host::program::{self, command, has_systemd, run};
use crate::setup::host::service::Service;
use crate::setup::host::trust::{Kind, Owners};
use crate::setup::steps::answers::key_machine::KeyAnswers;
use crate::setup::steps::cluster::{Cluster, Location};
use crate::setup::steps::engine_options::EngineOptions;
use crate::setup::steps::engines::link::Link;
use crate::setup::steps::engines::settings::Settings;
use crate::setup::steps::engines::{self, Engines, Requirements, network, unseal};
use crate::setup::steps::key_machine::anchor::Anchor;
use crate::setup::steps::key_machine::clients::Clients;
use crate::setup::steps::key_machine::{self, KeyMachine};
use crate::setup::steps::remote::check_may_hold_keys;
use crate::setup::steps::saved::Archive;
use crate::setup::steps::{client_list, proxy, proxy_config};

/// The options of a restore.
pub(crate) struct Restore<'a> {
    pub(crate) backup: &'a Path,
    pub(crate) saved: Option<&'a Path>,
    pub(crate) identity: IdentityFiles,
    /// Never has a device, because the saved configuration names the devices.
    pub(crate) options: EngineOptions<'a>,
    /// Whether the machine gets no proxy, and so the key machine's `answers` apply.
    pub(crate) is_key_machine: bool,
    pub(crate) answers: Option<&'a Path>,
}

impl Restore<'_> {
    pub(crate) fn run(
        &self,
        connection: &Connection,
        context: &Context,
    ) -> Result<Output, CliError> {
        if self.is_key_machine {
            check_may_hold_keys()?;
        }
        let unseal_answer = match self.answers {
            Some(path) => KeyAnswers::read(path)?.unseal,
            None => None,
        };
        let unseal = self.options.unseal(unseal_answer, &Settings::read()?, context)?;
        let recovery_dir = self.options.recovery_dir;
        let engine_program = program::find("hsm-engine")?;
        let proxy_program =
            (!self.is_key_machine).then(|| program::find("hsm-proxy")).transpose()?;

        // Find mistakes in the options before creating anything.
        let identity = self.identity.read()?;
        let manifest = self.manifest(&identity)?;
        let admin_password = connection.configured_password()?;
        let mut required = vec![ENGINE_CONFIGURATION];
        if !self.is_key_machine {
            required.push(PROXY_CONFIGURATION);
        }
        let archive = self.saved.map(|path| Archive::open(path, &required)).transpose()?;
        let settings = Settings::read()?;
        let has_store = settings.has_store();
        let is_configured = |file: &str| files::exists(file.as_ref());
        if has_store && !is_configured(ENGINE_CONFIGURATION) {
            return Err(existing_cluster("this machine already has a store", &settings));
        }
        // The store of a key machine has all that its web machines need, except in 0.7.0.
        let lists_web_machines = manifest.counts.iter().any(|it| it.0 == ADMISSION_RECORD_KIND);
        if archive.is_none()
            && !(self.is_key_machine && lists_web_machines)
            && let Some(missing) = required.into_iter().find(|file| !is_configured(file))
        {
            let problem = format!("this machine has no configuration: {missing} is missing");
            let advice = "add --saved ARCHIVE; see \"What to save\" in docs/backup.md";
            return Err(CliError::setup(CliError::USAGE, problem, advice));
        }

        let engine_account = Account::ensure("hsm-engine", None, context)?;
        let proxy_account = (!self.is_key_machine)
            .then(|| Account::ensure("hsm-proxy", Some(&engine_account), context))
            .transpose()?;
        let proxy_account = proxy_account.as_ref();
        let engine_service = Service::engine(engine_program, &engine_account);
        let start = |backup_recipient| {
            let requirements = Requirements {
                proxy: proxy_account,
                web_server: None,
                link: None,
                unseal,
                recovery_dir,
                backup_recipient,
            };
            let mut engines = engines::start(&engine_service, &requirements, context)?;
            check_not_another_cluster(&mut engines, &manifest)?;
            Ok::<_, CliError>(engines)
        };
        // No saved file may reach a machine that has another cluster.
        let started = has_store.then(|| start(None)).transpose()?;
        if let Some(archive) = &archive {
            archive.install(&engine_account, proxy_account, context)?;
            if has_systemd() {
                // The archive may have units or drop-ins.
                run(command("systemctl").arg("daemon-reload"), "run this command again")?;
            }
        }
        let settings = Settings::read()?;
        if let Some(method) = unseal {
            settings.check_unseal(method, recovery_dir)?;
        }
        for name in settings.local_devices() {
            Link::prepare(name.clone(), &engine_account, context)?;
        }
        settings.prepare_backups(&engine_account, context);
        let has_web_machines = self.is_key_machine || files::exists(SAVED_KEY_ANSWERS.as_ref());
        let mut answers = None;
        if has_web_machines {
            network::check_has_no_other_clients(&settings)?;
            answers = Some(KeyAnswers::obtain(self.answers, false, context)?);
        }
        let mut engines = match started {
            Some(engines) => engines,
            None => start(answers.as_ref().and_then(|it| it.backup_recipient))?,
        };
        self.ensure_cluster(&mut engines, &identity, &manifest, context)?;
        drop(identity);

        let proxy_user = match self.is_key_machine {
            true => key_machine::proxy_user(&engines.sockets, context)?,
            false => proxy_config::configured_user()?,
        };
        let cluster = Cluster {
            location: Location::Local { sockets: &engines.sockets, proxy_account },
            proxy_user: &proxy_user,
            link: None,
            context,
        };
        if let Some(account) = proxy_account {
            let password = admin_password.as_ref().map(Secret::duplicate);
            cluster.restore_proxy_login(account.uid, connection.user.as_ref(), password)?;
        }
        for link in &engines.links {
            // Sites with other keys work without this device.
            if let Err(error) = (Cluster { link: Some(link), ..cluster }).await_device() {
                context.warn(error);
            }
        }
        let anchor = Anchor { engine_account: &engine_account, sockets: &engines.sockets, context };
        let mut listening = String::new();
        if let Some(mut answers) = answers {
            if answers.unseal.is_some() {
                unseal::warn_without_tpm(context);
            }
            answers.admin = connection.user.clone().or(answers.admin);
            KeyMachine { cluster: &cluster, anchor: &anchor, answers: &answers }
                .ensure(admin_password)?;
            let web_machines = Clients::open(&engines.settings, &anchor)?.ensure_recorded()?;
            context.warn(format_args!(
                "{}. Run hsm setup --remove-proxy for any that you removed after the backup",
                client_list::summary(&web_machines)
            ));
            listening = key_machine::await_ports(&engine_service, &answers, &cluster)?;
        }
        match proxy_program.zip(proxy_account) {
            Some((program, account)) => {
                proxy::start_restored(&Service::proxy(program, account), context)
            }
            None => Clients::open(&engines.settings, &anchor)?.finish(&listening),
        }
    }

    /// Reads the backup's manifest, and checks that the backup is encrypted to this identity.
    fn manifest(&self, identity: &Identity) -> Result<Manifest, CliError> {
        let invalid = |problem: String| CliError::Content {
            path: self.backup.to_owned(),
            problem,
            advice: None,
        };
        // Anyone who knows the recipient and can write the file could forge a backup.
        let owners =
            Account::find("hsm-engine").map_or_else(Owners::operators, |engine| engine.owners());
        owners.check(self.backup, Kind::File)?;
        let file = crate::file::open(self.backup)?;
        let manifest = BackupReader::peek(file).map_err(|error| invalid(error.to_string()))?;
        let recipient = identity.recipient();
        if recipient.is_ok_and(|recipient| !manifest.recipients.contains(&recipient.fingerprint()))
        {
            return Err(invalid("it is not encrypted to this identity".to_owned()));
        }
        Ok(manifest)
    }

    /// Restores the backup unless an earlier run has, and waits until the engines are unsealed.
    fn ensure_cluster(
        &self,
        engines: &mut Engines,
        identity: &Identity,
        manifest: &Manifest,
        context: &Context,
    ) -> Result<(), CliError> {
        let manual_step = |problem: &str, step: &str| {
            let advice = format!("{step}, then this command again");
            Err(CliError::setup(CliError::REFUSED, problem, advice))
        };
        let what = format!(
            "cluster {} from the backup of revision {}, made {}",
            manifest.cluster,
            manifest.revision,
            timestamp(manifest.made_at)
        );
        let Engines { client, settings, links, sockets } = engines;
        let link = links.first().filter(|_| settings.has_device_unseal());
        let is_new = client.hello().state == ClusterState::Uninitialized;
        match link {
            _ if !is_new => {}
            Some(link) => unseal::initialize(link, self.options.recovery_dir, context, |method| {
                backup::begin_restore(client, identity)?;
                backup::send_chunks(client, self.backup)?;
                let created = client.call(&BackupEndBy { method });
                let created = created.map_err(|error| backup::with_path(self.backup, error))?;
                context.created(&what);
                Ok(created)
            })?,
            None if settings.starts_sealed() => {
                let step = "run hsm backup restore with --custodians M/N and hsm cluster unseal";
                return manual_step("the custodians need new shares", step);
            }
            None => {
                backup::begin_restore(client, identity)?;
                backup::send_backup(client, self.backup)?;
                context.created(&what);
            }
        }
        if is_new {
            backup::engine_warnings(client).into_iter().for_each(|text| context.warn(text));
        }
        if link.is_some() {
            unseal::await_unsealed(links, sockets, context)?;
        }
        *client = engines::connect(sockets, context.timeout)?;
        if client.hello().state == ClusterState::Sealed {
            return manual_step("the engines are sealed", "run hsm cluster unseal");
        }
        // Sealed engines could not tell which backup they are from.
        check_not_another_cluster(engines, manifest)?;
        if !is_new {
            context.kept(what);
        }
        if engines.settings.has_cluster_table() {
            context.warn(format_args!(
                "a restored store is not shared: check [cluster] in {ENGINE_CONFIGURATION}, and \
                 see \"Restore a backup\" in docs/machines.md"
            ));
        }
        Ok(())
    }
}

/// Fails unless the engines are uninitialized, or were restored from this backup.
fn check_not_another_cluster(engines: &mut Engines, manifest: &Manifest) -> Result<(), CliError> {
    let status = engines.client.call(&ClusterInfo)?;
    let Some(cluster) = status.cluster else { return Ok(()) };
    let source = status.restored.map(|from| (from.revision, from.made_at));
    let may_be_restored = status.state == ClusterState::Sealed
        || source == Some((manifest.revision, manifest.made_at));
    if cluster == manifest.cluster && may_be_restored {
        return Ok(());
    }
    let problem =
        format!("this machine already has cluster {cluster}, not restored from this backup");
    Err(existing_cluster(&problem, &engines.settings))
}

fn existing_cluster(problem: &str, settings: &Settings) -> CliError {
    let advice = format!(
        "setup never replaces a cluster. To replace it, stop hsm-engine, rename {}, and run this \
         command again",
        settings.state_directory().display()
    );
    CliError::setup(CliError::REFUSED, problem, advice)
}
