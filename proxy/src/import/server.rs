//! A `server` block: its addresses, names and TLS settings.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::action::Keys;
use super::directives::Context;
use super::document::KeyFile;
use super::listen::Listen;
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::syntax::{self, Directive};
use crate::config::HostPattern;

pub(super) struct Server<'a> {
    pub(super) directive: &'a Directive,
    pub(super) scope: Scope<'a>,
    pub(super) listens: Vec<Listen<'a>>,
    /// The arguments of its `auth_request` directives, at any depth.
    pub(super) auth_paths: HashSet<&'a str>,
}

impl<'a> Server<'a> {
    pub(super) fn new(directive: &'a Directive, http: &Scope<'a>) -> Self {
        let scope = http.enter(directive, Context::Server);
        let auth = syntax::find_all(vec![scope.block()], &["auth_request"]);
        let auth_paths = auth.into_iter().map(Directive::value).collect();
        Self { directive, listens: Listen::all(directive, &scope), scope, auth_paths }
    }

    pub(super) fn listens_on(&self, address: SocketAddr) -> bool {
        self.listens.iter().any(|listen| listen.tcp_address() == Some(address))
    }

    /// Returns the `listen` for this address that has `parameter`.
    pub(super) fn listen_with(&self, address: SocketAddr, parameter: &str) -> Option<&Listen<'a>> {
        self.listens.iter().find(|listen| listen.address == Some(address) && listen.has(parameter))
    }

    /// Returns nginx's `$server_name`.
    pub(super) fn first_name(&self) -> String {
        let name = self.scope.own("server_name").first().map_or("", |names| names.value());
        name.trim_start_matches('.').to_ascii_lowercase()
    }

    /// Returns the names in the proxy's syntax, and whether they match all that nginx's match.
    pub(super) fn hosts(&self, notes: &Notes) -> (Vec<String>, bool) {
        let mut hosts = Vec::new();
        let mut is_complete = true;
        for directive in self.scope.own("server_name") {
            for name in directive.arguments() {
                if !notes.budget.hold(512 + 8 * name.len()) {
                    break;
                }
                let name = name.to_ascii_lowercase();
                let names = match name.strip_prefix('.') {
                    Some(domain) => vec![domain.to_owned(), format!("*{name}")],
                    None if matches!(&*name, "" | "_") => Vec::new(),
                    None => vec![name],
                };
                for name in names {
                    // A wildcard matches one label here, and several in nginx.
                    is_complete &= !name.contains('*');
                    if name.parse::<HostPattern>().is_ok_and(|host| !host.is_any()) {
                        hosts.push(name);
                    } else {
                        is_complete = false;
                        let reason = format!("{name} is not served: it is not a DNS name");
                        notes.add(Note::refused(directive, reason));
                    }
                }
            }
        }
        (hosts, is_complete)
    }

    /// Returns the certificate files and their keys.
    pub(super) fn key_files(&self, directory: &Path) -> Result<Vec<KeyFile>, Note> {
        let scope = &self.scope;
        if let Some(reject) = scope.with_value("ssl_reject_handshake", "on") {
            return Err(Note::refused(reject, "the server is left out, so its handshakes fail"));
        }
        let certificates = scope.all("ssl_certificate");
        let keys = scope.all("ssl_certificate_key");
        if certificates.is_empty() {
            return Err(Note::refused(self.directive, "it is left out: it has no ssl_certificate"));
        }
        let path = |directive: &Directive| {
            let name = directive.value();
            let is_file = !name.contains('$')
                && !["data:", "engine:", "store:"].iter().any(|kind| name.starts_with(kind));
            is_file.then(|| directory.join(name))
        };
        let key_file = |(index, certificate): (usize, &&Directive)| {
            let reason = "the server is left out: its certificate must be a fixed file";
            Ok(KeyFile {
                certificate: path(certificate).ok_or_else(|| Note::refused(certificate, reason))?,
                key: keys.get(index).and_then(|key| path(key)),
            })
        };
        certificates.iter().enumerate().map(key_file).collect()
    }

    /// Returns the site's keys for TLS versions, OCSP and client certificates.
    pub(super) fn tls(&self, directory: &Path, notes: &Notes) -> Result<Keys, Note> {
        let scope = &self.scope;
        let file = |name| {
            let path: PathBuf = directory.join(scope.get(name)?.value());
            Some(path.display().to_string())
        };
        let mut keys = Keys::default();
        if scope.get("ssl_protocols").is_some_and(|versions| versions.arguments() == ["TLSv1.3"]) {
            keys.set("min-tls", "1.3");
        }
        if let Some(response) = file("ssl_stapling_file") {
            keys.set("ocsp", response);
        }
        let Some(verify) = scope.get("ssl_verify_client") else { return Ok(keys) };
        match &*verify.value().to_ascii_lowercase() {
            "off" => return Ok(keys),
            "on" => keys.set("client-auth", "require"),
            "optional" => keys.set("client-auth", "request"),
            _ => return Err(Note::invalid(verify)),
        }
        let authorities =
            file("ssl_client_certificate").or_else(|| file("ssl_trusted_certificate"));
        let missing = || Note::refused(verify, "ssl_client_certificate is missing");
        keys.set("client-ca", authorities.ok_or_else(missing)?);
        if let Some(list) = file("ssl_crl") {
            keys.set("client-crl", list);
        }
        if let Some(ocsp) = scope.get("ssl_ocsp").filter(|_| scope.is_on("ssl_ocsp")) {
            return Err(Note::refused(
                ocsp,
                "client certificates are checked only by `client-crl`",
            ));
        }
        match scope.get("ssl_verify_depth") {
            Some(depth) if depth.value() == "0" => return Err(Note::invalid(depth)),
            Some(depth) => notes.changed(depth, "chains of up to six intermediates are accepted"),
            None => {}
        }
        Ok(keys)
    }

    /// If the server redirects clients to HTTPS, returns the directive and the target without its
    /// scheme.
    pub(super) fn https_redirect(&self) -> Option<(&'a Directive, &'a str)> {
        let mut blocks = vec![self.scope.block()];
        while let Some(block) = blocks.pop() {
            for directive in block.iter().filter(|step| matches!(&*step.name, "return" | "rewrite"))
            {
                let mut arguments = directive.arguments().into_iter();
                if let Some(target) = arguments.find_map(|url| url.strip_prefix("https://")) {
                    return Some((directive, target));
                }
            }
            let is_everything =
                |inner: &&Directive| inner.name == "if" || inner.arguments() == ["/"];
            blocks.extend(block.iter().filter(is_everything).map(Directive::children));
        }
        None
    }
}
