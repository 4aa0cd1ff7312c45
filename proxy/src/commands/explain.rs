//! `hsm-proxy explain`: shows what the proxy would do with a request.

mod certificates;
mod report;

use std::collections::HashSet;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use http::header::{HOST, HeaderName, HeaderValue};
use http::{Method, Request, Uri};
use serde::{Deserialize, Serialize};

use super::admin_client;
use super::service::Service;
use crate::access::PasswordFiles;
use crate::certs::chain::Chain;
use crate::certs::health::Problem;
use crate::certs::history::{History, host_entry};
use crate::certs::selection::Certificates;
use crate::config::{
    CertificateSource, Config, ConfigError, HostHeader, ListenerKind, Places, SiteSettings,
};
use crate::file_loader::{Effect, FileLoader, FileProblem};
use crate::files::{ExposedFiles, FileCache};
use crate::finding::Kind;
use crate::generation::HANDSHAKES_FAIL;
use crate::http::headers::{ForgeryFilter, LoadBalancers};
use crate::http::variables::RequestInfo;
use crate::peers::client_identity::ClientIdentity;
use crate::peers::connection::ClientConnection;
use crate::process::reload::{Served, query_proxy, query_served};
use crate::sites::build::SiteBuilder;
use crate::sites::passthrough::Passthroughs;
use crate::sites::policy::TlsPolicy;
use crate::sites::routes::HeldEntries;
use crate::sites::{Site, Sites, Upstream};
use crate::throttle::Zones;
use crate::upstream::{ServerGroup, ServerGroups};
use report::Report;

/// The client without `--client`: an address for documentation (RFC 5737).
const DEFAULT_CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

const SERVED_NOW: &str = "the running proxy gives this answer, from previous versions that it \
                          loses at a restart";

const UNKNOWN_ANSWER: &str = "unknown: the lines above apply after a restart. To ask the running \
                              proxy, give its --config path, and its user with --as";

/// Options of `hsm-proxy explain`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The URL, like https://www.example.org/admin?page=2.
    #[arg(value_parser = url)]
    url: Uri,
    /// The request's method.
    #[arg(long, short = 'X', default_value = "GET")]
    method: Method,
    /// A request header, as "Name: value". May be repeated.
    #[arg(long = "header", short = 'H', value_name = "HEADER", value_parser = header)]
    headers: Vec<(HeaderName, HeaderValue)>,
    /// The address that the request comes from [default: 192.0.2.1].
    #[arg(long, value_name = "ADDRESS")]
    client: Option<IpAddr>,
    /// The address of the listener, as in the configuration [default: the first one for the URL's
    /// scheme that has the URL's port, or else the first one].
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    service: Service,
}

/// Explains requests for the sites of one configuration.
pub struct Explainer {
    config: Config,
    places: Places,
    sites: Sites,
    /// The problems with files that the sites need, each with the name of its site.
    problems: Vec<(String, Arc<str>)>,
    /// The files and settings that the running proxy holds back, each after its owner.
    held: Vec<(String, String)>,
    /// The sites whose handshakes fail, each with the reason.
    without_handshakes: Vec<(String, String)>,
    origin: Origin,
}

/// The source of an [`Explainer`]'s configuration and files.
enum Origin {
    Files,
    RunningProxy,
}

/// A request to explain, as it is sent to the running proxy.
#[derive(Serialize, Deserialize)]
struct Query {
    method: String,
    url: String,
    headers: Vec<(String, Vec<u8>)>,
    client: IpAddr,
    listen: Option<SocketAddr>,
}

#[derive(Debug, thiserror::Error)]
enum UsageError {
    #[error("write a whole URL without a user name, like https://www.example.org/a%20b")]
    Url,
    #[error("write a header as \"Name: value\"")]
    Header,
    #[error("write the host in the URL")]
    Host,
    #[error("--listen {0}: the configuration has no such listener for the URL's scheme")]
    Listener(SocketAddr),
}

