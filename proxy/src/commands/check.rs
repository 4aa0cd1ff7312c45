//! `hsm-proxy check`: checks whether a configuration would work, and for how long.

mod acme_sites;
mod certificate;
mod control;
mod devices;
mod directory;
mod environment;
mod expiry;
mod negotiated;
mod old_keys;
mod outcome;
mod ports;
mod rehearsal;
mod report;
mod running;
mod start;

use std::collections::HashSet;
use std::error::Error;
use std::iter::successors;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::sign::CertifiedKey;
use time::OffsetDateTime;

use crate::certs::chain::{Chain, own_roots, parse};
use crate::certs::health::{
    KeyState, KnownKeys, has_ml_dsa_key, key_type_problem, uncovered_site_hosts,
};
use crate::certs::ocsp;
use crate::certs::renewed;
use crate::config::{Config, HostPattern, SiteSettings, UpstreamSettings};
use crate::file_loader::FileLoader;
use crate::finding::{Finding, Kind};
use crate::generation::{HANDSHAKES_FAIL, StartError, StartErrors};
use crate::observe::traces::Exporter;
use crate::signing::Side;
use crate::signing::engine_keys::EngineKeys;
use crate::signing::engine_keys::algorithm::from_spki;
use crate::signing::keys::{KeyFate, KeySource};
use crate::sites::policy::TlsPolicy;
use crate::{acme, file_io, files, spool};
use acme_sites::AcmeSites;
use outcome::{Entry, Rule, Section};

pub(crate) use outcome::Outcome;
pub(super) use start::may_have_proxy;

/// The subject of the findings that have no more specific one.
const CONFIGURATION: &str = "configuration";

const NO_SITES: &str = "no [[site]] is configured: every client will be refused";

/// The note for an unusable file of a restriction, whose error may speak of an outage.
const EDITS_BLOCKED: &str = "the errors of files say what a start would serve; a running proxy \
                             keeps its configuration, and rejects edits until the repair";

