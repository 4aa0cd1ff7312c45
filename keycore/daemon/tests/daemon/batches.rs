//! Handshakes that are signed in batches, by Intel's library behind `batch_library.c`.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use hsm_hosts::{memory, run, tool};
use keycore_wire::der::{INTEGER, OCTET_STRING, PublicKeyInfo, Reader, SEQUENCE, ecdsa_to_fixed};
use keycore_wire::{
    Attributes, DeleteKey, EngineReport, IdempotencyKey, ImportKey, KeyAlgorithm, KeyInfo,
    KeySelector, KeyTemplate, PlainKey, PublicKey, Secret, SignatureScheme, TlsSign, decode_reply,
};
use p384::elliptic_curve::PrimeField;
use rustix::thread::sched_getcpu;
use tempfile::TempDir;

use crate::fixture::{Daemon, TestEnv, await_some};
use crate::peer::{Peer, request};
use crate::timed_signatures::connect_crypto_user;

const NAME: &str = "libcrypto_mb.so.11";
const SITE: &str = "www.example.org";

/// The key types, their sizes in the library's log, and their smallest batches.
const KINDS: [(KeyAlgorithm, u16, usize); 3] = [
    (KeyAlgorithm::P384, 384, 2),
    (KeyAlgorithm::Rsa2048, 2048, 3),
    (KeyAlgorithm::Rsa3072, 3072, 4),
];

/// A directory with a library, for `LD_LIBRARY_PATH`.
struct Library(TempDir);

impl Library {
    fn real() -> PathBuf {
        let programs = tool::from_environment("multi-buffer", "");
        programs.with_file_name("usr/lib/x86_64-linux-gnu").join(NAME)
    }

    fn with_fault(options: &[&str]) -> Self {
        let library = Self(tempfile::tempdir().unwrap());
        let real = format!("-DREAL={:?}", Self::real());
        let options = [&["-shared", "-fPIC", &real], options].concat();
        compile("batch_library.c", &library.0.path().join(NAME), &options);
        library
    }

    fn truncated(length: usize) -> Self {
        let library = Self(tempfile::tempdir().unwrap());
        let bytes = fs::read(Self::real()).unwrap();
        fs::write(library.0.path().join(NAME), &bytes[..length]).unwrap();
        library
    }

    fn variable(&self) -> String {
        format!("LD_LIBRARY_PATH={}", self.0.path().display())
    }

    fn start(&self) -> Daemon {
        Daemon::start_under(&["env", &self.variable()], "replicas = 1")
    }

    fn start_on_one_cpu(&self) -> Daemon {
        let cpu = sched_getcpu().to_string();
        Daemon::start_under(
            &["taskset", "--cpu-list", &cpu, "env", &self.variable()],
            "replicas = 1",
        )
    }

    fn check(&self) -> String {
        let env = TestEnv::new("");
        let mut check = Command::new("env");
        check.args([&self.variable(), env!("CARGO_BIN_EXE_hsm-engine"), "check", "--config"]);
        run(check.arg(env.config())).success()
    }
}

fn compile(source: &str, output: &Path, options: &[&str]) {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/daemon").join(source);
    run(Command::new(tool::require("cc")).arg(source).arg("-o").arg(output).args(options))
        .success();
}

/// Returns the key size and the length of each batch, without the four known-answer tests.
fn batches(daemon: &Daemon) -> Vec<(u16, usize)> {
    let parse = |line: &str| {
        let (bits, count) = line.strip_prefix("batch ")?.split_once(' ')?;
        Some((bits.parse().ok()?, count.parse().ok()?))
    };
    daemon.env().log().lines().filter_map(parse).skip(4).collect()
}

struct Key {
    info: KeyInfo,
    spki: Vec<u8>,
    pkcs8: Vec<u8>,
}

struct Signed<'a> {
    key: &'a Key,
    scheme: SignatureScheme,
    message: Vec<u8>,
    signature: Vec<u8>,
}

struct Client {
    peer: Peer,
    /// Makes each message and each label unique.
    count: u32,
}

impl Client {
    fn connect(daemon: &Daemon) -> Self {
        Self { peer: connect_crypto_user(daemon), count: 0 }
    }

