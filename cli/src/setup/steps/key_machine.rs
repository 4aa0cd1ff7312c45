//! The users and certificates of a machine that only holds the keys. See `docs/key-machine.md`.

use std::path::Path;

use keycore_wire::{
    ClusterInfo, ClusterState, RequireAdmission, Secret, UserChangePassword, UserInfo, UserName,
    UserSetPeerUid,
};

use super::answers::key_machine::KeyAnswers;
use super::answers::password_user::PasswordUser;
use super::cluster::{self, Cluster};
use super::engines::settings::Settings;
use super::engines::{self, network};
use super::session::Session;
use super::{client_list, proxy_config};
use crate::account::Account;
use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::host::service::Service;

pub(crate) mod anchor;
pub(crate) mod client_directory;
pub(crate) mod clients;

use anchor::Anchor;

/// The password of the proxies' crypto user, for commands on a key machine. Web machines need none.
pub(crate) const PASSWORD_FILE: &str = "/etc/hsm-engine/proxy.password";

pub(crate) struct KeyMachine<'a> {
    pub(crate) cluster: &'a Cluster<'a>,
    pub(crate) anchor: &'a Anchor<'a>,
    pub(crate) answers: &'a KeyAnswers,
}

impl KeyMachine<'_> {
    /// Creates the missing users and certificates. It needs the admin's password only for those,
    /// and prompts for it unless it is `given`.
    pub(crate) fn ensure(&self, given: Option<Secret>) -> Result<(), CliError> {
        let Self { cluster, anchor, answers } = self;
        let admin = answers.admin();
        let mut client = cluster.connect()?;
        let status = client.call(&ClusterInfo)?;
        if status.certificate.is_some() {
            anchor.check_is_trusted()?;
        }
        let password = if status.state != ClusterState::Active {
            cluster.activate(&admin)?
        } else if status.certificate.is_some()
            && cluster.link.is_none()
            && self.has_users(&cluster::list(&client.into())?)
        {
            cluster.context.kept("the cluster's users and certificate");
            return Ok(());
        } else {
            given.map_or_else(|| admin.password(), Ok)?
        };
        cluster.as_password_user(&admin, password, |session| {
            self.ensure_proxy_user(session)?;
            cluster.bind_device(session)?;
            let users = cluster::list(session)?;
            if let Some(ca) = answers.ca().filter(|ca| find(&users, &ca.name).is_none()) {
                cluster.create(session, &ca.name, Some(ca.new_password(cluster.context)?), None)?;
            }
            anchor.ensure_user(cluster, session, &users)?;
            // Last, because later runs conclude from it that the other steps are done.
            if status.certificate.is_none() {
                // The engines accept no remote client before they have a certificate.
                anchor.as_user(|engine| engine.call(&RequireAdmission))?;
                anchor.certify_cluster(session)?;
            }
            Ok(())
        })
    }

    fn has_users(&self, users: &[UserInfo]) -> bool {
        find(users, self.cluster.proxy_user).is_some_and(|user| user.password)
            && self.answers.ca().is_none_or(|ca| find(users, &ca.name).is_some())
            && self.anchor.can_log_in(users)
    }

    /// Ensures that the proxies' user exists and has a password.
    fn ensure_proxy_user(&self, admin: &Session) -> Result<(), CliError> {
        let Cluster { proxy_user: name, context, .. } = *self.cluster;
        let user = PasswordUser::new(name.clone(), Some(PASSWORD_FILE.as_ref()), "");
        let users = cluster::list(admin)?;
        let Some(existing) = find(&users, name) else {
            return self.cluster.create(admin, name, Some(user.new_password(context)?), None);
        };
        if !existing.password {
            let new = user.new_password(context)?;
            let request = UserChangePassword { name: Some(name.clone()), current: None, new };
            admin.borrow_mut().call(&request)?;
            context.created(format_args!("password of {name}"));
        }
        // After a restore, the uid of the former machine's proxy may be that of these engines.
        if existing.peer_uid == Some(self.anchor.engine_account.uid) {
            admin.borrow_mut().call(&UserSetPeerUid { name: name.clone(), peer_uid: None })?;
        }
        Ok(())
    }
}

/// Returns the user as whom web machines log in.
pub(crate) fn proxy_user(sockets: &Path, context: &Context) -> Result<UserName, CliError> {
    let mut client = engines::connect(sockets, context.timeout)?;
    if client.hello().state != ClusterState::Active {
        return proxy_config::configured_user();
    }
    client_list::proxy_user(&client_list::list(&mut client)?)
}

/// Waits until every replica listens on its port, and returns a line that names them.
pub(crate) fn await_ports(
    service: &Service<'_>,
    answers: &KeyAnswers,
    cluster: &Cluster<'_>,
) -> Result<String, CliError> {
    let settings = Settings::read()?;
    await_listeners(service, &settings, cluster.context)?;
    Ok(format!("the engines listen at {}", answers.engines(&settings).join(" and ")))
}

/// Waits until every replica listens on its port.
pub(crate) fn await_listeners(
    service: &Service<'_>,
    settings: &Settings,
    context: &Context,
) -> Result<(), CliError> {
    service.wait_until(context.timeout, || match network::closed_port(settings, service.account) {
        Some(port) => Err(format!(
            "no engine listens on port {port}; after a change of the unit or of listen-tcp, \
                 restart the engines"
        )),
        None => Ok(()),
    })
}

fn find<'a>(users: &'a [UserInfo], name: &UserName) -> Option<&'a UserInfo> {
    users.iter().find(|user| user.name == *name)
}

/// Runs a command that needs the engines of a key machine.
pub(crate) fn on_key_machine(
    context: &Context,
    command: impl FnOnce(&Settings, &Anchor<'_>) -> Result<Output, CliError>,
) -> Result<Output, CliError> {
    let settings = Settings::read()?;
    let Some(engine_account) = &Account::find("hsm-engine") else {
        return Err(clients::not_a_key_machine("it has no user hsm-engine"));
    };
    command(&settings, &Anchor { engine_account, sockets: settings.sockets(), context })
}
