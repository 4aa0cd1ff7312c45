//! The login of one connection. The identity decides what to log in with, and when to try.

use std::sync::Arc;
use std::time::Duration;

use keycore_wire::{Blame, Refusal, SessionGrant, UserName};
use tokio::time::Instant;
use tracing::warn;

use super::{Engine, PoolOptions};
use crate::endpoint::Endpoint;
use crate::fault::Fault;
use crate::identity::{Credential, Identity, LoggedIn, LoginPermit, blames_the_password};

/// How long to wait for the login of another connection of this process.
const LOGIN_POLL: Duration = Duration::from_millis(5);

/// How often a connection to another machine looks for the token of a login by uid.
const TOKEN_POLL: Duration = Duration::from_millis(100);

/// How often to ask the identity again after a refused login.
const REFUSED_POLL: Duration = Duration::from_secs(1);

/// Shortest time between two logins of one connection. If an engine accepts a login and then ends
/// the session, this keeps each call from costing a password hash.
const LOGIN_INTERVAL: Duration = Duration::from_millis(250);

/// Shortest time until a login is refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The state of a connection's login.
pub(super) enum Login {
    /// Done, or not needed.
    Idle { refresh_at: Option<Instant> },
    /// The login is to be sent at this time.
    Due { at: Instant },
    /// The login was sent; with the password if there is a `permit`.
    Asked { until: Instant, permit: Option<LoginPermit> },
}

impl Engine {
    pub(in crate::pool) fn logged_in(
        &mut self,
        options: &PoolOptions,
        grant: SessionGrant,
        now: Instant,
    ) {
        let Some(identity) = &options.identity else { return };
        let LoggedIn { serial, refresh_at } = identity.granted(grant, now.into_std());
        self.token_serial = Some(serial);
        self.logged_in_at = Some(now);
        self.login_refusal = None;
        // If the token is due for renewal and no other is available, wait a while before asking
        // again.
        let refresh_at = refresh_at.map(|at| Instant::from_std(at).max(now + REFRESH_INTERVAL));
        self.login = Login::Idle { refresh_at };
        self.become_ready(now);
    }

    pub(in crate::pool) fn login_refused(
        &mut self,
        options: &PoolOptions,
        refusal: Refusal,
        now: Instant,
    ) {
        let Some(identity) = &options.identity else { return };
        let asked = core::mem::replace(&mut self.login, Login::Due { at: now + REFUSED_POLL });
        let with_password = matches!(asked, Login::Asked { permit: Some(_), .. });
        let refusal = if with_password { identity.explained(refusal) } else { refusal };
        if with_password && blames_the_password(refusal.code) {
            let user = identity.user().map_or("", UserName::as_str);
            warn!(engine = %self.endpoint, user, %refusal, "login refused; not tried again for a \
                while");
            identity.password_refused(&refusal, now.into_std());
        } else if !with_password && refusal.code.blame() != Blame::Engine {
            if let Some(serial) = self.token_serial.take() {
                identity.token_refused(serial, &refusal, now.into_std());
            }
            drop(asked);
            self.log_in(identity, options, now);
            return;
        } else {
            warn!(engine = %self.endpoint, %refusal, "login refused; tried again in a second");
        }
        if !self.ready {
            self.last_error = Some(Fault::Login(refusal.clone()).to_string());
            self.login_refusal = Some(refusal);
        }
    }

    /// The engine no longer knows the session of this connection.
    pub(in crate::pool) fn session_ended(
        &mut self,
        options: &PoolOptions,
        refusal: &Refusal,
        now: Instant,
    ) {
        let Some(identity) = options.identity.as_ref().filter(|_| self.ready) else { return };
        self.ready = false;
        self.ended_sessions += 1;
        if let Some(serial) = self.token_serial.take() {
            identity.token_refused(serial, refusal, now.into_std());
        }
        let earliest = self.logged_in_at.map_or(now, |at| at + LOGIN_INTERVAL);
        if matches!(self.login, Login::Asked { .. }) {
        } else if earliest <= now {
            self.log_in(identity, options, now);
        } else {
            self.login = Login::Due { at: earliest };
        }
    }

    /// The engine serves nothing until it is restarted, which closes this connection. Until then
    /// only a login is tried once in a while.
    pub(in crate::pool) fn stopped(&mut self, refusal: &Refusal, now: Instant) {
        warn!(engine = %self.endpoint, %refusal, "engine stopped");
        self.ready = false;
        self.last_error = Some(Fault::Login(refusal.clone()).to_string());
        self.login = Login::Due { at: now + REFUSED_POLL };
    }

    /// Logs in anew by the uid, if connections to other machines have lost the token.
    pub(super) fn log_in_for_others(&mut self, options: &PoolOptions, now: Instant) {
        if let (Some(identity), Endpoint::Unix(_)) = (&options.identity, &self.endpoint)
            && self.logged_in_at.is_some_and(|at| at + REFRESH_INTERVAL <= now)
            && identity.take_wish_for_token()
        {
            self.log_in(identity, options, now);
        }
    }

    pub(super) fn log_in(&mut self, identity: &Arc<Identity>, options: &PoolOptions, now: Instant) {
        let Some(session) = &mut self.session else { return };
        let Some(credential) = identity.credential_for(&self.endpoint, now.into_std()) else {
            self.login = Login::Due { at: now + TOKEN_POLL };
            self.last_error = Some(Fault::NoLocalSession.to_string());
            return;
        };
        let (sent, permit) = match credential {
            Credential::Resume { resume, serial } => {
                self.token_serial = Some(serial);
                (session.resume(&resume), None)
            }
            Credential::Login { login, permit } => (session.login(&login), Some(permit)),
            Credential::Wait => {
                self.login = Login::Due { at: now + LOGIN_POLL };
                return;
            }
            Credential::Refused(refusal) => {
                self.login = Login::Due { at: now + REFUSED_POLL };
                self.last_error = Some(Fault::Login(refusal.clone()).to_string());
                self.login_refusal = Some(refusal);
                return;
            }
            Credential::Unavailable(error) => {
                self.login = Login::Due { at: now + REFUSED_POLL };
                self.last_error = Some(Fault::Identity(error).to_string());
                return;
            }
        };
        match sent {
            Ok(()) => {
                self.login = Login::Asked { until: now + options.login_timeout, permit };
                self.wake_writer();
            }
            Err(_) => self.close_with(Fault::NoRoom),
        }
    }
}