    /// Imports a new key from OpenSSL, and lets the engine load it.
    fn key(&mut self, algorithm: KeyAlgorithm) -> Key {
        let (name, option) = match algorithm {
            KeyAlgorithm::P384 => ("ec", "ec_paramgen_curve:P-384"),
            KeyAlgorithm::Rsa2048 => ("rsa", "rsa_keygen_bits:2048"),
            _ => ("rsa", "rsa_keygen_bits:3072"),
        };
        let directory = tempfile::tempdir().unwrap();
        let openssl = |line: &str| {
            let mut command = Command::new(tool::require("openssl"));
            run(command.args(line.split(' ')).current_dir(&directory)).success();
        };
        openssl(&format!("genpkey -algorithm {name} -pkeyopt {option} -out pem"));
        openssl("pkcs8 -topk8 -nocrypt -in pem -outform der -out der");
        let pkcs8 = fs::read(directory.path().join("der")).unwrap();
        self.count += 1;
        let label = format!("key-{}", self.count).parse().unwrap();
        let import = ImportKey {
            idempotency_key: IdempotencyKey(u128::from(self.count).to_be_bytes()),
            template: KeyTemplate::new(label, Attributes::TLS_SERVER),
            key: PlainKey::Pkcs8(Secret::new(pkcs8.clone())),
        };
        let info = self.peer.call(&import).unwrap();
        let spki = self.peer.call(&PublicKey { key: KeySelector::Id(info.id) }).unwrap().spki;
        let key = Key { info, spki, pkcs8 };
        self.burst(&[&key]);
        key
    }

    /// Requests a TLS 1.2 signature from each key in one write, and verifies them with AWS-LC.
    /// TLS 1.2 permits every hash and padding.
    fn burst<'a>(&mut self, keys: &[&'a Key]) -> Vec<Signed<'a>> {
        use SignatureScheme::{EcdsaP256Sha256, EcdsaP384Sha384, EcdsaP521Sha512};
        let mut frames = Vec::new();
        let mut signed = Vec::new();
        for (id, &key) in (0..).zip(keys) {
            self.count += 1;
            let schemes = match key.info.algorithm {
                KeyAlgorithm::P384 => &[EcdsaP256Sha256, EcdsaP384Sha384, EcdsaP521Sha512],
                rsa => rsa.schemes(),
            };
            let scheme = schemes[self.count as usize % schemes.len()];
            let random = self.count.to_be_bytes().repeat(14);
            let message = [&random[..], b"DOWNGRD\x01", &[3, 0, 29, 32], &[9; 32]].concat();
            let spki = key.info.spki_sha256.unwrap();
            frames
                .extend(request(id, &TlsSign { key: spki, scheme, site: SITE, message: &message }));
            signed.push(Signed { key, scheme, message, signature: Vec::new() });
        }
        self.peer.stream.write_all(&frames).unwrap();
        for _ in keys {
            let (id, body) = self.peer.receive().unwrap().unwrap();
            signed[id as usize].signature = decode_reply::<TlsSign<'_>>(&body).unwrap().bytes;
        }
        for it in &signed {
            let public = PublicKeyInfo::read(&it.key.spki).unwrap().bits;
            let verifier = UnparsedPublicKey::new(scheme(it.scheme).1, public);
            verifier.verify(&it.message, &it.signature).unwrap();
        }
        signed
    }

    fn warnings(&mut self) -> String {
        self.peer.call(&EngineReport).unwrap().warnings.join("\n")
    }
}

/// Returns a scheme's number in TLS, and its verifier.
fn scheme(scheme: SignatureScheme) -> (u16, &'static dyn VerificationAlgorithm) {
    match scheme {
        SignatureScheme::EcdsaP256Sha256 => (0x0403, &signature::ECDSA_P384_SHA256_ASN1),
        SignatureScheme::EcdsaP384Sha384 => (0x0503, &signature::ECDSA_P384_SHA384_ASN1),
        SignatureScheme::EcdsaP521Sha512 => (0x0603, &signature::ECDSA_P384_SHA512_ASN1),
        SignatureScheme::RsaPkcs1Sha256 => (0x0401, &signature::RSA_PKCS1_2048_8192_SHA256),
        SignatureScheme::RsaPkcs1Sha384 => (0x0501, &signature::RSA_PKCS1_2048_8192_SHA384),
        SignatureScheme::RsaPkcs1Sha512 => (0x0601, &signature::RSA_PKCS1_2048_8192_SHA512),
        SignatureScheme::RsaPssSha256 => (0x0804, &signature::RSA_PSS_2048_8192_SHA256),
        SignatureScheme::RsaPssSha384 => (0x0805, &signature::RSA_PSS_2048_8192_SHA384),
        SignatureScheme::RsaPssSha512 => (0x0806, &signature::RSA_PSS_2048_8192_SHA512),
        other => panic!("{other:?} is not batched"),
    }
}

