//! A proxy whose keys the test controls, and a configurable TLS client.

mod client;
mod client_authority;
pub(crate) mod http;
mod keys;
mod scripted;

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use hsm_proxy::{
    Config, Handler, KeySource, Proxy, ProxySettings, Reloader, RunError, Shutdown, ShutdownHandle,
    SiteSettings, StartError,
};
use rustls::pki_types::CertificateDer;

pub(crate) use self::client::{Client, Connection, get, request};
pub(crate) use self::client_authority::{ClientCa, ClientCertificate};
pub(crate) use self::keys::{PublicKey, Signing};
use self::keys::{TestKeys, key_pair};
pub(crate) use self::scripted::ScriptedUpstream;

/// The time limit for everything that a test waits for.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A placeholder upstream. Sites with this upstream are served by a handler of [`TestProxy`].
const HANDLER_UPSTREAM: &str = "http://127.0.0.1:1";

/// Returns a configuration with these sites. Their `cert` entries are kinds of keys (`p256`,
/// `p384`, `rsa`), for which [`TestProxy::start`] makes certificates.
pub(crate) fn config(sites: &[&[&str]]) -> Config {
    let site = |hosts: &&[&str]| {
        let hosts = hosts.iter().map(|host| host.parse().unwrap()).collect();
        SiteSettings::new(hosts, vec!["p256".into()], HANDLER_UPSTREAM.parse().unwrap())
    };
    Config {
        proxy: ProxySettings {
            listen: vec![SocketAddr::from(([127, 0, 0, 1], 0))],
            admin_listen: Some(SocketAddr::from(([127, 0, 0, 1], 0))),
            workers: 2,
            ..ProxySettings::default()
        },
        sites: sites.iter().map(site).collect(),
        ..Config::default()
    }
}

/// A proxy that runs on threads of this process.
pub(crate) struct TestProxy {
    address: SocketAddr,
    admin: SocketAddr,
    /// The addresses of all listeners for clients.
    pub(crate) addresses: Vec<SocketAddr>,
    /// The address of the listener for plain HTTP, if there is one.
    pub(crate) plain: Option<SocketAddr>,
    certificates: HashMap<String, CertificateDer<'static>>,
    /// The private keys of the sites, for making further certificates.
    pairs: HashMap<String, rcgen::KeyPair>,
    config: Config,
    reloader: Reloader,
    keys: Arc<TestKeys>,
    shutdown: ShutdownHandle,
    thread: Option<JoinHandle<Result<(), RunError>>>,
    _directory: tempfile::TempDir,
}

impl TestProxy {
    pub(crate) fn start(config: Config, signing: Signing) -> Self {
        Self::try_start(config, signing).unwrap()
    }

    pub(crate) fn try_start(mut config: Config, signing: Signing) -> Result<Self, StartError> {
        let directory = tempfile::tempdir().unwrap();
        let keys = TestKeys::new();
        let mut certificates = HashMap::new();
        let mut pairs = HashMap::new();
        for (index, site) in config.sites.iter_mut().enumerate() {
            let hosts: Vec<String> = site.host.iter().map(ToString::to_string).collect();
            let hsm_proxy::CertificateSource::Files(files) = &mut site.cert else { continue };
            for (number, path) in files.iter_mut().enumerate() {
                let kind = path.to_str().unwrap().to_owned();
                let key = key_pair(&kind);
                let certificate = rcgen::CertificateParams::new(hosts.clone())
                    .unwrap()
                    .self_signed(&key)
                    .unwrap();
                *path = directory.path().join(format!("{index}-{number}-{kind}.pem"));
                std::fs::write(&path, certificate.pem()).unwrap();
                let name =
                    if number == 0 { hosts[0].clone() } else { format!("{} {kind}", hosts[0]) };
                certificates.insert(name.clone(), CertificateDer::from(certificate.der().to_vec()));
                keys.add(&key, &hosts[0], signing);
                pairs.insert(name, key);
            }
        }
        let keys = Arc::new(keys);
        let proxy = loop {
            match Self::bind(&config, &keys) {
                // The kernel chose a free TCP port, but a UDP socket has the same number.
                Err(StartError::ListenUdp { source, .. })
                    if source.kind() == io::ErrorKind::AddrInUse
                        && config.proxy.listen.iter().all(|address| address.port() == 0) => {}
                bound => break bound?,
            }
        };
        let reloader = proxy.reloader();
        let address = proxy.local_addresses()[0];
        let addresses = proxy.local_addresses().to_vec();
        let admin = proxy.admin_address().unwrap();
        let plain = proxy.local_addresses().get(1).copied();
        let (shutdown, requested) = Shutdown::new();
        let thread = Some(std::thread::spawn(move || proxy.run_until(&requested)));
        Ok(Self {
            address,
            admin,
            addresses,
            plain,
            certificates,
            pairs,
            config,
            reloader,
            keys,
            shutdown,
            thread,
            _directory: directory,
        })
    }

