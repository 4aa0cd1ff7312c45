//! The `check` command: signs with every scheme, verifies, and measures the device.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use clap::Args;
use data_encoding::HEXLOWER;
use keycore_link::device::KeyReference;
use keycore_wire::{KeyAlgorithm, SignatureScheme};
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::config::Config;
use crate::device::Device;
use crate::failure::{Failure, printable};
use crate::kms;
use crate::protocol::{KeyDescription, SignRequest};
use crate::signature::key_algorithm;
use crate::unseal::{self, KeySource};
use crate::uri::{DeviceUri, key_uri};

mod report;
mod verify;

use report::{KeyReport, Rate, Report, SchemeReport};

/// The temporary keys. The first that works is measured, so the default of sites leads. Larger RSA
/// keys take minutes to generate on small devices.
const ALGORITHMS: [KeyAlgorithm; 4] =
    [KeyAlgorithm::P384, KeyAlgorithm::P256, KeyAlgorithm::Rsa2048, KeyAlgorithm::P521];

/// The size limit of a list of keys in bytes.
const MAX_KEY_LIST: usize = 64 << 20;

#[derive(Args)]
pub(crate) struct CheckOptions {
    /// Check this existing key: a PKCS#11 URI, or the id, ARN or alias of a KMS key. Repeatable.
    #[arg(long = "key", value_name = "KEY")]
    keys: Vec<String>,
    /// Check the keys in this file, or on standard input for `-`. Each line has a key, optionally
    /// followed by a space and the SHA-256 of its expected SubjectPublicKeyInfo in hex.
    #[arg(long = "keys", value_name = "FILE")]
    key_list: Option<PathBuf>,
    /// How long to measure the rate, with the first key that works. 0 skips the measurement.
    #[arg(long, value_name = "N", default_value_t = 2)]
    #[arg(value_parser = clap::value_parser!(u64).range(..=600))]
    seconds: u64,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
    /// Only check the configuration file, without opening the device.
    #[arg(long, conflicts_with_all = ["keys", "key_list", "seconds", "json"])]
    pub(crate) syntax_only: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckError {
    #[error("can't open the device: {0}")]
    Device(#[from] Failure),
    #[error("can't read the keys from {}: {}", .0.display(), .1)]
    KeyList(PathBuf, io::Error),
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Prints the report, and fails unless the device is usable.
pub(crate) fn run(mut config: Config, options: &CheckOptions) -> Result<(), CheckError> {
    let mut keys: Vec<_> = options.keys.iter().map(|key| (key.clone(), None)).collect();
    if let Some(path) = &options.key_list {
        keys.extend(read_keys(path).map_err(|error| CheckError::KeyList(path.clone(), error))?);
    }
    // The check measures a slow device instead of refusing its own calls.
    config.timeouts.max_wait = config.timeouts.start;
    config.timeouts.restart_wait = config.timeouts.start;
    // A signal ends the check early, but the temporary key is still destroyed.
    let is_interrupted = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&is_interrupted))?;
    }
    let device = Device::start(&config);
    let report = device.wait_until_ready().map(|()| {
        let signer = Signer { device: &device, messages: AtomicU64::new(0), is_interrupted };
        let duration = Duration::from_secs(options.seconds);
        let mut check =
            Check { signer, duration, report: Report::new(&config.name, device.info()) };
        check.run(&keys, matches!(config.uri, DeviceUri::Pkcs11(_)));
        check.report.only_unseals = matches!(config.uri, DeviceUri::None);
        if check.report.only_unseals && !config.unseal_file.exists() {
            let path = config.unseal_file.display();
            check.report.fail(&format!("the link can neither sign nor unseal: {path} is missing"));
        }
        let source = KeySource::new(&config, device.clone());
        if let Err(error) = unseal::check(&source, &config.unseal_file) {
            check.report.fail(&format!("the link can't unseal: {error}"));
        }
        check.report.notes.extend(unseal::old_key_note(&config.unseal_file));
        if let DeviceUri::AwsKms { new_keys, .. } = &config.uri
            && let Err(fault) = kms::read_policy(new_keys)
        {
            check.report.fail(&fault.to_string());
        }
        check.report
    });
    device.stop();
    let report = report?;
    if options.json {
        writeln!(io::stdout(), "{}", serde_json::to_string(&report).map_err(io::Error::from)?)?;
    } else {
        write!(io::stdout(), "{report}")?;
    }
    report.error.map_or(Ok(()), |error| Err(CheckError::Failed(error)))
}