/// Checks the configuration, which was loaded from `file`.
///
/// For every site certificate and upstream client certificate, this checks the chain, names and
/// expiry, and verifies a test signature made by an engine. It also connects to each upstream and
/// to the ACME CA, runs the health checks, tests the DNS-01 settings and the CAA records, and
/// checks file permissions. The findings of a proxy that runs at `admin-listen` become warnings.
///
/// `draft` is the text of `file`, if this user can't read it.
pub(crate) fn check_all(
    config: &Config,
    file: &Path,
    draft: Option<&str>,
    keys: &EngineKeys,
    now: OffsetDateTime,
) -> Outcome {
    let mut outcome = Outcome::default();
    let StartErrors { mut fatal, files: mut unusable, empty_lists, substituted, blocks_edits } =
        start::load_errors(config, keys);
    outcome.notes.extend(blocks_edits.then(|| EDITS_BLOCKED.to_owned()));
    unusable.extend(empty_lists);
    if file_io::is_any_hanging() {
        // The other checks have no timeouts.
        let skipped = unusable_file("a file does not respond, so the other checks were skipped");
        outcome.fail("start", fatal.iter().map(cant_start));
        outcome.fail("files", unusable.iter().map(unusable_file).chain([skipped]));
        let warnings = files::root_warnings(config, &files::ExposedFiles::new(config));
        outcome.warn(Rule::Advice, CONFIGURATION, warnings);
        return outcome;
    }
    let engines = config.needs_engines().then_some(keys);
    let mut of_engines = engines.map(EngineKeys::query_findings).unwrap_or_default();
    outcome.sections = sections(config, keys, now);
    // After the test signatures, this reuses their session.
    match engines.map(EngineKeys::query_stores) {
        Some(Ok(findings)) => of_engines.extend(findings),
        // Without a certificate, no test signature has tried the login.
        Some(Err(refusal))
            if config.sites.iter().any(SiteSettings::has_tls)
                && outcome.entries().all(|it| it.kind != Rule::KeyUnproven) =>
        {
            let message = format!("{refusal}: see `user` and `password-file` in [hsm], and --as");
            outcome.fail("[hsm]", [Entry::error(Kind::LoginFailing, "[hsm]", message)]);
        }
        _ => {}
    }
    let errors = outcome.entries().filter(|it| it.is_error);
    let reported: HashSet<_> = errors.map(|it| it.cause.as_ref().unwrap_or(&it.message)).collect();
    let is_unreported = |error: &StartError| {
        let mut causes = successors(Some::<&dyn Error>(error), |&it| it.source());
        !causes.any(|cause| reported.contains(&cause.to_string()))
    };
    fatal.retain(is_unreported);
    unusable.retain(is_unreported);
    let (errors, warnings): (Vec<_>, _) =
        start::check(config, file).entries.into_iter().partition(|it| it.is_error);
    outcome.fail("start", fatal.iter().map(cant_start).chain(errors));
    outcome.fail("files", unusable.iter().map(file_error));
    outcome.warn(Rule::Advice, CONFIGURATION, config.serves_nothing().then(|| NO_SITES.to_owned()));
    outcome.warnings.extend(warnings);
    for (site, reason) in substituted {
        outcome.warn(Kind::StaleFile, &site, [format!("site {site}: {reason}")]);
    }
    add_environment(config, file, keys, of_engines, &mut outcome);
    add_acme(config, keys, &mut outcome);
    outcome.notes.push(crate::uploads::sizing_note());
    let stored = acme::cluster_sites(config, keys);
    outcome.notes.extend(old_keys::notes(config, &outcome.sections, &stored));
    outcome.warnings.extend(check_syntax(config).warnings);
    let mut seen = HashSet::new();
    outcome.warnings.retain(|it| seen.insert(it.message.clone()));
    // An error may repeat a warning with its effect, as for a site's missing root.
    let errors = outcome.sections.iter().flat_map(|it| &it.entries).filter(|it| it.is_error);
    let errors: Vec<_> = errors.filter(|it| it.subject == CONFIGURATION).collect();
    outcome.warnings.retain(|it| !errors.iter().any(|error| error.message.contains(&it.message)));
    rehearsal::add_rejection(config, draft, &mut outcome);
    running::add_findings(config, &mut outcome);
    outcome
}

fn sections(config: &Config, keys: &EngineKeys, now: OffsetDateTime) -> Vec<Section> {
    let certificates = config.sites.iter().flat_map(|site| {
        let files = renewed::certificate_files(config, site).into_iter();
        files.map(move |path| (site, path))
    });
    let acme = &AcmeSites::new(config, keys);
    let certificates = certificates.filter(|(site, path)| !negotiated::has(acme, site, path));
    let sites =
        certificates.map(|(site, path)| check_certificate(config, site, &path, acme, keys, now));
    let negotiated = config.sites.iter().flat_map(|site| negotiated::check(site, acme, keys, now));
    let directories = config.sites.iter().filter_map(|site| Some((site, site.cert.directory()?)));
    let directories =
        directories.flat_map(|(site, path)| directory::check(config, site, path, keys, now));
    let client_certs = config
        .upstreams
        .iter()
        .filter_map(|upstream| Some((upstream, upstream.client_cert.as_ref()?)));
    let client_certs =
        client_certs.map(|(upstream, path)| check_client_cert(upstream, path, acme, keys, now));
    let plain = config.sites.iter().filter(|site| !site.has_tls()).map(site_section);
    let plain = plain.map(|it| Section { hosts: format!("{} (plain HTTP)", it.hosts), ..it });
    let devices = if config.needs_engines() { keys.query_devices() } else { Vec::new() };
    let traces = Exporter::check(&config.traces).err().map(|error| {
        let mut report = Section::new("[traces]");
        report.warn(Kind::UnusableFile, error.to_string());
        report
    });
    sites
        .chain(negotiated)
        .chain(directories)
        .chain(plain)
        .chain(client_certs)
        .chain(devices::reports(&devices))
        .chain(traces)
        .chain(control::report(config))
        .chain(expiry::reports(config, now))
        .collect()
}

