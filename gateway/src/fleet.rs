//! The documents for each Gateway's proxies, and the versions that those proxies serve.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use keycore_service::metrics::Page;
use serde::Deserialize;
use tokio::sync::{Notify, watch};

use crate::api::Name;

/// How long a ready proxy may take to load a version, or to reconnect after the controller's
/// restart, before its Gateway's status shows that.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the report of a proxy that is no endpoint is kept. It exceeds the time of a poll.
const REPORT_LIFETIME: Duration = Duration::from_mins(1);

/// Limit on a Gateway's reports from proxies that are no endpoints. Those still get documents.
const MAX_UNLISTED_PROXIES: usize = 256;

/// Length limit of a proxy's error in a status, in characters.
const MAX_ERROR_LEN: usize = 1000;

#[derive(Default)]
pub(crate) struct Fleet {
    groups: RefCell<BTreeMap<Name, Group>>,
    /// Signals that a [`summary`](Self::summary) may have changed.
    pub(crate) changed: Notify,
}

impl Fleet {
    /// Returns the documents that were last published for a Gateway.
    pub(crate) fn documents(&self, gateway: &Name) -> Option<Documents> {
        self.groups.borrow().get(gateway).map(|group| group.documents.borrow().clone())
    }

    /// Answers the polls of a Gateway's proxies, if a version has changed.
    pub(crate) fn publish(&self, gateway: &Name, documents: Documents, now: Instant) {
        let mut groups = self.groups.borrow_mut();
        let group = groups.entry(gateway.clone()).or_insert_with(|| Group {
            documents: watch::Sender::new(documents.clone()),
            proxies: BTreeMap::new(),
        });
        let old = group.documents.borrow().clone();
        for proxy in group.proxies.values_mut() {
            if proxy.state(&old.config.version) == State::Current {
                proxy.progress = now;
                proxy.last_current = now;
            }
        }
        if old.config.version != documents.config.version
            || old.has_ports != documents.has_ports
            || old.endpoints.version != documents.endpoints.version
        {
            group.documents.send_replace(documents);
        }
    }

    /// Forgets the Gateways for which `exists` is false, and ends their polls.
    pub(crate) fn retain(&self, exists: impl Fn(&Name) -> bool) {
        self.groups.borrow_mut().retain(|gateway, _| exists(gateway));
    }

    /// Sets the pods behind a Gateway's Service that are not terminating, and whether each is
    /// ready. Only these count, so a proxy that has exited doesn't remain outdated.
    pub(crate) fn set_pods(&self, gateway: &Name, pods: &BTreeMap<&str, bool>, now: Instant) {
        let mut groups = self.groups.borrow_mut();
        let Some(group) = groups.get_mut(gateway) else { return };
        for name in pods.keys() {
            group.proxies.entry((*name).to_owned()).or_insert_with(|| Proxy::new(now));
        }
        for (name, proxy) in &mut group.proxies {
            proxy.is_ready = pods.get(name.as_str()).copied();
        }
        self.changed.notify_one();
    }

    /// Gives the proxies time to report, because they have been polling the previous leader.
    pub(crate) fn expect_reports(&self, now: Instant) {
        for proxy in self.groups.borrow_mut().values_mut().flat_map(|it| it.proxies.values_mut()) {
            proxy.progress = now;
            proxy.last_current = now;
        }
    }

    /// Records a poll. Returns the documents, or `None` if the Gateway is unknown.
    pub(crate) fn report(&self, poll: &Poll, now: Instant) -> Option<watch::Receiver<Documents>> {
        let (namespace, name) = poll.id.split_once('/')?;
        let mut groups = self.groups.borrow_mut();
        let Group { documents, proxies } = groups.get_mut(&Name::new(namespace, name))?;
        proxies.retain(|_, proxy| proxy.is_ready.is_some() || now < proxy.seen + REPORT_LIFETIME);
        if proxies.values().filter(|proxy| proxy.is_ready.is_none()).count() < MAX_UNLISTED_PROXIES
        {
            proxies.entry(poll.proxy.clone()).or_insert_with(|| Proxy::new(now));
        }
        if let Some(proxy) = proxies.get_mut(&poll.proxy) {
            let error: Option<String> =
                poll.error.as_ref().map(|text| text.chars().take(MAX_ERROR_LEN).collect());
            let rejected = poll.config.clone().zip(error);
            if let Some((_, error)) = rejected.as_ref().filter(|_| rejected != proxy.rejected) {
                let Poll { id: gateway, proxy, .. } = poll;
                tracing::warn!(gateway, proxy, error, "a proxy rejected its configuration");
            }
            if proxy.serving != poll.serving {
                proxy.progress = now;
            }
            proxy.serving.clone_from(&poll.serving);
            proxy.rejected = rejected;
            proxy.seen = now;
            self.changed.notify_one();
        }
        Some(documents.subscribe())
    }

