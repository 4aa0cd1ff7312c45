//! A site whose certificate is due for renewal, an authority that deviates from an honest one in
//! one way, and the result of an attempt.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use keycore_wire::{Attributes, KeyAlgorithm, KeyTemplate};
use rcgen::SubjectPublicKeyInfo;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::keys::MemoryKeys;
use super::mock_ca::{Answer, Asked, Authority, Honest};
use crate::acme::directory::KnownDirectory;
use crate::acme::site::{ATTEMPT_TIMEOUT, AcmeSite, Schedule, Shared};
use crate::acme::state::Progress;
use crate::challenges::Challenges;
use crate::config::{AcmeSettings, HostPattern};
use crate::metrics::AcmeMetrics;
use crate::signing::CertificateKeys;

/// The longest wait in these tests. On a busy machine it may take seconds.
pub(super) const BOUND: Duration = Duration::from_secs(60);

pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);

/// A site with a certificate that is due for renewal, and an authority that is honest except for
/// its twist.
pub(super) struct Stage {
    pub(super) authority: Authority,
    pub(super) keys: Arc<MemoryKeys>,
    pub(super) shared: Shared,
    pub(super) site: AcmeSite,
    /// The certificate that the site has at the beginning.
    pub(super) before: String,
    pub(super) files: tempfile::TempDir,
    pub(super) progress: Progress,
    pub(super) schedule: Schedule,
}

/// The lines that this thread logs.
#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<u8>>>);

impl io::Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Stage {
    pub(super) async fn new(
        twist: impl Fn(&Honest, &Asked) -> Option<Answer> + Send + Sync + 'static,
    ) -> Self {
        let honest = Arc::new(Honest::new());
        let says = Arc::clone(&honest);
        let authority = Authority::start(move |asked| {
            twist(&says, asked).unwrap_or_else(|| says.answer(asked))
        })
        .await;
        let files = tempfile::tempdir().unwrap();
        let settings = AcmeSettings {
            directory: authority.directory(),
            ca: Some(authority.ca()),
            state_dir: files.path().to_owned(),
            terms_agreed: true,
            ..AcmeSettings::default()
        };
        let hosts = Honest::NAMES.map(|name| name.parse::<HostPattern>().unwrap());
        let site = AcmeSite::new(&hosts, &files.path().join("a.example.pem")).unwrap();
        let keys = Arc::new(MemoryKeys::default());
        let template = KeyTemplate::new(site.key_label(&settings).unwrap(), Attributes::TLS_SERVER);
        let key = keys.make(KeyAlgorithm::P256, template).unwrap();
        let before =
            honest.chain(&SubjectPublicKeyInfo::from_der(&key.spki).unwrap(), |certificate| {
                certificate.not_before -= time::Duration::days(80);
                certificate.not_after -= time::Duration::days(80);
            });
        std::fs::write(files.path().join("a.example.pem"), &before).unwrap();
        let shared = Shared {
            https: Arc::new(authority.https()),
            directory: KnownDirectory::default(),
            keys: Arc::clone(&keys) as Arc<dyn CertificateKeys>,
            challenges: Arc::new(Challenges::default()),
            metrics: Arc::new(AcmeMetrics::default()),
            room: Semaphore::new(1),
            questions: Semaphore::new(1),
            opening: tokio::sync::Mutex::new(()),
            patience: ATTEMPT_TIMEOUT,
            settings,
        };
        let progress = shared.progress(&site).await;
        Self { authority, keys, shared, site, before, files, progress, schedule: Schedule::new() }
    }

    /// Restarts the proxy, which then knows only what is in the state directory.
    pub(super) async fn restarted(mut self) -> Self {
        self.shared.directory = KnownDirectory::default();
        self.shared.patience = ATTEMPT_TIMEOUT;
        self.progress = self.shared.progress(&self.site).await;
        self.schedule = Schedule::new();
        self
    }

    /// Goes to a time long afterwards, when the certificate is due for renewal again.
    pub(super) fn renew(&mut self) {
        std::fs::write(self.files.path().join("a.example.pem"), &self.before).unwrap();
        self.progress = Progress { of: self.progress.of.clone(), ..Progress::default() };
        self.schedule = Schedule::new();
    }