fn add_environment(
    config: &Config,
    file: &Path,
    keys: &EngineKeys,
    of_engines: Vec<Finding>,
    outcome: &mut Outcome,
) {
    let mounts = keycore_service::BindMounts::open().and_then(|mut mounts| mounts.warning());
    outcome.warn(Rule::Advice, CONFIGURATION, mounts);
    outcome.add(of_engines);
    outcome.add(files::RequiredRoots::new(config).problems().map(|(site, it)| it.finding(site)));
    outcome.warn(Rule::Advice, CONFIGURATION, environment::loose_permissions(config, file));
    let upstreams = environment::unreachable_upstreams(config, |path| load_client_cert(path, keys));
    outcome.warnings.extend(upstreams);
    let roots = files::root_warnings(config, &files::ExposedFiles::new(config));
    outcome.warn(Rule::Advice, CONFIGURATION, roots);
    outcome.warn(Kind::UnusableFile, CONFIGURATION, spool::directory_warning(config));
    outcome.warn(Rule::Advice, "[traces]", Exporter::warning(&config.traces));
}

fn add_acme(config: &Config, keys: &EngineKeys, outcome: &mut Outcome) {
    let storage = config.acme_sites().first().and_then(|_| acme::storage_problem(&config.acme));
    outcome.warn(Kind::RenewalFailing, "[acme]", storage);
    let failed = |it: Finding| Entry::new(&it, format_args!("acme: {}: {}", it.subject, it.cause));
    outcome.warnings.extend(acme::failed_orders(config).into_iter().map(failed));
    let account = acme::inspect(config, keys);
    let excluded = account.errors.iter().map(|(name, it)| Entry::new(it, format!("{name}: {it}")));
    outcome.fail("CAA", excluded);
    outcome.warn(Rule::Advice, "[acme]", account.warnings);
    outcome.add(account.caa_warnings);
    outcome.notes.extend(account.notes);
    outcome.warn(Kind::RenewalFailing, "[acme]", acme::cluster_warnings(config, keys));
    if let Some(keys) = keys.certificate_keys() {
        outcome.warn(Rule::Advice, "[acme]", acme::key_warnings(config, &*keys));
        outcome.warn(Kind::RenewalFailing, "[acme]", acme::dns_warnings(config, &keys));
    }
}

/// Adds the warning that the configuration was read before the change of user.
pub(crate) fn note_unreadable_draft(outcome: &mut Outcome, file: &Path) {
    let message = format!(
        "the user of --as can't read {}; the proxy needs to read the installed file",
        file.display()
    );
    outcome.warn(Rule::Advice, CONFIGURATION, [message]);
}

/// Removes the warning about files that only root may read, for a proxy that runs as this user.
pub(crate) fn accept_own_user(outcome: &mut Outcome, config: &Config, file: &Path) {
    let about_root = environment::root_only_files(config, file);
    outcome.warnings.retain(|it| about_root.as_ref() != Some(&it.message));
}

/// Returns the findings that need nothing but the configuration.
pub(crate) fn check_syntax(config: &Config) -> Outcome {
    let entry = |warning| Entry::warning(Rule::Advice, CONFIGURATION, warning);
    Outcome { warnings: config.warnings().into_iter().map(entry).collect(), ..Outcome::default() }
}

/// Checks that the running proxy could apply all of the configuration. Contacts only that.
pub(crate) fn check_reload(config: &Config, draft: Option<&str>, keys: &EngineKeys) -> Outcome {
    let mut report = Section::new(CONFIGURATION);
    let StartErrors { fatal, files, blocks_edits, .. } = start::load_errors(config, keys);
    report.entries.extend(fatal.iter().map(cant_start).chain(files.iter().map(file_error)));
    report.entries.extend(config.serves_nothing().then_some(NO_SITES).map(cant_start));
    report.entries.extend(control::conflict(config).map(cant_start));
    start::addresses(config, start::Occasion::Reload, &mut report);
    let mut outcome = Outcome::default();
    outcome.fail("reload", report.entries.into_iter().filter(|it| it.is_error));
    outcome.notes.extend(blocks_edits.then(|| EDITS_BLOCKED.to_owned()));
    rehearsal::add_rejection(config, draft, &mut outcome);
    outcome
}

