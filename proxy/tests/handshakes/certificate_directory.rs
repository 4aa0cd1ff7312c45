//! A site whose certificates are in a directory and are looked up by name.

use std::path::Path;

use hsm_proxy::{CertificateSource, Config};

use crate::support::{Client, Signing, TestProxy, config, get};

/// The first site only provides a key. The second site has its certificates in a directory.
fn with_directory(hosts: &[&str], directory: &Path) -> Config {
    let mut config = config(&[&["a.example"], hosts]);
    let path = format!("{}/", directory.display());
    config.sites[1].cert = CertificateSource::Directory(path.into());
    config
}

#[test]
fn each_name_has_the_certificate_of_its_file() {
    let directory = tempfile::tempdir().unwrap();
    let proxy = TestProxy::start(with_directory(&["*"], directory.path()), Signing::Immediate);
    let write = |file: &str, host: &str| {
        let certificate = proxy.other_certificate("a.example", host);
        std::fs::write(directory.path().join(file), certificate.pem()).unwrap();
        certificate.der().to_vec()
    };
    let own = write("www.example.org.pem", "www.example.org");
    let wildcard = write("_.example.net.pem", "*.example.net");
    std::fs::write(directory.path().join("bad.example.pem"), "nothing").unwrap();

    for (name, certificate) in [
        ("www.example.org", &own),
        ("WWW.Example.ORG", &own),
        ("x.example.net", &wildcard),
        ("y.example.net", &wildcard),
    ] {
        for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
            let connection = Client::new(&proxy).versions(&[version]).connect(name).unwrap();
            assert_eq!(connection.certificate().as_ref(), certificate, "{name}");
        }
    }
    let named = Client::new(&proxy).connect("a.example").unwrap();
    assert_eq!(named.certificate(), proxy.certificate("a.example"), "named sites take precedence");

    // This covers the certificates that clients have asked for.
    proxy.wait_for_metric("hsm_proxy_certificate_expiry_timestamp_seconds{site=\"*\"} ");

    for (name, alert) in [
        ("nobody.example", "UnrecognisedName"),
        ("127.0.0.1", "MissingExtension"),
        ("bad.example", "InternalError"),
    ] {
        let error = Client::new(&proxy).connect(name).err().unwrap().to_string();
        assert!(error.contains(alert), "{name}: {error}");
    }
}

#[test]
fn connection_serves_the_names_with_its_certificate_and_resumes() {
    let directory = tempfile::tempdir().unwrap();
    let proxy =
        TestProxy::start(with_directory(&["*.example.net"], directory.path()), Signing::Immediate);
    let certificate = proxy.other_certificate("a.example", "*.example.net");
    std::fs::write(directory.path().join("_.example.net.pem"), certificate.pem()).unwrap();
    let own = proxy.other_certificate("a.example", "own.example.net");
    std::fs::write(directory.path().join("own.example.net.pem"), own.pem()).unwrap();
    for (sni, host, status) in [
        ("x.example.net", "y.example.net", 200),
        ("x.example.net", "Y.example.net.", 200),
        ("x.example.net", "y.x.example.net", 421),
        ("x.example.net", "example.net", 421),
        ("x.example.net", "a.example", 421),
        ("own.example.net", "y.example.net", 421),
        ("x.example.net", "own.example.net", 421),
    ] {
        let response = get(&mut Client::new(&proxy).connect(sni).unwrap(), host);
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{sni} {host}: {response}");
    }
    let client = Client::new(&proxy);
    for kind in ["full", "resumed"] {
        let mut connection = client.connect("z.example.net").unwrap();
        let response = get(&mut connection, "Z.example.net.");
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(response.contains(kind), "{kind}: {response}");
    }
    let error = Client::new(&proxy).connect("x.example.org").err().unwrap().to_string();
    assert!(error.contains("UnrecognisedName"), "{error}");
}

#[test]
fn missing_directory_of_the_only_site_fails_at_startup() {
    let mut config = with_directory(&["*"], Path::new("/nonexistent/certs"));
    config.sites.remove(0);
    let error = TestProxy::try_start(config, Signing::Immediate).err().unwrap();
    assert!(error.is_configuration());
    let error = error.to_string();
    assert!(error.contains("site *") && error.contains("/nonexistent/certs"), "{error}");
}
