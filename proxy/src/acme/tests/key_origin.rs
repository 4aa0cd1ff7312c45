//! Keys that have the expected label, but may exist outside the engines.

use std::sync::atomic::Ordering;

use keycore_wire::{Attribute, Attributes, KeyAlgorithm, KeyTemplate};

use super::fixture::Stage;
use crate::signing::CertificateKeys;

#[tokio::test]
async fn no_certificate_is_ordered_for_an_imported_or_extractable_key() {
    for attribute in [Attribute::Local, Attribute::NeverExtractable] {
        let mut stage = Stage::new(|_, _| None).await;
        let label = stage.site.key_label(&stage.shared.settings).unwrap();
        stage.keys.remove_attribute(&label, attribute);
        stage.fails("was imported or is extractable, so no certificate is ordered").await;
        assert_eq!(stage.authority.times("POST /order"), 0);

        stage.keys.remove(&label);
        stage.attempt().await;
        assert_ne!(stage.certificate(), stage.before);
    }
}

#[tokio::test]
async fn the_old_key_is_certified_while_a_wrong_clock_prevents_its_rotation() {
    for clock_off in [false, true] {
        let mut stage = Stage::new(|_, _| None).await;
        stage.keys.clock_off.store(clock_off, Ordering::Relaxed);
        stage.attempt().await;
        assert_ne!(stage.certificate(), stage.before);
        let rotated = stage.keys.labels().iter().any(|label| label.starts_with("retired-"));
        assert_eq!(rotated, !clock_off);
    }
}

#[tokio::test]
async fn a_certificate_is_due_if_its_key_is_imported_or_missing() {
    let mut stage = Stage::new(|_, _| None).await;
    stage.attempt().await;
    let Stage { shared, site, schedule, keys, .. } = &mut stage;
    assert!(shared.until_due(site, schedule).await.is_some_and(|wait| !wait.is_zero()));
    let label = site.key_label(&shared.settings).unwrap();
    keys.remove_attribute(&label, Attribute::Local);
    assert_eq!(shared.until_due(site, schedule).await, None);
    keys.remove(&label);
    assert_eq!(shared.until_due(site, schedule).await, None);
}

#[tokio::test]
async fn an_imported_account_key_is_used_with_a_warning() {
    for is_imported in [false, true] {
        let mut stage = Stage::new(|_, _| None).await;
        let label = stage.shared.settings.account_key.clone();
        let template = KeyTemplate::new(label.clone(), Attributes::SIGN);
        stage.keys.make(KeyAlgorithm::P256, template).unwrap();
        if is_imported {
            stage.keys.remove_attribute(&label, Attribute::Local);
        }
        let lines = stage.attempt().await;
        let warns = lines.iter().any(|line| line.contains("acme.account-key: the key"));
        assert_eq!(warns, is_imported, "{lines:#?}");
        assert_ne!(stage.certificate(), stage.before);
    }
}
