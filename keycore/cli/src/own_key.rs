//! Keys that people have outside of the HSM, for approvals and as second factors. `hsm` signs with
//! a key file, runs a command that signs, or takes a signature that was made elsewhere.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RSA_PKCS1_SHA256,
    RsaKeyPair,
};
use clap::Args;
use keycore_files::{Kind, pem_blocks};
use keycore_wire::MAX_OWN_KEY;

use crate::failure::Failure;
use crate::{file, private_key};

/// Longest PEM file of a public key, in bytes.
const LONGEST_PEM: usize = 8 * 1024;

/// Options that say where a signature comes from.
#[derive(Debug, Args)]
#[group(required = false, multiple = false, id = "signature-source")]
pub(crate) struct SignedBy {
    /// PEM file with the private key: RSA, P-256 or Ed25519
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,

    /// Command that reads the text from its input and writes the signature to its output
    #[arg(long, value_name = "COMMAND")]
    sign_with: Option<String>,

    /// File with the signature created by openssl, as bytes or Base64
    #[arg(long, value_name = "FILE")]
    signature: Option<PathBuf>,
}

impl SignedBy {
    /// A signature by the private key in a file.
    pub(crate) fn file(path: &Path) -> Self {
        Self { key: Some(path.to_owned()), sign_with: None, signature: None }
    }

    /// A signature that a command makes.
    pub(crate) fn command(command: &str) -> Self {
        Self { key: None, sign_with: Some(command.to_owned()), signature: None }
    }

    /// The signature of `text`.
    pub(crate) fn sign(&self, text: &str) -> Result<Vec<u8>, Failure> {
        match (&self.key, &self.sign_with, &self.signature) {
            (Some(path), _, _) => OwnKey::read(path)?.sign(text),
            (_, Some(command), _) => ask_command(command, text),
            (_, _, Some(path)) => Ok(file::read_bytes_or_base64(path, MAX_OWN_KEY)?.to_vec()),
            _ => Err(Failure::Usage(
                "specify how to sign: --key, --sign-with or --signature".to_owned(),
            )),
        }
    }

    /// The public key in `file`, or that of `--key`.
    pub(crate) fn public_key(&self, public: Option<&Path>) -> Result<Vec<u8>, Failure> {
        match (public, &self.key) {
            (Some(path), _) => read_public(path),
            (None, Some(path)) => OwnKey::read(path)?.spki(),
            (None, None) => Err(Failure::Usage("name the public key with --public-key".to_owned())),
        }
    }
}

enum OwnKey {
    P256(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
    Rsa(RsaKeyPair),
}

impl OwnKey {
    fn read(path: &Path) -> Result<Self, Failure> {
        let pkcs8 = private_key::read(path)?;
        let der = pkcs8.expose();
        EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, der)
            .map(Self::P256)
            .or_else(|_| Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).map(Self::Ed25519))
            .or_else(|_| RsaKeyPair::from_pkcs8(der).map(Self::Rsa))
            .map_err(|_| Failure::Content {
                path: path.to_owned(),
                problem: "an approver's key is RSA of 2,048 bits or more, P-256 or Ed25519"
                    .to_owned(),
                advice: Some(
                    "openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out FILE"
                        .to_owned(),
                ),
            })
    }

    fn sign(&self, text: &str) -> Result<Vec<u8>, Failure> {
        let (random, text) = (SystemRandom::new(), text.as_bytes());
        match self {
            Self::P256(key) => key.sign(&random, text).map(|signature| signature.as_ref().to_vec()),
            Self::Ed25519(key) => Ok(key.sign(text).as_ref().to_vec()),
            Self::Rsa(key) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(&RSA_PKCS1_SHA256, &random, text, &mut signature).map(|()| signature)
            }
        }
        .map_err(|_| Failure::NoRandom)
    }

    fn spki(&self) -> Result<Vec<u8>, Failure> {
        let der: Result<PublicKeyX509Der<'_>, _> = match self {
            Self::P256(key) => key.public_key().as_der(),
            Self::Ed25519(key) => key.public_key().as_der(),
            Self::Rsa(key) => key.public_key().as_der(),
        };
        der.map(|der| der.as_ref().to_vec()).map_err(|_| Failure::NoRandom)
    }
}

/// Reads the SubjectPublicKeyInfo out of a PEM file.
pub(crate) fn read_public(path: &Path) -> Result<Vec<u8>, Failure> {
    let unfit = |problem: String, advice: &str| Failure::Content {
        path: path.to_owned(),
        problem,
        advice: Some(advice.to_owned()),
    };
    let of_a_private_key = "openssl pkey -in KEY -pubout -out FILE extracts one from a private key";
    let blocks = pem_blocks(&file::read(path, LONGEST_PEM)?)
        .map_err(|error| unfit(error.to_string(), of_a_private_key))?;
    match blocks.iter().find(|block| block.kind() == Kind::PublicKey) {
        Some(key) if key.label() == "PUBLIC KEY" => {
            let der = key.der().map_err(|error| unfit(error.to_string(), of_a_private_key))?;
            Ok(der.to_vec())
        }
        Some(key) => Err(unfit(
            format!("it holds a public key of the older form {}", key.label()),
            "openssl rsa -RSAPublicKey_in -in FILE -pubout -out new.pem",
        )),
        None => Err(unfit("no public key in PEM".to_owned(), of_a_private_key)),
    }
}

fn ask_command(command: &str, text: &str) -> Result<Vec<u8>, Failure> {
    let failed = |source| Failure::Read { path: command.into(), source };
    let mut child = Command::new("sh")
        .args(["-c", command])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    if let Some(mut input) = child.stdin.take() {
        // A command that doesn't read its input may get the text from elsewhere. Its signature is
        // verified in any case.
        let _ = input.write_all(text.as_bytes());
    }
    let output = child.wait_with_output().map_err(failed)?;
    if !output.status.success() {
        return Err(Failure::Usage(format!("{command}: {}", output.status)));
    }
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_openssl_sign_and_tell_their_public_half() {
        let directory = tempfile::tempdir().unwrap();
        for (algorithm, option) in
            [("EC", "ec_paramgen_curve:P-256"), ("RSA", "rsa_keygen_bits:2048"), ("ED25519", "")]
        {
            let path = directory.path().join(algorithm);
            let public = directory.path().join("public");
            let mut make = Command::new("openssl");
            make.args(["genpkey", "-algorithm", algorithm, "-out"]).arg(&path);
            if !option.is_empty() {
                make.args(["-pkeyopt", option]);
            }
            let made = make.output().expect("openssl is installed");
            assert!(made.status.success(), "{made:?}");
            let mut tell = Command::new("openssl");
            tell.args(["pkey", "-pubout", "-in"]).arg(&path).arg("-out").arg(&public);
            assert!(tell.output().unwrap().status.success());
            let by = SignedBy::file(&path);
            assert_eq!(by.public_key(None).unwrap(), by.public_key(Some(&public)).unwrap());
            assert!(by.sign("text").unwrap().len() >= 64);
        }
    }

    #[test]
    fn a_command_gets_the_text_and_gives_the_signature() {
        assert_eq!(SignedBy::command("tr a-z A-Z").sign("text").unwrap(), b"TEXT");
        assert!(SignedBy::command("exit 3").sign("text").is_err());
    }
}
