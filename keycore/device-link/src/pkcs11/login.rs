//! Logins to a token and to single keys. Every use of the PIN goes through an [`Attempt`].

use std::path::PathBuf;
use std::time::Duration;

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
    /// The PIN file, if it is empty. That is allowed only for a token with its own keypad.
    empty_file: Option<PathBuf>,
    records: PinRecords,
    /// The pause after the first login that fails without a verdict on the PIN.
    first_pause: Duration,
}

impl Login {
    pub(super) fn new(settings: &Settings) -> Result<Self, Fault> {
        let read = |path| Pin::read_or(path, settings.last_good_login.as_deref());
        let (pin, empty_file) = match settings.pin_file.as_deref().map(read).transpose() {
            Err(PinError::Empty(path)) => (None, Some(path)),
            other => (other.map_err(blocked)?, None),
        };
        let first_pause = settings.session_retry_interval / 2;
        Ok(Self { pin, empty_file, records: settings.pin_records.clone(), first_pause })
    }

    pub(super) fn pin(&self) -> Option<&Pin> {
        self.pin.as_ref()
    }

    /// Logs the process in, which applies to all its sessions.
    pub(super) fn log_in(&self, session: &Session, token: &TokenInfo) -> Result<(), Fault> {
        if self.pin.is_none() {
            match &self.empty_file {
                None if !token.login_required() => return Ok(()),
                _ if token.protected_authentication_path() => {}
                Some(path) => return Err(blocked(PinError::Empty(path.clone()))),
                None => return Err(Fault::Login("the token requires a PIN: set pin-file".into())),
            }
        }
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
        let result = match &self.pin {
            Some(pin) => {
                let attempt = Attempt::begin(&self.records.token, pin, self.first_pause);
                let attempt = attempt.map_err(blocked)?;
                // The token has counted a failure, so the PIN has probably been changed.
                if attempt.is_retry() && token.user_pin_count_low() {
                    attempt.finish(Outcome::Rejected).map_err(blocked)?;
                    return Err(blocked(pin.rejection()));
                }
                let result = send_pin(session, UserType::User, pin);
                attempt.finish(outcome(&result, token.user_pin_count_low())).map_err(blocked)?;
                result
            }
            // The token asks for the PIN itself (PKCS#11 2.40, `C_Login`).
            None => session.login(UserType::User, None),
        };
        match result {
            Ok(()) | Err(Error::Pkcs11(RvError::UserAlreadyLoggedIn, _)) => Ok(()),
            Err(Error::Pkcs11(RvError::PinLocked, _)) => Err(Fault::Login(LOCKED.into())),
            Err(Error::Pkcs11(RvError::UserPinNotInitialized, _)) => {
                // SoftHSM also reports this if another process was rewriting its files.
                Err(Fault::TokenNotVisible(NO_USER_PIN.into()))
            }
            Err(error) if is_rejection(&error) => {
                let rejection = self.pin.as_ref().map(|pin| pin.rejection().to_string());
                let rejection = rejection.as_deref().unwrap_or("the login at the token failed");
                Err(Fault::Login(format!("{}: {rejection}", describe(&error))))
            }
            Err(error) => Err(device_fault(error)),
        }
    }

    /// Uses a key with `CKA_ALWAYS_AUTHENTICATE`, which needs a login between `start` and `finish`.
    pub(super) fn with_key_login<T>(
        &self,
        session: &Session,
        token: &TokenInfo,
        start: impl FnOnce() -> Result<(), Error>,
        finish: impl FnOnce() -> Result<T, Error>,
    ) -> Result<Result<T, Error>, Fault> {
        let refused =
            |error: PinError| Fault::refused(format!("the key needs its own login: {error}"));
        let Some(pin) = &self.pin else {
            if !token.protected_authentication_path() {
                return Err(Fault::refused("the key requires a PIN: set pin-file"));
            }
            return Ok(start().and_then(|()| {
                let login = session.login(UserType::ContextSpecific, None);
                finish().map_err(|error| login.err().unwrap_or(error))
            }));
        };
        let attempt = Attempt::begin(&self.records.keys, pin, self.first_pause).map_err(refused)?;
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
        // No flag tells whether a key's own counter is running.
        let outcome = match (&result, outcome(&login, true)) {
            (Ok(_), _) => Some(Outcome::Accepted),
            (Err(error), Outcome::Unexplained) if is_outage(error) => None,
            (Err(_), outcome) => Some(outcome),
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

/// Returns the verdict on the PIN. `may_be_counted` means that the device may be counting failed
/// logins, in which case a general error is as suspicious as a vendor's code.
fn outcome(result: &Result<(), Error>, may_be_counted: bool) -> Outcome {
    use RvError::{
        ArgumentsBad, FunctionFailed, FunctionRejected, GeneralError, UnknownErrorCode,
        UserNotLoggedIn, VendorDefined,
    };
    match result {
        Ok(()) => Outcome::Accepted,
        Err(error) if is_rejection(error) => Outcome::Rejected,
        Err(Error::Pkcs11(FunctionFailed | GeneralError, _)) if !may_be_counted => {
            Outcome::GeneralError
        }
        Err(Error::Pkcs11(
            ArgumentsBad | FunctionFailed | FunctionRejected | GeneralError | UnknownErrorCode(_)
            | UserNotLoggedIn | VendorDefined(_),
            _,
        )) => Outcome::Unexplained,
        // The other codes have causes that are not the PIN (PKCS#11 2.40, section 5.1).
        Err(_) => Outcome::NotChecked,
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
    match error {
        // Needs no operator, so the parent keeps starting children.
        PinError::Paused => Fault::Device(error.to_string()),
        _ => Fault::Login(error.to_string()),
    }
}
