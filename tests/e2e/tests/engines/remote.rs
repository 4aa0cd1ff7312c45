//! Remote access to engines: certificates made by openssl as documented, third-party clients on the
//! TLS port, and failover when an engine is killed.

use std::io::{self, Read};
use std::net::TcpStream;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

use hsm_e2e::{Installation, InstallationOptions, run, tool};
use keycore_client::TlsFiles;
use keycore_client::blocking::Client;
use keycore_wire::{
    Attributes, GenerateKey, IdempotencyKey, KeyAlgorithm, KeyTemplate, Sign, SignatureScheme,
};
use rustls::crypto::SupportedKxGroup;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, NamedGroup, RootCertStore, StreamOwned};

struct Remote {
    installation: Installation,
    openssl: PathBuf,
}

impl Remote {
    /// The output of `openssl s_client` at the first replica's port, with its errors.
    fn s_client(&self, arguments: &[&str]) -> String {
        let [address, _] = self.addresses();
        let address = address.strip_prefix("tcp://").unwrap();
        let connect =
            ["s_client", "-connect", address, "-CAfile", "ca.crt", "-verify_return_error"];
        let output = run(self.command(&self.openssl, &connect).args(arguments));
        output.stdout + &output.stderr
    }

    /// Connects without a certificate, and with rustls's default groups.
    /// Returns the negotiated group, and the error that closes the connection.
    fn connect_anonymously(&self) -> (Option<NamedGroup>, io::Error) {
        let [address, _] = self.addresses();
        let address = address.strip_prefix("tcp://").unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.path("ca.crt")).unwrap()).unwrap();
        let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let (host, _) = address.rsplit_once(':').unwrap();
        let name = ServerName::try_from(host.to_owned()).unwrap();
        let connection = ClientConnection::new(Arc::new(config), name).unwrap();
        let mut stream = StreamOwned::new(connection, TcpStream::connect(address).unwrap());
        // The client finishes its handshake before the server has checked the certificate.
        let error = stream.read(&mut [0]).unwrap_err();
        (stream.conn.negotiated_key_exchange_group().map(SupportedKxGroup::name), error)
    }

    fn client(&self) -> Client {
        let files = TlsFiles {
            ca: Some(self.path("ca.crt")),
            certificate: Some(self.path("client.crt")),
            key: Some(self.path("client.key")),
        };
        let addresses = self.addresses().map(|address| address.parse().unwrap());
        self.installation.client(&files.endpoints(addresses.to_vec()).unwrap())
    }
}

impl Deref for Remote {
    type Target = Installation;

    fn deref(&self) -> &Installation {
        &self.installation
    }
}

#[test]
fn openssl_certificates_authenticate_clients_and_signing_survives_a_kill() {
    let openssl = tool::require("openssl");
    let installation =
        Installation::start(InstallationOptions { ports: true, ..InstallationOptions::default() });
    let installation = Remote { installation, openssl };
    installation.hsm("cluster init").success();
    installation.certify(&installation.openssl);
    installation.activate();

    let client_certificate = ["-cert", "client.crt", "-key", "client.key"];
    let classical = ["-groups", "X25519:P-256:P-384"];
    let output = installation.s_client(&[&client_certificate[..], &classical].concat());
    assert!(output.contains("alert handshake failure"), "{output}");
    let (group, error) = installation.connect_anonymously();
    assert_eq!(group, Some(NamedGroup::X25519MLKEM768));
    assert!(error.to_string().contains("CertificateRequired"), "{error}");
    let output = installation.s_client(&[&client_certificate[..], &["-tls1_2"]].concat());
    assert!(output.contains("alert protocol version"), "{output}");

    let mut client = installation.client();
    let template = KeyTemplate::new("key".parse().unwrap(), Attributes::SIGN);
    let idempotency_key = IdempotencyKey([7; 16]);
    let generate = GenerateKey { idempotency_key, algorithm: KeyAlgorithm::Ed25519, template };
    let key = client.call(&generate).unwrap().id;
    let mut sign = |count| {
        for _ in 0..count {
            client
                .call(&Sign { key, scheme: SignatureScheme::Ed25519, message: b"message" })
                .unwrap();
        }
    };
    sign(100);
    for replica in [0, 1] {
        let killed = installation.kill(replica);
        sign(100);
        installation.await_replacement(replica, killed);
        sign(100);
    }
}
