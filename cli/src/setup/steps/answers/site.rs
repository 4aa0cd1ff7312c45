//! Parses and validates the answers of a machine with a proxy.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use hsm_certs::{DnsName, ServerNames};
use keycore_wire::UserName;
use serde::Deserialize;
use toml::{Table, Value};

use super::nginx::Import;
use crate::error::CliError;
use crate::setup::host::files;
use crate::setup::steps::engines::backups::BackupRecipient;
use crate::setup::steps::proxy_config::Hosts;

/// The file in which interactive answers are saved for the next run.
pub(crate) const SAVED_ANSWERS: &str = "/etc/hsm-proxy/setup.toml";

pub(crate) const DEFAULT_ADMIN: &str = "admin";

/// The crypto user that owns the key of the private CA.
pub(crate) const CA_USER: &str = keycore_wire::SITE_CA_USER;

pub(crate) const NO_WILDCARDS: &str = "wildcard certificates need DNS validation, which hsm setup \
                                       does not configure: add that site later, as in docs/acme.md";

pub(crate) const NO_IMPORT_INTO_DEVICE: &str = "a key from a file can't be imported into a device: \
                                                choose acme or own-ca, which generate a key in it";

const NO_TERMS: &str = "ACME requires terms-agreed = true in [acme]";

/// The certificate of the private CA.
pub(crate) const CA_FILE: &str = "/etc/hsm-proxy/ca.pem";

/// Validated answers.
pub(crate) struct Answers {
    /// The file that they were read from.
    pub(crate) path: PathBuf,
    /// Never empty. With an import, the names of its first site.
    pub(crate) hosts: Vec<DnsName>,
    /// The upstream, which the proxy validates. Empty with an import.
    pub(crate) to: String,
    pub(crate) source: Source,
    /// The server that keeps the public ports, while the proxy only orders its certificate.
    pub(crate) web_server: Option<ServerKind>,
    pub(crate) admin: UserName,
    pub(crate) admin_password_file: Option<PathBuf>,
    pub(crate) listen: Option<Vec<SocketAddr>>,
    /// If `None`, setup uses port 80 where it is free.
    pub(crate) redirect_listen: Option<Vec<SocketAddr>>,
    pub(crate) admin_listen: Option<SocketAddr>,
    pub(crate) unseal: Option<UnsealAnswer>,
    pub(crate) backup_recipient: Option<BackupRecipient>,
}

/// The answer `unseal`, which applies only to new engines.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum UnsealAnswer {
    Tpm,
}

/// The answer `web-server`.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ServerKind {
    Nginx,
    Apache2,
    Haproxy,
}

/// Where the site's certificate comes from.
pub(crate) enum Source {
    /// ACME, with the content of the proxy's `[acme]` table.
    Acme(Table),
    OwnCa {
        password_file: Option<PathBuf>,
    },
    Files {
        certificate: PathBuf,
        key: Option<PathBuf>,
    },
    /// The files of nginx, whose sites replace `host` and `to`.
    Nginx(Box<Import>),
}

/// An existing certificate, whose key is imported and whose chain is copied.
pub(crate) struct CertificateFiles<'a> {
    pub(crate) certificate: &'a Path,
    /// `None` if the engines must already have the key.
    pub(crate) key: Option<&'a Path>,
    /// The names that it must be valid for. Never empty.
    pub(crate) hosts: &'a [DnsName],
    pub(crate) copy: PathBuf,
    /// Whether the copy is in `acme.state-dir`, and is served only until the first order.
    pub(crate) is_interim: bool,
}

