//! Checks whether the engines have a key, and when it will be deleted. These functions block, so
//! they must not be called on a worker thread.

use std::collections::HashMap;

use keycore_client::Error;
use keycore_wire::{
    Attributes, FindKey, KeyInfo, KeySelector, ListKeys, MAX_PAGE, RefusalCode, SignatureScheme,
    SpkiSha256, TlsSign, UnixMillis,
};
use rustls::pki_types::SubjectPublicKeyInfoDer;
use time::OffsetDateTime;

use super::engines::Engines;
use super::{algorithm, truncate_site};
use crate::signing::keys::{KeyFate, spki_sha256};
use crate::signing::proof::{certificate_verify, verify};
use crate::signing::{ProofError, Side};

/// The number of keys for which listing one page is cheaper than separate lookups, each of which
/// adds an audit record.
const LOOKUPS_PER_PAGE: usize = 8;

/// Requests a signature over a message like that of a TLS 1.3 handshake, and verifies the
/// signature.
pub(super) fn prove(
    engines: &Engines,
    side: Side,
    spki: &SubjectPublicKeyInfoDer<'_>,
    site: &str,
) -> Result<(), ProofError> {
    let scheme = test_scheme(spki)?;
    let message = certificate_verify(side)?;
    let request =
        TlsSign { key: spki_sha256(spki), scheme, site: truncate_site(site), message: &message };
    let signature = engines
        .sign_proof(&request)
        .map_err(|error| ProofError::from_client_error(side, &error))?;
    verify(spki, scheme, &message, &signature.bytes)
}

/// Returns the scheme of a key's test signatures.
pub(super) fn test_scheme(
    spki: &SubjectPublicKeyInfoDer<'_>,
) -> Result<SignatureScheme, ProofError> {
    let unusable = |error: &dyn std::fmt::Display| ProofError::Refused(error.to_string().into());
    let algorithm = algorithm::from_spki(spki).map_err(|error| unusable(&error))?;
    algorithm.schemes().first().copied().ok_or_else(|| unusable(&"it has no signature scheme"))
}

/// Describes each of these keys, or its absence. Empty if no engine was reachable.
pub(super) fn look_up<T: Clone>(
    engines: &Engines,
    keys: &[SpkiSha256],
    describe: fn(Option<&KeyInfo>) -> T,
) -> Vec<T> {
    let look_up_all = || -> Result<Vec<T>, Error> {
        let listed = list(engines, keys.len().div_ceil(LOOKUPS_PER_PAGE) - 1, describe)?;
        // The list has only keys that this user owns, not those that others share with it.
        keys.iter()
            .map(|key| match listed.get(key) {
                Some(known) => Ok(known.clone()),
                None => Ok(describe(find(engines, *key)?.as_ref())),
            })
            .collect()
    };
    if keys.is_empty() {
        return Vec::new();
    }
    look_up_all().unwrap_or_default()
}

/// Lists the user's keys, up to this many pages.
fn list<T>(
    engines: &Engines,
    pages: usize,
    describe: fn(Option<&KeyInfo>) -> T,
) -> Result<HashMap<SpkiSha256, T>, Error> {
    let mut listed = HashMap::new();
    let mut after = None;
    for _ in 0..pages {
        let page = engines.call_blocking(&ListKeys { after, limit: MAX_PAGE })?;
        listed.extend(
            page.keys.iter().filter_map(|key| Some((key.spki_sha256?, describe(Some(key))))),
        );
        after = page.keys.last().map(|key| key.id);
        if !page.more {
            break;
        }
    }
    Ok(listed)
}

fn find(engines: &Engines, key: SpkiSha256) -> Result<Option<KeyInfo>, Error> {
    match engines.call_blocking(&FindKey { key: KeySelector::SpkiSha256(key) }) {
        Ok(found) => Ok(Some(found)),
        Err(Error::Refused(refusal)) if refusal.code == RefusalCode::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

pub(super) fn fate(key: Option<&KeyInfo>) -> KeyFate {
    // A disabled key is listed without usages. The next proof reports why it can't sign.
    let Some(key) = key.filter(|key| key.attributes.has_any(Attributes::USAGES)) else {
        return KeyFate::Gone;
    };
    let to_datetime = |UnixMillis(millis)| {
        OffsetDateTime::from_unix_timestamp_nanos(i128::from(millis) * 1_000_000).ok()
    };
    KeyFate::Kept { retired_until: key.retired_until.and_then(to_datetime) }
}
