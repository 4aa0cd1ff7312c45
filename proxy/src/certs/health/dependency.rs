//! Inputs other than a site's own certificate that have an expiry date.

use std::path::Path;

use keycore_files::{Kind, pem_of_kind};
use keycore_service::expiry::Expiry;
use time::OffsetDateTime;

use super::Problem;
use crate::config::Config;
use crate::file_io;

/// An intermediate certificate, a CA or a revocation list.
#[derive(Debug, Clone)]
pub(crate) struct Dependency {
    pub(crate) expiry: Expiry,
    /// Whether handshakes fail once it has expired. The dates of trust anchors are not verified.
    pub(crate) is_required: bool,
}

impl Dependency {
    pub(crate) fn optional(expiry: Expiry) -> Self {
        Self { expiry, is_required: false }
    }

    /// Reads the files for the proxy's own connections. Returns each dependency with the name of
    /// its table.
    pub(crate) fn load_outgoing(config: &Config) -> Vec<(Box<str>, Self)> {
        let upstreams = config.upstreams.iter().filter(|upstream| upstream.tls_ca.is_some());
        let upstreams = upstreams
            .map(|upstream| (format!("upstream {}", upstream.name), &upstream.tls_ca, None));
        let others = [
            ("[hsm]".to_owned(), &config.hsm.tls_ca, config.hsm.tls_certificate.as_deref()),
            ("[acme]".to_owned(), &config.acme.ca, None),
            ("[traces]".to_owned(), &config.traces.ca, None),
        ];
        let authorities = config.acme_authorities();
        let of_sites = authorities.iter().filter(|it| it.ca != config.acme.ca);
        let of_sites = of_sites.map(|it| (it.directory.to_string(), &it.ca, None));
        let read = upstreams.chain(others).chain(of_sites).flat_map(|(table, ca, certificate)| {
            let expiries = match ca.as_ref().and_then(|ca| config.document()?.certificate(ca)) {
                Some(pem) => last_expiry(pem).into_iter().collect(),
                None => read_expiries(ca.as_deref(), certificate),
            };
            expiries.into_iter().map(move |expiry| (table.as_str().into(), Self::optional(expiry)))
        });
        read.collect()
    }

    /// Like [`Self::problem`], for a certificate in a chain.
    pub(crate) fn chain_problem(&self, now: OffsetDateTime) -> Option<Problem> {
        self.problem(now).map(|problem| match problem {
            Problem::DependencyExpires(text) if !self.is_required => Problem::UpperCaExpires(text),
            other => other,
        })
    }

    pub(crate) fn problem(&self, now: OffsetDateTime) -> Option<Problem> {
        let now = now.unix_timestamp();
        let text = self.expiry.warning(now)?.into();
        Some(if self.is_required && self.expiry.has_expired(now) {
            Problem::DependencyExpired(text)
        } else {
            Problem::DependencyExpires(text)
        })
    }
}

/// Like [`Expiry::from_ca_file`], for a controller's file.
fn last_expiry(pem: &str) -> Option<Expiry> {
    let anchors = pem_of_kind(pem.as_bytes(), Kind::Certificate).ok()?;
    let expiries = anchors.iter().filter_map(|der| Expiry::from_certificate("the CA", der));
    expiries.max_by_key(Expiry::expires_at)
}

/// Returns the expiries in the files that can be read in time.
fn read_expiries(ca: Option<&Path>, certificate: Option<&Path>) -> Vec<Expiry> {
    let of_ca =
        ca.map(|path| file_io::call(path, |ca| Ok(Expiry::from_client_files(Some(ca), None))));
    let own = certificate
        .map(|path| file_io::call(path, |own| Ok(Expiry::from_client_files(None, Some(own)))));
    of_ca.into_iter().chain(own).flatten().flatten().collect()
}