    fn bind(config: &Config, keys: &Arc<TestKeys>) -> Result<Proxy, StartError> {
        let source: Arc<dyn KeySource> = Arc::clone(keys) as Arc<dyn KeySource>;
        let mut builder = Proxy::builder(config.clone(), source);
        for site in config.sites.iter().filter(|site| site.to == HANDLER_UPSTREAM.parse().unwrap())
        {
            let handler = Handler::new(|connection, _request| {
                let handshake = &connection.handshake;
                let kind = if handshake.resumed { "resumed" } else { "full" };
                let identity =
                    connection.identity.iter().flat_map(hsm_proxy::ClientIdentity::fields);
                let identity: String =
                    identity.map(|(name, value)| format!("{name}: {value}\n")).collect();
                ::http::Response::new(Bytes::from(format!(
                    "{identity}{kind} {}",
                    handshake.version
                )))
            });
            builder = builder.handler(site.host[0].as_str(), handler);
        }
        builder.bind()
    }

    pub(crate) fn bind_only(config: Config) -> Result<(), StartError> {
        Proxy::builder(config, Arc::new(TestKeys::new())).bind().map(drop)
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the certificate of the site with this first host. If the site has several, a space
    /// and the kind of key select one of them.
    pub(crate) fn certificate(&self, host: &str) -> &CertificateDer<'static> {
        &self.certificates[host]
    }

    /// Returns the initial configuration, with the certificates' files.
    pub(crate) fn config(&self) -> Config {
        self.config.clone()
    }

