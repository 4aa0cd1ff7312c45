//! The certificate and key files of servers, and the commands that install them.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use keycore_files::{Kind, MAX_CERTIFICATE_FILE, PemBlock, shell_path, shell_quote};

use super::Parsers;
use super::action::Keys;
use super::budget::Budget;
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::syntax::Directive;
use crate::config::{AcmeSettings, AcmeUrl, HostPattern};

/// The directory of certbot's files, which only root can enter.
const CERTBOT_DIRECTORY: &str = "/etc/letsencrypt";

/// The commands that create the default `acme.state-dir` before the proxy's first start.
const PREPARE_STATE_DIR: [&str; 2] = [
    "install -d -o hsm-proxy -g hsm-proxy -m 0750 /var/lib/hsm-proxy",
    "runuser -u hsm-proxy -- mkdir -p /var/lib/hsm-proxy/acme",
];

/// The DER form of the OID of the TLS feature extension, known as Must-Staple (RFC 7633).
const MUST_STAPLE: [u8; 10] = [0x06, 0x08, 0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x01, 0x18];

/// The client that is to renew certbot's certificates.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Renewal {
    Certbot,
    Acme,
}

/// A certificate file of a site, and its key unless that is not in a file.
#[derive(Clone)]
pub(super) struct KeyFile {
    pub(super) certificate: PathBuf,
    pub(super) key: Option<PathBuf>,
    /// A label for the key that no other has.
    label: String,
    /// The file that the proxy reads instead of `certificate`, which it can't use.
    pub(super) copy: Option<PathBuf>,
    /// The hosts of the first site that is served with it only until its first order.
    pub(super) interim_for: Option<Vec<String>>,
}

/// Reads each certificate once, and collects those that sites use.
pub(super) struct Certificates<'a> {
    directory: &'a Path,
    budget: &'a Budget,
    parsers: Parsers,
    renewal: Renewal,
    interim_paths: RefCell<HashSet<PathBuf>>,
    contents: RefCell<HashMap<PathBuf, Option<Rc<Content>>>>,
    used: RefCell<Vec<KeyFile>>,
    used_paths: RefCell<HashSet<PathBuf>>,
    labels: RefCell<HashMap<String, usize>>,
}

/// The files of one `ssl_certificate`.
pub(super) struct Source<'a> {
    directive: &'a Directive,
    certificate: PathBuf,
    key: Option<PathBuf>,
}

struct Content {
    names: Vec<String>,
    has_key: bool,
    must_staple: bool,
}

impl<'a> Certificates<'a> {
    pub(super) fn new(
        directory: &'a Path,
        budget: &'a Budget,
        parsers: Parsers,
        renewal: Renewal,
    ) -> Self {
        Self {
            directory,
            budget,
            parsers,
            renewal,
            interim_paths: RefCell::default(),
            contents: RefCell::default(),
            used: RefCell::default(),
            used_paths: RefCell::default(),
            labels: RefCell::default(),
        }
    }

