//! Asks an etcd member for its version, its clock and its list of members.
//!
//! etcdctl can't do that: it shows no clock, lists no members without a majority from 3.5 on, and
//! reports a closed port and a refused certificate alike, as a timeout.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use keycore_files::printable;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use time::OffsetDateTime;

use super::credentials::Credentials;
use super::members::{CLIENT_PORT, Members, PEER_PORT};
use crate::error::CliError;
use crate::setup::steps::answers::address::Address;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Enough for the list of 64 members.
const MAX_RESPONSE_LEN: u64 = 256 * 1024;

/// etcd sends about ten.
const MAX_HEADERS: usize = 64;

pub(crate) const CLOCK_ADVICE: &str = "compare the clocks of both machines (date -u), correct the \
                                       wrong one, and run this command again";

/// A TLS client with a member's certificate.
#[derive(Clone)]
pub(crate) struct Probe(Arc<ClientConfig>);

/// A member's response on its client port.
pub(crate) struct Greeting {
    pub(crate) version: String,
    /// How far its clock is ahead of this machine's.
    pub(crate) clock_ahead: time::Duration,
}

#[derive(Deserialize)]
struct Versions {
    etcdserver: String,
}

enum Failure {
    Unresolved(io::Error),
    Closed(io::Error),
    /// The connection from this address was established, but had no usable response.
    NoResponse(IpAddr, io::Error),
}

impl Probe {
    /// Returns `None` if the key is damaged, or is not that of the certificate.
    pub(crate) fn new(credentials: &Credentials) -> Option<Self> {
        let mut roots = RootCertStore::empty();
        for ca in credentials.ca.chain() {
            roots.add(CertificateDer::from(ca)).ok()?;
        }
        let key = PrivateKeyDer::from_pem_slice(credentials.key.as_bytes()).ok()?;
        let chain = vec![CertificateDer::from(credentials.certificate.der().to_vec())];
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider);
        let builder = builder.with_safe_default_protocol_versions().ok()?;
        let config = builder.with_root_certificates(roots).with_client_auth_cert(chain, key);
        Some(Self(Arc::new(config.ok()?)))
    }

    pub(crate) fn greet(&self, address: &Address) -> Result<Greeting, CliError> {
        let advice = "see journalctl -u hsm-etcd there. It responds only while a majority of the \
                      key machines runs, and while its clock is correct (date -u)";
        let (versions, date): (Versions, _) = self
            .get(address, CLIENT_PORT, "/version")
            .map_err(|failure| failure.explain(address, CLIENT_PORT, |_| advice.to_owned()))?;
        let clock_ahead = date - OffsetDateTime::now_utc();
        Ok(Greeting { version: printable(&versions.etcdserver), clock_ahead })
    }

    /// On this port, etcd also checks that the connection comes from the certificate's address.
    pub(crate) fn members(&self, address: &Address) -> Result<Members, CliError> {
        let advice = |source| {
            format!(
                "etcd admits a member only from its own address, and this machine connects from \
                 {source}. Check that this is the machine that was named in --add-machine, and \
                 that its name resolves to {source} on {address}"
            )
        };
        match self.get(address, PEER_PORT, "/members") {
            Ok((members, _)) => Ok(members),
            Err(failure) => Err(failure.explain(address, PEER_PORT, advice)),
        }
    }

    /// Returns whether anything accepts connections on a member's peer port.
    pub(crate) fn is_listening(address: &Address) -> bool {
        connect(address, PEER_PORT).is_ok()
    }

    fn get<T: DeserializeOwned>(
        &self,
        address: &Address,
        port: u16,
        path: &str,
    ) -> Result<(T, OffsetDateTime), Failure> {
        let socket = connect(address, port)?;
        let source = socket.local_addr().map_err(Failure::Closed)?.ip();
        let exchange = || {
            socket.set_read_timeout(Some(TIMEOUT))?;
            let name = ServerName::try_from(address.host().to_owned()).map_err(io::Error::other)?;
            let tls = ClientConnection::new(Arc::clone(&self.0), name).map_err(io::Error::other)?;
            let mut stream = StreamOwned::new(tls, socket);
            // With HTTP/1.0, the body is not chunked.
            stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
            read_response(BufReader::new(stream.take(MAX_RESPONSE_LEN)))
        };
        exchange().map_err(|error| Failure::NoResponse(source, error))
    }
}

