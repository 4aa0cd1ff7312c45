//! Classifies and describes the errors of a PKCS#11 library.

use cryptoki::context::Function;
use cryptoki::error::{Error, RvError};

use crate::failure::Fault;

/// Blames the request if the code is about its key, mechanism or data, and otherwise the device.
/// The parent then finds out whether other keys are affected.
#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
pub(super) fn fault(error: Error) -> Fault {
    match error {
        Error::Pkcs11(RvError::DeviceMemory, Function::GenerateKeyPair) => Fault::refused(
            "the device has no space for another key, or its audit log is full: `hsm device prune` \
             removes unused keys, and the vendor's tool reads the log",
        ),
        _ if is_about_request(&error) => {
            Fault::refused(format!("the device refuses the request ({})", describe(&error)))
        }
        _ => Fault::Device(describe(&error)),
    }
}

/// Blames the device, whatever the code.
#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
pub(super) fn device_fault(error: Error) -> Fault {
    Fault::Device(describe(&error))
}

pub(super) fn is_about_request(error: &Error) -> bool {
    matches!(
        error,
        Error::Pkcs11(
            RvError::ActionProhibited
                | RvError::ArgumentsBad
                | RvError::AttributeReadOnly
                | RvError::AttributeSensitive
                | RvError::AttributeTypeInvalid
                | RvError::AttributeValueInvalid
                | RvError::CurveNotSupported
                | RvError::DataInvalid
                | RvError::DataLenRange
                | RvError::DomainParamsInvalid
                | RvError::EncryptedDataInvalid
                | RvError::EncryptedDataLenRange
                | RvError::FunctionNotSupported
                | RvError::FunctionRejected
                | RvError::KeyFunctionNotPermitted
                | RvError::KeySizeRange
                | RvError::KeyTypeInconsistent
                | RvError::MechanismInvalid
                | RvError::MechanismParamInvalid
                | RvError::SessionReadOnly
                | RvError::TemplateIncomplete
                | RvError::TemplateInconsistent
                | RvError::TokenWriteProtected,
            _
        ) | Error::NullFunctionPointer
    )
}

/// Returns whether the session is certainly unusable. Where an error is expected, any other code is
/// accepted, because libraries refuse with whatever code they like.
pub(super) fn is_session_lost(error: &Error) -> bool {
    matches!(
        error,
        Error::Pkcs11(
            RvError::CryptokiNotInitialized
                | RvError::DeviceError
                | RvError::DeviceRemoved
                | RvError::OperationActive
                | RvError::SessionClosed
                | RvError::SessionHandleInvalid
                | RvError::TokenNotPresent
                | RvError::UserNotLoggedIn,
            _
        )
    )
}

/// Describes an error with the names of the standard, which vendors' manuals use.
pub(super) fn describe(error: &Error) -> String {
    let Error::Pkcs11(code, function) = error else { return error.to_string() };
    if let RvError::VendorDefined(code) | RvError::UnknownErrorCode(code) = code {
        return format!("C_{function:?} returned {code:#x}");
    }
    let mut text = format!("C_{function:?} returned CKR");
    for letter in format!("{code:?}").chars() {
        if letter.is_ascii_uppercase() {
            text.push('_');
        }
        text.push(letter.to_ascii_uppercase());
    }
    text
}