impl Answers {
    /// Reads an answers file. The executable `proxy` translates its `nginx` file.
    pub(crate) fn read(path: &Path, proxy: &Path) -> Result<Self, CliError> {
        let invalid = |problem: &str| CliError::Content {
            path: path.to_owned(),
            problem: problem.to_owned(),
            advice: Some(advice(path)),
        };
        let mut parsed: AnswersFile = files::read_toml(path).map_err(|error| match error {
            CliError::Content { problem, .. } => invalid(&problem),
            other => other,
        })?;
        let absolute = std::path::absolute(path)
            .map_err(|source| CliError::Read { path: path.to_owned(), source })?;
        let resolve = |file: PathBuf| absolute.with_file_name(file);

        if parsed.listen.as_ref().is_some_and(|listen| {
            listen.is_empty() || listen.iter().any(|address| address.port() == 0)
        }) {
            return Err(invalid("`listen` needs an address, and port 0 is not allowed"));
        }
        let admin = parsed.admin.as_deref().unwrap_or(DEFAULT_ADMIN).parse::<UserName>();
        let admin = admin.map_err(|error| invalid(&format!("`admin`: {error}")))?;
        if let Some(key) = parsed.conflicting_key() {
            let other = if parsed.nginx.is_some() { "`nginx`" } else { "this `certificate`" };
            return Err(invalid(&format!("`{key}` can't be combined with {other}")));
        }
        if parsed.web_server.is_some() {
            let loopback = |port: u16| vec![SocketAddr::from((Ipv4Addr::LOCALHOST, port))];
            parsed.listen.get_or_insert_with(|| loopback(8443));
            parsed.redirect_listen.get_or_insert_with(|| loopback(8080));
            let acme = parsed.acme.get_or_insert_default();
            if acme.contains_key("state-dir") {
                return Err(invalid("`state-dir` can't be combined with `web-server`"));
            }
            acme.entry("challenge").or_insert("http-01".into());
            acme.entry("renew-key").or_insert(false.into());
        }
        let terms = parsed.acme.as_ref().and_then(|acme| acme.get("terms-agreed"));
        let lacks_terms =
            parsed.certificate == Some(SourceName::Acme) && terms != Some(&Value::Boolean(true));
        let answers = |hosts, to, source| Self {
            path: path.to_owned(),
            hosts,
            to,
            source,
            web_server: parsed.web_server,
            admin,
            admin_password_file: parsed.admin_password_file.map(resolve),
            listen: parsed.listen,
            redirect_listen: parsed.redirect_listen,
            admin_listen: parsed.admin_listen,
            unseal: parsed.unseal,
            backup_recipient: parsed.backup_recipient,
        };
        if let Some(file) = parsed.nginx {
            if lacks_terms {
                return Err(invalid(NO_TERMS));
            }
            let import = Import::run(proxy, &resolve(file), parsed.acme)?;
            let hosts = import.hosts.clone();
            return Ok(answers(hosts, String::new(), Source::Nginx(Box::new(import))));
        }

        let missing = |key: &str| invalid(&format!("missing field `{key}`"));
        let names = parsed.host.ok_or_else(|| missing("host"))?;
        let to = parsed.to.ok_or_else(|| missing("to"))?;
        let hosts = names.names().iter().map(|name| name.parse::<DnsName>());
        let hosts = hosts.collect::<Result<Vec<_>, _>>();
        let hosts = hosts.map_err(|error| invalid(&format!("`host`: {error}")))?;
        if !(1..=ServerNames::MAX).contains(&hosts.len()) {
            return Err(invalid(&format!("`host` must have 1 to {} names", ServerNames::MAX)));
        }
        let source = match parsed.certificate.ok_or_else(|| missing("certificate"))? {
            SourceName::Acme => {
                let acme = parsed.acme.unwrap_or_default();
                if hosts.iter().any(is_wildcard) {
                    return Err(invalid(NO_WILDCARDS));
                }
                if lacks_terms {
                    return Err(invalid(NO_TERMS));
                }
                Source::Acme(acme)
            }
            SourceName::OwnCa => {
                Source::OwnCa { password_file: parsed.ca_password_file.map(resolve) }
            }
            SourceName::Files => {
                let certificate = parsed.certificate_file;
                let certificate =
                    certificate.ok_or_else(|| invalid("\"files\" needs `certificate-file`"))?;
                Source::Files {
                    certificate: resolve(certificate),
                    key: parsed.key_file.map(resolve),
                }
            }
        };
        Ok(answers(hosts, to, source))
    }

    /// Returns advice on how to correct a wrong answer.
    pub(crate) fn advice(&self) -> String {
        advice(&self.path)
    }

    /// Returns the path of the site's certificate, unless it comes from ACME.
    pub(crate) fn certificate_path(&self) -> PathBuf {
        certificate_path(&site_name(&self.hosts))
    }

