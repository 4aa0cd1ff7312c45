//! Section 4 of `docs/operations.md`: the site's key and its certificate.

use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use hsm_certs::{
    AlternativeName, CaProfile, Certificate, Days, Issuer, RemoteKey, ServerNames, ServerProfile,
    Validity, root_ca,
};
use keycore_wire::{
    Attributes, FindKey, GenerateKey, ImportKey, KeyAlgorithm, KeyInfo, KeyLabel, KeySelector,
    KeyTemplate, PlainKey, RefusalCode, Secret, SpkiSha256,
};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use time::OffsetDateTime;

use super::answers::{Answers, CA_FILE, Source};
use super::cluster::{Cluster, Person, Session};
use super::report::Report;
use super::trust::Kind;
use super::{files, handshake};
use crate::failure::Failure;
use crate::idempotency::idempotency_key;
use crate::{cert, file, private_key};

const CA_KEY: &str = "site-ca";
const CA_DAYS: u32 = 3650;
const SITE_DAYS: u32 = 365;

/// Longest file of certificates that is read, in bytes.
const LONGEST: usize = 256 * 1024;

/// With ACME there is nothing to do: the proxy makes the key, and orders the certificate.
pub(super) fn ensure(
    cluster: &Cluster<'_>,
    answers: &Answers,
    ca_password: Option<Secret>,
    report: &Report,
) -> Result<(), Failure> {
    let path = answers.certificate_path();
    if let Source::Files { certificate, key } = &answers.source {
        let source = if files::exists(&path) { &path } else { certificate };
        let chain = import(cluster, answers, source, key)?;
        files::ensure(&path, files::PUBLIC, report, || Ok(chain.chain_pem()))?;
        if read_chain(certificate).is_ok_and(|given| given.der() != chain.der()) {
            let (given, path) = (certificate.display(), path.display());
            report.warn(format_args!("{given} has another certificate: remove {path} to use it"));
        }
        if key.exists() {
            let key = key.display();
            report.warn(format_args!("destroy {key} and its copies when nothing else needs them"));
        }
    } else if let Some(ca) = Person::ca(answers) {
        files::ensure(&path, files::PUBLIC, report, || {
            issue(cluster, answers, &ca, ca_password.map_or_else(|| ca.password(), Ok)?)
        })?;
        warn_unless_confined(cluster, &path)?;
    }
    Ok(())
}

/// Warns if a kept certificate is for a key that may have a copy outside the engines.
fn warn_unless_confined(cluster: &Cluster<'_>, path: &Path) -> Result<(), Failure> {
    // `hsm-proxy check` reports a file that can't be used.
    let Some(public) = read_chain(path).ok().and_then(|chain| chain.public_key().ok()) else {
        return Ok(());
    };
    let selector = KeySelector::SpkiSha256(SpkiSha256(sha256(&public.spki())));
    let key = cluster.as_proxy(|session| find(session, selector))?;
    if let Some(Err(failure)) = key.as_ref().map(cert::require_confined) {
        cluster.report.warn(format_args!("{}: {failure}", path.display()));
    }
    Ok(())
}

/// Has the CA certify the site's key. Returns the chain in PEM.
fn issue(
    cluster: &Cluster<'_>,
    answers: &Answers,
    ca: &Person<'_>,
    password: Secret,
) -> Result<String, Failure> {
    let report = cluster.report;
    let site_key = cluster.as_proxy(|session| {
        let key = ensure_key(session, &answers.site_name(), Attributes::TLS_SERVER, report)?;
        // Anybody who had the proxy's login could have put a key under this label.
        cert::require_confined(key.info())?;
        Ok(key.subject())
    })?;
    let names = ServerNames::new(answers.hosts.iter().cloned().map(AlternativeName::Dns));
    let profile = ServerProfile::new(names.map_err(hsm_certs::Error::from)?, valid_for(SITE_DAYS)?);
    cluster.as_person(ca, password, |session| {
        let key = ensure_key(session, CA_KEY, Attributes::SIGN, report)?;
        let path = Path::new(CA_FILE);
        files::ensure(path, files::PUBLIC, report, || Ok(make_ca(&key)?.pem()))?;
        report.warn(format_args!("clients need {CA_FILE} to trust the site"));
        let issuer = cert::read(files::trusted(path, Kind::File)?, |pem| Issuer::new(pem, &key))?;
        Ok(issuer.issue(&site_key, &profile)?.chain_pem())
    })
}

