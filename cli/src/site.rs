//! `hsm site`: manages the sites that are stored in the cluster. Every proxy with `cert =
//! "cluster"` serves them.

use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use hsm_certs::{
    Certificate, CertificateKind, DnsName, ObjectStore, Renewal, SiteStatus, StoredSite, dns_names,
    to_pem,
};
use keycore_files::printable;
use keycore_wire::{
    Attribute, Attributes, FindKey, KeyInfo, KeySelector, ListKeys, MAX_PAGE, ObjectContent,
    ObjectFilter, ObjectInfo, RefusalCode, SpkiSha256, UnixMillis,
};
use serde_json::{Value, json};
use time::OffsetDateTime;

use crate::cert;
use crate::connection::{Connection, UserClient};
use crate::error::CliError;
use crate::output::{Output, fields, table, timestamp};
use crate::query::key_by_spki;

#[derive(Subcommand)]
pub(crate) enum SiteCommand {
    /// Serve host names on all proxies, with a certificate from a file or by ACME
    Add(NewSites),
    /// List your sites
    List,
    /// Print the state and the certificates of a site
    Show {
        /// Name of the site
        name: DnsName,
    },
    /// Have a proxy order a new certificate now; hsm-proxy renew also waits for the outcome
    Renew {
        /// Names of sites that were added with --acme
        #[arg(required = true, value_name = "NAME")]
        names: Vec<DnsName>,
    },
    /// Stop serving names; their keys are kept
    Remove {
        /// Names of the sites
        #[arg(required = true, value_name = "NAME")]
        names: Vec<DnsName>,
        /// Don't ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args)]
#[command(group = ArgGroup::new("source").required(true))]
pub(crate) struct NewSites {
    /// Host names, or wildcards like '*.example.org' [default: those in the certificate]
    #[arg(value_name = "NAME", required_unless_present = "cert")]
    names: Vec<DnsName>,
    /// The certificate and its intermediates, in PEM; the engines must have its key
    #[arg(long, value_name = "FILE", group = "source")]
    cert: Option<PathBuf>,
    /// Proxies order a certificate for each name, and renew it
    #[arg(long, group = "source")]
    acme: bool,
    /// Replace sites that exist; with --acme their certificates are served until they are renewed
    #[arg(long)]
    replace: bool,
}

/// The maximum number of attempts to update a site that is being changed concurrently.
const MAX_ATTEMPTS: usize = 8;

const NOT_FOUND: CliError = CliError::NotPerformed {
    problem: "there is no such site",
    advice: Some("see hsm site list; to renew a site with cert = \"acme\", run hsm-proxy renew"),
};

const EXISTS: CliError = CliError::NotPerformed {
    problem: "a site with that name already exists",
    advice: Some("see hsm site list, and pass --replace to change it"),
};

const AMBIGUOUS: CliError = CliError::NotPerformed {
    problem: "several objects have the label of this site",
    advice: Some(DUPLICATE_ADVICE),
};

const DUPLICATE_ADVICE: &str = "find them with hsm object list, and delete the unwanted ones by \
                                id; hsm site add --replace and hsm site remove apply to all";

impl SiteCommand {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        match self {
            Self::Add(new) => new.add(connection),
            Self::List => connection.as_user(list),
            Self::Show { name } => {
                connection.as_user(|engine| show(engine, &unique(engine, name)?))
            }
            Self::Renew { names } => connection.as_user(|engine| renew(engine, names)),
            Self::Remove { names, yes } => {
                connection.as_user(|engine| remove(connection, engine, names, *yes))
            }
        }
    }
}

impl NewSites {
    fn add(&self, connection: &Connection) -> Result<Output, CliError> {
        // Read the file before logging in, because a wrong file is the more common mistake.
        let file = self
            .cert
            .as_deref()
            .map(|path| CertificateFile::read(path, &self.names))
            .transpose()?;
        let acme_site =
            |name: &DnsName| StoredSite::new(name.clone(), Vec::new(), Some(Renewal::default()));
        let mut new_sites = match &file {
            Some(file) => file.sites.clone(),
            None => self.names.iter().map(acme_site).collect(),
        };
        new_sites.sort_by(|a, b| a.name.cmp(&b.name));
        new_sites.dedup();
        connection.as_user(|engine| {
            file.iter().try_for_each(|file| file.require_key(engine))?;
            let mut sites = new_sites.clone();
            for site in &sites {
                content(site)?;
                if !self.replace && !site_objects(engine, &site.name)?.is_empty() {
                    return Err(EXISTS);
                }
            }
            for site in &mut sites {
                *site = update(engine, &site.name, |old| match first_site(old) {
                    _ if !self.replace && !old.is_empty() => Err(EXISTS),
                    Some(old) if self.acme => Ok(with_acme(old)),
                    _ => Ok(site.clone()),
                })?;
                // Only a site with ACME has a post-quantum certificate.
                if self.replace && !self.acme {
                    engine.direct()?.delete_all(&post_quantum_objects(engine, &site.name)?)?;
                }
            }
            sites_table(engine, &sites)
        })
    }
}

/// Returns an existing site as an ACME site that is due for a check.
fn with_acme(old: StoredSite) -> StoredSite {
    let renewal = match old.renewal {
        // This ends the backoff.
        Some(Renewal { failure: Some(_), .. }) => Renewal { is_forced: true, ..Renewal::default() },
        // The progress records which CA has issued the certificate.
        renewal => Renewal { due: 0, ..renewal.unwrap_or_default() },
    };
    StoredSite { renewal: Some(renewal), ..old }
}

/// A certificate file, and the sites that it covers.
struct CertificateFile<'a> {
    path: &'a Path,
    spki: Vec<u8>,
    sites: Vec<StoredSite>,
}

