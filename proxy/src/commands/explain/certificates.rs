//! Describes which clients get which certificate, for sites that have a negotiated one.

use std::path::{Path, PathBuf};

use crate::certs::chain::Chain;
use crate::certs::renewed;
use crate::certs::trust_anchor::{Audience, TrustAnchor};
use crate::config::{Config, SiteSettings};

/// Returns a line for each certificate, or none if all clients can get the same one. Blocks.
pub(super) fn describe(config: &Config, site: &SiteSettings) -> Vec<String> {
    let mut lines = Vec::new();
    let mut usual = Vec::new();
    for path in renewed::certificate_files(config, site) {
        match Chain::load(&path) {
            Ok(chain) if chain.audience != Audience::Everyone => {
                lines.push(negotiated(&path, &chain.audience));
            }
            _ => usual.push(path),
        }
    }
    if let Some(path) = config.post_quantum_file(site) {
        lines.push(match Chain::load(&path) {
            Ok(chain) => negotiated(&path, &chain.audience),
            Err(_) => "no post-quantum certificate yet; see `hsm-proxy certificates`".to_owned(),
        });
    }
    if config.has_post_quantum_in_cluster(site) {
        let text = "the cluster's post-quantum certificate, if the client names its trust anchor";
        lines.push(text.to_owned());
        usual.push(PathBuf::from("the cluster's classical certificate"));
    }
    if lines.is_empty() || usual.is_empty() {
        return Vec::new();
    }
    lines.extend(usual.iter().map(|path| format!("{}, for other clients", path.display())));
    lines
}

fn negotiated(path: &Path, audience: &Audience) -> String {
    let path = path.display();
    match audience.anchor().map(TrustAnchor::name) {
        Ok(Some(id)) => format!("{path}, if the client names trust anchor {id} or a group of it"),
        Ok(None) => format!("{path}, if the client names a group of its trust anchor"),
        Err(error) => format!("{path} is not served: {error}"),
    }
}
