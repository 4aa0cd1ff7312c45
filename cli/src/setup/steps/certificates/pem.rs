//! Reads certificates and private keys from files.

use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use hsm_certs::{Certificate, DnsName};
use keycore_wire::Secret;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;

use super::handshake;
use crate::error::CliError;
use crate::setup::host::files;
use crate::setup::host::trust::Kind;
use crate::{file, private_key};

/// The maximum length of a certificate file, in bytes.
const MAX_FILE_LEN: usize = 256 * 1024;

/// Reads the certificates of a file that may hold the private key, too.
pub(crate) fn read_chain(path: &Path) -> Result<Certificate, CliError> {
    let content = file::read_secret(files::trusted(path, Kind::File)?, MAX_FILE_LEN)?;
    Certificate::from_pem(&content).map_err(|error| invalid(path, error.to_string(), None))
}

/// Reads a chain that must be valid for all `hosts`. `advice` is added to errors about its content.
pub(crate) fn read_site_chain(
    path: &Path,
    hosts: &[DnsName],
    advice: Option<&str>,
) -> Result<Certificate, CliError> {
    let chain = read_chain(path).map_err(|error| with_advice(error, advice))?;
    match hosts.iter().find(|host| !handshake::is_valid_for(chain.der(), host)) {
        Some(host) => {
            Err(invalid(path, format!("its first certificate is not for {host}"), advice))
        }
        None => Ok(chain),
    }
}

/// Reads the private key of `chain`, which is from the file `certificate`. Returns it as PKCS#8.
pub(crate) fn read_site_key(
    path: &Path,
    chain: &Certificate,
    certificate: &Path,
    advice: Option<&str>,
) -> Result<Secret, CliError> {
    let pkcs8 = private_key::read(files::trusted(path, Kind::File)?)
        .map_err(|error| with_advice(error, advice))?;
    let spki = chain.public_key()?.spki();
    // If rustls can't parse the key, the engine reports the problem.
    if let Ok(parsed) = any_supported_type(&PrivateKeyDer::Pkcs8(pkcs8.expose().into()))
        && parsed.public_key().is_some_and(|public| *public != *spki)
    {
        return Err(invalid(
            path,
            format!("it is not the key of {}", certificate.display()),
            advice,
        ));
    }
    Ok(pkcs8)
}

pub(crate) fn invalid(path: &Path, problem: String, advice: Option<&str>) -> CliError {
    CliError::Content { path: path.to_owned(), problem, advice: advice.map(str::to_owned) }
}

/// Appends `more` to the advice of an error about a file's content.
fn with_advice(mut error: CliError, more: Option<&str>) -> CliError {
    if let (CliError::Content { advice, .. }, Some(more)) = (&mut error, more) {
        let own = advice.take().map(|own| own + "; ").unwrap_or_default();
        *advice = Some(own + more);
    }
    error
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}
