//! Creates the cluster's identity on the network: its certification request, and the certificate
//! that the operator's CA issues for it.

use keycore_wire::{
    CertificationRequest, ClusterCsr, ClusterStatus, MAX_CLUSTER_CERTIFICATES, Secret,
    SetClusterCertificate,
};

use crate::cluster::lifecycle;
use crate::crypto::private_key::PrivateKey;
use crate::denial::Denial;
use crate::options::Now;
use crate::policy::Permission;
use crate::state::Engine;
use crate::state::identity::{ALGORITHM, ClusterCertificate, IdentityKey, SCHEME};
use crate::store::records::SINGLETON_ID;
use crate::store::transaction::Transaction;

mod certificate;
mod request;

/// Maximum length of a request about the identity, in bytes: the certificates and their lengths.
pub(crate) const MAX_REQUEST: usize = MAX_CLUSTER_CERTIFICATES + 64;

/// Returns the certification request for the operator's CA. Generates the key if there is none yet.
pub(crate) fn request(
    engine: &Engine,
    permission: &Permission,
    args: &ClusterCsr,
) -> Result<CertificationRequest, Denial> {
    let names = request::checked_names(&args.names)?;
    engine.self_tests.check_rng_health()?;
    let key = engine.transact(|txn| {
        check_requester(engine, permission, txn)?;
        if let Some(found) = load_key(txn)? {
            return Ok(found);
        }
        let key = PrivateKey::generate(ALGORITHM)?;
        let stored = IdentityKey { pkcs8: Secret::from(key.to_pkcs8()?) };
        txn.put(SINGLETON_ID, None, &stored, Vec::new(), None)?;
        Ok(key)
    })?;
    let subject = engine.sealing_keys()?.cluster().to_string();
    let der = request::certification_request(&subject, &names, &key.spki()?, |info| {
        key.sign(SCHEME, info)
    })?;
    Ok(CertificationRequest { der })
}

/// Sets the certificate, after checking it: it must be for this key, from this CA, valid now, and
/// for TLS servers.
pub(crate) fn set_certificate(
    engine: &Engine,
    permission: &Permission,
    args: &SetClusterCertificate,
    now: Now,
) -> Result<ClusterStatus, Denial> {
    // Checked before anything is parsed, and again in the transaction.
    engine.transact(|txn| check_requester(engine, permission, txn))?;
    let valid = certificate::validate(&args.chain, &args.trust_anchor, now)?;
    engine.transact_as(permission, |txn| {
        check_requester(engine, permission, txn)?;
        let key = load_key(txn)?.map(|key| key.spki()).transpose()?;
        if key.is_none_or(|spki| spki != valid.spki) {
            return Err(certificate::key_mismatch());
        }
        let before = txn.load::<ClusterCertificate>(SINGLETON_ID)?.map(|found| found.version);
        let certificate = ClusterCertificate {
            chain: args.chain.clone(),
            trust_anchor: args.trust_anchor.clone(),
            status: valid.status.clone(),
        };
        txn.put(SINGLETON_ID, before, &certificate, Vec::new(), None)
    })?;
    lifecycle::status(engine, permission)
}

fn load_key(txn: &mut Transaction<'_>) -> Result<Option<PrivateKey>, Denial> {
    let Some(found) = txn.load::<IdentityKey>(SINGLETON_ID)? else { return Ok(None) };
    PrivateKey::load(ALGORITHM, found.content.pkcs8.expose()).map(Some)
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