    /// Returns the existing certificates that the answers name.
    pub(crate) fn certificate_files(&self) -> Vec<CertificateFiles<'_>> {
        match &self.source {
            Source::Acme(_) | Source::OwnCa { .. } => Vec::new(),
            Source::Files { certificate, key } => {
                let copy = self.certificate_path();
                vec![CertificateFiles {
                    certificate,
                    key: key.as_deref(),
                    hosts: &self.hosts,
                    copy,
                    is_interim: false,
                }]
            }
            Source::Nginx(import) => {
                let mut all: Vec<CertificateFiles<'_>> = Vec::new();
                for (files, hosts) in &import.certificates {
                    // A site may have a certificate for each key type.
                    let name = match all.iter().filter(|other| other.hosts[0] == hosts[0]).count() {
                        0 => site_name(hosts),
                        earlier => format!("{}+{}", site_name(hosts), earlier + 1),
                    };
                    let certificate = &files.certificate;
                    let key = Some(files.key.as_deref().unwrap_or(certificate));
                    let is_interim = files.interim_for.is_some();
                    let mut copy = certificate_path(&name);
                    if is_interim {
                        let own = import.acme.as_ref().and_then(|it| it.get("state-dir")?.as_str());
                        let directory = Path::new(own.unwrap_or("/var/lib/hsm-proxy/acme"));
                        if files::exists(&directory.join(format!("{name}.pem"))) {
                            continue;
                        }
                        copy = directory.join(format!("kept+{name}.pem"));
                    }
                    all.push(CertificateFiles { certificate, key, hosts, copy, is_interim });
                }
                all
            }
        }
    }
}

/// Returns the name for a site's file and key: its first host, with `_` for a wildcard.
pub(crate) fn site_name(hosts: &[DnsName]) -> String {
    hosts[0].as_str().replace('*', "_")
}

fn certificate_path(name: &str) -> PathBuf {
    let path = PathBuf::from(format!("/etc/hsm-proxy/{name}.pem"));
    // No DNS name contains `+`, so this is not the file of another site.
    if path == Path::new(CA_FILE) { path.with_file_name("ca+site.pem") } else { path }
}

fn advice(path: &Path) -> String {
    let alternative =
        if path == Path::new(SAVED_ANSWERS) { " or remove it to be asked again" } else { "" };
    format!("fix {} (see docs/setup.md){alternative}, and rerun hsm setup", path.display())
}

