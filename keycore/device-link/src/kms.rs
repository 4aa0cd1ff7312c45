//! The AWS KMS back end. A generated key is found by an alias that is derived from its id, and any
//! other key by its ARN.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use data_encoding::{BASE64, HEXLOWER};
use keycore_link::device::{KeyReference, MAX_SESSIONS};
use keycore_wire::KeyAlgorithm;
use serde_json::{Value, json};

use crate::backend::{Backend, Session};
use crate::failure::Fault;
use crate::lock::lock;
use crate::protocol::{KeyDescription, SignRequest, WrapMethod, Wrapped};
use crate::signature::{KeyType, Scheme, SigningInput};
use crate::uri::KeyUri;

mod client;
mod connection;
mod credentials;
mod sigv4;

use client::{ApiError, Client, Service};
pub(crate) use credentials::CredentialsFile;

/// The key of the encryption context that binds a wrapped secret to its cluster.
const CONTEXT_KEY: &str = "hsm-cluster";

/// The shortest time before deletion that KMS allows.
const DELETION_WINDOW_DAYS: u8 = 7;

/// KMS in one region, with credentials that it has accepted.
pub(crate) struct Kms {
    service: Arc<Service>,
    new_keys: Arc<NewKeys>,
}

/// The ARNs of the keys that this process has created, by alias. KMS may not know a new alias yet.
type NewKeys = Mutex<HashMap<String, String>>;

impl Kms {
    /// `last_good` replaces a credentials file that can't be read.
    pub(crate) fn open(region: String, last_good: Option<&[u8]>) -> Result<Self, Fault> {
        let service = Service::new(region, last_good, |name| std::env::var(name).ok())?;
        let mut kms = Self { service: Arc::new(service), new_keys: Arc::default() };
        kms.open_session()?.probe()?;
        Ok(kms)
    }
}

impl Backend for Kms {
    fn description(&self) -> String {
        self.service.to_string()
    }

    fn mechanisms(&self) -> Vec<String> {
        Vec::new()
    }

    fn max_sessions(&self) -> u16 {
        MAX_SESSIONS
    }

    fn open_session(&mut self) -> Result<Box<dyn Session>, Fault> {
        let client = Client::new(Arc::clone(&self.service))?;
        Ok(Box::new(KmsSession { client, new_keys: Arc::clone(&self.new_keys) }))
    }
}

struct KmsSession {
    client: Client,
    new_keys: Arc<NewKeys>,
}

impl KmsSession {
    /// Returns the `KeyId` parameter for a key.
    fn key_id(&self, key: &KeyReference) -> String {
        if is_arn(key) {
            return String::from_utf8_lossy(&key.id).into_owned();
        }
        self.resolve(alias(key))
    }

    fn resolve(&self, name: String) -> String {
        lock(&self.new_keys).get(&name).cloned().unwrap_or(name)
    }

    /// Returns the ARN of the key with this alias, which is created if necessary.
    fn find_or_create(&mut self, alias: &str, parameters: &Value) -> Result<String, Fault> {
        match self.arn(alias) {
            Err(error) if error.is("NotFoundException") => {}
            found => return Ok(found?),
        }
        let created = self.client.call_once("CreateKey", parameters)?;
        let arn = text(&created["KeyMetadata"], "Arn")?;
        let parameters = json!({ "AliasName": alias, "TargetKeyId": arn });
        let Err(error) = self.client.call_once("CreateAlias", &parameters) else {
            lock(&self.new_keys).insert(alias.to_owned(), arn.clone());
            return Ok(arn);
        };
        // Without an answer, the alias may exist, and a repeated request will find the key.
        if error.is_refusal() {
            let _ = self.schedule_deletion(&arn);
        }
        if error.is("AlreadyExistsException") { Ok(self.arn(alias)?) } else { Err(error.into()) }
    }

    fn arn(&mut self, alias: &str) -> Result<String, ApiError> {
        text(&self.metadata(alias)?, "Arn")
    }

    fn metadata(&mut self, key: &str) -> Result<Value, ApiError> {
        let parameters = json!({ "KeyId": self.resolve(key.to_owned()) });
        Ok(self.client.call("DescribeKey", &parameters)?["KeyMetadata"].clone())
    }

