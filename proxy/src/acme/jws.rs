//! JSON Web Signatures for ACME requests (RFC 7515, RFC 7517, RFC 7638). They use ES256, with a key
//! in the engines.

use aws_lc_rs::{digest, hmac};
use data_encoding::BASE64URL_NOPAD;
use serde_json::{Value, json};
use x509_parser::asn1_rs::{FromDer, Integer, Sequence};

/// An account's P-256 public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Jwk {
    x: String,
    y: String,
}

/// How a request identifies its key.
#[derive(Debug, Clone, Copy)]
pub(super) enum KeyRef<'a> {
    /// By the public key (`jwk`), when there is no account URL yet.
    Key(&'a Jwk),
    /// By the account URL (`kid`).
    Account(&'a str),
}

/// A request that is not signed yet.
pub(super) struct UnsignedRequest {
    protected: String,
    payload: String,
}

/// Length of a coordinate on P-256, in bytes.
const COORDINATE_LEN: usize = 32;

/// The prefix of a P-256 SubjectPublicKeyInfo, up to the coordinates (RFC 5480).
const P256_SPKI_PREFIX: [u8; 27] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00, 0x04,
];

impl Jwk {
    /// Parses a DER SubjectPublicKeyInfo; `None` if it is not a P-256 key.
    pub(super) fn from_spki(spki: &[u8]) -> Option<Self> {
        let point = spki
            .strip_prefix(&P256_SPKI_PREFIX)
            .filter(|point| point.len() == 2 * COORDINATE_LEN)?;
        let (x, y) = point.split_at(COORDINATE_LEN);
        Some(Self { x: BASE64URL_NOPAD.encode(x), y: BASE64URL_NOPAD.encode(y) })
    }

    fn value(&self) -> Value {
        json!({ "crv": "P-256", "kty": "EC", "x": self.x, "y": self.y })
    }

    /// The thumbprint of RFC 7638, with SHA-256, in base64url.
    pub(super) fn thumbprint(&self) -> String {
        // RFC 7638 demands this order and no spaces. The coordinates have no character that JSON
        // would escape.
        let text = format!(r#"{{"crv":"P-256","kty":"EC","x":"{}","y":"{}"}}"#, self.x, self.y);
        BASE64URL_NOPAD.encode(digest::digest(&digest::SHA256, text.as_bytes()).as_ref())
    }

    /// Returns the external account binding of this key to the CA's customer `kid` (RFC 8555,
    /// section 7.3.4).
    pub(super) fn external_binding(&self, kid: &str, mac_key: &[u8], url: &str) -> Value {
        let protected = encode_json(&json!({ "alg": "HS256", "kid": kid, "url": url }));
        let payload = encode_json(&self.value());
        let key = hmac::Key::new(hmac::HMAC_SHA256, mac_key);
        let mac = hmac::sign(&key, format!("{protected}.{payload}").as_bytes());
        let signature = BASE64URL_NOPAD.encode(mac.as_ref());
        json!({ "protected": protected, "payload": payload, "signature": signature })
    }
}

impl UnsignedRequest {
    /// Creates a request to `url`. Without a payload it is a POST-as-GET (RFC 8555, section 6.3).
    pub(super) fn new(
        key_ref: KeyRef<'_>,
        nonce: &str,
        url: &str,
        payload: Option<&Value>,
    ) -> Self {
        let mut protected = json!({ "alg": "ES256", "nonce": nonce, "url": url });
        match key_ref {
            KeyRef::Key(jwk) => protected["jwk"] = jwk.value(),
            KeyRef::Account(url) => protected["kid"] = url.into(),
        }
        Self {
            protected: encode_json(&protected),
            payload: payload.map(encode_json).unwrap_or_default(),
        }
    }

    /// Returns the JWS signing input.
    pub(super) fn message(&self) -> String {
        format!("{}.{}", self.protected, self.payload)
    }

