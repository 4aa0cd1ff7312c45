//! Options for new keys.

use std::path::Path;

use clap::{Args, Subcommand, ValueEnum};
use keycore_files::shell_path;
use keycore_wire::{
    Attribute, AttributeTemplate, Attributes, CreateKey, Hash, KeyAlgorithm, KeyDetails, KeyInfo,
    KeyLabel, KeyOptions, KeySource, KeyTemplate, KeyType, MAX_GENERIC_SECRET, PlainKey,
    UnwrapFamily, UserName,
};

use super::flag::Flag;
use crate::connection::UserClient;
use crate::error::CliError;
use crate::tsig_file::{self, TsigKey};
use crate::{file, private_key};

/// The maximum length of a file with TSIG keys, which may be a name server's whole configuration.
const MAX_TSIG_FILE_LEN: usize = 256 * 1024;

#[derive(Subcommand)]
pub(crate) enum Pair {
    /// RSA with the public exponent 65537
    Rsa {
        /// Length of the modulus in bits
        #[arg(long, default_value = "3072", value_enum)]
        modulus_size_bits: Modulus,
        #[command(flatten)]
        new: NewKey,
    },
    /// ECDSA on one of NIST's curves or secp256k1
    Ec {
        /// Name of the curve
        #[arg(long, value_enum)]
        curve: Curve,
        #[command(flatten)]
        new: NewKey,
    },
    /// Ed25519 (few browsers accept it in certificates)
    Ed25519 {
        #[command(flatten)]
        new: NewKey,
    },
    /// ML-DSA (FIPS 204), which is a post-quantum signature scheme
    MlDsa {
        /// Parameter set
        #[arg(long, default_value = "65", value_enum)]
        parameter_set: ParameterSet,
        #[command(flatten)]
        new: NewKey,
    },
    /// ML-KEM (FIPS 203), which is a post-quantum key encapsulation mechanism
    #[command(mut_arg("usage", |usage| usage.default_value("encrypt")))]
    MlKem {
        /// Parameter set
        #[arg(long, default_value = "768", value_enum)]
        parameter_set: KemParameterSet,
        #[command(flatten)]
        new: NewKey,
    },
}