    /// Returns the distinct certificates of `server`, which has this scope. There is at least one.
    pub(super) fn sources<'b>(
        &self,
        server: &Directive,
        scope: &Scope<'b>,
    ) -> Result<Vec<Source<'b>>, Note> {
        let keys = scope.all("ssl_certificate_key");
        let path = |directive: &Directive| {
            let name = directive.value();
            let is_file = !name.contains('$')
                && !["data:", "engine:", "store:"].iter().any(|kind| name.starts_with(kind));
            is_file.then(|| self.directory.join(name))
        };
        let mut sources = Vec::new();
        let mut seen = HashSet::new();
        for (index, &directive) in scope.all("ssl_certificate").iter().enumerate() {
            let reason = "the server is left out: its certificate must be a fixed file";
            let certificate = path(directive).ok_or_else(|| Note::refused(directive, reason))?;
            if seen.insert(certificate.clone()) {
                let key = keys.get(index).and_then(|key| path(key));
                sources.push(Source { directive, certificate, key });
            }
        }
        if sources.is_empty() {
            return Err(Note::refused(server, "it is left out: it has no ssl_certificate"));
        }
        Ok(sources)
    }

    /// Returns the hosts in the first certificate, or `None` if it can't be read.
    pub(super) fn names(&self, sources: &[Source<'_>]) -> Option<Vec<String>> {
        let content = self.read(&sources.first()?.certificate)?;
        self.budget.step(8 * content.names.len()).then(|| content.names.clone())
    }

    /// Records that the site `host` uses these certificates. Returns the value of its `cert`.
    pub(super) fn use_for(
        &self,
        host: &str,
        sources: &[Source<'_>],
        scope: &Scope<'_>,
        notes: &Notes,
    ) -> Vec<String> {
        for Source { directive, certificate, key } in sources {
            let content = self.read(certificate);
            let has_key =
                content.as_ref().map_or(key.as_ref() == Some(certificate), |it| it.has_key);
            if has_key {
                notes.changed(directive, "it holds the key: the proxy needs a copy without it");
            }
            if content.is_some_and(|it| it.must_staple) && scope.get("ssl_stapling_file").is_none()
            {
                notes.needed(directive, "it requires OCSP stapling; see `ocsp` in docs/tls.md");
            }
            if !self.used_paths.borrow_mut().insert(certificate.clone()) {
                continue;
            }
            let lineage = lineage(certificate);
            let name = lineage.map_or_else(|| host.replace('*', "_"), str::to_owned);
            let label = self.unique_label(name);
            let copy = format!("/etc/hsm-proxy/{label}.pem");
            let copy = (has_key || lineage.is_some()).then(|| copy.into());
            self.budget.output(1024 + 8 * certificate.as_os_str().len());
            let files = KeyFile {
                certificate: certificate.clone(),
                key: key.clone(),
                label,
                copy,
                interim_for: None,
            };
            self.used.borrow_mut().push(files);
        }
        sources.iter().map(|source| source.certificate.display().to_string()).collect()
    }

    fn unique_label(&self, name: String) -> String {
        let mut labels = self.labels.borrow_mut();
        let count = *labels.entry(name.clone()).and_modify(|count| *count += 1).or_insert(1);
        if count == 1 { name } else { format!("{name}-{count}") }
    }

    /// If the proxy is to order the certificate for `hosts` in certbot's place, records the current
    /// one, and returns the site's keys.
    pub(super) fn use_as_interim(
        &self,
        hosts: &[String],
        sources: &[Source<'_>],
        notes: &Notes,
    ) -> Option<Keys> {
        let source = sources.first().filter(|_| self.renewal == Renewal::Acme)?;
        let Source { directive, certificate, key } = source;
        let name = lineage(certificate)?;
        let names = self.names(sources);
        let is_certified = |host: &String| names.as_ref().is_none_or(|names| names.contains(host));
        let plugin = source.certbot_setting("authenticator", notes).unwrap_or_default();
        let obstacle = if sources.len() > 1 {
            Some("the server has several certificates")
        } else if hosts.iter().any(|host| host.starts_with('*'))
            || plugin.contains("dns")
            || plugin == "manual"
        {
            Some("it needs a DNS challenge")
        } else if hosts.len() > hsm_certs::ServerNames::MAX || !hosts.iter().all(is_certified) {
            Some("the certificate does not list all of the server's names")
        } else {
            None
        };
        if let Some(reason) = obstacle {
            notes.changed(directive, format!("it stays with certbot: {reason}; see docs/acme.md"));
            return None;
        }
        if let Some(other) = names.iter().flatten().find(|name| !hosts.contains(name)) {
            let reason =
                format!("{other} is renewed only if it has a site: keep certbot otherwise");
            notes.changed(directive, reason);
        }
        let defaults = AcmeSettings::default();
        let mut keys = Keys::default();
        keys.set("cert", "acme");
        let server =
            source.certbot_setting("server", notes).and_then(|it| it.parse::<AcmeUrl>().ok());
        // certbot replaces the retired first version of Let's Encrypt's API too.
        let server = server.filter(|it| it.host() != "acme-v01.api.letsencrypt.org");
        if let Some(server) = server.filter(|it| *it != defaults.directory) {
            notes.changed(directive, "its CA may need acme.ca or acme.eab-kid; see docs/acme.md");
            keys.set("acme.directory", server.to_string());
        }
        if self.interim_paths.borrow_mut().insert(certificate.clone()) {
            let label = self.unique_label(name.to_owned());
            self.budget.output(1024 + 8 * certificate.as_os_str().len() + 256 * hosts.len());
            self.used.borrow_mut().push(KeyFile {
                certificate: certificate.clone(),
                key: key.clone(),
                copy: Some(defaults.state_dir.join(format!("kept+{label}.pem"))),
                label,
                interim_for: Some(hosts.to_vec()),
            });
        }
        Some(keys)
    }

    pub(super) fn take_used(&self) -> Vec<KeyFile> {
        self.used.take()
    }

    fn read(&self, path: &Path) -> Option<Rc<Content>> {
        let read = || {
            let pem = read_regular(path, MAX_CERTIFICATE_FILE, self.budget)?;
            let blocks = keycore_files::pem_blocks(&pem).ok()?;
            let leaf = blocks.iter().find(|block| block.kind() == Kind::Certificate)?.der().ok()?;
            let names = (self.parsers.certificate_names)(&leaf, path)?;
            let hosts = names.iter().filter_map(|name| name.parse::<HostPattern>().ok());
            self.budget.output(4 * leaf.len());
            Some(Rc::new(Content {
                names: hosts.filter(|host| !host.is_any()).map(|host| host.to_string()).collect(),
                has_key: blocks.iter().map(PemBlock::kind).any(|kind| kind == Kind::PrivateKey),
                must_staple: leaf.windows(MUST_STAPLE.len()).any(|bytes| bytes == MUST_STAPLE),
            }))
        };
        self.contents.borrow_mut().entry(path.to_owned()).or_insert_with(read).clone()
    }
}

impl Source<'_> {
    /// Returns a value from certbot's renewal configuration for the certificate.
    fn certbot_setting(&self, key: &str, notes: &Notes) -> Option<String> {
        let name = lineage(&self.certificate)?;
        let path = Path::new(CERTBOT_DIRECTORY).join(format!("renewal/{name}.conf"));
        let settings = read_regular(&path, keycore_files::MAX_STATE_FILE, &notes.budget)?;
        let settings = String::from_utf8_lossy(&settings);
        let mut keys = settings.lines().filter_map(|line| line.split_once('='));
        keys.find(|(it, _)| it.trim() == key).map(|it| it.1.trim().to_owned())
    }

    /// Reports if certbot can't renew the certificate once the proxy has port 80. Without certbot's
    /// own settings, a site that has its TLS options but no webroot is taken for its plugin's.
    pub(super) fn check_renewal(&self, scope: &Scope<'_>, has_webroot: bool, notes: &Notes) {
        const ADVICE: &str = "fails once the proxy has port 80: use `cert = \"acme\"` \
                              (see --acme), or \
                              `certbot --webroot` with a route for /.well-known/acme-challenge/";
        if let Some(plugin) = self.certbot_setting("authenticator", notes) {
            if matches!(&*plugin, "nginx" | "standalone") {
                notes.needed(self.directive, format!("renewal by `certbot --{plugin}` {ADVICE}"));
            }
        } else if !has_webroot
            && scope.block().iter().any(|it| it.position.file.ends_with("options-ssl-nginx.conf"))
        {
            notes.changed(self.directive, format!("renewal by `certbot --nginx` {ADVICE}"));
        }
    }
}

impl KeyFile {
    /// Returns the shell commands for root that import the key and copy the certificates.
    pub(super) fn commands(&self) -> impl Iterator<Item = String> {
        let import = self.key.as_deref().map(|key| {
            format!(
                "hsm --user web key import --usage tls-server --label {} --file - < {}",
                shell_quote(&self.label),
                shell_path(key)
            )
        });
        // The state directory belongs to the proxy's user, who can't open root's pipe by its name.
        let (prepare, install) = match self.interim_for {
            Some(_) => (&PREPARE_STATE_DIR[..], "runuser -u hsm-proxy -- tee >/dev/null"),
            None => (&[][..], "install -m 0644 /dev/stdin"),
        };
        let copy = self.copy.as_deref().map(|copy| {
            format!(
                "sed -n '/BEGIN CERTIFICATE/,/END CERTIFICATE/p' {} | {install} {}",
                shell_path(&self.certificate),
                shell_path(copy)
            )
        });
        import.into_iter().chain(prepare.iter().map(ToString::to_string)).chain(copy)
    }

    pub(super) fn lineage(&self) -> Option<&str> {
        lineage(&self.certificate)
    }
}

/// Returns certbot's name for a certificate that it manages.
fn lineage(certificate: &Path) -> Option<&str> {
    let rest = certificate.strip_prefix(CERTBOT_DIRECTORY).ok()?.strip_prefix("live").ok()?;
    rest.parent()?.file_name()?.to_str()
}

/// Reads a file that the configuration names, unless it is a pipe or a device, which may block.
pub(super) fn read_regular(
    path: &Path,
    limit: usize,
    budget: &Budget,
) -> Option<zeroize::Zeroizing<Vec<u8>>> {
    let bytes =
        (budget.step(200) && path.is_file()).then(|| keycore_files::read_secret(path, limit));
    bytes?.ok().filter(|bytes| budget.step(bytes.len()))
}
