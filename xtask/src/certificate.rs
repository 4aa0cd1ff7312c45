//! Generates the certificates of benchmarks and scans with `openssl req`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use hsm_hosts::tool::find;

use crate::error::Error;
use crate::process::run;

/// A temporary certificate authority with a P-256 key.
pub struct Authority {
    openssl: OpensslReq,
    root: CertificateFiles,
}

impl Authority {
    /// Creates `ca.pem` and `ca.key` in `directory`. The CA and the certificates that it issues are
    /// valid for `days`.
    pub fn generate(directory: &Path, common_name: &str, days: u16) -> Result<Self, Error> {
        let program = find("openssl").ok_or(Error::MissingTool("openssl"))?;
        let openssl = OpensslReq { program, directory: directory.to_owned(), days };
        let extensions = ["basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign"];
        let root = openssl.generate("ca", common_name, Algorithm::P256, &extensions, None)?;
        Ok(Self { openssl, root })
    }

    /// Issues further certificates with this `openssl`.
    pub fn use_program(&mut self, program: &Path) {
        program.clone_into(&mut self.openssl.program);
    }

    /// Returns the path of the CA's certificate.
    pub fn certificate(&self) -> &Path {
        &self.root.certificate
    }

    /// Creates the key `NAME.key` and the TLS server certificate `NAME.pem` for `host`.
    /// `extra_extensions` are in the syntax of `-addext`.
    pub fn issue(
        &self,
        name: &str,
        host: &str,
        algorithm: Algorithm,
        extra_extensions: &[&str],
    ) -> Result<CertificateFiles, Error> {
        let alternative_name = format!("subjectAltName=DNS:{host}");
        let mut extensions = vec![
            "basicConstraints=critical,CA:FALSE",
            "keyUsage=critical,digitalSignature",
            "extendedKeyUsage=serverAuth",
        ];
        extensions.extend(extra_extensions);
        extensions.push(&alternative_name);
        self.openssl.generate(name, host, algorithm, &extensions, Some(&self.root))
    }
}

/// The paths of a certificate and its private key, both in PEM.
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The algorithm of a certificate's key.
#[derive(Clone, Copy)]
pub enum Algorithm {
    P256,
    P384,
    Rsa2048,
    Rsa3072,
    Rsa4096,
    /// Needs OpenSSL 3.5.
    MlDsa44,
}

/// `openssl req`, with the settings that all certificates of a CA share.
struct OpensslReq {
    program: PathBuf,
    directory: PathBuf,
    days: u16,
}

impl OpensslReq {
    /// Creates `NAME.key` and `NAME.pem`. Without an issuer, the certificate is self-signed.
    fn generate(
        &self,
        name: &str,
        common_name: &str,
        algorithm: Algorithm,
        extensions: &[&str],
        issuer: Option<&CertificateFiles>,
    ) -> Result<CertificateFiles, Error> {
        let path = |suffix: &str| self.directory.join(format!("{name}.{suffix}"));
        let files = CertificateFiles { certificate: path("pem"), key: path("key") };
        // Replaces the system's configuration file, which would add other extensions.
        let config = path("cnf");
        std::fs::write(&config, "[req]\ndistinguished_name = dn\n[dn]\n")
            .map_err(Error::file(&config))?;

        let mut command = Command::new(&self.program);
        command.args(["req", "-x509", "-nodes", "-days", &self.days.to_string()]);
        command.args(["-subj", &format!("/CN={common_name}"), "-config"]).arg(config);
        command.args(match algorithm {
            Algorithm::P256 => ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"],
            Algorithm::P384 => ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-384"],
            Algorithm::Rsa2048 => ["-newkey", "rsa", "-pkeyopt", "rsa_keygen_bits:2048"],
            Algorithm::Rsa3072 => ["-newkey", "rsa", "-pkeyopt", "rsa_keygen_bits:3072"],
            Algorithm::Rsa4096 => ["-newkey", "rsa", "-pkeyopt", "rsa_keygen_bits:4096"],
            // Every library reads the seed, but not the expanded key beside it.
            Algorithm::MlDsa44 => {
                ["-newkey", "ml-dsa-44", "-provparam", "ml-dsa.output_formats=seed-only"]
            }
        });
        command.arg("-keyout").arg(&files.key).arg("-out").arg(&files.certificate);
        for extension in extensions {
            command.args(["-addext", extension]);
        }
        if let Some(issuer) = issuer {
            command.arg("-CA").arg(&issuer.certificate).arg("-CAkey").arg(&issuer.key);
        }
        command.stdout(Stdio::null()).stderr(Stdio::null());
        run(command, "openssl req")?;
        Ok(files)
    }
}
