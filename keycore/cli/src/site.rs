//! `hsm site`: sites that the cluster holds, which every proxy with `cert = "cluster"` serves.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use hsm_certs::{Certificate, DnsName, ObjectStore, Renewal, StoredSite, dns_names, to_pem};
use keycore_wire::{Attribute, DeleteObject, ObjectContent, ObjectInfo, ObjectsWanted, UnixMillis};
use serde_json::{Value, json};
use time::OffsetDateTime;

use crate::cert;
use crate::connection::{Connection, LoggedIn};
use crate::failure::Failure;
use crate::object::key_of;
use crate::output::{Answer, fields, printable, table, timestamp};

#[derive(Subcommand)]
pub(crate) enum SiteCommand {
    /// Have all proxies serve names, with a certificate from a file or by ACME
    Add(NewSites),
    /// List your sites
    List,
    /// Print the state and the certificates of a site
    Show {
        /// Its name
        name: DnsName,
    },
    /// Have a proxy order a new certificate now
    Renew {
        /// Names of sites that were added with --acme
        #[arg(required = true, value_name = "NAME")]
        names: Vec<DnsName>,
    },
    /// Stop serving names; their keys stay
    Remove {
        /// Their names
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

/// How often a site is written that others change meanwhile.
const ATTEMPTS: usize = 8;

const UNKNOWN: Failure =
    Failure::Declined { what: "there is no such site", advice: Some("see hsm site list") };

const EXISTS: Failure = Failure::Declined {
    what: "a site of that name exists",
    advice: Some("see hsm site list, and give --replace to change it"),
};

impl SiteCommand {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Answer, Failure> {
        match self {
            Self::Add(new) => new.add(connection),
            Self::List => connection.as_user(list),
            Self::Show { name } => connection.as_user(|engine| Ok(show(&known(engine, name)?.1))),
            Self::Renew { names } => connection.as_user(|engine| renew(engine, names)),
            Self::Remove { names, yes } => connection.as_user(|engine| {
                let sites = all_known(engine, names)?;
                let names: Vec<_> = sites.iter().map(|(_, site)| site.name.as_str()).collect();
                let names = names.join(", ");
                connection.confirm(*yes, &format!("Stop serving {names}? Type yes: "))?;
                let delete = |(object, _): &(ObjectInfo, _)| {
                    engine.client.delete(DeleteObject { object: object.id })
                };
                let deleted = sites.iter().try_for_each(delete);
                // Also after a failure, for those that are gone.
                engine.client.put(&StoredSite::removal())?;
                deleted?;
                let sites: Vec<_> = sites.iter().map(|(_, site)| view(site)).collect();
                Ok(Answer::new(format!("removed {names}"), json!({ "sites": sites })))
            }),
        }
    }
}

impl NewSites {
    fn add(&self, connection: &Connection) -> Result<Answer, Failure> {
        // The file is read before the login, because a wrong file is the more frequent mistake.
        let given = self.cert.as_deref().map(|path| Given::read(path, &self.names)).transpose()?;
        let ordered = |name: &DnsName| StoredSite {
            name: name.clone(),
            chain: Vec::new(),
            renewal: Some(Renewal::default()),
        };
        let mut wanted = match &given {
            Some(given) => given.sites.clone(),
            None => self.names.iter().map(ordered).collect(),
        };
        wanted.sort_by(|a, b| a.name.cmp(&b.name));
        wanted.dedup();
        connection.as_user(|engine| {
            given.iter().try_for_each(|given| given.require_key(engine))?;
            let mut sites = wanted.clone();
            for site in &sites {
                content(site)?;
                if !self.replace && find(engine, &site.name)?.is_some() {
                    return Err(EXISTS);
                }
            }
            for site in &mut sites {
                *site = update(engine, &site.name, |old| match old {
                    Some(_) if !self.replace => Err(EXISTS),
                    Some(old) if self.acme => Ok(StoredSite { chain: old.chain, ..site.clone() }),
                    _ => Ok(site.clone()),
                })?;
            }
            Ok(listed(&sites))
        })
    }
}

/// The sites of a certificate file.
struct Given<'a> {
    path: &'a Path,
    spki: Vec<u8>,
    sites: Vec<StoredSite>,
}

impl<'a> Given<'a> {
    fn read(path: &'a Path, names: &[DnsName]) -> Result<Self, Failure> {
        let (spki, chain) = cert::read(path, |pem| {
            let certificate = Certificate::from_pem(pem)?;
            let spki = certificate.public_key()?.spki();
            let chain = hsm_certs::in_order(&certificate.chain().collect::<Vec<_>>(), &spki)?;
            Ok((spki, chain))
        })?;
        let certified = chain.first().map(|leaf| dns_names(leaf)).unwrap_or_default();
        let site =
            |name: &DnsName| StoredSite { name: name.clone(), chain: chain.clone(), renewal: None };
        let sites = if names.is_empty() { &certified } else { names }.iter().map(site).collect();
        let given = Self { path, spki, sites };
        let Some(first) = given.sites.first().filter(|_| !certified.is_empty()) else {
            let advice = "the site's own certificate must come first in the file";
            return Err(given.wrong("its first certificate has no host name".to_owned(), advice));
        };
        if let Some(end) = first.not_after().filter(|end| *end < OffsetDateTime::now_utc()) {
            return Err(given.wrong(format!("it expired on {}", end.date()), "get a new one"));
        }
        match given.sites.iter().find(|site| !site.is_covered()) {
            Some(site) => {
                let problem = format!("it is not for {}, but for {}", site.name, certified[0]);
                Err(given.wrong(problem, "leave the names out to serve those of the certificate"))
            }
            None => Ok(given),
        }
    }

