//! Revokes a certificate, and has it replaced on every site that uses it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use hsm_certs::{CertificateKind, Renewal, StoredSite};

use super::{Operator, Outcome};
use crate::acme::error::AcmeError;
use crate::acme::renew_now::{RenewError, Request, ordering_site};
use crate::acme::state::SiteFiles;
use crate::acme::storage::parse_chain;
use crate::acme::warnings::sites_of;
use crate::acme::{renewal, revoked, shared, site_key};
use crate::certs::chain::Chain;
use crate::certs::directory::file_name;
use crate::certs::files::pem_files;
use crate::config::{AcmeSettings, Config};
use crate::signing::engine_keys::algorithm;
use crate::signing::keys::KeySource;

/// A reason for revocation (RFC 5280, 5.3.1).
const KEY_COMPROMISE: u8 = 1;

/// The sites that serve a certificate.
#[derive(Default)]
struct Users {
    /// The names with which to request renewals.
    ordered: BTreeSet<String>,
    /// The sites whose certificate the operator provides.
    manual: BTreeSet<String>,
}

/// Revokes `leaf` at the one among `authorities` that has issued it. Blocks.
pub(super) fn revoke(
    config: &Config,
    authorities: &[AcmeSettings],
    keys: &dyn KeySource,
    leaf: &[u8],
    reason: Option<u8>,
) -> Outcome {
    let mut outcome = Outcome::default();
    let chain = match parse_chain(&[leaf.to_vec()]) {
        Ok(chain) => chain,
        Err(error) => return Outcome { errors: vec![error.to_string()], ..outcome },
    };
    // The likely issuer comes first, so that a public CA does not learn internal names.
    let mut authorities: Vec<_> = authorities.iter().collect();
    let progress = stored_copy(config, &chain)
        .map(|certificate| SiteFiles { certificate }.read())
        .unwrap_or_default();
    let origin = progress.origin().map(|it| it.directory.as_str());
    authorities.sort_by_cached_key(|settings| {
        let mut hosts = sites_of(config, settings).flat_map(|site| &site.host);
        let has_name = hosts.any(|host| chain.names().contains(&host.certified_name().into()));
        (origin != Some(settings.directory.to_string().as_str()), !has_name)
    });
    for settings in authorities {
        let answer = Operator::run(settings, keys, None, async |operator| {
            let account = operator.find().await?.ok_or(AcmeError::NoAccount)?;
            account.revoke(leaf.to_vec(), reason).await
        });
        let state = match answer {
            Ok(()) => "is revoked",
            Err(failure) if failure.is("alreadyRevoked") => "was already revoked",
            Err(failure) => {
                outcome.errors.push(format!("{}: {failure}", settings.directory));
                if failure.is_refusal() || matches!(failure, AcmeError::NoAccount) {
                    continue;
                }
                break;
            }
        };
        let mut lines = vec![format!("the certificate {state}")];
        let error = replace(config, keys, &chain, reason, &mut lines).err();
        let error = error.map(|it| format!("can't replace it: {it}; fix that, and run this again"));
        return Outcome { lines, errors: error.into_iter().collect() };
    }
    outcome
}

/// Requests all renewals, and then waits for them.
fn replace(
    config: &Config,
    keys: &dyn KeySource,
    chain: &Chain,
    reason: Option<u8>,
    lines: &mut Vec<String>,
) -> Result<(), AcmeError> {
    let Users { ordered, manual } = users(config, keys, chain)?;
    if reason == Some(KEY_COMPROMISE) {
        for name in chain.names().iter().map(|it| &**it).chain(ordered.iter().map(String::as_str)) {
            lines.extend(rotate(&config.acme, keys, name, chain)?);
        }
    }
    withdraw_post_quantum(config, keys, chain, lines)?;
    let send = |name| Request::send(config, name, || Ok::<_, RenewError>(keys.objects()));
    let requests: Vec<_> = ordered.iter().map(|name| (name, send(name))).collect();
    revoked::mark(&config.acme.state_dir, chain.leaf())?;
    if let Some(Err(error)) = keys.objects().map(|objects| shared::mark_revoked(&objects, chain)) {
        lines.push(format!("warning: other proxies may still have it; run this again: {error}"));
    }
    for (name, request) in requests {
        lines.push(match request.and_then(|request| request.wait()) {
            Ok(not_after) => format!("{name}: renewed until {}", not_after.date()),
            // The order of another site may have covered its names.
            Err(_) if !users(config, keys, chain)?.ordered.contains(name) => {
                format!("{name}: renewed")
            }
            Err(error) => format!("warning: {name} still has it: {error}"),
        });
    }
    lines
        .extend(manual.iter().map(|it| format!("warning: {it} still has it: install another one")));
    Ok(())
}

