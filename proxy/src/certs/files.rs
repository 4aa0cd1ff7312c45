//! Certificates loaded from files, each paired with its key in the engines.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use keycore_files::{FileStamp, MAX_CERTIFICATE_FILE};
use keycore_wire::{KeyAlgorithm, SpkiSha256};
use rustls::pki_types::SubjectPublicKeyInfoDer;
use rustls::sign::{CertifiedKey, Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};
use time::OffsetDateTime;

use crate::certs::chain::{Chain, ChainError, abbreviate_names, parse};
use crate::certs::health::{Defects, Dependency, KeyState, KnownKeys, Problem, Validity};
use crate::certs::retained::RetainedChain;
use crate::certs::trust_anchor::Audience;
use crate::config::HostPattern;
use crate::file_loader::FileLoader;
use crate::signing::engine_keys::algorithm;
use crate::signing::keys::{KeyError, KeySource};
use crate::signing::{BudgetedKey, ProofError, Side};

/// The certificates of one configuration, by file.
#[derive(Default)]
pub(crate) struct CertificateFiles {
    by_file: HashMap<PathBuf, Arc<LoadedCertificate>>,
}

/// One certificate chain, ready to be served.
#[derive(Clone)]
pub(crate) struct LoadedCertificate {
    pub(crate) certified_key: Arc<CertifiedKey>,
    /// The validity period of the leaf certificate.
    pub(crate) validity: Validity,
    pub(super) expiring_issuers: Box<[Dependency]>,
    pub(crate) defects: Defects,
    pub(crate) audience: Audience,
    /// The certificate's names. Empty for a certificate from a directory, which is only used for
    /// the name that it was looked up for.
    pub(crate) names: Box<[Box<str>]>,
    /// The identifier of its key in the engines.
    pub(crate) key: SpkiSha256,
    pub(crate) algorithm: Option<KeyAlgorithm>,
    /// The state of the file when it was read; `None` if that was unknown.
    stamp: Option<FileStamp>,
}

/// Why a certificate can't be served.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error(transparent)]
    Chain(#[from] ChainError),
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// An error from loading the certificate for one host.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HostCertificateError {
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error("{} is not a regular file, or is larger than {} KiB", .0.display(), .1 / 1024)]
    InvalidFile(PathBuf, u64),
    #[error("the certificate in {} is not for {host}; its names: {names}", .path.display())]
    NameMismatch { path: PathBuf, host: HostPattern, names: String },
    #[error("{}: {}", .0.display(), .1)]
    Unusable(PathBuf, Problem),
}

impl CertificateFiles {
    /// Loads the certificate in this file, at most once. If the file is unchanged since `previous`
    /// loaded it, the same `Arc` is reused.
    ///
    /// # Errors
    ///
    /// [`CertificateError`]. Failures are not cached.
    pub(crate) fn load(
        &mut self,
        path: &Path,
        keys: &dyn KeySource,
        files: &FileLoader<'_>,
        previous: Option<&Self>,
    ) -> Result<Arc<LoadedCertificate>, CertificateError> {
        if let Some(loaded) = self.by_file.get(path) {
            return Ok(Arc::clone(loaded));
        }
        let unreadable = |source| ChainError::Unreadable { path: path.to_owned(), source };
        // The stamp is taken before the file is read: if the file changes meanwhile, the next check
        // sees a different stamp.
        let stamp = files.read(path, Path::metadata).map_err(unreadable)?;
        let stamp = Some(FileStamp::from(&stamp));
        let unchanged = previous
            .and_then(|previous| previous.by_file.get(path))
            .filter(|loaded| loaded.has_stamp(stamp));
        let certificate = match unchanged {
            Some(loaded) => Arc::clone(loaded),
            None => {
                // Zeroized on drop, in case the file contains a private key.
                let read = |path: &Path| keycore_files::read_secret(path, MAX_CERTIFICATE_FILE);
                let chain = Chain::from_pem(&files.read(path, read).map_err(unreadable)?, path)?;
                Arc::new(LoadedCertificate::new(&chain, stamp, keys)?)
            }
        };
        self.insert(path, &certificate);
        Ok(certificate)
    }

