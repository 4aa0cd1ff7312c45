//! Binds users to devices.

use keycore_wire::{
    BindDevice, DEVICE_USAGES, DeviceBindingInfo, DeviceBindingPage, ListDeviceBindings,
    MAX_DEVICE_PAGE, RefusalCode, Role, UserId, UserName,
};

use crate::denial::Denial;
use crate::policy::Permission;
use crate::policy::attributes::invalid;
use crate::state::Engine;
use crate::store::device_records::{self, DeviceBinding};
use crate::store::records::User;
use crate::store::snapshot::user_record;
use crate::store::transaction::Transaction;
use crate::store::user_index;

/// Binds a user to a device, or removes the binding.
pub(crate) fn bind(
    engine: &Engine,
    permission: &Permission,
    request: &BindDevice,
) -> Result<(), Denial> {
    let admin = permission.actor()?;
    let usages = request.usages;
    if let Some(device) = &request.device {
        if usages.is_empty() || !DEVICE_USAGES.has_all(usages) {
            return Err(invalid(format!("a binding has one or more of {DEVICE_USAGES}")));
        }
        // A mistyped name would otherwise be noticed only when a certificate is due.
        let Some(status) = engine.device_status(device) else {
            let detail = format!("this engine's engine.toml has no [[device]] named {device}");
            return Err(Denial::new(RefusalCode::NotFound, detail));
        };
        if status.sessions == 0 && engine.devices.outage(device).is_none() {
            return Err(invalid(format!(
                "device {device} only unseals, and can't hold keys: its link has uri = \"none\""
            )));
        }
    }
    engine.transact_as(permission, |txn| {
        user_index::check_exists(txn, admin)?;
        let user = find_crypto_user(txn, &request.user)?;
        let Some(device) = request.device.clone() else {
            return device_records::delete_binding(txn, user);
        };
        let expect = txn.load::<DeviceBinding>(user_record(user))?.map(|old| old.version);
        txn.put(user_record(user), expect, &DeviceBinding { device, usages }, Vec::new(), None)
    })
}

/// Returns a page of bindings.
pub(crate) fn list(
    engine: &Engine,
    permission: &Permission,
    request: ListDeviceBindings,
) -> Result<DeviceBindingPage, Denial> {
    permission.require_admin()?;
    engine.transact(|txn| {
        let after = request.after.map(user_record);
        let found = txn.scan::<DeviceBinding>(None, after, MAX_DEVICE_PAGE)?;
        let last = found.last().filter(|_| found.len() == MAX_DEVICE_PAGE);
        let next = last.map(|last| UserId(last.id.0));
        let mut bindings = Vec::new();
        for binding in found {
            // Earlier releases left the binding behind when they deleted a user.
            let Some(user) = txn.load::<User>(binding.id)? else { continue };
            let DeviceBinding { device, usages } = binding.content;
            bindings.push(DeviceBindingInfo { user: user.content.name, device, usages });
        }
        Ok(DeviceBindingPage { bindings, next })
    })
}

/// Finds a user who can own keys.
pub(super) fn find_crypto_user(
    txn: &mut Transaction<'_>,
    name: &UserName,
) -> Result<UserId, Denial> {
    let user = user_index::find(txn, name)?.ok_or_else(Denial::no_user)?;
    if user.content.role == Role::CryptoUser {
        return Ok(UserId(user.id.0));
    }
    let detail = format!("{name} is not a crypto user, and only those own keys");
    Err(Denial::new(RefusalCode::NotFound, detail))
}
