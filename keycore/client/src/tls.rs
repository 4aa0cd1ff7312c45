//! TLS configuration for remote engines: the client certificate and the trusted CA.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use keycore_files::{Kind, PemBlock, PemError, Readers, SecretFileError, pem_blocks, pem_of_kind};
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore};
use zeroize::Zeroizing;

use crate::anchor_names::NamingVerifier;
use crate::endpoint::{ClientTls, Endpoint, EngineAddress, TcpEndpoint, TlsName};

/// The PEM files that are needed for engines at `tcp://` addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The cluster's trust anchor: the CA that issued the engines' certificate.
    pub ca: Option<PathBuf>,
    /// The client's certificate, and the intermediate ones up to the CA.
    pub certificate: Option<PathBuf>,
    /// Its private key, readable by its owner only.
    pub key: Option<PathBuf>,
}

/// An error in the client's TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// An engine has a `tcp://` address, but a file is missing in the configuration.
    #[error(
        "engines at tcp:// addresses need a CA, a client certificate and its key, and no {missing} \
         is given"
    )]
    Incomplete {
        /// The missing file.
        missing: &'static str,
    },
    /// A file can't be read.
    #[error("can't read the {what} in {}: {source}", .path.display())]
    Unreadable {
        /// A description of the expected content, such as the CA or the key.
        what: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// Other users may read the key.
    #[error("the key file {} has mode {mode:04o}; only its owner may read it: chmod 600 \
             it", .path.display())]
    TooOpen {
        /// Path of the file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// On Windows: a built-in group such as Everyone or Users may read the file.
    #[error(
        "the group {group} may read the key file: icacls \"{path}\" /inheritance:r /remove \
         \"{group}\" /grant SYSTEM:R Administrators:F, and /grant ACCOUNT:R for each account that \
         needs it",
        path = .path.display()
    )]
    OpenToGroup {
        /// Path of the file.
        path: PathBuf,
        /// The group, such as Users.
        group: &'static str,
    },
    /// A file does not contain the expected PEM block.
    #[error("there is no {what} in PEM in {}: {source}", .path.display())]
    NotPem {
        /// A description of the expected content, such as the CA or the key.
        what: &'static str,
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
    #[error("the {what} in {} can't be used: {source}", .path.display())]
    Unusable {
        /// A description of the expected content, such as the CA or the key.
        what: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The error.
        source: rustls::Error,
    },
}

impl TlsFiles {
    /// Fills in missing paths from `$HSM_TLS_CA`, `$HSM_TLS_CERTIFICATE` and `$HSM_TLS_KEY`.
    /// `variable` returns the value of an environment variable.
    #[must_use]
    pub fn or_from_env(self, variable: impl Fn(&str) -> Option<OsString>) -> Self {
        let from_env = |name| variable(name).filter(|path| !path.is_empty()).map(PathBuf::from);
        Self {
            ca: self.ca.or_else(|| from_env("HSM_TLS_CA")),
            certificate: self.certificate.or_else(|| from_env("HSM_TLS_CERTIFICATE")),
            key: self.key.or_else(|| from_env("HSM_TLS_KEY")),
        }
    }

    /// Returns the endpoints for these addresses. The files are only read if an address needs them.
    ///
    /// # Errors
    ///
    /// [`TlsError`] if a file is missing or invalid.
    pub fn endpoints(&self, addresses: Vec<EngineAddress>) -> Result<Vec<Endpoint>, TlsError> {
        self.endpoints_with_server_name(None, addresses)
    }

    /// Like [`TlsFiles::endpoints`], but verifies the engines' certificate against `name`, if
    /// given, instead of the host in their address.
    ///
    /// # Errors
    ///
    /// See [`TlsFiles::endpoints`].
    pub fn endpoints_with_server_name(
        &self,
        name: Option<&TlsName>,
        addresses: Vec<EngineAddress>,
    ) -> Result<Vec<Endpoint>, TlsError> {
        let mut loaded: Option<RemoteAccess> = None;
        addresses
            .into_iter()
            .map(|address| match (address, &loaded) {
                (EngineAddress::Unix(path), _) => Ok(Endpoint::Unix(path)),
                (remote, Some(access)) => Ok(access.endpoint(remote)),
                (remote, None) => Ok(loaded.insert(self.access(name)?).endpoint(remote)),
            })
            .collect()
    }

