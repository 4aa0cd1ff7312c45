//! Section 3 of `docs/operations.md`: the cluster's users, and logins as them.

use std::cell::RefCell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keycore_client::blocking::Client;
use keycore_client::{Error, Identity};
use keycore_wire::{
    ActivateCluster, ClusterState, Logout, RefusalCode, Role, Secret, UserCreate, UserInfo,
    UserName,
};

use super::account::Account;
use super::answers::{Answers, Source};
use super::report::Report;
use super::trust::Kind;
use super::{engines, files};
use crate::failure::Failure;
use crate::idempotency::idempotency_key;
use crate::password::{self, NewPassword};
use crate::query::list_users;

/// A connection that is logged in. In a cell, because rcgen signs through shared references.
pub(super) type Session = RefCell<Client>;

/// The running engines of this machine.
pub(super) struct Cluster<'a> {
    pub(super) sockets: &'a Path,
    pub(super) timeout: Duration,
    pub(super) proxy_account: &'a Account,
    pub(super) proxy_user: &'a UserName,
    pub(super) report: &'a Report,
}

impl Cluster<'_> {
    /// Makes the users that are missing. Returns the password of `ca` if that user is new, so that
    /// it is not asked for again.
    pub(super) fn ensure(&self, answers: &Answers) -> Result<Option<Secret>, Failure> {
        let admin = Person::admin(answers);
        let ca = Person::ca(answers);
        let crypto_users: Vec<_> =
            std::iter::once(self.proxy_user).chain(ca.iter().map(|ca| &ca.name)).collect();
        if crypto_users.contains(&&admin.name) {
            let path = answers.path.display();
            let problem = format!("{path}: `admin` can't be {}, a crypto user's name", admin.name);
            return Err(Failure::Usage(problem));
        }
        let password = if self.connect()?.hello().state != ClusterState::Active {
            self.activate(&admin)?
        } else if self.proxy_finds(&crypto_users)? {
            self.report.kept("the cluster's users");
            return Ok(None);
        } else {
            admin.password()?
        };
        self.as_person(&admin, password, |session| {
            let users = list(session)?;
            self.ensure_proxy_user(session, &users)?;
            let Some(ca) = ca.filter(|ca| users.iter().all(|user| user.name != ca.name)) else {
                return Ok(None);
            };
            let password = ca.new_password(self.report)?;
            self.create(session, &ca.name, Some(password.duplicate()), None)?;
            Ok(Some(password))
        })
    }

    /// Runs `work` as the proxy's crypto user, and without root's rights to files.
    pub(super) fn as_proxy<T: Send>(
        &self,
        work: impl FnOnce(&Session) -> Result<T, Failure> + Send,
    ) -> Result<T, Failure> {
        let identity = Identity::of_this_process(self.proxy_user.clone());
        self.proxy_account.act(|| self.logged_in(&identity, work))
    }

    pub(super) fn as_person<T>(
        &self,
        person: &Person<'_>,
        password: Secret,
        work: impl FnOnce(&Session) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Person { name, answer, .. } = person;
        match self.logged_in(&Identity::with_password(name.clone(), password), work) {
            Err(Failure::Engine(error @ Error::Login(_))) => {
                let advice = format!(
                    "this step needs the password of {name} (`{answer}`); or do it by hand, as in \
                     docs/operations.md"
                );
                Err(Failure::Advised { error, advice: advice.into() })
            }
            outcome => outcome,
        }
    }

    fn logged_in<T>(
        &self,
        identity: &Arc<Identity>,
        work: impl FnOnce(&Session) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut client = self.connect()?;
        client.login(identity)?;
        let session = RefCell::new(client);
        let outcome = work(&session);
        if !outcome.as_ref().is_err_and(Failure::is_lost_connection) {
            // A failure is ignored: the session expires anyway.
            let _ = session.borrow_mut().call(&Logout);
        }
        outcome
    }

    fn connect(&self) -> Result<Client, Failure> {
        engines::connect(self.sockets, self.timeout)
    }

    /// Makes the first admin, and returns its password.
    fn activate(&self, admin: &Person<'_>) -> Result<Secret, Failure> {
        let password = admin.new_password(self.report)?;
        let request = ActivateCluster { admin: admin.name.clone(), password: password.duplicate() };
        let (outcome, what) = (self.connect()?.call(&request), format!("admin {}", admin.name));
        self.report.made_unless(RefusalCode::WrongClusterState, outcome, what)?;
        Ok(password)
    }

    /// Whether the proxy can log in, and all these users exist. This takes no password.
    fn proxy_finds(&self, names: &[&UserName]) -> Result<bool, Failure> {
        match self.as_proxy(list) {
            Ok(users) => Ok(names.iter().all(|name| users.iter().any(|user| user.name == **name))),
            Err(failure) if failure.is_refusal(RefusalCode::BadCredentials) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    fn ensure_proxy_user(&self, admin: &Session, users: &[UserInfo]) -> Result<(), Failure> {
        let (name, uid) = (self.proxy_user, self.proxy_account.uid);
        match users.iter().find(|user| user.name == *name) {
            None => self.create(admin, name, None, Some(uid)),
            Some(user) if user.peer_uid == Some(uid) => Ok(()),
            Some(_) => Err(Failure::setup(
                Failure::REFUSED,
                format!("the user {name} exists, and does not log in by the proxy's uid"),
                format!(
                    "to give the proxy its keys: hsm user set-peer-uid {name} --peer-uid {uid}"
                ),
            )),
        }
    }

    fn create(
        &self,
        admin: &Session,
        name: &UserName,
        password: Option<Secret>,
        peer_uid: Option<u32>,
    ) -> Result<(), Failure> {
        let outcome = admin.borrow_mut().call(&UserCreate {
            idempotency_key: idempotency_key()?,
            name: name.clone(),
            role: Role::CryptoUser,
            password,
            peer_uid,
        });
        self.report.made_unless(RefusalCode::AlreadyExists, outcome, format!("crypto user {name}"))
    }
}

/// A user who logs in with a password.
pub(super) struct Person<'a> {
    name: UserName,
    file: Option<&'a Path>,
    /// The key of the answers that names the file.
    answer: &'static str,
}

