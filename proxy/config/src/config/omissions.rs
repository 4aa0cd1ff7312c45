//! The settings that production requires, but that `hsm-proxy dev` would discard.

use super::{CertificateSource, Config, Plain};

/// How validation treats a missing `cert`, `acme.terms-agreed` or DNS setting for a wildcard.
pub(super) enum Omissions<'a> {
    Reject,
    /// Accepts them, and adds a note about each kind to the list.
    Note(&'a mut Vec<String>),
}

impl Omissions<'_> {
    /// Fills in placeholders that pass validation, if omissions are accepted.
    pub(super) fn fill_in(self, config: &mut Config) {
        let Self::Note(notes) = self else { return };
        let mut lacks_certificate = false;
        for site in &mut config.sites {
            if !site.has_tls() && site.plain != Plain::Serve {
                site.cert = CertificateSource::Files(Vec::new());
                lacks_certificate = true;
            }
        }
        if lacks_certificate {
            notes.push("a missing cert → the local CA; production needs `cert`".to_owned());
        }
        if !config.acme.terms_agreed && config.sites.iter().any(|site| site.cert.is_acme()) {
            config.acme.terms_agreed = true;
            notes.push(
                "the CA's terms → not needed; production needs `terms-agreed = true` in [acme]"
                    .to_owned(),
            );
        }
        for site in &mut config.sites {
            let has_wildcard = site.host.iter().any(|host| host.wildcard_suffix().is_some());
            let can_update_dns = site.acme.apply(&config.acme).can_update_dns();
            if site.cert.is_acme() && has_wildcard && !can_update_dns {
                site.cert = CertificateSource::Files(Vec::new());
                site.acme = Default::default();
                notes.push(format!(
                    "a DNS record for {} → not needed; production needs `dns-tsig-key` or \
                     `dns-program` in [acme]",
                    site.name()
                ));
            }
        }
    }
}
