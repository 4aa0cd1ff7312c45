//! Reports a chain's problems, and adds advice about flaws that most clients tolerate.

use std::path::Path;

use time::OffsetDateTime;
use x509_parser::prelude::X509Certificate;

use super::{Rule, Section};
use crate::certs::chain::{Chain, is_issued_by_own_root, missing_intermediates, parse};
use crate::certs::health::{KeyState, is_issued_by, weak_signature};
use crate::finding::Kind;
use crate::signing::Side;
use crate::signing::engine_keys::algorithm::ml_dsa;

pub(super) fn inspect(
    side: Side,
    chain: &Chain,
    path: &Path,
    key: &KeyState,
    now: OffsetDateTime,
    report: &mut Section,
) {
    let issuers = chain.expiring_issuers().iter().filter_map(|issuer| issuer.chain_problem(now));
    let problems = chain.defects.problem(side, now).into_iter();
    problems
        .chain(chain.validity().problems(key, now))
        .chain(issuers)
        .for_each(|it| report.add(&it));
    let mut parsed: Vec<Numbered<'_>> = Vec::new();
    for (number, der) in (1..).zip(chain.certificates()) {
        let duplicate =
            chain.certificates().iter().take(number - 1).position(|before| before == der);
        match (parse(der), duplicate) {
            (_, Some(duplicate)) => report.warn(
                Rule::Advice,
                format!(
                    "certificate {number} is the same as certificate {}: remove the duplicate",
                    duplicate + 1
                ),
            ),
            (Ok(certificate), None) => parsed.push(Numbered { number, certificate }),
            // `Chain` has parsed them all.
            (Err(_), None) => {}
        }
    }
    let Some((leaf, issuers)) = parsed.split_first() else { return };
    check_leaf(&leaf.certificate, report);
    // The leaf and its issuer have a finding. Clients may not need the others.
    let upper = issuers.iter().filter(|it| !leaf.is_issued_by(it));
    for warning in upper.filter_map(|it| weak_signature(it.number, &it.certificate)) {
        report.warn(Rule::Advice, warning);
    }
    check_ml_dsa_issuers(&parsed, report);
    check_path(chain, leaf, issuers, path, now, report);
}

/// A certificate and its 1-based position in the file.
struct Numbered<'a> {
    number: usize,
    certificate: X509Certificate<'a>,
}

impl Numbered<'_> {
    fn is_issued_by(&self, issuer: &Self) -> bool {
        is_issued_by(&self.certificate, &issuer.certificate)
    }

    /// Returns an error message if the certificate is expired or not yet valid.
    fn validity_error(&self, now: OffsetDateTime) -> Option<String> {
        let validity = self.certificate.validity();
        let number = self.number;
        let from = validity.not_before.to_datetime();
        let until = validity.not_after.to_datetime();
        if now < from {
            Some(format!("certificate {number} is not valid before {}", from.date()))
        } else if now > until {
            Some(format!("certificate {number} expired on {}", until.date()))
        } else {
            None
        }
    }
}

fn check_ml_dsa_issuers(chain: &[Numbered<'_>], report: &mut Section) {
    let is_classical =
        |it: &&Numbered<'_>| ml_dsa(&it.certificate.signature_algorithm.algorithm).is_none();
    if chain.first().is_some_and(|leaf| has_ml_dsa_key(&leaf.certificate))
        && let Some(Numbered { number, .. }) = chain.iter().find(is_classical)
    {
        report.warn(Rule::Advice, format!(
            "the key is ML-DSA, but certificate {number} has a classical signature, so the chain \
             is not post-quantum: use CAs with ML-DSA keys"
        ));
    }
}

pub(super) fn has_ml_dsa_key(certificate: &X509Certificate<'_>) -> bool {
    ml_dsa(&certificate.public_key().algorithm.algorithm).is_some()
}

fn check_leaf(leaf: &X509Certificate<'_>, report: &mut Section) {
    if leaf.is_ca() {
        report.warn(
            Rule::Advice,
            "the first certificate is a CA certificate: the file should start with the leaf \
             certificate",
        );
    }
}

/// Warns of certificates that are missing, superfluous or out of order.
fn check_path(
    chain: &Chain,
    leaf: &Numbered<'_>,
    others: &[Numbered<'_>],
    file: &Path,
    now: OffsetDateTime,
    report: &mut Section,
) {
    let issuers: Vec<_> = others.iter().filter(|other| leaf.is_issued_by(other)).collect();
    let is_usable =
        issuers.is_empty() || issuers.iter().any(|issuer| issuer.validity_error(now).is_none());
    for other in others {
        let Some(problem) = other.validity_error(now) else { continue };
        let end = other.certificate.validity().not_after.timestamp();
        let is_finding = chain
            .expiring_issuers()
            .iter()
            .any(|it| it.expiry.expires_at() == end && it.problem(now).is_some());
        if !is_finding && (is_usable || !leaf.is_issued_by(other)) {
            report.warn(
                Rule::Advice,
                format!(
                    "{problem}: clients with another path to their CA are unaffected; remove it if \
                 the CA no longer includes it"
                ),
            );
        }
    }
    let in_order = |pair: &[&Numbered<'_>]| pair[0].is_issued_by(pair[1]);
    let all: Vec<_> = [leaf].into_iter().chain(others).collect();
    if !issuers.is_empty() && !all.windows(2).all(in_order) {
        report.warn(
            Rule::Advice,
            "the certificates are not in order (each must precede its issuer): some old clients \
             reject such a chain",
        );
    }
    if others.is_empty() || (issuers.is_empty() && !report.has_errors()) {
        match missing_intermediates(&leaf.certificate) {
            Some(_)
                if chain.defects.gap.is_some()
                    || is_issued_by_own_root(&leaf.certificate, file) => {}
            Some(warning) => report.warn(Kind::NoIntermediates, warning),
            None => report.warn(
                Rule::Advice,
                "the certificate is self-signed: clients reject it unless it is in their trust \
                 store",
            ),
        }
    } else if others.iter().any(|other| other.is_issued_by(other)) {
        report.warn(
            Rule::Advice,
            "the file contains a root certificate, which can be removed: clients use only \
             the roots in their own trust store",
        );
    }
}
