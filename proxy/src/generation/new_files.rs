//! The rule that a reload is rejected if it gives a running site a file that can't be used.
//!
//! A file that the site has already keeps its last good version, and a new site fails alone.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::{Generation, SharedResources, StartError};
use crate::certs::served::SiteCertificates;
use crate::config::{
    ClientAuth, Config, Destination, Fallback, RouteRule, SiteSettings, UpstreamName,
    UpstreamSettings,
};
use crate::file_loader::Effect;
use crate::files::RequiredRoots;
use crate::observe::access_log;
use crate::observe::traces::Exporter;
use crate::outgoing::trust;
use crate::{acme, file_io, spool};

/// The refusal of a reload.
pub(crate) struct Rejection {
    pub(crate) error: StartError,
    /// The configuration to load instead, if sites get their first protection.
    pub(crate) partial: Option<Config>,
}

/// The use of a file or directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Purpose {
    Login,
    AllowList,
    /// Any other use for which the `FileLoader` reads it.
    Other,
    /// A directory without whose entries the site serves nothing.
    Content,
    /// A certificate of the site with this name.
    Certificate(String),
    /// A TLS file of the upstream with this name.
    Upstream(String),
    /// The same for `forward-auth`.
    AuthService(String),
    AccessLog,
    Buffers,
    Traces,
    AcmeState,
    AcmeCa,
    EabKey,
    DnsProgram,
}

/// The files and directories that a part of a configuration names.
#[derive(Default)]
struct NamedFiles {
    all: BTreeSet<(Purpose, PathBuf)>,
    has_login: bool,
    has_allow_file: bool,
}

type SiteWithRoutes<'a> = (&'a SiteSettings, Vec<Cow<'a, RouteRule>>);
type Upstreams<'a> = HashMap<&'a UpstreamName, &'a UpstreamSettings>;

