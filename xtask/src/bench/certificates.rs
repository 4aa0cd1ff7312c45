//! A temporary CA and a certificate of each kind, which all servers use. Their keys are imported
//! into our engines.

use std::path::{Path, PathBuf};

use super::scenario::Site;
use crate::certificate::{Algorithm, Authority, CertificateFiles};
use crate::error::Error;

/// The CA and the certificates that it has issued.
pub(crate) struct Certificates {
    /// The certificate that the client trusts.
    pub(crate) ca: PathBuf,
    pub(crate) p256: Certificate,
    pub(crate) rsa2048: Certificate,
}

/// A site's certificate and key, in files.
pub(crate) struct Certificate {
    pub(crate) chain: PathBuf,
    pub(crate) key: PathBuf,
    /// The chain and the key in one file, which HAProxy needs.
    pub(crate) bundle: PathBuf,
}

impl Certificates {
    pub(crate) fn generate(directory: &Path) -> Result<Self, Error> {
        let ca = Authority::generate(directory, "benchmark CA", 2)?;
        let p256 = Certificate::generate(&ca, Site::P256, Algorithm::P256)?;
        let rsa2048 = Certificate::generate(&ca, Site::Rsa2048, Algorithm::Rsa2048)?;
        Ok(Self { ca: ca.certificate().to_owned(), p256, rsa2048 })
    }

    pub(crate) fn for_site(&self, site: Site) -> &Certificate {
        match site {
            Site::P256 => &self.p256,
            Site::Rsa2048 => &self.rsa2048,
        }
    }
}

impl Certificate {
    fn generate(ca: &Authority, site: Site, algorithm: Algorithm) -> Result<Self, Error> {
        let CertificateFiles { certificate: chain, key } =
            ca.issue(site.label(), site.host(), algorithm, &[])?;
        let bundle = chain.with_extension("both.pem");
        let mut pem = std::fs::read(&chain).map_err(Error::file(&chain))?;
        pem.extend(std::fs::read(&key).map_err(Error::file(&key))?);
        std::fs::write(&bundle, pem).map_err(Error::file(&bundle))?;
        Ok(Self { chain, key, bundle })
    }
}
