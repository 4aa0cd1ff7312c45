//! Tests against an in-process CA, for what Debian's pebble lacks: renewal information (ARI), and
//! errors with `Retry-After`.

mod dns;
mod early_orders;
mod fixture;
mod hostile;
mod key_origin;
mod key_type;
mod keys;
mod mock_ca;
mod quirks;
mod second_host;
mod sequential;
mod settings;
mod shapes;
mod subsets;
mod warnings;

use std::time::Duration;

use time::macros::datetime;

use mock_ca::{CaResponse, GoodCa, MockCa};

use super::directory::Directory;
use super::https::HttpsClient;
use super::renewal::{RenewalSuggestion, Window, certificate_id};
use crate::certs::chain::Chain;

/// A directory that offers renewal information.
fn directory(base: &str) -> CaResponse {
    let mut directory = GoodCa::directory(base);
    directory["renewalInfo"] = format!("{base}/renewal/").into();
    CaResponse::json(&directory)
}

#[tokio::test]
async fn renewal_info_is_fetched_with_its_retry_after() {
    let authority = MockCa::start(|request| match &*request.path {
        "/directory" => directory(&request.base),
        "/renewal/aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE" => CaResponse::new(
            200,
            concat!(
                r#"{"suggestedWindow":{"start":"2026-01-02T04:00:00Z","#,
                r#""end":"2026-01-03T04:00:00Z"},"explanationURL":"https://x/why"}"#
            ),
        )
        .with("retry-after", "7200"),
        _ => CaResponse::problem(429, "rateLimited", "too many").with("retry-after", "90"),
    })
    .await;
    let https = authority.https();
    let fetched = Directory::fetch(&https, &authority.directory()).await.unwrap();
    let suggestion =
        Window::fetch(&https, &fetched, "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE").await.unwrap();
    let RenewalSuggestion { window, ttl, explanation } = suggestion.unwrap();
    let latest = datetime!(2027-01-01 00:00 UTC);
    assert_eq!(window.renewal_time(0.0, latest), datetime!(2026-01-02 04:00 UTC));
    assert_eq!(window.renewal_time(0.5, latest), datetime!(2026-01-02 16:00 UTC));
    assert_eq!(ttl, Duration::from_secs(7200));
    assert_eq!(explanation.as_deref(), Some("https://x/why"));

    let refused = Window::fetch(&https, &fetched, "unknown").await.unwrap_err();
    assert!(refused.is("rateLimited") && !refused.is_fatal_for_order(), "{refused}");
    assert_eq!(refused.retry_after(), Some(Duration::from_secs(90)));
}

#[tokio::test]
async fn untrusted_ca_is_rejected() {
    let authority = MockCa::start(|request| directory(&request.base)).await;
    let other = MockCa::start(|request| directory(&request.base)).await;
    let https = HttpsClient::new(Some(&other.ca()), &authority.directory());
    let error = Directory::fetch(&https, &authority.directory()).await.unwrap_err().to_string();
    assert!(
        error.contains("localhost can't be reached") && error.contains("certificate"),
        "{error}"
    );
    assert!(error.ends_with("set acme.ca to its root"), "{error}");
}

#[test]
fn certificate_id_matches_the_rfc_example() {
    // RFC 9773, section 4.1.
    let issuer_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut issuer = rcgen::CertificateParams::default();
    let identifier =
        data_encoding::HEXLOWER.decode(b"69885b6b87464041e1b37b847ba0ae2cde01c8d4").unwrap();
    issuer.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(identifier);
    let issuer = rcgen::Issuer::new(issuer, issuer_key);
    let mut parameters = rcgen::CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
    parameters.serial_number =
        Some(rcgen::SerialNumber::from_slice(&[0x00, 0x87, 0x65, 0x43, 0x21]));
    parameters.use_authority_key_identifier_extension = true;
    let certificate = parameters
        .signed_by(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), &issuer)
        .unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), certificate.pem()).unwrap();
    let chain = Chain::load(file.path()).unwrap();
    assert_eq!(certificate_id(&chain).as_deref(), Some("aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE"));
}
