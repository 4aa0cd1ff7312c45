//! Renewals of a site some of whose names fail.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, PublicKeyData, SubjectPublicKeyInfo};
use serde_json::json;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::dns::hook;
use super::fixture::{DAY, Fixture};
use super::mock_ca::{CaRequest, CaResponse, GoodCa};
use crate::acme::dns::mock;
use crate::acme::site::AcmeSite;
use crate::certs::chain::Chain;
use crate::config::{ChallengeKind, HostPattern, SiteAcmeSettings};

/// A site with the names `a`, `b` and `c`, whose CA validates each name by itself.
struct Site {
    fixture: Fixture,
    issuer: Arc<GoodCa>,
    ca: Arc<Mutex<Ca>>,
}

/// The behaviour and the records of the CA. Each name is a letter, which stands for `X.example`.
#[derive(Default)]
struct Ca {
    dead: &'static str,
    /// Orders with these names are refused, without a subproblem.
    paused: &'static str,
    blocked: &'static str,
    /// Orders with these names are refused at finalization, without a subproblem.
    forbidden_by_caa: &'static str,
    /// Orders with all three names are refused.
    has_reached_limit: bool,
    /// Orders with this name are refused, with a subproblem that identifies it.
    rejected: Option<char>,
    /// Whether a failed validation invalidates the order's other authorizations.
    gives_up: bool,
    fails_downloads: bool,
    /// The start and the end of the renewal window, in hours from now.
    window: Option<[i64; 2]>,
    /// The names of all orders, including refused ones.
    orders: Vec<String>,
    failed_validations: String,
    issued: usize,
    /// The results of the current order's validations.
    results: HashMap<char, bool>,
    certificate: Option<String>,
}

#[tokio::test]
async fn names_are_dropped_only_in_the_last_week_or_third() {
    for (lifetime, left, expected) in [
        (DAY * 90, DAY * 7 + DAY / 24, "abc"),
        (DAY * 90, DAY * 7 - DAY / 24, "ac"),
        (DAY * 6, DAY * 2 + DAY / 24, "abc"),
        (DAY * 6, DAY * 2 - DAY / 24, "ac"),
        (DAY * 90, Duration::ZERO, "ac"),
    ] {
        let mut site = Site::new("b").await;
        site.store("abc", lifetime, left);
        site.attempt().await;
        assert_eq!(site.names(), expected, "{left:?} of {lifetime:?}");
    }
}

#[tokio::test]
async fn names_are_dropped_at_once_if_the_ca_has_revoked_the_certificate() {
    for (days_left, window, expected) in [
        (80, [-2, -1], "ac"),
        (20, [-2, -1], "ac"),
        // The regular window, which has ended, and an early one that has not.
        (20, [-11 * 24, -9 * 24], "abc"),
        (80, [-9 * 24, 1], "abc"),
    ] {
        let mut site = Site::new("b").await;
        site.ca().window = Some(window);
        site.fixture = site.fixture.restarted().await;
        site.store("abc", DAY * 90, DAY * days_left);
        site.attempt().await;
        assert_eq!(site.names(), expected, "{days_left} days left, {window:?}");
    }
}

#[tokio::test]
async fn dead_names_cost_one_validation_per_attempt_and_return_one_by_one() {
    let mut site = Site::new("ab").await;
    assert_eq!(site.attempt().await, ["abc", "c"]);
    assert_eq!(site.names(), "c");
    let failure = site.fixture.progress.failure.clone().unwrap();
    assert!(failure.starts_with("renewed without a.example, b.example: the CA could"), "{failure}");
    assert!(site.fixture.progress.pause(SystemTime::now()) > Duration::from_secs(30));

    for failures in 2..=4 {
        site.fixture = site.fixture.restarted().await;
        assert_eq!(site.attempt().await, ["abc"]);
        assert_eq!(site.fixture.progress.failures, failures, "the backoff grows");
    }
    assert_eq!(site.ca().failed_validations, "ab".repeat(4));

    // The smaller certificate is renewed in its own last week.
    site.store("c", DAY * 90, DAY);
    assert_eq!(site.attempt().await, ["abc", "c"]);

    site.ca().dead = "a";
    assert_eq!(site.attempt().await, ["abc", "bc"]);
    site.ca().dead = "";
    assert_eq!(site.attempt().await, ["abc"]);
    assert_eq!(site.names(), "abc");
    assert_eq!(site.fixture.progress.failure, None);
}

