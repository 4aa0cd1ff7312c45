//! Lets a listener keep its last valid certificates until its new source has its own.
//!
//! Each record lists its users. A user stays listed while it waits for another certificate, so the
//! handover survives a restart, and all replicas agree on it.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::records::{Record, describe};
use super::reports::States;
use crate::api::Name;
use crate::translate::{
    CertificateNeed, CertificateState, CertificateStates, LastValid, Needs, Objects,
};

/// The progress of all users at one moment.
#[derive(Default)]
pub(super) struct Handover<'a> {
    /// Whether each user with a valid source still waits for it.
    is_waiting: BTreeMap<&'a str, bool>,
    /// The users whose source is `cluster`.
    in_cluster: BTreeSet<&'a str>,
    now: i64,
}

impl<'a> Handover<'a> {
    /// Also returns the states for the translation, from the sources' `own` ones.
    pub(super) fn new(
        needs: &'a Needs,
        mut own: States,
        records: &BTreeMap<String, Record>,
        now: i64,
    ) -> (Self, CertificateStates) {
        let mut states = CertificateStates { is_loaded: true, ..CertificateStates::default() };
        let mut records: Vec<_> = records.values().collect();
        records.sort_by_key(|record| record.unused_since.map(Reverse));
        for record in &records {
            let Some(last) = last_valid(record, now) else { continue };
            for user in &record.users {
                states.last_valid.entry(user.clone()).or_default().push(last.clone());
            }
        }
        let valid = records.iter().filter(|it| it.is_cluster() || it.valid_chain(now).is_some());
        let valid: BTreeMap<_, _> = valid.map(|it| (&it.certificate, &it.users)).collect();

        let mut handover = Self { now, ..Self::default() };
        for (need, users) in needs {
            let mut state = own.remove(need);
            let listed = valid.get(&describe(need));
            // An expired chain does not replace a valid one.
            if let (Some(CertificateState::Ready { note, .. }), None) = (&state, listed)
                && users.iter().all(|user| states.last_valid.contains_key(user))
            {
                state = Some(CertificateState::Pending(note.clone().unwrap_or_default()));
            }
            for user in users {
                let has_moved = matches!(state, Some(CertificateState::Ready { .. }))
                    && listed.is_some_and(|listed| listed.contains(user));
                *handover.is_waiting.entry(user).or_default() |= !has_moved;
                if matches!(need, CertificateNeed::Cluster { .. }) {
                    handover.in_cluster.insert(user);
                }
            }
            states.needs.extend(state.map(|state| (need.clone(), state)));
        }
        (handover, states)
    }

    /// Whether `user` keeps the certificate of `record`, even if it no longer refers to it.
    pub(super) fn keeps(
        &self,
        user: &str,
        record: &Record,
        objects: &Objects,
        controller_name: &str,
    ) -> bool {
        // A `cluster` listener continues to serve the sites that it had from `acme`.
        if record.is_acme() && self.in_cluster.contains(user) {
            return true;
        }
        let is_waiting = self.is_waiting.get(user).copied();
        is_waiting.unwrap_or_else(|| is_https_listener(user, objects, controller_name))
            && last_valid(record, self.now)
                .is_some_and(|it| objects.permits_secret(&gateway_of(user), it.secret.as_ref()))
    }
}

fn last_valid(record: &Record, now: i64) -> Option<LastValid> {
    let (chain_pem, names) = if record.is_cluster() {
        (None, vec!["*".to_owned()])
    } else if record.is_acme() && record.unused_since.is_some() {
        // The proxies still renew the site, although the record no longer follows it.
        (None, record.chain.as_ref()?.names.clone())
    } else {
        let chain = record.valid_chain(now)?;
        ((!record.is_acme()).then(|| chain.pem.clone()), chain.names.clone())
    };
    Some(LastValid { chain_pem, names, secret: record.secret() })
}

fn is_https_listener(user: &str, objects: &Objects, controller_name: &str) -> bool {
    let gateway = objects.gateways.get(&gateway_of(user)).filter(|gateway| {
        let class = objects.classes.get(&Name::new("", &gateway.spec.gateway_class_name));
        class.is_some_and(|class| class.spec.controller_name == controller_name)
    });
    gateway.iter().flat_map(|gateway| &gateway.spec.listeners).any(|listener| {
        user.split('/').nth(2) == Some(listener.name.as_str()) && listener.protocol == "HTTPS"
    })
}

/// Returns the Gateway of a user.
pub(super) fn gateway_of(user: &str) -> Name {
    let mut parts = user.split('/');
    Name::new(parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}
