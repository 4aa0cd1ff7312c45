//! A `server` block: its addresses and TLS settings.

use std::path::{Path, PathBuf};

use super::action::Keys;
use super::certificate::read_regular;
use super::directives::Context;
use super::listen::Listen;
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::syntax::Directive;

/// The largest `ssl_crl` that is examined, in bytes. It is read for each server.
const MAX_EXAMINED_CRL: usize = 8 * 1024;

pub(super) struct Server<'a> {
    pub(super) directive: &'a Directive,
    pub(super) scope: Scope<'a>,
    pub(super) listens: Vec<Listen<'a>>,
}

impl<'a> Server<'a> {
    pub(super) fn new(directive: &'a Directive, http: &Scope<'a>) -> Self {
        let scope = http.enter(directive, Context::Server);
        Self { directive, listens: Listen::all(directive, &scope), scope }
    }

    /// Returns nginx's `$server_name`.
    pub(super) fn first_name(&self) -> String {
        let name = self.scope.own("server_name").first().map_or("", |names| names.value());
        name.trim_start_matches('.').to_ascii_lowercase()
    }

    /// Whether it answers every request with an error, like the usual catch-all server.
    pub(super) fn refuses_all(&self) -> bool {
        let is_error = |directive: &Directive| match &*directive.name {
            "return" => directive.value().parse::<u16>().is_ok_and(|status| status >= 400),
            _ => directive.name == "deny" && directive.value() == "all",
        };
        let may_answer = |directive: &Directive| match &*directive.name {
            "return" => !is_error(directive),
            "location" => directive.value() == "=" || directive.arguments().pop() != Some("/"),
            name => matches!(name, "allow" | "if" | "limit_except" | "rewrite" | "satisfy"),
        };
        self.directive.contains(&is_error) && !self.directive.contains(&may_answer)
    }

    pub(super) fn passes_underscores(&self) -> bool {
        self.scope.is_on("underscores_in_headers")
            || self.scope.with_value("ignore_invalid_headers", "off").is_some()
    }

    /// Whether it has no TLS, and a location besides `/` and ACME's, such as a health check.
    pub(super) fn has_plain_pages(&self) -> bool {
        let is_page = |path: &str| path != "/" && !path.contains("well-known");
        !self.listens.iter().any(|listen| listen.has("ssl"))
            && self.scope.own("return").is_empty()
            && self.scope.own("location").iter().any(|it| it.arguments().pop().is_some_and(is_page))
    }

    /// Returns the site's keys for TLS versions, OCSP and client certificates.
    pub(super) fn tls(&self, directory: &Path, notes: &Notes) -> Result<Keys, Note> {
        let scope = &self.scope;
        let file = |name| {
            let path: PathBuf = directory.join(scope.get(name)?.value());
            Some(path.display().to_string())
        };
        let mut keys = Keys::default();
        if let Some(directive) = scope.get("ssl_protocols") {
            let has = |version| directive.arguments().contains(&version);
            match (has("TLSv1.2"), has("TLSv1.3")) {
                (false, true) => keys.set("min-tls", "1.3"),
                (false, false) => notes.changed(directive, "only TLS 1.2 and 1.3 are supported"),
                (true, true) if directive.arguments().len() == 2 => {}
                (true, _) => notes.unneeded(directive, "the proxy has TLS 1.2 and 1.3"),
            }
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
        if let Some((directive, list)) = scope.get("ssl_crl").zip(file("ssl_crl")) {
            let pem = read_regular(list.as_ref(), MAX_EXAMINED_CRL, &notes.budget);
            if pem.is_some_and(|pem| !String::from_utf8_lossy(&pem).contains("BEGIN X509 CRL")) {
                notes.needed(directive, "all handshakes fail until the file has a revocation list");
            }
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
