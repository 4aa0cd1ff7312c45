//! Section 3 of `docs/operations.md`: creates the cluster's users, and logs in as them.

use std::cell::RefCell;
use std::path::Path;

use keycore_client::blocking::Client;
use keycore_client::{Error, Identity};
use keycore_files::printable;
use keycore_wire::{
    ActivateCluster, Attributes, BindDevice, ClusterState, ListDeviceKeys, ListDevices,
    RefusalCode, Role, Secret, TRUST_ANCHOR_USER, UserCreate, UserInfo, UserName, UserSetPeerUid,
};

use super::answers::password_user::PasswordUser;
use super::answers::site::{Answers, CA_USER, DEFAULT_ADMIN};
use super::engines;
use super::engines::link::Link;
use super::remote::Remote;
use super::session::{Session, with_session};
use crate::account::Account;
use crate::connection::list_users;
use crate::error::CliError;
use crate::idempotency::idempotency_key;
use crate::output::eprint;
use crate::password;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::WEB_SERVER_PASSWORD;

/// The location of the engines, which decides how the proxy logs in.
#[derive(Clone, Copy)]
pub(crate) enum Location<'a> {
    /// In this socket directory. A key machine has no proxy, and so no account for it.
    Local {
        sockets: &'a Path,
        proxy_account: Option<&'a Account>,
    },
    Remote(&'a Remote),
}

/// The running engines.
pub(crate) struct Cluster<'a> {
    pub(crate) location: Location<'a>,
    pub(crate) proxy_user: &'a UserName,
    /// The link of the device that gets the proxy's new keys.
    pub(crate) link: Option<&'a Link>,
    pub(crate) context: &'a Context,
}

