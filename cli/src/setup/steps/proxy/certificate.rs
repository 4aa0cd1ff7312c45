//! Section 4 of `docs/operations.md`: the site's key and its certificate.

use std::path::Path;

use hsm_certs::{
    AlternativeName, CaProfile, Certificate, DnsName, Issuer, RemoteKey, ServerNames,
    ServerProfile, root_ca,
};
use keycore_client::Error;
use keycore_wire::{
    Attributes, ImportKey, KeySelector, KeyTemplate, PlainKey, RefusalCode, SITE_CA_KEY, Secret,
    SpkiSha256,
};

use crate::account::Account;
use crate::error::CliError;
use crate::idempotency::idempotency_key;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::{PROXY_CONFIGURATION, PROXY_STATE_DIRECTORY};
use crate::setup::host::trust::Kind;
use crate::setup::steps::answers::password_user::PasswordUser;
use crate::setup::steps::answers::site::{
    Answers, CA_FILE, CertificateFiles, NO_IMPORT_INTO_DEVICE, site_name,
};
use crate::setup::steps::certificates::keys::{ensure_key, find, label, short_hash, valid_for};
use crate::setup::steps::certificates::pem::{
    invalid, read_chain, read_site_chain, read_site_key, sha256,
};
use crate::setup::steps::cluster::Cluster;
use crate::{cert, file};

const CA_DAYS: u32 = 3650;
const SITE_DAYS: u32 = 365;

/// Checks the certificate and key files that [`ensure`] will import.
pub(crate) fn check_files(answers: &Answers) -> Result<(), CliError> {
    let advice = answers.advice();
    for CertificateFiles { certificate, key, hosts, copy, .. } in answers.certificate_files() {
        // A pipe can be read only once.
        if files::exists(&copy) || files::is_inherited_descriptor(certificate) {
            continue;
        }
        let chain = read_site_chain(certificate, hosts, Some(&advice))?;
        // The key file may be missing if the engines already have the key.
        if let Some(key) = key.filter(|key| key.exists() && !files::is_inherited_descriptor(key)) {
            read_site_key(key, &chain, certificate, Some(&advice))?;
        }
    }
    Ok(())
}

/// Ensures that the site has a key and a certificate. With ACME, the proxy creates both itself.
pub(crate) fn ensure(
    cluster: &Cluster<'_>,
    proxy_account: &Account,
    answers: &Answers,
    ca_password: Option<Secret>,
    context: &Context,
) -> Result<(), CliError> {
    for files in answers.certificate_files() {
        if files.is_interim {
            ensure_interim(cluster, proxy_account, &files, &answers.advice(), context)?;
        } else {
            ensure_imported(cluster, &files, &answers.advice(), context)?;
        }
    }
    if let Some(ca) = PasswordUser::ca(answers) {
        let path = answers.certificate_path();
        files::ensure(&path, files::PUBLIC, context, || {
            issue(cluster, answers, &ca, ca_password.map_or_else(|| ca.password(), Ok)?)
        })?;
        warn_if_key_may_have_a_copy(cluster, &path)?;
    }
    Ok(())
}

/// Ensures that the engines have the key of an existing certificate, and the proxy a copy of it.
fn ensure_imported(
    cluster: &Cluster<'_>,
    CertificateFiles { certificate, key, hosts, copy, .. }: &CertificateFiles<'_>,
    advice: &str,
    context: &Context,
) -> Result<(), CliError> {
    let path = copy.as_path();
    let has_copy = files::exists(path);
    let source = if has_copy { path } else { *certificate };
    let chain = import(cluster, hosts, source, *key, advice)?;
    files::ensure(path, files::PUBLIC, context, || Ok(chain.chain_pem()))?;
    // An earlier run may have failed after making the copy.
    if !has_copy || !files::exists(Path::new(PROXY_CONFIGURATION)) {
        context.warn(format_args!(
            "{} is a copy, which renewals of {} don't update: install the hook under \
                 \"certbot\" in docs/tls.md, or remove the copy and rerun hsm setup each time. \
                 certbot --nginx and --standalone can't renew while the proxy listens on port 80",
            path.display(),
            certificate.display()
        ));
    }
    if read_chain(certificate).is_ok_and(|given| given.der() != chain.der()) {
        let given = certificate.display();
        let path = path.display();
        context.warn(format_args!(
            "{given} contains a different certificate: remove {path} to use it"
        ));
    }
    if let Some(key) = key.filter(|key| key.exists()) {
        let key = key.display();
        context.warn(format_args!("destroy {key} and its copies when nothing else needs them"));
    }
    Ok(())
}

/// Like [`ensure_imported`], for a copy in the proxy's own directory, where root must not write.
fn ensure_interim(
    cluster: &Cluster<'_>,
    proxy_account: &Account,
    CertificateFiles { certificate, key, hosts, copy, .. }: &CertificateFiles<'_>,
    advice: &str,
    context: &Context,
) -> Result<(), CliError> {
    if files::exists(copy) {
        context.kept(copy.display());
        return Ok(());
    }
    let pem = import(cluster, hosts, certificate, *key, advice)?.chain_pem();
    proxy_account.ensure_directory(Path::new(PROXY_STATE_DIRECTORY), 0o750)?;
    proxy_account.impersonate(|| {
        files::create_parent(copy)?;
        file::write(copy, pem.as_bytes(), files::PUBLIC, false)
    })?;
    context.created(copy.display());
    Ok(())
}