/// Removes `chain` wherever it is a site's post-quantum certificate, which causes a new order.
fn withdraw_post_quantum(
    config: &Config,
    keys: &dyn KeySource,
    chain: &Chain,
    lines: &mut Vec<String>,
) -> Result<(), AcmeError> {
    const NEXT: &str = "removed; clients get the classical certificate until it is replaced";

    for path in pem_files(&config.acme.post_quantum_dir()).unwrap_or_default() {
        if Chain::load(&path).is_ok_and(|it| it.leaf() == chain.leaf()) {
            lines.push(format!("{}: {NEXT}", path.display()));
            std::fs::remove_file(&path).map_err(|source| AcmeError::File { path, source })?;
        }
    }
    let Some(objects) = keys.objects() else { return Ok(()) };
    let kind = CertificateKind::PostQuantum;
    for label in chain.names().iter().filter_map(|name| kind.label(name)) {
        for object in objects.all_labelled(&label)? {
            let Some(mut site) = StoredSite::parse(kind, &object.content) else { continue };
            if site.chain.first().is_some_and(|leaf| **leaf == **chain.leaf()) {
                (site.chain, site.properties) = (Vec::new(), None);
                site.renewal = Some(Renewal::default());
                objects.put(&site.content()?)?;
                lines.push(format!("{label}: {NEXT}"));
            }
        }
    }
    Ok(())
}

fn stored_copy(config: &Config, chain: &Chain) -> Option<PathBuf> {
    let mut files = pem_files(&config.acme.state_dir).ok()?.into_iter();
    files.find(|path| Chain::load(path).is_ok_and(|it| it.leaf() == chain.leaf()))
}

fn users(config: &Config, keys: &dyn KeySource, chain: &Chain) -> Result<Users, AcmeError> {
    let mut users = Users::default();
    let has_it = |path: &Path| Chain::load(path).is_ok_and(|it| it.leaf() == chain.leaf());
    let stored = stored_copy(config, chain);
    for site in &config.sites {
        let mut files = config.certificate_files(site);
        // A host without a certificate of its own may have it as an interim one.
        if site.cert.is_acme() {
            let own = Chain::load(&config.acme.certificate_file(site));
            let mut hosts = site.host.iter().filter(|host| chain.covers(host));
            if hosts.any(|host| !own.as_ref().is_ok_and(|own| own.covers(host))) {
                files.extend(stored.clone());
            }
        }
        if let Some(directory) = site.cert.directory() {
            let hosts = chain.names().iter().filter_map(|name| name.parse().ok());
            files.extend(hosts.map(|host| directory.join(file_name(&host))));
        }
        match files.iter().find(|path| has_it(path)) {
            Some(_) if site.cert.is_acme() => {
                users.ordered.insert(ordering_site(config, site).certified_name().to_owned())
            }
            Some(path) => users.manual.insert(format!("{} ({})", site.name(), path.display())),
            None => continue,
        };
    }
    let Some(objects) = keys.objects() else { return Ok(users) };
    for label in chain.names().iter().filter_map(|name| StoredSite::label(name)) {
        let stored = objects.all_labelled(&label)?;
        let sites = stored.iter().filter_map(|object| StoredSite::from_content(&object.content));
        for site in sites.filter(|it| it.chain.first().is_some_and(|it| **it == **chain.leaf())) {
            let names = if site.renewal.is_some() { &mut users.ordered } else { &mut users.manual };
            names.insert(site.name.to_string());
        }
    }
    Ok(users)
}

/// Rotates the key of the site `name` if it is that of `chain`, because a renewal may keep it.
fn rotate(
    settings: &AcmeSettings,
    keys: &dyn KeySource,
    name: &str,
    chain: &Chain,
) -> Result<Option<String>, AcmeError> {
    let Some(keys) = keys.certificate_keys() else { return Ok(None) };
    let Ok(algorithm) = algorithm::from_spki(chain.spki()) else { return Ok(None) };
    let found = site_key::find(&*keys, name, algorithm, settings)?;
    let Some(key) = found.existing.filter(|key| key.spki == chain.spki().as_ref()) else {
        return Ok(None);
    };
    keys.rotate(key.info.id, renewal::lifetime(chain))?;
    Ok(Some(format!("rotated the key {}", found.label)))
}