/// Prints the explanation. An error is a usage error.
pub(crate) fn run(options: &Options) -> Result<(), Box<dyn std::error::Error>> {
    let mut target = options.service.enter_offline()?;
    let client = options.client.unwrap_or(DEFAULT_CLIENT);
    let headers = options.headers.iter().map(|(name, it)| (name.to_string(), it.as_bytes().into()));
    let query = Query {
        method: options.method.to_string(),
        url: options.url.to_string(),
        headers: headers.collect(),
        client,
        listen: options.listen,
    };
    let mut text = String::new();
    if options.client.is_none() {
        text = report::line("client", format_args!("{client} (change it with --client)"));
    }
    let json = serde_json::to_string(&query)?;
    let mut explainer = match target.read() {
        Ok(loaded) => Explainer::new(loaded, &FileLoader::default()),
        Err(error) => {
            text += &error.ask_proxy(|| query_served(&target.reload_name(), &json))?;
            // There is nowhere to report a failed write.
            let _ = write!(std::io::stdout(), "{text}");
            return Ok(());
        }
    };
    explainer.check_listener(options.listen, &options.url)?;
    let served = query_proxy(&target.reload_name(), &json);
    if let Err(error) = &served {
        let note = "so this explains the file, which may not be in use";
        text += &report::line("note", format_args!("the proxy did not answer ({error}), {note}"));
    }
    if let Ok(Some(served)) = served {
        text += &served;
    } else {
        let mut findings = admin_client::findings(&explainer.config, Kind::StaleFile);
        findings.extend(admin_client::rejection(&explainer.config));
        explainer.held = findings.into_iter().map(|it| (it.subject, it.cause)).collect();
        explainer.without_handshakes = handshake_failures(&explainer.config);
        text += &explainer.explain_on(query.listen, query.request()?, client)?;
    }
    // There is nowhere to report a failed write.
    let _ = write!(std::io::stdout(), "{text}");
    Ok(())
}

/// Answers a [`Query`] in the running proxy. Returns `None` if that holds nothing back, so that the
/// command explains the file, which may be newer. Blocks.
pub(super) fn answer(query: &str, served: Served) -> Option<String> {
    let Served { config, generation, rejection, .. } = served;
    let query: Query = serde_json::from_str(query).ok()?;
    let health = generation.health();
    let stale = health.problems.iter().filter(|it| {
        matches!(it.problem, Problem::Stale { kind: "unreadable", .. })
            || it.problem.kind() == Kind::StaleFile
    });
    let mut held: Vec<_> = stale.map(|it| (it.site.to_string(), it.problem.to_string())).collect();
    held.extend(rejection.map(|it| (it.subject, it.cause)));
    if held.is_empty() {
        return None;
    }
    let files = FileLoader::repeating(&generation.files);
    let explainer = Explainer::new((config, Places::default()), &files);
    let failing = health.problems.iter().filter(|it| {
        matches!(it.problem, Problem::File(FileProblem { effect: Effect::AllRefused, .. }))
    });
    let without_handshakes =
        failing.map(|it| (it.site.to_string(), it.problem.to_string())).collect();
    let explainer =
        Explainer { held, without_handshakes, origin: Origin::RunningProxy, ..explainer };
    let request = query.request().ok()?;
    if let Err(error) = explainer.check_listener(query.listen, request.uri()) {
        return Some(report::line("answer", format_args!("none: {error}")));
    }
    explainer.explain_on(query.listen, request, query.client).ok()
}

/// Returns the sites that would start without a file that their handshakes need. Blocks.
fn handshake_failures(config: &Config) -> Vec<(String, String)> {
    let history = History::read_only(&config.acme.state_dir);
    let files = FileLoader::default();
    let mut failures = Vec::new();
    for site in &config.sites {
        let mut error =
            TlsPolicy::from_settings(config, site, &files).err().map(|it| it.to_string());
        if let CertificateSource::Files(paths) = &site.cert {
            let mut errors: Vec<_> = paths.iter().filter_map(|it| Chain::load(it).err()).collect();
            let has_copy = |host| history.last_served(&host_entry(host, &site.listen)).is_some();
            if errors.len() == paths.len() && !site.host.iter().any(has_copy) {
                error = errors.pop().map(|it| it.to_string()).or(error);
            }
        }
        failures
            .extend(error.map(|it| (site.name().to_owned(), format!("{it}; {HANDSHAKES_FAIL}"))));
    }
    failures
}