impl<'a> Person<'a> {
    fn admin(answers: &'a Answers) -> Self {
        let file = answers.admin_password_file.as_deref();
        Self { name: answers.admin.clone(), file, answer: "admin-password-file" }
    }

    /// The owner of the CA's key, if the certificate comes from there.
    pub(super) fn ca(answers: &'a Answers) -> Option<Self> {
        let Source::OwnCa { password_file } = &answers.source else { return None };
        let name = "ca".parse().expect("a valid name");
        Some(Self { name, file: password_file.as_deref(), answer: "ca-password-file" })
    }

    pub(super) fn password(&self) -> Result<Secret, Failure> {
        match password::given(self.trusted_file()?, None)? {
            Some(password) => Ok(password),
            None => password::ask(&format!("Password of {}: ", self.name))
                .map_err(|failure| self.with_advice(failure)),
        }
    }

    /// A random password is on the disk before the engines get it, so that it can't be lost.
    fn new_password(&self, report: &Report) -> Result<Secret, Failure> {
        if let Some(path) = self.file {
            files::ensure(path, files::PRIVATE, report, files::random_secret)?;
        }
        let read = NewPassword::in_file(self.trusted_file()?).read(self.name.as_str());
        read.map_err(|failure| self.with_advice(failure))
    }

    fn trusted_file(&self) -> Result<Option<&'a Path>, Failure> {
        self.file.map(|path| files::trusted(path, Kind::Secret)).transpose()
    }

    /// Replaces the advice for a missing terminal, which names options of other commands.
    fn with_advice(&self, failure: Failure) -> Failure {
        let Failure::NotLoggedIn { what, .. } = failure else { return failure };
        Failure::NotLoggedIn { what, advice: format!("add `{}` to the answers", self.answer) }
    }
}

fn list(session: &Session) -> Result<Vec<UserInfo>, Failure> {
    list_users(|page| Ok(session.borrow_mut().call(page)?))
}