    /// Reloads the proxy with this configuration.
    pub(crate) fn reload(&self, config: &Config) -> Result<Vec<&'static str>, StartError> {
        self.reloader.reload(config)
    }

    /// Replaces the site's certificate file by another certificate for the same key.
    pub(crate) fn renew(&mut self, host: &str) {
        let parameters = rcgen::CertificateParams::new(vec![host.to_owned()]).unwrap();
        let renewed = parameters.self_signed(&self.pairs[host]).unwrap();
        let site = self.config.sites.iter().find(|site| site.host[0].as_str() == host).unwrap();
        std::fs::write(&site.cert.files()[0], renewed.pem()).unwrap();
        assert_ne!(renewed.der(), &self.certificates[host]);
        self.certificates.insert(host.to_owned(), CertificateDer::from(renewed.der().to_vec()));
    }

    /// Replaces the site's certificate with one for a new key that expires at `not_after`. Returns
    /// the key, which is missing from the engines if `is_lost` is set.
    pub(crate) fn renew_with(
        &mut self,
        host: &str,
        not_after: SystemTime,
        is_lost: bool,
    ) -> PublicKey {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        self.keys.add(&key, host, Signing::Immediate);
        let spki = rcgen::PublicKeyData::subject_public_key_info(&key);
        if is_lost {
            self.remove_key(&spki);
        }
        let mut parameters = rcgen::CertificateParams::new(vec![host.to_owned()]).unwrap();
        parameters.not_before = (SystemTime::now() - Duration::from_hours(24 * 60)).into();
        parameters.not_after = not_after.into();
        let renewed = parameters.self_signed(&key).unwrap();
        let site = self.config.sites.iter().find(|site| site.host[0].as_str() == host).unwrap();
        std::fs::write(&site.cert.files()[0], renewed.pem()).unwrap();
        self.certificates
            .insert(format!("{host} renewed"), CertificateDer::from(renewed.der().to_vec()));
        spki
    }

    /// Returns the public key of a site.
    pub(crate) fn public_key(&self, host: &str) -> PublicKey {
        rcgen::PublicKeyData::subject_public_key_info(&self.pairs[host])
    }

    /// Removes a key from the engines.
    pub(crate) fn remove_key(&self, key: &[u8]) {
        self.keys.states.lost.lock().unwrap().insert(key.to_vec());
    }

    /// Returns a removed key to the engines.
    pub(crate) fn import(&self, key: &[u8]) {
        self.keys.states.lost.lock().unwrap().remove(key);
    }

    /// Rotates a key, which is deleted at the time `until`.
    pub(crate) fn retire(&self, key: &[u8], until: SystemTime) {
        self.keys.states.retired.lock().unwrap().insert(key.to_vec(), until);
    }

    /// Sets whether the check of a key can reach an engine.
    pub(crate) fn set_engines_reachable(&self, is_reachable: bool) {
        self.keys.states.unreachable.store(!is_reachable, Relaxed);
    }

    /// Returns how many signatures were requested.
    pub(crate) fn signatures(&self) -> usize {
        *self.keys.sign_requests.count.lock().unwrap()
    }

    /// Reloads with another handshake timeout. A short one must apply only to handshakes that are
    /// meant to time out, because any handshake can be slow on a busy machine.
    pub(crate) fn set_handshake_timeout(&self, timeout: Duration) {
        let mut config = self.config();
        config.timeouts.handshake = timeout;
        self.reload(&config).unwrap();
    }

    pub(crate) fn wait_for_signatures(&self, count: usize) {
        let requested = self.keys.sign_requests.count.lock().unwrap();
        let (requested, waited) = self
            .keys
            .sign_requests
            .changed
            .wait_timeout_while(requested, TEST_TIMEOUT, |requested| *requested < count)
            .unwrap();
        assert!(!waited.timed_out(), "{requested} signatures were requested, not {count}");
    }

    pub(crate) fn release(&self) {
        self.keys.released.send_replace(true);
    }

    /// Makes a certificate for `host` with the key of another site.
    pub(crate) fn other_certificate(&self, key_of: &str, host: &str) -> rcgen::Certificate {
        let parameters = rcgen::CertificateParams::new([host.to_owned()]).unwrap();
        parameters.self_signed(&self.pairs[key_of]).unwrap()
    }

    pub(crate) fn connect_in_background(&self, name: &'static str) -> JoinHandle<io::Result<()>> {
        let client = Client::new(self);
        std::thread::spawn(move || client.connect(name).map(drop))
    }

    /// Returns the complete response of the admin listener.
    pub(crate) fn admin(&self, path: &str) -> String {
        self.admin_with_host("localhost", path)
    }

    /// Like [`Self::admin`], with this `Host` header.
    pub(crate) fn admin_with_host(&self, host: &str, path: &str) -> String {
        let mut stream = TcpStream::connect(self.admin).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    pub(crate) fn metrics(&self) -> String {
        self.admin("/metrics")
    }

    pub(crate) fn wait_for_metric(&self, line: &str) {
        let start = Instant::now();
        while !self.metrics().contains(line) {
            assert!(start.elapsed() < TEST_TIMEOUT, "no {line} in\n{}", self.metrics());
            std::thread::sleep(Duration::from_millis(5)); // poll the metrics
        }
    }

    /// Begins the drain.
    pub(crate) fn request_stop(&self) {
        self.shutdown.request();
    }

    /// Drains the proxy, and waits for it to exit.
    pub(crate) fn stop(&mut self) {
        self.request_stop();
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap().unwrap();
        }
    }
}

impl Drop for TestProxy {
    fn drop(&mut self) {
        self.shutdown.request();
        self.release();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