impl Query {
    fn request(&self) -> Result<Request<()>, http::Error> {
        let mut request = Request::builder().method(&*self.method).uri(&self.url);
        for (name, value) in &self.headers {
            request = request.header(name, &value[..]);
        }
        request.body(())
    }
}

impl Explainer {
    /// Parses a configuration.
    ///
    /// # Errors
    ///
    /// Those of [`Config::parse`].
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        Config::parse_with_places(text).map(|parsed| Self::new(parsed, &FileLoader::default()))
    }

    /// Builds the sites without certificates and servers.
    fn new((config, places): (Config, Places), files: &FileLoader<'_>) -> Self {
        let password_files = PasswordFiles::default();
        let passwords = &password_files.loader();
        let exposed = &ExposedFiles::new(&config);
        let upstreams = &ServerGroups::default();
        let zones = &Zones::default();
        let mut sites = Sites::new();
        let mut problems = Vec::new();
        for (settings, rules) in config.sites_with_routes().filter(|it| it.0.stream.is_none()) {
            let upstream = Upstream::Http(ServerGroup::empty());
            let mut site = Site::new(settings.host.clone(), Certificates::pending(), upstream);
            let builder = SiteBuilder {
                config: &config,
                rules: &rules,
                upstreams,
                passwords,
                files,
                exposed,
                zones,
                handler: None,
                previous: None,
            };
            let error = builder.build(&mut site, settings).err();
            let reasons = files.take_problems().into_iter().map(|problem| problem.reason);
            let reasons = reasons.chain(error.map(|error| error.to_string().into()));
            problems.extend(reasons.map(|reason| (settings.name().to_owned(), reason)));
            sites.add(site);
        }
        if let Some(host) = &config.tls.default_site {
            sites.set_default(host);
        }
        sites.set_passthroughs(Passthroughs::new(&config.passthroughs));
        sites.assign_listeners(&config, None);
        sites.load_balancers = LoadBalancers::from_settings(&config.proxy);
        Self {
            config,
            places,
            sites,
            problems,
            held: Vec::new(),
            without_handshakes: Vec::new(),
            origin: Origin::Files,
        }
    }

    /// Returns the output of `hsm-proxy explain` for a request with an absolute URI. Blocks.
    pub fn explain(&self, request: Request<()>, client: IpAddr) -> String {
        self.explain_on(None, request, client).unwrap_or_else(|error| error.to_string())
    }

    fn explain_on(
        &self,
        listener: Option<SocketAddr>,
        request: Request<()>,
        peer: IpAddr,
    ) -> std::io::Result<String> {
        let (mut parts, ()) = request.into_parts();
        let url = parts.uri.clone();
        let has_tls = url.scheme_str() != Some("http");
        let port = url.port_u16().unwrap_or(if has_tls { 443 } else { 80 });
        let with_port = || self.listeners(&url).find(|address| address.port() == port);
        let Some(listener) = listener.or_else(with_port).or_else(|| self.listeners(&url).next())
        else {
            return Ok(report::line("answer", "none: no listener has this scheme"));
        };
        let host = url.host().unwrap_or_default().trim_end_matches('.');
        if has_tls && self.sites.on(listener).find_passthrough(host).is_some() {
            return Ok(report::line("answer", "none: the connection is passed through"));
        }
        let site = match has_tls {
            true => self.sites.for_tls_request(listener, Some(host), listener.ip(), host),
            false => self.sites.for_plain_request(listener, host),
        };
        let all = self.config.sites_with_routes().enumerate();
        let mut tables =
            all.filter(|(_, (it, _))| site.is_some_and(|site| site.name() == it.name()));
        let (Some(site), Some((index, (settings, rules)))) = (site, tables.next()) else {
            return Ok(report::line("answer", "none: no [[site]] has this host"));
        };

        let balancers = &self.sites.load_balancers;
        let is_balancer = balancers.contains(peer);
        let client = balancers.client(&parts.headers).filter(|_| is_balancer).unwrap_or(peer);
        let mut connection = ClientConnection::plain(SocketAddr::new(client, 0), listener);
        connection.is_forwarded_https =
            has_tls || (is_balancer && balancers.is_https(&parts.headers));
        let authority = url.authority().map_or("", |authority| authority.as_str());
        parts
            .headers
            .extend(HeaderValue::from_bytes(authority.as_bytes()).ok().map(|value| (HOST, value)));
        let mut info = RequestInfo::new(&connection, authority, site.name());
        info.identity = settings.client_auth.map(|_| ClientIdentity::anonymous());
        let mut head = match ForgeryFilter::new(balancers, peer).apply(Box::new(parts)) {
            Ok(head) => head,
            Err(error) => {
                return Ok(report::line("answer", format!("{}: {error}", error.status())));
            }
        };
        site.prepare(&info, &mut head);

        let mut report = Report::new(site, settings, &rules, &self.places, &info);
        match self.places.site(index) {
            "" => report.add("site", site.name()),
            place => report.add("site", format_args!("{} ({place})", site.name())),
        }
        for (_, reason) in
            self.without_handshakes.iter().filter(|it| has_tls && it.0 == site.name())
        {
            report.add("warning", reason);
            report.set_answer("none: the handshake fails");
        }
        if has_tls {
            for line in certificates::describe(&self.config, settings) {
                report.add("cert", line);
            }
        }
        self.add_problems(&mut report, site);
        let is_plain = !has_tls && site.plain.applies_to(&connection);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let cache = FileCache::default();
        let held = HeldEntries::default();
        Ok(runtime.block_on(async {
            let resolution = site.resolve(&mut head, is_plain, &cache, &held).await;
            report.finish(resolution, is_plain, head, &self.config).await
        }))
    }

    /// Adds the unusable files and the held settings that may affect `site`.
    fn add_problems(&self, report: &mut Report<'_>, site: &Site) {
        // A shared table or an upstream may affect any site.
        let names: HashSet<_> = self.config.sites.iter().map(SiteSettings::name).collect();
        let affects = |owner: &str| owner == site.name() || !names.contains(owner);
        let held: Vec<_> = self.held.iter().filter(|it| affects(&it.0)).map(|it| &it.1).collect();
        let own = self.problems.iter().filter(|(name, _)| name == site.name());
        let shared = self.config.forwarded_files.iter().filter_map(|it| it.problem.as_deref());
        for problem in own.map(|it| &*it.1).chain(shared) {
            if !held.iter().any(|cause| cause.contains(problem)) {
                report.add("warning", problem);
            }
        }
        for cause in &held {
            report.add("held", cause);
        }
        if !held.is_empty() {
            match self.origin {
                Origin::RunningProxy => report.add("note", SERVED_NOW),
                Origin::Files => report.set_answer(UNKNOWN_ANSWER),
            }
        }
    }

    /// Checks the address of `--listen`.
    fn check_listener(&self, listen: Option<SocketAddr>, url: &Uri) -> Result<(), UsageError> {
        match listen {
            Some(address) if !self.listeners(url).any(|other| other == address) => {
                Err(UsageError::Listener(address))
            }
            _ => Ok(()),
        }
    }

    /// Returns the listeners for the scheme of a URL.
    fn listeners(&self, url: &Uri) -> impl Iterator<Item = SocketAddr> {
        let is_plain = url.scheme_str() == Some("http");
        let all = self.config.proxy.listeners();
        all.filter(move |&(_, kind)| (kind == ListenerKind::Redirect) == is_plain).map(|it| it.0)
    }
}

