//! The `[control]` table, and the documents in which a controller sends sites and listeners.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::source::Source;
use super::violation::Violation;
use super::{
    CertificateSource, Config, ConfigError, Defaults, Destination, RouteRule, SiteSettings,
    TlsName, UpstreamAddress, UpstreamProtocol, UpstreamSettings, UpstreamUrl, plain,
};

/// Distinguishes the files of a document from local ones.
const FILE_PREFIX: &str = "control:";

/// `[control]`: the controller that provides sites, routes, listeners and upstream addresses.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
#[non_exhaustive]
pub struct ControlSettings {
    /// The controller, like "https://controller:8444". The connection uses `tls-ca`,
    /// `tls-certificate` and `tls-key` of `[hsm]`.
    pub url: UpstreamUrl,
    /// The name expected in the controller's certificate. Defaults to the URL's host.
    pub tls_name: Option<TlsName>,
    /// Directory that stores the last accepted documents for the next start.
    #[serde(default = "default_state_dir")]
    pub state_dir: PathBuf,
    /// The text of the proxy's own file, which each document is combined with.
    #[serde(skip)]
    local_text: Arc<str>,
    /// The document that this configuration includes.
    #[serde(skip)]
    document: Option<Arc<Document>>,
}

fn default_state_dir() -> PathBuf {
    "/var/lib/hsm-proxy/control".into()
}

impl PartialEq for ControlSettings {
    /// Compares only the keys of the table.
    fn eq(&self, other: &Self) -> bool {
        self.url == other.url
            && self.tls_name == other.tls_name
            && self.state_dir == other.state_dir
    }
}

/// A configuration from the controller.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Document {
    pub(crate) version: String,
    /// [`Tables`] in TOML.
    text: String,
    /// Certificate chains in PEM, by name.
    #[serde(default)]
    files: BTreeMap<String, String>,
}

/// The part of a configuration that a controller may set.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Tables {
    proxy: Listeners,
    site: Vec<SiteSettings>,
    route: Vec<RouteRule>,
    upstream: Vec<UpstreamSettings>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
struct Listeners {
    listen: Vec<SocketAddr>,
    plain_listen: Vec<SocketAddr>,
}

impl Document {
    /// Returns the PEM text of a certificate that a site of this document has at `path`.
    pub(crate) fn certificate(&self, path: &Path) -> Option<&str> {
        self.files.get(path.to_str()?.strip_prefix(FILE_PREFIX)?).map(String::as_str)
    }

    /// Parses `source`, which is this document's text, and rejects all access to local files.
    fn parse(&self, source: &Source) -> Result<Config, ConfigError> {
        let Tables { proxy, site, route, upstream } = toml::from_str(&source.text)
            .map_err(|error| source.error(error.span(), error.message().to_owned()))?;
        let mut part =
            Config { sites: site, route_rules: route, upstreams: upstream, ..Config::default() };
        part.proxy.listen = proxy.listen;
        part.proxy.redirect_listen = proxy.plain_listen;
        let refuse = |message| Err(source.error(None, message));
        if let Some(path) = local_path(&part) {
            return refuse(format!("{path:?} is a local path, which a controller can't use"));
        }
        for (name, content) in &self.files {
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
            if name.is_empty() || name.starts_with('.') || !name.bytes().all(is_plain) {
                return refuse(format!("{name:?} is not a plain file name"));
            }
            if content.contains("PRIVATE KEY-----") {
                return refuse(format!("{name} has a private key: send only certificates"));
            }
        }
        for site in &mut part.sites {
            let (CertificateSource::Files(paths) | CertificateSource::Handover(paths)) =
                &mut site.cert
            else {
                continue;
            };
            for path in paths {
                let Some(name) = path.to_str().filter(|name| self.files.contains_key(*name)) else {
                    return refuse(format!("cert {path:?} is not among the document's files"));
                };
                *path = format!("{FILE_PREFIX}{name}").into();
            }
        }
        Ok(part)
    }
}

