//! Slots and tokens.

use core::ffi::c_void;

use cryptoki_sys::{
    CK_BBOOL, CK_EFFECTIVELY_INFINITE, CK_FLAGS, CK_MECHANISM_INFO, CK_MECHANISM_TYPE, CK_SLOT_ID,
    CK_SLOT_INFO, CK_TOKEN_INFO, CK_UNAVAILABLE_INFORMATION, CKF_DONT_BLOCK, CKF_TOKEN_PRESENT,
    CKR_NO_EVENT,
};
use hsm_pkcs11_core::Fault;

use super::library::{MANUFACTURER, padded, version};
use crate::MODULE;
use crate::arguments::{Buffer, Bytes, In, Label, Out};
use crate::export::exported;

/// Maximum PIN length: a user name, a colon, and a password.
const MAX_PIN_LEN: usize = 64 + 1 + 1024;

exported! {
    /// Lists the slots. All of them have a token.
    fn C_GetSlotList(_with_token: CK_BBOOL, slots[count]: Buffer<CK_SLOT_ID>) {
        slots.write_list(&MODULE.slots()?)
    }

    /// Describes a slot.
    fn C_GetSlotInfo(slot: CK_SLOT_ID, info: Out<CK_SLOT_INFO>) {
        info.fill(|| {
            let token = MODULE.token_info(slot)?;
            Ok(CK_SLOT_INFO {
                slotDescription: padded(&token.slot),
                manufacturerID: padded(MANUFACTURER),
                flags: CKF_TOKEN_PRESENT,
                hardwareVersion: version(),
                firmwareVersion: version(),
            })
        })
    }

    /// Describes a token.
    fn C_GetTokenInfo(slot: CK_SLOT_ID, info: Out<CK_TOKEN_INFO>) {
        info.fill(|| {
            let token = MODULE.token_info(slot)?;
            Ok(CK_TOKEN_INFO {
                label: padded(&token.label),
                manufacturerID: padded(MANUFACTURER),
                model: padded("hsm-engine"),
                serialNumber: padded(&token.serial),
                flags: token.flags,
                ulMaxSessionCount: CK_EFFECTIVELY_INFINITE,
                ulSessionCount: token.sessions.0,
                ulMaxRwSessionCount: CK_EFFECTIVELY_INFINITE,
                ulRwSessionCount: token.sessions.1,
                ulMaxPinLen: MAX_PIN_LEN as _,
                ulMinPinLen: 0,
                ulTotalPublicMemory: CK_UNAVAILABLE_INFORMATION,
                ulFreePublicMemory: CK_UNAVAILABLE_INFORMATION,
                ulTotalPrivateMemory: CK_UNAVAILABLE_INFORMATION,
                ulFreePrivateMemory: CK_UNAVAILABLE_INFORMATION,
                hardwareVersion: version(),
                firmwareVersion: version(),
                utcTime: padded(""),
            })
        })
    }

    /// Lists the mechanisms of a token.
    fn C_GetMechanismList(slot: CK_SLOT_ID, mechanisms[count]: Buffer<CK_MECHANISM_TYPE>) {
        mechanisms.write_list(&MODULE.mechanisms(slot)?)
    }

    /// Describes a mechanism.
    fn C_GetMechanismInfo(
        slot: CK_SLOT_ID,
        mechanism: CK_MECHANISM_TYPE,
        info: Out<CK_MECHANISM_INFO>,
    ) {
        info.fill(|| {
            let mechanism_info = MODULE.mechanism_info(slot, mechanism)?;
            Ok(CK_MECHANISM_INFO {
                ulMinKeySize: mechanism_info.smallest,
                ulMaxKeySize: mechanism_info.largest,
                flags: mechanism_info.flags,
            })
        })
    }

    /// Not supported: admins create users with `hsm`.
    fn C_InitToken(slot: CK_SLOT_ID, pin[length]: Bytes, label: Label) {
        pin.read()?;
        label.read()?;
        MODULE.init_token(slot)
    }

    /// Never reports an event, because tokens are never inserted or removed.
    fn C_WaitForSlotEvent(flags: CK_FLAGS, _slot: Out<CK_SLOT_ID>, reserved: In<c_void>) {
        reserved.must_be_null()?;
        MODULE.slots()?;
        if flags & CKF_DONT_BLOCK == 0 {
            return Err(Fault::unsupported("waiting for a slot"));
        }
        Err::<(), _>(Fault::new(CKR_NO_EVENT, "tokens are never inserted or removed"))
    }
}
