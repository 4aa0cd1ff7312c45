//! The connection to the engines: which of them, and as which user.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use keycore_client::blocking::Client;
use keycore_client::{
    AddressError, Endpoint, EngineAddress, Error, Identity, RemoteAccess, SOCKET_DIRECTORY,
    TlsFiles, TlsName, listed_engines, with_directories,
};
use keycore_wire::{
    Effect, FindKey, KEPT_FOR_EVER, KeyId, KeyInfo, KeySelector, Logout, Operation, QuorumPropose,
    RefusalCode, Secret, UserName, encode_request,
};
use zeroize::Zeroizing;

use crate::failure::{Failure, one_hung_up};
use crate::key_argument::KeyArgument;
use crate::output::{eprint, timestamp};
use crate::password;
use crate::prompt::confirm;
use crate::session::{Location, Session, Sessions};

/// Pauses before the engines are looked for again, after one has hung up.
const HANG_UP_PAUSES: [Duration; 3] =
    [Duration::from_millis(50), Duration::from_millis(200), Duration::from_millis(500)];

/// Options of every command: the engines, and the user to log in as.
#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub(crate) struct Connection {
    /// Socket of an engine, a directory of sockets, or tcp://HOST:PORT; may be repeated, and the
    /// first that answers is used [default: $HSM_ENGINES, separated by colons (by commas if one is
    /// tcp://), or /run/hsm-engine]
    #[arg(long = "engine", global = true, value_name = "SOCKET")]
    engines: Vec<EngineAddress>,

    /// Trust anchor of the cluster, in PEM: for engines at tcp:// [default: $HSM_TLS_CA]
    #[arg(long, global = true, value_name = "FILE")]
    tls_ca: Option<PathBuf>,

    /// Client certificate for engines at tcp://, in PEM [default: $HSM_TLS_CERTIFICATE]
    #[arg(long, global = true, value_name = "FILE")]
    tls_certificate: Option<PathBuf>,

    /// Private key of the client certificate, in PEM, readable by its owner only
    /// [default: $HSM_TLS_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    tls_key: Option<PathBuf>,

    /// Name that the certificate of engines at tcp:// must have
    /// [default: $HSM_TLS_NAME, or the HOST of each]
    #[arg(long, global = true, value_name = "NAME")]
    tls_name: Option<TlsName>,

    /// User to log in as [default: the user of `hsm login`]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) user: Option<UserName>,

    /// File with the password, readable by its owner only
    #[arg(long, global = true, value_name = "FILE", conflicts_with = "password_fd")]
    password_file: Option<PathBuf>,

    /// Open file descriptor to read the password from
    #[arg(long, global = true, value_name = "N")]
    password_fd: Option<u32>,

    /// Log in without a password, by the uid of this process
    #[arg(long, global = true, conflicts_with_all = ["password_file", "password_fd"])]
    peer: bool,

    /// Whether the command only proposes its change.
    #[arg(skip)]
    proposes: Cell<bool>,

    /// Timeout for a response
    #[arg(long, global = true, value_name = "SECONDS", default_value = "30",
          value_parser = clap::value_parser!(u64).range(1..=3600))]
    timeout: u64,
}

/// A logged-in connection.
pub(crate) struct LoggedIn {
    /// In a cell, because rcgen signs through shared references.
    pub(crate) client: RefCell<Client>,
    /// The user that is logged in.
    pub(crate) user: UserName,
    /// Logs in at other engines, too, with the same session.
    pub(crate) identity: Arc<Identity>,
    /// The password, if it was given or asked for. None is needed to use a stored session.
    password: Option<Secret>,
    /// Whether the session was made for this command only, and ends with it.
    is_temporary: bool,
    /// Whether the command only proposes its change.
    pub(crate) proposes: bool,
}

impl LoggedIn {
    /// Sends a request to the engine.
    ///
    /// In `hsm quorum token-sign generate`, a change is only proposed. Then this returns
    /// [`Failure::Proposed`] with the token.
    pub(crate) fn call<T: Operation>(&self, operation: &T) -> Result<T::Reply, Failure> {
        if self.proposes && T::ROW.effect != Effect::Read {
            let mut body = Zeroizing::new(Vec::with_capacity(4096));
            encode_request(operation, &mut body)
                .map_err(|error| Failure::Usage(error.to_string()))?;
            let token =
                self.client.borrow_mut().call(&QuorumPropose { operation: Secret::from(body) })?;
            return Err(Failure::Proposed(Box::new(token)));
        }
        Ok(self.client.borrow_mut().call(operation)?)
    }

    /// The engine in use.
    pub(crate) fn endpoint(&self) -> Endpoint {
        self.client.borrow().endpoint().clone()
    }

