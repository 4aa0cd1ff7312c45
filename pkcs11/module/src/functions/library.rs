//! The library itself.

use core::ffi::c_void;

use cryptoki_sys::{CK_INFO, CK_VERSION};

use crate::arguments::{In, Initialization, Out};
use crate::export::exported;
use crate::{MODULE, bindings, fork, rights};

/// Who has made the library and the tokens.
pub(super) const MANUFACTURER: &str = "hsm-proxy";

/// The version of this program.
pub(super) fn version() -> CK_VERSION {
    let part = |text: &str| text.parse().unwrap_or_default();
    CK_VERSION {
        major: part(env!("CARGO_PKG_VERSION_MAJOR")),
        minor: part(env!("CARGO_PKG_VERSION_MINOR")),
    }
}

/// Text as PKCS#11 has it: padded with spaces, and cut between two characters if it is too long.
pub(super) fn padded<const LENGTH: usize>(text: &str) -> [u8; LENGTH] {
    let mut bytes = [b' '; LENGTH];
    let text = &text.as_bytes()[..text.floor_char_boundary(LENGTH)];
    bytes[..text.len()].copy_from_slice(text);
    bytes
}

exported! {
    /// Begins the use of the library. Settings may be in the arguments' `pReserved`.
    fn C_Initialize(arguments: Initialization) {
        let settings = arguments.read()?;
        fork::guard()?;
        bindings::clear_cache();
        MODULE.initialize(settings, !rights::has_more_than_caller())
    }

    /// Ends the use of the library.
    fn C_Finalize(reserved: In<c_void>) {
        reserved.must_be_null()?;
        MODULE.finalize()
    }

    /// Describes the library.
    fn C_GetInfo(info: Out<CK_INFO>) {
        info.fill(|| {
            // It only exists between `C_Initialize` and `C_Finalize`.
            MODULE.slots()?;
            Ok(CK_INFO {
                cryptokiVersion: CK_VERSION { major: 3, minor: 2 },
                manufacturerID: padded(MANUFACTURER),
                flags: 0,
                libraryDescription: padded("Keys of hsm-engine"),
                libraryVersion: version(),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_padded_and_never_cut_within_a_character() {
        assert_eq!(&padded::<4>("ab"), b"ab  ");
        assert_eq!(&padded::<4>("abcde"), b"abcd");
        assert_eq!(&padded::<4>("abc\u{fc}"), b"abc ");
    }
}
