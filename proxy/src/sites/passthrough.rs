//! TLS passthrough: connections that are relayed by their SNI, without TLS termination. The
//! upstream performs the handshake.

use std::collections::HashMap;
use std::sync::Arc;

use crate::config::{PassthroughSettings, PassthroughTarget, ProxyProtocol};
use crate::sites::Sites;

/// All passthroughs of a configuration.
#[derive(Default)]
pub(crate) struct Passthroughs {
    /// Exact names, in lower case.
    exact: HashMap<Box<str>, Arc<Passthrough>>,
    /// Wildcard names, by the part after `*.`, in lower case.
    wildcard: HashMap<Box<str>, Arc<Passthrough>>,
}

/// Some host names, and the server to which their connections are passed through.
pub(crate) struct Passthrough {
    /// The first of its host names.
    pub(crate) name: Box<str>,
    pub(crate) to: PassthroughTarget,
    /// Whether the connections to the server begin with a PROXY header.
    pub(crate) sends_proxy_header: bool,
}

impl Passthroughs {
    pub(crate) fn new(all: &[PassthroughSettings]) -> Self {
        let mut passthroughs = Self::default();
        for settings in all {
            let passthrough = Arc::new(Passthrough {
                name: settings.name().into(),
                to: settings.to.clone(),
                sends_proxy_header: settings.proxy_protocol == Some(ProxyProtocol::V2),
            });
            for host in &settings.host {
                let (table, key) = match host.wildcard_suffix() {
                    Some(suffix) => (&mut passthroughs.wildcard, suffix),
                    None => (&mut passthroughs.exact, host.as_str()),
                };
                table.insert(key.into(), Arc::clone(&passthrough));
            }
        }
        passthroughs
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.exact.is_empty() && self.wildcard.is_empty()
    }

    /// Returns the passthrough for a name, which must be in lower case and without a trailing dot.
    /// `None` if the name belongs to a site or is unknown. As with sites, an exact name has
    /// precedence over a wildcard.
    pub(crate) fn find(&self, name: &str, sites: &Sites) -> Option<&Arc<Passthrough>> {
        if let Some(exact) = self.exact.get(name) {
            return Some(exact);
        }
        let (label, suffix) = name.split_once('.')?;
        let wildcard = self.wildcard.get(suffix).filter(|_| !label.is_empty())?;
        // The configuration allows each wildcard only once. So if a site has this name, it has it
        // as an exact one.
        (!sites.is_listed(name)).then_some(wildcard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn exact_names_win_across_sites_and_passthroughs() {
        let passthrough = |hosts: &str, to: &str| {
            format!("[[passthrough]]\nhost = {hosts}\nto = \"tcp://{to}:443\"\n")
        };
        let text = passthrough("[\"a.example\", \"b.sites.example\"]", "one")
            + &passthrough("\"*.example\"", "two");
        let config = Config::parse(&text).unwrap();
        let passthroughs = Passthroughs::new(&config.passthroughs);
        let sites = crate::sites::tests::sites(&[&["site.example"], &["*.sites.example"]]);
        for (name, to) in [
            ("a.example", Some("tcp://one:443")),
            ("x.example", Some("tcp://two:443")),
            ("site.example", None),
            ("b.sites.example", Some("tcp://one:443")),
            ("c.sites.example", None),
            ("x.y.example", None),
            (".example", None),
            ("example", None),
        ] {
            let found =
                passthroughs.find(name, &sites).map(|passthrough| passthrough.to.to_string());
            assert_eq!(found.as_deref(), to, "{name:?}");
        }
    }

    /// Browsers use a connection for every name in its certificate.
    #[test]
    fn no_site_serves_requests_for_passthrough_names() {
        let text = "[[passthrough]]\nhost = [\"b.sites.example\", \"*.passed.example\"]\n\
                    to = \"tcp://one:443\"\n";
        let mut sites = crate::sites::tests::sites(&[&["*.sites.example"], &["default.example"]]);
        sites.set_passthroughs(Passthroughs::new(&Config::parse(text).unwrap().passthroughs));
        sites.set_default(&"default.example".parse().unwrap());
        for (sni, host, served) in [
            (Some("c.sites.example"), "c.sites.example", true),
            (Some("c.sites.example"), "b.sites.example", false),
            (Some("c.sites.example"), "B.Sites.Example.", false),
            (None, "nobodys.example", true),
            (None, "b.sites.example", false),
            (None, "x.passed.example", false),
            (Some("nobodys.example"), "x.passed.example", false),
        ] {
            assert_eq!(sites.for_request(sni, host).is_some(), served, "{sni:?} {host}");
        }
    }
}