fn cant_start(error: impl std::fmt::Display) -> Entry {
    Entry::error(Rule::CantStart, CONFIGURATION, error)
}

fn unusable_file(error: impl std::fmt::Display) -> Entry {
    Entry::error(Kind::UnusableFile, CONFIGURATION, error)
}

/// Describes the error of a file, and what clients get after a start.
fn file_error(error: &StartError) -> Entry {
    match error {
        StartError::Chain { .. } | StartError::ClientAuth { .. } => {
            unusable_file(format_args!("{error}; {HANDSHAKES_FAIL}"))
        }
        _ => unusable_file(error),
    }
}

fn site_section(site: &SiteSettings) -> Section {
    let others = site.host.iter().skip(1).map(HostPattern::as_str);
    let hosts: Vec<_> = [site.name()].into_iter().chain(others).collect();
    Section { hosts: hosts.join(", "), ..Section::new(site.name()) }
}

/// Checks the client certificate that the proxy presents to an upstream.
fn check_client_cert(
    upstream: &UpstreamSettings,
    path: &Path,
    acme: &AcmeSites,
    keys: &EngineKeys,
    now: OffsetDateTime,
) -> Section {
    let hosts = format!("upstream {}", upstream.name);
    let mut report = Section { file: Some(path.to_owned()), ..Section::new(hosts) };
    let mut loaded = Chain::load(path);
    if let Some((served, problem)) = acme.retained(&format!("upstream {}", upstream.label()), path)
    {
        report.add(problem);
        loaded = Ok(served);
    }
    match loaded {
        Ok(chain) => {
            check_chain(Side::Client, &chain, path, upstream.name.as_str(), keys, now, &mut report);
        }
        Err(error) => report.fail(Kind::UnusableFile, error),
    }
    report
}

/// Loads a client certificate for a probe. [`check_client_cert`] reports why that fails.
fn load_client_cert(path: &Path, keys: &EngineKeys) -> Option<Arc<CertifiedKey>> {
    let chain = Chain::load(path).ok()?;
    let key = keys.signing_key(chain.spki()).ok()?;
    Some(Arc::new(CertifiedKey::new(chain.certificates().to_vec(), key)))
}

/// Runs the checks common to server and client certificates.
fn check_chain(
    side: Side,
    chain: &Chain,
    path: &Path,
    name: &str,
    keys: &EngineKeys,
    now: OffsetDateTime,
    report: &mut Section,
) {
    // An ACME server's keys are not the operator's to replace.
    if !report.is_ordered {
        report.old_issuers = old_keys::private_issuers(chain.certificates(), &own_roots(path));
    }
    let mut state = KeyState::Unknown;
    match keys.key(chain.spki()) {
        Ok(key) => {
            report.key = key.algorithm().to_string();
            report.site_key = matches!(side, Side::Server).then(|| key.algorithm());
        }
        Err(error) => report.fail(Kind::NoKey, error),
    }
    if !report.key.is_empty() && !chain.defects.is_leaf_misplaced {
        match KnownKeys::default().prove(keys, side, chain.spki(), chain.spki_sha256(), name) {
            Ok(KeyState::Signs { .. }) => {
                report.is_key_proven = true;
                let until = match keys.fates(&[chain.spki_sha256()])[..] {
                    [KeyFate::Kept { retired_until }] => retired_until,
                    _ => None,
                };
                state = KeyState::Signs { until };
            }
            Ok(other) => state = other,
            Err(error) => report.fail(Rule::KeyUnproven, error),
        }
    }
    let until = chain.validity().usable_until(&state).min(chain.first_expiry());
    report.days_left = Some((until - now).whole_days());
    certificate::inspect(side, chain, path, &state, now, report);
}