    fn schedule_deletion(&mut self, arn: &str) -> Result<(), ApiError> {
        let parameters = json!({ "KeyId": arn, "PendingWindowInDays": DELETION_WINDOW_DAYS });
        self.client.call("ScheduleKeyDeletion", &parameters).map(drop)
    }

    /// Returns the reference under which a cluster has generated a key, if one has. The engines
    /// need it to recognize a key that they may be about to destroy.
    fn generated_reference(
        &mut self,
        arn: &str,
        metadata: &Value,
    ) -> Result<Option<KeyReference>, ApiError> {
        let label = metadata["Description"].as_str().unwrap_or_default();
        let id = label.strip_prefix("hsm-").and_then(|id| HEXLOWER.decode(id.as_bytes()).ok());
        let Some(id) = id.filter(|id| !id.is_empty()) else { return Ok(None) };
        let key = KeyReference { id, label: label.to_owned() };
        match self.arn(&alias(&key)) {
            Err(error) if error.is("NotFoundException") => Ok(None),
            target => Ok((target? == arn).then_some(key)),
        }
    }

    /// Describes a signing key. The reference is its ARN, unless a cluster has generated it.
    fn public_key(&mut self, key: &str) -> Result<KeyDescription, Fault> {
        let cant_sign =
            || Fault::refused("the key can't sign; a key that unseals can't be adopted");
        let public = match self.client.call("GetPublicKey", &json!({ "KeyId": key })) {
            Err(error) if error.is("UnsupportedOperationException") => return Err(cant_sign()),
            other => other?,
        };
        if public["KeyUsage"] != "SIGN_VERIFY" {
            return Err(cant_sign());
        }
        let arn = text(&public, "KeyId")?;
        // Imported key material may have a copy. The permission for this call is optional.
        let metadata = match self.metadata(&arn) {
            Err(error) if error.is("AccessDeniedException") => Value::Null,
            other => other?,
        };
        let generated = self.generated_reference(&arn, &metadata)?;
        let origin = metadata["Origin"].as_str();
        Ok(KeyDescription {
            key: generated.unwrap_or(KeyReference { id: arn.into_bytes(), label: String::new() }),
            spki: Some(binary(&public, "PublicKey")?),
            extractable: origin.map(|origin| origin != "AWS_KMS"),
        })
    }
}

impl Session for KmsSession {
    fn sign(&mut self, request: &SignRequest) -> Result<Vec<u8>, Fault> {
        let SigningInput { scheme, digest, .. } = SigningInput::new(request)?;
        let scheme = match scheme {
            Scheme::Ecdsa(_) => "ECDSA",
            Scheme::Pss => "RSASSA_PSS",
            Scheme::Pkcs1 => "RSASSA_PKCS1_V1_5",
        };
        let parameters = json!({
            "KeyId": self.key_id(&request.key),
            "Message": BASE64.encode(&digest),
            "MessageType": "DIGEST",
            "SigningAlgorithm": format!("{scheme}_SHA_{}", 8 * digest.len()),
        });
        Ok(binary(&self.client.call("Sign", &parameters)?, "Signature")?)
    }

    fn generate(
        &mut self,
        key: &KeyReference,
        algorithm: KeyAlgorithm,
    ) -> Result<KeyDescription, Fault> {
        let spec = match (KeyType::new(algorithm)?, algorithm) {
            (KeyType::Rsa { bits }, _) => format!("RSA_{bits}"),
            (KeyType::Ec(_), KeyAlgorithm::P256) => "ECC_NIST_P256".into(),
            (KeyType::Ec(_), KeyAlgorithm::P384) => "ECC_NIST_P384".into(),
            (KeyType::Ec(_), _) => "ECC_NIST_P521".into(),
        };
        let parameters =
            json!({ "KeySpec": spec, "KeyUsage": "SIGN_VERIFY", "Description": key.label });
        let arn = self.find_or_create(&alias(key), &parameters)?;
        Ok(KeyDescription { key: key.clone(), ..self.public_key(&arn)? })
    }