    /// Loads the files, for engines whose addresses are discovered later. `name` has the same
    /// meaning as in [`TlsFiles::endpoints_with_server_name`].
    ///
    /// # Errors
    ///
    /// See [`TlsFiles::endpoints`].
    pub fn access(&self, name: Option<&TlsName>) -> Result<RemoteAccess, TlsError> {
        Ok(RemoteAccess { tls: ClientTls::new(self.load()?), name: name.cloned() })
    }

    pub(crate) fn load(&self) -> Result<ClientConfig, TlsError> {
        let required = |path: &'_ Option<PathBuf>, missing| {
            path.clone().ok_or(TlsError::Incomplete { missing })
        };
        let ca = required(&self.ca, "CA")?;
        let certificate = required(&self.certificate, "client certificate")?;
        let key = required(&self.key, "key")?;
        let roots = roots(&ca)?;
        let chain = certificates("client certificate", &certificate)?;
        let private = private_key(&key)?;
        let mut provider = rustls::crypto::aws_lc_rs::default_provider();
        // Engines accept no other group. It is also approved in the FIPS build.
        provider.kx_groups = vec![rustls::crypto::aws_lc_rs::kx_group::X25519MLKEM768];
        let provider = Arc::new(provider);
        let verifier = NamingVerifier::new(roots, Arc::clone(&provider)).map_err(|error| {
            unusable("CA certificate", &ca)(rustls::Error::General(error.to_string()))
        })?;
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unusable("client certificate", &certificate))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(chain, private)
            .map_err(unusable("client certificate", &certificate))?;
        // Engines verify the certificate of every connection and resume no session.
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// Checks that the client certificate is valid now under the CA, as an engine would.
    pub(crate) fn verify(&self) -> Result<(), TlsError> {
        let (Some(ca), Some(certificate)) = (&self.ca, &self.certificate) else { return Ok(()) };
        let invalid = unusable("client certificate", certificate);
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots(ca)?), provider)
            .build()
            .map_err(|error| invalid(rustls::Error::General(error.to_string())))?;
        let chain = certificates("client certificate", certificate)?;
        let Some((own, intermediates)) = chain.split_first() else { return Ok(()) };
        verifier.verify_client_cert(own, intermediates, UnixTime::now()).map(drop).map_err(invalid)
    }
}

/// The TLS settings for connecting to remote engines.
#[derive(Debug, Clone)]
pub struct RemoteAccess {
    pub(crate) tls: ClientTls,
    pub(crate) name: Option<TlsName>,
}

impl RemoteAccess {
    pub(crate) fn endpoint(&self, address: EngineAddress) -> Endpoint {
        match address {
            EngineAddress::Unix(path) => Endpoint::Unix(path),
            EngineAddress::Tcp { host, port } => {
                let Self { tls, name } = self.clone();
                Endpoint::Tcp(TcpEndpoint { host, port, name, tls, has_local_engines: false })
            }
        }
    }
}

fn unusable(what: &'static str, path: &Path) -> impl Fn(rustls::Error) -> TlsError {
    let path = path.to_owned();
    move |source| TlsError::Unusable { what, path: path.clone(), source }
}

fn roots(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for anchor in certificates("CA certificate", path)? {
        roots.add(anchor).map_err(unusable("CA certificate", path))?;
    }
    Ok(roots)
}

/// Reads the first private key in a file.
fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read("key", path, Readers::OwnerOrSystemd)?;
    let not_pem = |source| TlsError::NotPem { what: "private key", path: path.to_owned(), source };
    let blocks = pem_blocks(&text).map_err(not_pem)?;
    if blocks
        .iter()
        .find(|block| block.kind() == Kind::PrivateKey)
        .is_some_and(PemBlock::is_encrypted)
    {
        return Err(TlsError::Encrypted(path.to_owned()));
    }
    let contents = pem_of_kind(&text, Kind::PrivateKey).map_err(not_pem)?;
    let der = contents.first().map_or(&[][..], |der| der);
    match PrivateKeyDer::try_from(der) {
        Ok(key) => Ok(key.clone_key()),
        Err(reason) => {
            Err(unusable("private key", path)(rustls::Error::General(reason.to_owned())))
        }
    }
}

