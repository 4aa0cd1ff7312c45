//! Keys that are generated outside an engine, with their certificates.

use std::path::{Path, PathBuf};
use std::process::Command;

use hsm_hosts::{NEW_KEY, run};
use rcgen::{CertificateParams, KeyPair, date_time_ymd};

/// A P-256 key in a file, and its private scalar, so that tests can search for its bytes.
#[derive(Debug)]
pub struct ExternalKey {
    /// The file with the key, in PKCS#8 PEM.
    pub pem: PathBuf,
    /// A self-signed certificate for `localhost` with this key.
    pub certificate: PathBuf,
    /// The 32 bytes of the private scalar, big-endian.
    pub scalar: [u8; 32],
}

impl ExternalKey {
    /// Generates a key with openssl.
    ///
    /// # Panics
    ///
    /// If openssl fails.
    pub fn generate(openssl: &Path, directory: &Path) -> Self {
        let (pem, certificate) = self_signed(openssl, directory, "self-made");
        let text =
            run(Command::new(openssl).args(["ec", "-noout", "-text", "-in"]).arg(&pem)).success();
        Self { pem, certificate, scalar: scalar(&text) }
    }
}

/// Creates a P-256 key `NAME.key` and a self-signed certificate `NAME.pem` for `localhost`.
///
/// # Panics
///
/// If openssl fails.
pub fn self_signed(openssl: &Path, directory: &Path, name: &str) -> (PathBuf, PathBuf) {
    self_signed_for("DNS:localhost", openssl, directory, name)
}

/// Like [`self_signed`], for subject alternative names in openssl's syntax.
///
/// # Panics
///
/// If openssl fails.
pub fn self_signed_for(
    alternative_names: &str,
    openssl: &Path,
    directory: &Path,
    name: &str,
) -> (PathBuf, PathBuf) {
    let [key, certificate] =
        ["key", "pem"].map(|extension| directory.join(format!("{name}.{extension}")));
    let mut command = Command::new(openssl);
    command.args(["req", "-x509"]).args(NEW_KEY);
    command.args([
        "-days",
        "2",
        "-subj",
        "/CN=localhost",
        "-addext",
        &format!("subjectAltName={alternative_names}"),
    ]);
    command.args(["-addext", "basicConstraints=critical,CA:FALSE", "-keyout"]).arg(&key);
    run(command.arg("-out").arg(&certificate)).success();
    (key, certificate)
}

/// Returns an expired, self-signed certificate for `localhost` with the key in this file, in PEM.
///
/// This uses rcgen because OpenSSL 3.5 rejects `-days -1`, and OpenSSL 3.0 has no `-not_after`.
///
/// # Panics
///
/// If the file has no key in PKCS#8 PEM.
pub fn expired_certificate(key: &Path) -> String {
    let key = KeyPair::from_pem(&std::fs::read_to_string(key).expect("a file")).expect("a key");
    let mut params = CertificateParams::new(["localhost".to_owned()]).expect("a valid name");
    params.not_after = date_time_ymd(2020, 1, 1);
    params.self_signed(&key).expect("a certificate").pem()
}

/// Reads the `priv:` block from openssl's text output.
fn scalar(text: &str) -> [u8; 32] {
    let block = text
        .split("priv:")
        .nth(1)
        .and_then(|rest| rest.split("pub:").next())
        .expect("a priv: block");
    let digits: String = block.chars().filter(char::is_ascii_hexdigit).collect();
    let bytes: Vec<u8> = (0..digits.len() / 2)
        .map(|i| u8::from_str_radix(&digits[2 * i..2 * i + 2], 16).expect("hexadecimal"))
        .collect();
    let mut scalar = [0; 32];
    let tail = &bytes[bytes.len().saturating_sub(32)..];
    scalar[32 - tail.len()..].copy_from_slice(tail);
    scalar
}
