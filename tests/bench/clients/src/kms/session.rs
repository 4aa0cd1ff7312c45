//! The requests of one connection, and the checks of their replies.

use std::collections::VecDeque;

use aws_lc_rs::digest::{SHA256, digest};
use clap::ValueEnum;
use data_encoding::BASE64;
use serde_json::{Value, json};

use super::Load;
use super::http::Connection;
use super::sigv4::AccessKey;
use crate::Error;

/// Plaintext length in bytes, the same as a data key's.
const PLAINTEXT_LEN: usize = 32;

/// How many of its latest ciphertexts a connection keeps, to decrypt them in turn.
const MAX_CIPHERTEXTS: usize = 4;

/// Additional authenticated data in the style of AWS KMS, which uses it to bind a ciphertext to its
/// key.
const XKS_AAD: &str = "arn:aws:kms:us-east-1:111122223333:key/1234abcd-12ab-34cd-56ef-1234567890ab";

/// The fields of an XKS encrypt response, in the order in which the integrity value hashes them.
const XKS_PARTS: [&str; 4] =
    ["ciphertextMetadata", "initializationVector", "ciphertext", "authenticationTag"];

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Api {
    Kms,
    Transit,
    Xks,
}

pub(super) struct Session<'a> {
    load: &'a Load,
    connection: Connection,
    access_key: AccessKey,
    /// Recent plaintexts, each with the request that decrypts its ciphertext.
    ciphertexts: VecDeque<(String, Value)>,
}

impl<'a> Session<'a> {
    pub(super) fn open(load: &'a Load) -> Result<Self, Error> {
        let file: Value = serde_json::from_slice(&std::fs::read(&load.access_key)?)?;
        let [id, secret] =
            ["id", "secret"].map(|field| file[field].as_str().unwrap_or("").to_owned());
        let mut session = Self {
            load,
            connection: Connection::new(load.connect, load.ca.as_deref())?,
            access_key: AccessKey { id, secret },
            ciphertexts: VecDeque::new(),
        };
        session.encrypt()?;
        session.decrypt()?;
        Ok(session)
    }

    pub(super) fn encrypt(&mut self) -> Result<(), Error> {
        let mut random = [0; PLAINTEXT_LEN];
        aws_lc_rs::rand::fill(&mut random).map_err(|_| "no random bytes")?;
        let plaintext = BASE64.encode(&random);
        let request = match self.load.api {
            Api::Kms => {
                let key = format!("alias/{}", self.load.key);
                let reply =
                    self.call("Encrypt", json!({ "KeyId": key, "Plaintext": plaintext }))?;
                json!({ "CiphertextBlob": ciphertext(&reply["CiphertextBlob"], "")? })
            }
            Api::Transit => {
                let reply = self.call("Encrypt", json!({ "plaintext": plaintext }))?;
                json!({ "ciphertext": ciphertext(&reply["data"]["ciphertext"], "vault:v1:")? })
            }
            Api::Xks => {
                let algorithm = "ciphertextDataIntegrityValueAlgorithm";
                let request = json!({ "plaintext": plaintext, algorithm: "SHA_256" });
                let reply = self.call("Encrypt", request)?;
                check_integrity(&reply)?;
                XKS_PARTS.into_iter().map(|name| (name, reply[name].clone())).collect()
            }
        };
        self.ciphertexts.truncate(MAX_CIPHERTEXTS - 1);
        self.ciphertexts.push_front((plaintext, request));
        Ok(())
    }

    pub(super) fn decrypt(&mut self) -> Result<(), Error> {
        let (plaintext, request) = self.ciphertexts[0].clone();
        self.ciphertexts.rotate_left(1);
        let reply = self.call("Decrypt", request)?;
        let decrypted = match self.load.api {
            Api::Kms => &reply["Plaintext"],
            Api::Transit => &reply["data"]["plaintext"],
            Api::Xks => &reply["plaintext"],
        };
        if *decrypted == plaintext { Ok(()) } else { Err("the plaintext does not match".into()) }
    }

    pub(super) fn decrypt_all(&mut self) -> Result<(), Error> {
        (0..self.ciphertexts.len()).try_for_each(|_| self.decrypt())
    }

    fn call(&mut self, operation: &str, mut request: Value) -> Result<Value, Error> {
        let key = &self.load.key;
        let verb = operation.to_ascii_lowercase();
        let path = match self.load.api {
            Api::Kms => "/".to_owned(),
            Api::Transit => format!("/v1/transit/{verb}/{key}"),
            Api::Xks => {
                request["encryptionAlgorithm"] = "AES_GCM".into();
                request["additionalAuthenticatedData"] = BASE64.encode(XKS_AAD.as_bytes()).into();
                request["requestMetadata"] = json!({
                    "awsPrincipalArn": "arn:aws:iam::111122223333:user/bench",
                    "kmsKeyArn": XKS_AAD,
                    "kmsOperation": operation,
                    "kmsRequestId": "00000000-0000-4000-8000-000000000000",
                });
                format!("/kms/xks/v1/keys/{key}/{verb}")
            }
        };
        let body = request.to_string();
        let headers = match self.load.api {
            Api::Kms => self.access_key.sign(&path, Some(operation), &body)?,
            Api::Transit => format!("x-vault-token: {}\r\n", self.access_key.secret),
            Api::Xks => self.access_key.sign(&path, None, &body)?,
        };
        self.connection.post(&path, &headers, &body)
    }
}

/// Checks that the ciphertext is long enough for a nonce, the plaintext and a tag.
fn ciphertext<'a>(value: &'a Value, prefix: &str) -> Result<&'a Value, Error> {
    let text = value.as_str().and_then(|text| text.strip_prefix(prefix)).ok_or("no ciphertext")?;
    let is_long_enough = BASE64.decode(text.as_bytes())?.len() >= 12 + PLAINTEXT_LEN + 16;
    if is_long_enough { Ok(value) } else { Err("the ciphertext is too short".into()) }
}

fn check_integrity(reply: &Value) -> Result<(), Error> {
    let mut bytes = XKS_AAD.as_bytes().to_vec();
    for name in XKS_PARTS {
        bytes.extend(BASE64.decode(reply[name].as_str().ok_or("an incomplete reply")?.as_bytes())?);
    }
    let expected = BASE64.encode(digest(&SHA256, &bytes).as_ref());
    let is_valid = reply["ciphertextDataIntegrityValue"] == expected;
    if is_valid { Ok(()) } else { Err("the integrity value does not match".into()) }
}
