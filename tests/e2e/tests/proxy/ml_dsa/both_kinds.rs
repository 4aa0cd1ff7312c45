//! Sites with an ML-DSA and a classical certificate.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;

use hsm_e2e::{Browser, binary, run, tool, wait};
use rustls::SignatureScheme::{self, ECDSA_NISTP256_SHA256, ML_DSA_44, ML_DSA_65, ML_DSA_87};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, DistinguishedName, Error, HandshakeKind,
    StreamOwned, SupportedProtocolVersion,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use serde_json::json;

use super::Fixture;

const PREFER: &str = "prefer-ml-dsa = true";

/// The contents of a ClientHello.
#[derive(Clone, Copy)]
struct Offer {
    schemes: &'static [SignatureScheme],
    /// The roots in `certificate_authorities`.
    authorities: &'static [&'static str],
    version: &'static SupportedProtocolVersion,
}

/// The offer of current clients, whichever roots they trust.
static USUAL: Offer = Offer {
    schemes: &[ML_DSA_44, ML_DSA_65, ML_DSA_87, ECDSA_NISTP256_SHA256],
    authorities: &[],
    version: &TLS13,
};

/// Starts with the chains `pq` and `ec`, each from its own root.
fn start() -> Fixture {
    let fixture = Fixture::start();
    fixture.ca("pq-root", "65", None);
    fixture.ca("ec-root", "p256", None);
    fixture.server("pq", "44", "pq-root");
    fixture.server("ec", "p256", "ec-root");
    fixture
}

/// Returns the kind of certificate that a site serves to a client that trusts both roots.
fn served(fixture: &Fixture, site: &str, offer: Offer) -> &'static str {
    let roots = Arc::new(fixture.roots(&["pq-root", "ec-root"]));
    let verifier = Verifier {
        webpki: WebPkiServerVerifier::builder_with_provider(roots, hsm_e2e::tls::provider())
            .build()
            .unwrap(),
        schemes: offer.schemes,
        authorities: fixture.roots(offer.authorities).subjects(),
    };
    let config = ClientConfig::builder_with_provider(hsm_e2e::tls::provider())
        .with_protocol_versions(&[offer.version])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    let name = format!("{site}.example.org").try_into().unwrap();
    let mut client = ClientConnection::new(Arc::new(config), name).unwrap();
    match client.complete_io(&mut TcpStream::connect(fixture.address()).unwrap()) {
        Ok(_) if client.peer_certificates().unwrap()[0].len() > 3000 => "ml-dsa",
        Ok(_) => "classical",
        Err(_) => "none",
    }
}

#[test]
fn a_ticket_does_not_outlive_the_classical_certificate() {
    let mut fixture = start();
    let roots = fixture.roots(&["pq-root", "ec-root"]);
    let config =
        Arc::new(hsm_e2e::tls::client().with_root_certificates(roots).with_no_client_auth());
    let mut site = fixture.site("both", &["pq", "ec"], "");
    fixture.serve(&site);
    for (chains, resumes) in [(&["pq", "ec"][..], false), (&["ec", "pq"], true), (&["pq"], false)] {
        // No restart: a new process can serve before it has fetched the ticket keys.
        let previous = std::mem::replace(&mut site, fixture.site("both", chains, ""));
        fixture.proxy.reload(&previous, &site).success();
        let name = "both.example.org".try_into().unwrap();
        let client = ClientConnection::new(Arc::clone(&config), name).unwrap();
        let mut tls = StreamOwned::new(client, TcpStream::connect(fixture.address()).unwrap());
        tls.write_all(b"GET / HTTP/1.1\r\nHost: both.example.org\r\n\r\n").unwrap();
        tls.read_exact(&mut [0]).unwrap();
        assert_eq!(
            tls.conn.handshake_kind() == Some(HandshakeKind::Resumed),
            resumes,
            "{chains:?}"
        );
    }
}

