//! The PROXY header of a stream and of a site, beside the one that HAProxy sends.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use hsm_e2e::{OpensslAuthority, Program, address, tool, wait};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{self, cipher_suite};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, StreamOwned, SupportedCipherSuite};

use super::{accept, listen, roots, start_proxy};
use crate::testbed::Testbed;

/// The position of the two ports in a header for IPv4. The optional fields follow them.
const PORTS: std::ops::Range<usize> = 24..28;

#[test]
#[ignore = "needs haproxy"]
fn the_tls_details_are_those_that_haproxy_sends() {
    let [haproxy, openssl] = tool::require_all(["haproxy", "openssl"]);
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    OpensslAuthority::create(&openssl, directory).issue("ann", "DNS:ann.test", "clientAuth");
    let upstream = listen();
    let to = upstream.local_addr().unwrap();
    let ca = directory.join("ca.crt");
    let common = format!("cert = 'CERT'\nclient-auth = 'request'\nclient-ca = {ca:?}");
    let tables = format!(
        "[[stream]]\nhost = 'stream.example.org'\nlisten = ['SHARED']\n{common}\nalpn = ['mqtt']\n\
         to = 'tcp://{to}'\nproxy-protocol = 'v2'\n\
         [[site]]\nhost = 'site.example.org'\n{common}\nto = 'app'\n\
         [[upstream]]\nname = 'app'\nservers = ['http://{to}']\nproxy-protocol = 'v2'\n"
    );
    let proxy = start_proxy(&testbed, directory, &tables);
    let (_haproxy, reference) = start_haproxy(&haproxy, &testbed, directory, to);

    for (suite, host, alpn) in [
        (cipher_suite::TLS13_AES_128_GCM_SHA256, "stream.example.org", Some("mqtt")),
        (cipher_suite::TLS13_CHACHA20_POLY1305_SHA256, "stream.example.org", None),
        (cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, "stream.example.org", Some("mqtt")),
        (cipher_suite::TLS13_AES_256_GCM_SHA384, "site.example.org", Some("http/1.1")),
    ] {
        for identity in [Some(directory), None] {
            let [ours, mut theirs] = [proxy.address, reference].map(|address| {
                let config = client_config(&testbed, suite, alpn, identity);
                [HandshakeKind::Full, HandshakeKind::Resumed]
                    .map(|kind| header(&config, kind, host, address, &upstream))
            });
            if identity.is_none() {
                theirs.iter_mut().for_each(|header| mark_unverified(header));
            }
            let [ours, theirs] = [ours, theirs]
                .map(|headers| headers.map(|header| header.escape_ascii().to_string()));
            assert_eq!(ours, theirs, "{suite:?} {host}");
            assert_eq!(ours[1].contains("ann"), identity.is_some());
        }
    }
}

/// Applies the one difference: without a certificate, `verify` is not 0, as the specification says.
fn mark_unverified(header: &mut [u8]) {
    let mut field = PORTS.end;
    while header[field] != 0x20 {
        field += 3 + usize::from(header[field + 2]);
    }
    assert_eq!(header[field + 3..field + 8], [1, 0, 0, 0, 0]);
    header[field + 7] = 1;
}

fn start_haproxy(
    haproxy: &Path,
    testbed: &Testbed,
    directory: &Path,
    to: SocketAddr,
) -> (Program, SocketAddr) {
    let [listen] = address::free();
    let pem = [&testbed.certificate, &testbed.key].map(|file| std::fs::read(file).unwrap());
    std::fs::write(directory.join("haproxy.pem"), pem.concat()).unwrap();
    let text = format!(
        "global\n maxconn 100\ndefaults\n mode tcp\n timeout connect 60s\n timeout client 60s\n \
         timeout server 60s\nlisten tls\n \
         bind {listen} ssl crt haproxy.pem ca-file ca.crt verify optional alpn mqtt,http/1.1\n \
         server upstream {to} send-proxy-v2-ssl-cn proxy-v2-options ssl-cipher,authority\n"
    );
    std::fs::write(directory.join("haproxy.cfg"), text).unwrap();
    let mut command = Command::new(haproxy);
    let program = Program::start(command.args(["-db", "-f", "haproxy.cfg"]).current_dir(directory));
    address::await_port("HAProxy", listen);
    (program, listen)
}

/// `identity` is the directory with the client's certificate, if it has one.
fn client_config(
    testbed: &Testbed,
    suite: SupportedCipherSuite,
    alpn: Option<&str>,
    identity: Option<&Path>,
) -> Arc<ClientConfig> {
    let provider = CryptoProvider { cipher_suites: vec![suite], ..aws_lc_rs::default_provider() };
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[suite.version()])
        .unwrap()
        .with_root_certificates(roots(testbed));
    let mut config = match identity {
        Some(directory) => {
            let chain = vec![CertificateDer::from_pem_file(directory.join("ann.crt")).unwrap()];
            let key = PrivateKeyDer::from_pem_file(directory.join("ann.key")).unwrap();
            builder.with_client_auth_cert(chain, key).unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols.extend(alpn.map(Vec::from));
    Arc::new(config)
}

/// Sends a request, and returns the header that the upstream gets. Its ports are checked and
/// cleared.
fn header(
    config: &Arc<ClientConfig>,
    kind: HandshakeKind,
    host: &'static str,
    address: SocketAddr,
    upstream: &TcpListener,
) -> Vec<u8> {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(wait::DEFAULT_TIMEOUT)).unwrap();
    let ports = [socket.local_addr().unwrap().port(), address.port()].map(u16::to_be_bytes);
    let tls = ClientConnection::new(Arc::clone(config), host.try_into().unwrap()).unwrap();
    let mut client = StreamOwned::new(tls, socket);
    client.write_all(format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes()).unwrap();
    assert_eq!(client.conn.handshake_kind(), Some(kind), "{host} at {address}");

    let mut server = accept(upstream);
    let mut header = vec![0; 16];
    server.read_exact(&mut header).unwrap();
    header.resize(16 + usize::from(u16::from_be_bytes([header[14], header[15]])), 0);
    server.read_exact(&mut header[16..]).unwrap();
    let mut method = [0; 4];
    server.read_exact(&mut method).unwrap();
    assert_eq!(&method, b"GET ");
    // The client gets its ticket while it reads the response.
    server.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
    client.read_exact(&mut [0]).unwrap();

    assert_eq!(header[PORTS], ports.concat());
    header[PORTS].fill(0);
    header
}
