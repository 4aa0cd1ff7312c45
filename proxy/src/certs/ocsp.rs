//! OCSP responses (RFC 6960), read from files for stapling (RFC 8446, section 4.4.2.1).
//!
//! The signature is left for clients to verify. A response is parsed only to check that it is
//! useful: one that is for another certificate, revokes it or has expired is worse than none.

use std::fs::OpenOptions;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{self, Algorithm};
use keycore_wire::der::{
    CONTEXT_0, INTEGER, NotDer, OBJECT_IDENTIFIER, OCTET_STRING, Reader, SEQUENCE, SHA_1, SHA_256,
};
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use time::macros::format_description;
use time::{OffsetDateTime, PrimitiveDateTime};
use x509_parser::prelude::X509Certificate;

use crate::certs::chain::{Chain, parse};
use crate::certs::health::{Defects, Problem};
use crate::certs::selection::Certificates;
use crate::config::SiteSettings;
use crate::file_io;
use crate::file_loader::{FileLoader, Role};

/// How far the responder's clock may be ahead of this machine's.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);

/// Maximum file size in bytes. A response takes 1 to 3 KiB.
const MAX_FILE_SIZE: u64 = 64 * 1024;

// The DER tags that only OCSP needs.
const ENUMERATED: u8 = 0x0a;
const GENERALIZED_TIME: u8 = 0x18;
const RESPONDER_BY_NAME: u8 = 0xa1;
const RESPONDER_BY_KEY: u8 = 0xa2;
const STATUS_GOOD: u8 = 0x80;
const STATUS_REVOKED: u8 = 0xa1;
const STATUS_UNKNOWN: u8 = 0x82;

/// A parsed OCSP response, with the status of one or more certificates.
#[derive(Debug)]
pub(crate) struct OcspResponse {
    der: Vec<u8>,
    responses: Vec<SingleResponse>,
}

/// The status of one certificate.
#[derive(Debug, PartialEq, Eq)]
struct SingleResponse {
    hash: Hash,
    issuer_name: Vec<u8>,
    issuer_key: Vec<u8>,
    serial: Vec<u8>,
    status: Status,
    this_update: OffsetDateTime,
    next_update: Option<OffsetDateTime>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hash {
    Sha1,
    Sha256,
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Good,
    Revoked,
    Unknown,
}

/// Why a response is not stapled.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OcspError {
    #[error("{}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{} is longer than {MAX_FILE_SIZE} bytes: it is not an OCSP response", .0.display())]
    TooLong(PathBuf),
    #[error("{} is not an OCSP response in DER (RFC 6960)", .0.display())]
    Malformed(PathBuf),
    #[error(
        "{}: the responder returned an error ({status}) and no certificate status",
        .path.display()
    )]
    Unsuccessful { path: PathBuf, status: u8 },
    #[error("{} is for another certificate or another issuer", .0.display())]
    OtherCertificate(PathBuf),
    #[error("{} says that the certificate is {status}", .path.display())]
    NotGood { path: PathBuf, status: &'static str },
    #[error("{} is not valid before {from}", .path.display())]
    TooEarly { path: PathBuf, from: OffsetDateTime },
    #[error("{} was valid until {until}", .path.display())]
    Expired { path: PathBuf, until: OffsetDateTime },
    #[error("{} has no expiry time (nextUpdate)", .0.display())]
    NoNextUpdate(PathBuf),
}

impl OcspResponse {
    /// Reads a file in DER.
    pub(crate) fn load(path: &Path) -> Result<Self, OcspError> {
        Self::parse(path, file_io::call(path, read))
    }

    fn parse(path: &Path, der: io::Result<Vec<u8>>) -> Result<Self, OcspError> {
        let der = der.map_err(|source| OcspError::File { path: path.to_owned(), source })?;
        if der.len() as u64 > MAX_FILE_SIZE {
            return Err(OcspError::TooLong(path.to_owned()));
        }
        match parse_responses(&der) {
            Ok(Ok(responses)) => Ok(Self { der, responses }),
            Ok(Err(status)) => Err(OcspError::Unsuccessful { path: path.to_owned(), status }),
            Err(NotDer) => Err(OcspError::Malformed(path.to_owned())),
        }
    }

