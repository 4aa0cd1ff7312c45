//! `hsm crypto`: signs, encrypts and derives with keys in the engine.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use keycore_wire::{Hash, MAX_RANDOM, SignMechanism};

use crate::connection::Connection;
use crate::error::CliError;
use crate::file::OutputFile;
use crate::key_argument::{KeyArgument, SchemeArgument};
use crate::output::Output;

mod cipher;
mod derive;
mod encapsulation;
mod signature;

use cipher::CipherArgument;
use derive::Derivation;
use encapsulation::{CiphertextFile, Recipient};

#[derive(Subcommand)]
pub(crate) enum CryptoCommand {
    /// Sign a file of at most 64 KiB; for larger files sign the digest, see --prehashed
    #[command(after_help = "Example:
  hsm --user alice crypto sign --key release --data-file report.txt --out report.sig")]
    Sign {
        /// Label, id or hash of the public key; its usage must be sign
        #[arg(long)]
        key: KeyArgument,
        /// Name of the scheme in TLS, such as ecdsa_secp256r1_sha256 or rsa_pss_rsae_sha256
        #[arg(long, conflicts_with = "mechanism")]
        scheme: Option<SchemeArgument>,
        /// Mechanism, such as rsa-pss-sha256, ecdsa-sha512-fixed, ed25519 or ml-dsa
        /// [default: the best one for the key]
        #[arg(long)]
        mechanism: Option<SignMechanism>,
        /// The file holds the digest of the message, as hsm crypto digest writes or prints it (RSA,
        /// ECDSA)
        #[arg(long, conflicts_with = "scheme")]
        prehashed: bool,
        #[command(flatten)]
        data: Data,
    },
    /// Verify a signature or an authentication code
    Verify {
        /// Label, id or hash of the public key; its usage must be sign
        #[arg(long, required_unless_present = "public_key")]
        key: Option<KeyArgument>,
        /// PEM file with a public key, which need not be in the engine
        #[arg(long, value_name = "FILE", conflicts_with = "key", requires = "mechanism")]
        public_key: Option<PathBuf>,
        /// Mechanism of the signature [default: the best one for the key]
        #[arg(long)]
        mechanism: Option<SignMechanism>,
        /// The file holds the digest of the message (RSA, ECDSA)
        #[arg(long)]
        prehashed: bool,
        /// The file that was signed; - is standard input
        #[arg(long, value_name = "FILE")]
        data_file: PathBuf,
        /// File with the signature, as bytes or Base64
        #[arg(long, value_name = "FILE")]
        signature_file: PathBuf,
    },
    /// Compute a message authentication code (MAC)
    Mac {
        /// Label or id of a secret key; its usage must be sign
        #[arg(long)]
        key: KeyArgument,
        /// Mechanism, such as hmac-sha512 or aes-cmac
        /// [default: hmac-sha256, aes-cmac for an AES key]
        #[arg(long)]
        mechanism: Option<SignMechanism>,
        #[command(flatten)]
        data: Data,
    },
    /// Encrypt a file of at most 64 KiB; the ciphertext begins with its initialization vector
    Encrypt {
        #[command(flatten)]
        cipher: Cipher,
        #[command(flatten)]
        data: Data,
    },
    /// Decrypt the output of hsm crypto encrypt
    Decrypt {
        #[command(flatten)]
        cipher: Cipher,
        #[command(flatten)]
        data: Data,
    },
    /// Hash a file
    Digest {
        #[arg(long, default_value = "sha256", help = hash_help())]
        hash: Hash,
        #[command(flatten)]
        data: Data,
    },
    /// Generate random bytes
    Random {
        /// Number of bytes
        #[arg(
            long,
            default_value_t = 32,
            value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_RANDOM))
        )]
        length: u16,
        #[command(flatten)]
        out: OutputFile,
    },
    /// Derive a secret key from another key, and keep it in the engine
    Derive(Box<Derivation>),
    /// Generate a shared secret for an ML-KEM key; hsm crypto derive keeps it in the engine instead
    #[command(after_help = "Example:
  hsm --user alice crypto encapsulate --public-key bob.pem --ciphertext-out to-bob --out secret")]
    Encapsulate {
        /// Label, id or hash of the public key; its usage must be encrypt
        #[arg(long, required_unless_present = "public_key")]
        key: Option<KeyArgument>,
        /// PEM file with the recipient's public key, which need not be in the engine
        #[arg(long, value_name = "FILE", conflicts_with = "key")]
        public_key: Option<PathBuf>,
        /// New file for the ciphertext
        #[arg(long, value_name = "FILE")]
        ciphertext_out: PathBuf,
        #[command(flatten)]
        out: OutputFile,
    },
    /// Recover the shared secret of an ML-KEM ciphertext; another key gives a wrong secret, not an
    /// error
    Decapsulate {
        /// Label, id or hash of the public key; it needs the attribute readable-secrets
        #[arg(long)]
        key: KeyArgument,
        /// File with the ciphertext, as bytes or Base64; - is standard input
        #[arg(long, value_name = "FILE")]
        ciphertext_file: PathBuf,
        #[command(flatten)]
        out: OutputFile,
    },
}

