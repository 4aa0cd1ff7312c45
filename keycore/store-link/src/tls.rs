//! Loads the trust anchors, the client certificate and the password from files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use keycore_files::{Kind, PemBlock, PemError, Readers, SecretFileError, pem_blocks, pem_of_kind};
use keycore_service::expiry::Expiry;
use keycore_service::key_algorithm::old_key;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, RootCertStore};
use zeroize::Zeroizing;

/// The PEM files for TLS to a shared store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA that issued the certificates of the shared store.
    pub ca: PathBuf,
    /// The client certificate, with its private key. A database may require a
    /// password instead.
    pub client: Option<ClientFiles>,
}

/// The files of a client certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientFiles {
    /// The certificate, and the intermediate ones up to the CA that the shared store trusts.
    pub certificate: PathBuf,
    /// Its private key, readable by its owner only.
    pub key: PathBuf,
}

/// Why a certificate, a key or a password can't be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file can't be read.
    #[error("can't read {}: {source}", .path.display())]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// Other users may read the key or the password.
    #[error(
        "the file {path} has mode {mode:04o}; only its owner may read it: chmod 600 {quoted}",
        path = .path.display(),
        quoted = keycore_files::shell_path(.path)
    )]
    TooOpen {
        /// Path of the file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// A file does not contain what it should.
    #[error("can't use {}: {source}", .path.display())]
    NotPem {
        /// Path of the file.
        path: PathBuf,
        /// The error.
        source: PemError,
    },
    /// The private key is protected by a password.
    #[error(
        "the private key in {path} is encrypted: (umask 077; openssl pkey -in FILE -out new.pem) \
         writes an unencrypted copy",
        path = .0.display()
    )]
    Encrypted(PathBuf),
    /// The content of a file can't be used.
    #[error("can't use {}: {}", .path.display(), explain(.source))]
    Unusable {
        /// Path of the file.
        path: PathBuf,
        /// The error.
        source: rustls::Error,
    },
}

impl TlsFiles {
    /// Reads the files.
    ///
    /// # Errors
    ///
    /// [`TlsError`] if one can't be read, or does not contain what it should.
    pub fn load(&self) -> Result<Arc<ClientConfig>, TlsError> {
        let roots = trust_anchors(&self.ca)?.value;
        let client = self.client.as_ref().map(ClientFiles::load).transpose()?;
        let config = client_config(roots, client.map(|client| client.value));
        Ok(Arc::new(config.map_err(unusable(&self.ca))?))
    }
}

impl ClientFiles {
    /// Reads the certificate and its key, which must match.
    pub(crate) fn load(&self) -> Result<Expiring<CertifiedKey>, TlsError> {
        let chain = certificates(&self.certificate)?;
        let expiry = earliest_expiry(&role(&self.certificate), &chain);
        let old_key = describe_old_key(&role(&self.certificate), &chain);
        let key = CertifiedKey::from_der(chain, private_key(&self.key)?, &default_provider());
        Ok(Expiring { value: Arc::new(key.map_err(unusable(&self.certificate))?), expiry, old_key })
    }
}

/// The content of a certificate file.
#[derive(Clone)]
pub(crate) struct Expiring<T> {
    pub(crate) value: Arc<T>,
    pub(crate) expiry: Option<Expiry>,
    /// The result of [`describe_old_key`].
    pub(crate) old_key: Option<String>,
}

/// Reads the file `ca`.
pub(crate) fn trust_anchors(path: &Path) -> Result<Expiring<RootCertStore>, TlsError> {
    let anchors = certificates(path)?;
    // During a CA rotation, the file has both the old and the new certificate.
    let expiries = anchors.iter().filter_map(|der| Expiry::from_certificate(&role(path), der));
    let expiry = expiries.max_by_key(Expiry::expires_at);
    let old_key = describe_old_key(&role(path), &anchors);
    let mut roots = RootCertStore::empty();
    for anchor in anchors {
        roots.add(anchor).map_err(unusable(path))?;
    }
    Ok(Expiring { value: Arc::new(roots), expiry, old_key })
}

pub(crate) fn client_config(
    roots: Arc<RootCertStore>,
    client: Option<Arc<CertifiedKey>>,
) -> Result<ClientConfig, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    Ok(match client {
        None => builder.with_no_client_auth(),
        Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
    })
}