fn make_ca(key: &RemoteKey<'_>) -> Result<Certificate, hsm_certs::Error> {
    // A client may trust the CAs of several machines, and tells them apart by their names.
    let name = format!("hsm-proxy CA {}", key.info().id).parse()?;
    root_ca(key, &CaProfile { path_length: Some(0), ..CaProfile::new(name, valid_for(CA_DAYS)?) })
}

fn valid_for(days: u32) -> Result<Validity, hsm_certs::Error> {
    Ok(Validity::starting(OffsetDateTime::now_utc(), Days::new(days)?))
}

/// Finds the user's key of this name, or makes one on P-256.
fn ensure_key<'a>(
    session: &'a Session,
    name: &str,
    usage: Attributes,
    report: &Report,
) -> Result<RemoteKey<'a>, Failure> {
    let label = label(name);
    if find(session, KeySelector::Label(label.clone()))?.is_some() {
        report.kept(format_args!("key {label}"));
    } else {
        let outcome = session.borrow_mut().call(&GenerateKey {
            idempotency_key: idempotency_key()?,
            algorithm: KeyAlgorithm::P256,
            template: KeyTemplate::new(label.clone(), usage),
        });
        report.made_unless(RefusalCode::AlreadyExists, outcome, format!("key {label}"))?;
    }
    Ok(RemoteKey::load(session, KeySelector::Label(label))?)
}

/// Brings the key of a certificate into the engines. If it is there, its file is not needed.
fn import(
    cluster: &Cluster<'_>,
    answers: &Answers,
    certificate: &Path,
    key: &Path,
) -> Result<Certificate, Failure> {
    let unfit = |path: &Path, problem| Failure::Content {
        path: path.to_owned(),
        problem,
        advice: Some(format!("look at the names and files in {}", answers.path.display())),
    };
    let chain = read_chain(certificate)?;
    if let Some(host) = answers.hosts.iter().find(|host| !handshake::is_for(chain.der(), host)) {
        return Err(unfit(certificate, format!("its first certificate is not for {host}")));
    }
    let spki = chain.public_key()?.spki();
    let hash = SpkiSha256(sha256(&spki));
    if let Some(found) = cluster.as_proxy(|session| find(session, KeySelector::SpkiSha256(hash)))? {
        cluster.report.kept(format_args!("key {}", found.label));
        return Ok(chain);
    }
    let pkcs8 = private_key::read(files::trusted(key, Kind::File)?)?;
    // If rustls can't read the key, the engine says what is wrong with it.
    if let Ok(parsed) = any_supported_type(&PrivateKeyDer::Pkcs8(pkcs8.expose().into()))
        && parsed.public_key().is_some_and(|public| *public != *spki)
    {
        return Err(unfit(key, format!("it is not the key of {}", certificate.display())));
    }
    // A renewed certificate may have another key, which needs another label.
    let label = label(&format!("{}-{}", answers.site_name(), short_hash(&spki)));
    let request = ImportKey {
        idempotency_key: idempotency_key()?,
        template: KeyTemplate::new(label.clone(), Attributes::TLS_SERVER),
        key: PlainKey::Pkcs8(pkcs8),
    };
    let outcome = cluster.as_proxy(|session| Ok(session.borrow_mut().call(&request)))?;
    let what = format!("key {label}, from {}", key.display());
    cluster.report.made_unless(RefusalCode::AlreadyExists, outcome, what)?;
    Ok(chain)
}

/// Reads the certificates of a file that may hold the private key, too.
fn read_chain(path: &Path) -> Result<Certificate, Failure> {
    let content = file::read_secret(files::trusted(path, Kind::File)?, LONGEST)?;
    Certificate::from_pem(&content).map_err(|error| Failure::Content {
        path: path.to_owned(),
        problem: error.to_string(),
        advice: None,
    })
}

fn find(session: &Session, key: KeySelector) -> Result<Option<KeyInfo>, Failure> {
    match session.borrow_mut().call(&FindKey { key }).map_err(Failure::from) {
        Err(failure) if failure.is_refusal(RefusalCode::NotFound) => Ok(None),
        found => found.map(Some),
    }
}

/// A DNS name as a label. One of more than 64 characters is cut, and ends with its hash.
fn label(name: &str) -> KeyLabel {
    name.parse()
        .or_else(|_| format!("{name:.55}-{}", short_hash(name.as_bytes())).parse())
        .expect("DNS names are printable ASCII")
}

fn short_hash(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&sha256(bytes)[..4])
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_keep_labels_of_their_own() {
        assert_eq!(label("www.example.org").as_str(), "www.example.org");
        let long = "a.".repeat(100);
        assert_ne!(label(&format!("{long}org")), label(&format!("{long}net")));
    }
}