impl Failure {
    /// `otherwise` returns the advice for a connection from this address that had no response.
    fn explain(
        self,
        address: &Address,
        port: u16,
        otherwise: impl FnOnce(IpAddr) -> String,
    ) -> CliError {
        let (error, advice) = match self {
            Self::Unresolved(error) => {
                (error, "each key machine must resolve the names of all others".to_owned())
            }
            Self::Closed(error) => {
                let advice = format!(
                    "check that hsm-etcd runs there, and that each firewall admits the TCP ports \
                     {CLIENT_PORT} and {PEER_PORT} between the key machines. If that machine is \
                     lost, first run hsm setup --remove-machine {address} on a remaining one"
                );
                (error, advice)
            }
            Self::NoResponse(source, error) => {
                let advice = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                    Some(rustls::Error::InvalidCertificate(
                        CertificateError::NotValidYetContext { .. }
                        | CertificateError::ExpiredContext { .. },
                    )) => CLOCK_ADVICE.to_owned(),
                    Some(rustls::Error::InvalidCertificate(_)) => {
                        "another server has that address and port: check the address, and get a \
                         new join file if the cluster was set up again"
                            .to_owned()
                    }
                    _ => otherwise(source),
                };
                (error, advice)
            }
        };
        let problem = format!("can't use etcd at {address}:{port}: {error}");
        CliError::setup(CliError::NO_ENGINE, problem, advice)
    }
}

fn connect(address: &Address, port: u16) -> Result<TcpStream, Failure> {
    let mut failure = Failure::Unresolved(io::ErrorKind::NotFound.into());
    for target in (address.host(), port).to_socket_addrs().map_err(Failure::Unresolved)? {
        match TcpStream::connect_timeout(&target, TIMEOUT) {
            Ok(socket) => return Ok(socket),
            Err(error) => failure = Failure::Closed(error),
        }
    }
    Err(failure)
}

/// Returns a response's JSON body, and its `Date` header. It reads no further, because etcd may
/// wait five seconds before it closes the connection.
fn read_response<T: DeserializeOwned>(mut reader: impl BufRead) -> io::Result<(T, OffsetDateTime)> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if reader.read_until(b'\n', &mut head)? == 0 {
            return Err(io::Error::other("it closed the connection"));
        }
    }
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    if let Err(error) = response.parse(&head) {
        return Err(io::Error::other(format!("its response is not HTTP: {error}")));
    }
    if response.code != Some(200) {
        let head = String::from_utf8_lossy(&head);
        return Err(io::Error::other(printable(head.lines().next().unwrap_or_default())));
    }
    let date = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case("date"));
    let Some(date) = date.and_then(|date| parse_date(date.value)) else {
        return Err(io::Error::other("its response has no date"));
    };
    Ok((T::deserialize(&mut serde_json::Deserializer::from_reader(reader))?, date))
}

fn parse_date(value: &[u8]) -> Option<OffsetDateTime> {
    let date = httpdate::parse_http_date(str::from_utf8(value).ok()?).ok()?;
    Some(date.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATE: &str = "Date: Sun, 09 Sep 2001 01:46:40 GMT\r\n";

    #[test]
    fn a_members_response_is_read_up_to_the_end_of_its_json() {
        let text = format!("HTTP/1.0 200 OK\r\n{DATE}\r\n{{\"etcdserver\":\"3.5.16\"}}unread");
        let mut rest = text.as_bytes();
        let (versions, date): (Versions, _) = read_response(&mut rest).unwrap();
        assert_eq!(versions.etcdserver, "3.5.16");
        assert_eq!(date.unix_timestamp(), 1_000_000_000);
        assert_eq!(rest, b"unread");
    }

    #[test]
    fn a_members_unusable_response_is_explained() {
        for (text, expected) in [
            ("", "it closed the connection"),
            ("HTTP/1.0 200 OK\r\n", "it closed the connection"),
            ("SSH-2.0-OpenSSH\r\n\r\n", "its response is not HTTP: invalid HTTP version"),
            ("HTTP/1.0 503 Service Unavailable\r\n\r\n", "HTTP/1.0 503 Service Unavailable"),
            ("HTTP/1.0 200 OK\r\n\r\n{}", "its response has no date"),
            ("HTTP/1.0 200 OK\r\nDate: today\r\n\r\n{}", "its response has no date"),
        ] {
            let error = read_response::<Versions>(text.as_bytes()).err().unwrap();
            assert_eq!(error.to_string(), expected, "{text:?}");
        }
    }
}