/// Warns if an existing certificate is for a key that may have a copy outside the engines.
fn warn_if_key_may_have_a_copy(cluster: &Cluster<'_>, path: &Path) -> Result<(), CliError> {
    // `hsm-proxy check` reports a file that can't be used.
    let Some(public) = read_chain(path).ok().and_then(|chain| chain.public_key().ok()) else {
        return Ok(());
    };
    let selector = KeySelector::SpkiSha256(SpkiSha256(sha256(&public.spki())));
    let key = cluster.as_proxy(|session| find(session, selector))?;
    if let Some(Err(failure)) = key.as_ref().map(cert::require_never_exported) {
        cluster.context.warn(format_args!("{}: {failure}", path.display()));
    }
    Ok(())
}

/// Issues the site's certificate from the private CA. Returns the chain in PEM.
fn issue(
    cluster: &Cluster<'_>,
    answers: &Answers,
    ca: &PasswordUser<'_>,
    password: Secret,
) -> Result<String, CliError> {
    let context = cluster.context;
    let site_key = cluster.as_proxy(|session| {
        let key = ensure_key(session, &site_name(&answers.hosts), Attributes::TLS_SERVER, context)?;
        // Anybody who had the proxy's login could have put a key under this label.
        cert::require_never_exported(key.info())?;
        Ok(key.subject())
    })?;
    let names = ServerNames::new(answers.hosts.iter().cloned().map(AlternativeName::Dns));
    let profile = ServerProfile::new(names.map_err(hsm_certs::Error::from)?, valid_for(SITE_DAYS)?);
    cluster.as_password_user(ca, password, |session| {
        let key = ensure_key(session, SITE_CA_KEY, Attributes::SIGN, context)?;
        let path = Path::new(CA_FILE);
        files::ensure(path, files::PUBLIC, context, || Ok(create_ca(&key)?.pem()))?;
        context.warn(format_args!("clients need {CA_FILE} to trust the site"));
        let issuer = cert::read(files::trusted(path, Kind::File)?, |pem| Issuer::new(pem, &key))?;
        if let Some(warning) = cert::guard_own_key(session, issuer.certificate()) {
            context.warn(format_args!("{warning}"));
        }
        let issued = issuer.issue(&site_key, &profile)?;
        if let Some(warning) = cert::Registry::new(issuer.certificate())?.record(session, &issued) {
            context.warn(format_args!("{warning}"));
        }
        Ok(issued.chain_pem())
    })
}

fn create_ca(key: &RemoteKey<'_>) -> Result<Certificate, hsm_certs::Error> {
    // A client may trust the CAs of several machines, so each needs a unique name.
    let name = format!("hsm-proxy CA {}", key.info().id).parse()?;
    root_ca(key, &CaProfile { path_length: Some(0), ..CaProfile::new(name, valid_for(CA_DAYS)?) })
}

/// Imports a certificate's key. The key file is not needed if the engines already have the key.
fn import(
    cluster: &Cluster<'_>,
    hosts: &[DnsName],
    certificate: &Path,
    key: Option<&Path>,
    advice: &str,
) -> Result<Certificate, CliError> {
    let chain = read_site_chain(certificate, hosts, Some(advice))?;
    let spki = chain.public_key()?.spki();
    let hash = SpkiSha256(sha256(&spki));
    if let Some(existing) =
        cluster.as_proxy(|session| find(session, KeySelector::SpkiSha256(hash)))?
    {
        cluster.context.kept(format_args!("key {}", existing.label));
        return Ok(chain);
    }
    let Some(key) = key else {
        let problem =
            format!("the user {} has no key for it, so `key-file` is needed", cluster.proxy_user);
        return Err(invalid(certificate, problem, Some(advice)));
    };
    let pkcs8 = read_site_key(key, &chain, certificate, Some(advice))?;
    // A renewed certificate may have another key, which needs another label.
    let label = label(&format!("{}-{}", site_name(hosts), short_hash(&spki)));
    let request = ImportKey {
        idempotency_key: idempotency_key()?,
        template: KeyTemplate::new(label.clone(), Attributes::TLS_SERVER),
        key: PlainKey::Pkcs8(pkcs8),
    };
    let outcome = match cluster.as_proxy(|session| Ok(session.borrow_mut().call(&request)))? {
        // A web machine learns only now that the key machine has a device.
        Err(Error::Refused(refusal)) if refusal.code == RefusalCode::PermissionDenied => {
            let error = Error::Refused(refusal);
            return Err(CliError::Advised { error, advice: NO_IMPORT_INTO_DEVICE.into() });
        }
        outcome => outcome,
    };
    let what = format!("key {label}, from {}", key.display());
    cluster.context.record_creation(RefusalCode::AlreadyExists, outcome, what)?;
    Ok(chain)
}
