//! Flaws of a certificate file that most clients tolerate. They are advice, not findings.

use std::path::Path;

use time::OffsetDateTime;
use x509_parser::prelude::X509Certificate;

use super::defects::{is_issued_by, weak_signature};
use crate::certs::chain::{Chain, is_issued_by_own_root, missing_intermediates, parse};
use crate::certs::trust_anchor::has_merkle_proof;
use crate::signing::engine_keys::algorithm::ml_dsa;

/// Returns the advice about a chain that was loaded from `file`. Blocks.
pub(crate) fn advice(chain: &Chain, file: &Path, now: OffsetDateTime) -> Vec<String> {
    let mut all = Vec::new();
    let mut parsed = Vec::new();
    for (number, der) in (1_usize..).zip(chain.certificates()) {
        match (1..number).zip(chain.certificates()).find(|(_, before)| *before == der) {
            Some((first, _)) => all.push(format!(
                "certificate {number} is the same as certificate {first}: remove the duplicate"
            )),
            None => parsed.extend(parse(der).ok().map(|it| (number, it))),
        }
    }
    let Some(((_, leaf), others)) = parsed.split_first() else { return all };
    // The rest is about signatures and roots, which a Merkle Tree Certificate does not have.
    if parsed.iter().any(|(_, it)| has_merkle_proof(it)) {
        return all;
    }
    if leaf.is_ca() {
        let text = "the first certificate is a CA certificate: the file should start with the leaf \
                    certificate";
        all.push(text.to_owned());
    }
    let classical =
        parsed.iter().find(|(_, it)| ml_dsa(&it.signature_algorithm.algorithm).is_none());
    if let Some((number, _)) = classical.filter(|_| has_ml_dsa_key(leaf)) {
        all.push(format!(
            "the key is ML-DSA, but certificate {number} has a classical signature, so the chain \
             is not post-quantum: use CAs with ML-DSA keys"
        ));
    }
    // The findings cover the leaf's issuer, and the dates of the certificates that clients need.
    let issuers = others.iter().filter(|(_, it)| is_issued_by(leaf, it)).count();
    let has_expiry = chain.expiring_issuers().iter().any(|it| it.problem(now).is_some());
    for (number, other) in others {
        let is_issuer = is_issued_by(leaf, other);
        all.extend(weak_signature(*number, other).filter(|_| !is_issuer));
        if !has_expiry && (!is_issuer || issuers > 1) && !other.validity().is_valid_at(now.into()) {
            all.push(format!(
                "certificate {number} is expired or not yet valid: clients with another path to \
                 their CA are unaffected; remove it if the CA no longer includes it"
            ));
        }
    }
    if issuers > 0 && !parsed.windows(2).all(|pair| is_issued_by(&pair[0].1, &pair[1].1)) {
        let text = "the certificates are not in order (each must precede its issuer): some old \
                    clients reject such a chain";
        all.push(text.to_owned());
    }
    let defects = &chain.defects;
    if issuers == 0 && defects.wrong_issuer.is_none() && !defects.is_leaf_misplaced {
        let text = "the certificate is self-signed: clients reject it unless it is in their trust \
                    store";
        match missing_intermediates(leaf) {
            Some(_) if defects.gap.is_some() || is_issued_by_own_root(leaf, file) => {}
            Some(cause) => {
                all.push(format!("{cause}: append the issuer's certificate, unless it is a root"));
            }
            None => all.push(text.to_owned()),
        }
    } else if others.iter().any(|(_, it)| is_issued_by(it, it)) {
        let text = "the file contains a root certificate, which can be removed: clients use only \
                    the roots in their own trust store";
        all.push(text.to_owned());
    }
    all
}

pub(crate) fn has_ml_dsa_key(certificate: &X509Certificate<'_>) -> bool {
    ml_dsa(&certificate.public_key().algorithm.algorithm).is_some()
}
