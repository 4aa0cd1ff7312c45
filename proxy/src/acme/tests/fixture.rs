//! The fixture for tests of a complete ACME attempt.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use keycore_wire::{Attributes, KeyAlgorithm, KeyTemplate};
use rcgen::SubjectPublicKeyInfo;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::keys::MemoryKeys;
use super::mock_ca::{CaRequest, CaResponse, GoodCa, MockCa};
use crate::acme::directory::DirectoryCache;
use crate::acme::shared::Entry;
use crate::acme::site::{ATTEMPT_TIMEOUT, AcmeClient, AcmeSite, Schedule};
use crate::acme::state::Progress;
use crate::challenges::Challenges;
use crate::config::{AcmeKeyAlgorithm, AcmeSettings, HostPattern, SiteAcmeSettings};
use crate::metrics::AcmeMetrics;
use crate::signing::CertificateKeys;

/// Timeout for any wait in these tests. It is generous, because the machine may be busy.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);

/// A site whose certificate is due for renewal, and a CA that is well-behaved except for the
/// responses that a test overrides.
pub(super) struct Fixture {
    pub(super) authority: MockCa,
    pub(super) keys: Arc<MemoryKeys>,
    pub(super) client: AcmeClient,
    pub(super) site: AcmeSite,
    /// The certificate that the site has at the beginning.
    pub(super) before: String,
    pub(super) files: tempfile::TempDir,
    pub(super) progress: Progress,
    pub(super) schedule: Schedule,
}

impl Fixture {
    pub(super) async fn new(
        respond: impl Fn(&GoodCa, &CaRequest) -> Option<CaResponse> + Send + Sync + 'static,
    ) -> Self {
        let good_ca = Arc::new(GoodCa::new());
        let responder = Arc::clone(&good_ca);
        let authority = MockCa::start(move |request| {
            respond(&responder, request).unwrap_or_else(|| responder.answer(request))
        })
        .await;
        let files = tempfile::tempdir().unwrap();
        let settings = AcmeSettings {
            directory: authority.directory(),
            ca: Some(authority.ca()),
            state_dir: files.path().to_owned(),
            terms_agreed: true,
            key_type: Some(AcmeKeyAlgorithm::P256),
            ..AcmeSettings::default()
        };
        let hosts = GoodCa::NAMES.map(|name| name.parse::<HostPattern>().unwrap());
        let site = AcmeSite::new(
            &hosts,
            &SiteAcmeSettings::default(),
            &files.path().join("a.example.pem"),
        )
        .unwrap();
        let keys = Arc::new(MemoryKeys::default());
        let template = KeyTemplate::new(site.key_label(&settings).unwrap(), Attributes::TLS_SERVER);
        let key = keys.make(KeyAlgorithm::P256, template).unwrap();
        let before =
            good_ca.chain(&SubjectPublicKeyInfo::from_der(&key.spki).unwrap(), |certificate| {
                certificate.not_before -= time::Duration::days(80);
                certificate.not_after -= time::Duration::days(80);
            });
        std::fs::write(files.path().join("a.example.pem"), &before).unwrap();
        let client = AcmeClient {
            https: Arc::new(authority.https()),
            directory: DirectoryCache::default(),
            keys: Arc::clone(&keys) as Arc<dyn CertificateKeys>,
            objects: None,
            shared_versions: Arc::default(),
            challenges: Arc::new(Challenges::default()),
            metrics: Arc::new(AcmeMetrics::default()),
            order_permits: Semaphore::new(1),
            ari_permits: Semaphore::new(1),
            paused_until: std::sync::Mutex::default(),
            registration_lock: Arc::default(),
            dns_sequential_lock: Arc::default(),
            account_url: tokio::sync::watch::Sender::default(),
            key_warnings: Arc::default(),
            ca_digest: None,
            attempt_timeout: ATTEMPT_TIMEOUT,
            observed: tokio::sync::watch::Sender::default(),
            settings,
        };
        let progress = client.progress(&site).await;
        Self { authority, keys, client, site, before, files, progress, schedule: Schedule::new() }
    }

    /// Restarts the proxy, which then knows only what is in the state directory.
    pub(super) async fn restarted(mut self) -> Self {
        self.client.directory = DirectoryCache::default();
        self.client.attempt_timeout = ATTEMPT_TIMEOUT;
        self.progress = self.client.progress(&self.site).await;
        self.schedule = Schedule::new();
        self
    }

