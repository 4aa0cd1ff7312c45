//! Logins to a token and to single keys. Every use of the PIN goes through an [`Attempt`].

use cryptoki::error::{Error, RvError};
use cryptoki::session::{Session, SessionState, UserType};
use cryptoki::slot::TokenInfo;
use cryptoki::types::RawAuthPin;

use super::error::{describe, device_fault, is_session_lost};
use crate::failure::Fault;
use crate::pin::{Attempt, Outcome, Pin, PinError, PinRecords};
use crate::protocol::Settings;

const LOCKED: &str = "the device is locked after too many failed logins; on a TPM, power cuts also \
                      count. The link waits until it is unlocked";

pub(super) const NO_USER_PIN: &str = "the token has no user PIN: set one with the vendor's tool. \
                                      If its creation was interrupted, remove the token and start \
                                      again; for a TPM, see docs/device-tpm.md";

pub(super) struct Login {
    pin: Option<Pin>,
    records: PinRecords,
}

impl Login {
    pub(super) fn new(settings: &Settings) -> Result<Self, Fault> {
        let read = |path| Pin::read_or(path, settings.last_good_login.as_deref());
        let pin = settings.pin_file.as_deref().map(read).transpose().map_err(blocked)?;
        Ok(Self { pin, records: settings.pin_records.clone() })
    }

    pub(super) fn pin(&self) -> Option<&Pin> {
        self.pin.as_ref()
    }

    /// Logs the process in, which applies to all its sessions.
    pub(super) fn log_in(&self, session: &Session, token: &TokenInfo) -> Result<(), Fault> {
        let Some(pin) = &self.pin else {
            if token.login_required() {
                return Err(Fault::Login("the token requires a PIN: set pin-file".into()));
            }
            return Ok(());
        };
        if token.user_pin_locked() {
            return Err(Fault::Login(LOCKED.into()));
        }
        if token.user_pin_final_try() {
            return Err(Fault::Login(
                "one more wrong PIN would lock the device, so the link does not log in: reset the \
                 counter with the vendor's tool"
                    .into(),
            ));
        }
        let attempt = Attempt::begin(&self.records.token, pin).map_err(blocked)?;
        let result = send_pin(session, UserType::User, pin);
        if let Some(outcome) = outcome(&result) {
            attempt.finish(outcome).map_err(blocked)?;
        }
        match result {
            Ok(()) | Err(Error::Pkcs11(RvError::UserAlreadyLoggedIn, _)) => Ok(()),
            Err(Error::Pkcs11(RvError::PinLocked, _)) => Err(Fault::Login(LOCKED.into())),
            Err(Error::Pkcs11(RvError::UserPinNotInitialized, _)) => {
                Err(Fault::Login(NO_USER_PIN.into()))
            }
            Err(error) if is_rejection(&error) => {
                Err(Fault::Login(format!("{}: {}", describe(&error), pin.rejection())))
            }
            Err(error) => Err(device_fault(error)),
        }
    }

    /// Uses a key with `CKA_ALWAYS_AUTHENTICATE`, which needs a login between `start` and `finish`.
    pub(super) fn with_key_login<T>(
        &self,
        session: &Session,
        start: impl FnOnce() -> Result<(), Error>,
        finish: impl FnOnce() -> Result<T, Error>,
    ) -> Result<Result<T, Error>, Fault> {
        let refused =
            |error: PinError| Fault::refused(format!("the key needs its own login: {error}"));
        let pin = self.pin.as_ref();
        let pin = pin.ok_or_else(|| Fault::refused("the key requires a PIN: set pin-file"))?;
        let attempt = Attempt::begin(&self.records.keys, pin).map_err(refused)?;
        if let Err(error) = start() {
            attempt.finish(Outcome::NotChecked).map_err(refused)?;
            return Ok(Err(error));
        }
        let login = send_pin(session, UserType::ContextSpecific, pin);
        if let Err(error) = &login
            && is_rejection(error)
        {
            attempt.finish(Outcome::Rejected).map_err(refused)?;
            // Ends the operation, so that the session can be used again.
            let _ = finish();
            return Err(refused(pin.rejection()));
        }
        // Some tokens fail this login, and sign anyway.
        let result = finish();
        let outcome = match (&result, outcome(&login)) {
            (Ok(_), _) => Some(Outcome::Accepted),
            (Err(error), Some(Outcome::Unexplained)) if is_outage(error) => None,
            (Err(_), outcome) => outcome,
        };
        if let Some(outcome) = outcome {
            attempt.finish(outcome).map_err(refused)?;
        }
        Ok(result)
    }
}

pub(super) fn is_logged_in(session: &Session) -> Result<bool, Error> {
    let state = session.get_session_info()?.session_state();
    Ok(matches!(state, SessionState::RoUser | SessionState::RwUser))
}

fn send_pin(session: &Session, user: UserType, pin: &Pin) -> Result<(), Error> {
    session.login_with_raw(user, &RawAuthPin::new(Box::new(pin.expose().to_vec())))
}

/// Returns `None` if an outage has interrupted the login.
fn outcome(result: &Result<(), Error>) -> Option<Outcome> {
    match result {
        Ok(()) => Some(Outcome::Accepted),
        Err(error) if is_rejection(error) => Some(Outcome::Rejected),
        Err(Error::Pkcs11(
            RvError::PinLocked
            | RvError::SessionHandleInvalid
            | RvError::TokenNotPresent
            | RvError::UserAlreadyLoggedIn
            | RvError::UserPinNotInitialized
            | RvError::UserTypeInvalid,
            _,
        )) => Some(Outcome::NotChecked),
        Err(error) if is_outage(error) => None,
        Err(_) => Some(Outcome::Unexplained),
    }
}

fn is_outage(error: &Error) -> bool {
    is_session_lost(error) && !matches!(error, Error::Pkcs11(RvError::UserNotLoggedIn, _))
}

fn is_rejection(error: &Error) -> bool {
    use RvError::{PinExpired, PinIncorrect, PinInvalid, PinLenRange};
    matches!(error, Error::Pkcs11(PinIncorrect | PinInvalid | PinLenRange | PinExpired, _))
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn blocked(error: PinError) -> Fault {
    Fault::Login(error.to_string())
}