#[tokio::test]
async fn a_name_is_not_dropped_early_for_the_sake_of_another() {
    let mut site = Site::new("b").await;
    site.store("ab", DAY * 90, DAY * 30);
    assert_eq!(site.attempt().await, ["abc"]);
    assert_eq!(site.names(), "ab");
}

#[tokio::test]
async fn no_further_order_is_placed_if_all_names_fail() {
    let mut site = Site::new("abc").await;
    assert_eq!(site.attempt().await, ["abc"]);
    assert_eq!(site.names(), "abc");
}

#[tokio::test]
async fn a_name_is_not_dropped_because_the_ca_has_given_up_the_order() {
    let mut site = Site::new("ac").await;
    site.ca().gives_up = true;
    assert_eq!(site.attempt().await, ["abc", "bc", "b"]);
    assert_eq!(site.names(), "b");
}

#[tokio::test]
async fn a_name_that_the_ca_refuses_to_accept_is_dropped() {
    let mut site = Site::new("").await;
    site.ca().rejected = Some('b');
    assert_eq!(site.attempt().await, ["abc", "ac"]);

    site.ca().rejected = None;
    site.ca().paused = "b";
    assert_eq!(site.attempt().await, ["abc"]);
    site.store("ac", DAY * 90, DAY);
    assert_eq!(site.attempt().await, ["abc", "a", "b", "c", "ac"]);
    assert!(site.fixture.progress.pause(SystemTime::now()) > DAY / 2, "Retry-After applies");
}

#[tokio::test]
async fn the_other_names_are_rescued_whatever_form_the_refusal_has() {
    type Refusal = fn(&mut Ca);
    let refusals: [(Refusal, &str); 8] = [
        (|ca| ca.dead = "b", "ac"),
        (|ca| ca.rejected = Some('b'), "ac"),
        (|ca| ca.paused = "b", "ac"),
        (|ca| ca.blocked = "a", "bc"),
        (|ca| ca.forbidden_by_caa = "a", "bc"),
        (|ca| ca.forbidden_by_caa = "c", "ab"),
        (|ca| (ca.paused, ca.blocked) = ("b", "c"), "a"),
        (|ca| (ca.dead, ca.forbidden_by_caa) = ("b", "c"), "a"),
    ];
    for (index, (refuse, expected)) in refusals.into_iter().enumerate() {
        for is_new in [false, true] {
            let mut site = Site::new("").await;
            refuse(&mut site.ca());
            if is_new {
                fs::remove_file(site.file()).unwrap();
            }
            site.attempt().await;
            assert_eq!(site.names(), expected, "{index} {is_new}");
            site.attempt().await;
            assert_eq!(site.ca().issued, 1, "{index} {is_new}");
        }
    }
}

#[tokio::test]
async fn a_limit_for_the_same_names_drops_no_name() {
    let mut site = Site::new("").await;
    site.ca().has_reached_limit = true;
    assert_eq!(site.attempt().await, ["abc", "a", "b", "c"]);
    assert_eq!(site.ca().issued, 0);
    // The quick retries don't repeat the search.
    site.ca().blocked = "abc";
    for (failures, orders) in [(2, 1), (8, 1), (9, 4)] {
        site.fixture.progress.failures = failures;
        assert_eq!(site.attempt().await.len(), orders);
    }
}

#[tokio::test]
async fn a_dead_name_is_retried_rarely() {
    let mut site = Site::new("b").await;
    site.store("ac", DAY * 90, DAY * 80);
    site.fixture.progress.failures = 1000;
    assert_eq!(site.attempt().await, ["abc"]);
    assert!(site.fixture.progress.pause(SystemTime::now()) > DAY);

    // The other names don't wait that long for a new key.
    let Fixture { keys, client, site, progress, schedule, .. } = &mut site.fixture;
    assert!(client.next_order(site, progress, schedule).await.wait > DAY);
    keys.remove(&site.key_label(&client.settings).unwrap());
    assert!(client.next_order(site, progress, schedule).await.wait <= DAY / 4);
}

