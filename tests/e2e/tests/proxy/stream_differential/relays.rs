//! The two proxies and their upstreams. A proxy has one port for each kind of server.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::process::{Command, Stdio};
use std::sync::Arc;

use hsm_e2e::wait::DEFAULT_TIMEOUT;
use hsm_e2e::{Program, StandaloneProxy, address, tool};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{SocketFlags, accept_with};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tempfile::TempDir;

use super::endpoint::{Endpoint, Pair, Transport};
use crate::testbed::Testbed;

const HOST: &str = "example.org";

/// A running proxy.
pub(super) struct Relay<'a> {
    pub(super) name: &'static str,
    pub(super) pid: i32,
    /// In the order of [`Transport::ALL`].
    ports: [SocketAddr; 4],
    servers: &'a Servers,
    _ours: Option<StandaloneProxy>,
    _haproxy: Option<Program>,
}

impl<'a> Relay<'a> {
    pub(super) fn ours(testbed: &Testbed, servers: &'a Servers) -> Self {
        let ports = address::free();
        let certificate = &testbed.certificate;
        // This continues the table `[timeouts]`.
        let mut tables = "upstream-connect = '60s'\n".to_owned();
        for (index, transport) in Transport::ALL.into_iter().enumerate() {
            let address = &servers.listeners[index].1;
            let server = match transport {
                Transport::Tcp => format!("servers = ['tcp://{address}']"),
                Transport::Unix => format!("servers = ['unix:{address}']"),
                Transport::Tls12 | Transport::Tls13 => format!(
                    "servers = ['tls://{address}']\ntls-name = '{HOST}'\ntls-ca = {certificate:?}"
                ),
            };
            tables += &format!(
                "[[upstream]]\nname = 'server-{index}'\n{server}\n\
                 [[stream]]\nlisten = ['{port}']\nhost = '{HOST}'\ncert = {certificate:?}\n\
                 to = 'server-{index}'\n",
                port = ports[index],
            );
        }
        let mut proxy = StandaloneProxy::new(servers.directory.path());
        let engines = [0, 1].map(|replica| testbed.stack.engine_socket(replica));
        proxy.start(&engines, &testbed.stack.password_file("web"), &tables);
        let pid = proxy.pid();
        Self { name: "hsm-proxy", pid, ports, servers, _ours: Some(proxy), _haproxy: None }
    }

    pub(super) fn haproxy(testbed: &Testbed, servers: &'a Servers) -> Self {
        let ports = address::free();
        let bundle = servers.directory.path().join("bundle.pem");
        let pem = [&testbed.certificate, &testbed.key].map(|file| fs::read(file).unwrap());
        fs::write(&bundle, pem.concat()).unwrap();
        let mut text = "global\n nbthread 1\n maxconn 100\n\
                        defaults\n mode tcp\n timeout connect 1h\n timeout client 1h\n \
                        timeout server 1h\n"
            .to_owned();
        for (index, transport) in Transport::ALL.into_iter().enumerate() {
            text += &format!(
                "listen server-{index}\n bind {port} ssl crt {bundle:?}\n \
                 server s {address} {tls}\n",
                port = ports[index],
                address = servers.listeners[index].1,
                tls = if transport.is_tls() { "ssl verify none" } else { "" },
            );
        }
        let file = servers.directory.path().join("haproxy.cfg");
        fs::write(&file, text).unwrap();
        let mut command = Command::new(tool::require("haproxy"));
        let program = Program::start(command.args(["-db", "-f"]).arg(file).stdin(Stdio::null()));
        for port in ports {
            address::await_port("HAProxy", port);
        }
        let pid = program.pid().as_raw_pid();
        Self { name: "HAProxy", pid, ports, servers, _ours: None, _haproxy: Some(program) }
    }

    /// Opens a stream, and completes the handshakes on both sides of the proxy.
    pub(super) fn connect(&self, client: Transport, server: Transport) -> Pair {
        let Servers { listeners, tls12, tls13, .. } = self.servers;
        let configs =
            |transport: Transport| if transport == Transport::Tls12 { tls12 } else { tls13 };
        let socket = TcpStream::connect(self.ports[server as usize]).unwrap();
        let config = Arc::clone(&configs(client).0);
        let tls = ClientConnection::new(config, HOST.try_into().unwrap()).unwrap();
        let client = handshake(socket, tls.into());
        let socket = accept_with(&listeners[server as usize].0, SocketFlags::CLOEXEC)
            .unwrap_or_else(|error| panic!("{} does not connect: {error}", self.name));
        let server = match server {
            Transport::Unix => Endpoint::new(socket, None),
            Transport::Tcp => {
                let socket = TcpStream::from(socket);
                socket.set_nodelay(true).unwrap();
                Endpoint::new(socket.into(), None)
            }
            Transport::Tls12 | Transport::Tls13 => {
                let tls = ServerConnection::new(Arc::clone(&configs(server).1)).unwrap();
                handshake(socket.into(), tls.into())
            }
        };
        Pair::new(client, server)
    }
}

/// The listening sockets that both proxies connect to, and the TLS configurations of both sides.
pub(super) struct Servers {
    /// Each socket with its address, in the order of [`Transport::ALL`].
    listeners: [(OwnedFd, String); 4],
    tls12: (Arc<ClientConfig>, Arc<ServerConfig>),
    tls13: (Arc<ClientConfig>, Arc<ServerConfig>),
    directory: TempDir,
}

impl Servers {
    pub(super) fn listen(testbed: &Testbed) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let listeners = Transport::ALL.map(|transport| {
            let (socket, address) = if transport == Transport::Unix {
                let path = directory.path().join("server.sock");
                (OwnedFd::from(UnixListener::bind(&path).unwrap()), path.display().to_string())
            } else {
                let listener = TcpListener::bind("127.0.0.1:0").unwrap();
                let address = listener.local_addr().unwrap();
                (OwnedFd::from(listener), address.to_string())
            };
            // This also limits `accept`.
            set_socket_timeout(&socket, Timeout::Recv, Some(DEFAULT_TIMEOUT)).unwrap();
            (socket, address)
        });
        // With more groups, HAProxy spends most of the test's CPU time on P-384.
        let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
        let provider = Arc::new(CryptoProvider { kx_groups, ..default_provider() });
        let [tls12, tls13] = [&TLS12, &TLS13].map(|version| {
            let certificate = CertificateDer::from_pem_file(&testbed.certificate).unwrap();
            let key = PrivateKeyDer::from_pem_file(&testbed.key).unwrap();
            let mut roots = RootCertStore::empty();
            roots.add(certificate.clone()).unwrap();
            let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(roots)
                .with_no_client_auth();
            // Otherwise each proxy would be offered the other's tickets.
            client.resumption = Resumption::disabled();
            let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![certificate], key)
                .unwrap();
            (Arc::new(client), Arc::new(server))
        });
        Self { listeners, tls12, tls13, directory }
    }
}

fn handshake(mut socket: TcpStream, mut tls: Connection) -> Endpoint {
    socket.set_nodelay(true).unwrap();
    socket.set_read_timeout(Some(DEFAULT_TIMEOUT)).unwrap();
    while tls.is_handshaking() || tls.wants_write() {
        tls.complete_io(&mut socket).unwrap();
    }
    Endpoint::new(socket.into(), Some(tls))
}
