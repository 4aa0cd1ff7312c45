//! JSON Web Signatures for ACME requests (RFC 7515, RFC 7517, RFC 7638). They use ES384 or ES256,
//! with a key in the engines. [`SignAcme`](keycore_wire::SignAcme) has the templates of their
//! contents.

use aws_lc_rs::{digest, hmac};
use data_encoding::BASE64URL_NOPAD;
use keycore_wire::{AcmeJwk, AcmeText};
use serde_json::{Value, json};
use x509_parser::asn1_rs::{FromDer, Integer, Sequence};

/// A signed request.
pub(super) struct Jws {
    protected: String,
    payload: String,
    pub(super) signature: Vec<u8>,
}

impl Jws {
    /// Combines a signing input and its DER signature; `None` if that is not an ECDSA signature on
    /// the curve of `jwk`.
    pub(super) fn new(jwk: &AcmeJwk, message: &str, signature: &[u8]) -> Option<Self> {
        let (protected, payload) = message.split_once('.')?;
        let number_len = match jwk {
            AcmeJwk::P256(_) => 32,
            AcmeJwk::P384(_) => 48,
        };
        let signature = der_to_fixed(signature, number_len)?;
        Some(Self { protected: protected.to_owned(), payload: payload.to_owned(), signature })
    }

    /// Returns the flattened JSON serialization.
    pub(super) fn serialize(&self) -> Vec<u8> {
        let Self { protected, payload, signature } = self;
        let signature = BASE64URL_NOPAD.encode(signature);
        let body = json!({ "protected": protected, "payload": payload, "signature": signature });
        body.to_string().into_bytes()
    }
}

/// Returns the thumbprint of RFC 7638, with SHA-256, in base64url.
pub(super) fn thumbprint(jwk: &AcmeJwk) -> String {
    BASE64URL_NOPAD.encode(digest::digest(&digest::SHA256, jwk.to_string().as_bytes()).as_ref())
}

/// Returns the header, payload and MAC that bind a key to the CA's customer `kid` (RFC 8555,
/// section 7.3.4).
pub(super) fn external_binding(jwk: &AcmeJwk, kid: &str, mac_key: &[u8], url: &str) -> [String; 3] {
    let protected = encode_json(&json!({ "alg": "HS256", "kid": kid, "url": url }));
    let payload = BASE64URL_NOPAD.encode(jwk.to_string().as_bytes());
    let key = hmac::Key::new(hmac::HMAC_SHA256, mac_key);
    let mac = hmac::sign(&key, format!("{protected}.{payload}").as_bytes());
    [protected, payload, BASE64URL_NOPAD.encode(mac.as_ref())]
}

/// Returns the signing input of a key rollover's outer JWS, for the unrestricted key `jwk`.
pub(super) fn key_change(
    jwk: &AcmeJwk,
    account: &AcmeText,
    nonce: &AcmeText,
    url: &str,
    inner: &Jws,
) -> String {
    let protected = json!({ "alg": jwk.alg(), "kid": account, "nonce": nonce, "url": url });
    format!("{}.{}", encode_json(&protected), BASE64URL_NOPAD.encode(&inner.serialize()))
}

fn encode_json(value: &Value) -> String {
    BASE64URL_NOPAD.encode(value.to_string().as_bytes())
}

