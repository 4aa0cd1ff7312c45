//! A temporary CA and a certificate of each kind, which all servers use. Their keys are imported
//! into our engines.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use hsm_hosts::tool::find;

use super::scenario::Site;
use crate::error::Error;
use crate::process::run;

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
    pub(crate) both: PathBuf,
}

impl Certificates {
    pub(crate) fn generate(directory: &Path) -> Result<Self, Error> {
        let openssl = find("openssl").ok_or(Error::MissingTool("openssl"))?;
        let ca_key = directory.join("ca.key");
        let ca = directory.join("ca.pem");
        let extensions = ["basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign"];
        request(&openssl, &P256, "/CN=benchmark CA", &ca_key, &ca, &extensions, None)?;
        let leaf = |site: Site| Certificate::generate(&openssl, directory, site, (&ca, &ca_key));
        let p256 = leaf(Site::P256)?;
        let rsa2048 = leaf(Site::Rsa2048)?;
        Ok(Self { p256, rsa2048, ca })
    }

    pub(crate) fn for_site(&self, site: Site) -> &Certificate {
        match site {
            Site::P256 => &self.p256,
            Site::Rsa2048 => &self.rsa2048,
        }
    }
}

impl Certificate {
    fn generate(
        openssl: &Path,
        directory: &Path,
        site: Site,
        issuer: (&Path, &Path),
    ) -> Result<Self, Error> {
        let file = |suffix: &str| directory.join(format!("{}.{suffix}", site.label()));
        let certificate = Self { chain: file("pem"), key: file("key"), both: file("both.pem") };
        let name = format!("subjectAltName=DNS:{}", site.host());
        let extensions = [
            "basicConstraints=critical,CA:FALSE",
            "keyUsage=critical,digitalSignature",
            "extendedKeyUsage=serverAuth",
            &name,
        ];
        let algorithm = match site {
            Site::P256 => &P256,
            Site::Rsa2048 => &RSA_2048,
        };
        let subject = format!("/CN={}", site.host());
        request(
            openssl,
            algorithm,
            &subject,
            &certificate.key,
            &certificate.chain,
            &extensions,
            Some(issuer),
        )?;
        let mut both =
            std::fs::read(&certificate.chain).map_err(Error::file(&certificate.chain))?;
        both.extend(std::fs::read(&certificate.key).map_err(Error::file(&certificate.key))?);
        std::fs::write(&certificate.both, both).map_err(Error::file(&certificate.both))?;
        Ok(certificate)
    }
}

const P256: [&str; 4] = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"];
const RSA_2048: [&str; 4] = ["-newkey", "rsa", "-pkeyopt", "rsa_keygen_bits:2048"];

fn request(
    openssl: &Path,
    algorithm: &[&str],
    subject: &str,
    key: &Path,
    out: &Path,
    extensions: &[&str],
    issuer: Option<(&Path, &Path)>,
) -> Result<(), Error> {
    // Without the system's configuration file, which would add other extensions.
    let config = out.with_extension("cnf");
    std::fs::write(&config, "[req]\ndistinguished_name = dn\n[dn]\n")
        .map_err(Error::file(&config))?;
    let mut command = Command::new(openssl);
    command.args(["req", "-x509", "-nodes", "-days", "2"]).args(algorithm);
    command
        .args(["-subj", subject, "-config"])
        .arg(config)
        .arg("-keyout")
        .arg(key)
        .arg("-out")
        .arg(out);
    for extension in extensions {
        command.args(["-addext", extension]);
    }
    if let Some((ca, ca_key)) = issuer {
        command.arg("-CA").arg(ca).arg("-CAkey").arg(ca_key);
    }
    command.stdout(Stdio::null()).stderr(Stdio::null());
    run(command, "openssl req")
}