    /// Finds the key that was named. Other users' keys can be named only by their ids: an admin may
    /// not search for them, and a label is unique only among the keys of one owner.
    pub(crate) fn find(&self, key: &KeyArgument) -> Result<KeyInfo, Failure> {
        self.call(&FindKey { key: key.0.clone() }).map_err(|failure| match (failure, &key.0) {
            (failure, KeySelector::Id(_)) => failure,
            (Failure::Engine(error), _) => match refusal_code(&error) {
                Some(RefusalCode::PermissionDenied) => Failure::Advised {
                    error,
                    advice: "crypto users have keys: is this the right --user? An admin, who sets \
                             trusted, names a key by its id"
                        .into(),
                },
                Some(RefusalCode::NotFound) => Failure::Advised {
                    error,
                    advice:
                        "only your own keys are found by their labels: name one that is shared \
                             with you by its id, as \
                             hsm key list shows it"
                            .into(),
                },
                _ => Failure::Engine(error),
            },
            (failure, _) => failure,
        })
    }

    /// Sends a request that only works with the right key. If the data are older than the last
    /// rotation, they need the key before it, which can be named only by its id.
    pub(crate) fn call_by<T: Operation>(
        &self,
        key: &KeyInfo,
        operation: &T,
    ) -> Result<T::Reply, Failure> {
        self.call(operation).map_err(|failure| match (failure, key.predecessor) {
            (Failure::Engine(error), Some(old))
                if matches!(
                    refusal_code(&error),
                    Some(RefusalCode::DecryptionFailed | RefusalCode::WrongSignature)
                ) =>
            {
                let found = self.call(&FindKey { key: KeySelector::Id(old) }).ok();
                Failure::Advised { error, advice: before_rotation(old, found.as_ref()).into() }
            }
            (failure, _) => failure,
        })
    }

    /// The user's password. Asks for it now if the login did not need it.
    pub(crate) fn password(&self) -> Result<Secret, Failure> {
        match &self.password {
            Some(password) => Ok(password.duplicate()),
            None => ask_password(&self.user),
        }
    }
}

fn before_rotation(old: KeyId, found: Option<&KeyInfo>) -> String {
    match found {
        Some(KeyInfo { retired_until: Some(end), .. }) if *end != KEPT_FOR_EVER => format!(
            "this key replaced id:{old}: use that key for older data and signatures. It is \
             deleted on {}",
            timestamp(*end)
        ),
        Some(_) => {
            format!("this key replaced id:{old}: use that key for older data and signatures")
        }
        None => {
            format!(
                "this key replaced id:{old}, which is deleted: older data can't be decrypted or \
                 verified"
            )
        }
    }
}

fn refusal_code(error: &Error) -> Option<RefusalCode> {
    match error {
        Error::Refused(refusal) => Some(refusal.code),
        _ => None,
    }
}

impl Connection {
    /// Whether options name engines.
    pub(crate) fn names_engines(&self) -> bool {
        !self.engines.is_empty()
    }

    /// The engines in the order in which they are tried; never empty.
    pub(crate) fn endpoints(&self) -> Result<Vec<Endpoint>, Failure> {
        let listed = std::env::var_os("HSM_ENGINES").unwrap_or_default();
        let addresses: Vec<EngineAddress> = if !self.engines.is_empty() {
            self.engines.clone()
        } else if !listed.is_empty() {
            listed_engines(&listed).map_err(|error| unlisted(&error))?
        } else {
            vec![EngineAddress::Unix(SOCKET_DIRECTORY.into())]
        };
        let addresses = with_directories(addresses)?;
        Ok(self.tls_files().endpoints_certified_for(self.tls_name()?.as_ref(), addresses)?)
    }

    /// The way to engines on other machines.
    pub(crate) fn remote_access(&self) -> Result<RemoteAccess, Failure> {
        Ok(self.tls_files().access(self.tls_name()?.as_ref())?)
    }

    fn tls_files(&self) -> TlsFiles {
        TlsFiles {
            ca: self.tls_ca.clone(),
            certificate: self.tls_certificate.clone(),
            key: self.tls_key.clone(),
        }
        .or_from_variables(|name| std::env::var_os(name))
    }

    /// The name that the certificate of engines at TCP addresses must have, if one is given.
    fn tls_name(&self) -> Result<Option<TlsName>, Failure> {
        let named = std::env::var_os("HSM_TLS_NAME").filter(|name| !name.is_empty());
        match (&self.tls_name, named) {
            (Some(name), _) => Ok(Some(name.clone())),
            (None, Some(name)) => name
                .to_string_lossy()
                .parse()
                .map(Some)
                .map_err(|error| Failure::Usage(format!("$HSM_TLS_NAME: {error}"))),
            (None, None) => Ok(None),
        }
    }