impl Generation {
    /// Checks the files that `config`, from which this generation was built, adds to `running`.
    /// `previous` was built from `running`. Blocks.
    pub(crate) fn check_new_files(
        &self,
        config: &Config,
        running: &Config,
        previous: &Self,
        resources: &SharedResources,
    ) -> Option<Rejection> {
        let mut checked = HashSet::new();
        let mut first_problem = |new: NamedFiles, old: &NamedFiles| {
            let added = new.all.into_iter().filter(|file| !old.all.contains(file));
            let required = added.filter(|(purpose, _)| match purpose {
                // The first protection fails closed, because the site would otherwise stay open.
                Purpose::Login | Purpose::AuthService(_) => old.has_login,
                Purpose::AllowList => old.has_allow_file,
                _ => true,
            });
            let mut unchecked = required.filter(|file| checked.insert(file.clone()));
            unchecked.find_map(|(purpose, path)| self.file_problem(config, &purpose, &path))
        };
        let mut problem = first_problem(NamedFiles::shared(config), &NamedFiles::shared(running))
            .or_else(|| empty_include(config, running));
        let mut newly_protected = HashMap::new();
        let [upstreams, old_upstreams]: [Upstreams<'_>; 2] =
            [config, running].map(|it| it.upstreams.iter().map(|it| (&it.name, it)).collect());
        let sites: Vec<_> = running.sites_with_routes().collect();
        let by_name: HashMap<_, _> = sites.iter().map(|it| (it.0.name(), it)).collect();
        let by_host: HashMap<_, _> = sites
            .iter()
            .flat_map(|it| it.0.host.iter().map(move |host| ((host, it.0.stream.is_some()), it)))
            .collect();
        for site in config.sites_with_routes() {
            let settings = site.0;
            let name = settings.name();
            let mut hosts = site.0.host.iter().map(|host| (host, site.0.stream.is_some()));
            let old = by_name.get(name).or_else(|| hosts.find_map(|host| by_host.get(&host)));
            let Some(old) = old else { continue };
            let mut new = NamedFiles::from_site(&site, &upstreams);
            // Other sites keep their previous certificates.
            if !old.0.has_tls() || old.0.cert.is_looked_up() {
                new.add(&Purpose::Certificate(name.into()), site.0.cert.files());
            }
            let known = NamedFiles::from_site(old, &old_upstreams);
            if (new.has_login && !known.has_login) || (new.has_allow_file && !known.has_allow_file)
            {
                let is_same_site = name == old.0.name()
                    && site.0.host == old.0.host
                    && site.0.listen == old.0.listen
                    && site.0.has_tls() == old.0.has_tls();
                if !is_same_site || config.control.is_some() {
                    // It can't be applied alone, and matters more than availability.
                    return None;
                }
                newly_protected.insert(name, site);
            }
            problem = problem.or_else(|| {
                let source = || self.source_problem(settings, old.0, previous, resources);
                Some(format!("site {name}: {}", first_problem(new, &known).or_else(source)?))
            });
        }
        let mut reason = problem? + "; the previous configuration stays in use";
        let partial = (!newly_protected.is_empty()).then(|| {
            reason += ", except for sites that get their first login or allow-file";
            with_sites(running, newly_protected, &config.upstreams)
        });
        Some(Rejection { error: StartError::NewFile(reason), partial })
    }

    fn file_problem(&self, config: &Config, purpose: &Purpose, path: &Path) -> Option<String> {
        let probe = |check: fn(&Path) -> io::Result<()>| {
            let error = file_io::call(path, check).err()?;
            Some(format!("{} can't be used: {error}", path.display()))
        };
        let refusal = |owner: &SiteCertificates| {
            let problem = owner.file_problems.iter().find(|it| it.effect != Effect::Substituted)?;
            Some(problem.reason.to_string())
        };
        match purpose {
            Purpose::Login | Purpose::AllowList | Purpose::Other => {
                self.files.unusable(path).map(str::to_owned)
            }
            Purpose::Content => probe(|path| match path.read_dir().map(|mut it| it.next()) {
                Ok(None) => Err(io::Error::other("it is empty")),
                // Serving files needs no permission to list them.
                _ => path.join(".").metadata().map(drop),
            }),
            Purpose::Certificate(site) => refusal(
                self.site_certificates.get(&**site).filter(|it| it.in_use().next().is_none())?,
            ),
            Purpose::Upstream(name) | Purpose::AuthService(name) => {
                refusal(self.client_certs.get(&**name)?)
            }
            Purpose::AccessLog => access_log::write_problem(path),
            Purpose::Buffers => spool::directory_warning(config),
            Purpose::Traces => {
                let traces = config.traces.clone();
                let check = move |_: &Path| Exporter::check(&traces).map_err(io::Error::other);
                let error = file_io::call(path, check).err();
                error.map(|error| format!("[traces] {error}")).or_else(|| probe(require_content))
            }
            Purpose::AcmeState => acme::storage_problem(&config.acme),
            Purpose::AcmeCa => {
                probe(|path| trust::verifier(Some(path)).map(drop).map_err(io::Error::other))
            }
            Purpose::EabKey => probe(acme::check_mac_key),
            Purpose::DnsProgram => {
                probe(|path| match path.to_str().and_then(|it| it.strip_prefix("unix:")) {
                    Some(socket) => Ok(access(socket, Access::WRITE_OK)?),
                    None => require_content(path).and_then(|()| Ok(access(path, Access::EXEC_OK)?)),
                })
            }
        }
    }
}

impl NamedFiles {
    /// Returns the files that all sites share. Those of `[hsm]` and `[control]` need a restart.
    fn shared(config: &Config) -> Self {
        let mut files = Self::default();
        files.add(&Purpose::AccessLog, &config.log.access);
        files.add(
            &Purpose::Buffers,
            config.limits.buffer_dir.iter().filter(|_| config.has_buffering()),
        );
        files.add(&Purpose::Traces, config.traces.ca.iter().chain(&config.traces.headers_file));
        files.add(&Purpose::AcmeState, [&config.acme.state_dir]);
        files.add(&Purpose::AcmeCa, &config.acme.ca);
        files.add(&Purpose::EabKey, &config.acme.eab_key_file);
        files.add(&Purpose::DnsProgram, &config.acme.dns_program);
        files
    }

