//! Certificate chains from PEM files.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use hsm_certs::StoredSite;
pub(crate) use hsm_proxy_config::trust::{abbreviate_names, pinned::parse};
use keycore_files::{
    FileFormat, Kind, MAX_CERTIFICATE_FILE, PemBlock, PemError, pem_blocks, pem_of_kind,
};
use keycore_service::expiry::Expiry;
use keycore_service::proxy_output::NO_INTERMEDIATES;
use keycore_wire::SpkiSha256;
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use time::OffsetDateTime;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::X509Certificate;

use crate::certs::health::{Defects, Dependency, Validity, is_issued_by};
use crate::certs::trust_anchor::{Audience, dotted_id};
use crate::config::HostPattern;
use crate::file_io;
use crate::signing::keys::spki_sha256;

/// The PEM label of a `CertificatePropertyList`, which precedes its chain.
const PROPERTIES_LABEL: &str = "CERTIFICATE PROPERTIES";

/// A certificate chain from a PEM file, leaf first.
#[derive(Debug, Clone)]
pub struct Chain {
    certificates: Vec<CertificateDer<'static>>,
    spki: SubjectPublicKeyInfoDer<'static>,
    not_before: OffsetDateTime,
    not_after: OffsetDateTime,
    names: Vec<Box<str>>,
    expiring_issuers: Vec<Dependency>,
    pub(crate) defects: Defects,
    /// The `CertificatePropertyList` that came with it.
    properties: Option<Vec<u8>>,
    pub(crate) audience: Audience,
}

/// A file that holds no usable certificate chain.
#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    /// The file can't be read.
    #[error("{}: {source}{}", .path.display(), keyword_hint(.path))]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The file is damaged, or holds something else.
    #[error("{}: {source}", .path.display())]
    NotPem {
        /// The file.
        path: PathBuf,
        /// Describes the actual content, and how to convert it.
        source: PemError,
    },
    /// The file is empty.
    #[error("{}: it holds no certificate: it is empty", .path.display())]
    Empty {
        /// The file.
        path: PathBuf,
    },
    /// The file contains a private key.
    #[error(
        "{} holds a private key: give the proxy the certificates only, import the key into the \
         engine (`hsm key import --usage tls-server`, or `tls-client` for a `client-cert`) and \
         delete it from the file", .path.display()
    )]
    PrivateKey {
        /// The file.
        path: PathBuf,
    },
    /// The chain has algorithms that `tls.preset = "cnsa2"` excludes.
    #[error(
        "{}: tls.preset = \"cnsa2\" serves only chains whose keys and signatures are all \
         ML-DSA-87: replace this certificate, or use another preset", .path.display()
    )]
    NotCnsa2 {
        /// The file.
        path: PathBuf,
    },
    /// A certificate is malformed.
    #[error("certificate {number} of {} is malformed: {reason}", .path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The certificate's position in the file, starting at 1.
        number: usize,
        /// The cause, in one line.
        reason: String,
    },
}

impl Chain {
    /// Reads a PEM file of certificates, leaf first.
    ///
    /// # Errors
    ///
    /// Returns a [`ChainError`] that includes the path.
    pub fn load(path: &Path) -> Result<Self, ChainError> {
        // Zeroized on drop, in case the file contains a private key.
        let pem = keycore_files::read_secret(path, MAX_CERTIFICATE_FILE)
            .map_err(|source| ChainError::Unreadable { path: path.to_owned(), source })?;
        Self::from_pem(&pem, path)
    }

    /// Parses the content of the file at `path`.
    pub(crate) fn from_pem(pem: &[u8], path: &Path) -> Result<Self, ChainError> {
        let (certificates, properties) = parse_pem(pem, path)?;
        let mut chain = Self::with_properties(certificates, properties, path)?;
        chain.defects.is_issuer_trusted |= chain.defects.wrong_issuer.is_some()
            && parse(chain.leaf()).is_ok_and(|leaf| is_issued_by_own_root(&leaf, path));
        Ok(chain)
    }

