//! Prompts for the setup answers on the terminal.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::num::NonZeroU16;

use hsm_certs::DnsName;
use keycore_wire::UserName;
use toml::{Table, Value};

use super::answers::{DEFAULT_ADMIN, is_wildcard};
use super::service::PROXY_CONFIGURATION;
use super::{files, ports};
use crate::error::CliError;
use crate::prompt::confirm;

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

const SOURCES: &str = "Where does the certificate come from?
  acme    Let's Encrypt or another ACME CA, with automatic renewal
  own-ca  a new CA in the engines, which your clients have to trust
  files   an existing certificate and key, such as nginx's
Certificate";

/// Prompts for all answers, and returns the content of an answers file.
pub(super) fn run() -> Result<String, CliError> {
    if !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
        return Err(CliError::Usage(
            "there is no terminal to prompt on: give --answers FILE, as in docs/setup.md"
                .to_owned(),
        ));
    }
    let mut answers = Table::new();
    let mut set = |key: &str, value: Value| answers.insert(key.to_owned(), value);
    let hosts = question("Names of the site, such as www.example.org", "", |line| {
        let names = line.split([' ', ',']).filter(|name| !name.is_empty());
        names.map(str::parse).collect::<Result<Vec<DnsName>, _>>()
    })?;
    set("host", hosts.iter().map(DnsName::as_str).collect::<Vec<_>>().into());
    set("to", question("Your web server", "http://127.0.0.1:3000", parse_upstream)?);
    let has_configuration = files::exists(PROXY_CONFIGURATION.as_ref());
    if !has_configuration && ports::wildcard_addresses(ports::HTTPS).iter().any(ports::is_in_use) {
        let port = question("Port 443 is in use. Another port", "8443", str::parse::<NonZeroU16>)?;
        set("listen", ports::to_toml(&ports::wildcard_addresses(port.get())));
    }
    let source = question(SOURCES, "", |line| match line {
        "acme" if hosts.iter().any(is_wildcard) => Err("setup can't order wildcard certificates; \
         see docs/acme.md"),
        "acme" | "own-ca" | "files" => Ok(line.to_owned()),
        _ => Err("type acme, own-ca or files"),
    })?;
    if source == "acme" {
        set("acme", acme_settings()?.into());
    } else if source == "files" {
        set(
            "certificate-file",
            question("Certificate file (nginx's ssl_certificate)", "", existing_file)?,
        );
        set("key-file", question("Key file (nginx's ssl_certificate_key)", "", existing_file)?);
    }
    set("certificate", source.into());
    let admin = question("Name of the admin", DEFAULT_ADMIN, str::parse::<UserName>)?;
    set("admin", admin.as_str().into());
    Ok(format!("# Answers to hsm setup. Remove this file to be asked again.\n{answers}"))
}

/// Prompts for the `[acme]` table.
fn acme_settings() -> Result<Table, CliError> {
    let directory = question("URL of the CA's ACME directory", LETS_ENCRYPT, |line| {
        line.starts_with("https://").then(|| line.into()).ok_or("the URL must begin with https://")
    })?;
    let contact = question("Mail address for notices from the CA", "none", |line| match line {
        "none" => Ok(Vec::new()),
        _ if line.contains('@') => Ok(vec![format!("mailto:{}", line.replace("mailto:", ""))]),
        _ => Err("expected an address such as operator@example.org"),
    })?;
    confirm("Do you agree to its terms of service? Type yes: ")?;
    let keys =
        [("directory", directory), ("contact", contact.into()), ("terms-agreed", true.into())];
    Ok(keys.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
}

fn parse_upstream(line: &str) -> Result<Value, &'static str> {
    line.contains(":/").then(|| line.into()).ok_or("expected http://HOST:PORT or unix:/PATH")
}

fn existing_file(line: &str) -> io::Result<Value> {
    let path = std::path::absolute(line)?;
    if path.metadata()?.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    Ok(path.display().to_string().into())
}

/// Prompts until `parse` accepts the answer. An empty line selects `default`, if there is one.
fn question<T, E: Display>(
    text: &str,
    default: &str,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<T, CliError> {
    let hint = if default.is_empty() { String::new() } else { format!(" [{default}]") };
    let mut error_line = String::new();
    loop {
        let mut line = String::new();
        let prompted = write!(io::stderr(), "{error_line}{text}{hint}: ");
        if !matches!(prompted.and_then(|()| io::stdin().read_line(&mut line)), Ok(1..)) {
            return Err(CliError::Declined {
                problem: "a question was not answered",
                advice: None,
            });
        }
        let answer = [line.trim(), default].into_iter().find(|answer| !answer.is_empty());
        error_line = match answer.map(&parse) {
            Some(Ok(value)) => return Ok(value),
            Some(Err(error)) => format!("{error}\n"),
            None => String::new(),
        };
    }
}