    fn from_site((site, rules): &SiteWithRoutes<'_>, upstreams: &Upstreams<'_>) -> Self {
        let has_login = site.client_auth == Some(ClientAuth::Require);
        let mut files = Self { has_login, ..Self::default() };
        let purpose = if has_login { Purpose::Login } else { Purpose::Other };
        files.add(&purpose, site.client_ca.iter().chain(&site.client_crl));
        files.add(&Purpose::Other, &site.ocsp);
        files.add(&Purpose::Content, site.cert.directory());
        files.add(&Purpose::Content, RequiredRoots::site_root(site));
        files.add(&Purpose::AcmeCa, &site.acme.ca);
        files.add(&Purpose::EabKey, &site.acme.eab_key_file);
        files.add(&Purpose::DnsProgram, &site.acme.dns_program);
        files.add_http(site, upstreams);
        let inherited = LazyCell::new(|| site.for_routes());
        for rule in rules {
            files.add_http(&rule.apply(&inherited), upstreams);
        }
        files
    }

    /// Adds the files of the settings that a route can have too.
    fn add_http(&mut self, settings: &SiteSettings, upstreams: &Upstreams<'_>) {
        self.has_login |= settings.basic_auth.is_some() || settings.forward_auth.is_some();
        self.has_allow_file |=
            settings.allow_file.is_some() || !settings.more_allow_files.is_empty();
        self.add(&Purpose::Login, &settings.basic_auth);
        self.add(&Purpose::AllowList, settings.allow_file.iter().chain(&settings.more_allow_files));
        self.add(&Purpose::Other, settings.deny_file.iter().chain(&settings.more_deny_files));
        self.add(&Purpose::Other, &settings.error_pages);
        self.add(&Purpose::AccessLog, settings.access_log.path());
        if let Destination::Files(root) = &settings.to {
            self.add(&Purpose::Other, [root]);
        }
        let fallback = settings.fallback.as_ref().and_then(Fallback::upstream);
        let service = settings.forward_auth.as_ref().map(|it| &it.destination);
        for (to, purpose) in [
            (Some(&settings.to), Purpose::Upstream as fn(_) -> _),
            (fallback, Purpose::Upstream),
            (service, Purpose::AuthService),
        ] {
            if let Some(Destination::Upstream(name)) = to
                && let Some(upstream) = upstreams.get(name)
            {
                self.add(
                    &purpose(format!("upstream {}", upstream.label())),
                    upstream.tls_ca.iter().chain(&upstream.client_cert),
                );
            }
        }
    }

    fn add(&mut self, purpose: &Purpose, paths: impl IntoIterator<Item: AsRef<Path>>) {
        self.all.extend(paths.into_iter().map(|path| (purpose.clone(), path.as_ref().to_owned())));
    }
}

/// Returns `running` with some sites replaced, apart from their certificates, and with the
/// `upstreams` that it lacks.
fn with_sites<'a>(
    running: &'a Config,
    mut replacements: HashMap<&str, SiteWithRoutes<'a>>,
    upstreams: &[UpstreamSettings],
) -> Config {
    let mut config = Config {
        sites: Vec::new(),
        routes: Vec::new(),
        route_rules: Vec::new(),
        ..running.clone()
    };
    for (old, rules) in running.sites_with_routes() {
        let (site, rules) = replacements.remove(old.name()).unwrap_or((old, rules));
        config.sites.push(SiteSettings {
            cert: old.cert.clone(),
            acme: old.acme.clone(),
            ..site.clone()
        });
        config.route_rules.extend(rules.into_iter().map(Cow::into_owned));
    }
    let known: HashSet<_> = running.upstreams.iter().map(|it| &it.name).collect();
    config.upstreams.extend(upstreams.iter().filter(|it| !known.contains(&it.name)).cloned());
    config
}

/// Describes a new `include` pattern that loads nothing, while included files were dropped.
fn empty_include(config: &Config, running: &Config) -> Option<String> {
    let main = config.file.as_deref()?;
    let loaded: HashSet<_> = config.included_files.iter().collect();
    let dropped = running.included_files.iter().find(|it| !loaded.contains(it))?.display();
    let added = config.include.iter().filter(|it| !running.include.contains(it));
    let mut matches = added.filter_map(|it| it.files(main).ok());
    matches.any(|files| !files.iter().any(|it| loaded.contains(it))).then(|| {
        format!(
            "include: a new pattern matches no file with content, and {dropped} would be \
             dropped: correct or remove the pattern"
        )
    })
}

fn require_content(path: &Path) -> io::Result<()> {
    let metadata = path.metadata()?;
    if metadata.is_dir() || metadata.len() == 0 {
        return Err(io::Error::other("it is empty, or a directory"));
    }
    Ok(())
}
