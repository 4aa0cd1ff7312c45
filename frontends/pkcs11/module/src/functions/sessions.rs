//! Session management and login.

use core::ffi::c_void;

use cryptoki_sys::{
    CK_ASYNC_DATA, CK_FLAGS, CK_NOTIFY, CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_SESSION_INFO,
    CK_SESSION_VALIDATION_FLAGS_TYPE, CK_SLOT_ID, CK_ULONG, CK_USER_TYPE,
    CKR_FUNCTION_NOT_PARALLEL,
};
use hsm_pkcs11_core::{Fault, Result};

use crate::MODULE;
use crate::arguments::{Buffer, Bytes, In, Out, Text};
use crate::export::exported;

exported! {
    /// Opens a session. The callback is never called.
    fn C_OpenSession(
        slot: CK_SLOT_ID,
        flags: CK_FLAGS,
        _application: In<c_void>,
        _notify: CK_NOTIFY,
        session: Out<CK_SESSION_HANDLE>,
    ) {
        session.fill(|| MODULE.open_session(slot, flags))
    }

    /// Closes a session.
    fn C_CloseSession(session: CK_SESSION_HANDLE) {
        MODULE.close_session(session)
    }

    /// Closes all sessions of a slot.
    fn C_CloseAllSessions(slot: CK_SLOT_ID) {
        MODULE.close_all_sessions(slot)
    }

    /// Describes a session.
    fn C_GetSessionInfo(session: CK_SESSION_HANDLE, info: Out<CK_SESSION_INFO>) {
        info.fill(|| {
            let session_info = MODULE.session_info(session)?;
            Ok(CK_SESSION_INFO {
                slotID: session_info.slot,
                state: session_info.state,
                flags: session_info.flags,
                ulDeviceError: 0,
            })
        })
    }

    /// Saves the state of an operation.
    fn C_GetOperationState(session: CK_SESSION_HANDLE, state[length]: Buffer<u8>) {
        state.fill(|buffer_len| MODULE.operation_state(session, buffer_len))
    }

    /// Restores a saved operation. The state already includes its keys.
    fn C_SetOperationState(
        session: CK_SESSION_HANDLE,
        state[length]: Bytes,
        _encryption_key: CK_OBJECT_HANDLE,
        _authentication_key: CK_OBJECT_HANDLE,
    ) {
        MODULE.set_operation_state(session, state.read()?)
    }

    /// Cancels operations.
    fn C_SessionCancel(session: CK_SESSION_HANDLE, operations: CK_FLAGS) {
        MODULE.cancel(session, operations)
    }

    /// Logs in.
    fn C_Login(session: CK_SESSION_HANDLE, user: CK_USER_TYPE, pin[length]: Bytes) {
        MODULE.login(session, user, pin.optional()?, None)
    }

    /// Logs in with a user name.
    fn C_LoginUser(
        session: CK_SESSION_HANDLE,
        user: CK_USER_TYPE,
        pin[length]: Bytes,
        name[name_length]: Bytes,
    ) {
        let name = name.optional()?.map(core::str::from_utf8).transpose();
        let name = name.map_err(|_| Fault::arguments("the user's name is not UTF-8"))?;
        MODULE.login(session, user, pin.optional()?, name)
    }

    /// Logs out.
    fn C_Logout(session: CK_SESSION_HANDLE) {
        MODULE.logout(session)
    }

    /// Not supported: admins set passwords with `hsm`.
    fn C_InitPIN(session: CK_SESSION_HANDLE, pin[length]: Bytes) {
        pin.read()?;
        MODULE.init_pin(session)
    }

    /// Changes the PIN.
    fn C_SetPIN(session: CK_SESSION_HANDLE, old[old_length]: Bytes, new[new_length]: Bytes) {
        MODULE.set_pin(session, old.read()?, new.read()?)
    }

    /// Returns no flags, because this library claims no validation.
    fn C_GetSessionValidationFlags(
        session: CK_SESSION_HANDLE,
        _kind: CK_SESSION_VALIDATION_FLAGS_TYPE,
        flags: Out<CK_FLAGS>,
    ) {
        flags.fill(|| MODULE.session_info(session).map(|_| 0))
    }

    /// A legacy function, whose return code PKCS#11 prescribes.
    fn C_GetFunctionStatus(_session: CK_SESSION_HANDLE) {
        not_parallel()
    }

    /// A legacy function, whose return code PKCS#11 prescribes.
    fn C_CancelFunction(_session: CK_SESSION_HANDLE) {
        not_parallel()
    }

    /// Not supported: all functions are synchronous.
    fn C_AsyncComplete(_session: CK_SESSION_HANDLE, _function: Text, _result: Out<CK_ASYNC_DATA>) {
        not_asynchronous()
    }

    /// Not supported: all functions are synchronous.
    fn C_AsyncGetID(_session: CK_SESSION_HANDLE, _function: Text, _id: Out<CK_ULONG>) {
        not_asynchronous()
    }

    /// Not supported: all functions are synchronous.
    fn C_AsyncJoin(
        _session: CK_SESSION_HANDLE,
        _function: Text,
        _id: CK_ULONG,
        _data[length]: Bytes,
    ) {
        not_asynchronous()
    }
}

fn not_parallel() -> Result<()> {
    Err(Fault::new(CKR_FUNCTION_NOT_PARALLEL, "parallel function execution is not supported"))
}

fn not_asynchronous() -> Result<()> {
    Err(Fault::unsupported("an asynchronous function"))
}