/// Converts an ECDSA signature from DER (RFC 3279, section 2.2.3) to two numbers of `number_len`
/// bytes (RFC 7518, section 3.4).
fn der_to_fixed(der: &[u8], number_len: usize) -> Option<Vec<u8>> {
    let (rest, sequence) = Sequence::from_der(der).ok()?;
    let (after_r, r) = Integer::from_der(&sequence.content).ok()?;
    let (after_s, s) = Integer::from_der(after_r).ok()?;
    if !rest.is_empty() || !after_s.is_empty() {
        return None;
    }
    let mut fixed = vec![0; 2 * number_len];
    let (r_out, s_out) = fixed.split_at_mut(number_len);
    for (number, out) in [(r, r_out), (s, s_out)] {
        let bytes = number.as_ref();
        // DER puts a zero before a number whose first bit is set, to keep it positive.
        let bytes = bytes.strip_prefix(&[0]).unwrap_or(bytes);
        let start = number_len.checked_sub(bytes.len())?;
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
    use keycore_wire::{AcmePayload, KeyId, SignAcme};

    use super::*;

    /// The key of RFC 7517, appendix A.1.
    const X: &str = "MKBCTNIcKUSDii11ySs3526iDZ8AiTo7Tu6KPAqv7D4";
    const Y: &str = "4Etl6SRW2YiLUrN5vfvVHuhp7x8PxltmWWlbbM4IFyM";

    fn jwk() -> AcmeJwk {
        let spki = ["MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE", X, Y].map(bytes).concat();
        assert_eq!(AcmeJwk::from_spki(&spki[1..]), None);
        AcmeJwk::from_spki(&spki).unwrap()
    }

    fn parse(text: &str) -> Value {
        if text.is_empty() { Value::Null } else { serde_json::from_slice(&bytes(text)).unwrap() }
    }

    fn bytes(text: &str) -> Vec<u8> {
        BASE64URL_NOPAD.decode(text.as_bytes()).unwrap()
    }

    #[test]
    fn request_verifies_as_es256_for_any_length_of_r_and_s() {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).unwrap();
        // One signature in 128 has a number that is shorter than 32 bytes.
        for _ in 0..600 {
            let message = "aGVhZGVy.e30";
            let der = pair.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
            let body: Value = serde_json::from_slice(
                &Jws::new(&jwk(), message, der.as_ref()).unwrap().serialize(),
            )
            .unwrap();
            let signature = bytes(body["signature"].as_str().unwrap());
            UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, pair.public_key().as_ref())
                .verify(message.as_bytes(), &signature)
                .unwrap();
        }
        for bad in [&b""[..], &[0x30, 0], &[0x30, 3, 2, 1, 1], &[0x30, 6, 2, 1, 1, 2, 1, 1, 0]] {
            assert_eq!(der_to_fixed(bad, 32), None, "{bad:?}");
        }
        let too_long = [&[0x30, 38, 2, 33][..], &[1; 33], &[2, 1, 1]].concat();
        assert_eq!(der_to_fixed(&too_long, 32), None);
    }

    #[test]
    fn every_allowed_string_yields_exactly_the_members_of_the_template() {
        let texts = ('\0'..='\u{ff}').map(|c| format!("{c},{c}status{c}:{c}deactivated{c}"));
        let texts: Vec<AcmeText> = texts.filter_map(|text| text.parse().ok()).collect();
        assert_eq!(texts.len(), 93);
        let key = json!({ "crv": "P-256", "kty": "EC", "x": X, "y": Y });
        let id = KeyId([1; 16]);
        for text in texts {
            let some = || Some(text.clone());
            let by_account = json!({ "alg": "ES256", "kid": text, "nonce": text, "url": text });
            let by_key = json!({ "alg": "ES256", "jwk": key, "nonce": text, "url": text });
            let inner = json!({ "alg": "ES256", "jwk": key, "url": text });
            let contacts = vec![text.clone(); 2];
            let binding = Some([(); 3].map(|()| text.clone()));
            let registration = json!({
                "termsOfServiceAgreed": true,
                "contact": contacts,
                "externalAccountBinding": { "protected": text, "payload": text, "signature": text },
            });
            let names = ["a", "::1"].map(|name| name.parse().unwrap()).into();
            let order = json!({
                "identifiers": [{ "type": "dns", "value": "a" }, { "type": "ip", "value": "::1" }],
                "profile": text,
                "replaces": text,
            });
            for (payload, header, content) in [
                (AcmePayload::Read, &by_account, Value::Null),
                (AcmePayload::Challenge, &by_account, json!({})),
                (AcmePayload::FindAccount, &by_key, json!({ "onlyReturnExisting": true })),
                (
                    AcmePayload::NewAccount { terms_agreed: true, contacts, binding },
                    &by_key,
                    registration,
                ),
                (
                    AcmePayload::NewOrder { names, profile: some(), replaces: some() },
                    &by_account,
                    order,
                ),
                (
                    AcmePayload::Finalize { site_key: id, csr: vec![255] },
                    &by_account,
                    json!({ "csr": "_w" }),
                ),
                (
                    AcmePayload::Revoke { certificate: vec![255], reason: Some(4) },
                    &by_account,
                    json!({ "certificate": "_w", "reason": 4 }),
                ),
                (
                    AcmePayload::take_account(jwk()),
                    &inner,
                    json!({ "account": text, "oldKey": key }),
                ),
            ] {
                let write = |(nonce, account)| {
                    let request = SignAcme::new(id, text.clone(), nonce, account, payload.clone());
                    Some(request.signing_input(&jwk())?.split('.').map(parse).collect::<Vec<_>>())
                };
                let headers = [(None, None), (None, some()), (some(), None), (some(), some())];
                let written: Vec<_> = headers.into_iter().filter_map(write).collect();
                assert_eq!(written, [[header.clone(), content]]);
            }
        }
    }

    #[test]
    fn thumbprint_matches_the_reference_value() {
        // The expected value is `openssl dgst -sha256` of the key's canonical JSON (RFC 7638).
        assert_eq!(thumbprint(&jwk()), "cn-I_WNMClehiVp51i_0VpOENW1upEerA8sEam5hn-s");
    }

    #[test]
    fn an_external_binding_is_a_mac_of_the_key() {
        let url = "https://ca.example/account";
        let [protected, payload, mac] = external_binding(&jwk(), "kid-1", b"secret", url);
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"secret");
        hmac::verify(&key, format!("{protected}.{payload}").as_bytes(), &bytes(&mac)).unwrap();
        assert_eq!(parse(&protected), json!({ "alg": "HS256", "kid": "kid-1", "url": url }));
    }
}
