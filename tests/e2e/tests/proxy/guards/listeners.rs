//! No combination of listener, server name, ALPN, session ticket and `Host` gets past the guards of
//! a stream, or past a site's `listen`.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use hsm_e2e::{ProxyProcess, Upstream, address};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use toml::Table;

use crate::testbed::{self, Testbed};

/// The keys that refuse the test's client. `{ca}` has issued none of its certificates.
const GUARDS: [&str; 4] = [
    "allow = ['10.0.0.0/8']",
    "deny = ['127.0.0.0/8']",
    "client-auth = 'require'\nclient-ca = '{ca}'",
    "min-tls = '1.3'",
];

/// The status of the site that is limited to a listener on which no client is expected.
const LIMITED: &str = "403";

/// The status of the open site.
const OPEN: &str = "404";

#[test]
fn no_name_or_ticket_reaches_a_guarded_stream_or_a_site_of_another_listener() {
    let directory = tempfile::tempdir().unwrap();
    let testbed = Testbed::start();
    let upstream = Upstream::start();
    let [internal, guarded, open] = address::free();
    let certificate = testbed.certificate.to_str().unwrap();
    let to = upstream.url().replace("http:", "tcp:");
    let names: Vec<_> = (0..GUARDS.len()).map(|index| format!("s{index}.example.org")).collect();
    let proxy =
        ProxyProcess::start_with(&testbed.stack, directory.path(), "a", |default, shared| {
            let mut text = format!(
                "[[site]]\nhost = '*.example.org'\ncert = '{certificate}'\nto = 'respond:{OPEN}'\n\
             [[site]]\nhost = 'limited.example.org'\ncert = '{certificate}'\n\
             to = 'respond:{LIMITED}'\nlisten = ['{internal}']\n"
            );
            for (index, (name, guard)) in names.iter().zip(GUARDS).enumerate() {
                let keys = format!("host = '{name}'\ncert = '{certificate}'\nto = '{to}'");
                text += &format!(
                    "[[stream]]\n{keys}\nlisten = ['{shared}', '{guarded}']\ndefault = {}\n\
                 {guard}\n[[stream]]\n{keys}\nlisten = ['{open}']\n",
                    index == 0
                );
            }
            let mut config: Table = text.replace("{ca}", certificate).parse().unwrap();
            config.insert("hsm".into(), default.parse::<Table>().unwrap()["hsm"].clone());
            let listen = vec![shared.to_string(), internal.to_string()];
            testbed::set(&mut config, "proxy", "listen", listen);
            testbed::set(&mut config, "proxy", "workers", 1);
            config.to_string()
        });

    let mut statuses = BTreeSet::new();
    for alpn in [None, Some("http/1.1"), Some("imap")] {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(certificate).unwrap()).unwrap();
        let mut tls = ClientConfig::builder_with_provider(hsm_e2e::tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS12])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        tls.alpn_protocols = alpn.iter().map(|id| id.as_bytes().to_vec()).collect();
        let with_sni = Arc::new(tls.clone());
        tls.enable_sni = false;
        let without_sni = Arc::new(tls);
        if alpn.is_none() {
            let name = "other.example.org";
            assert_eq!(status(proxy.address, &with_sni, name, name).as_deref(), Some(OPEN));
        }
        for name in names.iter().map(String::as_str).chain(["limited.example.org"]) {
            for spelling in [name.to_owned(), name.to_uppercase(), format!("{name}.")] {
                // Both the control and the source of a ticket for the same name.
                let unguarded = if name.starts_with('s') { open } else { internal };
                let reach = || status(unguarded, &with_sni, &spelling, name);
                if alpn.is_none() {
                    let expected = if unguarded == open { "200" } else { LIMITED };
                    assert_eq!(reach().as_deref(), Some(expected), "{spelling}");
                }
                for address in [proxy.address, guarded] {
                    for (tls, sni) in [
                        (&with_sni, &*spelling),
                        (&without_sni, &*spelling),
                        (&with_sni, "other.example.org"),
                    ] {
                        reach();
                        let status = status(address, tls, sni, &spelling);
                        assert!(
                            matches!(status.as_deref(), None | Some("421")),
                            "{status:?} from {address} for {sni}, Host {spelling}, ALPN {alpn:?}"
                        );
                        statuses.insert(status);
                    }
                }
            }
        }
    }
    assert_eq!(statuses.len(), 2, "{statuses:?}");
}

/// Sends a request, which a stream relays to its server. Returns the status of any response.
fn status(address: SocketAddr, tls: &Arc<ClientConfig>, sni: &str, host: &str) -> Option<String> {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_nodelay(true).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(50))).unwrap();
    let tls = ClientConnection::new(Arc::clone(tls), sni.to_owned().try_into().unwrap()).unwrap();
    let mut stream = StreamOwned::new(tls, socket);
    let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut line = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut line).ok()?;
    Some(String::from_utf8_lossy(&line["HTTP/1.1 ".len()..]).into_owned())
}
