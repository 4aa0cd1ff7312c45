//! Prompts for the setup answers on the terminal. An invalid answer is asked for again.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use hsm_certs::{DnsName, ServerNames};
use keycore_wire::UserName;
use toml::{Table, Value};

use super::nginx::{self, Import};
use super::site::{CA_USER, DEFAULT_ADMIN, NO_IMPORT_INTO_DEVICE, NO_WILDCARDS, is_wildcard};
use crate::error::CliError;
use crate::output::eprint;
use crate::setup::host::paths::PROXY_CONFIGURATION;
use crate::setup::host::terminal::{Retry, question, require_terminal, yes_or_no};
use crate::setup::host::{files, ports};
use crate::setup::steps::certificates::pem;
use crate::setup::steps::engines::backups;
use crate::setup::steps::proxy_config::{self, ADMIN_LISTEN, draft, site_table};

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

const DEFAULT_UPSTREAM: &str = "http://127.0.0.1:3000";

const REPLACE_CERTBOT: &str = "Let the proxy renew certbot's certificates, with new keys in the \
                               engines, and agree to their CA's terms of service (yes or no)";

const SOURCES: &str = "Where does the certificate come from?
  acme    Let's Encrypt or another ACME CA, with automatic renewal
  own-ca  a new CA in the engines, which your clients have to trust
  files   an existing certificate and key, such as nginx's
Certificate";

const USE_TPM: &str = "Encrypt the unseal secret with this machine's TPM, so that a copied disk \
                       reveals no key. You must then keep a recovery secret (yes or no)";

/// The engines that the proxy will use.
#[derive(Clone, Copy)]
pub(crate) enum Engines {
    /// With a device, setup offers no source that would import a key.
    Local { has_device: bool, offers_tpm: bool },
    /// Those of a key machine, which has the admin.
    Remote,
}

/// Prompts for all answers, and returns the content of an answers file. The executable `proxy`
/// validates the answers that become part of its configuration.
pub(crate) fn run(proxy: &Path, engines: Engines) -> Result<String, CliError> {
    require_terminal("docs/setup.md")?;
    let has_device = matches!(engines, Engines::Local { has_device: true, .. });
    let proxy_user = proxy_config::configured_user()?;
    let mut interview = Interview { proxy, has_device, answers: Table::new() };
    let is_new = !files::exists(PROXY_CONFIGURATION.as_ref());
    let import = if is_new && !has_device { interview.offer_import()? } else { None };
    let mut source = String::new();
    if let Some(import) = import {
        interview.ask_ports(&import.listen)?;
    } else {
        let hosts = interview.ask_site()?;
        if is_new {
            interview.ask_ports(&ports::wildcard_addresses(ports::HTTPS))?;
        }
        source = interview.ask_source(&hosts)?;
        interview.set("certificate", source.as_str());
    }
    if let Engines::Local { offers_tpm, .. } = engines {
        let admin = question("Name of the admin", DEFAULT_ADMIN, |line| {
            let name: UserName = line.parse().map_err(Retry::because)?;
            if name == proxy_user || (source == "own-ca" && name.as_str() == CA_USER) {
                return Err(Retry::because(format!("{name} is the name of a crypto user")));
            }
            Ok(name)
        })?;
        interview.set("admin", admin.as_str());
        backups::offer(&mut interview.answers)?;
        if offers_tpm {
            offer_tpm(&mut interview.answers)?;
        }
    }
    let answers = interview.answers;
    Ok(format!("# Answers to hsm setup. Remove this file to be asked again.\n{answers}"))
}

pub(crate) fn offer_tpm(answers: &mut Table) -> Result<(), CliError> {
    if question(USE_TPM, "", yes_or_no)? {
        answers.insert("unseal".to_owned(), "tpm".into());
    }
    Ok(())
}

struct Interview<'a> {
    proxy: &'a Path,
    has_device: bool,
    answers: Table,
}

