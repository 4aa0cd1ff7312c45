//! Creates the cluster's identity on the network: its certification request, and the certificate
//! that the operator's CA issues for it.

use keycore_store::RecordId;
use keycore_wire::{
    CertificationRequest, ClusterCsr, ClusterStatus, KeyAlgorithm, MAX_CLUSTER_CERTIFICATES,
    RefusalCode, Secret, SetClusterCertificate,
};

use crate::cluster::lifecycle;
use crate::crypto::private_key::PrivateKey;
use crate::denial::Denial;
use crate::options::Now;
use crate::policy::Permission;
use crate::state::Engine;
use crate::state::identity::{ClusterCertificate, IdentityKey, MAX_KEYS, scheme};
use crate::store::read::PlainRecord;
use crate::store::records::SINGLETON_ID;
use crate::store::transaction::Transaction;

mod certificate;
mod request;

/// Maximum length of a request about the identity, in bytes: the certificates and their lengths.
pub(crate) const MAX_REQUEST: usize = MAX_CLUSTER_CERTIFICATES + 64;

/// The fate of an identity from another trust anchor when a certificate is set.
#[derive(Clone, Copy)]
pub(crate) enum Previous {
    Keep,
    Drop,
}

/// Returns the certification request for the operator's CA. Generates a key unless the current or
/// the waiting one has `algorithm`. Without that, any key but one on P-256 will do.
pub(crate) fn request(
    engine: &Engine,
    permission: &Permission,
    args: &ClusterCsr,
    algorithm: Option<KeyAlgorithm>,
) -> Result<CertificationRequest, Denial> {
    let names = request::checked_names(&args.names)?;
    let unsupported = || Denial::malformed("the cluster's key must be ML-DSA-87, P-384 or P-256");
    let new_algorithm = algorithm.unwrap_or(KeyAlgorithm::MlDsa87);
    scheme(new_algorithm).ok_or_else(unsupported)?;
    engine.self_tests.check_rng_health()?;
    let key = engine.transact(|txn| {
        check_requester(engine, permission, txn)?;
        let current = txn.scan::<ClusterCertificate>(None, None, MAX_KEYS)?.pop().map(|it| it.id);
        let waiting = current.map_or(SINGLETON_ID, next_id);
        for id in current.into_iter().chain([waiting]) {
            let Some(found) = txn.load::<IdentityKey>(id)? else { continue };
            let key = found.content.load()?;
            let is_suitable = match algorithm {
                Some(algorithm) => key.algorithm() == algorithm,
                None => key.algorithm() != KeyAlgorithm::P256,
            };
            if is_suitable {
                return Ok(key);
            }
        }
        let key = PrivateKey::generate(new_algorithm)?;
        let before = txn.load::<IdentityKey>(waiting)?.map(|found| found.version);
        let stored = IdentityKey { pkcs8: Secret::from(key.to_pkcs8()?) };
        txn.put(waiting, before, &stored, Vec::new(), None)?;
        Ok(key)
    })?;
    let scheme = scheme(key.algorithm()).ok_or_else(unsupported)?;
    let subject = engine.sealing_keys()?.cluster().to_string();
    let der = request::certification_request(&subject, &names, &key.spki()?, scheme, |info| {
        key.sign(scheme, info)
    })?;
    Ok(CertificationRequest { der })
}

/// Sets the certificate, after checking it: it must be for one of the cluster's keys, from this CA,
/// valid now, and for TLS servers.
pub(crate) fn set_certificate(
    engine: &Engine,
    permission: &Permission,
    args: &SetClusterCertificate,
    previous: Previous,
    now: Now,
) -> Result<ClusterStatus, Denial> {
    // Checked before anything is parsed, and again in the transaction.
    engine.transact(|txn| check_requester(engine, permission, txn))?;
    let valid = certificate::validate(&args.chain, &args.trust_anchor, now)?;
    let certificate = ClusterCertificate {
        chain: args.chain.clone(),
        trust_anchor: args.trust_anchor.clone(),
        status: valid.status,
    };
    engine.transact_as(permission, |txn| {
        check_requester(engine, permission, txn)?;
        install(txn, &certificate, &valid.spki, previous)
    })?;
    lifecycle::status(engine, permission)
}

/// Makes `certificate` the current one, and deletes the keys and certificates that are not kept.
fn install(
    txn: &mut Transaction<'_>,
    certificate: &ClusterCertificate,
    spki: &[u8],
    previous: Previous,
) -> Result<(), Denial> {
    let keys = txn.scan::<IdentityKey>(None, None, MAX_KEYS)?;
    let certificates = txn.scan::<ClusterCertificate>(None, None, MAX_KEYS)?;
    let mut matching = None;
    for key in &keys {
        if key.content.load()?.spki()? == spki {
            matching = Some(key);
        }
    }
    let key = matching.ok_or_else(certificate::key_mismatch)?;
    let kept = match previous {
        Previous::Keep => identity_to_keep(&certificates, &certificate.trust_anchor)?,
        Previous::Drop => None,
    };
    // If both identities share a key, the current one needs a copy with a higher id.
    let id = match kept {
        Some(kept) if kept.0 >= key.id.0 => next_id(kept),
        _ => key.id,
    };
    if id != key.id {
        let before = keys.iter().find(|it| it.id == id).map(|it| it.version);
        txn.put(id, before, &key.content, Vec::new(), None)?;
    }
    let is_obsolete = |record: RecordId| record != id && Some(record) != kept;
    for old in keys.iter().filter(|it| is_obsolete(it.id)) {
        txn.delete::<IdentityKey>(old.id, old.version);
    }
    for old in certificates.iter().filter(|it| is_obsolete(it.id)) {
        txn.delete::<ClusterCertificate>(old.id, old.version);
    }
    let before = certificates.iter().find(|it| it.id == id).map(|it| it.version);
    txn.put(id, before, certificate, Vec::new(), None)
}

/// Returns the identity that stays beside a new one from `anchor`.
fn identity_to_keep(
    certificates: &[PlainRecord<ClusterCertificate>],
    anchor: &[u8],
) -> Result<Option<RecordId>, Denial> {
    let Some((current, older)) = certificates.split_last() else { return Ok(None) };
    let previous = older.last().map(|it| it.id);
    if certificate::is_same_ca(&current.content.trust_anchor, anchor)? {
        return Ok(previous);
    }
    if previous.is_some() {
        let detail = "the cluster already has two trust anchors, so --keep-previous accepts only \
                      a certificate from the newer one";
        return Err(Denial::new(RefusalCode::InvalidCertificate, detail));
    }
    Ok(Some(current.id))
}

fn next_id(id: RecordId) -> RecordId {
    RecordId((u128::from_be_bytes(id.0) + 1).to_be_bytes())
}

/// Checks that the requester is an admin, or the pre-officer of a cluster that has no users yet.
fn check_requester(
    engine: &Engine,
    permission: &Permission,
    txn: &mut Transaction<'_>,
) -> Result<(), Denial> {
    match permission.principal() {
        Some(_) => Ok(()),
        None => lifecycle::check_inactive(engine, txn)
            .map_err(|active| Denial::not_logged_in().because(active.refusal.detail)),
    }
}