/// Returns the first expiry in a chain. `role` begins its warning.
pub(crate) fn earliest_expiry(role: &str, chain: &[CertificateDer<'_>]) -> Option<Expiry> {
    let expiries = chain.iter().filter_map(|der| Expiry::from_certificate(role, der));
    expiries.min_by_key(Expiry::expires_at)
}

/// Returns `role` with the type of the first key that is no longer recommended, if there is one.
pub(crate) fn describe_old_key(role: &str, certificates: &[CertificateDer<'_>]) -> Option<String> {
    let key = certificates.iter().find_map(|der| old_key(der))?;
    Some(format!("{role} ({key})"))
}

fn role(path: &Path) -> String {
    format!("the certificate in {}", path.display())
}

/// Reads a password from a file, without its trailing newline.
pub(crate) fn read_password(path: &Path) -> Result<Zeroizing<Vec<u8>>, TlsError> {
    let password = keycore_files::password(&read(path, Readers::OwnerOrSystemd)?);
    if password.is_empty() {
        let source = io::Error::other("it contains no password");
        return Err(TlsError::Unreadable { path: path.to_owned(), source });
    }
    Ok(password)
}

/// Describes a TLS error, with advice for the common mistakes in certificates.
pub(crate) fn explain(error: &rustls::Error) -> String {
    const RECIPE: &str = "see \"Certificates\" in docs/shared-stores.md";
    let rustls::Error::InvalidCertificate(reason) = error else { return error.to_string() };
    match reason {
        CertificateError::Other(other) => match other.0.downcast_ref::<webpki::Error>() {
            Some(webpki::Error::CaUsedAsEndEntity) => format!(
                "the server presents a CA certificate, such as a self-signed one: issue it a \
                 certificate with basicConstraints=CA:FALSE ({RECIPE})"
            ),
            Some(webpki::Error::UnsupportedCertVersion) => format!(
                "the certificate is X.509 version 1, which `openssl x509 -req` makes if no \
                 extension is given: issue it again with -extfile, or by `openssl req -x509 -CA` \
                 ({RECIPE})"
            ),
            _ => error.to_string(),
        },
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!(
                "{error}: the name or address in link.toml must be in the certificate's \
                 subjectAltName; a common name is not enough ({RECIPE})"
            )
        }
        CertificateError::UnknownIssuer => {
            "the server's certificate was not issued by a CA in the file `ca` of link.toml"
                .to_owned()
        }
        _ => error.to_string(),
    }
}

fn unusable(path: &Path) -> impl Fn(rustls::Error) -> TlsError {
    let path = path.to_owned();
    move |source| TlsError::Unusable { path: path.clone(), source }
}

/// The first private key in a file.
fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read(path, Readers::OwnerOrSystemd)?;
    let not_pem = |source| TlsError::NotPem { path: path.to_owned(), source };
    let blocks = pem_blocks(&text).map_err(not_pem)?;
    let key = blocks.iter().find(|block| block.kind() == Kind::PrivateKey);
    if key.is_some_and(PemBlock::is_encrypted) {
        return Err(TlsError::Encrypted(path.to_owned()));
    }
    let keys = pem_of_kind(&text, Kind::PrivateKey).map_err(not_pem)?;
    let der = keys.first().map_or(&[][..], |der| der);
    match PrivateKeyDer::try_from(der) {
        Ok(key) => Ok(key.clone_key()),
        Err(reason) => Err(unusable(path)(rustls::Error::General(reason.to_owned()))),
    }
}

/// All certificates in a file; there is at least one.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let blocks = pem_of_kind(&read(path, Readers::Anyone)?, Kind::Certificate)
        .map_err(|source| TlsError::NotPem { path: path.to_owned(), source })?;
    Ok(blocks.into_iter().map(|der| CertificateDer::from(der.to_vec())).collect())
}

fn read(path: &Path, readers: Readers) -> Result<Zeroizing<Vec<u8>>, TlsError> {
    keycore_files::read_credential_file(path, readers).map_err(|error| match error {
        SecretFileError::TooOpen(mode) => TlsError::TooOpen { path: path.to_owned(), mode },
        other => TlsError::Unreadable { path: path.to_owned(), source: other.into() },
    })
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn errors_name_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca.pem");
        let files = TlsFiles { ca: ca.clone(), client: None };
        let error = files.load().unwrap_err().to_string();
        assert!(error.starts_with("can't read ") && error.contains("ca.pem"), "{error}");
        fs::write(&ca, "nothing").unwrap();
        let error = files.load().unwrap_err().to_string();
        assert!(error.starts_with("can't use ") && error.contains("ca.pem"), "{error}");
    }

    #[test]
    fn a_key_must_be_private_and_unencrypted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key.pem");
        let pem = "-----BEGIN PRIVATE KEY-----\n\
                   MC4CAQAwBQYDK2VwBCIEIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f\n\
                   -----END PRIVATE KEY-----\n";
        fs::write(&path, pem).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        let error = private_key(&path).unwrap_err().to_string();
        assert!(error.contains("chmod 600"), "{error}");
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        assert!(matches!(private_key(&path), Ok(PrivateKeyDer::Pkcs8(_))));
        fs::write(&path, pem.replace("PRIVATE", "ENCRYPTED PRIVATE")).unwrap();
        let error = private_key(&path).unwrap_err().to_string();
        assert!(error.contains("is encrypted"), "{error}");
    }
}
