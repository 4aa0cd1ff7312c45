//! Decides which etcd cluster the configured endpoints belong to.
//!
//! A member that was rebuilt, or that kept the data directory from the distribution package's first
//! start, forms a separate etcd cluster. Machines that used it would no longer see the others.

use std::time::Duration;

use prost::Message;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::channel::{CallError, Channel, Rpc};
use super::messages::{RangeRequest, RangeResponse};

/// How long to wait for the other members after one has returned the cluster's head.
const GRACE_PERIOD: Duration = Duration::from_millis(200);

/// The grace period after a response without the head.
const LONG_GRACE_PERIOD: Duration = Duration::from_millis(600);

/// The answer of one endpoint.
pub(super) struct Probe {
    pub(super) endpoint: String,
    pub(super) result: Result<Member, CallError>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Member {
    pub(super) cluster_id: u64,
    has_head: bool,
}

/// Reads the key `head` from every endpoint. With `wait_for_all`, also waits for slow endpoints.
pub(super) async fn probe(
    channel: &Channel,
    head: &str,
    time_limit: Duration,
    wait_for_all: bool,
) -> Vec<Probe> {
    let mut tasks = JoinSet::new();
    let mut probes = Vec::new();
    for (index, (endpoint, channel)) in channel.endpoint_channels().enumerate() {
        let result = Err(CallError::Unanswered(format!("{endpoint}: no answer")));
        probes.push(Probe { endpoint, result });
        let range = RangeRequest::from_key(head).encode_to_vec();
        tasks.spawn(async move {
            let result = channel.call(Rpc::Range, &range, time_limit).await.and_then(|response| {
                let range = RangeResponse::decode(response)?;
                Ok(Member {
                    cluster_id: range.header.cluster_id,
                    has_head: range.value().is_some(),
                })
            });
            (index, result)
        });
    }
    let mut limit = Duration::MAX;
    while let Ok(Some(Ok((index, result)))) = timeout(limit, tasks.join_next()).await {
        if let (false, Ok(member)) = (wait_for_all, &result) {
            limit = limit.min(if member.has_head { GRACE_PERIOD } else { LONG_GRACE_PERIOD });
        }
        probes[index].result = result;
    }
    probes
}

/// Returns the id of the etcd cluster to use. `pinned` is the one in use so far, or 0.
pub(super) fn choose(probes: &[Probe], pinned: u64) -> Result<u64, String> {
    let members: Vec<Member> =
        probes.iter().filter_map(|probe| probe.result.clone().ok()).collect();
    let any_has_head = members.iter().any(|member| member.has_head);
    let candidates = members.iter().filter(|member| member.has_head == any_has_head);
    let mut ids: Vec<_> = candidates.map(|member| member.cluster_id).collect();
    ids.sort_unstable();
    ids.dedup();
    match ids[..] {
        [] => Err(describe(probes)),
        _ if any_has_head && ids.contains(&pinned) => Ok(pinned),
        // An empty etcd cluster replaces the pinned one only if most endpoints belong to it.
        [id] if any_has_head || [0, id].contains(&pinned) || 2 * members.len() > probes.len() => {
            Ok(id)
        }
        _ => Err(mismatch(probes)),
    }
}

/// Returns the error message for endpoints that belong to different etcd clusters.
pub(super) fn mismatch(probes: &[Probe]) -> String {
    format!(
        "the endpoints are not members of one etcd cluster ({}): remove the stray one from \
         endpoints, or add it to the others with etcdctl member add",
        describe(probes)
    )
}

fn describe(probes: &[Probe]) -> String {
    let line = |probe: &Probe| match &probe.result {
        Ok(Member { cluster_id, has_head }) => {
            let content = if *has_head { "with" } else { "without" };
            format!("{}: cluster id {cluster_id:x}, {content} the records", probe.endpoint)
        }
        Err(failure) => failure.to_string(),
    };
    probes.iter().map(line).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_with_the_records_is_chosen() {
        // The endpoints (cluster id or 0 for no response, has head), the pinned id, the choice.
        type Case = (&'static [(u64, bool)], u64, Option<u64>);
        const CASES: &[Case] = &[
            (&[(1, false), (2, true)], 0, Some(2)),
            (&[(1, false), (2, true)], 1, Some(2)),
            (&[(1, true), (2, true)], 2, Some(2)),
            (&[(1, true), (2, true)], 0, None),
            (&[(1, false), (2, false)], 1, None),
            (&[(1, false), (0, false)], 0, Some(1)),
            (&[(1, false), (0, false)], 2, None),
            (&[(1, false), (1, false), (0, false)], 2, Some(1)),
            (&[(0, false)], 2, None),
        ];
        for &(answers, pinned, expected) in CASES {
            let probe = |&(cluster_id, has_head): &(u64, bool)| Probe {
                endpoint: String::new(),
                result: match cluster_id {
                    0 => Err(CallError::Unanswered(String::new())),
                    _ => Ok(Member { cluster_id, has_head }),
                },
            };
            let probes: Vec<_> = answers.iter().map(probe).collect();
            assert_eq!(choose(&probes, pinned).ok(), expected, "{answers:?}, pinned {pinned}");
        }
    }
}