    /// Restores the initial state, in which the certificate is due for renewal.
    pub(super) fn make_due(&mut self) {
        std::fs::write(self.files.path().join("a.example.pem"), &self.before).unwrap();
        self.progress =
            Progress { order_params: self.progress.order_params.clone(), ..Progress::default() };
        self.schedule = Schedule::new();
    }

    /// Changes how long one request may take.
    pub(super) fn with_request_timeout(mut self, limit: Duration) -> Self {
        let mut https = self.authority.https();
        https.request_timeout = limit;
        self.client.https = Arc::new(https);
        self
    }

    /// Changes how long an attempt may take.
    pub(super) fn with_attempt_timeout(mut self, limit: Duration) -> Self {
        self.client.attempt_timeout = limit;
        self
    }

    pub(super) fn certificate(&self) -> String {
        std::fs::read_to_string(self.files.path().join("a.example.pem")).unwrap()
    }

    /// Makes an attempt, and returns the lines that it logs.
    pub(super) async fn attempt(&mut self) -> Vec<String> {
        let log = crate::log_capture::LogCapture::start();
        let attempt = self.client.attempt(
            &self.site,
            Ok(Entry::default()),
            &mut self.progress,
            &mut self.schedule,
        );
        timeout(TEST_TIMEOUT, attempt).await.expect("the attempt timed out");
        log.text().lines().map(str::to_owned).collect()
    }

    /// Asserts that two attempts fail for this reason, without side effects.
    pub(super) async fn assert_fails_twice(&mut self, reason: &str) {
        for failures in 1..=2 {
            self.assert_fails(reason).await;
            assert_eq!(self.progress.failures, failures);
        }
        self.assert_no_leaks().await;
    }

    pub(super) async fn assert_fails(&mut self, reason: &str) {
        let requests = self.authority.requests();
        let signatures = self.keys.signatures();
        let lines = self.attempt().await;
        let errors: Vec<_> =
            lines.iter().filter(|line| line.split_whitespace().nth(1) == Some("ERROR")).collect();
        let [line] = errors[..] else { panic!("expected exactly one error: {lines:#?}") };
        assert!(line.contains(reason), "{reason} is not in {line}");
        for line in &lines {
            // Every line comes from the proxy, and is short.
            let has_prefix = line.get(..2) == Some("20") && line.contains("hsm_proxy::acme");
            assert!(has_prefix && line.len() < 4000, "{line}");
            assert!(!line.contains(['\u{2028}', '\u{202e}', '\r', '\u{1b}']), "{line:?}");
        }
        let pause = self.progress.pause(SystemTime::now());
        assert!((Duration::from_secs(30)..=DAY * 7).contains(&pause), "{pause:?}");
        assert_eq!(self.certificate(), self.before, "the last good certificate stays");
        assert!(
            self.authority.requests() - requests <= 60 && self.keys.signatures() - signatures <= 60
        );
        // The progress was persisted.
        let stored = self.client.progress(&self.site).await;
        assert_eq!(stored, self.progress);
    }

    /// Waits until only three keys remain: the account key, the site's key and its predecessor.
    /// None of them is a session key.
    pub(super) async fn assert_no_leaks(&self) {
        let deleted = async {
            while self.keys.labels().len() > 3 {
                tokio::task::yield_now().await;
            }
        };
        assert!(timeout(TEST_TIMEOUT, deleted).await.is_ok(), "{:?}", self.keys.labels());
        assert!(self.keys.generated() <= 3 + 8, "{}", self.keys.generated());
        let left: Vec<_> = std::fs::read_dir(self.files.path()).unwrap().collect();
        assert!(left.len() <= 3, "{left:?}");
    }
}

/// Overrides the response for one path. [`GoodCa`] answers all other requests.
pub(super) fn on_path(
    path: &'static str,
    answer: impl Fn(&GoodCa, &CaRequest) -> CaResponse + Send + Sync + 'static,
) -> impl Fn(&GoodCa, &CaRequest) -> Option<CaResponse> + Send + Sync + 'static {
    move |good_ca, request| (request.path == path).then(|| answer(good_ca, request))
}

/// Responds with this JSON after replacing the value at `pointer`.
pub(super) fn patched(mut json: Value, pointer: &str, value: impl Into<Value>) -> CaResponse {
    *json.pointer_mut(pointer).expect("the JSON pointer exists") = value.into();
    CaResponse::json(&json)
}
