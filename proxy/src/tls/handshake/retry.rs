//! The HelloRetryRequest (RFC 8446, section 4.1.4). It needs no signature, so a client that gets one
//! joins the signing queue only with its second ClientHello.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::Poll;

use rustix::net::{RecvFlags, recv};
use rustls::server::ClientHello;
use rustls::{NamedGroup, ServerConfig};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio_rustls::Accept;

use super::client_hello::Fields;
use super::handshake_io::{HandshakeIo, MAX_RECORDED};
use crate::config::is_post_quantum;
use crate::peers::socket::Socket;
use crate::peers::transport::{RecordPosition, Transport};
use crate::tls_codec::{take, vector};

/// Whether rustls will request another key share. It reveals that only by taking the step that may
/// sign. A wrong answer costs a second wait, or a refusal during an overload.
pub(super) fn is_needed(
    hello: &ClientHello<'_>,
    fields: &Fields<'_>,
    config: &ServerConfig,
) -> bool {
    let allowed = &config.crypto_provider().kx_groups;
    let offered = hello.named_groups().unwrap_or_default().iter().copied();
    let common = offered.filter(|&group| allowed.iter().any(|it| it.name() == group));
    match common.min_by_key(|&group| rank(group)) {
        Some(selected) => fields.offers_tls13() && !fields.has_key_share(selected),
        None => false,
    }
}

/// rustls selects the client's first group of the lowest rank.
fn rank(group: NamedGroup) -> u8 {
    match group {
        group if is_post_quantum(group) => 0,
        NamedGroup::secp384r1 => 1,
        _ => 2,
    }
}

/// Sends rustls's HelloRetryRequest, and waits for the second ClientHello. That stays unread,
/// because rustls signs as soon as it gets it.
///
/// # Errors
///
/// If the connection fails, or if rustls has answered with an alert instead.
pub(super) async fn exchange(accept: &mut Accept<HandshakeIo<Socket>>) -> io::Result<&Socket> {
    let finished = || io::Error::other("the handshake ended before its second ClientHello");
    accept.get_mut().ok_or_else(finished)?.pause_reading();
    // A new connection always has room for this message.
    let sent = poll_fn(|cx| Poll::Ready(Pin::new(&mut *accept).poll(cx).map_ok(drop))).await;
    if let Poll::Ready(Err(error)) = sent {
        return Err(error);
    }
    let handshake_io = accept.get_mut().ok_or_else(finished)?;
    handshake_io.resume_reading();
    let socket = handshake_io.get_ref();
    // Otherwise rustls has read a part of the client's early data, and the records can't be found.
    if socket.records().is_some_and(RecordPosition::is_at_boundary) {
        await_hello(socket.get_ref()).await?;
    }
    Ok(socket)
}

async fn await_hello(tcp: &TcpStream) -> io::Result<()> {
    while !tcp.ready(Interest::READABLE).await?.is_read_closed() {
        let peeked = tcp.try_io(Interest::READABLE, || {
            let mut buffer = [0; MAX_RECORDED];
            let (length, _) = recv(tcp, &mut buffer[..], RecvFlags::PEEK)?;
            if length < MAX_RECORDED && is_incomplete(&buffer[..length]) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            Ok(())
        });
        match peeked {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            done => return done,
        }
    }
    Ok(())
}

/// Whether rustls would wait for more after these records.
fn is_incomplete(mut records: &[u8]) -> bool {
    const CHANGE_CIPHER_SPEC: u8 = 20;
    const HANDSHAKE: u8 = 22;
    const EARLY_DATA: u8 = 23;

    let mut message = Vec::new();
    while let Some(&[kind, ..]) = take(&mut records, 3) {
        if !matches!(kind, CHANGE_CIPHER_SPEC | HANDSHAKE | EARLY_DATA) {
            return false;
        }
        let Some(content) = vector::<2>(&mut records) else { break };
        if kind == HANDSHAKE {
            message.extend_from_slice(content);
        }
    }
    let mut body = message.get(1..).unwrap_or_default();
    vector::<3>(&mut body).is_none()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::crypto::aws_lc_rs::{ALL_KX_GROUPS, default_provider};
    use rustls::crypto::{CryptoProvider, SupportedKxGroup};
    use rustls::pki_types::PrivateKeyDer;
    use rustls::server::Acceptor;
    use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore};

    use super::*;
    use crate::config::TlsSettings;
    use crate::tls::handshake::client_hello::defragment;

    fn provider(kx_groups: Vec<&'static dyn SupportedKxGroup>) -> Arc<CryptoProvider> {
        Arc::new(CryptoProvider { kx_groups, ..default_provider() })
    }

    fn hello(groups: Vec<&'static dyn SupportedKxGroup>) -> Vec<u8> {
        let config = ClientConfig::builder_with_provider(provider(groups))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let mut client = ClientConnection::new(Arc::new(config), "a".try_into().unwrap()).unwrap();
        let mut records = Vec::new();
        client.write_tls(&mut records).unwrap();
        records
    }

    #[test]
    fn the_prediction_agrees_with_rustls() {
        let site = rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap();
        let key = PrivateKeyDer::try_from(site.signing_key.serialize_der()).unwrap();
        let config =
            ServerConfig::builder_with_provider(provider(TlsSettings::default().kx_groups()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![site.cert.der().clone()], key)
                .unwrap();
        let config = Arc::new(config);
        let mut retries = 0;
        for &first in ALL_KX_GROUPS {
            for &second in ALL_KX_GROUPS.iter().filter(|it| it.name() != first.name()) {
                let records = hello(vec![first, second]);
                let mut acceptor = Acceptor::default();
                acceptor.read_tls(&mut &records[..]).unwrap();
                let accepted = acceptor.accept().unwrap().unwrap();
                let message = defragment(&records);
                let fields = Fields::parse(&message).unwrap();
                let predicted = is_needed(&accepted.client_hello(), &fields, &config);
                let kind = accepted.into_connection(Arc::clone(&config)).unwrap().handshake_kind();
                let is_retry = kind == Some(HandshakeKind::FullWithHelloRetryRequest);
                assert_eq!(predicted, is_retry, "{first:?}, {second:?}");
                retries += usize::from(is_retry);
            }
        }
        assert!(retries > 0);
    }

    #[test]
    fn only_a_whole_hello_or_another_message_ends_the_wait() {
        let message = defragment(&hello(vec![rustls::crypto::aws_lc_rs::kx_group::X25519]));
        for size in [1, 50, 16384] {
            let mut records = vec![23, 3, 3, 0, 2, 22, 22, 20, 3, 3, 0, 1, 1];
            for fragment in message.chunks(size) {
                records.extend([22, 3, 3]);
                records.extend(u16::try_from(fragment.len()).unwrap().to_be_bytes());
                records.extend(fragment);
            }
            assert!(!is_incomplete(&records));
            assert!((0..records.len()).all(|end| is_incomplete(&records[..end])), "{size}");
        }
        assert!(!is_incomplete(&[21, 3, 3, 0, 2, 2, 40]));
        assert!(!is_incomplete(b"GET"));
    }
}
