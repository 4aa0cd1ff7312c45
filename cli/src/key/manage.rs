//! Changes and shares keys.

use core::str::FromStr;
use core::time::Duration;

use clap::Args;
use keycore_files::{InvalidDuration, duration};
use keycore_wire::{
    Attribute, AttributeChange, Attributes, ChangeKey, KeyId, KeyLabel, KeySelector, ListShares,
    RotateKey, SetAttribute, SetUnwrapFamily, ShareKey, UnixMillis, UnshareKey, UnwrapFamily,
    UserName, ZeroizeKeys,
};
use serde_json::json;

use super::ca_guard::CaGuard;
use super::family::report_trusted;
use super::flag::Flag;
use super::versions::{OlderVersions, fetch_versions};
use super::view::{details, view};
use crate::connection::{UserClient, list_users};
use crate::device_status::NOT_DESTROYED;
use crate::error::CliError;
use crate::idempotency::idempotency_key;
use crate::key_argument::KeyArgument;
use crate::output::{Output, timestamp};
use crate::query::list_device_keys;

/// The change to a key: exactly one of these options.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Change {
    /// Turn this attribute on; sensitive and wrap-with-trusted can't be turned off again
    #[arg(long, value_name = "ATTRIBUTE")]
    on: Option<Attribute>,
    /// Turn this attribute off. Only destroyable and trusted can be turned on again; without
    /// decrypt, unwrap or derive, the data that depends on the key is lost
    #[arg(long, value_name = "ATTRIBUTE")]
    off: Option<Flag>,
    /// New label
    #[arg(long)]
    label: Option<KeyLabel>,
    /// Permanently restrict an RSA key to unwrapping with rsa-aes or rsa-oaep
    #[arg(long, value_name = "FAMILY")]
    unwrap_family: Option<UnwrapFamily>,
}

impl Change {
    /// Returns the usage that is turned off, if data is lost without it.
    pub(super) fn loses_data(
        &self,
        engine: &UserClient,
        key: &KeyArgument,
    ) -> Result<Option<Attribute>, CliError> {
        let Some(usage) = self.off.and_then(Flag::attribute) else { return Ok(None) };
        let is_needed = match usage {
            // A saved public key still verifies signatures, but only this key verifies its MACs.
            Attribute::Verify => engine.find(key)?.spki_sha256.is_none(),
            _ => Attributes::RECOVER_DATA.has(usage),
        };
        Ok(is_needed.then_some(usage))
    }

    fn change(&self) -> Option<AttributeChange> {
        let set = |on| move |attribute: Attribute| AttributeChange::Set(attribute, on);
        let label = || self.label.clone().map(AttributeChange::Label);
        self.on.map(set(true)).or_else(|| self.off?.attribute().map(set(false))).or_else(label)
    }
}

pub(super) fn set_attribute(
    engine: &UserClient,
    key: &KeyArgument,
    change: &Change,
    guard: &CaGuard,
) -> Result<Output, CliError> {
    const REPEAT: &str = "Repeat the command with id:ID for each of them.";
    let report = |changed, advice| -> Result<Output, CliError> {
        let output = Output::new(details(&changed), view(&changed));
        Ok(OlderVersions::find(engine, &changed).report(output, "were not changed", advice))
    };
    if let Some(Flag::Option(option)) = change.off {
        let request =
            ChangeKey { revoke: vec![option], ..ChangeKey::new(resolve_id(engine, key)?) };
        return report(engine.call(&request)?.key.info, REPEAT);
    }
    if let Some(family) = change.unwrap_family {
        let request = SetUnwrapFamily::new(resolve_id(engine, key)?, family);
        let output = report(engine.call(&request)?, REPEAT)?;
        return Ok(output.with("unwrap_family", family.name().into()));
    }
    let Some(change) = change.change() else {
        return Err(CliError::NotPerformed { problem: "no change was specified", advice: None });
    };
    let key = match (&change, &key.selector) {
        // Only admins set `trusted`. They may not look up keys, so skip the lookup, which would be
        // audited as a denied request.
        (AttributeChange::Set(Attribute::Trusted, _), KeySelector::Id(id)) => *id,
        (AttributeChange::Set(Attribute::Sign, false), _) => guard.resolve_id(engine, key)?,
        _ => resolve_id(engine, key)?,
    };
    let advice = match change {
        AttributeChange::Label(_) => "They keep the old label, and commands find them by id.",
        AttributeChange::Set(..) => REPEAT,
    };
    let trusts = change == AttributeChange::Set(Attribute::Trusted, true);
    let changed = engine.call(&SetAttribute { key, change })?;
    let trusts_rsa_key = trusts && changed.algorithm.is_rsa();
    let output = report(changed, advice)?;
    Ok(if trusts_rsa_key { report_trusted(engine, KeySelector::Id(key), output) } else { output })
}

pub(super) fn share(
    engine: &UserClient,
    key: &KeyArgument,
    with: &UserName,
) -> Result<Output, CliError> {
    let key = resolve_id(engine, key)?;
    engine.call(&ShareKey { key, with: with.clone() })?;
    let output = Output::new(
        format!("{with} may use key {key}"),
        json!({ "id": key.to_string(), "with": with }),
    );
    // The key is shared by now, so a failed lookup must not fail the command.
    let history =
        fetch_versions(engine, key).ok().flatten().filter(|history| history.current.id != key);
    let Some(history) = history else { return Ok(output.with("versions_left_out", json!([]))) };
    let others = history.versions.iter().filter(|version| version.id != key);
    let others: Vec<_> = others.map(|version| version.id.to_string()).collect();
    Ok(output.with("versions_left_out", json!(others)).note(format!(
        "This applies to this older version only. To share all versions, use the newest: id:{}.",
        history.current.id
    )))
}

