//! The move of accounts to P-384 keys.

use keycore_wire::{CreateKey, IdempotencyKey, KeyAlgorithm};

use super::Fixture;
use crate::stolen_proxy::log_in;

impl Fixture {
    /// Creates a restricted key, as an earlier release or an intruder does.
    pub(super) fn create_restricted(&self, label: &str, algorithm: KeyAlgorithm) {
        let mut request = IdempotencyKey([0; 16]);
        aws_lc_rs::rand::fill(&mut request.0).unwrap();
        let create = CreateKey::acme_account(request, label.parse().unwrap(), algorithm);
        log_in(&self.stack, "web").call(&create).unwrap();
    }

    fn reports_old_account_key(&self) -> bool {
        self.proxy.command(&["check"]).success().contains("recommended: the ACME account key")
    }
}

#[test]
#[ignore = "needs pebble"]
fn a_restricted_p256_account_renews_and_moves_only_on_request() {
    let mut fixture = Fixture::new();
    fixture.create_restricted("account-restricted", KeyAlgorithm::P256);
    fixture.start_proxy();
    let account = fixture.acme("account", "key: account-restricted (restricted)");
    assert!(fixture.reports_old_account_key());

    // As after an interrupted rollover.
    fixture.create_restricted("account-restricted-p384", KeyAlgorithm::P384);
    fixture.renew();
    assert_eq!(fixture.acme("account", "key: account-restricted (restricted)"), account);

    for _repeated in 0..2 {
        assert_eq!(fixture.acme("restrict", "key: account-restricted-p384 (restricted)"), account);
        fixture.renew();
    }
    assert!(!fixture.reports_old_account_key());
    assert_eq!(fixture.accounts(), 1);
}

#[test]
#[ignore = "needs pebble"]
fn new_accounts_get_p384_and_unrestricted_ones_move_there_in_one_step() {
    let mut fixture = Fixture::new();
    fixture.start_proxy();
    assert!(fixture.hsm("key info account-restricted").contains("p384"));
    assert!(!fixture.reports_old_account_key());
    fixture.proxy.program = None;

    fixture.hsm("key generate-asymmetric-pair ec --curve p384 --usage sign --label large");
    fixture.configure("large", "");
    let account = fixture.acme("account", "(unrestricted)");
    assert_eq!(fixture.acme("restrict", "key: large-restricted (restricted)"), account);

    // An earlier release has restricted this key's account at another CA.
    let account = fixture.use_unrestricted_key("second");
    fixture.create_restricted("second-restricted", KeyAlgorithm::P256);
    assert_eq!(fixture.acme("restrict", "key: second-restricted-p384 (restricted)"), account);
}