    pub(crate) fn summary(&self, gateway: &Name, now: Instant) -> Summary {
        let mut summary = Summary::default();
        let groups = self.groups.borrow();
        let Some(group) = groups.get(gateway) else { return summary };
        let documents = group.documents.borrow();
        for (name, proxy) in group.proxies.iter().filter(|(_, proxy)| proxy.is_ready.is_some()) {
            let state = proxy.state(&documents.config.version);
            if let (State::Rejected, Some((_, error))) = (state, &proxy.rejected) {
                let message = || format!("proxy {name} rejected the configuration: {error}");
                summary.error.get_or_insert_with(message);
            }
            if proxy.is_ready == Some(true) {
                let is_loading =
                    state == State::Outdated && now < proxy.progress + ACKNOWLEDGE_TIMEOUT;
                if is_loading && now >= proxy.last_current + ACKNOWLEDGE_TIMEOUT {
                    // It keeps loading versions, but the routes never stop changing. Waiting for it
                    // to catch up would postpone the status indefinitely.
                    summary.serving.insert(documents.config.version.clone());
                } else {
                    // A proxy that has never polled serves an unknown version.
                    summary.serving.insert(proxy.serving.clone().unwrap_or_default());
                    summary.is_loading |= is_loading;
                }
            }
        }
        summary
    }

    pub(crate) fn write(&self, page: &mut Page) {
        let help = "Ready proxies by their configuration, and any proxies that rejected it.";
        let mut family = page.gauge("hsm_gateway_proxies", help);
        let now = Instant::now();
        for (gateway, group) in self.groups.borrow().iter() {
            let documents = group.documents.borrow();
            if !documents.has_ports {
                continue;
            }
            let mut counts = [("current", 0), ("outdated", 0), ("rejected", 0)];
            for proxy in group.proxies.values() {
                // Frequent changes would otherwise make healthy proxies look outdated.
                let is_overdue = now >= proxy.progress + ACKNOWLEDGE_TIMEOUT;
                let index = match (proxy.is_ready, proxy.state(&documents.config.version)) {
                    (Some(_), State::Rejected) => 2,
                    (Some(true), State::Outdated) if is_overdue => 1,
                    (Some(true), _) => 0,
                    _ => continue,
                };
                counts[index].1 += 1;
            }
            for (state, count) in counts {
                family.series(&[("gateway", &gateway.to_string()), ("state", state)], count);
            }
        }
    }
}

#[derive(Clone)]
pub(crate) struct Documents {
    pub(crate) config: Rc<Document>,
    pub(crate) endpoints: Rc<Document>,
    /// Whether the Gateway has a valid listener. Otherwise it needs no proxies.
    pub(crate) has_ports: bool,
}

pub(crate) struct Document {
    pub(crate) version: String,
    /// The document as it is sent, including its version.
    pub(crate) json: String,
}

/// The body of a poll.
#[derive(Default, Deserialize)]
pub(crate) struct Poll {
    pub(crate) id: String,
    pub(crate) proxy: String,
    pub(crate) config: Option<String>,
    pub(crate) endpoints: Option<String>,
    pub(crate) serving: Option<String>,
    pub(crate) error: Option<String>,
}

/// The state of a Gateway's proxies.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Summary {
    /// The versions that its ready proxies serve.
    pub(crate) serving: BTreeSet<String>,
    pub(crate) error: Option<String>,
    /// Whether a proxy is about to acknowledge. A status written now would soon be wrong.
    pub(crate) is_loading: bool,
}

