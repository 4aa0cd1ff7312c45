//! Lets a listener keep its previous certificate until its new one exists.
//!
//! Each record lists the users of its chain. A user stays listed while it waits for another
//! certificate, so the handover survives a restart, and all replicas agree on it.

use std::collections::{BTreeMap, BTreeSet};

use super::records::Record;
use crate::api::Name;
use crate::translate::{CertificateNeed, CertificateState, Objects};

/// Returns the state of a need that has no valid chain, if its users had another one before.
pub(super) fn interim_state(
    need: &CertificateNeed,
    users: &BTreeSet<String>,
    state: &CertificateState,
    records: &BTreeMap<String, Record>,
    now: i64,
) -> Option<CertificateState> {
    // All users get the same chain, and no tenant may get that of another.
    let namespace = gateway_of(users.first()?).namespace;
    if users.iter().any(|user| gateway_of(user).namespace != namespace) {
        return None;
    }
    let hosts = match need {
        CertificateNeed::Issuer { hosts, .. } => hosts.as_slice(),
        CertificateNeed::Acme { host, .. } => std::slice::from_ref(host),
        _ => &[],
    };
    let mut previous = records.values().filter(|record| !record.users.is_disjoint(users));
    let (record, chain) = previous.find_map(|record| {
        let chain = record.valid_chain(now)?;
        let is_useful = hosts.is_empty() || hosts.iter().any(|host| chain.overlaps(host));
        is_useful.then_some((record, chain))
    })?;
    let reason = match state {
        CertificateState::Interim { .. } => return None,
        CertificateState::Ready { note, .. } => note.as_deref().unwrap_or_default(),
        CertificateState::Pending(text) | CertificateState::Failed(text) => text,
    };
    Some(CertificateState::Interim {
        chain_pem: chain.pem.clone(),
        note: format!("the previous certificate is still in use; {reason}"),
        secret: record.secret(),
        is_invalid: matches!(state, CertificateState::Failed(_)),
    })
}

/// Whether a user is a listener whose TLS options ask for a certificate, even if they are invalid.
pub(super) fn requests_certificate(user: &str, objects: &Objects) -> bool {
    let gateway = objects.gateways.get(&gateway_of(user));
    gateway.iter().flat_map(|gateway| &gateway.spec.listeners).any(|listener| {
        user.split('/').nth(2) == Some(listener.name.as_str())
            && listener.tls.options.values().any(|value| value != "cluster")
    })
}

/// Returns the Gateway of a user.
pub(super) fn gateway_of(user: &str) -> Name {
    let mut parts = user.split('/');
    Name::new(parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_previous_chain_reaches_only_its_own_listener_and_names_while_it_is_valid() {
        let secret = Name::new("vault", "tls");
        let issued = rcgen::generate_simple_self_signed(["www.a.example".to_owned()]).unwrap();
        let mut record = Record::new(&CertificateNeed::Secret(secret.clone()));
        record.chain = Some(issued.cert.pem().try_into().unwrap());
        record.users.insert("a/edge/https".to_owned());
        let records = BTreeMap::from([("id".to_owned(), record)]);
        let interim = |host: &str, users: &[&str], now| {
            let need = CertificateNeed::Acme { namespace: "a".to_owned(), host: host.to_owned() };
            let users = users.iter().map(ToString::to_string).collect();
            interim_state(&need, &users, &CertificateState::Failed("no".to_owned()), &records, now)
        };

        let expected = Some(CertificateState::Interim {
            chain_pem: issued.cert.pem(),
            note: "the previous certificate is still in use; no".to_owned(),
            secret: Some(secret),
            is_invalid: true,
        });
        assert_eq!(interim("www.a.example", &["a/edge/https"], 0), expected);
        assert_eq!(interim("*.a.example", &["a/edge/https"], 0), expected);
        assert_eq!(interim("b.example", &["a/edge/https"], 0), None);
        assert_eq!(interim("www.a.example", &["a/edge/other"], 0), None);
        assert_eq!(interim("www.a.example", &["a/edge/https", "b/edge/https"], 0), None);
        assert_eq!(interim("www.a.example", &["a/edge/https"], i64::MAX), None);
    }
}