    fn require_key(&self, engine: &LoggedIn) -> Result<(), Failure> {
        let problem = match key_of(engine, &self.spki)? {
            Some(key) if key.attributes.has(Attribute::TlsServer) => return Ok(()),
            Some(key) => format!("its key {} is disabled, or not of usage tls-server", key.label),
            None => format!("{} has no key for it", engine.user),
        };
        let advice =
            "log in as the proxies' user, and import it: hsm key import --usage tls-server";
        Err(self.wrong(problem, advice))
    }

    fn wrong(&self, problem: String, advice: &str) -> Failure {
        Failure::Content { path: self.path.to_owned(), problem, advice: Some(advice.to_owned()) }
    }
}

fn content(site: &StoredSite) -> Result<ObjectContent, Failure> {
    site.content().map_err(|error| Failure::Usage(format!("{}: {error}", site.name)))
}

fn find(engine: &LoggedIn, name: &DnsName) -> Result<Option<(ObjectInfo, StoredSite)>, Failure> {
    let Some(label) = StoredSite::label(name.as_str()) else { return Ok(None) };
    let with_site = |object: ObjectInfo| StoredSite::of(&object.content).map(|site| (object, site));
    Ok(engine.client.labelled(&label)?.and_then(with_site))
}

fn known(engine: &LoggedIn, name: &DnsName) -> Result<(ObjectInfo, StoredSite), Failure> {
    find(engine, name)?.ok_or(UNKNOWN)
}

/// Stores what `change` makes of a site. A certificate that a proxy brings meanwhile is not lost.
fn update(
    engine: &LoggedIn,
    name: &DnsName,
    change: impl Fn(Option<StoredSite>) -> Result<StoredSite, Failure>,
) -> Result<StoredSite, Failure> {
    for _ in 0..ATTEMPTS {
        let (object, old) = find(engine, name)?.unzip();
        let site = change(old)?;
        let written = match object {
            Some(object) => engine.client.replace_unchanged(&object, content(&site)?)?,
            None => engine.client.add(&content(&site)?)?,
        };
        if written.is_some() {
            return Ok(site);
        }
    }
    Err(Failure::Declined {
        what: "the site's object is damaged, or others change it all the time",
        advice: Some("try again, or delete it: hsm object delete site:NAME"),
    })
}

/// Each of these sites, once.
fn all_known(
    engine: &LoggedIn,
    names: &[DnsName],
) -> Result<Vec<(ObjectInfo, StoredSite)>, Failure> {
    let names: std::collections::BTreeSet<_> = names.iter().collect();
    names.into_iter().map(|name| known(engine, name)).collect()
}

fn renew(engine: &LoggedIn, names: &[DnsName]) -> Result<Answer, Failure> {
    let mut sites: Vec<_> = all_known(engine, names)?.into_iter().map(|(_, site)| site).collect();
    if sites.iter().any(|site| site.renewal.is_none()) {
        return Err(Failure::Declined {
            what: "the site's certificate came from a file",
            advice: Some("bring a new one: hsm site add --replace --cert FILE"),
        });
    }
    for site in &mut sites {
        let renewal = Some(Renewal { is_forced: true, ..Renewal::default() });
        let forced =
            |old: Option<_>| Ok(StoredSite { renewal: renewal.clone(), ..old.ok_or(UNKNOWN)? });
        *site = update(engine, &site.name, forced)?;
    }
    Ok(listed(&sites))
}

fn list(engine: &LoggedIn) -> Result<Answer, Failure> {
    // Certificates are not kept: there may be a million.
    let mut entries = Vec::new();
    engine.client.each_page(&ObjectsWanted::All, &mut |page| {
        let sites = page.objects.iter().filter_map(|object| StoredSite::of(&object.content));
        entries.extend(sites.map(|site| (row(&site), view(&site))));
    })?;
    entries.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(tabled(entries.into_iter()))
}

fn listed(sites: &[StoredSite]) -> Answer {
    tabled(sites.iter().map(|site| (row(site), view(site))))
}

fn tabled(entries: impl Iterator<Item = ([String; 4], Value)>) -> Answer {
    let (rows, views): (Vec<_>, Vec<_>) = entries.unzip();
    Answer::new(table(["NAME", "SOURCE", "EXPIRES", "STATE"], &rows), json!({ "sites": views }))
}

fn show(site: &StoredSite) -> Answer {
    let [name, source, expires, state] = row(site);
    let mut facts =
        vec![("name", name), ("source", source), ("expires", expires), ("state", state)];
    facts.extend(due(site).map(|due| ("next attempt", due)));
    let failure = site.renewal.as_ref().and_then(|renewal| renewal.failure.as_deref());
    facts.extend(failure.map(|failure| ("last failure", printable(failure))));
    let pem: String = site.chain.iter().map(|der| to_pem("CERTIFICATE", der)).collect();
    let text = format!("{}\n{pem}", fields(&facts).trim_end());
    Answer::new(text.trim_end(), view(site)).with("pem", pem.into())
}

fn row(site: &StoredSite) -> [String; 4] {
    let expires = expires(site).unwrap_or_else(|| "-".to_owned());
    [site.name.to_string(), source(site).to_owned(), expires, state(site).to_owned()]
}

/// One site, for programs.
fn view(site: &StoredSite) -> Value {
    json!({
        "name": site.name.as_str(),
        "source": source(site),
        "state": state(site),
        "not_after": expires(site),
        "next_attempt": due(site),
        "failure": site.renewal.as_ref().and_then(|renewal| renewal.failure.as_deref()),
    })
}

fn source(site: &StoredSite) -> &'static str {
    if site.renewal.is_some() { "acme" } else { "file" }
}

fn state(site: &StoredSite) -> &'static str {
    match (&site.renewal, site.not_after()) {
        (_, Some(end)) if end < OffsetDateTime::now_utc() => "expired",
        (Some(Renewal { failure: Some(_), .. }), _) => "failing",
        (_, None) => "pending",
        (Some(Renewal { is_forced: true, .. }), _) => "renewing",
        (_, Some(_)) => "valid",
    }
}

fn expires(site: &StoredSite) -> Option<String> {
    Some(at(site.not_after()?.unix_timestamp().try_into().ok()?))
}

fn due(site: &StoredSite) -> Option<String> {
    site.renewal.as_ref().filter(|renewal| renewal.due > 0).map(|renewal| at(renewal.due))
}

fn at(seconds: u64) -> String {
    timestamp(UnixMillis(seconds.saturating_mul(1000)))
}