    /// How long to wait for an answer.
    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }

    /// Connects to the first engine that answers, without a login.
    ///
    /// After a reload, the engines end and start again one after the other. One that is about to
    /// end may be the only one with a socket. If it hangs up, all are looked for again.
    pub(crate) fn connect(&self) -> Result<Client, Failure> {
        for pause in HANG_UP_PAUSES {
            match Client::connect(&self.endpoints()?, self.timeout()) {
                Err(Error::NoEngine { engines }) if one_hung_up(&engines) => {
                    std::thread::sleep(pause);
                }
                other => return Ok(other?),
            }
        }
        Ok(Client::connect(&self.endpoints()?, self.timeout())?)
    }

    /// Runs a command as the user that the options name, or that `hsm login` has logged in, or that
    /// answers on the terminal. If the session was made for this command only, it ends afterwards.
    pub(crate) fn as_user<T>(
        &self,
        run: impl FnOnce(&LoggedIn) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut client = self.connect()?;
        let mut password = if self.peer { None } else { self.given_password()? };
        // A proposal belongs to the stored session. If that is used for a user who changes their
        // own password, a given password proves who they are.
        let may_resume = !self.peer && (password.is_none() || self.proposes.get());
        let mut session = if may_resume { self.session(&client)? } else { None };
        if session.is_none() && self.proposes.get() {
            return Err(Failure::NotLoggedIn {
                what: "a proposal ends with its session, and the session of a single command ends \
                       immediately"
                    .to_owned(),
                advice: "log in first: hsm login --user NAME".to_owned(),
            });
        }
        let (user, mut identity) = match &session {
            Some(session) => (session.user.clone(), session.identity()),
            None if self.peer => {
                let user = self.require_user(&client)?;
                (user.clone(), Identity::of_this_process(user))
            }
            None => {
                let user = self.require_user(&client)?;
                let given = match password.take() {
                    Some(password) => password,
                    None => ask_password(&user)?,
                };
                let identity = Identity::with_password(user.clone(), given.duplicate());
                password = Some(given);
                (user, identity)
            }
        };
        let mut logged_in = client.login(&identity);
        if let Err(Error::Login(refusal)) = &logged_in
            && refusal.code == RefusalCode::SecondFactorRequired
            && let Some(kept) = self.session_of(&client, Some(&user))?
        {
            // The password is right, and the second factor was shown when the stored session began.
            identity = kept.identity();
            session = Some(kept);
            logged_in = client.login(&identity);
        }
        if let Err(error) = logged_in {
            // A session that the engines have ended is useless: the next command asks for the
            // password.
            if let (Some(session), Error::Login(refusal)) = (&session, &error)
                && refusal.code == RefusalCode::SessionEnded
            {
                // If it has only expired because it was not used, a copy of it may still work. Log
                // it out now: without the stored token, nobody could do that later.
                let _ = client.call(&Logout);
                session.forget_if_kept()?;
            }
            return Err(error.into());
        }
        if let Some(session) = &session
            && let Some(renewed) = identity.token()
        {
            // The session remains valid without this, but expires earlier.
            if let Err(failure) = session.renew(&renewed) {
                let what = "the session ends as if it was not used now";
                eprint(&format!("hsm: warning: {failure}; {what}\n"));
            }
        }
        let is_temporary = session.is_none();
        let logged_in = LoggedIn {
            client: RefCell::new(client),
            user,
            identity,
            password,
            is_temporary,
            proposes: self.proposes.get(),
        };
        let outcome = run(&logged_in);
        let lost = outcome.as_ref().is_err_and(Failure::is_lost_connection);
        if logged_in.is_temporary && !lost {
            // A failure is ignored: the session expires anyway, and the result of the command
            // counts.
            let _ = logged_in.call(&Logout);
        }
        outcome
    }

    /// Sends a request as the user that is logged in or named, or without a login if there is none.
    pub(crate) fn as_user_if_any<T: Operation>(&self, operation: &T) -> Result<T::Reply, Failure> {
        let mut client = self.connect()?;
        if self.has_user(&client)? {
            drop(client);
            self.as_user(|engine| engine.call(operation))
        } else {
            Ok(client.call(operation)?)
        }
    }

    /// Whether an option names a user, or one is logged in.
    pub(crate) fn has_user(&self, client: &Client) -> Result<bool, Failure> {
        Ok(self.peer || self.user.is_some() || self.session(client)?.is_some())
    }

    /// From now on the command only proposes its change.
    pub(crate) fn propose_only(&self) {
        self.proposes.set(true);
    }

    /// Asks for a "yes" on the terminal, unless it was given or the change is only proposed.
    pub(crate) fn confirm(&self, yes: bool, question: &str) -> Result<(), Failure> {
        if yes || self.proposes.get() { Ok(()) } else { confirm(question) }
    }

    /// Whether to log in by the uid of this process.
    pub(crate) fn by_peer(&self) -> bool {
        self.peer
    }

    /// The password of `--user`: from the options or the credentials, or else from the terminal.
    pub(crate) fn password(&self, user: &UserName) -> Result<Secret, Failure> {
        match self.given_password()? {
            Some(password) => Ok(password),
            None => ask_password(user),
        }
    }

    /// The session that `hsm login` has stored for this cluster.
    pub(crate) fn session(&self, client: &Client) -> Result<Option<Session>, Failure> {
        self.session_of(client, self.user.as_ref())
    }

    fn session_of(
        &self,
        client: &Client,
        user: Option<&UserName>,
    ) -> Result<Option<Session>, Failure> {
        for session in kept(client, user)? {
            if !session.is_from_elsewhere || self.is_known(client, &session)? {
                return Ok(Some(session));
            }
        }
        Ok(None)
    }

    /// Whether the engine in use knows a session that was made at another address. A replica at
    /// another port does; another cluster with the same id does not.
    pub(crate) fn is_known(&self, client: &Client, session: &Session) -> Result<bool, Failure> {
        let mut another =
            Client::connect(core::slice::from_ref(client.endpoint()), self.timeout())?;
        match another.login(&session.identity()) {
            Ok(()) => Ok(true),
            Err(Error::Login(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// The user to log in as: the one that the options name, or else the one that is logged in.
    pub(crate) fn require_user(&self, client: &Client) -> Result<UserName, Failure> {
        if let Some(user) = &self.user {
            return Ok(user.clone());
        }
        let kept = self.session(client)?;
        kept.map(|session| session.user.clone()).ok_or_else(|| Failure::NotLoggedIn {
            what: "nobody is logged in".to_owned(),
            advice: "name the user with --user NAME, or log in first: hsm login --user NAME"
                .to_owned(),
        })
    }

    /// The password that the options or the credentials of the service have.
    pub(crate) fn given_password(&self) -> Result<Option<Secret>, Failure> {
        match password::given(self.password_file.as_deref(), self.password_fd)? {
            Some(password) => Ok(Some(password)),
            None => password::credential(),
        }
    }
}

/// Asks all engines at once, so that those that don't answer cost the timeout only once.
pub(crate) fn ask_all<T: Send>(
    endpoints: &[Endpoint],
    ask: impl Fn(&Endpoint) -> Result<T, Error> + Sync,
) -> Vec<Result<T, Error>> {
    let ask = &ask;
    std::thread::scope(|scope| {
        let asked: Vec<_> =
            endpoints.iter().map(|endpoint| scope.spawn(move || ask(endpoint))).collect();
        asked
            .into_iter()
            .map(|thread| thread.join().unwrap_or(Err(Error::DeadlineExceeded)))
            .collect()
    })
}

/// The sessions that `hsm login` has stored for this cluster. Those that were made at this address
/// come first.
pub(crate) fn kept(client: &Client, user: Option<&UserName>) -> Result<Vec<Session>, Failure> {
    match (Sessions::of_this_user(), client.hello().cluster) {
        (Some(sessions), Some(cluster)) => {
            sessions.find(cluster, &Location::of(client.endpoint()), user)
        }
        _ => Ok(Vec::new()),
    }
}

fn ask_password(user: &UserName) -> Result<Secret, Failure> {
    password::ask(&format!("Password of {user}: "))
}

fn unlisted(error: &AddressError) -> Failure {
    Failure::Usage(format!("$HSM_ENGINES: {error}"))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

    #[test]
    fn a_variable_that_lists_no_engines_is_a_wrong_usage() {
        let error = listed_engines(OsStr::new("tcp://a:2223:tcp://b:2223")).unwrap_err();
        assert_eq!(unlisted(&error).exit_code(), Failure::USAGE);
    }

    #[test]
    fn no_socket_is_a_failure_that_says_where_one_was_looked_for() {
        let directory = tempfile::tempdir().unwrap();
        let none = with_directories(vec![EngineAddress::Unix(directory.path().to_owned())]);
        let failure = Failure::from(none.unwrap_err());
        assert_eq!(failure.exit_code(), Failure::NO_ENGINE);
        assert!(failure.to_string().contains(&directory.path().display().to_string()), "{failure}");
    }
}
