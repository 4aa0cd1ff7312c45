//! Chooses, for each site that names an unusable file, between its previous and its edited version.
//!
//! A site is served whole, with its routes and upstreams: as before, with the last good contents of
//! its files, or as a restart would serve it. Only its previous certificate is ever combined with
//! new settings. [`decide`] makes the choice.

mod decide;
mod deny_files;
mod names;
mod probe;
mod tables;
mod version;

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::PathBuf;

use time::OffsetDateTime;

use super::{Generation, Required, SharedResources, StartError};
use crate::certs::served::SiteCertificates;
use crate::config::{Config, HostPattern, SiteSettings};
use crate::file_loader::{Effect, FileLoader, FileProblem, LoadedFiles, Unusable};
use crate::files::private_files;
use crate::signing::Side;
use decide::{Verdict, decide};
use names::NameChanges;
pub(super) use tables::Included;
pub(super) use version::upstream_owner;
use version::{Catalog, Version};

/// The origin of a reload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Initiative {
    /// An operator says that the files are complete.
    Requested,
    /// A file may be half written.
    Automatic,
}

/// The result of a reload.
pub(crate) struct Reloaded {
    pub(crate) generation: Generation,
    /// The configuration from which it was built, if that differs from the one in the file.
    pub(crate) effective: Option<Config>,
    pub(crate) held: BTreeSet<Held>,
}

/// An edit that is held back.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Held {
    owner: Owner,
    pub(crate) message: String,
    /// The file or directory that it waits for.
    pub(crate) path: Option<PathBuf>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Site(Box<str>),
    /// A table such as `[limits]`.
    Table(&'static str),
}

impl SharedResources {
    /// Builds the generation that follows `previous`, which was built from `running`. Blocks.
    ///
    /// # Errors
    ///
    /// Those of [`Self::generation`], and [`StartError::EmptyInclude`].
    pub(crate) fn reload(
        &self,
        wanted: &Config,
        running: &Config,
        previous: &Generation,
        mut required: Required,
        initiative: Initiative,
    ) -> Result<Reloaded, StartError> {
        let (mut config, mut held) = tables::hold_back(wanted, running)?;
        let pairs = pair(wanted, running);
        if pairs.iter().any(Option::is_some) {
            // That site fails only if it did before, or for a new restriction, which must apply.
            required = Required::Nothing;
        }
        let mut files = FileLoader::new(Some(&previous.files));
        if initiative == Initiative::Automatic {
            let lists = deny_files::expected(wanted, (running, &previous.files), &pairs);
            files = files.expecting(lists);
        }
        let mut generation = self.generation_with(files, &config, Some(previous), required)?;
        let kept =
            kept_sites((wanted, &generation.files), (running, &previous.files), &pairs, &mut held);
        let mut needs_rebuild = !kept.is_empty();
        if !kept.is_empty() {
            // A kept root may contain the password file of a site that is gone.
            config.to_mut().replaced_private_files.extend(private_files(running));
        }
        for (index, (site, pair)) in wanted.sites.iter().zip(&pairs).enumerate() {
            let Some(old) = pair.map(|it| &running.sites[it]) else { continue };
            if !kept.contains_key(&index)
                && let Some(problem) = self.certificate_problem(site, old, &generation, previous)
            {
                let message = format!(
                    "{problem}; the edit of `cert` is held back, and the previous certificate is \
                     served until the proxy restarts"
                );
                let path = site.cert.directory().map(PathBuf::from);
                held.insert(Held { owner: Owner::Site(site.name().into()), message, path });
                let site = &mut config.to_mut().sites[index];
                site.cert = old.cert.clone();
                site.acme = old.acme.clone();
                needs_rebuild = true;
            }
        }
        if needs_rebuild {
            let kept = version::substitute(config.to_mut(), kept, &generation.files);
            let files = FileLoader::new(Some(&previous.files)).keeping(kept, &generation.files);
            generation = self.generation_with(files, &config, Some(previous), required)?;
        }
        generation.report(&held);
        generation.warnings.extend(probe::warnings(&config, running));
        let effective = match config {
            Cow::Owned(config) => Some(config),
            Cow::Borrowed(_) => None,
        };
        Ok(Reloaded { generation, effective, held })
    }

    /// Returns the edits that [`Self::reload`] would hold back, apart from certificates. Blocks.
    ///
    /// # Errors
    ///
    /// [`StartError::EmptyInclude`].
    pub(crate) fn rehearse(
        &self,
        wanted: &Config,
        running: &Config,
        previous: &Generation,
    ) -> Result<Rehearsal, StartError> {
        let (config, mut held) = tables::hold_back(wanted, running)?;
        let files = self.start_errors(&config).loaded;
        let pairs = pair(wanted, running);
        let kept = kept_sites((wanted, &files), (running, &previous.files), &pairs, &mut held);
        let kept = kept.keys().map(|&index| wanted.sites[index].name().to_owned());
        let held = held.into_iter().map(|it| (it.owner.name().to_owned(), it.message));
        Ok(Rehearsal { kept: kept.collect(), held: held.collect() })
    }