impl Interview<'_> {
    /// Offers to import the sites of an installed nginx. Returns them if the operator accepts.
    fn offer_import(&mut self) -> Result<Option<Import>, CliError> {
        let Some(file) = nginx::find() else { return Ok(None) };
        let import = match Import::translate(self.proxy, file, None) {
            Ok(Some(import)) => import,
            Ok(None) => return Ok(None),
            Err(error) => {
                eprint(&format!("The sites of nginx can't be imported.\n{}", error.text()));
                return Ok(None);
            }
        };
        eprint(&import.summary());
        if !question("Import these sites and their keys (yes or no)", "", yes_or_no)? {
            return Ok(None);
        }
        self.set("nginx", file.display().to_string());
        let acme = Table::from_iter([("terms-agreed".to_owned(), true.into())]);
        if Import::run(self.proxy, file, Some(acme.clone())).is_ok_and(|it| it.acme.is_some())
            && question(REPLACE_CERTBOT, "", yes_or_no)?
        {
            self.set("certificate", "acme");
            self.set("acme", acme);
        }
        Ok(Some(import))
    }

    /// Prompts for the site's names and upstream, and returns the names.
    fn ask_site(&mut self) -> Result<Vec<DnsName>, CliError> {
        let cert = Value::from("site.pem");
        let hosts = question("Names of the site, such as www.example.org", "", |line| {
            let names = line.split(|c: char| c == ',' || c.is_whitespace());
            let hosts = names.filter(|name| !name.is_empty()).map(str::parse);
            let hosts = hosts.collect::<Result<Vec<DnsName>, _>>().map_err(Retry::because)?;
            if !(1..=ServerNames::MAX).contains(&hosts.len()) {
                return Err(Retry::because(format!("type 1 to {} names", ServerNames::MAX)));
            }
            self.validate(&site_table(&hosts, &cert, DEFAULT_UPSTREAM)).map(|()| hosts)
        })?;
        let to = question("Your web server", DEFAULT_UPSTREAM, |line| {
            if !line.contains(':') {
                return Err(Retry::because("expected http://HOST:PORT or unix:/PATH"));
            }
            self.validate(&site_table(&hosts, &cert, line)).map(|()| line.to_owned())
        })?;
        self.set("host", hosts.iter().map(DnsName::as_str).collect::<Vec<_>>());
        self.set("to", to);
        Ok(hosts)
    }

    /// Prompts for a replacement of each port that is in use. The IP addresses are kept.
    fn ask_ports(&mut self, listen: &[SocketAddr]) -> Result<(), CliError> {
        let is_in_use = |port| ports::wildcard_addresses(port).iter().any(ports::is_in_use);
        let free_port = |line: &str, reserved: u16| {
            let port = line.parse::<NonZeroU16>();
            let port = port.map_err(|_| Retry::because("type a number from 1 to 65535"))?.get();
            if port == reserved || is_in_use(port) {
                return Err(Retry::because(format!("port {port} is not available either")));
            }
            Ok(port)
        };
        let mut https = listen.first().map_or(ports::HTTPS, SocketAddr::port);
        let mut moved = listen.to_vec();
        while let Some(used) = moved.iter().find(|it| ports::is_in_use(it)).map(SocketAddr::port)
            && !proxy_config::has_socket_unit()
        {
            let text = format!("Port {used} is in use. Another port");
            https = question(&text, "8443", |line| match free_port(line, ADMIN_LISTEN.port())? {
                port if moved.iter().any(|address| address.port() == port) => {
                    Err(Retry::because(format!("port {port} is not available either")))
                }
                port => Ok(port),
            })?;
            moved.iter_mut().filter(|it| it.port() == used).for_each(|it| it.set_port(https));
            self.set("listen", ports::to_toml(&moved));
        }
        if ports::is_in_use(&ADMIN_LISTEN) {
            let text = "Port 9443 is in use. Another port for the status page";
            let port = question(text, "9444", |line| free_port(line, https))?;
            self.set("admin-listen", SocketAddr::new(ADMIN_LISTEN.ip(), port).to_string());
        }
        Ok(())
    }

    /// Prompts for the certificate source and its details, and returns the source's name.
    fn ask_source(&mut self, hosts: &[DnsName]) -> Result<String, CliError> {
        loop {
            let source = question(SOURCES, "", |line| match line {
                "acme" if hosts.iter().any(is_wildcard) => Err(Retry::because(NO_WILDCARDS)),
                "files" if self.has_device => Err(Retry::because(NO_IMPORT_INTO_DEVICE)),
                "acme" | "own-ca" | "files" => Ok(line.to_owned()),
                _ => Err(Retry::because("type acme, own-ca or files")),
            })?;
            if source == "acme" {
                let Some(acme) = self.ask_acme()? else { continue };
                self.set("acme", acme);
            } else if source == "files" {
                self.ask_files(hosts)?;
            }
            return Ok(source);
        }
    }

    /// Prompts for the `[acme]` table. Returns `None` if the operator declines the CA's terms.
    fn ask_acme(&self) -> Result<Option<Table>, CliError> {
        let setting = |key: &str, value: Value| {
            self.validate(&format!("[acme]\n{key} = {value}\n")).map(|()| (key.to_owned(), value))
        };
        let directory = question("URL of the CA's ACME directory", LETS_ENCRYPT, |line| {
            setting("directory", line.into())
        })?;
        let contact = question("Mail address for notices from the CA", "none", |line| {
            let addresses = match line.trim_start_matches("mailto:") {
                "none" => Vec::new(),
                address if is_mail_address(address) => vec![format!("mailto:{address}")],
                _ => return Err(Retry::because("type one address, such as operator@example.org")),
            };
            setting("contact", addresses.into())
        })?;
        let agrees = question("Do you agree to its terms of service (yes or no)", "", yes_or_no)?;
        let terms = ("terms-agreed".to_owned(), true.into());
        Ok(agrees.then(|| Table::from_iter([directory, contact, terms])))
    }

    fn ask_files(&mut self, hosts: &[DnsName]) -> Result<(), CliError> {
        let (certificate_file, chain) =
            question("Certificate file (nginx's ssl_certificate)", "", |line| {
                let path = absolute(line)?;
                let chain = pem::read_site_chain(&path, hosts, None)?;
                Ok((path, chain))
            })?;
        let text = "Key file (nginx's ssl_certificate_key), or none if the engines have the key";
        let key_file = question(text, "", |line| {
            if line == "none" {
                return Ok(None);
            }
            let path = absolute(line)?;
            pem::read_site_key(&path, &chain, &certificate_file, None)?;
            Ok(Some(path))
        })?;
        self.set("certificate-file", certificate_file.display().to_string());
        if let Some(key_file) = key_file {
            self.set("key-file", key_file.display().to_string());
        }
        Ok(())
    }

    /// Rejects an answer unless the proxy accepts `configuration`.
    fn validate(&self, configuration: &str) -> Result<(), Retry> {
        let configuration = format!("[hsm]\nuser = \"web\"\n{configuration}");
        draft::rejection(self.proxy, &configuration)?.map_or(Ok(()), |why| Err(Retry::because(why)))
    }

    fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.answers.insert(key.to_owned(), value.into());
    }
}

fn is_mail_address(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_graphic() && !"<>,;".contains(c);
    text.split_once('@').is_some_and(|(local, domain)| {
        !local.is_empty() && local.chars().all(is_plain) && domain.parse::<DnsName>().is_ok()
    })
}

fn absolute(line: &str) -> Result<PathBuf, Retry> {
    std::path::absolute(line).map_err(Retry::because)
}