#[test]
fn a_classical_key_under_an_ml_dsa_ca_is_served_only_to_clients_that_offer_ml_dsa() {
    let mut fixture = start();
    fixture.server("below-pq", "p256", "pq-root");
    fixture.server("p384", "p384", "ec-root");
    fixture.serve(&fixture.site("both", &["below-pq", "p384"], ""));
    let schemes = &[ECDSA_NISTP256_SHA256, SignatureScheme::ECDSA_NISTP384_SHA384];
    assert_eq!(served(&fixture, "both", Offer { schemes, ..USUAL }), "classical");
    assert_eq!(served(&fixture, "both", USUAL), "ml-dsa");
}

#[test]
fn ml_dsa_is_served_only_to_clients_that_can_verify_it() {
    let mut fixture = start();
    fixture.generate("web", "misnamed", "44", "tls-server");
    fixture.certify("misnamed", "pq-root", "--dns other.example.org");
    fixture.server("mixed", "44", "ec-root");
    let sites = [
        fixture.site("both", &["pq", "ec"], ""),
        fixture.site("prefer", &["pq", "ec"], PREFER),
        fixture.site("only", &["pq"], ""),
        fixture.site("misnamed", &["misnamed", "ec"], PREFER),
        fixture.site("mixed", &["mixed", "ec"], ""),
        fixture.site("classical", &["ec"], PREFER),
    ];
    fixture.serve(&sites.concat());

    let schemes = |schemes| Offer { schemes, ..USUAL };
    let naming = |authorities| Offer { authorities, ..USUAL };
    // rustls lists ML-DSA and the cipher suites of TLS 1.3 even then.
    let tls12 = Offer { version: &TLS12, ..USUAL };
    let cases = [
        ("both", USUAL, "classical"),
        ("both", tls12, "classical"),
        ("both", schemes(&[ML_DSA_44, ML_DSA_65]), "ml-dsa"),
        ("both", naming(&["ec-root", "pq-root"]), "ml-dsa"),
        ("both", naming(&["ec-root"]), "classical"),
        ("prefer", USUAL, "ml-dsa"),
        ("prefer", tls12, "classical"),
        ("prefer", schemes(&[ECDSA_NISTP256_SHA256]), "classical"),
        // The set of the leaf's key is missing, and then that of the CA's.
        ("prefer", schemes(&[ML_DSA_65, ML_DSA_87, ECDSA_NISTP256_SHA256]), "classical"),
        ("prefer", schemes(&[ML_DSA_44, ML_DSA_87, ECDSA_NISTP256_SHA256]), "classical"),
        ("only", USUAL, "ml-dsa"),
        ("only", tls12, "none"),
        ("only", schemes(&[ML_DSA_65, ML_DSA_87]), "none"),
        ("misnamed", USUAL, "classical"),
        ("mixed", naming(&["ec-root"]), "classical"),
    ];
    for (index, (site, offer, expected)) in cases.into_iter().enumerate() {
        assert_eq!(served(&fixture, site, offer), expected, "case {index}: {site}");
    }

    fixture.proxy.connect("both.example.org", &fixture.pem("ec-root")).unwrap();
    fixture.proxy.connect("only.example.org", &fixture.pem("pq-root")).unwrap();
    fixture
        .await_logged(&json!({"site": "both.example.org", "signature": "ecdsa_secp256r1_sha256"}));
    fixture.await_logged(&json!({"site": "only.example.org", "signature": "mldsa44"}));
    for (scheme, count) in [("mldsa44", 5), ("mldsa65", 0), ("ecdsa_secp256r1_sha256", 10)] {
        let line = format!("hsm_proxy_handshake_signatures_total{{scheme=\"{scheme}\"}} {count}\n");
        wait::eventually(&line, || fixture.proxy.page("/metrics").contains(&line));
    }

    let report = fixture.proxy.check().stdout.replace("\n        ", " ");
    for (warning, site) in [
        ("the site has only ML-DSA keys", "only"),
        ("certificate 1 has a classical signature", "mixed"),
        ("prefer-ml-dsa has no effect", "classical"),
    ] {
        let lines: Vec<_> = report.lines().filter(|line| line.contains(warning)).collect();
        assert!(matches!(lines[..], [line] if line.contains(&format!(" {site}."))), "{report}");
    }
    assert!(report.contains("pq.pem: ml-dsa-44"), "{report}");
}