impl<'a> CertificateFile<'a> {
    fn read(path: &'a Path, names: &[DnsName]) -> Result<Self, CliError> {
        let (spki, chain) = cert::read(path, |pem| {
            let certificate = Certificate::from_pem(pem)?;
            let spki = certificate.public_key()?.spki();
            let chain = hsm_certs::sort_chain(&certificate.chain().collect::<Vec<_>>(), &spki)?;
            Ok((spki, chain))
        })?;
        let certified = chain.first().map(|leaf| dns_names(leaf)).unwrap_or_default();
        let site = |name: &DnsName| StoredSite::new(name.clone(), chain.clone(), None);
        let sites = if names.is_empty() { &certified } else { names }.iter().map(site).collect();
        let file = Self { path, spki, sites };
        let Some(first) = file.sites.first().filter(|_| !certified.is_empty()) else {
            let advice = "the site's own certificate must come first in the file";
            return Err(file.invalid("its first certificate has no host name".to_owned(), advice));
        };
        if let Some(end) = first.not_after().filter(|end| *end < OffsetDateTime::now_utc()) {
            return Err(file.invalid(format!("it expired on {}", end.date()), "get a new one"));
        }
        match file.sites.iter().find(|site| !site.is_covered()) {
            Some(site) => {
                let problem =
                    format!("it is not for {}; its first name is {}", site.name, certified[0]);
                Err(file.invalid(problem, "omit the names to serve those in the certificate"))
            }
            None => Ok(file),
        }
    }

    fn require_key(&self, engine: &UserClient) -> Result<(), CliError> {
        let problem = match key_by_spki(engine, &self.spki)? {
            Some(key) if key.attributes.has(Attribute::TlsServer) => return Ok(()),
            Some(key) => {
                format!("its key {} is disabled, or its usage is not tls-server", key.label)
            }
            None => format!("{} has no key for it", engine.user),
        };
        let advice =
            "log in as the proxies' user, and import it: hsm key import --usage tls-server";
        Err(self.invalid(problem, advice))
    }

    fn invalid(&self, problem: String, advice: &str) -> CliError {
        CliError::Content { path: self.path.to_owned(), problem, advice: Some(advice.to_owned()) }
    }
}

fn content(site: &StoredSite) -> Result<ObjectContent, CliError> {
    site.content().map_err(|error| CliError::Usage(format!("{}: {error}", site.name)))
}

/// Returns all objects with the label of a site. Proxies serve the first.
fn site_objects(engine: &UserClient, name: &DnsName) -> Result<Vec<ObjectInfo>, CliError> {
    let Some(label) = StoredSite::label(name.as_str()) else { return Ok(Vec::new()) };
    Ok(engine.direct()?.all_labelled(&label)?)
}

fn post_quantum_objects(engine: &UserClient, name: &DnsName) -> Result<Vec<ObjectInfo>, CliError> {
    let Some(label) = CertificateKind::PostQuantum.label(name.as_str()) else {
        return Ok(Vec::new());
    };
    Ok(engine.direct()?.all_labelled(&label)?)
}

fn first_site(objects: &[ObjectInfo]) -> Option<StoredSite> {
    objects.iter().find_map(|object| StoredSite::from_any_content(&object.content))
}