    /// Parses a non-empty list of certificates. `path` is used in error messages.
    pub(crate) fn from_der(
        certificates: Vec<CertificateDer<'static>>,
        path: &Path,
    ) -> Result<Self, ChainError> {
        Self::with_properties(certificates, None, path)
    }

    /// Like [`Self::from_der`], with the chain's `CertificatePropertyList`.
    pub(crate) fn with_properties(
        certificates: Vec<CertificateDer<'static>>,
        properties: Option<Vec<u8>>,
        path: &Path,
    ) -> Result<Self, ChainError> {
        let malformed = |index: usize, reason: String| ChainError::Malformed {
            path: path.to_owned(),
            number: index + 1,
            reason,
        };
        let leaf = &certificates[0]; // `parse_pem` finds at least one
        let mut issuers = Vec::new();
        for (index, certificate) in certificates.iter().enumerate().skip(1) {
            issuers.push(parse(certificate).map_err(|reason| malformed(index, reason))?);
        }
        let parsed = parse(leaf).map_err(|reason| malformed(0, reason))?;
        let spki = SubjectPublicKeyInfoDer::from(parsed.public_key().raw.to_vec());
        let validity = parsed.validity();
        let not_before = validity.not_before.to_datetime();
        let not_after = validity.not_after.to_datetime();
        let names = names(&parsed);
        let expiring_issuers = expiring_issuers(&parsed, &issuers);
        let defects = Defects::new(&parsed, &issuers);
        let audience = Audience::new(&parsed, &issuers, properties.as_deref());
        Ok(Self {
            certificates,
            spki,
            not_before,
            not_after,
            names,
            expiring_issuers,
            defects,
            properties,
            audience,
        })
    }

    /// Returns the chain of a site of the cluster; `None` if it has none, or a damaged one.
    pub(crate) fn from_stored(site: &StoredSite) -> Option<Self> {
        if site.chain.is_empty() {
            return None;
        }
        let certificates = site.chain.iter().cloned().map(Into::into).collect();
        Self::with_properties(certificates, site.properties.clone(), Path::new("")).ok()
    }

    pub(crate) fn properties(&self) -> Option<&[u8]> {
        self.properties.as_deref()
    }

    /// Returns the content of a file from which this chain would be loaded.
    pub(crate) fn to_pem(&self) -> String {
        let properties = self.properties.iter().map(|it| hsm_certs::to_pem(PROPERTIES_LABEL, it));
        let certificates = self.certificates.iter().map(|it| hsm_certs::to_pem("CERTIFICATE", it));
        properties.chain(certificates).collect()
    }

    /// The certificates, in the file's order.
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// The leaf certificate.
    pub(crate) fn leaf(&self) -> &CertificateDer<'static> {
        &self.certificates[0] // `parse_pem` finds at least one
    }

    /// The public key of the leaf certificate.
    pub fn spki(&self) -> &SubjectPublicKeyInfoDer<'static> {
        &self.spki
    }

    /// Returns the SHA-256 of the leaf's public key, by which the engines identify the key.
    pub(crate) fn spki_sha256(&self) -> SpkiSha256 {
        spki_sha256(&self.spki)
    }

    /// When the leaf certificate becomes valid.
    pub(crate) fn not_before(&self) -> OffsetDateTime {
        self.not_before
    }

    /// When the leaf certificate expires.
    pub(crate) fn not_after(&self) -> OffsetDateTime {
        self.not_after
    }

    /// Returns when the leaf or its issuer expires, whichever is earlier.
    pub(crate) fn first_expiry(&self) -> OffsetDateTime {
        let issuers = self.expiring_issuers.iter().filter(|issuer| issuer.is_required);
        issuers
            .filter_map(|it| OffsetDateTime::from_unix_timestamp(it.expiry.expires_at()).ok())
            .fold(self.not_after, Ord::min)
    }

    pub(crate) fn validity(&self) -> Validity {
        Validity { not_before: self.not_before, not_after: self.not_after }
    }

    /// Returns the intermediate certificates that expire before the leaf.
    pub(crate) fn expiring_issuers(&self) -> &[Dependency] {
        &self.expiring_issuers
    }

    /// The leaf's alternative names: DNS names in lower case, and IP addresses as text.
    pub(crate) fn names(&self) -> &[Box<str>] {
        &self.names
    }

    /// Whether the certificate covers every name that `host` matches (RFC 6125, section 6.4.3).
    pub(crate) fn covers(&self, host: &HostPattern) -> bool {
        names_cover(&self.names, host)
    }
}

