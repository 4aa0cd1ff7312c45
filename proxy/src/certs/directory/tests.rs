//! Tests of certificate directories.

use std::sync::Arc;

use rustls::pki_types::SubjectPublicKeyInfoDer;
use rustls::sign::SigningKey;

use super::*;
use crate::signing::keys::KeyError;

/// A key source that accepts every key, but can't sign.
pub(in crate::certs) struct AllKeys;

#[derive(Debug)]
struct NoopKey;

impl KeySource for AllKeys {
    fn signing_key(
        &self,
        _: &SubjectPublicKeyInfoDer<'_>,
    ) -> Result<Arc<dyn SigningKey>, KeyError> {
        Ok(Arc::new(NoopKey))
    }
}

impl SigningKey for NoopKey {
    fn choose_scheme(
        &self,
        _: &[rustls::SignatureScheme],
    ) -> Option<Box<dyn rustls::sign::Signer>> {
        None
    }

    fn algorithm(&self) -> rustls::SignatureAlgorithm {
        rustls::SignatureAlgorithm::ECDSA
    }
}

struct Fixture {
    files: tempfile::TempDir,
    counts: Arc<Lookups>,
    directory: Arc<CertificateDirectory>,
}

impl Fixture {
    fn new() -> Self {
        let files = tempfile::tempdir().unwrap();
        let counts = Arc::default();
        let directory =
            CertificateDirectory::open(files.path(), Arc::new(AllKeys), Arc::clone(&counts));
        Self { files, counts, directory }
    }

    /// Writes a certificate for `host` to this file.
    fn write(&self, file: &str, host: &str) {
        let generated = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
        std::fs::write(self.files.path().join(file), generated.cert.pem()).unwrap();
    }

    async fn find(&self, name: &str) -> LookupResult<Arc<LoadedCertificate>> {
        self.directory.find(name).await
    }

    /// Invalidates all cached results, so that the files are checked again.
    fn invalidate(&self) {
        self.directory.invalidate(None);
    }

    fn pending(&self) -> usize {
        self.directory.shards.iter().map(|shard| shard.lock().unwrap().pending.len()).sum()
    }
}

#[tokio::test]
async fn exact_name_takes_precedence_over_wildcard() {
    let fixture = Fixture::new();
    fixture.write("www.example.org.pem", "www.example.org");
    fixture.write("_.example.org.pem", "*.example.org");
    let own = fixture.find("www.example.org").await.unwrap().unwrap();
    let wildcard = fixture.find("shop.example.org").await.unwrap().unwrap();
    let other = fixture.find("mail.example.org").await.unwrap().unwrap();
    assert!(Arc::ptr_eq(&wildcard, &other), "names under a wildcard share one certificate");
    assert!(!Arc::ptr_eq(&own, &wildcard));
    for unknown in ["a.b.example.org", "example.org", "org"] {
        assert!(fixture.find(unknown).await.unwrap().is_none(), "{unknown}");
    }
    assert_eq!(fixture.pending(), 0);
}

#[tokio::test]
async fn only_valid_host_names_reach_the_file_system() {
    let fixture = Fixture::new();
    fixture.write("secret.pem", "secret");
    let inner = fixture.files.path().join("inner");
    std::fs::create_dir(&inner).unwrap();
    let directory =
        CertificateDirectory::open(&inner, Arc::new(AllKeys), Arc::clone(&fixture.counts));
    let absolute = fixture.files.path().join("secret");
    let long =
        format!("{}.{}.{}.{}", "a".repeat(63), "a".repeat(63), "a".repeat(63), "a".repeat(60));
    for name in [
        "../secret",
        "..",
        ".",
        "",
        "*",
        "*.example",
        "a/../../secret",
        "a\0b",
        "A",
        absolute.to_str().unwrap(),
        &long,
    ] {
        assert!(directory.find(name).await.unwrap().is_none(), "{name}");
    }
}

#[tokio::test]
async fn files_are_read_once_and_noticed_when_they_change() {
    let fixture = Fixture::new();
    assert!(fixture.find("a.example").await.unwrap().is_none());
    fixture.write("a.example.pem", "a.example");
    assert!(fixture.find("a.example").await.unwrap().is_none(), "the miss is cached");
    fixture.invalidate();
    let first = fixture.find("a.example").await.unwrap().unwrap();
    assert!(Arc::ptr_eq(&first, &fixture.find("a.example").await.unwrap().unwrap()));
    fixture.invalidate();
    assert!(Arc::ptr_eq(&first, &fixture.find("a.example").await.unwrap().unwrap()), "unchanged");

    fixture.write("next", "a.example");
    let file = fixture.files.path().join("a.example.pem");
    std::fs::rename(fixture.files.path().join("next"), &file).unwrap();
    fixture.invalidate();
    let second = fixture.find("a.example").await.unwrap().unwrap();
    assert!(!Arc::ptr_eq(&first, &second));

    std::fs::write(&file, "not a certificate").unwrap();
    fixture.invalidate();
    assert!(
        Arc::ptr_eq(&second, &fixture.find("a.example").await.unwrap().unwrap()),
        "the last good certificate is served"
    );
    assert_eq!(fixture.counts.get(Lookup::Unusable), 1);

    std::fs::remove_file(&file).unwrap();
    fixture.invalidate();
    assert!(fixture.find("a.example").await.unwrap().is_none());
}

