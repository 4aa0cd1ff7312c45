//! A temporary CA and a certificate of each kind, which all servers use. Their keys are imported
//! into our engines.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::scenario::{PostQuantum, Site};
use xtask::certificate::{Algorithm, Authority, CertificateFiles};
use xtask::error::Error;
use xtask::process::succeeds;

/// The CA and the certificates that it has issued.
pub(crate) struct Certificates {
    /// The certificate that the client trusts.
    pub(crate) ca: PathBuf,
    pub(crate) p256: Certificate,
    p384: Certificate,
    pub(crate) rsa2048: Certificate,
    rsa3072: Certificate,
    /// Only present after [`Self::add_ml_dsa`].
    pub(crate) ml_dsa44: Option<Certificate>,
    /// Only present after [`Self::add_rsa4096`].
    rsa4096: Option<Certificate>,
    authority: Authority,
}

/// A site's certificate and key, in files.
pub(crate) struct Certificate {
    pub(crate) site: Site,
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
        Ok(Self {
            ca: ca.certificate().to_owned(),
            p256,
            p384: Certificate::generate(&ca, Site::P384, Algorithm::P384)?,
            rsa2048,
            rsa3072: Certificate::generate(&ca, Site::Rsa3072, Algorithm::Rsa3072)?,
            ml_dsa44: None,
            rsa4096: None,
            authority: ca,
        })
    }

    /// Adds the RSA-4096 certificate, whose key takes seconds to generate.
    pub(crate) fn add_rsa4096(&mut self) -> Result<(), Error> {
        self.rsa4096 =
            Some(Certificate::generate(&self.authority, Site::Rsa4096, Algorithm::Rsa4096)?);
        Ok(())
    }

    /// Adds the ML-DSA certificate, if this `openssl` has the algorithm.
    pub(crate) fn add_ml_dsa(&mut self, openssl: &Path) -> Result<(), Error> {
        let mut probe = Command::new(openssl);
        probe.args(["genpkey", "-algorithm", "ml-dsa-44"]);
        if succeeds(probe)? {
            self.authority.use_program(openssl);
            self.ml_dsa44 =
                Some(Certificate::generate(&self.authority, Site::MlDsa44, Algorithm::MlDsa44)?);
        }
        Ok(())
    }

    /// Returns the certificates that a server with these algorithms can serve, P-256 first.
    pub(crate) fn usable_with(&self, support: PostQuantum) -> impl Iterator<Item = &Certificate> {
        let ml_dsa44 = self.ml_dsa44.as_ref().filter(|_| support == PostQuantum::Signatures);
        [&self.p256, &self.p384, &self.rsa2048, &self.rsa3072]
            .into_iter()
            .chain(&self.rsa4096)
            .chain(ml_dsa44)
    }

    /// Returns the most that a server can support with these certificates.
    pub(crate) fn post_quantum(&self) -> PostQuantum {
        if self.ml_dsa44.is_some() { PostQuantum::Signatures } else { PostQuantum::KeyExchange }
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
        Ok(Self { site, chain, key, bundle })
    }
}