impl Cluster<'_> {
    /// Creates missing users, and binds the proxy's to the device. Returns the password of `ca` if
    /// that user is new, to avoid a second prompt.
    pub(crate) fn ensure(
        &self,
        proxy_account: &Account,
        answers: &Answers,
    ) -> Result<Option<Secret>, CliError> {
        let admin = PasswordUser::admin(answers);
        let ca = PasswordUser::ca(answers);
        let crypto_users: Vec<_> =
            std::iter::once(self.proxy_user).chain(ca.iter().map(|ca| &ca.name)).collect();
        let password = if self.connect()?.hello().state != ClusterState::Active {
            self.activate(&admin)?
        } else if self.proxy_sees_users(&crypto_users)? && self.proxy_uses_device()? {
            self.context.kept("the cluster's users");
            return Ok(None);
        } else {
            admin.password()?
        };
        self.as_password_user(&admin, password, |session| {
            let users = list(session)?;
            self.ensure_proxy_user(session, &users, proxy_account.uid, answers)?;
            self.bind_device(session)?;
            let Some(ca) = ca.filter(|ca| users.iter().all(|user| user.name != ca.name)) else {
                return Ok(None);
            };
            let password = ca.new_password(self.context)?;
            self.create(session, &ca.name, Some(password.duplicate()), None)?;
            Ok(Some(password))
        })
    }

    /// Fails if a web machine's answers need a user that only the key machine can create.
    pub(crate) fn check_has_ca(&self, answers: &Answers) -> Result<(), CliError> {
        let Some(ca) = PasswordUser::ca(answers) else { return Ok(()) };
        if !self.proxy_sees_users(&[&ca.name])? {
            return Err(CliError::setup(
                CliError::REFUSED,
                format!("\"own-ca\" needs the user {CA_USER}, which the key machine lacks"),
                format!(
                    "run hsm --user ADMIN user create {CA_USER} --role crypto-user there, then \
                     this command again"
                ),
            ));
        }
        if let Some(file) = ca.file.filter(|it| it.exists() && !files::is_inherited_descriptor(it))
        {
            self.context.warn(format_args!(
                "delete {} after setup: with it, an intruder here could issue certificates",
                file.display()
            ));
        }
        Ok(())
    }

    /// Lets the proxy of a restored cluster log in with its uid on this machine. If the uid has
    /// changed, this needs an admin, by default the only one or `admin`.
    pub(crate) fn restore_proxy_login(
        &self,
        uid: u32,
        admin: Option<&UserName>,
        password: Option<Secret>,
    ) -> Result<(), CliError> {
        let name = self.proxy_user;
        let users = list(&RefCell::new(self.connect()?))?;
        let refused = |problem: String, advice: String| {
            CliError::setup(
                CliError::REFUSED,
                problem,
                format!("{advice}, then this command again"),
            )
        };
        for user in users.iter().filter(|user| user.name != *name) {
            let other = &user.name;
            let change = format!("hsm --user ADMIN user set-peer-uid {other} --peer-uid UID");
            match user.peer_uid {
                Some(taken) if taken == uid => {
                    let problem = format!("the proxy's uid {uid} would log in as {other}");
                    return Err(refused(problem, format!("run {change} or --none")));
                }
                Some(_) if other.as_str() == TRUST_ANCHOR_USER => {}
                Some(uid) => self.context.warn(format_args!(
                    "uid {uid} logs in as {other} without a password; if that is another program \
                     here: {change}"
                )),
                None => {}
            }
        }
        let user = users.iter().find(|user| user.name == *name).ok_or_else(|| {
            let problem = format!("the backup has no user {name}, as whom the proxy logs in");
            refused(problem, "correct `user` in [hsm] of the proxy's configuration".to_owned())
        })?;
        if user.peer_uid.map_or(user.password, |saved| saved == uid) {
            self.context.kept(format_args!("login of {name}"));
            return Ok(());
        }
        let admins = users.iter().filter(|user| user.role == Role::Admin).map(|user| &user.name);
        let admins: Vec<_> = admins.collect();
        let default =
            admins.iter().find(|name| admins.len() == 1 || name.as_str() == DEFAULT_ADMIN);
        let Some(admin) = admin.or(default.copied()) else {
            let problem = "the proxy's uid has changed, which an admin must confirm";
            return Err(CliError::setup(CliError::USAGE, problem, "add --user ADMIN"));
        };
        let set_uid = || {
            let password = password.map_or_else(
                || password::prompt(&format!("The proxy's uid has changed. Password of {admin}: ")),
                Ok,
            )?;
            let mut client = self.connect()?;
            client.login(&Identity::with_password(admin.clone(), password))?;
            let request = UserSetPeerUid { name: name.clone(), peer_uid: Some(uid) };
            with_session(client, |session| Ok(session.borrow_mut().call(&request)?))
        };
        set_uid().map_err(|error| {
            let problem = format!(
                "the keys are restored, but no site works until {name} has uid {uid}: {error}"
            );
            let advice = format!(
                "run this command again with the password of {admin} (--password-file); if it is \
                 lost, first run hsm-engine reset-admin {admin}. With a second factor or a quorum, \
                 first run hsm --user {admin} user set-peer-uid {name} --peer-uid {uid}"
            );
            CliError::setup(error.exit_code(), problem, advice)
        })?;
        self.context.created(format_args!("login of {name} by uid {uid}"));
        Ok(())
    }

    /// Runs `work` as the proxy's crypto user. Beside a proxy, it lacks root's file permissions.
    pub(crate) fn as_proxy<T: Send>(
        &self,
        work: impl FnOnce(&Session) -> Result<T, CliError> + Send,
    ) -> Result<T, CliError> {
        let user = self.proxy_user.clone();
        let log_in = |identity| {
            let mut client = self.connect()?;
            client.login(&identity)?;
            with_session(client, work)
        };
        match self.location {
            Location::Local { proxy_account: Some(account), .. } => {
                account.impersonate(|| log_in(Identity::with_process_uid(user)))
            }
            // On a key machine, root may log in as the user of the web machines.
            Location::Local { proxy_account: None, .. } => log_in(Identity::with_process_uid(user)),
            Location::Remote(remote) => log_in(remote.identity()),
        }
    }

    /// Runs `work` as `user`. If a typed password is wrong, prompts for it again.
    pub(crate) fn as_password_user<T>(
        &self,
        user: &PasswordUser<'_>,
        mut password: Secret,
        work: impl FnOnce(&Session) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        let PasswordUser { name, setting, file } = user;
        let mut attempts_left = if file.is_some() { 1 } else { password::MAX_ATTEMPTS };
        loop {
            let mut client = self.connect()?;
            attempts_left -= 1;
            match client.login(&Identity::with_password(name.clone(), password)) {
                Ok(()) => return with_session(client, work),
                Err(Error::Login(refusal))
                    if refusal.code == RefusalCode::BadCredentials && attempts_left > 0 =>
                {
                    eprint(&format!("that is not the password of {name}\n"));
                    password = user.password()?;
                }
                Err(error @ Error::Login(_)) => {
                    let advice = format!(
                        "this step needs the password of {name} (`{setting}`); or do it by hand, \
                         as in docs/operations.md, which also covers a forgotten password"
                    );
                    return Err(CliError::Advised { error, advice: advice.into() });
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    pub(crate) fn connect(&self) -> Result<Client, CliError> {
        match self.location {
            Location::Local { sockets, .. } => engines::connect(sockets, self.context.timeout),
            Location::Remote(remote) => {
                Ok(Client::connect(&remote.endpoints, self.context.timeout)?)
            }
        }
    }

    /// Creates the first admin, and returns its password.
    pub(crate) fn activate(&self, admin: &PasswordUser<'_>) -> Result<Secret, CliError> {
        let password = admin.new_password(self.context)?;
        let request = ActivateCluster { admin: admin.name.clone(), password: password.duplicate() };
        let outcome = self.connect()?.call(&request);
        let what = format!("user {} (role: admin)", admin.name);
        self.context.record_creation(RefusalCode::WrongClusterState, outcome, what)?;
        self.context.note(format_args!(
            "if you forget this password, set a new one with the unseal secret: hsm-engine \
             reset-admin {}",
            admin.name
        ));
        Ok(password)
    }

    /// Returns whether the proxy can log in and all these users exist. This needs no password.
    fn proxy_sees_users(&self, names: &[&UserName]) -> Result<bool, CliError> {
        match self.as_proxy(list) {
            Ok(users) => Ok(names.iter().all(|name| users.iter().any(|user| user.name == **name))),
            Err(failure) if failure.is_refusal(RefusalCode::BadCredentials) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Returns whether the proxy has generated a key in the device, or there is no device. Only an
    /// admin can see the binding itself.
    fn proxy_uses_device(&self) -> Result<bool, CliError> {
        let Some(link) = self.link else { return Ok(true) };
        let request = ListDeviceKeys::Page { after: None };
        let page = self.as_proxy(|session| Ok(session.borrow_mut().call(&request)?))?;
        Ok(page.keys.iter().any(|key| key.is_generated && key.device == link.name))
    }

    /// Has the proxy's future TLS keys generated in the device.
    pub(crate) fn bind_device(&self, admin: &Session) -> Result<(), CliError> {
        let Some(Link { name, .. }) = self.link else { return Ok(()) };
        let user = self.proxy_user.clone();
        let request =
            BindDevice { user, device: Some(name.clone()), usages: Attributes::TLS_BOUND };
        admin.borrow_mut().call(&request)?;
        self.context.created(format_args!("binding of {} to device {name}", self.proxy_user));
        Ok(())
    }

    /// Waits until the engines can use the device, if there is one.
    pub(crate) fn await_device(&self) -> Result<(), CliError> {
        let Some(link) = self.link else { return Ok(()) };
        let device = link.service().wait_until(self.context.timeout, || {
            let list = self.connect().and_then(|mut engine| Ok(engine.call(&ListDevices)?));
            let devices = list.map_err(|error| error.to_string())?.devices;
            let device = devices.into_iter().find(|device| device.name == link.name);
            let device = device.ok_or("the engines don't know the device: reload them")?;
            device.problem.clone().map_or(Ok(device), |problem| Err(printable(&problem)))
        })?;
        if device.is_machine_bound {
            self.context.warn(format_args!(
                "keys in device {} are lost with this machine, and no backup contains them",
                link.name
            ));
        }
        Ok(())
    }

    fn ensure_proxy_user(
        &self,
        admin: &Session,
        users: &[UserInfo],
        uid: u32,
        answers: &Answers,
    ) -> Result<(), CliError> {
        let name = self.proxy_user;
        match users.iter().find(|user| user.name == *name) {
            None if answers.web_server.is_some() => {
                let file = Some(Path::new(WEB_SERVER_PASSWORD));
                let user = PasswordUser { name: name.clone(), file, setting: "web-server" };
                self.create(admin, name, Some(user.new_password(self.context)?), Some(uid))
            }
            None => self.create(admin, name, None, Some(uid)),
            Some(user) if user.peer_uid == Some(uid) => Ok(()),
            Some(_) => Err(CliError::setup(
                CliError::REFUSED,
                format!("the user {name} exists, but can't log in with the proxy's uid"),
                format!(
                    "to give the proxy its keys: hsm user set-peer-uid {name} --peer-uid {uid}"
                ),
            )),
        }
    }

    pub(crate) fn create(
        &self,
        admin: &Session,
        name: &UserName,
        password: Option<Secret>,
        peer_uid: Option<u32>,
    ) -> Result<(), CliError> {
        let outcome = admin.borrow_mut().call(&UserCreate {
            idempotency_key: idempotency_key()?,
            name: name.clone(),
            role: Role::CryptoUser,
            password,
            peer_uid,
        });
        self.context.record_creation(
            RefusalCode::AlreadyExists,
            outcome,
            format!("user {name} (role: crypto-user)"),
        )
    }
}

/// Fails if the admin would have the name of a crypto user.
pub(crate) fn check_admin_name(answers: &Answers, proxy_user: &UserName) -> Result<(), CliError> {
    let admin = &answers.admin;
    if admin == proxy_user || PasswordUser::ca(answers).is_some_and(|ca| ca.name == *admin) {
        let problem = format!("`admin` can't be {admin}, which is the name of a crypto user");
        return Err(CliError::setup(CliError::USAGE, problem, answers.advice()));
    }
    Ok(())
}

pub(crate) fn list(session: &Session) -> Result<Vec<UserInfo>, CliError> {
    list_users(|page| Ok(session.borrow_mut().call(page)?))
}