pub(crate) fn is_wildcard(host: &DnsName) -> bool {
    host.as_str().starts_with('*')
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct AnswersFile {
    host: Option<Hosts>,
    to: Option<String>,
    #[serde(alias = "cert")]
    certificate: Option<SourceName>,
    nginx: Option<PathBuf>,
    web_server: Option<ServerKind>,
    admin: Option<String>,
    admin_password_file: Option<PathBuf>,
    ca_password_file: Option<PathBuf>,
    certificate_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    listen: Option<Vec<SocketAddr>>,
    redirect_listen: Option<Vec<SocketAddr>>,
    admin_listen: Option<SocketAddr>,
    unseal: Option<UnsealAnswer>,
    backup_recipient: Option<BackupRecipient>,
    acme: Option<Table>,
}

impl AnswersFile {
    fn conflicting_key(&self) -> Option<&'static str> {
        let keys = [
            ("acme", self.acme.is_some(), SourceName::Acme),
            ("web-server", self.web_server.is_some(), SourceName::Acme),
            ("ca-password-file", self.ca_password_file.is_some(), SourceName::OwnCa),
            ("certificate-file", self.certificate_file.is_some(), SourceName::Files),
            ("key-file", self.key_file.is_some(), SourceName::Files),
        ];
        let site_keys = [
            ("host", self.host.is_some()),
            ("to", self.to.is_some()),
            ("web-server", self.web_server.is_some()),
            ("certificate", self.certificate.is_some_and(|it| it != SourceName::Acme)),
        ];
        let is_import = self.nginx.is_some();
        let conflicts = |source| self.certificate.map_or(is_import, |chosen| chosen != source);
        let keys = keys.map(|(key, is_set, source)| (key, is_set && conflicts(source)));
        let site_keys = site_keys.map(|(key, is_set)| (key, is_set && is_import));
        site_keys.into_iter().chain(keys).find_map(|(key, conflicts)| conflicts.then_some(key))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum SourceName {
    Acme,
    OwnCa,
    Files,
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "host = '*.Example.org'\nto = 'unix:/a'\ncertificate = 'own-ca'\n";

    fn read(content: impl AsRef<[u8]>) -> Result<Answers, CliError> {
        let file = tempfile::NamedTempFile::new_in("/tmp").unwrap();
        std::fs::write(&file, content).unwrap();
        Answers::read(file.path(), Path::new("/nonexistent"))
    }

    #[test]
    fn utf16_file_is_read_and_paths_are_relative_to_it() {
        let text = format!("\u{feff}{GOOD}admin-password-file = 'a/b'\n").replace('\n', "\r\n");
        let bytes: Vec<_> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let answers = read(bytes).unwrap();
        assert_eq!(answers.certificate_path(), Path::new("/etc/hsm-proxy/_.example.org.pem"));
        assert_eq!(answers.admin_password_file, Some(answers.path.parent().unwrap().join("a/b")));
    }

    #[test]
    fn the_answers_in_the_manual_have_valid_keys_and_values() {
        for page in [
            include_str!("../../../../../docs/setup.md"),
            include_str!("../../../../../docs/first-site.md"),
        ] {
            let blocks = page.split("```").filter_map(|block| block.strip_prefix("toml\n"));
            let examples: Vec<_> = blocks.filter(|block| !block.contains("[[site]]")).collect();
            assert!(!examples.is_empty());
            for example in examples {
                assert!(toml::from_str::<AnswersFile>(example).is_ok(), "{example}");
            }
        }
    }

    #[test]
    fn a_site_named_ca_does_not_use_the_file_of_the_ca() {
        for host in ["ca", "CA"] {
            let answers = read(GOOD.replace("*.Example.org", host)).unwrap();
            assert_eq!(answers.certificate_path(), Path::new("/etc/hsm-proxy/ca+site.pem"));
        }
    }

    #[test]
    fn errors_name_the_problem_without_quoting_passwords() {
        for (text, expected) in [
            (String::new(), "missing field `host`"),
            (format!("{GOOD}admin-password = 'hunter2'"), "line 4: unknown key"),
            (GOOD.replace("to = ", "to =\u{a0}"), "line 2: there is a non-breaking space"),
            (format!("\u{a0}\u{a0}{GOOD}"), "line 1: there is a non-breaking space"),
            (format!("```toml\n{GOOD}```\n"), "line 1: ``` marks code in Markdown"),
            (GOOD.replace("'own-ca'", "\u{201c}own-ca\u{201d}"), "typographic quotation mark"),
            (format!("{GOOD}listen = '0.0.0.0:443'"), "['0.0.0.0:443']"),
            (format!("{GOOD}lisen = []"), "did you mean `listen`?"),
            (format!("{GOOD}listen = []"), "needs an address"),
            (format!("{GOOD}key-file = 'k'"), "`key-file` can't be combined with"),
            (format!("{GOOD}nginx = 'n'"), "`host` can't be combined with `nginx`"),
            (format!("{GOOD}web-server = 'nginx'"), "`web-server` can't be combined with"),
            (format!("{GOOD}web-server = 'httpd'"), "apache2"),
            ("web-server = 'nginx'\nacme.state-dir = '/a'".to_owned(), "`state-dir` can't be"),
            (format!("{GOOD}backup-recipient = 'AGE-SECRET-KEY-1hunter2'"), "age1"),
            (format!("{GOOD}admin = 'a b'"), "`admin`: a user name"),
            (GOOD.replace("*.", "../"), "not a valid DNS name"),
            (GOOD.replace("'*.Example.org'", "[]"), "1 to 100 names"),
            (GOOD.replace("own-ca", "files"), "needs `certificate-file`"),
            (GOOD.replace("own-ca", "acme"), "as in docs/acme.md"),
            (GOOD.replace("own-ca", "acme").replace("*.", ""), "terms-agreed"),
        ] {
            let message = read(&text).err().unwrap().text();
            assert!(
                message.contains(expected) && !message.contains("hunter2"),
                "{text}\n{message}"
            );
        }
    }
}