/// A key's name, and the hash that its public key must have.
type ListedKey = (String, Option<String>);

struct Check<'a> {
    signer: Signer<'a>,
    duration: Duration,
    report: Report,
}

impl Check<'_> {
    /// KMS keys cost money and can't be deleted at once, so only a token `may_generate`.
    fn run(&mut self, keys: &[ListedKey], may_generate: bool) {
        let mut error = None;
        if !keys.is_empty() {
            for (key, hash) in keys {
                self.check_existing_key(key, hash.as_deref());
            }
            let failed = self.report.keys.iter().filter(|key| !key.signs()).count();
            let untested = self.report.keys.iter().filter(|key| key.is_untested).count();
            if failed > untested {
                error = Some(format!("{} of {} keys can't sign", failed - untested, keys.len()));
            } else if untested > 0 {
                error = Some(format!("{untested} of {} keys can't be tested", keys.len()));
            }
        } else if may_generate {
            let cleanup =
                ALGORITHMS.into_iter().try_for_each(|kind| self.check_temporary_key(kind));
            error = cleanup.err().map(|failure| failure.to_string());
            if error.is_none() && !self.report.keys.iter().any(|key| key.tls) {
                let advice = "if it can't generate keys, check an existing one with --key";
                error = Some(format!("the device made no key that can sign for TLS; {advice}"));
            }
        }
        if self.signer.is_interrupted() {
            error = error.or_else(|| Some("the check was interrupted".into()));
        }
        self.report.finish(error);
    }

    fn check_existing_key(&mut self, name: &str, expected_hash: Option<&str>) {
        if self.signer.is_interrupted() {
            return;
        }
        let mut report = KeyReport::new(printable(name));
        match self.signer.device.describe(name) {
            Ok(key) => {
                let hash =
                    key.spki.as_ref().map(|spki| HEXLOWER.encode(digest(&SHA256, spki).as_ref()));
                if expected_hash.zip(hash).is_some_and(|(expected, hash)| expected != hash) {
                    report.error = Some("the device has another key under this name".into());
                } else {
                    self.check_key(&key, &mut report);
                }
            }
            Err(failure) => report.error = Some(failure.to_string()),
        }
        self.report.keys.push(report);
    }

    /// Fails if the key is left in the device.
    fn check_temporary_key(&mut self, algorithm: KeyAlgorithm) -> Result<(), Failure> {
        if self.signer.is_interrupted() {
            return Ok(());
        }
        let mut id = vec![0; 16];
        aws_lc_rs::rand::fill(&mut id).map_err(|_| Failure::Refused("no random numbers".into()))?;
        let key = KeyReference { label: format!("hsm-check-{}", HEXLOWER.encode(&id[..6])), id };
        let uri = key_uri(&key);
        let mut report = KeyReport::new("temporary key".into());
        report.algorithm = Some(algorithm.name());
        let generated = self.signer.device.generate(key.clone(), algorithm);
        let was_generated = generated.is_ok();
        match generated {
            Ok(key) => self.check_key(&key, &mut report),
            Err(failure) => report.error = Some(failure.to_string()),
        }
        self.report.keys.push(report);
        // Even a failed generation may have left a key.
        match self.signer.device.destroy(key) {
            Err(Failure::NotFound(_)) if !was_generated => Ok(()),
            Err(failure) => Err(Failure::Refused(format!(
                "can't destroy the temporary key {uri}; remove it with hsm device prune or the \
                 vendor's tool: {failure}"
            ))),
            Ok(()) => Ok(()),
        }
    }

    fn check_key(&mut self, key: &KeyDescription, report: &mut KeyReport) {
        let Some(spki) = &key.spki else {
            report.is_untested = true;
            let reason = "not tested, because the device has no public key or certificate for it; \
                          hsm device list --check tests a key that was adopted with --cert";
            report.error = Some(reason.into());
            return;
        };
        let Some(algorithm) = key_algorithm(spki) else {
            report.error =
                Some("it is not RSA of 2048, 3072 or 4096 bits, P-256, P-384 or P-521".into());
            return;
        };
        report.algorithm = Some(algorithm.name());
        report.extractable = key.extractable;
        let mut working = None;
        for &scheme in algorithm.schemes() {
            let trial = Trial { key: &key.key, algorithm, spki, scheme };
            // The first signature includes the search for the key.
            let result = self.signer.sign(&trial).and_then(|_| self.signer.sign(&trial));
            // TLS 1.3 has no PKCS#1 v1.5.
            report.tls |= result.is_ok() && !scheme.is_pkcs1();
            working = working.or(result.is_ok().then_some(trial));
            report.schemes.push(SchemeReport::new(scheme, result));
        }
        if let Some(trial) = working
            && self.report.rates.is_empty()
            && !self.duration.is_zero()
        {
            self.measure(&trial);
        }
    }

    /// Measures the rate with 1, 2, 4 … sessions.
    fn measure(&mut self, trial: &Trial<'_>) {
        let sessions = self.report.sessions;
        let powers = (0..u16::BITS).map(|exponent| 1 << exponent);
        let steps: Vec<u16> =
            powers.take_while(|&count| count < sessions).chain([sessions]).collect();
        let duration = self.duration.div_f64(steps.len() as f64);
        self.report.rate_scheme = Some(trial.scheme.name());
        for sessions in steps {
            let per_second = self.signer.rate(trial, sessions, duration);
            self.report.rates.push(Rate { sessions, per_second });
        }
    }
}