fn check_certificate(
    config: &Config,
    site: &SiteSettings,
    path: &Path,
    acme: &AcmeSites,
    keys: &EngineKeys,
    now: OffsetDateTime,
) -> Section {
    let file = (site.cert.files().len() > 1).then(|| path.to_owned());
    let mut report = Section { file, is_ordered: site.cert.is_acme(), ..site_section(site) };
    if let Err(error) = TlsPolicy::from_settings(config, site, &FileLoader::default()) {
        report.fail_handshakes(error);
    }
    let mut path = path;
    let mut loaded = Chain::load_for_site(path, config.is_cnsa2());
    if let Some((served, problem)) = acme.retained(site.name(), path) {
        report.add(problem);
        loaded = Ok(served);
    }
    if site.cert.is_acme() {
        let interim = acme.inspect(site, loaded.as_ref(), &mut report);
        if loaded.is_err() {
            let Some(interim) = interim else { return report };
            path = interim;
            loaded = Chain::load(path);
        }
    }
    let chain = match loaded {
        Ok(chain) => chain,
        Err(error) if site.cert.files().len() == 1 => {
            report.fail_handshakes(error);
            return report;
        }
        Err(error) => {
            report.fail(Kind::UnusableFile, error);
            return report;
        }
    };
    if !site.cert.is_acme() && !chain.defects.is_leaf_misplaced {
        uncovered_site_hosts(chain.names(), site).iter().for_each(|problem| report.add(problem));
    }
    ocsp::inspect(site, &chain, now).iter().for_each(|problem| report.add(problem));
    let files = renewed::certificate_files(config, site);
    if files.first().is_some_and(|first| first == path) && site.stream.is_none() {
        let others =
            files[1..].iter().filter_map(|file| from_spki(Chain::load(file).ok()?.spki()).ok());
        let algorithms = from_spki(chain.spki()).into_iter().chain(others);
        key_type_problem(algorithms).iter().for_each(|problem| report.add(problem));
    }
    if let Some(warning) = ml_dsa_warning(config, site, &chain, path) {
        report.warn(Rule::Advice, warning);
    }
    // The CA's certificate is beside the configured file, not beside a renewal.
    let position = files.iter().position(|file| file == path);
    let configured = position.and_then(|index| site.cert.files().get(index));
    let path = configured.map_or(path, PathBuf::as_path);
    check_chain(Side::Server, &chain, path, site.name(), keys, now, &mut report);
    if site.cert.is_acme() || renewed::has_own_issuer_name(&chain) {
        acme.mark_expiry(&mut report);
    }
    report
}

/// Returns the warning about the site's kinds of keys, if `chain` is its first certificate.
fn ml_dsa_warning(
    config: &Config,
    site: &SiteSettings,
    chain: &Chain,
    path: &Path,
) -> Option<&'static str> {
    let files = renewed::certificate_files(config, site);
    let (_, others) = files.split_first().filter(|(first, _)| *first == path)?;
    let is_ml_dsa = |chain: &Chain| parse(chain.leaf()).is_ok_and(|leaf| has_ml_dsa_key(&leaf));
    let mut kinds = vec![is_ml_dsa(chain)];
    for other in others {
        kinds.push(is_ml_dsa(&Chain::load(other).ok()?));
    }
    if !kinds.contains(&false) && !config.is_cnsa2() {
        Some(
            "the site has only ML-DSA keys: clients need TLS 1.3, ML-DSA and its CA. To serve \
             others too, add a classical certificate to `cert`",
        )
    } else if site.prefer_ml_dsa && !kinds.contains(&true) {
        Some("prefer-ml-dsa has no effect: the site has no ML-DSA certificate")
    } else {
        None
    }
}

#[cfg(test)]
mod tests;