fn only_site(objects: &[ObjectInfo]) -> Result<StoredSite, CliError> {
    if objects.len() > 1 { Err(AMBIGUOUS) } else { first_site(objects).ok_or(NOT_FOUND) }
}

fn unique(engine: &UserClient, name: &DnsName) -> Result<StoredSite, CliError> {
    only_site(&site_objects(engine, name)?)
}

/// Updates a site by compare-and-swap, so that a certificate that a proxy stores concurrently is
/// not lost.
fn update(
    engine: &UserClient,
    name: &DnsName,
    change: impl Fn(&[ObjectInfo]) -> Result<StoredSite, CliError>,
) -> Result<StoredSite, CliError> {
    for _ in 0..MAX_ATTEMPTS {
        let old = site_objects(engine, name)?;
        let site = change(&old)?;
        if engine.direct()?.replace_all(&old, &content(&site)?)?.is_some() {
            return Ok(site);
        }
    }
    Err(CliError::NotPerformed {
        problem: "the site's object is damaged, or keeps being changed concurrently",
        advice: Some("try again, or delete it: hsm object delete site:NAME"),
    })
}

fn remove(
    connection: &Connection,
    engine: &UserClient,
    names: &[DnsName],
    yes: bool,
) -> Result<Output, CliError> {
    let names = names.iter().collect::<BTreeSet<_>>();
    let mut sites = Vec::new();
    let mut objects = Vec::new();
    for name in &names {
        let labelled = site_objects(engine, name)?;
        sites.push(describe(engine, &first_site(&labelled).ok_or(NOT_FOUND)?, &HashSet::new())?.1);
        // The served object is deleted last, so that no proxy switches to a duplicate.
        objects.extend(labelled.into_iter().rev());
        objects.extend(post_quantum_objects(engine, name)?);
    }
    let names = names.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ");
    connection.confirm(yes, &format!("Stop serving {names}? Type yes: "))?;
    let deleted = engine.direct()?.delete_all(&objects);
    // Notify the proxies even after an error, because some sites may have been deleted.
    engine.direct()?.put(&StoredSite::removal_marker())?;
    deleted?;
    Ok(Output::new(format!("removed {names}"), json!({ "sites": sites })))
}

fn renew(engine: &UserClient, names: &[DnsName]) -> Result<Output, CliError> {
    let names: BTreeSet<_> = names.iter().collect();
    let sites = names.into_iter().map(|name| unique(engine, name));
    let mut sites = sites.collect::<Result<Vec<_>, _>>()?;
    if sites.iter().any(|site| site.renewal.is_none()) {
        return Err(CliError::NotPerformed {
            problem: "the site's certificate came from a file",
            advice: Some("add a new one: hsm site add --replace --cert FILE"),
        });
    }
    for site in &mut sites {
        let renewal = Some(Renewal { is_forced: true, ..Renewal::default() });
        let forced =
            |old: &[ObjectInfo]| Ok(StoredSite { renewal: renewal.clone(), ..only_site(old)? });
        *site = update(engine, &site.name, forced)?;
        let objects = post_quantum_objects(engine, &site.name)?;
        if let Some(second) = first_site(&objects) {
            let forced = content(&StoredSite { renewal, ..second })?;
            engine.direct()?.put(&forced)?;
        }
    }
    sites_table(engine, &sites)
}

fn list(engine: &UserClient) -> Result<Output, CliError> {
    // Don't keep the certificates in memory, because there may be a million.
    let mut entries = Vec::new();
    let mut seen = BTreeSet::new();
    let mut duplicates = BTreeSet::new();
    let keys = usable_keys(engine)?;
    engine.each_page(&ObjectFilter::All, &mut |page| {
        let labels = page.objects.iter().map(|object| &object.content.label);
        for name in labels.filter_map(StoredSite::name_from_label) {
            if !seen.insert(name.to_owned()) {
                duplicates.insert(name.to_owned());
            }
        }
        let sites =
            page.objects.iter().filter_map(|object| StoredSite::from_content(&object.content));
        entries.extend(sites.map(|site| describe(engine, &site, &keys)));
    })?;
    let mut entries = entries.into_iter().collect::<Result<Vec<_>, _>>()?;
    entries.sort_by(|a, b| a.0.cmp(&b.0));
    let mut output = rows_table(entries.into_iter()).with("duplicates", json!(duplicates));
    for name in duplicates {
        output = output.note(format!(
            "Several objects have the label site:{}, and proxies serve only one: \
             {DUPLICATE_ADVICE}.",
            printable(&name)
        ));
    }
    Ok(output)
}