/// A key and one of its schemes.
#[derive(Clone, Copy)]
struct Trial<'a> {
    key: &'a KeyReference,
    algorithm: KeyAlgorithm,
    spki: &'a [u8],
    scheme: SignatureScheme,
}

struct Signer<'a> {
    device: &'a Device,
    /// Numbers the messages, so that none is answered from the cache.
    messages: AtomicU64,
    is_interrupted: Arc<AtomicBool>,
}

impl Signer<'_> {
    /// Signs and verifies a new message. Returns the time that signing took.
    fn sign(&self, trial: &Trial<'_>) -> Result<Duration, Failure> {
        let request = self.request(trial);
        let message = request.data.clone();
        let started = Instant::now();
        let signature = self.device.sign(request)?;
        let latency = started.elapsed();
        verify::verify(trial.spki, trial.scheme, &message, &signature).map(|()| latency)
    }

    /// Returns the signatures per second of `callers` threads.
    fn rate(&self, trial: &Trial<'_>, callers: u16, duration: Duration) -> f64 {
        let signatures = AtomicU64::new(0);
        let started = Instant::now();
        thread::scope(|scope| {
            for _ in 0..callers {
                scope.spawn(|| {
                    loop {
                        match self.device.sign(self.request(trial)) {
                            Ok(_) => _ = signatures.fetch_add(1, Ordering::Relaxed),
                            Err(Failure::Busy(_)) => {}
                            Err(_) => break,
                        }
                        if started.elapsed() >= duration || self.is_interrupted() {
                            break;
                        }
                    }
                });
            }
        });
        signatures.into_inner() as f64 / started.elapsed().as_secs_f64()
    }

    fn request(&self, trial: &Trial<'_>) -> SignRequest {
        let number = self.messages.fetch_add(1, Ordering::Relaxed);
        SignRequest {
            key: trial.key.clone(),
            algorithm: trial.algorithm,
            mechanism: trial.scheme.mechanism(),
            prehashed: false,
            data: format!("hsm-device-link check {number}").into_bytes(),
        }
    }

    fn is_interrupted(&self) -> bool {
        self.is_interrupted.load(Ordering::Relaxed)
    }
}

fn read_keys(path: &Path) -> io::Result<Vec<ListedKey>> {
    let mut bytes = Vec::new();
    if path == "-" {
        io::stdin().take(MAX_KEY_LIST as u64).read_to_end(&mut bytes)?;
    } else {
        bytes = keycore_files::read(path, MAX_KEY_LIST)?;
    }
    let text = keycore_files::text(&bytes).map_err(io::Error::other)?;
    let is_hash =
        |word: &str| word.len() == 64 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let parse = |line: &str| match line.rsplit_once(' ') {
        Some((key, hash)) if is_hash(hash) => (key.trim().into(), Some(hash.to_ascii_lowercase())),
        _ => (line.into(), None),
    };
    Ok(text.lines().map(str::trim).filter(|line| !line.is_empty()).map(parse).collect())
}
