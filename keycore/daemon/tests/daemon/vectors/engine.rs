//! A real engine, and a crypto user who imports the keys of the vectors.

use std::collections::HashMap;
use std::time::Duration;

use aws_lc_rs::{hmac, rand};
use keycore_client::blocking::Client;
use keycore_client::{Endpoint, Error, Identity};
use keycore_wire::{
    ActivateCluster, Attributes, CipherMechanism, Decrypt, Hash, IdempotencyKey, ImportKey,
    InitializeCluster, KeyId, KeyTemplate, Operation, PlainKey, RefusalCode, Role, Secret,
    SignData, SignMechanism, Signer, UserCreate, VerifyData,
};

use super::table::Verdict;
use crate::fixture::Daemon;

const PASSWORD: &[u8] = b"correct horse battery";

/// Refusals that mean that the engine has found the vector to be invalid.
const INVALID_VECTOR_CODES: [RefusalCode; 4] = [
    RefusalCode::WrongSignature,
    RefusalCode::DecryptionFailed,
    RefusalCode::WrongInput,
    RefusalCode::InvalidKey,
];

/// The kind of key that a vector has.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Form {
    Pkcs8,
    Aes,
    Secret,
}

pub(super) struct Engine {
    client: Client,
    keys: HashMap<(Form, Attributes, Vec<u8>), Result<KeyId, RefusalCode>>,
    labels: usize,
    _daemon: Daemon,
}

impl Engine {
    pub(super) fn start() -> Self {
        let daemon = Daemon::start("replicas = 1\n");
        let endpoint = Endpoint::Unix(daemon.socket(0));
        let mut client = Client::connect(&[endpoint], Duration::from_secs(60)).unwrap();
        client.call(&InitializeCluster).unwrap();
        let password = || Secret::new(PASSWORD.to_vec());
        client
            .call(&ActivateCluster { admin: "root".parse().unwrap(), password: password() })
            .unwrap();
        client.login(&Identity::with_password("root".parse().unwrap(), password())).unwrap();
        let user = UserCreate {
            idempotency_key: new_idempotency_key(),
            name: "web".parse().unwrap(),
            role: Role::CryptoUser,
            password: Some(password()),
            peer_uid: None,
        };
        client.call(&user).unwrap();
        client.login(&Identity::with_password("web".parse().unwrap(), password())).unwrap();
        Self { client, keys: HashMap::new(), labels: 0, _daemon: daemon }
    }

    /// Returns the reply, or the code of the refusal.
    pub(super) fn call<T: Operation>(&mut self, operation: &T) -> Result<T::Reply, RefusalCode> {
        match self.client.call(operation) {
            Ok(reply) => Ok(reply),
            Err(Error::Refused(refusal)) => Err(refusal.code),
            Err(other) => panic!("{}: {other}", T::NAME),
        }
    }

    /// Returns a template with a new label.
    pub(super) fn template(&mut self, usage: Attributes) -> KeyTemplate {
        self.labels += 1;
        KeyTemplate::new(format!("vector-{}", self.labels).parse().unwrap(), usage)
    }

    /// Imports a key, unless it was imported before.
    pub(super) fn key(
        &mut self,
        form: Form,
        usage: Attributes,
        bytes: &[u8],
    ) -> Result<KeyId, RefusalCode> {
        let name = (form, usage, bytes.to_vec());
        if let Some(known) = self.keys.get(&name) {
            return *known;
        }
        let secret = Secret::new(bytes.to_vec());
        let key = match form {
            Form::Pkcs8 => PlainKey::Pkcs8(secret),
            Form::Aes => PlainKey::Aes(secret),
            Form::Secret => PlainKey::GenericSecret(secret),
        };
        let template = self.template(usage);
        let created = self
            .call(&ImportKey { idempotency_key: new_idempotency_key(), template, key })
            .map(|info| info.id);
        self.keys.insert(name, created);
        created
    }

    /// Whether the engine accepts a signature.
    pub(super) fn verifies(
        &mut self,
        signer: Signer<'_>,
        mechanism: SignMechanism,
        data: &[u8],
        signature: &[u8],
    ) -> Result<(), RefusalCode> {
        self.call(&VerifyData { signer, mechanism, prehashed: false, data, signature }).map(|_| ())
    }

    pub(super) fn decrypt(
        &mut self,
        key: KeyId,
        mechanism: CipherMechanism<'_>,
        iv: &[u8],
        data: &[u8],
    ) -> Result<Vec<u8>, RefusalCode> {
        let plain = self.call(&Decrypt { key, mechanism, iv, data })?;
        Ok(plain.bytes.expose().to_vec())
    }

    /// Whether the engine's key `id` consists of `bytes`: both give the same HMAC.
    pub(super) fn key_equals(&mut self, id: KeyId, bytes: &[u8]) -> bool {
        let mechanism = SignMechanism::Hmac(Hash::Sha256);
        let data = &b"which key is it"[..];
        let code = self.call(&SignData { key: id, mechanism, prehashed: false, data }).unwrap();
        code.bytes == hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, bytes), data).as_ref()
    }
}

/// Returns a new idempotency key.
pub(super) fn new_idempotency_key() -> IdempotencyKey {
    let mut key = [0; 16];
    rand::fill(&mut key).unwrap();
    IdempotencyKey(key)
}

/// Compares the expected result of a vector with the engine's.
pub(super) fn compare<T: PartialEq>(
    expected: &T,
    valid: bool,
    actual: Result<T, RefusalCode>,
) -> Verdict {
    match actual {
        Ok(actual) if valid => Verdict::pass_if(actual == *expected, "wrong result"),
        Ok(_) => Verdict::Failed("an invalid vector was accepted".to_owned()),
        Err(code) if valid => Verdict::Failed(format!("a valid vector was refused: {code:?}")),
        Err(code) => Verdict::pass_if(
            INVALID_VECTOR_CODES.contains(&code),
            &format!("refused with {code:?}"),
        ),
    }
}