fn url(text: &str) -> Result<Uri, UsageError> {
    let is_valid = |url: &Uri| {
        let authority = url.authority().and_then(|it| HostHeader::parse(it.as_str()));
        matches!(url.scheme_str(), Some("http" | "https")) && authority.is_some()
    };
    text.parse().ok().filter(is_valid).ok_or(UsageError::Url)
}

fn header(text: &str) -> Result<(HeaderName, HeaderValue), UsageError> {
    let (name, value) = text.split_once(':').ok_or(UsageError::Header)?;
    let value = HeaderValue::from_bytes(value.trim().as_bytes());
    let header: (HeaderName, _) = name.parse().ok().zip(value.ok()).ok_or(UsageError::Header)?;
    if header.0 == HOST { Err(UsageError::Host) } else { Ok(header) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::DEFAULT_CONFIG;

    #[test]
    fn the_example_in_the_manual_is_what_the_command_prints() {
        let page = include_str!("../../../docs/routes.md");
        let block = |start| page.split(start).nth(1).unwrap().split("```").next().unwrap();
        let (command, expected) = block("```console\n").split_once('\n').unwrap();
        let [.., url, "--client", client] = command.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{command}")
        };
        let explainer = Explainer::parse(block("```toml\n")).unwrap();
        let text = explainer.explain(Request::get(url).body(()).unwrap(), client.parse().unwrap());
        assert_eq!(text.replace("configuration", DEFAULT_CONFIG), expected);
    }

    #[test]
    fn an_ambiguous_path_is_shown_with_its_readings() {
        let explainer = Explainer::parse(
            "[[site]]\nhost = 'a'\ncert = '/c'\nto = 'http://b'\n\
             [[route]]\nsite = 'a'\npath = '/admin'\nallow = ['10.0.0.0/8']\nto = 'http://c'",
        )
        .unwrap();
        for path in ["/Admin/Users", "/admin;a=b", "/a/..%2fadmin"] {
            let request = Request::get(format!("https://a{path}")).body(()).unwrap();
            let text = explainer.explain(request, [10, 0, 0, 1].into());
            for expected in ["reading: the site", "reading: route /admin", "\nwhy ", "answer  400"]
            {
                assert!(text.contains(expected), "{expected}: {text}");
            }
        }
    }

    #[test]
    fn arguments_that_would_be_ignored_are_rejected() {
        assert!(url("https://[::1]:8443/a?b").is_ok() && header("X-A: 1").is_ok());
        for text in ["a.example/", "ftp://a/", "https://u:p@a/", "https://a:99999/"] {
            assert!(url(text).is_err(), "{text}");
        }
        assert!(header("Host: b").is_err() && header("X-A").is_err());
    }

    #[test]
    fn the_listener_and_the_load_balancer_decide_on_site_and_client() {
        let explainer = Explainer::parse(
            "[proxy]\nlisten = ['[::]:443', '[::]:8443']\nplain-listen = ['[::]:80']\n\
             accept-forwarded-from = ['192.0.2.1']\n\
             [[site]]\nhost = 'a'\nlisten = ['[::]:8443']\ncert = '/c'\nto = 'respond:201'\n\
             [[site]]\nhost = 'a'\nlisten = ['[::]:443', '[::]:80']\ncert = '/c'\n\
             to = 'respond:202'\nallow = ['10.0.0.0/8']",
        )
        .unwrap();
        for (url, peer, expected) in [
            ("https://a:8443/", "192.0.2.2", "answer  201 "),
            ("https://a/", "192.0.2.2", "answer  403 "),
            ("https://a/", "192.0.2.1", "answer  202 "),
            ("http://a/", "192.0.2.1", "answer  301 "),
            ("https://b/", "192.0.2.1", "answer  none: no [[site]]"),
        ] {
            let request = Request::get(url).header("x-forwarded-for", "10.0.0.1").body(());
            let text = explainer.explain(request.unwrap(), peer.parse().unwrap());
            assert!(text.contains(expected), "{url} from {peer}: {text}");
        }
    }

    #[test]
    fn a_rate_limit_counts_neither_an_empty_key_nor_an_exempt_client() {
        let explainer = Explainer::parse(
            "[[site]]\nhost = 'a'\ncert = '/c'\nto = 'respond:200'\n\
             rate-limits = [{ rate = '1/h', key = '$arg_user', exempt = ['192.0.2.2'] }]",
        )
        .unwrap();
        for (url, peer, expected) in [
            ("https://a/?user=b", "192.0.2.1", ": counted"),
            ("https://a/?user=b", "192.0.2.2", ": not counted"),
            ("https://a/", "192.0.2.1", ": not counted"),
        ] {
            let request = Request::get(url).body(()).unwrap();
            let text = explainer.explain(request, peer.parse().unwrap());
            assert!(text.contains(expected), "{url} from {peer}: {text}");
        }
    }
}