/// Reads all certificates in a file, which must contain at least one.
fn certificates(what: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read(what, path, Readers::Anyone)?;
    let contents = pem_of_kind(&text, Kind::Certificate).map_err(|source| TlsError::NotPem {
        what,
        path: path.to_owned(),
        source,
    })?;
    Ok(contents.into_iter().map(|der| CertificateDer::from(der.to_vec())).collect())
}

fn read(what: &'static str, path: &Path, readers: Readers) -> Result<Zeroizing<Vec<u8>>, TlsError> {
    keycore_files::read_credential_file(path, readers).map_err(|error| {
        let path = path.to_owned();
        match error {
            SecretFileError::TooOpen(mode) => TlsError::TooOpen { path, mode },
            SecretFileError::OpenToGroup(group) => TlsError::OpenToGroup { path, group },
            other => TlsError::Unreadable { what, path, source: other.into() },
        }
    })
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn remote() -> Vec<EngineAddress> {
        vec!["tcp://localhost".parse().unwrap()]
    }

    #[test]
    fn files_are_only_required_for_remote_engines() {
        let files = TlsFiles::default();
        assert_eq!(
            files.endpoints(vec!["/run/x".parse().unwrap()]).unwrap(),
            [Endpoint::Unix("/run/x".into())]
        );
        let error = files.endpoints(remote()).unwrap_err().to_string();
        assert!(error.contains("no CA is given"), "{error}");
    }

    #[test]
    fn errors_name_the_invalid_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| Some(dir.path().join(name));
        let files =
            TlsFiles { ca: path("ca.pem"), certificate: path("c.pem"), key: path("key.pem") };
        let error = files.endpoints(remote()).unwrap_err().to_string();
        assert!(
            error.starts_with("can't read the CA certificate in ") && error.contains("ca.pem"),
            "{error}"
        );
        fs::write(dir.path().join("ca.pem"), "nothing").unwrap();
        let error = files.endpoints(remote()).unwrap_err().to_string();
        assert!(error.starts_with("there is no CA certificate in PEM in "), "{error}");
        fs::write(
            dir.path().join("ca.pem"),
            b"\x30\x82\x03\x01\x30\x82\x02\x01\xa0\x03\x02\x01\x02",
        )
        .unwrap();
        let error = files.endpoints(remote()).unwrap_err().to_string();
        assert!(error.contains("openssl x509 -inform DER"), "{error}");
        fs::write(dir.path().join("key.pem"), "x").unwrap();
        fs::set_permissions(dir.path().join("key.pem"), Permissions::from_mode(0o644)).unwrap();
        let error = read("key", &dir.path().join("key.pem"), Readers::OwnerOrSystemd)
            .unwrap_err()
            .to_string();
        assert!(error.contains("chmod 600"), "{error}");
    }

    #[test]
    fn key_files_are_read_in_any_text_encoding() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key.pem");
        let write = |content: &[u8]| {
            fs::write(&path, content).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        };
        let pem = "-----BEGIN PRIVATE \
                   KEY-----\r\nMC4CAQAwBQYDK2VwBCIEIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f\r\n\
                   -----END PRIVATE KEY-----";
        write(&["\u{feff}".as_bytes(), pem.as_bytes()].concat());
        let key = private_key(&path).unwrap();
        assert!(
            matches!(&key, PrivateKeyDer::Pkcs8(der) if der.secret_pkcs8_der().ends_with(&[30, 31]))
        );
        let utf16: Vec<u8> =
            format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        write(&utf16);
        assert_eq!(private_key(&path).unwrap(), key);
        write(pem.replace("PRIVATE", "ENCRYPTED PRIVATE").as_bytes());
        let error = private_key(&path).unwrap_err().to_string();
        assert!(
            error.contains("key.pem is encrypted") && error.contains("-in FILE -out new.pem"),
            "{error}"
        );
        // The certificate, where its key should be.
        write(pem.replace("PRIVATE KEY", "CERTIFICATE").as_bytes());
        let error = private_key(&path).unwrap_err().to_string();
        assert!(error.contains("it holds no private key, but CERTIFICATE"), "{error}");
    }
}