    fn describe(&mut self, key: &str) -> Result<KeyDescription, Fault> {
        if !key.starts_with("pkcs11:") {
            return self.public_key(key);
        }
        // The form in which the cluster's keys are listed for every kind of device.
        let uri = key.parse::<KeyUri>().map_err(|error| Fault::refused(error.to_string()))?;
        let id = uri.id.ok_or_else(|| Fault::refused("name a KMS key by its id, ARN or alias"))?;
        self.public_key(&self.key_id(&KeyReference { id, label: String::new() }))
    }

    fn destroy(&mut self, key: &KeyReference) -> Result<(), Fault> {
        if is_arn(key) {
            return Err(Fault::refused("the link destroys only keys of its own"));
        }
        let alias = alias(key);
        let metadata = match self.metadata(&alias) {
            Err(error) if error.is("NotFoundException") => return Ok(()),
            other => other?,
        };
        // Someone may have pointed the alias at another program's key.
        if metadata["Description"] != key.label {
            let reason = format!("{alias} is not deleted: its description is not {}", key.label);
            return Err(Fault::refused(reason));
        }
        let arn = text(&metadata, "Arn")?;
        // The alias goes last, so that a repeated request still finds the key.
        match self.schedule_deletion(&arn) {
            Err(error) if error.is("KMSInvalidStateException") => {}
            other => other?,
        }
        lock(&self.new_keys).remove(&alias);
        match self.client.call("DeleteAlias", &json!({ "AliasName": alias })) {
            Err(error) if !error.is("NotFoundException") => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn create_wrapping_key(&mut self, label: &str) -> Result<String, Fault> {
        self.find_or_create(&format!("alias/{label}"), &json!({ "Description": label }))
    }

    fn wrap(&mut self, key: &str, context: &str, secret: &[u8]) -> Result<Wrapped, Fault> {
        // The default algorithm requires a symmetric key, which can't sign.
        let parameters = json!({
            "KeyId": key,
            "Plaintext": BASE64.encode(secret),
            "EncryptionContext": { CONTEXT_KEY: context },
        });
        let ciphertext = binary(&self.client.call_once("Encrypt", &parameters)?, "CiphertextBlob")?;
        let wrapped = Wrapped { method: WrapMethod::AwsKms, ciphertext };
        verify_slices_are_equal(&self.unwrap(key, context, &wrapped)?, secret)
            .map_err(|_| Fault::refused("KMS does not return the secret that it encrypted"))?;
        Ok(wrapped)
    }

    fn unwrap(&mut self, key: &str, context: &str, wrapped: &Wrapped) -> Result<Vec<u8>, Fault> {
        if wrapped.method != WrapMethod::AwsKms {
            return Err(Fault::refused("the secret was wrapped by a PKCS#11 device"));
        }
        let parameters = json!({
            "KeyId": key,
            "CiphertextBlob": BASE64.encode(&wrapped.ciphertext),
            "EncryptionContext": { CONTEXT_KEY: context },
        });
        Ok(binary(&self.client.call_once("Decrypt", &parameters)?, "Plaintext")?)
    }

    fn probe(&mut self) -> Result<(), Fault> {
        match self
            .client
            .call("GenerateRandom", &json!({ "NumberOfBytes": 1 }))
            .map_err(Fault::from)
        {
            // A missing permission or throttling also shows that KMS knows the credentials.
            Ok(_) | Err(Fault::Request(_)) => Ok(()),
            Err(fault) => Err(fault),
        }
    }
}

fn is_arn(key: &KeyReference) -> bool {
    key.id.starts_with(b"arn:aws")
}

fn alias(key: &KeyReference) -> String {
    format!("alias/hsm-{}", HEXLOWER.encode(&key.id))
}

fn text(response: &Value, field: &'static str) -> Result<String, ApiError> {
    response[field].as_str().map(str::to_owned).ok_or(ApiError::Malformed(field))
}

fn binary(response: &Value, field: &'static str) -> Result<Vec<u8>, ApiError> {
    BASE64.decode(text(response, field)?.as_bytes()).map_err(|_| ApiError::Malformed(field))
}
