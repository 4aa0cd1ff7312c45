//! The settings that production requires, but that `hsm-proxy dev` would discard.

use super::{CertificateSource, Config, Plain};

/// How validation treats a missing `cert` or `acme.terms-agreed`.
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
    }
}
