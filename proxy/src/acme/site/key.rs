//! Generates or rotates the key for a site's order.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keycore_client::Error;
use keycore_wire::{Attribute, Attributes, KeyInfo, KeyTemplate, PublicKeyReply, RefusalCode};

use super::{AcmeClient, AcmeSite};
use crate::acme::error::{AcmeError, is_read_only};
use crate::acme::site_key::{self, KeyChoice, SiteKey};
use crate::acme::{on_blocking_thread, renewal};
use crate::signing::CertificateKeys;

/// The kind of attempt that needs a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    FirstAttempt,
    /// A new order after a failure.
    Retry,
    /// An earlier order continues. Another key would lose the certificate that it has requested.
    Resumption,
}

impl AcmeClient {
    /// Returns the key for the next certificate, which is the site's newest key. Rotates it first
    /// if key renewal is enabled and the current certificate already uses it.
    ///
    /// A key whose order failed is therefore reused, and all proxies choose the same key.
    pub(super) async fn site_key(
        &self,
        site: &AcmeSite,
        occasion: Occasion,
    ) -> Result<PublicKeyReply, AcmeError> {
        // A certificate that lacks a new host still shows which type of key the site has.
        let stored = site.stored_certificate().await;
        let mut rotatable = None;
        if let Some(chain) = &stored
            && site.is_covered_by(chain)
            && self.settings.renew_key
            && occasion != Occasion::Resumption
        {
            rotatable = Some((chain.spki().clone(), renewal::lifetime(chain)));
        }
        let keys = Arc::clone(&self.keys);
        let name = site.key_name.clone();
        let settings = self.settings_of(site);
        let choose = move || site_key::choose(&*keys, &name, &settings, stored.as_ref());
        let mut choice = on_blocking_thread(choose).await?;
        for warning in std::mem::take(&mut choice.preferred.warnings) {
            self.warn_once(warning).await;
        }
        let keys = Arc::clone(&self.keys);
        on_blocking_thread(move || {
            let (SiteKey { label, algorithm, .. }, key) = obtain(&*keys, choice, occasion)?;
            // Anyone with the user's credentials can create a key with this label.
            if !key.info.is_confined() {
                return Err(AcmeError::ImportedOrExtractableKey { label, id: key.info.id });
            }
            if !site_key::is_tls_server_key(&key.info, algorithm) {
                return Err(AcmeError::WrongKey(label.to_string()));
            }
            match rotatable {
                Some((spki, lifetime))
                    if spki.as_ref() == key.spki
                        && renewal::may_rotate_key(age(key.info.created_at.0), lifetime) =>
                {
                    match keys.rotate(key.info.id, site_key::renewal_grace(lifetime)) {
                        // A certificate for the old key is better than an expired one.
                        Err(refusal)
                            if prevents_only_rotation(&refusal, occasion)
                                || forbids_grace_period(&key.info, &refusal) =>
                        {
                            tracing::warn!(%label, %refusal, "renewing with the old key");
                            Ok(key)
                        }
                        rotated => Ok(rotated?),
                    }
                }
                _ => Ok(key),
            }
        })
        .await
    }
}

/// Returns the preferred key, which is generated if necessary, or else the fallback. Blocks.
fn obtain(
    keys: &dyn CertificateKeys,
    KeyChoice { preferred, fallback }: KeyChoice,
    occasion: Occasion,
) -> Result<(SiteKey, PublicKeyReply), Error> {
    let find_or_make = |key: &SiteKey| match &key.existing {
        Some(existing) => Ok(existing.clone()),
        None => {
            keys.make(key.algorithm, KeyTemplate::new(key.label.clone(), Attributes::TLS_SERVER))
        }
    };
    let Some(fallback) = fallback.filter(|_| preferred.existing.is_none()) else {
        return find_or_make(&preferred).map(|key| (preferred, key));
    };
    // The preferred key does not exist, so an earlier order was for the fallback.
    let is_order_for_fallback = occasion == Occasion::Resumption && fallback.existing.is_some();
    if !is_order_for_fallback {
        let reason = match find_or_make(&preferred) {
            // Only a rotation creates a key in the device of a user who is not bound to it.
            Ok(key) if fallback.is_in_device() && !key.info.is_confined_to_device() => {
                keys.delete(key.info.id)?;
                "a new key would leave the device, because the user is not bound to it".to_owned()
            }
            Ok(key) => return Ok((preferred, key)),
            Err(error) if hsm_certs::is_key_type_refused(&error) => error.to_string(),
            Err(error)
                if fallback.existing.is_some() && prevents_only_rotation(&error, occasion) =>
            {
                error.to_string()
            }
            Err(error) => return Err(error),
        };
        let label = &fallback.label;
        tracing::warn!(%label, %reason, "ordering for a P-256 key, which is no longer recommended");
    }
    find_or_make(&fallback).map(|key| (fallback, key))
}

/// Whether a failed rotation may leave the old key usable, and may fail again: the clock is wrong,
/// the shared store is missing, or a device is full, fails or can't generate a suitable key.
fn prevents_only_rotation(error: &Error, occasion: Occasion) -> bool {
    use RefusalCode::{ClockOff, InvalidKey, KeyNotSuitable, LimitReached, MechanismNotOffered};
    match error {
        // A short outage of the shared store should not cost the rotation.
        _ if is_read_only(error) => occasion != Occasion::FirstAttempt,
        Error::Refused(refusal) => {
            refusal.is_device_unavailable()
                || matches!(
                    refusal.code,
                    ClockOff | InvalidKey | KeyNotSuitable | LimitReached | MechanismNotOffered
                )
        }
        // A device that never finishes looks like an engine that does not answer.
        Error::DeadlineExceeded | Error::NoEngine { .. } => occasion != Occasion::FirstAttempt,
        _ => false,
    }
}

/// Whether the rotation was refused because of the key's attributes, as after `hsm key rotate
/// --keep`. The same code also means that another proxy has just rotated the key.
fn forbids_grace_period(key: &KeyInfo, error: &Error) -> bool {
    let is_rotatable =
        key.attributes.has(Attribute::Destroyable) && key.attributes.has(Attribute::Modifiable);
    !is_rotatable && matches!(error, Error::Refused(it) if it.code == RefusalCode::AttributeFixed)
}

/// Returns how long ago `created_at` was, which is in milliseconds of Unix time.
fn age(created_at: u64) -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(Duration::from_millis(created_at))
}