pub(super) fn unshare(
    engine: &UserClient,
    key: &KeyArgument,
    with: &UserName,
) -> Result<Output, CliError> {
    let key = resolve_id(engine, key)?;
    engine.call(&UnshareKey { key, with: with.clone() })?;
    Ok(Output::new(
        format!("{with} may no longer use key {key} or its other versions"),
        json!({ "id": key.to_string(), "with": with }),
    ))
}

pub(super) fn shares(engine: &UserClient, key: &KeyArgument) -> Result<Output, CliError> {
    let key = resolve_id(engine, key)?;
    let with = engine.call(&ListShares { key })?.with;
    let names: Vec<_> = with.iter().map(UserName::as_str).collect();
    let text = if names.is_empty() { "shared with nobody".to_owned() } else { names.join("\n") };
    Ok(Output::new(text, json!({ "id": key.to_string(), "with": names })))
}

/// How long a key is kept after a rotation, or after its deletion was scheduled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GracePeriod {
    pub(super) seconds: u32,
}

impl GracePeriod {
    /// The longest period, 136 years, which is the default for a key on which no data depends.
    /// Unlike a retained version, the old key can be deleted alone, and the ACME client can still
    /// rotate the new one.
    pub(super) const MAX: Self = Self { seconds: u32::MAX };

    /// Returns whether the key is deleted immediately.
    pub(super) fn is_zero(self) -> bool {
        self.seconds == 0
    }
}

impl FromStr for GracePeriod {
    type Err = InvalidDuration;

    fn from_str(text: &str) -> Result<Self, InvalidDuration> {
        let max = Duration::from_secs(u32::MAX.into());
        // Round up to whole seconds.
        let seconds = duration(text, Duration::ZERO..=max)?.as_millis().div_ceil(1000);
        Ok(Self { seconds: u32::try_from(seconds).unwrap_or(u32::MAX) })
    }
}

pub(super) fn rotate(
    engine: &UserClient,
    key: KeyId,
    grace: GracePeriod,
) -> Result<Output, CliError> {
    crate::kms::check_grace_period_allowed(engine, key)?;
    let idempotency_key = idempotency_key()?;
    let grace_secs = grace.seconds;
    let new_key = engine.call(&RotateKey { idempotency_key, key, grace_secs })?;
    // The grace period starts when the new key was created, by the engine's clock.
    let end =
        timestamp(UnixMillis(new_key.created_at.0.saturating_add(u64::from(grace.seconds) * 1000)));
    let note = match new_key.attributes.has_any(Attributes::TLS_BOUND) {
        true if grace == GracePeriod::MAX => format!(
            "The old key is id:{key}. Its certificate still refers to it, and it signs \
             handshakes until you delete it.\nServe a certificate for the new key (hsm cert csr), \
             then run: hsm key delete id:{key}"
        ),
        false if grace == GracePeriod::MAX => format!(
            "The old key is id:{key}; it no longer signs, encrypts or wraps.\nIt is kept until \
             you run: hsm key delete id:{key}"
        ),
        true => format!(
            "The old key is id:{key}. Its certificate still refers to it, and it signs \
             handshakes until {end}. Then it is deleted\npermanently: have a certificate issued \
             for the new key before (hsm cert csr), or the site is down."
        ),
        false => format!(
            "The old key is id:{key}; it no longer signs, encrypts or wraps. On {end} it is \
             deleted permanently:\nbefore then, decrypt and re-encrypt everything that it \
             encrypted or wrapped.\nTo keep it instead: hsm key cancel-deletion id:{key}"
        ),
    };
    Ok(Output::new(details(&new_key), view(&new_key)).note(note))
}

pub(super) fn zeroize(engine: &UserClient, user: &UserName) -> Result<Output, CliError> {
    let keys = engine.call(&ZeroizeKeys { user: user.clone() })?.keys;
    let text = format!("deleted {keys} keys of {user}");
    let output = Output::new(text, json!({ "user": user, "keys": keys }));
    // The keys are deleted, so a failure to list what remains is not an error.
    let users = list_users(|request| engine.call(request)).unwrap_or_default();
    let owner = users.iter().find(|other| other.name == *user).map(|owner| owner.id);
    let in_devices = list_device_keys(engine).unwrap_or_default();
    let has_remains = in_devices.iter().any(|key| Some(key.owner) == owner);
    Ok(if has_remains { output.note(NOT_DESTROYED) } else { output })
}

/// Returns the id of a key. An id that can't be looked up is returned as it is, because some
/// operations apply to keys that the user can't see.
pub(super) fn resolve_id(engine: &UserClient, key: &KeyArgument) -> Result<KeyId, CliError> {
    match (&key.selector, &key.fallback) {
        (KeySelector::Id(id), None) => Ok(*id),
        (KeySelector::Id(id), Some(_)) => Ok(engine.find(key).map_or(*id, |found| found.id)),
        _ => Ok(engine.find(key)?.id),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_periods_have_a_unit() {
        for (text, seconds) in
            [("0s", 0), ("1ms", 1), ("90s", 90), ("15m", 900), ("12h", 43_200), ("30d", 2_592_000)]
        {
            assert_eq!(text.parse(), Ok(GracePeriod { seconds }));
        }
        for bad in ["", "d", "30", "-1d", "1.5h", "5w", "999999999d", "1é"] {
            assert!(bad.parse::<GracePeriod>().is_err(), "{bad}");
        }
    }
}