#[derive(Subcommand)]
pub(crate) enum SecretKey {
    /// AES
    Aes {
        /// Length of the key in bytes
        #[arg(long, default_value = "32", value_enum)]
        key_length_bytes: AesLength,
        #[command(flatten)]
        new: NewKey,
    },
    /// A secret for HMAC and key derivation
    GenericSecret {
        /// Length of the secret in bytes
        #[arg(
            long,
            default_value = "32",
            value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_GENERIC_SECRET))
        )]
        key_length_bytes: u16,
        #[command(flatten)]
        new: NewKey,
    },
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Modulus {
    #[value(name = "2048")]
    Bits2048,
    #[value(name = "3072")]
    Bits3072,
    #[value(name = "4096")]
    Bits4096,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Curve {
    #[value(alias = "secp256r1", alias = "prime256v1")]
    P256,
    #[value(alias = "secp384r1")]
    P384,
    #[value(alias = "secp521r1")]
    P521,
    Secp256k1,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum ParameterSet {
    #[value(name = "44")]
    MlDsa44,
    #[value(name = "65")]
    MlDsa65,
    #[value(name = "87")]
    MlDsa87,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum KemParameterSet {
    #[value(name = "512")]
    MlKem512,
    #[value(name = "768")]
    MlKem768,
    #[value(name = "1024")]
    MlKem1024,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum AesLength {
    #[value(name = "16")]
    Bytes16,
    #[value(name = "24")]
    Bytes24,
    #[value(name = "32")]
    Bytes32,
}

/// The format of a file with a key.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Form {
    Pem,
    Aes,
    GenericSecret,
}

/// The purpose of a key.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Usage {
    /// Signs and verifies; authenticates, if it is a secret key
    Sign,
    /// Encrypts and decrypts data; encapsulates and decapsulates, if it is an ML-KEM key
    Encrypt,
    /// Signs, verifies, encrypts and decrypts with one RSA key; only where the engine's
    /// configuration allows it (rsa-sign-and-decrypt)
    SignAndDecrypt,
    /// Wraps and unwraps keys
    Wrap,
    /// Unwraps keys, but doesn't wrap any
    Unwrap,
    /// Derives other keys
    Derive,
    /// Signs TLS server handshakes and its own certificate request, nothing else
    TlsServer,
    /// Signs TLS client handshakes and its own certificate request, nothing else; for a proxy that
    /// connects to its upstreams
    TlsClient,
}

/// The label and the attributes of a new key.
#[derive(Debug, Args)]
pub(crate) struct NewKey {
    /// Unique among your keys: 1 to 64 printable ASCII characters without spaces
    #[arg(long)]
    pub(super) label: KeyLabel,
    /// Purpose of the key
    #[arg(long, default_value = "sign", value_enum)]
    usage: Usage,
    /// Additional attributes: extractable, wrap-with-trusted, pkcs1-decrypt, …
    #[arg(long, value_name = "ATTRIBUTE", value_delimiter = ',')]
    with: Vec<Flag>,
    /// Attributes to remove: verify, decrypt, token, modifiable, destroyable, …
    #[arg(long, value_name = "ATTRIBUTE", value_delimiter = ',')]
    without: Vec<Attribute>,
    /// Attributes that a key must have so that this one can wrap it
    #[arg(long, value_name = "ATTRIBUTE", value_delimiter = ',')]
    wrap_only_with: Vec<Attribute>,
    /// Attributes that a key must not have so that this one can wrap it
    #[arg(long, value_name = "ATTRIBUTE", value_delimiter = ',')]
    wrap_only_without: Vec<Attribute>,
    /// Attributes that a key gets when this one unwraps it
    #[arg(long, value_name = "ATTRIBUTE", value_delimiter = ',')]
    unwrap_with: Vec<Attribute>,
    /// Attributes that a key doesn't get when this one unwraps it
    #[arg(long, value_name = "ATTRIBUTE", value_delimiter = ',')]
    unwrap_without: Vec<Attribute>,
    /// The only mechanisms with which this RSA key unwraps: rsa-aes or rsa-oaep [default: those of
    /// its first use]
    #[arg(long, value_name = "FAMILY")]
    unwrap_family: Option<UnwrapFamily>,
    /// Number of approvals needed to change, share, wrap, rotate or delete the key, and to unwrap
    /// with it: 2 to 8, 0 for none
    #[arg(long, value_name = "USERS", default_value_t = 0)]
    quorum_management: u8,
    /// Number of approvals needed to sign, encrypt, decrypt and derive with the key: 2 to 8, 0 for
    /// none
    #[arg(long, value_name = "USERS", default_value_t = 0)]
    quorum_usage: u8,
    /// Crypto users to share the key with; they can also approve its use
    #[arg(long, value_name = "USER", value_delimiter = ',')]
    share_with: Vec<UserName>,
}

impl Pair {
    pub(crate) fn parts(&self) -> (KeyAlgorithm, &NewKey) {
        match self {
            Self::Rsa { modulus_size_bits, new } => (
                match modulus_size_bits {
                    Modulus::Bits2048 => KeyAlgorithm::Rsa2048,
                    Modulus::Bits3072 => KeyAlgorithm::Rsa3072,
                    Modulus::Bits4096 => KeyAlgorithm::Rsa4096,
                },
                new,
            ),
            Self::Ec { curve, new } => (
                match curve {
                    Curve::P256 => KeyAlgorithm::P256,
                    Curve::P384 => KeyAlgorithm::P384,
                    Curve::P521 => KeyAlgorithm::P521,
                    Curve::Secp256k1 => KeyAlgorithm::Secp256k1,
                },
                new,
            ),
            Self::Ed25519 { new } => (KeyAlgorithm::Ed25519, new),
            Self::MlDsa { parameter_set, new } => (
                match parameter_set {
                    ParameterSet::MlDsa44 => KeyAlgorithm::MlDsa44,
                    ParameterSet::MlDsa65 => KeyAlgorithm::MlDsa65,
                    ParameterSet::MlDsa87 => KeyAlgorithm::MlDsa87,
                },
                new,
            ),
            Self::MlKem { parameter_set, new } => (
                match parameter_set {
                    KemParameterSet::MlKem512 => KeyAlgorithm::MlKem512,
                    KemParameterSet::MlKem768 => KeyAlgorithm::MlKem768,
                    KemParameterSet::MlKem1024 => KeyAlgorithm::MlKem1024,
                },
                new,
            ),
        }
    }
}

impl SecretKey {
    pub(crate) fn parts(&self) -> (KeyAlgorithm, &NewKey) {
        match self {
            Self::Aes { key_length_bytes, new } => (
                match key_length_bytes {
                    AesLength::Bytes16 => KeyAlgorithm::Aes128,
                    AesLength::Bytes24 => KeyAlgorithm::Aes192,
                    AesLength::Bytes32 => KeyAlgorithm::Aes256,
                },
                new,
            ),
            Self::GenericSecret { key_length_bytes, new } => {
                (KeyAlgorithm::GenericSecret(*key_length_bytes), new)
            }
        }
    }
}

/// A key that was read from a file.
pub(crate) struct KeyFile {
    pub(crate) key: PlainKey,
    /// How to use the key, or a warning that the file may have another format.
    pub(crate) note: Option<String>,
    /// Whether the file has the format of a name server, which may still need it.
    pub(crate) is_tsig: bool,
}

impl KeyFile {
    /// Selects the only key of a file, or else the one that is named `label`.
    fn from_tsig(mut keys: Vec<TsigKey>, path: &Path, label: &KeyLabel) -> Result<Self, CliError> {
        let error = |problem, advice: &str| CliError::Content {
            path: path.to_owned(),
            problem,
            advice: Some(advice.to_owned()),
        };
        let names = keys.iter().map(|key| &*key.name).collect::<Vec<_>>().join(", ");
        if keys.len() > 1 {
            keys.retain(|key| key.name.eq_ignore_ascii_case(label.as_str().trim_end_matches('.')));
        }
        let Ok([TsigKey { name, algorithm, secret }]) = <[_; 1]>::try_from(keys) else {
            let problem = format!("it holds several TSIG keys: {names}");
            return Err(error(problem, "use the name of one as --label, or copy it to a new file"));
        };
        let Some(secret) = secret.filter(|secret| secret.len() <= MAX_GENERIC_SECRET.into()) else {
            let problem = format!(
                "the secret of the TSIG key {name} is not Base64 of 1 to {MAX_GENERIC_SECRET} bytes"
            );
            return Err(error(problem, "copy the file from the name server again"));
        };
        let hash = algorithm.strip_prefix("hmac-").and_then(|hash| hash.parse::<Hash>().ok());
        let note = if hash.is_some() {
            format!(
                "Imported the secret of the TSIG key {name}. For hsm-proxy, set in [acme]:\n  \
                 dns-tsig-key = {:?}\n  dns-tsig-name = {name:?}\n  \
                 dns-tsig-algorithm = {algorithm:?}",
                label.as_str()
            )
        } else {
            format!(
                "Imported the secret of the TSIG key {name}, but hsm-proxy does not support \
                 {algorithm}. Change the key's algorithm\non the name server to hmac-sha256."
            )
        };
        Ok(Self { key: PlainKey::GenericSecret(secret.into()), note: Some(note), is_tsig: true })
    }
}

impl Form {
    /// Reads the key in a file. `label` selects one of several TSIG keys.
    pub(crate) fn read(self, path: &Path, label: &KeyLabel) -> Result<KeyFile, CliError> {
        if matches!(self, Self::Pem) {
            let key = PlainKey::Pkcs8(private_key::read(path)?);
            return Ok(KeyFile { key, note: None, is_tsig: false });
        }
        let bytes = file::read_secret(path, MAX_TSIG_FILE_LEN)?;
        let tsig_keys = tsig_file::parse(&bytes);
        if matches!(self, Self::GenericSecret) && !tsig_keys.is_empty() {
            return KeyFile::from_tsig(tsig_keys, path, label);
        }
        // Otherwise a whole TSIG key file in the wrong encoding would become the secret.
        if let Err(error) = keycore_files::lossy_text(&bytes)
            && is_mostly_ascii(&bytes)
        {
            return Err(file::not_text(path, &error));
        }
        if bytes.len() > MAX_GENERIC_SECRET.into() {
            return Err(file::too_long(path, MAX_GENERIC_SECRET.into()));
        }
        let decode_command =
            text_decoding_command(&bytes).map(|command| command.replace("FILE", &shell_path(path)));
        match self {
            Self::Aes if !matches!(bytes.len(), 16 | 24 | 32) => Err(CliError::Content {
                path: path.to_owned(),
                problem: format!("an AES key has 16, 24 or 32 bytes, not {}", bytes.len()),
                advice: decode_command
                    .map(|command| format!("the file holds text; convert it to bytes: {command}")),
            }),
            _ => {
                let warning = decode_command.map(|command| {
                    format!(
                        "{} holds text, and all {} characters, including any line ending, were \
                         imported as the key. If other programs use\n\
                         the decoded bytes, delete this key and import those: \
                         {command}",
                        path.display(),
                        bytes.len()
                    )
                });
                let note = warning.or_else(|| {
                    is_document(&bytes).then(|| {
                        format!(
                            "{} holds text in an unknown format, and all {} bytes were imported \
                             as the key. If the secret is only\na part of the text, delete this \
                             key and import the decoded secret alone.",
                            path.display(),
                            bytes.len()
                        )
                    })
                });
                let plain =
                    if matches!(self, Self::Aes) { PlainKey::Aes } else { PlainKey::GenericSecret };
                Ok(KeyFile { key: plain(bytes.into()), note, is_tsig: false })
            }
        }
    }
}

/// If a key looks like text, such as the output of `openssl rand -hex`, returns the command that
/// converts it to bytes, with `FILE` as a placeholder for its path. 14 random bytes look like text
/// with a probability of 1 in 2^19.
fn text_decoding_command(bytes: &[u8]) -> Option<&'static str> {
    let text = keycore_files::line(bytes).ok()?;
    let all = |predicate: fn(&u8) -> bool| text.len() >= 14 && text.iter().all(predicate);
    if all(u8::is_ascii_hexdigit) {
        Some("xxd -r -p FILE >key")
    } else if all(|byte| {
        byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/' | b'=' | b'\n' | b'\r')
    }) {
        Some("base64 -d FILE >key")
    } else if all(|byte| matches!(byte, b' '..=b'~')) && bytes.ends_with(b"\n") {
        Some("tr -d '\\r\\n' <FILE >key")
    } else {
        None
    }
}

/// Whether a key looks like text with a structure, such as PEM, JSON or a configuration file.
fn is_document(bytes: &[u8]) -> bool {
    let Ok(text) = keycore_files::line(bytes) else { return false };
    let is_text = text.iter().all(is_ascii_text);
    let has_structure = text.contains(&b'\n') || text.contains(&b'{') && text.contains(&b'"');
    text.len() >= 14 && is_text && has_structure
}

/// Whether nine tenths of the bytes other than null are ASCII text, as in UTF-16.
fn is_mostly_ascii(bytes: &[u8]) -> bool {
    /// More than any AES key has. Only about 1 in 2^30 random keys of this length matches.
    const MIN_LEN: usize = 33;
    let ascii = bytes.iter().filter(|byte| is_ascii_text(byte)).count();
    let not_null = bytes.iter().filter(|byte| **byte != 0).count();
    bytes.len() >= MIN_LEN && ascii >= 14 && 10 * ascii >= 9 * not_null
}

fn is_ascii_text(byte: &u8) -> bool {
    byte.is_ascii_graphic() || byte.is_ascii_whitespace()
}

impl Usage {
    fn attributes(self) -> Attributes {
        match self {
            Self::Sign => Attributes::SIGN,
            Self::Encrypt => Attributes::ENCRYPT,
            Self::SignAndDecrypt => Attributes::SIGN.with(Attributes::ENCRYPT),
            Self::Wrap => Attributes::WRAP,
            Self::Unwrap => Attributes::of(&[Attribute::Unwrap]),
            Self::Derive => Attributes::DERIVE,
            Self::TlsServer => Attributes::TLS_SERVER,
            Self::TlsClient => Attributes::TLS_CLIENT,
        }
    }
}

impl NewKey {
    /// Whether the key needs `CreateKey`.
    pub(super) fn has_options(&self) -> bool {
        self.unwrap_family.is_some() || self.with.iter().any(|flag| flag.option().is_some())
    }

    /// Creates the key. Without options, the audit log shows `GenerateKey`, `ImportKey` or
    /// `DeriveKey`, which say more than `CreateKey`.
    pub(crate) fn create(
        &self,
        engine: &UserClient,
        source: KeySource<'_>,
    ) -> Result<KeyInfo, CliError> {
        match &source {
            KeySource::Generate(request) if !self.has_options() => engine.call(request),
            KeySource::Import(request) if !self.has_options() => engine.call(request),
            KeySource::Derive(request) if !self.has_options() => engine.call(request),
            _ => Ok(self.create_with_details(engine, source)?.key.info),
        }
    }

    /// Creates the key with `CreateKey`, and returns it with its metadata.
    pub(crate) fn create_with_details(
        &self,
        engine: &UserClient,
        source: KeySource<'_>,
    ) -> Result<KeyDetails, CliError> {
        let usage = self.with.iter().filter_map(|flag| flag.option()).collect();
        let mut options = KeyOptions { usage, ..KeyOptions::default() };
        if let Some(family) = self.unwrap_family {
            check_can_have_family(&source)?;
            options.restrictions = family.restrict(&options.restrictions).unwrap_or_default();
            // Only the engine parses an imported key.
            options.expected.key_type = Some(KeyType::Rsa);
        }
        engine.call(&CreateKey { source, options })
    }

    pub(crate) fn template(&self) -> KeyTemplate {
        let mut template = KeyTemplate::new(self.label.clone(), self.usage.attributes());
        let with: Vec<_> = self.with.iter().filter_map(|flag| flag.attribute()).collect();
        let with = Attributes::of(&with);
        let without = Attributes::of(&self.without);
        template.attributes = template.attributes.with(with).without(without);
        template.quorum_management = self.quorum_management;
        template.quorum_usage = self.quorum_usage;
        template.wrap_template = attribute_template(&self.wrap_only_with, &self.wrap_only_without);
        template.unwrap_template = attribute_template(&self.unwrap_with, &self.unwrap_without);
        template.share_with.clone_from(&self.share_with);
        template
    }
}

/// Refuses keys that the mechanisms of an unwrap family would leave unusable.
fn check_can_have_family(source: &KeySource<'_>) -> Result<(), CliError> {
    let may_be_rsa = match source {
        KeySource::Generate(request) => request.algorithm.is_rsa(),
        KeySource::Import(request) => matches!(request.key, PlainKey::Pkcs8(_)),
        _ => false,
    };
    if may_be_rsa && source.template().attributes.has(Attribute::Unwrap) {
        return Ok(());
    }
    let problem = "--unwrap-family requires an RSA key with --usage wrap or --usage unwrap";
    Err(CliError::Usage(problem.to_owned()))
}

fn attribute_template(on: &[Attribute], off: &[Attribute]) -> Option<AttributeTemplate> {
    let is_given = !(on.is_empty() && off.is_empty());
    is_given.then(|| AttributeTemplate { on: Attributes::of(on), off: Attributes::of(off) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_saved_as_text_causes_a_warning() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        let read = |form: Form, content: &[u8]| {
            std::fs::write(&path, content).unwrap();
            form.read(&path, &"a".parse().unwrap()).map(|file| (file.key, file.note))
        };
        for (content, command) in [
            (&b"00112233445566778899aabbccddeeff\n"[..], Some("xxd -r -p")),
            (b"ABEiM0RVZneImaq7zN3u/w==\n", Some("base64 -d")),
            (b"a secret of words\r\n", Some("tr -d")),
            (b"a secret of words", None),
            (b"Algorithm: 163 (HMAC_SHA256)\nKey: AAAA\n", Some("unknown format")),
            (br#"{"kty":"oct","k":"AAAA"}"#, Some("unknown format")),
            (b"\x00\x11\x22\x33\x44\x55\x66\x77\x88\x99\xaa\xbb\xcc\xdd\xee\xff", None),
        ] {
            let (key, warning) = read(Form::GenericSecret, content).unwrap();
            assert!(matches!(key, PlainKey::GenericSecret(secret) if secret.expose() == content));
            assert_eq!(warning.is_some(), command.is_some());
            assert!(warning.unwrap_or_default().contains(command.unwrap_or_default()));
        }
        // With the newline it has 33 bytes. Without it, it would be accepted as an AES-256 key.
        let failure = read(Form::Aes, b"00112233445566778899aabbccddeeff\n").err().unwrap();
        assert!(failure.text().contains("xxd -r -p"), "{}", failure.text());
        let (_, warning) = read(Form::Aes, b"00112233445566778899aabbccddeeff").unwrap();
        assert!(warning.unwrap().contains("all 32 characters"));
        let failure = read(Form::GenericSecret, &[0xff; 513]).err().unwrap();
        assert!(failure.text().contains("longer than 512 bytes"), "{}", failure.text());
    }

    #[test]
    fn text_in_another_encoding_is_not_imported_as_the_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |content: &[u8]| {
            std::fs::write(&file, content).unwrap();
            Form::GenericSecret.read(file.path(), &"a".parse().unwrap())
        };
        let text = "key \"a\" { algorithm hmac-sha1; secret \"AQID\"; };\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let marked = [&b"\xff\xfe"[..], &utf16].concat();
        let key = read(&marked).unwrap().key;
        assert!(matches!(key, PlainKey::GenericSecret(key) if key.expose() == [1, 2, 3]));
        for content in [utf16, [&marked[..], b"\n"].concat()] {
            let error = read(&content).err().unwrap().text();
            assert!(error.contains("save the whole file in UTF-8"), "{error}");
        }
        for raw in [vec![0; 64], (0..128).collect()] {
            assert!(read(&raw).unwrap().note.is_none());
        }
    }

    #[test]
    fn a_tsig_key_is_selected_by_the_label_and_decoded() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let key = |name: &str, hash: &str, secret: &str| {
            format!("key \"{name}\" {{ algorithm hmac-{hash}; secret \"{secret}\"; }};\n")
        };
        let keys = [key("a", "sha1", "AQID"), key("b", "md5", "BAUG"), key("c", "sha1", "!")];
        std::fs::write(&file, "# comment\n".repeat(100) + &keys.concat()).unwrap();
        let read = |form: Form, label: &str| form.read(file.path(), &label.parse().unwrap());
        for (label, expected, note) in [
            ("a", [1, 2, 3], "dns-tsig-algorithm = \"hmac-sha1\""),
            ("B.", [4, 5, 6], "does not support hmac-md5"),
        ] {
            let read = read(Form::GenericSecret, label).unwrap();
            assert!(matches!(read.key, PlainKey::GenericSecret(key) if key.expose() == expected));
            assert!(read.note.unwrap().contains(note));
        }
        for (form, label, expected) in [
            (Form::GenericSecret, "c", "is not Base64"),
            (Form::GenericSecret, "d", "several TSIG keys: a, b, c"),
            (Form::Pem, "a", "--form generic-secret"),
        ] {
            let error = read(form, label).err().unwrap().text();
            assert!(error.contains(expected), "{error}");
        }
    }
}
