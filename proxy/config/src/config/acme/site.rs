//! The `acme` table of a `[[site]]`, which overrides keys of `[acme]`.

use std::path::PathBuf;
use std::time::Duration;

use keycore_wire::KeyLabel;
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    AcmeKeyAlgorithm, AcmeSettings, AcmeUrl, ChallengeKind, HttpProxy, NameServer, TsigHash,
};
use crate::config::units;

/// The keys of `[acme]` that a site overrides. A key that is not set is inherited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct SiteAcmeSettings {
    /// The ACME directory URL of the site's CA. If it differs from that of `[acme]`, `ca`,
    /// the profiles and the external account binding are not inherited.
    #[schemars(with = "Option<String>")]
    pub directory: Option<AcmeUrl>,
    /// PEM file of trust anchors for the ACME server.
    pub ca: Option<PathBuf>,
    /// The key identifier for external account binding (EAB).
    pub eab_kid: Option<String>,
    /// File with the external account binding's MAC key, in base64url.
    pub eab_key_file: Option<PathBuf>,
    /// The HTTP proxy for connections to the CA, or "" for none.
    pub http_proxy: Option<HttpProxy>,
    /// The challenge type. Wildcards always use "dns-01".
    pub challenge: Option<ChallengeKind>,
    /// The CA's certificate profile, or "" for its default.
    pub profile: Option<String>,
    /// The CA's profile for a second, post-quantum certificate, or "" for none.
    pub post_quantum_profile: Option<String>,
    /// The type of the site's key.
    pub key_type: Option<AcmeKeyAlgorithm>,
    /// The label of the TSIG key in the engines. If set, `dns-tsig-name` and `dns-program` are not
    /// inherited.
    #[schemars(with = "Option<String>")]
    pub dns_tsig_key: Option<KeyLabel>,
    /// The TSIG key's name on the name server.
    pub dns_tsig_name: Option<String>,
    /// The TSIG key's algorithm on the name server.
    pub dns_tsig_algorithm: Option<TsigHash>,
    /// The server that receives DNS updates.
    pub dns_server: Option<NameServer>,
    /// The program that changes DNS records. If set, the TSIG key and `dns-server` are not
    /// inherited.
    pub dns_program: Option<PathBuf>,
    /// Resolvers for CNAME, zone and name server lookups.
    pub dns_resolvers: Option<Vec<NameServer>>,
    /// Name servers that must serve the record before validation is requested.
    pub dns_name_servers: Option<Vec<NameServer>>,
    /// Timeout for a record to propagate to the name servers.
    #[serde(with = "units::optional_duration")]
    #[schemars(with = "Option<units::Duration>")]
    pub dns_timeout: Option<Duration>,
    /// How long to wait after creating a record, before checking it.
    #[serde(with = "units::optional_duration")]
    #[schemars(with = "Option<units::Duration>")]
    pub dns_delay: Option<Duration>,
    /// Whether to check that the name servers have the record before validation is requested.
    pub dns_check: Option<bool>,
    /// Whether to look up the record's name first, to follow a delegation.
    pub dns_follow_cname: Option<bool>,
    /// Whether to validate one name at a time.
    pub dns_sequential: Option<bool>,
}

impl SiteAcmeSettings {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the site chooses its CA, or how to reach it.
    pub(in crate::config) fn has_authority_keys(&self) -> bool {
        self.directory.is_some()
            || self.ca.is_some()
            || self.eab_kid.is_some()
            || self.eab_key_file.is_some()
            || self.http_proxy.is_some()
    }

    pub fn directory<'a>(&'a self, defaults: &'a AcmeSettings) -> &'a AcmeUrl {
        self.directory.as_ref().unwrap_or(&defaults.directory)
    }

    /// Returns the profile of the site's post-quantum certificate, if it is to have one.
    pub fn post_quantum_profile<'a>(&'a self, defaults: &'a AcmeSettings) -> Option<&'a str> {
        let profile = match &self.post_quantum_profile {
            Some(own) => own,
            None if *self.directory(defaults) != defaults.directory => return None,
            None => defaults.post_quantum_profile.as_ref()?,
        };
        (!profile.is_empty()).then_some(profile)
    }