    /// Like [`Self::load`], for a file whose content is in memory.
    pub(crate) fn parse(
        &mut self,
        path: &Path,
        pem: &str,
        keys: &dyn KeySource,
        previous: Option<&Self>,
    ) -> Result<Arc<LoadedCertificate>, CertificateError> {
        let chain = Chain::from_pem(pem.as_bytes(), path)?;
        let known = self.by_file.get(path).or_else(|| previous?.by_file.get(path));
        let known = known.filter(|it| it.audience == chain.audience);
        let certificate = match known.filter(|it| it.certified_key.cert == chain.certificates()) {
            Some(unchanged) => Arc::clone(unchanged),
            None => Arc::new(LoadedCertificate::new(&chain, None, keys)?),
        };
        self.insert(path, &certificate);
        Ok(certificate)
    }

    fn insert(&mut self, path: &Path, certificate: &Arc<LoadedCertificate>) {
        self.by_file.insert(path.to_owned(), Arc::clone(certificate));
    }
}

impl LoadedCertificate {
    /// Loads a host's certificate from `path`. Returns `previous` if the file is unchanged, and
    /// `None` if it does not exist. Files larger than `max_size` bytes are rejected.
    ///
    /// # Errors
    ///
    /// [`HostCertificateError`]; also if the certificate is not for this host.
    pub(crate) fn load_for_host(
        path: &Path,
        host: &HostPattern,
        keys: &dyn KeySource,
        previous: Option<&Arc<Self>>,
        max_size: u64,
    ) -> Result<Option<Arc<Self>>, HostCertificateError> {
        let metadata = match std::fs::metadata(path) {
            Ok(metadata) => metadata,
            // If the whole directory is gone, the previous certificate stays in use.
            Err(error)
                if error.kind() == std::io::ErrorKind::NotFound
                    && (previous.is_none() || path.parent().is_some_and(Path::is_dir)) =>
            {
                return Ok(None);
            }
            Err(source) => {
                let error = ChainError::Unreadable { path: path.to_owned(), source };
                return Err(CertificateError::from(error).into());
            }
        };
        let stamp = Some(FileStamp::from(&metadata));
        if let Some(previous) = previous.filter(|previous| previous.has_stamp(stamp)) {
            return Ok(Some(Arc::clone(previous)));
        }
        // Opening a pipe would block until somebody writes to it.
        if !metadata.is_file() || metadata.len() > max_size {
            return Err(HostCertificateError::InvalidFile(path.to_owned(), max_size));
        }
        let chain = Chain::load(path).map_err(CertificateError::from)?;
        let loaded = Self::for_host(&chain, path, host, keys)?;
        Ok(Some(Arc::new(Self { stamp, ..loaded })))
    }

    /// Prepares `chain` for a host. `path` is used in error messages.
    ///
    /// # Errors
    ///
    /// [`HostCertificateError`]; also if the certificate is not for this host.
    pub(crate) fn for_host(
        chain: &Chain,
        path: &Path,
        host: &HostPattern,
        keys: &dyn KeySource,
    ) -> Result<Self, HostCertificateError> {
        if chain.defects.is_leaf_misplaced {
            return Err(HostCertificateError::Unusable(path.to_owned(), Problem::LeafNotFirst));
        }
        if !chain.covers(host) {
            let path = path.to_owned();
            let host = host.clone();
            let names = abbreviate_names(chain.names());
            return Err(HostCertificateError::NameMismatch { path, host, names });
        }
        Ok(Self { names: Box::default(), ..Self::new(chain, None, keys)? })
    }

    /// Loads the certificates that the previous process retained instead of those in the files,
    /// keyed by file. Skips unusable ones.
    pub(crate) fn from_predecessor(
        retained: &[RetainedChain],
        keys: &dyn KeySource,
    ) -> HashMap<PathBuf, Arc<Self>> {
        let load = |retained: &RetainedChain| {
            let chain = Chain::from_der(retained.certificates()?, &retained.path).ok()?;
            Some((retained.path.clone(), Arc::new(Self::new(&chain, None, keys).ok()?)))
        };
        retained.iter().filter_map(load).collect()
    }