    /// Changes how long one request may take.
    pub(super) fn request_patience(mut self, patience: Duration) -> Self {
        let mut https = self.authority.https();
        https.patience = patience;
        self.shared.https = Arc::new(https);
        self
    }

    /// Changes how long an attempt may take.
    pub(super) fn patience(mut self, patience: Duration) -> Self {
        self.shared.patience = patience;
        self
    }

    pub(super) fn certificate(&self) -> String {
        std::fs::read_to_string(self.files.path().join("a.example.pem")).unwrap()
    }

    /// Makes an attempt, and returns the lines that it logs.
    pub(super) async fn attempt(&mut self) -> Vec<String> {
        let lines = Lines::default();
        let writer = lines.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::INFO)
            .with_ansi(false)
            .with_writer(move || writer.clone())
            .finish();
        let guard = tracing::subscriber::set_default(subscriber);
        let attempt = self.shared.attempt(&self.site, &mut self.progress, &mut self.schedule);
        timeout(BOUND, attempt).await.expect("an attempt ends");
        drop(guard);
        let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    /// Asserts that two attempts fail for this reason, and do no harm.
    pub(super) async fn in_vain(&mut self, because: &str) {
        for failures in 1..=2 {
            self.fails(because).await;
            assert_eq!(self.progress.failures, failures);
        }
        self.nothing_piles_up().await;
    }

    pub(super) async fn fails(&mut self, because: &str) {
        let (requests, signatures) = (self.authority.requests(), self.keys.signatures());
        let lines = self.attempt().await;
        let errors: Vec<_> =
            lines.iter().filter(|line| line.split_whitespace().nth(1) == Some("ERROR")).collect();
        let [line] = errors[..] else { panic!("not one error: {lines:#?}") };
        assert!(line.contains(because), "{because} is not in {line}");
        for line in &lines {
            // Each line is one of this program, and short.
            let begins = line.get(..2) == Some("20") && line.contains("hsm_proxy::acme");
            assert!(begins && line.len() < 2000, "{line}");
            assert!(!line.contains(['\u{2028}', '\u{202e}', '\r', '\u{1b}']), "{line:?}");
        }
        let pause = self.progress.pause(SystemTime::now());
        assert!((Duration::from_secs(30)..=DAY * 7).contains(&pause), "{pause:?}");
        assert_eq!(self.certificate(), self.before, "the last good certificate stays");
        assert!(
            self.authority.requests() - requests <= 60 && self.keys.signatures() - signatures <= 60
        );
        // After a restart, the proxy would know the same.
        let kept = self.shared.progress(&self.site).await;
        assert_eq!(kept, self.progress);
    }

    /// Waits until three keys are left: the account's, the site's, and the one that it was rotated
    /// from. None of them belongs to a session.
    pub(super) async fn nothing_piles_up(&self) {
        let gone = async {
            while self.keys.labels().len() > 3 {
                tokio::task::yield_now().await;
            }
        };
        assert!(timeout(BOUND, gone).await.is_ok(), "{:?}", self.keys.labels());
        assert!(self.keys.made() <= 3 + 8, "{}", self.keys.made());
        let left: Vec<_> = std::fs::read_dir(self.files.path()).unwrap().collect();
        assert!(left.len() <= 3, "{left:?}");
    }
}

/// Responds to requests for this path only. The honest authority responds to all others.
pub(super) fn at(
    path: &'static str,
    answer: impl Fn(&Honest, &Asked) -> Answer + Send + Sync + 'static,
) -> impl Fn(&Honest, &Asked) -> Option<Answer> + Send + Sync + 'static {
    move |honest, asked| (asked.path == path).then(|| answer(honest, asked))
}

/// Responds with this JSON after replacing the value at `pointer`.
pub(super) fn changed(mut json: Value, pointer: &str, value: impl Into<Value>) -> Answer {
    *json.pointer_mut(pointer).expect("a place") = value.into();
    Answer::json(&json)
}