/// The input file, and where the output goes.
#[derive(Debug, Args)]
pub(crate) struct Data {
    /// Input file; - is standard input
    #[arg(long, value_name = "FILE")]
    data_file: PathBuf,
    #[command(flatten)]
    out: OutputFile,
}

/// The key and the mode of an encryption.
#[derive(Debug, Args)]
pub(crate) struct Cipher {
    /// Label, id or hash of the public key; its usage must be encrypt
    #[arg(long)]
    key: KeyArgument,
    /// Mechanism [default: aes-gcm, rsa-oaep for an RSA key]
    #[arg(long, value_enum)]
    mechanism: Option<CipherArgument>,
    /// Hash of rsa-oaep
    #[arg(long, default_value = "sha256")]
    hash: Hash,
    /// File with the additional authenticated data of aes-gcm, or the label of rsa-oaep
    #[arg(long, value_name = "FILE")]
    aad_file: Option<PathBuf>,
}

/// Returns the help text for `--hash`.
fn hash_help() -> String {
    let [others @ .., last] = Hash::ALL.map(Hash::name);
    format!("Algorithm: {} or {last}", others.join(", "))
}

impl CryptoCommand {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        match self {
            Self::Sign { data: Data { out, .. }, .. }
            | Self::Mac { data: Data { out, .. }, .. }
            | Self::Encrypt { data: Data { out, .. }, .. }
            | Self::Decrypt { data: Data { out, .. }, .. }
            | Self::Digest { data: Data { out, .. }, .. }
            | Self::Encapsulate { out, .. }
            | Self::Decapsulate { out, .. }
            | Self::Random { out, .. } => out.check()?,
            Self::Verify { .. } | Self::Derive(_) => {}
        }
        match self {
            Self::Sign { key, scheme: Some(scheme), data, .. } => {
                connection.as_user(|engine| signature::sign_with_scheme(engine, key, *scheme, data))
            }
            Self::Sign { key, mechanism, prehashed, data, .. } => connection
                .as_user(|engine| signature::sign(engine, key, *mechanism, *prehashed, data)),
            Self::Mac { key, mechanism, data } => {
                connection.as_user(|engine| signature::sign(engine, key, *mechanism, false, data))
            }
            Self::Verify { key, public_key, mechanism, prehashed, data_file, signature_file } => {
                let verification = signature::Verification {
                    key: key.as_ref(),
                    public_key: public_key.as_deref(),
                    mechanism: *mechanism,
                    prehashed: *prehashed,
                };
                connection.as_user(|engine| {
                    signature::verify(engine, &verification, data_file, signature_file)
                })
            }
            Self::Encrypt { cipher, data } => {
                connection.as_user(|engine| cipher::encrypt(engine, cipher, data))
            }
            Self::Decrypt { cipher, data } => {
                connection.as_user(|engine| cipher::decrypt(engine, cipher, data))
            }
            Self::Digest { hash, data } => {
                connection.as_user(|engine| cipher::digest(engine, *hash, data))
            }
            Self::Random { length, out } => {
                connection.as_user(|engine| cipher::random(engine, *length, out))
            }
            Self::Derive(derivation) => connection.as_user(|engine| derivation.run(engine)),
            Self::Encapsulate { key, public_key, ciphertext_out, out } => {
                let ciphertext = CiphertextFile::new(ciphertext_out)?;
                if out.is_path(ciphertext_out)? {
                    let problem = "--out and --ciphertext-out name the same file";
                    return Err(CliError::Usage(problem.to_owned()));
                }
                connection.as_user(|engine| {
                    let recipient = Recipient::find(engine, key.as_ref(), public_key.as_deref())?;
                    encapsulation::encapsulate(engine, &recipient, &ciphertext, out)
                })
            }
            Self::Decapsulate { key, ciphertext_file, out } => connection
                .as_user(|engine| encapsulation::decapsulate(engine, key, ciphertext_file, out)),
        }
    }
}