    /// Returns the request body with this DER signature of [`Self::message`]; `None` if it is not
    /// an ECDSA P-256 signature.
    pub(super) fn with_signature(self, signature: &[u8]) -> Option<Vec<u8>> {
        let signature = BASE64URL_NOPAD.encode(&der_to_fixed(signature)?);
        let body =
            json!({ "protected": self.protected, "payload": self.payload, "signature": signature });
        Some(body.to_string().into_bytes())
    }
}

fn encode_json(value: &Value) -> String {
    BASE64URL_NOPAD.encode(value.to_string().as_bytes())
}

/// Converts an ECDSA signature on P-256 from DER (RFC 3279, section 2.2.3) to two numbers of 32
/// bytes (RFC 7518, section 3.4).
fn der_to_fixed(der: &[u8]) -> Option<[u8; 2 * COORDINATE_LEN]> {
    let (rest, sequence) = Sequence::from_der(der).ok()?;
    let (after_r, r) = Integer::from_der(&sequence.content).ok()?;
    let (after_s, s) = Integer::from_der(after_r).ok()?;
    if !rest.is_empty() || !after_s.is_empty() {
        return None;
    }
    let mut fixed = [0; 2 * COORDINATE_LEN];
    let (r_out, s_out) = fixed.split_at_mut(COORDINATE_LEN);
    for (number, out) in [(r, r_out), (s, s_out)] {
        let bytes = number.as_ref();
        // DER puts a zero before a number whose first bit is set, to keep it positive.
        let bytes = bytes.strip_prefix(&[0]).unwrap_or(bytes);
        let start = COORDINATE_LEN.checked_sub(bytes.len())?;
        out[start..].copy_from_slice(bytes);
    }
    Some(fixed)
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::signature::{
        ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P256_SHA256_FIXED, EcdsaKeyPair, KeyPair,
        UnparsedPublicKey,
    };

    use super::*;

    fn bytes(text: &str) -> Vec<u8> {
        BASE64URL_NOPAD.decode(text.as_bytes()).unwrap()
    }

    #[test]
    fn request_verifies_as_es256_for_any_length_of_r_and_s() {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).unwrap();
        let spki = [&P256_SPKI_PREFIX[..26], pair.public_key().as_ref()].concat();
        let jwk = Jwk::from_spki(&spki).unwrap();
        assert_eq!([&[4][..], &bytes(&jwk.x), &bytes(&jwk.y)].concat(), pair.public_key().as_ref());
        // One signature in 128 has a number that is shorter than 32 bytes.
        for _ in 0..600 {
            let payload = json!({ "a": 1 });
            let unsigned = UnsignedRequest::new(
                KeyRef::Key(&jwk),
                "n",
                "https://ca.example/order",
                Some(&payload),
            );
            let message = unsigned.message();
            let der = pair.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
            let body: Value =
                serde_json::from_slice(&unsigned.with_signature(der.as_ref()).unwrap()).unwrap();
            let signature = bytes(body["signature"].as_str().unwrap());
            UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, pair.public_key().as_ref())
                .verify(message.as_bytes(), &signature)
                .unwrap();
            let protected: Value =
                serde_json::from_slice(&bytes(body["protected"].as_str().unwrap())).unwrap();
            assert_eq!(protected["alg"], "ES256");
            assert_eq!(protected["url"], "https://ca.example/order");
            assert_eq!(protected["jwk"]["kty"], "EC");
        }
        for bad in [&b""[..], &[0x30, 0], &[0x30, 3, 2, 1, 1], &[0x30, 6, 2, 1, 1, 2, 1, 1, 0]] {
            assert_eq!(der_to_fixed(bad), None, "{bad:?}");
        }
        let too_long = [&[0x30, 38, 2, 33][..], &[1; 33], &[2, 1, 1]].concat();
        assert_eq!(der_to_fixed(&too_long), None);
        assert_eq!(Jwk::from_spki(&spki[1..]), None);
    }

    #[test]
    fn post_as_get_has_an_empty_payload() {
        let unsigned =
            UnsignedRequest::new(KeyRef::Account("https://ca.example/7"), "n", "https://u", None);
        assert!(unsigned.message().ends_with('.'), "{}", unsigned.message());
        let protected: Value =
            serde_json::from_slice(&bytes(unsigned.message().trim_end_matches('.'))).unwrap();
        assert_eq!(
            protected,
            json!({
                "alg": "ES256",
                "kid": "https://ca.example/7",
                "nonce": "n",
                "url": "https://u",
            })
        );
    }

    #[test]
    fn thumbprint_matches_the_reference_value() {
        // The key of RFC 7517, appendix A.1; the expected value is `openssl dgst -sha256` of its
        // canonical JSON (RFC 7638).
        let jwk = Jwk {
            x: "MKBCTNIcKUSDii11ySs3526iDZ8AiTo7Tu6KPAqv7D4".to_owned(),
            y: "4Etl6SRW2YiLUrN5vfvVHuhp7x8PxltmWWlbbM4IFyM".to_owned(),
        };
        assert_eq!(jwk.thumbprint(), "cn-I_WNMClehiVp51i_0VpOENW1upEerA8sEam5hn-s");
    }

    #[test]
    fn an_external_binding_is_a_mac_of_the_key() {
        let jwk = Jwk { x: "eA".to_owned(), y: "eQ".to_owned() };
        let binding = jwk.external_binding("kid-1", b"secret", "https://ca.example/account");
        let message = format!(
            "{}.{}",
            binding["protected"].as_str().unwrap(),
            binding["payload"].as_str().unwrap()
        );
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"secret");
        hmac::verify(&key, message.as_bytes(), &bytes(binding["signature"].as_str().unwrap()))
            .unwrap();
        let protected: Value =
            serde_json::from_slice(&bytes(binding["protected"].as_str().unwrap())).unwrap();
        assert_eq!(
            protected,
            json!({ "alg": "HS256", "kid": "kid-1", "url": "https://ca.example/account" })
        );
    }
}
