//! Which replicas of a single machine have not applied a change.

use core::slice;
use std::time::Duration;

use keycore_client::blocking::Client;
use keycore_client::{Endpoint, Error, sockets_in};
use keycore_wire::{ClusterInfo, ClusterState, ClusterStatus};

use super::Pending;
use crate::connection::ask_all;

/// Time limit for one look at a replica.
const TIMEOUT: Duration = Duration::from_secs(2);

/// These engines, and those whose sockets are beside theirs.
pub(super) fn with_neighbours(mut endpoints: Vec<Endpoint>) -> Vec<Endpoint> {
    let beside = |endpoint: &Endpoint| match endpoint {
        Endpoint::Unix(path) => sockets_in(std::path::absolute(path).ok()?.parent()?).ok(),
        _ => None,
    };
    let found: Vec<_> = endpoints.iter().filter_map(beside).flatten().map(Endpoint::from).collect();
    for endpoint in found {
        if !endpoints.contains(&endpoint) {
            endpoints.push(endpoint);
        }
    }
    endpoints
}

/// Asks the engines that are `left`, and keeps those there that are not as far as `made`.
pub(super) fn pending(left: &mut Vec<Endpoint>, made: &ClusterStatus) -> Vec<Pending> {
    let answers = ask_all(left, |endpoint| {
        Client::connect(slice::from_ref(endpoint), TIMEOUT)?.call(&ClusterInfo)
    });
    let mut pending = Vec::new();
    for (endpoint, answer) in core::mem::take(left).into_iter().zip(answers) {
        let why = match answer {
            Ok(status) if status.revision >= made.revision => continue,
            Ok(status) if status.cluster != made.cluster => continue,
            // It reads the store before it serves anybody.
            Ok(status) if status.state == ClusterState::Sealed => continue,
            Err(error) if is_not_running(&error) => continue,
            Ok(status) => format!("it is at change {} of {}", status.revision, made.revision),
            Err(_) => "it does not answer".to_owned(),
        };
        pending.push(Pending { who: endpoint.to_string(), why, stops_in: None });
        left.push(endpoint);
    }
    pending
}

/// Only a socket shows that: a port may be refused by a firewall.
fn is_not_running(error: &Error) -> bool {
    let Error::NoEngine { engines } = error else { return false };
    engines.iter().all(|engine| {
        matches!(engine.endpoint, Endpoint::Unix(_))
            && ["Connection refused", "No such file"].iter().any(|it| engine.reason.contains(it))
    })
}
