//! Encapsulates and decapsulates shared secrets with ML-KEM.

use std::path::Path;

use data_encoding::BASE64;
use keycore_wire::{
    AuditContext, Decapsulate, Encapsulate, Encapsulation, KemRecipient, KeyId, KeyInfo, Secret,
};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::connection::UserClient;
use crate::error::CliError;
use crate::file::{self, CryptoResult, OutputFile};
use crate::key_argument::KeyArgument;
use crate::output::Output;
use crate::signer;

/// The maximum length of a ciphertext in bytes. ML-KEM-1024 needs 1,568.
const MAX_CIPHERTEXT_LEN: usize = 2048;

/// The key for which a secret is encapsulated.
pub(super) enum Recipient {
    Key(KeyId),
    PublicKey(Vec<u8>),
}

impl Recipient {
    /// Looks up a key in the engine, or reads a PEM file.
    pub(super) fn find(
        engine: &UserClient,
        key: Option<&KeyArgument>,
        file: Option<&Path>,
    ) -> Result<Self, CliError> {
        match (key, file) {
            (Some(key), None) => Ok(Self::Key(engine.find(key)?.id)),
            (None, Some(path)) => signer::read_public(path).map(Self::PublicKey),
            _ => Err(CliError::Usage("specify either --key or a public key".to_owned())),
        }
    }

    pub(super) fn as_request(&self) -> KemRecipient<'_> {
        match self {
            Self::Key(id) => KemRecipient::Key(*id),
            Self::PublicKey(spki) => KemRecipient::PublicKey(spki),
        }
    }
}

/// A new file for a ciphertext. An existing one is never replaced, because the recipient may need
/// it for an earlier secret.
pub(super) struct CiphertextFile(OutputFile);

impl CiphertextFile {
    /// Checks that the file can be written, before the engine creates a secret.
    pub(super) fn new(path: &Path) -> Result<Self, CliError> {
        let out = OutputFile::from_path(path);
        if out.is_stdout() || path.symlink_metadata().is_ok() {
            let problem = format!("--ciphertext-out must name a new file, not {}", path.display());
            return Err(CliError::Usage(problem));
        }
        out.check()?;
        Ok(Self(out))
    }

    pub(super) fn save(&self, ciphertext: &[u8]) -> Result<(), CliError> {
        self.0.save(ciphertext, 0o644)
    }
}

pub(super) fn encapsulate(
    engine: &UserClient,
    recipient: &Recipient,
    file: &CiphertextFile,
    out: &OutputFile,
) -> Result<Output, CliError> {
    let request =
        Encapsulate { context: AuditContext::default(), recipient: recipient.as_request() };
    let Encapsulation { ciphertext, secret } = engine.call(&request)?;
    file.save(&ciphertext)?;
    write_secret(out, &secret, json!({ "ciphertext": BASE64.encode(&ciphertext) }))
}

pub(super) fn decapsulate(
    engine: &UserClient,
    key: &KeyArgument,
    file: &Path,
    out: &OutputFile,
) -> Result<Output, CliError> {
    let ciphertext = &read_ciphertext(file)?;
    let key = engine.find(key)?;
    let request = Decapsulate { context: AuditContext::default(), key: key.id, ciphertext };
    let secret = engine.call(&request)?.bytes;
    let output = write_secret(out, &secret, json!({ "key": key.id.to_string() }))?;
    Ok(with_rotation_note(output, &key))
}

pub(super) fn read_ciphertext(path: &Path) -> Result<Zeroizing<Vec<u8>>, CliError> {
    file::read_bytes_or_base64(path, MAX_CIPHERTEXT_LEN)
}

/// Names the previous version of a rotated key, because no error reveals a ciphertext for that one.
pub(super) fn with_rotation_note(output: Output, key: &KeyInfo) -> Output {
    match key.predecessor {
        Some(old) => output.note(format!(
            "The key was rotated. A ciphertext from before that gives a wrong secret: use \
             --key id:{old} for it."
        )),
        None => output,
    }
}

fn write_secret(out: &OutputFile, secret: &Secret, mut data: Value) -> Result<Output, CliError> {
    let bytes = secret.expose();
    let text = BASE64.encode(bytes);
    data["secret"] = json!(out.file().is_none().then_some(&text));
    let result = CryptoResult { description: "the shared secret", bytes, text, is_secret: true };
    out.write_bytes(&result, data)
}