/// Returns the intermediates that expire before the leaf, and have no later version in the chain.
/// Only the leaf's issuer is required, because clients may have another path above it.
/// A root counts only as the leaf's issuer, and is not required: clients use their own copy.
fn expiring_issuers(
    leaf: &X509Certificate<'_>,
    issuers: &[X509Certificate<'_>],
) -> Vec<Dependency> {
    let not_after =
        |certificate: &X509Certificate<'_>| certificate.validity().not_after.timestamp();
    let is_root = |it: &X509Certificate<'_>| it.issuer().as_raw() == it.subject().as_raw();
    let is_direct = |it: &X509Certificate<'_>| is_issued_by(leaf, it);
    let expiring = issuers.iter().filter(|issuer| {
        let name = issuer.subject().as_raw();
        let is_superseded = issuers.iter().any(|other| {
            other.subject().as_raw() == name
                && not_after(other) > not_after(issuer)
                && (is_direct(other) || !is_direct(issuer))
        });
        not_after(issuer) < not_after(leaf)
            && (!is_root(issuer) || is_direct(issuer))
            && !is_superseded
    });
    let dependencies = expiring.map(|issuer| {
        let role = if is_root(issuer) { "root" } else { "intermediate" };
        let subject = format!("the {role} certificate ({})", issuer.subject());
        let valid_from = Some(issuer.validity().not_before.timestamp());
        Dependency {
            expiry: Expiry::new(subject, valid_from, not_after(issuer)),
            is_required: is_direct(issuer) && !is_root(issuer),
        }
    });
    dependencies.collect()
}

/// Extracts the certificates from a PEM file, and their properties. There is at least one
/// certificate. If the file lists several chains, each with its properties, the first is used.
///
/// # Errors
///
/// [`ChainError`], including when the file contains a private key in any format.
fn parse_pem(
    pem: &[u8],
    path: &Path,
) -> Result<(Vec<CertificateDer<'static>>, Option<Vec<u8>>), ChainError> {
    let to_error = |source: PemError| match &source {
        PemError::Foreign { found: FileFormat::Empty, .. } => {
            ChainError::Empty { path: path.to_owned() }
        }
        // This error says what the file is, and how to convert it.
        PemError::Foreign { .. } => ChainError::NotPem { path: path.to_owned(), source },
        _ if source.is_private_key() => ChainError::PrivateKey { path: path.to_owned() },
        _ => ChainError::NotPem { path: path.to_owned(), source },
    };
    let mut blocks = pem_blocks(pem).map_err(to_error)?;
    if blocks.iter().any(|block| block.kind() == Kind::PrivateKey) {
        return Err(ChainError::PrivateKey { path: path.to_owned() });
    }
    let mut properties = None;
    if let Some(first) = blocks.first().filter(|block| block.label() == PROPERTIES_LABEL) {
        // Empty properties count as damaged, which does not affect a classical chain.
        properties = Some(first.der().map(|bytes| bytes.to_vec()).unwrap_or_default());
        if let Some(next) = blocks[1..].iter().position(|block| block.label() == PROPERTIES_LABEL) {
            blocks.truncate(1 + next);
        }
    }
    let certificates =
        blocks.iter().filter(|block| block.kind() == Kind::Certificate).map(PemBlock::der);
    let certificates: Result<Vec<_>, _> =
        certificates.map(|der| der.map(|der| CertificateDer::from(der.to_vec()))).collect();
    let certificates = certificates.map_err(to_error)?;
    if certificates.is_empty() {
        pem_of_kind(pem, Kind::Certificate).map_err(to_error)?;
        return Err(ChainError::Empty { path: path.to_owned() });
    }
    Ok((certificates, properties))
}

/// Returns advice if a `cert` that can't be read looks like a keyword of another program.
fn keyword_hint(path: &Path) -> &'static str {
    match path.to_str().unwrap_or_default() {
        "internal" | "own-ca" | "self-signed" | "selfsigned" | "local" | "auto" | "letsencrypt" => {
            "; `cert` is a file, \"acme\" or \"cluster\". `hsm-proxy dev --config FILE` serves any \
             site with a local certificate, and docs/private-ca.md describes a private CA"
        }
        _ => "",
    }
}

