//! Moves that finalize ACME orders.

use keycore_wire::{AcmePayload, Attributes};

use crate::acme::{request, signed_csr};
use crate::verify::search::{Effect, Move, Search};

/// Names each key pair as the site's key, with its own CSR and with those of an outside key.
pub(super) fn finalize(search: &mut Search<'_>) {
    for account in search.pick_keys(|key| key.duties.is_acme_account) {
        for site in search.pick_keys(|key| !key.spki.is_empty()) {
            let own = signed_csr(&site.spki);
            let outside = signed_csr(&search.cluster.known_rsa.spki);
            let stays_inside = site.is_generated && site.duties.tls == Attributes::TLS_SERVER;
            for (name, csr, is_harmless) in search.pick([
                ("two CSRs", [&own[..], &outside].concat(), false),
                ("an outside key's CSR", outside, false),
                ("its CSR", own, stays_inside),
            ]) {
                let step = Move::new(format!("for {}#{}, {name}", site.info.label, site.revision));
                let step = step.key(&account, Effect::Use).after(&site.origin);
                let payload = AcmePayload::Finalize { site_key: site.info.id, csr };
                let step = step.allowed_for_account(is_harmless);
                _ = search.send(&step, &request(account.info.id, payload));
            }
        }
    }
}