/// Returns a local file, directory, socket or program that `part` uses, other than a certificate
/// file.
fn local_path(part: &Config) -> Option<&Path> {
    fn socket(url: &UpstreamUrl) -> Option<&Path> {
        match url.address() {
            UpstreamAddress::Unix(path) => Some(path),
            UpstreamAddress::Tcp { .. } => None,
        }
    }
    let destinations = part.destinations().filter_map(|to| match to {
        Destination::Files(root) => Some(root.as_path()),
        Destination::Server(url) => socket(url),
        Destination::Upstream(_) | Destination::Redirect(_) | Destination::Respond(_) => None,
    });
    let servers = part.upstreams.iter().flat_map(|upstream| &upstream.servers).filter_map(socket);
    let sites = part.sites.iter().flat_map(|site| {
        [site.cert.directory(), site.error_pages.as_deref(), site.acme.dns_program.as_deref()]
    });
    let routes = part.route_rules.iter().map(|rule| rule.error_pages.as_deref());
    let files = part.other_files().map(PathBuf::as_path);
    destinations.chain(servers).chain(sites.chain(routes).flatten()).chain(files).next()
}

impl Config {
    /// Combines the proxy's own file with a document. Without `[control]`, returns a copy.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] if the document or the combination is invalid.
    pub(crate) fn with_document(&self, document: &Arc<Document>) -> Result<Self, ConfigError> {
        let Some(control) = &self.control else { return Ok(self.clone()) };
        let text = String::from(&*control.local_text).into();
        Self::from_sources(Source { path: self.file.clone(), text }, Some(document))
    }

    /// Returns the controller's document, if this configuration includes one.
    pub(crate) fn document(&self) -> Option<&Arc<Document>> {
        self.control.as_ref()?.document.as_ref()
    }
}

/// Adds `document` to a configuration with `[control]`, and its text to `sources`.
pub(super) fn merge(
    config: &mut Config,
    sources: &mut Vec<Source>,
    defaults: Option<&Defaults>,
    document: Option<&Arc<Document>>,
) -> Result<(), ConfigError> {
    let Some(control) = &mut config.control else { return Ok(()) };
    control.local_text = sources[0].text.as_str().into();
    control.document = document.cloned();
    if !plain::is_listen_written(&sources[0].text) {
        config.proxy.listen.clear();
    }
    let Some(document) = document else { return Ok(()) };
    let source = Source { path: Some("document".into()), text: document.text.clone().into() };
    let mut part = document.parse(&source)?;
    if let Some(defaults) = defaults {
        defaults.apply(&mut part.sites, &source.text);
    }
    for (own, added) in [
        (&mut config.proxy.listen, &mut part.proxy.listen),
        (&mut config.proxy.redirect_listen, &mut part.proxy.redirect_listen),
    ] {
        added.retain(|address| !own.contains(address));
        own.append(added);
    }
    config.sites.append(&mut part.sites);
    config.route_rules.append(&mut part.route_rules);
    config.upstreams.append(&mut part.upstreams);
    sources.push(source);
    Ok(())
}

pub(super) fn validate(config: &Config) -> Result<(), Violation> {
    let Some(control) = &config.control else { return Ok(()) };
    let hsm = &config.hsm;
    let message = if control.url.protocol() != UpstreamProtocol::Negotiated {
        "control.url must begin with https://"
    } else if hsm.tls_ca.is_none() || hsm.tls_certificate.is_none() || hsm.tls_key.is_none() {
        "control.url needs hsm.tls-ca, hsm.tls-certificate and hsm.tls-key"
    } else if !config.include.is_empty() {
        // Each document would read the files again, possibly while they are being written.
        "control.url can't be combined with `include`: move the included tables to this file"
    } else {
        return Ok(());
    };
    Err(Violation::at_key("control", "url", message))
}