struct Group {
    documents: watch::Sender<Documents>,
    proxies: BTreeMap<String, Proxy>,
}

struct Proxy {
    /// `None` if the pod is terminating or no endpoint of the Service.
    is_ready: Option<bool>,
    serving: Option<String>,
    /// A version and its error.
    rejected: Option<(String, String)>,
    /// The last time that the proxy was up to date or loaded a version.
    progress: Instant,
    last_current: Instant,
    seen: Instant,
}

impl Proxy {
    fn new(now: Instant) -> Self {
        Self {
            is_ready: None,
            serving: None,
            rejected: None,
            progress: now,
            last_current: now,
            seen: now,
        }
    }

    fn state(&self, version: &str) -> State {
        if self.serving.as_deref() == Some(version) {
            State::Current
        } else if self.rejected.as_ref().is_some_and(|(rejected, _)| rejected == version) {
            State::Rejected
        } else {
            State::Outdated
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Current,
    Outdated,
    Rejected,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gateway() -> Name {
        Name::new("shop", "web")
    }

    fn publish(fleet: &Fleet, version: &str, now: Instant) {
        let config = Rc::new(Document { version: version.to_owned(), json: String::new() });
        fleet.publish(
            &gateway(),
            Documents { endpoints: Rc::clone(&config), config, has_ports: true },
            now,
        );
    }

    fn poll(proxy: &str, serving: &str) -> Poll {
        let serving = Some(serving.to_owned());
        Poll { id: "shop/web".to_owned(), proxy: proxy.to_owned(), serving, ..Poll::default() }
    }

    fn settled(version: &str) -> Summary {
        Summary { serving: [version.to_owned()].into(), ..Summary::default() }
    }

    #[test]
    fn a_restart_or_a_new_version_holds_the_status_for_a_limited_time() {
        let fleet = Fleet::default();
        let start = Instant::now();
        publish(&fleet, "1", start);
        fleet.set_pods(&gateway(), &[("a", true)].into(), start);
        assert!(fleet.summary(&gateway(), start).is_loading);
        fleet.report(&poll("a", "1"), start).unwrap();
        assert_eq!(fleet.summary(&gateway(), start), settled("1"));

        let later = start + 10 * ACKNOWLEDGE_TIMEOUT;
        publish(&fleet, "2", later);
        assert!(fleet.summary(&gateway(), later).is_loading);
        // Further versions don't hide a proxy that is stuck.
        publish(&fleet, "3", later + ACKNOWLEDGE_TIMEOUT);
        assert_eq!(fleet.summary(&gateway(), later + ACKNOWLEDGE_TIMEOUT), settled("1"));
    }

    #[test]
    fn continuous_changes_do_not_hold_the_status_indefinitely() {
        let fleet = Fleet::default();
        let start = Instant::now();
        publish(&fleet, "2", start);
        fleet.set_pods(&gateway(), &[("a", true)].into(), start);
        fleet.report(&poll("a", "1"), start).unwrap();
        let later = start + ACKNOWLEDGE_TIMEOUT;
        publish(&fleet, "3", later);
        fleet.report(&poll("a", "2"), later).unwrap();
        assert_eq!(fleet.summary(&gateway(), later), settled("3"));
    }

    #[test]
    fn only_ready_pods_count_but_any_pod_can_reject() {
        let fleet = Fleet::default();
        let now = Instant::now();
        publish(&fleet, "2", now);
        fleet.report(&poll("terminating", "1"), now).unwrap();
        fleet.report(&poll("ready", "2"), now).unwrap();
        fleet.set_pods(&gateway(), &[("ready", true), ("starting", false)].into(), now);
        assert_eq!(fleet.summary(&gateway(), now), settled("2"));

        let mut rejection = poll("starting", "1");
        rejection.config = Some("2".to_owned());
        rejection.error = Some("no such key".to_owned());
        fleet.report(&rejection, now).unwrap();
        assert!(fleet.summary(&gateway(), now).error.unwrap().ends_with("no such key"));
        publish(&fleet, "3", now);
        assert_eq!(fleet.summary(&gateway(), now).error, None);
    }
}