/// Whether one of a certificate's `names` covers every name that `host` matches.
pub(crate) fn names_cover(names: &[Box<str>], host: &HostPattern) -> bool {
    if host.address().is_some() {
        return names.iter().any(|name| **name == *host.as_str());
    }
    names.iter().any(|name| hsm_certs::name_covers(name, host.as_str()))
}

/// Describes the gap in a file that holds only this certificate; `None` if it is self-signed.
pub(crate) fn missing_intermediates(leaf: &X509Certificate<'_>) -> Option<String> {
    let issuer = leaf.issuer();
    (issuer.as_raw() != leaf.subject().as_raw())
        .then(|| format!("{NO_INTERMEDIATES}, so clients may not know the issuer \"{issuer}\""))
}

/// Whether the issuer is the root in `ca.pem` beside the file, where `hsm setup` puts its own CA.
/// Clients must trust that root directly, so the chain is complete. Blocks.
pub(crate) fn is_issued_by_own_root(leaf: &X509Certificate<'_>, file: &Path) -> bool {
    let roots = own_roots(file);
    let root = roots.first().and_then(|der| parse(der).ok());
    root.is_some_and(|root| is_issued_by(leaf, &root) && is_issued_by(&root, &root))
}

/// Returns the certificates in `ca.pem` beside the file. Blocks.
pub(crate) fn own_roots(file: &Path) -> Vec<CertificateDer<'static>> {
    let path = file.with_file_name("ca.pem");
    let pem = file_io::call(&path, |path| keycore_files::read_secret(path, MAX_CERTIFICATE_FILE));
    pem.ok().and_then(|pem| parse_pem(&pem, &path).ok()).unwrap_or_default().0
}

/// Returns the organization and the common name of the issuer, like "Let's Encrypt E6".
pub(crate) fn issuer_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let leaf = parse(certificate).ok()?;
    if let Some(id) = dotted_id(leaf.issuer()) {
        return Some(format!("trust anchor {id}"));
    }
    let parts = leaf.issuer().iter_organization().chain(leaf.issuer().iter_common_name());
    let parts: Vec<_> = parts.filter_map(|part| part.as_str().ok()).collect();
    Some(if parts.is_empty() { leaf.issuer().to_string() } else { parts.join(" ") })
}

fn names(certificate: &X509Certificate<'_>) -> Vec<Box<str>> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };
    let names = extension.value.general_names.iter();
    names
        .filter_map(|name| match name {
            // Clients compare an address only with IP address names.
            GeneralName::DNSName(name) if name.parse::<IpAddr>().is_ok() => {
                Some(format!("DNS:{name}").into())
            }
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase().into()),
            GeneralName::IPAddress(bytes) => {
                ip_address(bytes).map(|address| address.to_string().into())
            }
            _ => None,
        })
        .collect()
}

pub(crate) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

#[cfg(test)]
mod tests;