    /// Returns why a site's new source of certificates is worse than its `old` one. A site whose
    /// certificates come from files before and after keeps the previous ones itself.
    fn certificate_problem(
        &self,
        site: &SiteSettings,
        old: &SiteSettings,
        new: &Generation,
        previous: &Generation,
    ) -> Option<String> {
        if site.cert == old.cert || !old.has_tls() || site.is_controlled {
            return None;
        }
        let mut problem = None;
        if let Some(directory) = site.cert.directory() {
            problem = probe::problem(directory, probe::require_entries);
        } else if let Some(own) = new.site_certificates.get(site.name())
            && own.in_use().next().is_none()
            && !site.cert.files().is_empty()
            && let Some(refusal) = own.file_problems.first()
        {
            problem = Some(refusal.reason.to_string());
        }
        problem.or_else(|| new.source_problem(site, old, previous, self))
    }
}

/// The prediction of a reload, for `hsm-proxy check`.
#[derive(Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Rehearsal {
    /// The sites that would be served as before.
    pub(crate) kept: HashSet<String>,
    /// The site or table, and the message, of each edit that would wait.
    pub(crate) held: Vec<(String, String)>,
}

impl Held {
    fn for_site(site: &SiteSettings, file: &Unusable) -> Self {
        let Unusable { path, reason, .. } = file;
        let kind = if site.stream.is_some() { "stream" } else { "site" };
        let message = format!(
            "{reason}; the {kind} is served as before; its edits wait for {}, which must be \
             repaired before a restart",
            path.display()
        );
        Self { owner: Owner::Site(site.name().into()), message, path: Some(path.clone()) }
    }
}

impl Owner {
    fn name(&self) -> &str {
        match self {
            Self::Site(name) => name,
            Self::Table(name) => name,
        }
    }
}

impl Generation {
    fn report(&mut self, all: &BTreeSet<Held>) {
        for Held { owner, message, .. } in all {
            let (owners, side) = match owner {
                Owner::Site(_) => (&mut self.site_certificates, Side::Server),
                Owner::Table(_) => (&mut self.client_certs, Side::Client),
            };
            let entry = owners.entry(owner.name().into());
            let problems = &mut entry.or_insert_with(|| SiteCertificates::new(side)).file_problems;
            // It comes first, because `hsm-proxy reload` prints only one error.
            problems.insert(0, FileProblem::error(Effect::Substituted, message));
        }
        if !all.is_empty() {
            self.update_health(&self.known_keys, OffsetDateTime::now_utc());
        }
    }
}

/// Returns the previous versions that are served, by the index of the edited site, and adds their
/// edits to `held`. `files` are those of `wanted` as a restart would load them.
fn kept_sites<'a>(
    (wanted, files): (&Config, &LoadedFiles),
    (running, previous_files): (&'a Config, &LoadedFiles),
    pairs: &[Option<usize>],
    held: &mut BTreeSet<Held>,
) -> HashMap<usize, Version<'a>> {
    let mut kept = HashMap::new();
    let name_changes = LazyCell::new(|| NameChanges::new(running, wanted));
    let new = Catalog::new(wanted);
    let old = Catalog::new(running);
    for (index, (site, pair)) in wanted.sites.iter().zip(pairs).enumerate() {
        let Some(old_index) = *pair else { continue };
        let mut unusable = new.unusable(index, files);
        // A controller may withdraw what it has provided.
        unusable.retain(|it| !wanted.is_in_document(&it.path));
        if unusable.is_empty() {
            continue;
        }
        let previous = old.version(old_index, previous_files);
        let edited = Version { unusable, ..new.version(index, files) };
        if let Verdict::Previous(awaited) = decide(&previous, &edited, &name_changes) {
            held.extend(awaited.into_iter().map(|it| Held::for_site(site, it)));
            kept.insert(index, previous);
        }
    }
    kept
}

/// Returns the running site that each site of `config` continues: the one that has served its
/// clients, or else one that has moved to other listeners.
fn pair(config: &Config, running: &Config) -> Vec<Option<usize>> {
    let mut by_host = HashMap::<_, Vec<_>>::new();
    for (index, site) in running.sites.iter().enumerate() {
        for host in &site.host {
            by_host.entry((host.as_str(), site.stream.is_some())).or_default().push(index);
        }
    }
    let with_host_of = |site: &SiteSettings| -> Vec<usize> {
        let of_host =
            |host: &HostPattern| by_host.get(&(host.as_str(), site.stream.is_some())).cloned();
        site.host.iter().filter_map(of_host).flatten().collect()
    };
    let mut pairs = Vec::new();
    for site in &config.sites {
        let shares_listener = |&index: &usize| {
            let old = &running.sites[index];
            site.listen.is_empty() || site.listen.iter().any(|&it| old.listens_on(it))
        };
        pairs.push(with_host_of(site).into_iter().find(shares_listener));
    }
    let continued: HashSet<_> = pairs.iter().flatten().copied().collect();
    for (pair, site) in pairs.iter_mut().zip(&config.sites) {
        if pair.is_none() {
            *pair = with_host_of(site).into_iter().find(|it| !continued.contains(it));
        }
    }
    pairs
}
