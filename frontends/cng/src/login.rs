//! Logs in with the credential from Credential Manager.

use cryptoki_sys::{
    CK_SESSION_HANDLE, CKR_USER_ALREADY_LOGGED_IN, CKS_RW_USER_FUNCTIONS, CKU_USER,
};
use zeroize::Zeroizing;

use crate::error::{Error, Result};
use crate::module::MODULE;
use crate::system::{self, CREDENTIAL, Credential};

pub(crate) fn is_logged_in(session: CK_SESSION_HANDLE) -> Result<bool> {
    Ok(MODULE.session_info(session)?.state == CKS_RW_USER_FUNCTIONS)
}

pub(crate) fn log_in(session: CK_SESSION_HANDLE) -> Result<()> {
    let Credential { user, password } =
        system::credential()?.ok_or_else(|| Error::config(no_credential()))?;
    match MODULE.login(session, CKU_USER, Some(&decode_password(&password)), Some(&user)) {
        Err(mut fault) if fault.code != CKR_USER_ALREADY_LOGGED_IN => {
            fault.reason = format!("{fault} (user {user:?} of the credential {CREDENTIAL})").into();
            Err(fault.into())
        }
        _ => Ok(()),
    }
}

pub(crate) fn no_credential() -> String {
    format!("this account has no credential: run cmdkey /generic:{CREDENTIAL} /user:NAME /pass")
}

/// Converts a stored password to UTF-8. The Windows tools store UTF-16 without a byte order mark.
fn decode_password(stored: &[u8]) -> Zeroizing<Vec<u8>> {
    let is_utf8 = core::str::from_utf8(stored).is_ok_and(|text| !text.contains(char::is_control));
    let (units, rest) = stored.as_chunks();
    if is_utf8 || !rest.is_empty() {
        return stored.to_vec().into();
    }
    // Allocate the full length up front, because reallocation would leave copies behind.
    let mut password = Zeroizing::new(Vec::with_capacity(3 * units.len()));
    let units = units.iter().map(|unit| u16::from_le_bytes(*unit)).take_while(|unit| *unit != 0);
    for character in char::decode_utf16(units) {
        let character = character.unwrap_or(char::REPLACEMENT_CHARACTER);
        password.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
    }
    password
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_passwords_are_decoded_from_utf8_and_utf16() {
        let in_ascii = ["correct horse battery", "even"];
        for password in in_ascii.into_iter().chain(["пароль", "Schlüssel 🔑", "密码密码"])
        {
            let wide: Vec<_> = password.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let terminated = [&wide[..], &[0, 0]].concat();
            for stored in [password.as_bytes(), &wide, &terminated] {
                assert_eq!(*decode_password(stored), password.as_bytes(), "{password}");
            }
        }
    }
}