/// Returns the hashes of the user's enabled key pairs.
fn usable_keys(engine: &UserClient) -> Result<HashSet<SpkiSha256>, CliError> {
    let mut keys = HashSet::new();
    let mut after = None;
    loop {
        let page = engine.call(&ListKeys { after, limit: MAX_PAGE })?;
        keys.extend(
            page.keys.iter().filter(|key| is_enabled(key)).filter_map(|key| key.spki_sha256),
        );
        after = page.keys.last().map(|key| key.id);
        if !page.more {
            return Ok(keys);
        }
    }
}

/// A disabled key is listed without usages.
fn is_enabled(key: &KeyInfo) -> bool {
    key.attributes.has_any(Attributes::USAGES)
}

fn sites_table(engine: &UserClient, sites: &[StoredSite]) -> Result<Output, CliError> {
    let entries = sites.iter().map(|site| describe(engine, site, &HashSet::new()));
    Ok(rows_table(entries.collect::<Result<Vec<_>, _>>()?.into_iter()))
}

fn rows_table(entries: impl Iterator<Item = ([String; 4], Value)>) -> Output {
    let (rows, json_values): (Vec<_>, Vec<_>) = entries.unzip();
    Output::new(
        table(["NAME", "SOURCE", "EXPIRES", "STATE"], &rows),
        json!({ "sites": json_values }),
    )
}

fn show(engine: &UserClient, site: &StoredSite) -> Result<Output, CliError> {
    let ([name, source, expires, state], mut json) = describe(engine, site, &HashSet::new())?;
    let mut properties =
        vec![("name", name), ("source", source), ("expires", expires), ("state", state)];
    properties.extend(next_attempt(site).map(|time| ("next attempt", time)));
    let failure = site.renewal.as_ref().and_then(|renewal| renewal.failure.as_deref());
    properties.extend(failure.map(|failure| ("last failure", printable(failure))));
    json["post_quantum"] = Value::Null;
    if let Some(second) = first_site(&post_quantum_objects(engine, &site.name)?) {
        let ([_, _, expires, state], details) = describe(engine, &second, &HashSet::new())?;
        properties.extend([("post-quantum state", state), ("post-quantum expiry", expires)]);
        let failure = details["failure"].as_str();
        properties.extend(failure.map(|failure| ("post-quantum failure", printable(failure))));
        json["post_quantum"] = details;
    }
    let pem: String = site.chain.iter().map(|der| to_pem("CERTIFICATE", der)).collect();
    let text = format!("{}\n{pem}", fields(&properties).trim_end());
    Ok(Output::new(text.trim_end(), json).with("pem", pem.into()))
}

/// Returns a site's row in the table, and its JSON. Looks up its key unless it is in `usable_keys`.
fn describe(
    engine: &UserClient,
    site: &StoredSite,
    usable_keys: &HashSet<SpkiSha256>,
) -> Result<([String; 4], Value), CliError> {
    let status = SiteStatus::new(site);
    let has_key = match status.key.filter(|key| !usable_keys.contains(key)) {
        Some(key) => match engine.call(&FindKey { key: KeySelector::SpkiSha256(key) }) {
            Err(error) if error.is_refusal(RefusalCode::NotFound) => false,
            found => is_enabled(&found?),
        },
        None => true,
    };
    let state = status.state(has_key, OffsetDateTime::now_utc()).name();
    let source = if site.renewal.is_some() { "acme" } else { "file" };
    let expires = expires(site);
    let json = json!({
        "name": site.name.as_str(),
        "source": source,
        "state": state,
        "not_after": expires,
        "next_attempt": next_attempt(site),
        "failure": site.renewal.as_ref().and_then(|renewal| renewal.failure.as_deref()),
    });
    let expires = expires.unwrap_or_else(|| "-".to_owned());
    Ok(([site.name.to_string(), source.to_owned(), expires, state.to_owned()], json))
}

fn expires(site: &StoredSite) -> Option<String> {
    Some(format_seconds(site.not_after()?.unix_timestamp().try_into().ok()?))
}

fn next_attempt(site: &StoredSite) -> Option<String> {
    site.renewal
        .as_ref()
        .filter(|renewal| renewal.due > 0)
        .map(|renewal| format_seconds(renewal.due))
}

fn format_seconds(seconds: u64) -> String {
    timestamp(UnixMillis(seconds.saturating_mul(1000)))
}
