//! Finds the key that a site's next certificate is ordered for.

use std::time::Duration;

use hsm_certs::{DEFAULT_KEY_ALGORITHM, FALLBACK_KEY_ALGORITHM};
use keycore_wire::{Attribute, KeyAlgorithm, KeyInfo, KeyLabel, PublicKeyReply};

use super::error::AcmeError;
use super::{fingerprint, renewal};
use crate::certs::chain::Chain;
use crate::config::{AcmeKeyAlgorithm, AcmeSettings};
use crate::signing::CertificateKeys;
use crate::signing::engine_keys::algorithm::from_spki;

/// How long a rotated key is kept beyond one certificate lifetime. Other proxies may have obtained
/// a certificate for it just before the rotation.
const GRACE_MARGIN: Duration = Duration::from_secs(24 * 3600);

/// How far the grace periods of renewals may differ. CAs vary lifetimes slightly, and a device
/// takes time to generate the successor.
const GRACE_TOLERANCE: Duration = Duration::from_secs(2 * 3600);

/// The state of the key of a site's current certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CertifiedKeyState {
    /// It may serve until the regular renewal.
    Usable,
    /// The operator has rotated it.
    Replaced,
    /// It is missing, or may exist outside the engines.
    Unconfined,
}

/// The result of a search for a site's key.
pub(super) struct SiteKey {
    pub(super) label: KeyLabel,
    pub(super) algorithm: KeyAlgorithm,
    /// The key with that label, if it exists.
    pub(super) existing: Option<PublicKeyReply>,
    /// A warning about each key that was skipped.
    pub(super) warnings: Vec<String>,
}

/// The keys that a site's next certificate may be ordered for.
pub(super) struct KeyChoice {
    pub(super) preferred: SiteKey,
    /// The key to use if the preferred one does not exist, and can't be generated.
    pub(super) fallback: Option<SiteKey>,
}

impl SiteKey {
    pub(super) fn is_in_device(&self) -> bool {
        self.existing.as_ref().is_some_and(|key| key.info.is_confined_to_device())
    }
}

/// Returns the type of a new site's key.
pub(super) fn new_algorithm(settings: &AcmeSettings) -> KeyAlgorithm {
    settings.key_type.map_or(DEFAULT_KEY_ALGORITHM, AcmeKeyAlgorithm::algorithm)
}

/// Whether `key-type` lets `chain` serve until its regular renewal.
pub(super) fn has_accepted_type(settings: &AcmeSettings, chain: &Chain) -> bool {
    let Ok(algorithm) = from_spki(chain.spki()) else { return false };
    match settings.key_type {
        Some(key_type) => algorithm == key_type.algorithm(),
        None => algorithm == DEFAULT_KEY_ALGORITHM || algorithm == FALLBACK_KEY_ALGORITHM,
    }
}

/// Chooses the key for the next certificate of the site `name`, which now has `current`. Changes
/// nothing. Blocks.
///
/// Without `key-type`, a site moves from P-256 to P-384, unless `renew-key` is off or the key would
/// leave its device.
pub(super) fn choose(
    keys: &dyn CertificateKeys,
    name: &str,
    settings: &AcmeSettings,
    current: Option<&Chain>,
) -> Result<KeyChoice, AcmeError> {
    let only = |preferred| Ok(KeyChoice { preferred, fallback: None });
    let new = find(keys, name, new_algorithm(settings), settings)?;
    let certified = current.and_then(|chain| from_spki(chain.spki()).ok());
    let has_moved = certified == Some(DEFAULT_KEY_ALGORITHM) && new.existing.is_some();
    if settings.key_type.is_some() || has_moved {
        return only(new);
    }
    let old = find(keys, name, FALLBACK_KEY_ALGORITHM, settings)?;
    if old.existing.is_some() {
        let is_in_use = match certified {
            Some(FALLBACK_KEY_ALGORITHM) => true,
            Some(DEFAULT_KEY_ALGORITHM) => false,
            _ => new.existing.is_none(),
        };
        let would_leave_device =
            old.is_in_device() && new.existing.is_some() && !new.is_in_device();
        if (is_in_use && !settings.renew_key) || would_leave_device {
            return only(old);
        }
    }
    Ok(KeyChoice { preferred: new, fallback: Some(old) })
}