    /// Like [`Self::apply`], with only the keys that all sites of a CA share.
    pub fn authority(&self, defaults: &AcmeSettings) -> AcmeSettings {
        let mut base = defaults.clone();
        if *self.directory(defaults) != base.directory {
            (base.ca, base.profile, base.eab_kid, base.eab_key_file) = (None, None, None, None);
            base.post_quantum_profile = None;
        }
        AcmeSettings {
            directory: self.directory(defaults).clone(),
            ca: self.ca.clone().or(base.ca),
            eab_kid: self.eab_kid.clone().or(base.eab_kid),
            eab_key_file: self.eab_key_file.clone().or(base.eab_key_file),
            http_proxy: self.http_proxy.clone().unwrap_or(base.http_proxy),
            ..base
        }
    }

    /// Returns the site's effective settings, given those of `[acme]`.
    pub fn apply(&self, defaults: &AcmeSettings) -> AcmeSettings {
        let mut base = self.authority(defaults);
        if self.dns_program.is_some() {
            (base.dns_tsig_key, base.dns_tsig_name, base.dns_server) = (None, None, None);
        }
        if self.dns_tsig_key.is_some() {
            (base.dns_tsig_name, base.dns_program) = (None, None);
        }
        let own = self.clone();
        AcmeSettings {
            challenge: own.challenge.or(base.challenge),
            profile: own.profile.or(base.profile).filter(|profile| !profile.is_empty()),
            post_quantum_profile: self.post_quantum_profile(defaults).map(str::to_owned),
            key_type: own.key_type.or(base.key_type),
            dns_tsig_key: own.dns_tsig_key.or(base.dns_tsig_key),
            dns_tsig_name: own.dns_tsig_name.or(base.dns_tsig_name),
            dns_tsig_algorithm: own.dns_tsig_algorithm.unwrap_or(base.dns_tsig_algorithm),
            dns_server: own.dns_server.or(base.dns_server),
            dns_program: own.dns_program.or(base.dns_program),
            dns_resolvers: own.dns_resolvers.unwrap_or(base.dns_resolvers),
            dns_name_servers: own.dns_name_servers.unwrap_or(base.dns_name_servers),
            dns_timeout: own.dns_timeout.unwrap_or(base.dns_timeout),
            dns_delay: own.dns_delay.unwrap_or(base.dns_delay),
            dns_check: own.dns_check.unwrap_or(base.dns_check),
            dns_follow_cname: own.dns_follow_cname.unwrap_or(base.dns_follow_cname),
            dns_sequential: own.dns_sequential.unwrap_or(base.dns_sequential),
            ..base
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    /// Returns the effective settings of a site with the keys `own`.
    fn effective(defaults: &str, own: &str) -> Result<AcmeSettings, String> {
        let text = format!(
            "[acme]\nterms-agreed = true\n{defaults}\n[[site]]\nhost = 'a.example'\n\
             cert = 'acme'\nto = 'http://127.0.0.1:1'\n[site.acme]\n{own}"
        );
        let config = Config::parse(&text).map_err(|error| error.to_string())?;
        Ok(config.sites[0].acme.apply(&config.acme))
    }

    #[test]
    fn another_ca_inherits_no_trust_or_binding_and_its_sites_must_agree() {
        let parse = |second: &str| {
            Config::parse(&format!(
                "[acme]\nterms-agreed = true\nca = '/ca'\neab-kid = 'k'\neab-key-file = '/k'\n\
                 [[site]]\nhost = 'a.example'\ncert = 'acme'\nto = 'respond:200'\n\
                 [[site]]\nhost = 'b.example'\ncert = 'acme'\nto = 'respond:200'\nacme.{second}"
            ))
        };
        let all = parse("directory = 'https://ca.example/'").unwrap().acme_authorities();
        assert!(all[0].ca.is_some() && all[1].ca.is_none() && all[1].eab_kid.is_none());
        for (keys, expected) in [
            ("ca = '/other'", "need the same"),
            ("directory = 'https://ca.example/'\nacme.eab-kid = 'k'", "needs both"),
            ("http-proxy = 'http://user:secret@proxy:1'", "without a user"),
            ("dns-program = 'unix:relative'", "absolute path"),
        ] {
            let error = parse(keys).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn every_key_is_inherited_or_overridden() {
        let keys = "challenge = 'dns-01'\nprofile = 'shortlived'\ndns-tsig-key = 'a'\n\
                    dns-tsig-name = 'b'\ndns-tsig-algorithm = 'hmac-sha1'\ndns-server = 'c'\n\
                    dns-resolvers = ['d']\ndns-name-servers = ['e']\ndns-timeout = '1s'\n\
                    dns-delay = '2s'\ndns-check = false\ndns-follow-cname = false\n\
                    dns-sequential = true\npost-quantum-profile = 'mtc'\nkey-type = 'p256'";
        let expected = Config::parse(&format!("[acme]\nterms-agreed = true\n{keys}")).unwrap().acme;
        assert_eq!(effective(keys, "").unwrap(), expected);
        assert_eq!(effective("", keys).unwrap(), expected);
        assert_eq!(effective(keys, "profile = ''").unwrap().profile, None);
        for own in ["post-quantum-profile = ''", "directory = 'https://ca.example/'"] {
            assert_eq!(effective(keys, own).unwrap().post_quantum_profile, None);
        }
        let error = effective("key-type = 'ml-dsa-44'", "post-quantum-profile = 'mtc'");
        assert!(error.unwrap_err().contains("adds a certificate to a classical one"));
    }

    #[test]
    fn a_site_replaces_the_update_method_as_a_whole() {
        let tsig = "dns-tsig-key = 'a'\ndns-tsig-name = 'b'\ndns-server = 'c'";
        let program = "dns-program = '/hook'";
        assert_eq!(effective(tsig, program).unwrap(), effective(program, "").unwrap());
        assert_eq!(effective(program, tsig).unwrap(), effective(tsig, "").unwrap());
        let own_key = effective(tsig, "dns-tsig-key = 'own'").unwrap();
        assert_eq!(own_key.tsig().unwrap().1.as_str(), "own");
        assert!(own_key.dns_server.is_some());
    }

    #[test]
    fn effective_settings_are_validated() {
        // `[acme]` may be incomplete if every site completes it.
        effective("challenge = 'dns-01'\ndns-server = 'c'", "dns-tsig-key = 'a'").unwrap();
        effective("challenge = 'http-01'", "challenge = 'tls-alpn-01'").unwrap();
        for (own, expected) in [
            ("challenge = 'dns-01'", ":4:1: \"dns-01\" needs acme.dns-tsig-key"),
            ("challenge = 'http-01'", "needs proxy.plain-listen"),
            ("dns-program = '/a'\ndns-tsig-key = 'b'", "not both"),
            ("dns-program = 'a'", "an absolute path"),
            ("state-dir = '/a'", "it belongs in [acme]"),
        ] {
            let error = effective("", own).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        let files = "[[site]]\nhost = 'a'\ncert = '/a'\nto = 'http://a'\nacme.profile = 'b'";
        let error = Config::parse(files).unwrap_err().to_string();
        assert!(error.contains("need cert = \"acme\" or \"cluster\""), "{error}");
    }

    #[test]
    fn tsig_algorithms_are_read_as_name_servers_write_them() {
        let parse = |name: &str| effective(&format!("dns-tsig-algorithm = '{name}'"), "");
        for (text, name) in [
            ("hmac-sha1", "hmac-sha1"),
            ("hmac-sha224", "hmac-sha224"),
            ("hmac-sha256.", "hmac-sha256"),
            ("Hmac-Sha384", "hmac-sha384"),
            ("HMAC-SHA512", "hmac-sha512"),
        ] {
            assert_eq!(parse(text).unwrap().dns_tsig_algorithm.to_string(), name);
        }
        assert!(parse("hmac-md5").unwrap_err().contains("use a key with \"hmac-sha256\""));
    }
}