#[tokio::test]
async fn a_name_whose_zone_has_moved_is_dropped() {
    for is_sequential in [false, true] {
        let mut site = Site::new("").await;
        let directory = tempfile::tempdir().unwrap();
        let resolver = mock::start(|_, _| Vec::new()).await;
        let settings = &mut site.fixture.client.settings;
        settings.challenge = Some(ChallengeKind::Dns01);
        settings.dns_program = Some(hook(directory.path(), "[ $2 != _acme-challenge.a.example. ]"));
        settings.dns_resolvers = vec![resolver];
        settings.dns_check = false;
        settings.dns_sequential = is_sequential;
        assert_eq!(site.attempt().await, ["abc", "bc"]);
        assert_eq!(site.names(), "bc");
    }
}

#[tokio::test]
async fn a_smaller_order_is_resumed_after_a_restart() {
    let mut site = Site::new("b").await;
    site.ca().fails_downloads = true;
    assert_eq!(site.attempt().await, ["abc", "ac"]);
    assert_eq!(site.names(), "abc");
    site.ca().fails_downloads = false;
    site.fixture = site.fixture.restarted().await;
    assert!(site.attempt().await.is_empty());
    assert_eq!(site.names(), "ac");
    assert!(site.fixture.progress.failure.as_ref().unwrap().contains("without b.example"));
}

#[tokio::test]
async fn a_lost_key_ends_the_life_of_a_certificate() {
    let mut site = Site::new("b").await;
    site.store("abc", DAY * 90, DAY * 80);
    let Fixture { keys, client, site: acme_site, .. } = &site.fixture;
    keys.remove(&acme_site.key_label(&client.settings).unwrap());
    assert_eq!(site.attempt().await, ["abc", "ac"]);
}

impl Site {
    /// The site's certificate has one day left.
    async fn new(dead: &'static str) -> Self {
        let issuer = Arc::new(GoodCa::new());
        let ca = Arc::new(Mutex::new(Ca { dead, ..Ca::default() }));
        let respond = {
            let issuer = Arc::clone(&issuer);
            let ca = Arc::clone(&ca);
            move |_: &GoodCa, request: &CaRequest| ca.lock().unwrap().answer(&issuer, request)
        };
        let mut site = Self { fixture: Fixture::new(respond).await, issuer, ca };
        let hosts: Vec<HostPattern> = "abc".chars().map(|it| host(it).parse().unwrap()).collect();
        site.fixture.site =
            AcmeSite::new(&hosts, &SiteAcmeSettings::default(), &site.file()).unwrap();
        site.fixture = site.fixture.restarted().await;
        site.store("abc", DAY * 90, DAY);
        site
    }

    fn ca(&self) -> MutexGuard<'_, Ca> {
        self.ca.lock().unwrap()
    }

    fn file(&self) -> PathBuf {
        self.fixture.files.path().join("a.example.pem")
    }

    /// Replaces the site's certificate with another one for the same key.
    fn store(&self, names: &str, lifetime: Duration, left: Duration) {
        let key = SubjectPublicKeyInfo::from_der(Chain::load(&self.file()).unwrap().spki());
        fs::write(self.file(), issue(&self.issuer, &key.unwrap(), names, lifetime, left)).unwrap();
    }

    /// Returns the names of the site's certificate.
    fn names(&self) -> String {
        Chain::load(&self.file()).unwrap().names().iter().map(|name| &name[..1]).collect()
    }

    /// Makes an attempt, and returns the names of its orders.
    async fn attempt(&mut self) -> Vec<String> {
        let before = self.ca().orders.len();
        println!("{:#?}", self.fixture.attempt().await);
        self.ca().orders[before..].to_vec()
    }
}