/// Returns the grace period of a key that a renewal rotates, for certificates of this lifetime.
pub(super) fn renewal_grace(lifetime: Duration) -> Duration {
    lifetime + GRACE_MARGIN
}

/// Examines the key of `chain`, which is the certificate of the site `name`. Blocks.
///
/// The renewal of another proxy also rotates the key. That is recognized by its grace period, and
/// is no reason to renew: all proxies would otherwise order together at every renewal.
pub(super) fn certified_key_state(
    keys: &dyn CertificateKeys,
    name: &str,
    settings: &AcmeSettings,
    chain: &Chain,
) -> Result<CertifiedKeyState, AcmeError> {
    let Some(key) = keys.find_by_public_key(chain.spki_sha256())?.filter(KeyInfo::is_confined)
    else {
        return Ok(CertifiedKeyState::Unconfined);
    };
    let Some(retired_until) = key.retired_until else { return Ok(CertifiedKeyState::Usable) };
    let newest = find(keys, name, key.algorithm, settings)?;
    if let Some(successor) = newest.existing
        && successor.info.predecessor == Some(key.id)
    {
        let grace = retired_until.0.saturating_sub(successor.info.created_at.0);
        let usual = renewal_grace(renewal::lifetime(chain));
        if Duration::from_millis(grace).abs_diff(usual) <= GRACE_TOLERANCE {
            return Ok(CertifiedKeyState::Usable);
        }
    }
    Ok(CertifiedKeyState::Replaced)
}

/// Returns the usual label of the newest key of this kind of the site `name`.
pub(super) fn label(name: &str, kind: KeyAlgorithm) -> Result<KeyLabel, AcmeError> {
    let label = format!("hsm-proxy-acme-{name}-{kind}");
    if let Ok(label) = label.parse() {
        return Ok(label);
    }
    let short = fingerprint(name.as_bytes());
    format!("hsm-proxy-acme-{short}-{kind}").parse().map_err(|_| AcmeError::WrongKey(label))
}

/// Searches for the newest key of this type of the site `name`. Blocks.
///
/// An intruder can occupy the usual label with a key that can be neither renamed nor deleted. If
/// such a key is unusable, the search continues with a label that is derived from its id, so all
/// proxies arrive at the same one.
pub(super) fn find(
    keys: &dyn CertificateKeys,
    name: &str,
    algorithm: KeyAlgorithm,
    settings: &AcmeSettings,
) -> Result<SiteKey, AcmeError> {
    let mut label = label(name, algorithm)?;
    let mut warnings = Vec::new();
    let must_skip = |key: &KeyInfo| {
        !key.attributes.has(Attribute::Modifiable)
            && !key.attributes.has(Attribute::Destroyable)
            && (settings.renew_key || !key.is_confined() || !is_tls_server_key(key, algorithm))
    };
    // The labels can't form a cycle: each key has one, and the initial one contains no key id.
    loop {
        match keys.find(&label)? {
            Some(key) if must_skip(&key.info) => {
                warnings.push(format!(
                    "skipping the unusable key {label}, which can't be renamed or deleted"
                ));
                let next = format!("hsm-proxy-acme-after-{}", key.info.id);
                label = next.parse().map_err(|_| AcmeError::WrongKey(next))?;
            }
            existing => return Ok(SiteKey { label, algorithm, existing, warnings }),
        }
    }
}

/// Whether `key` is an enabled TLS server key of this algorithm.
pub(super) fn is_tls_server_key(key: &KeyInfo, algorithm: KeyAlgorithm) -> bool {
    key.algorithm == algorithm && key.attributes.has(Attribute::TlsServer)
}
