//! The first flight of a TLS 1.3 client. rustls and OpenSSL can't send `trust_anchors`.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};

use aws_lc_rs::agreement::{self, PrivateKey, X25519};
use aws_lc_rs::signature::{ECDSA_P384_SHA384_ASN1, ML_DSA_44, UnparsedPublicKey};
use aws_lc_rs::{aead, hmac};

use super::issuer::{hash, id, vector};

pub(super) const ECDSA_P384: [u8; 2] = [5, 3];
pub(super) const ML_DSA: [u8; 2] = [9, 4];

const CERTIFICATE: u8 = 11;
const CERTIFICATE_VERIFY: u8 = 15;

/// A certificate whose key has signed the handshake.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Proven {
    pub(super) leaf: Vec<u8>,
    pub(super) is_ml_dsa: bool,
}

/// Returns the content of a `trust_anchors` extension.
pub(super) fn anchors(ids: &[&str]) -> Vec<u8> {
    vector(2, &ids.iter().flat_map(|it| vector(1, &id(it))).collect::<Vec<_>>())
}

pub(super) fn handshake(
    server: SocketAddr,
    host: &str,
    schemes: &[[u8; 2]],
    trust_anchors: Option<&[u8]>,
) -> io::Result<Proven> {
    let private = PrivateKey::generate(&X25519).unwrap();
    let share = [&[0, 29][..], &vector(2, private.compute_public_key().unwrap().as_ref())].concat();
    let mut extensions = vec![
        (0, vector(2, &[&[0][..], &vector(2, host.as_bytes())].concat())),
        (10, vector(2, &[0, 29])),
        (13, vector(2, &schemes.concat())),
        (43, vector(1, &[3, 4])),
        (51, vector(2, &share)),
    ];
    extensions.extend(trust_anchors.map(|content| (51764_u16, content.to_vec())));
    let mut encoded = Vec::new();
    for (kind, content) in extensions {
        encoded.extend([&kind.to_be_bytes()[..], &vector(2, &content)].concat());
    }
    // The version and the random, no session, TLS_AES_128_GCM_SHA256, and no compression.
    let body = [&[3; 34][..], &[0, 0, 2, 0x13, 1, 1, 0], &vector(2, &encoded)].concat();
    let mut transcript = [&[1][..], &vector(3, &body)].concat();
    let mut socket = TcpStream::connect(server)?;
    socket.set_read_timeout(Some(super::TIMEOUT))?;
    socket.write_all(&[&[22, 3, 1][..], &vector(2, &transcript)].concat())?;

    let (_, server_hello) = read_record(&mut socket)?;
    transcript.extend(&server_hello);
    let at = server_hello.windows(8).position(|it| it == [0, 51, 0, 36, 0, 29, 0, 32]).unwrap() + 8;
    let peer = agreement::UnparsedPublicKey::new(&X25519, &server_hello[at..at + 32]);
    let shared = agreement::agree(&private, peer, (), |secret| Ok(secret.to_vec())).unwrap();
    let derived = expand(&mac(&[0; 32], &[0; 32]), "derived", &hash(&[]), 32);
    let secret = expand(&mac(&derived, &shared), "s hs traffic", &hash(&[&transcript]), 32);
    let key = aead::UnboundKey::new(&aead::AES_128_GCM, &expand(&secret, "key", &[], 16));
    let key = aead::LessSafeKey::new(key.unwrap());

    let mut unread = Vec::new();
    let mut leaf = Vec::new();
    let mut sequence = 0;
    loop {
        while unread.len() < 4 || unread.len() < 4 + length(&unread[1..4]) {
            let (header, mut record) = read_record(&mut socket)?;
            if header[0] == 23 {
                let mut nonce = expand(&secret, "iv", &[], 12);
                nonce[11] ^= sequence;
                sequence += 1;
                let nonce = aead::Nonce::try_assume_unique_for_key(&nonce).unwrap();
                let plain = key.open_in_place(nonce, aead::Aad::from(header), &mut record).unwrap();
                let [content @ .., 22] = plain else { return Err(io::Error::other("an alert")) };
                unread.extend_from_slice(content);
            }
        }
        let message: Vec<u8> = unread.drain(..4 + length(&unread[1..4])).collect();
        match message[0] {
            CERTIFICATE => leaf = message[11..11 + length(&message[8..11])].to_vec(),
            CERTIFICATE_VERIFY => return Ok(verify(leaf, &transcript, &message)),
            _ => {}
        }
        transcript.extend(message);
    }
}

fn verify(leaf: Vec<u8>, transcript: &[u8], message: &[u8]) -> Proven {
    let context = b"TLS 1.3, server CertificateVerify\0";
    let signed = [&[b' '; 64][..], context, &hash(&[transcript])].concat();
    let (_, parsed) = x509_parser::parse_x509_certificate(&leaf).unwrap();
    let key = parsed.public_key().subject_public_key.data.to_vec();
    let is_ml_dsa = message[4..6] == ML_DSA;
    let key = match is_ml_dsa {
        true => UnparsedPublicKey::new(&ML_DSA_44, key),
        false => UnparsedPublicKey::new(&ECDSA_P384_SHA384_ASN1, key),
    };
    key.verify(&signed, &message[8..]).expect("a valid handshake signature");
    Proven { leaf, is_ml_dsa }
}

fn read_record(socket: &mut TcpStream) -> io::Result<([u8; 5], Vec<u8>)> {
    let mut header = [0; 5];
    socket.read_exact(&mut header)?;
    let mut content = vec![0; length(&header[3..])];
    socket.read_exact(&mut content)?;
    if header[0] == 21 {
        return Err(io::Error::other(format!("alert {content:?}")));
    }
    Ok((header, content))
}

fn length(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |length, &byte| length << 8 | usize::from(byte))
}

fn mac(key: &[u8], data: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), data).as_ref().to_vec()
}

/// HKDF-Expand-Label (RFC 8446, section 7.1), for at most one block.
fn expand(secret: &[u8], label: &str, context: &[u8], length: u8) -> Vec<u8> {
    let label = vector(1, format!("tls13 {label}").as_bytes());
    let info = [&[0, length][..], &label, &vector(1, context), &[1]].concat();
    mac(secret, &info)[..length.into()].to_vec()
}
