//! Tests of loading certificate chains.

use std::io::Write;

use super::{Chain, ChainError, abbreviate_names};
use crate::config::HostPattern;

fn load(content: &str) -> Result<Chain, ChainError> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(content.as_bytes()).unwrap();
    Chain::load(file.path())
}

fn self_signed(names: &[&str]) -> rcgen::CertifiedKey<rcgen::KeyPair> {
    let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
    rcgen::generate_simple_self_signed(names).unwrap()
}

#[test]
fn certificates_are_read_and_a_private_key_is_refused() {
    let generated = self_signed(&["www.example.org", "127.0.0.1"]);
    let chain = load(&format!("a comment\n{}", generated.cert.pem())).unwrap();
    assert_eq!(chain.certificates().len(), 1);
    assert_eq!(chain.names(), ["www.example.org".into(), "127.0.0.1".into()]);
    assert!(chain.not_before() < chain.not_after());

    let with_key = format!("{}{}", generated.cert.pem(), generated.signing_key.serialize_pem());
    let error = load(&with_key).unwrap_err();
    assert!(matches!(error, ChainError::PrivateKey { .. }), "{error}");
}

#[test]
fn invalid_files_report_the_cause() {
    assert!(load("").unwrap_err().to_string().ends_with("it holds no certificate: it is empty"));
    assert!(matches!(load("\n").unwrap_err(), ChainError::Empty { .. }));
    let broken = "-----BEGIN CERTIFICATE-----\n!!!!\n-----END CERTIFICATE-----\n";
    assert!(matches!(load(broken).unwrap_err(), ChainError::NotPem { .. }));
    let nonsense = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    assert!(matches!(load(nonsense).unwrap_err(), ChainError::Malformed { number: 1, .. }));
    let good = self_signed(&["a.example"]).cert.pem();
    let error = load(&(good + nonsense)).unwrap_err();
    assert!(matches!(error, ChainError::Malformed { number: 2, .. }), "{error}");
    let missing = Chain::load(std::path::Path::new("/nonexistent.pem")).unwrap_err();
    assert!(missing.to_string().contains("/nonexistent.pem"));
}

#[test]
fn a_wildcard_covers_one_label() {
    let chain = load(&self_signed(&["*.example.org", "example.net"]).cert.pem()).unwrap();
    for (host, covered) in [
        ("a.example.org", true),
        ("*.example.org", true),
        ("a.b.example.org", false),
        ("example.org", false),
        ("example.net", true),
        ("*.example.net", false),
        ("org", false),
    ] {
        assert_eq!(chain.covers(&host.parse::<HostPattern>().unwrap()), covered, "{host}");
    }
}

#[test]
fn whole_chain_is_read_in_any_text_encoding() {
    let leaf = self_signed(&["a.example"]).cert;
    let issuer = self_signed(&["b.example"]).cert;
    let pem = leaf.pem() + &issuer.pem();
    let utf16: Vec<u8> =
        format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (case, content) in [
        ("unchanged", pem.clone().into_bytes()),
        (
            "without the newline between them",
            (leaf.pem().trim_end().to_owned() + &issuer.pem()).into_bytes(),
        ),
        ("with a byte order mark", format!("\u{feff}{pem}").into_bytes()),
        ("in UTF-16", utf16),
        ("with CRLF line endings", pem.replace('\n', "\r\n").into_bytes()),
        ("in one line", pem.replace('\n', "").into_bytes()),
        ("under an old label", pem.replace(" CERTIFICATE", " X509 CERTIFICATE").into_bytes()),
    ] {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(&content).unwrap();
        let chain = Chain::load(file.path()).unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(chain.certificates(), [leaf.der().clone(), issuer.der().clone()], "{case}");
    }
}

#[test]
fn private_key_is_rejected_in_any_format_and_position() {
    let generated = self_signed(&["a.example"]);
    let certificate = generated.cert.pem();
    let key = generated.signing_key.serialize_pem();
    for (case, content) in [
        ("after the certificate, in its last line", certificate.trim_end().to_owned() + &key),
        ("first, after a byte order mark", format!("\u{feff}{key}{certificate}")),
        ("after a space", format!("{certificate} {key}")),
        ("encrypted", certificate.clone() + &key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY")),
        (
            "in OpenSSH format",
            certificate.clone() + &key.replace("PRIVATE KEY", "OPENSSH PRIVATE KEY"),
        ),
        ("truncated", certificate.clone() + &key[..60]),
        ("alone", key.clone()),
    ] {
        let error = load(&content).unwrap_err();
        assert!(matches!(error, ChainError::PrivateKey { .. }), "{case}: {error}");
    }
}

#[test]
fn wrong_format_errors_include_advice() {
    let generated = self_signed(&["a.example"]).cert;
    let refusal = |content: &[u8]| {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(content).unwrap();
        Chain::load(file.path()).unwrap_err().to_string()
    };
    let truncated = refusal(&generated.pem().as_bytes()[..300]);
    assert!(
        truncated.contains("no line -----END CERTIFICATE-----") && truncated.len() < 300,
        "{truncated}"
    );
    assert!(
        refusal(generated.der()).contains("openssl x509 -inform DER"),
        "{}",
        refusal(generated.der())
    );
    let pkcs7 = refusal(b"-----BEGIN PKCS7-----\nMAA=\n-----END PKCS7-----\n");
    assert!(pkcs7.contains("openssl pkcs7 -print_certs"), "{pkcs7}");
}

#[test]
fn long_name_lists_are_abbreviated() {
    let names: Vec<Box<str>> = (0..600).map(|n| format!("n{n}.example").into()).collect();
    assert_eq!(
        abbreviate_names(&names),
        "n0.example, n1.example, n2.example, n3.example, n4.example and 595 more"
    );
    assert_eq!(
        (abbreviate_names(&names[..1]), abbreviate_names(&[])),
        ("n0.example".to_owned(), "none".to_owned())
    );
}

#[test]
fn a_keyword_for_a_local_certificate_gets_advice() {
    for (name, has_advice) in [("internal", true), ("own-ca", true), ("internal.pem", false)] {
        let error = Chain::load(name.as_ref()).unwrap_err().to_string();
        assert_eq!(error.contains("dev --config"), has_advice, "{error}");
    }
}