    /// Returns the certificate's public key.
    pub(crate) fn spki(&self) -> Option<SubjectPublicKeyInfoDer<'static>> {
        let parsed = parse(self.certified_key.cert.first()?).ok()?;
        Some(SubjectPublicKeyInfoDer::from(parsed.public_key().raw.to_vec()))
    }

    /// Returns the current and upcoming problems of the key and of the chain's dates.
    pub(crate) fn problems(
        &self,
        keys: &KnownKeys,
        now: OffsetDateTime,
    ) -> impl Iterator<Item = Problem> + use<'_> {
        let issuers =
            self.expiring_issuers.iter().filter_map(move |issuer| issuer.chain_problem(now));
        self.validity.problems(&self.key_state(keys), now).chain(issuers)
    }

    /// Like [`Self::problems`], with the chain's defects. Those don't affect readiness, because the
    /// handshake succeeds for clients that have the missing issuer.
    pub(crate) fn all_problems(
        &self,
        side: Side,
        keys: &KnownKeys,
        now: OffsetDateTime,
    ) -> impl Iterator<Item = Problem> + use<'_> {
        let others = self.problems(keys, now).filter(|_| !self.defects.is_leaf_misplaced);
        self.defects.problem(side, now).into_iter().chain(others)
    }

    /// Returns when the certificate expires or its key is deleted, whichever is earlier.
    pub(crate) fn usable_until(&self, keys: &KnownKeys) -> OffsetDateTime {
        self.validity.usable_until(&self.key_state(keys))
    }

    /// Returns whether the certificate's key signs handshakes.
    pub(crate) fn key_state(&self, keys: &KnownKeys) -> KeyState {
        keys.state(&self.key)
    }

    /// Records in `known` whether the key signs. See [`KnownKeys::prove`].
    pub(crate) fn prove(
        &self,
        known: &KnownKeys,
        keys: &dyn KeySource,
        side: Side,
        site: &str,
    ) -> Result<(), ProofError> {
        let Some(spki) = self.spki() else { return Ok(()) };
        known.prove(keys, side, &spki, self.key, site).map(drop)
    }

    /// Pairs `chain` with its key.
    pub(crate) fn new(
        chain: &Chain,
        stamp: Option<FileStamp>,
        keys: &dyn KeySource,
    ) -> Result<Self, CertificateError> {
        let key = keys.signing_key(chain.spki())?;
        let certified_key =
            CertifiedKey::new(chain.certificates().to_vec(), Arc::new(BudgetedKey(key)));
        if matches!(certified_key.keys_match(), Err(rustls::Error::InconsistentKeys(reason))
            if reason == rustls::InconsistentKeys::KeyMismatch)
        {
            return Err(KeyError::Mismatch.into());
        }
        Ok(Self::with_key(chain, certified_key, stamp))
    }

    /// Returns a certificate that is only compared with others. It can't be served.
    pub(crate) fn without_key(chain: &Chain) -> Self {
        Self::with_key(
            chain,
            CertifiedKey::new(chain.certificates().to_vec(), Arc::new(NoKey)),
            None,
        )
    }

    fn with_key(chain: &Chain, certified_key: CertifiedKey, stamp: Option<FileStamp>) -> Self {
        Self {
            certified_key: Arc::new(certified_key),
            validity: chain.validity(),
            expiring_issuers: chain.expiring_issuers().into(),
            defects: chain.defects.clone(),
            audience: chain.audience.clone(),
            names: chain.names().into(),
            key: chain.spki_sha256(),
            algorithm: algorithm::from_spki(chain.spki()).ok(),
            stamp,
        }
    }

    fn has_stamp(&self, stamp: Option<FileStamp>) -> bool {
        stamp.is_some() && self.stamp == stamp
    }
}

#[derive(Debug)]
struct NoKey;

impl SigningKey for NoKey {
    fn choose_scheme(&self, _: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        None
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::Anonymous
    }
}

/// Lists the certificate files of a directory, in the order of their names. Blocks.
pub(crate) fn pem_files(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let paths = directory.read_dir()?.flatten().map(|entry| entry.path());
    let mut paths: Vec<_> =
        paths.filter(|it| it.extension().is_some_and(|it| it == "pem")).collect();
    paths.sort();
    Ok(paths)
}