#[test]
fn each_kind_stands_in_while_the_others_key_is_unavailable() {
    let mut fixture = start();
    fixture.server("pq2", "44", "pq-root");
    fixture.server("ec2", "p256", "ec-root");
    let sites = fixture.site("a", &["pq", "ec"], PREFER) + &fixture.site("b", &["pq2", "ec2"], "");
    fixture.serve(&sites);
    let await_served = |expected: [&str; 2]| {
        wait::eventually(&format!("the sites serve {expected:?}"), || {
            ["a", "b"].map(|site| served(&fixture, site, USUAL)) == expected
        });
    };
    let change = |command: &str| {
        for key in ["pq", "ec2"] {
            fixture.hsm("web", &format!("key {command} {key}")).success();
        }
    };
    await_served(["ml-dsa", "classical"]);
    change("disable");
    await_served(["classical", "ml-dsa"]);
    assert_eq!(served(&fixture, "a", Offer { authorities: &["pq-root"], ..USUAL }), "classical");
    change("enable");
    await_served(["ml-dsa", "classical"]);
}

#[test]
fn the_failover_drill_passes_with_either_certificate() {
    let mut fixture = start();
    // In both cases, the drill gets the second file's certificate.
    let sites = fixture.site("a", &["ec", "pq"], PREFER) + &fixture.site("b", &["pq", "ec"], "");
    fixture.serve(&sites);
    for (site, failure) in [("a", "--kill 0"), ("a", "--freeze 1"), ("b", "--freeze 0")] {
        let arguments = format!(
            "drill --config proxy.toml --site {site}.example.org {failure} --for 1s --around 500ms \
             --rate 10 --max-latency 30s --yes --json"
        );
        let arguments: Vec<_> = arguments.split(' ').collect();
        let report = run(&mut fixture.engines.command(&binary("hsm-proxy"), &arguments)).json();
        assert_eq!(report["passed"], true, "{report:#}");
    }
    let metrics = fixture.proxy.page("/metrics");
    assert!(!metrics.contains("{scheme=\"mldsa44\"} 0\n"), "{metrics}");
}

#[test]
#[ignore = "needs chromium, nss"]
fn chromium_and_the_systems_openssl_need_only_the_classical_root() {
    let mut fixture = start();
    fixture.serve(&fixture.site("both", &["pq", "ec"], ""));
    let root = fixture.pem("ec-root");

    let mut client = Command::new(tool::require("openssl"));
    client.args(["s_client", "-verify_return_error", "-servername", "both.example.org"]);
    client.args(["-connect", &fixture.address().to_string(), "-CAfile"]).arg(&root);
    let output = run(&mut client).success();
    assert!(output.contains("Verification: OK"), "{output}");

    let browser = Browser::find();
    browser.trust(&root);
    let url = format!("https://both.example.org:{}/", fixture.address().port());
    let only_loopback = "--host-resolver-rules=MAP both.example.org 127.0.0.1, MAP * ~NOTFOUND";
    let document = browser.load("800,600", &url, &["--dump-dom", only_loopback]).success();
    assert!(document.contains("page of both"), "{document}");
}

/// Verifies like any client, but sends the schemes and authorities of an [`Offer`].
#[derive(Debug)]
struct Verifier {
    webpki: Arc<WebPkiServerVerifier>,
    schemes: &'static [SignatureScheme],
    authorities: Vec<DistinguishedName>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.webpki.verify_server_cert(leaf, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes.to_vec()
    }

    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        Some(&self.authorities[..]).filter(|names| !names.is_empty())
    }
}