impl Ca {
    fn answer(&mut self, issuer: &GoodCa, request: &CaRequest) -> Option<CaResponse> {
        let base = &request.base;
        let last = request.path.chars().last()?;
        let response = match &*request.path {
            "/directory" if self.window.is_some() => {
                let mut directory = GoodCa::directory(base);
                directory["renewalInfo"] = format!("{base}/renewal").into();
                CaResponse::json(&directory)
            }
            path if path.starts_with("/renewal/") => {
                let [start, end] = self.window?.map(|hours| {
                    let time = OffsetDateTime::now_utc() + time::Duration::hours(hours);
                    time.format(&Rfc3339).unwrap()
                });
                CaResponse::json(&json!({ "suggestedWindow": { "start": start, "end": end } }))
            }
            "/order" => self.new_order(request),
            "/order/1" => self.order(base),
            "/finalize" => {
                issuer.answer(request);
                let csr = issuer.csr();
                let names = self.orders.last()?;
                let expected = parameters(names).subject_alt_names;
                if csr.params.subject_alt_names != expected {
                    return Some(CaResponse::problem(400, "badCSR", "other names"));
                }
                if names.contains(|name| self.forbidden_by_caa.contains(name)) {
                    return Some(CaResponse::problem(403, "caa", "a CAA record prevents issuance"));
                }
                self.issued += 1;
                self.certificate = Some(issue(issuer, &csr.public_key, names, DAY * 90, DAY * 89));
                self.order(base)
            }
            "/certificate" if self.fails_downloads => CaResponse::new(503, ""),
            "/certificate" => CaResponse::new(200, self.certificate.clone()?),
            path if path.starts_with("/authorization/") => self.authorization(request, last),
            path if path.starts_with("/challenge/") => {
                let is_valid = !self.dead.contains(last);
                self.results.insert(last, is_valid);
                if !is_valid {
                    self.failed_validations.push(last);
                }
                CaResponse::json(&json!({}))
            }
            _ => return None,
        };
        Some(response)
    }

    fn new_order(&mut self, request: &CaRequest) -> CaResponse {
        let identifiers = request.payload["identifiers"].as_array().unwrap();
        let names: BTreeSet<_> =
            identifiers.iter().filter_map(|it| it["value"].as_str()?.chars().next()).collect();
        self.orders.push(names.iter().collect());
        self.results.clear();
        self.certificate = None;
        if self.blocked.contains(|name| names.contains(&name)) {
            return CaResponse::problem(400, "rejectedIdentifier", "blocked");
        }
        let is_limited = self.has_reached_limit && names.len() == 3;
        if is_limited || self.paused.contains(|name| names.contains(&name)) {
            return CaResponse::problem(429, "rateLimited", "paused").with("retry-after", "86400");
        }
        if let Some(name) = self.rejected.filter(|name| names.contains(name)) {
            let problem = json!({
                "type": "urn:ietf:params:acme:error:malformed",
                "subproblems": [{ "identifier": { "type": "dns", "value": host(name) } }],
            });
            return CaResponse::new(400, problem.to_string());
        }
        CaResponse::new(201, "{}").with("location", format!("{}/order/1", request.base))
    }

    fn has_failed(&self) -> bool {
        self.results.values().any(|is_valid| !is_valid)
    }

    fn order(&self, base: &str) -> CaResponse {
        let names = self.orders.last().unwrap();
        let status = if self.certificate.is_some() {
            "valid"
        } else if self.has_failed() {
            "invalid"
        } else if self.results.len() == names.len() {
            "ready"
        } else {
            "pending"
        };
        let urls: Vec<_> = names.chars().map(|it| format!("{base}/authorization/{it}")).collect();
        CaResponse::json(&json!({
            "status": status,
            "authorizations": urls,
            "finalize": format!("{base}/finalize"),
            "certificate": format!("{base}/certificate"),
        }))
    }

    fn authorization(&self, request: &CaRequest, name: char) -> CaResponse {
        let status = match self.results.get(&name) {
            Some(true) => "valid",
            None if !(self.gives_up && self.has_failed()) => "pending",
            Some(false) | None => "invalid",
        };
        let mut authorization = GoodCa::authorization(request, &host(name), status);
        for challenge in authorization["challenges"].as_array_mut().unwrap() {
            challenge["url"] = format!("{}/challenge/{name}", request.base).into();
        }
        CaResponse::json(&authorization)
    }
}

fn host(name: char) -> String {
    format!("{name}.example")
}

fn parameters(names: &str) -> CertificateParams {
    CertificateParams::new(names.chars().map(host).collect::<Vec<_>>()).unwrap()
}

fn issue(
    issuer: &GoodCa,
    key: &impl PublicKeyData,
    names: &str,
    lifetime: Duration,
    left: Duration,
) -> String {
    issuer.chain(key, |certificate| {
        certificate.subject_alt_names = parameters(names).subject_alt_names;
        certificate.not_after = OffsetDateTime::now_utc() + left;
        certificate.not_before = certificate.not_after - lifetime;
    })
}