#[tokio::test]
async fn unusable_files_report_the_cause() {
    let fixture = Fixture::new();
    fixture.write("a.example.pem", "b.example");
    std::fs::create_dir(fixture.files.path().join("d.example.pem")).unwrap();
    std::fs::write(fixture.files.path().join("l.example.pem"), vec![b' '; 300 * 1024]).unwrap();
    for (name, reason) in [
        ("a.example", "is not for a.example; its names: b.example"),
        ("d.example", "is not a regular file, or is larger than 256 KiB"),
        ("l.example", "is not a regular file, or is larger than 256 KiB"),
    ] {
        let error = fixture.find(name).await.err().unwrap().to_string();
        assert!(error.contains(reason), "{error}");
        assert_eq!(fixture.find(name).await.err().unwrap().to_string(), error);
    }
    assert_eq!(fixture.counts.get(Lookup::Unusable), 3);
    assert_eq!(fixture.counts.get(Lookup::Cached), 3);
}

#[tokio::test]
async fn concurrent_lookups_share_one_read_and_clean_up() {
    let fixture = Fixture::new();
    fixture.write("a.example.pem", "a.example");
    let all = find_concurrently(&fixture, 50).await;
    assert!(all.iter().all(|found| Arc::ptr_eq(found, &all[0])));
    assert_eq!(fixture.counts.get(Lookup::Read), 1);

    // A client disconnects while its certificate is looked up. The lookup can't finish, since the
    // file system is busy with others.
    let _others = fixture
        .directory
        .read_permits
        .acquire_many(u32::try_from(MAX_CONCURRENT_READS).unwrap())
        .await
        .unwrap();
    let mut cancelled = Box::pin(fixture.find("b.example"));
    std::future::poll_fn(|cx| {
        assert!(cancelled.as_mut().poll(cx).is_pending());
        std::task::Poll::Ready(())
    })
    .await;
    assert_eq!(fixture.pending(), 1);
    drop(cancelled);
    assert_eq!(fixture.pending(), 0);
}

/// Looks up the same name for this many clients at once.
async fn find_concurrently(fixture: &Fixture, count: usize) -> Vec<Arc<LoadedCertificate>> {
    let mut all = tokio::task::JoinSet::new();
    let worker = tokio::task::LocalSet::new();
    for _ in 0..count {
        let directory = Arc::clone(&fixture.directory);
        let find = async move { directory.find("a.example").await.unwrap().unwrap() };
        all.spawn_local_on(find, &worker);
    }
    worker.run_until(all.join_all()).await
}

#[tokio::test]
async fn unknown_names_are_rate_limited_and_evict_no_certificate() {
    let fixture = Fixture::new();
    fixture.write("a.example.pem", "a.example");
    fixture.find("a.example").await.unwrap().unwrap();
    let mut busy = 0;
    for number in 0..40_000 {
        match fixture.find(&format!("x{number}")).await {
            Ok(found) => assert!(found.is_none()),
            Err(error) => {
                assert_eq!(error, LookupError::Busy);
                busy += 1;
                if busy == 100 {
                    break;
                }
            }
        }
    }
    let mut cached = 0;
    let mut negative = 0;
    for shard in &fixture.directory.shards {
        let shard = shard.lock().unwrap();
        (cached, negative) = (cached + shard.cached.len(), negative + shard.negative.len());
    }
    assert!(negative <= NEGATIVE_CACHE_CAPACITY, "{negative}");
    assert_eq!(cached, 1, "the certificate is still cached");
}

#[tokio::test]
async fn errors_about_broken_files_are_throttled() {
    let fixture = Fixture::new();
    let log = crate::log_capture::LogCapture::start();
    let hosts: Vec<_> = (0..40).map(|number| format!("s{number}.example")).collect();
    for host in &hosts {
        fixture.write(&format!("{host}.pem"), host);
        assert!(fixture.find(host).await.unwrap().is_some());
    }
    for host in &hosts {
        std::fs::write(fixture.files.path().join(format!("{host}.pem")), "not a certificate")
            .unwrap();
    }
    fixture.invalidate();
    for host in &hosts {
        assert!(fixture.find(host).await.unwrap().is_some(), "the previous certificate is served");
    }
    let logged = log.text().matches("keeping the previous certificate").count();
    // On a slow machine, the throttle admits a few more lines.
    assert!((16..40).contains(&logged), "{logged} lines");
}

#[test]
fn file_names_map_to_hosts() {
    for (file, host) in [
        ("a.example.pem", Some("a.example")),
        ("_.a.example.pem", Some("*.a.example")),
        ("A.example.pem", None),
        ("*.pem", None),
        ("a.example", None),
        (".pem", None),
        ("a..b.pem", None),
    ] {
        assert_eq!(host_from_file_name(file).as_ref().map(HostPattern::as_str), host, "{file}");
    }
}