/// Signs until `target` signatures were batched, in batches of every kind and size.
fn verify_batches(daemon: &Daemon, target: usize) {
    let mut client = Client::connect(daemon);
    let keys = KINDS.map(|(algorithm, ..)| [(); 2].map(|()| client.key(algorithm)));
    let expected: BTreeSet<_> =
        KINDS.iter().flat_map(|&(_, bits, min)| (min..=8).map(move |len| (bits, len))).collect();
    let records = daemon.env().path("signatures");
    let mut file = fs::File::create(&records).unwrap();
    let mut total = 0;
    let mut r_values = HashSet::new();
    let mut batched = 0;
    let mut seen = BTreeSet::new();
    for round in 0.. {
        if batched >= target && seen == expected {
            break;
        }
        assert!(round < 100, "{batched} signatures in batches of {seen:?}");
        for step in 0..17.max(target / 500) {
            // The cheapest kind to verify gets most of the signatures.
            let lengths = [1 + step % 9, 1 + step % 53, 1 + step % 11];
            let burst =
                keys.iter().zip(lengths).flat_map(|(pair, len)| pair.iter().cycle().take(len));
            let mut bytes = Vec::new();
            for it in client.burst(&burst.collect::<Vec<_>>()) {
                if it.key.info.algorithm == KeyAlgorithm::P384 {
                    let r = ecdsa_to_fixed(&it.signature, 48).unwrap()[..48].to_vec();
                    assert!(r_values.insert(r), "a nonce was repeated");
                }
                let number = scheme(it.scheme).0.to_be_bytes();
                for field in [&it.key.spki[..], &number, &it.message, &it.signature] {
                    bytes.extend((field.len() as u16).to_be_bytes());
                    bytes.extend(field);
                }
                total += 1;
            }
            file.write_all(&bytes).unwrap();
        }
        let batches = batches(daemon);
        batched = batches.iter().map(|(_, len)| len).sum();
        seen = batches.into_iter().collect();
    }
    assert!(!client.warnings().contains("batches"));
    let verifier = daemon.env().path("verify");
    compile("batch_verify.c", &verifier, &["-lcrypto"]);
    let output = Command::new(verifier).stdin(fs::File::open(records).unwrap()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{total}\n"));
    println!("{total} signatures, {batched} in batches, {} distinct r", r_values.len());
}

#[test]
#[ignore = "needs multi-buffer, openssl, libssl"]
fn aws_lc_and_openssl_verify_batches_of_every_size() {
    tool::require("libcrypto.so");
    let library = Library::with_fault(&[]);
    assert!(library.check().contains(&format!("note: {NAME} passes its tests")));
    verify_batches(&library.start(), 100);
    verify_batches(&library.start_on_one_cpu(), 100);
}

#[test]
#[ignore = "manual: takes ten minutes; needs multi-buffer, openssl, libssl"]
fn aws_lc_and_openssl_verify_a_million_batched_signatures() {
    tool::require("libcrypto.so");
    let library = Library::with_fault(&[]);
    verify_batches(&library.start_on_one_cpu(), 1_000_000);
}

#[test]
#[ignore = "needs multi-buffer, openssl"]
fn lone_requests_are_not_batched_and_each_signature_is_audited() {
    let library = Library::with_fault(&[]);
    let mut daemon = library.start();
    let mut client = Client::connect(&daemon);
    let keys = KINDS.map(|(algorithm, ..)| client.key(algorithm));
    for key in keys.iter().cycle().take(30) {
        client.burst(&[key]);
    }
    assert_eq!(batches(&daemon), []);
    let mut signatures = keys.len() + 30;
    await_some("a batch of each kind", || {
        signatures += client.burst(&keys.each_ref().repeat(16)).len();
        let kinds: BTreeSet<_> = batches(&daemon).iter().map(|(bits, _)| *bits).collect();
        (kinds.len() == KINDS.len()).then_some(())
    });
    daemon.close_stdin();
    assert!(daemon.await_exit().success());
    let log = fs::read(daemon.env().path("state/audit/engine-0/00000000000000000001.log")).unwrap();
    assert_eq!(memory::occurrences_in_bytes(&log, SITE.as_bytes()), signatures);
}

#[test]
#[ignore = "needs multi-buffer, openssl"]
fn a_faulty_library_costs_only_the_speed() {
    for (library, reason) in [
        (Library::truncated(0), "file too short"),
        (Library::truncated(500_000), "is damaged"),
        (Library::with_fault(&["-DWRONG_DIGIT=5"]), "gives wrong answers"),
        (Library::with_fault(&["-DCRASH"]), "is damaged"),
        (Library::with_fault(&["-DHANG"]), "timed out"),
        (Library::with_fault(&["-DWRONG_ECDSA"]), "gives wrong answers"),
        (Library::with_fault(&["-DWRONG_RSA_AFTER=1"]), "gives wrong answers"),
    ] {
        let check = library.check();
        assert!(check.contains("warning: AWS-LC signs") && check.contains(reason), "{check}");
        let daemon = library.start();
        let mut client = Client::connect(&daemon);
        let key = client.key(KeyAlgorithm::P384);
        client.burst(&[&key; 16]);
        assert!(client.warnings().contains(reason), "{reason}");
        assert!(!daemon.env().log().contains("batch 384"));
    }
}

#[test]
#[ignore = "needs multi-buffer, openssl"]
fn a_wrong_rsa_signature_never_leaves_and_ends_the_batches() {
    let library = Library::with_fault(&["-DWRONG_RSA_AFTER=2"]);
    let daemon = library.start_on_one_cpu();
    let mut client = Client::connect(&daemon);
    let key = client.key(KeyAlgorithm::Rsa2048);
    await_some("the warning", || {
        client.burst(&[&key; 24]);
        client.warnings().contains("no longer signs in batches").then_some(())
    });
    let before = batches(&daemon);
    client.burst(&[&key; 24]);
    assert_eq!(batches(&daemon), before);
}

#[test]
#[ignore = "needs multi-buffer, openssl, root"]
fn batches_leave_no_nonce_and_no_copy_of_a_deleted_key() {
    tool::require_root();
    let library = Library::with_fault(&[]);
    let daemon = library.start();
    let mut client = Client::connect(&daemon);
    let keys = KINDS.map(|(algorithm, ..)| client.key(algorithm));
    let mut nonces = Vec::new();
    await_some("a batch of each kind", || {
        let signed = client.burst(&keys.each_ref().repeat(16));
        nonces.extend(signed.iter().filter_map(nonce));
        let kinds: BTreeSet<_> = batches(&daemon).iter().map(|(bits, _)| *bits).collect();
        (kinds.len() == KINDS.len()).then_some(())
    });
    let pid = daemon.replica_pid(0).unwrap().cast_signed();
    let secrets: Vec<_> = keys.iter().flat_map(secret_numbers).collect();
    assert!(!mappings_with(pid, &secrets).is_empty(), "the search finds keys that are in use");
    assert_eq!(mappings_with(pid, &nonces), [""; 0]);
    for key in &keys {
        client.peer.call(&DeleteKey { key: key.info.id }).unwrap();
    }
    assert_eq!(mappings_with(pid, &secrets), [""; 0]);
}

/// Returns the big-endian secrets of a key: the scalar, or p, q, dP, dQ and qInv.
fn secret_numbers(key: &Key) -> Vec<Vec<u8>> {
    let mut info = Reader::new(Reader::new(&key.pkcs8).take(SEQUENCE).unwrap());
    info.take(INTEGER).and_then(|_| info.take(SEQUENCE)).unwrap();
    let inner = Reader::new(info.take(OCTET_STRING).unwrap()).take(SEQUENCE).unwrap();
    let mut fields = Reader::new(inner);
    let integers: Vec<_> = std::iter::from_fn(|| fields.take(INTEGER).ok()).collect();
    match key.info.algorithm {
        KeyAlgorithm::P384 => vec![fields.take(OCTET_STRING).unwrap().to_vec()],
        _ => integers[4..].iter().map(|number| number.to_vec()).collect(),
    }
}

/// Returns k = (z + r·d) / s of a signature with P-384 and SHA-384.
fn nonce(signed: &Signed<'_>) -> Option<Vec<u8>> {
    if signed.scheme != SignatureScheme::EcdsaP384Sha384 {
        return None;
    }
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA384, &signed.message);
    let fixed = ecdsa_to_fixed(&signed.signature, 48).unwrap();
    let [z, r, s, d] =
        [digest.as_ref(), &fixed[..48], &fixed[48..], &secret_numbers(signed.key)[0]]
            .map(|bytes| p384::Scalar::from_repr(bytes.try_into().unwrap()).unwrap());
    Some(((z + r * d) * s.invert().unwrap()).to_repr().to_vec())
}

/// Returns the mappings that contain one of the first limbs of a number. The library interleaves
/// the limbs of its lanes, and uses 52 or 64 bits of each.
fn mappings_with(pid: i32, numbers: &[Vec<u8>]) -> Vec<String> {
    let mut limbs = HashSet::new();
    for number in numbers {
        let low = u128::from_be_bytes(*number.last_chunk().unwrap());
        limbs.extend([low, low >> 64].map(|part| part as u64));
        limbs.extend([low, low >> 52].map(|part| part as u64 & ((1 << 52) - 1)));
    }
    let has_limb = |content: &[u8]| {
        let words = content.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word));
        words.filter(|word| *word >> 32 != 0).any(|word| limbs.contains(&word))
    };
    let mappings = memory::writable(pid).unwrap().into_iter();
    mappings.filter(|(_, content)| has_limb(content)).map(|(line, _)| line).collect()
}

#[test]
fn check_says_which_library_signs() {
    let (code, output) = TestEnv::new("").run(&["check"]);
    assert_eq!(code, Some(0), "{output}");
    let says = |text| output.contains(text);
    assert!(says("note: AWS-LC signs each handshake") || says("passes its tests"), "{output}");
}