    /// The bytes to be stapled.
    pub(crate) fn der(&self) -> &[u8] {
        &self.der
    }

    /// Checks the response against the leaf of `chain`, and returns when it expires. The second
    /// certificate is taken as the issuer. Without one, only the serial number and the issuer's
    /// name are compared.
    pub(crate) fn valid_until(
        &self,
        chain: &[CertificateDer<'_>],
        path: &Path,
        now: OffsetDateTime,
    ) -> Result<SystemTime, OcspError> {
        let other = || OcspError::OtherCertificate(path.to_owned());
        let leaf = chain.first().and_then(|leaf| parse(leaf).ok()).ok_or_else(other)?;
        let issuer = chain.get(1).and_then(|issuer| parse(issuer).ok());
        let matching = self.responses.iter().find(|single| single.matches(&leaf, issuer.as_ref()));
        let single = matching.ok_or_else(other)?;
        let path = path.to_owned();
        match single.status {
            Status::Good => {}
            Status::Revoked => return Err(OcspError::NotGood { path, status: "revoked" }),
            Status::Unknown => {
                return Err(OcspError::NotGood { path, status: "unknown to the responder" });
            }
        }
        if now + MAX_CLOCK_SKEW < single.this_update {
            return Err(OcspError::TooEarly { path, from: single.this_update });
        }
        match single.next_update {
            Some(until) if now < until => Ok(until.into()),
            Some(until) => Err(OcspError::Expired { path, until }),
            None => Err(OcspError::NoNextUpdate(path)),
        }
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a pipe must not block a reload, and the file may grow while it is read.
    let file = keycore_files::open_regular(path, OpenOptions::new().read(true))?;
    let mut der = Vec::new();
    file.take(MAX_FILE_SIZE + 1).read_to_end(&mut der)?;
    Ok(der)
}

/// A configured file, and its content.
pub(crate) type LoadedResponse = (PathBuf, Result<Arc<OcspResponse>, Arc<OcspError>>);

/// The OCSP responses of a site.
#[derive(Debug)]
pub(crate) struct Staple {
    /// The site's name.
    pub(crate) site: Box<str>,
    /// When the first of its responses expires; `None` if one of them is not stapled.
    pub(crate) until: Option<SystemTime>,
    /// The earliest time at which a response that is not yet valid becomes valid.
    recheck_at: Option<OffsetDateTime>,
    pub(crate) responses: Vec<LoadedResponse>,
}

impl Staple {
    /// Loads the site's responses and staples them to its certificates. Invalid responses are
    /// skipped. Returns `None` if the site has none configured.
    pub(crate) fn load(
        site: &SiteSettings,
        certificates: &mut Certificates,
        files: &FileLoader<'_>,
    ) -> Option<Self> {
        let now = OffsetDateTime::now_utc();
        let mut until = None;
        let mut recheck_at = None;
        let mut all_stapled = true;
        let mut responses = Vec::new();
        for path in &site.ocsp {
            let response = files
                .load(Role::Other, path, read, |der| OcspResponse::parse(path, der).map(Arc::new));
            let stapled = response.as_ref().map_err(|_| None).and_then(|response| {
                let valid_until = |key: &CertifiedKey| response.valid_until(&key.cert, path, now);
                certificates.staple(
                    response.der(),
                    path,
                    valid_until,
                    OcspError::is_for_other_certificate,
                )
            });
            match stapled {
                Ok(end) => {
                    until = Some(until.map_or(end, |earliest: SystemTime| earliest.min(end)));
                }
                Err(error) => {
                    all_stapled = false;
                    if let Some(OcspError::TooEarly { from, .. }) = error {
                        recheck_at = recheck_at.into_iter().chain([from - MAX_CLOCK_SKEW]).min();
                    }
                }
            }
            responses.push((path.clone(), response));
        }
        let until = until.filter(|_| all_stapled);
        (!site.ocsp.is_empty()).then(|| Self {
            site: site.name().into(),
            until,
            recheck_at,
            responses,
        })
    }

    /// Whether a response that is not stapled may be valid by now.
    pub(crate) fn needs_recheck(&self, now: OffsetDateTime, clock_was_set: bool) -> bool {
        self.until.is_none()
            && (clock_was_set || self.recheck_at.is_some_and(|recheck_at| recheck_at <= now))
    }
}

/// Whether one of a site's responses says that the leaf of `chain` is revoked. Blocks.
pub(crate) fn is_revoked(site: &SiteSettings, chain: &[CertificateDer<'_>]) -> bool {
    let Some(Ok(leaf)) = chain.first().map(|leaf| parse(leaf)) else { return false };
    let files = site.ocsp.iter().filter_map(|path| OcspResponse::load(path).ok());
    files
        .flat_map(|it| it.responses)
        .any(|it| it.status == Status::Revoked && it.matches(&leaf, None))
}

/// Reads a site's responses, and returns their [`problems`].
pub(crate) fn inspect(site: &SiteSettings, chain: &Chain, now: OffsetDateTime) -> Vec<Problem> {
    let load =
        |path: &PathBuf| (path.clone(), OcspResponse::load(path).map(Arc::new).map_err(Arc::new));
    let responses: Vec<_> = site.ocsp.iter().map(load).collect();
    problems(&responses, chain.certificates(), &chain.defects, site.cert.files().len(), now)
}

/// Returns a problem for each response that is not stapled to `chain`, and one if a Must-Staple
/// certificate has no valid response. The site has `chain_count` certificates.
pub(crate) fn problems(
    responses: &[LoadedResponse],
    chain: &[CertificateDer<'_>],
    defects: &Defects,
    chain_count: usize,
    now: OffsetDateTime,
) -> Vec<Problem> {
    let not_stapled =
        |error: &OcspError| Problem::NotStapled(format!("not stapled: {error}").into());
    let mut problems = Vec::new();
    let mut has_valid = false;
    for (path, response) in responses {
        match response.as_ref().map(|it| it.valid_until(chain, path, now)) {
            Ok(Ok(_)) => has_valid = true,
            Ok(Err(error)) if chain_count > 1 && error.is_for_other_certificate() => {}
            Ok(Err(error)) => problems.push(not_stapled(&error)),
            Err(error) => problems.push(not_stapled(error)),
        }
    }
    if !has_valid && defects.must_staple {
        let text = "the certificate demands a stapled OCSP response (RFC 7633), and there is none: \
                    clients may refuse it";
        problems.push(Problem::NotStapled(text.into()));
    }
    problems
}

impl OcspError {
    /// Whether the file may belong to another certificate of the same site.
    pub(crate) fn is_for_other_certificate(&self) -> bool {
        matches!(self, Self::OtherCertificate(_))
    }
}

impl SingleResponse {
    fn matches(&self, leaf: &X509Certificate<'_>, issuer: Option<&X509Certificate<'_>>) -> bool {
        let hash = |bytes: &[u8]| self.hash.digest(bytes);
        self.serial == leaf.raw_serial()
            && hash(leaf.issuer().as_raw()).is_some_and(|name| name == self.issuer_name)
            && issuer.is_none_or(|issuer| {
                let key = &issuer.public_key().subject_public_key.data;
                hash(key).is_some_and(|key| key == self.issuer_key)
            })
    }
}

impl Hash {
    fn digest(self, bytes: &[u8]) -> Option<Vec<u8>> {
        let algorithm: &'static Algorithm = match self {
            // RFC 5019 requires SHA-1 here. It only identifies the certificate, so collisions do no
            // harm.
            Self::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            Self::Sha256 => &digest::SHA256,
            Self::Other => return None,
        };
        Some(digest::digest(algorithm, bytes).as_ref().to_vec())
    }
}

/// Parses the SingleResponses (RFC 6960, section 4.2.1). The inner error is the responder's status
/// code.
fn parse_responses(der: &[u8]) -> Result<Result<Vec<SingleResponse>, u8>, NotDer> {
    const BASIC: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 0x30, 1, 1];

    let mut outer = Reader::new(der);
    let mut response = enter(&mut outer, SEQUENCE)?;
    outer.end()?;
    let [status] = response.take(ENUMERATED)? else { return Err(NotDer) };
    if *status != 0 {
        return Ok(Err(*status));
    }
    let mut bytes = enter(&mut enter(&mut response, CONTEXT_0)?, SEQUENCE)?;
    if bytes.take(OBJECT_IDENTIFIER)? != BASIC {
        return Err(NotDer);
    }
    let mut basic = enter(&mut enter(&mut bytes, OCTET_STRING)?, SEQUENCE)?;
    let mut data = enter(&mut basic, SEQUENCE)?;
    // The version is optional.
    if data.next_tag() == Some(CONTEXT_0) {
        data.take(CONTEXT_0)?;
    }
    let Some(responder @ (RESPONDER_BY_NAME | RESPONDER_BY_KEY)) = data.next_tag() else {
        return Err(NotDer);
    };
    data.take(responder)?;
    data.take(GENERALIZED_TIME)?;
    let mut list = enter(&mut data, SEQUENCE)?;
    let mut responses = Vec::new();
    while !list.is_empty() {
        responses.push(parse_single(enter(&mut list, SEQUENCE)?)?);
    }
    Ok(Ok(responses))
}

fn parse_single(mut single: Reader<'_>) -> Result<SingleResponse, NotDer> {
    let mut id = enter(&mut single, SEQUENCE)?;
    let hash = match enter(&mut id, SEQUENCE)?.take(OBJECT_IDENTIFIER)? {
        SHA_1 => Hash::Sha1,
        SHA_256 => Hash::Sha256,
        _ => Hash::Other,
    };
    let issuer_name = id.take(OCTET_STRING)?.to_vec();
    let issuer_key = id.take(OCTET_STRING)?.to_vec();
    let serial = id.take(INTEGER)?.to_vec();
    let tag = single.next_tag().ok_or(NotDer)?;
    let status = match tag {
        STATUS_GOOD => Status::Good,
        STATUS_REVOKED => Status::Revoked,
        STATUS_UNKNOWN => Status::Unknown,
        _ => return Err(NotDer),
    };
    single.take(tag)?;
    let this_update = parse_time(&mut single)?;
    let next_update = match single.next_tag() {
        Some(CONTEXT_0) => Some(parse_time(&mut enter(&mut single, CONTEXT_0)?)?),
        _ => None,
    };
    Ok(SingleResponse { hash, issuer_name, issuer_key, serial, status, this_update, next_update })
}

/// Reads a GeneralizedTime in the only format that responses may use (RFC 6960, section 4.2.2.1;
/// RFC 5280, section 4.1.2.5.2).
fn parse_time(reader: &mut Reader<'_>) -> Result<OffsetDateTime, NotDer> {
    let format = format_description!("[year][month][day][hour][minute][second]Z");
    let text = str::from_utf8(reader.take(GENERALIZED_TIME)?).map_err(|_| NotDer)?;
    PrimitiveDateTime::parse(text, format).map(PrimitiveDateTime::assume_utc).map_err(|_| NotDer)
}

/// Returns a reader for the content of the next element, which must have `tag`.
fn enter<'a>(reader: &mut Reader<'a>, tag: u8) -> Result<Reader<'a>, NotDer> {
    reader.take(tag).map(Reader::new)
}

#[cfg(test)]
mod tests;
