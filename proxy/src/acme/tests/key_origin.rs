//! Keys that have the expected label, but may exist outside the engines.

use std::sync::atomic::Ordering;

use keycore_wire::{Attribute, Attributes, KeyAlgorithm, KeyTemplate};

use super::fixture::{DAY, Fixture};
use crate::signing::CertificateKeys;

/// The attributes that an imported key lacks.
const IMPORTED: [Attribute; 2] = [Attribute::Local, Attribute::NeverExtractable];

#[tokio::test]
async fn no_certificate_is_ordered_for_an_imported_or_extractable_key() {
    for attributes in [&[Attribute::NeverExtractable][..], &IMPORTED] {
        let mut fixture = Fixture::new(|_, _| None).await;
        let label = fixture.site.key_label(&fixture.client.settings).unwrap();
        fixture.keys.remove_attributes(&label, attributes);
        fixture.assert_fails("was imported or is extractable, so no certificate is ordered").await;
        assert_eq!(fixture.authority.request_count("POST /order"), 0);

        fixture.keys.remove(&label);
        fixture.attempt().await;
        assert_ne!(fixture.certificate(), fixture.before);
    }
}

#[tokio::test]
async fn a_planted_key_that_cannot_be_removed_is_skipped() {
    let mut fixture = Fixture::new(|_, _| None).await;
    let label = fixture.site.key_label(&fixture.client.settings).unwrap();
    fixture.keys.remove_attributes(&label, &IMPORTED);
    fixture.keys.remove_attributes(&label, &[Attribute::Modifiable, Attribute::Destroyable]);
    let planted = fixture.keys.find(&label).unwrap().unwrap().info.id;
    for expected in [1, 0] {
        fixture.make_due();
        let lines = fixture.attempt().await;
        let warnings = lines.iter().filter(|line| line.contains("skipping the unusable key"));
        assert_eq!(warnings.count(), expected, "{lines:#?}");
        assert_ne!(fixture.certificate(), fixture.before);
    }
    assert!(fixture.keys.labels().contains(&format!("hsm-proxy-acme-after-{planted}")));
}

#[tokio::test]
async fn the_old_key_is_certified_while_a_wrong_clock_prevents_its_rotation() {
    for clock_off in [false, true] {
        let mut fixture = Fixture::new(|_, _| None).await;
        fixture.keys.clock_off.store(clock_off, Ordering::Relaxed);
        fixture.attempt().await;
        assert_ne!(fixture.certificate(), fixture.before);
        let rotated = fixture.keys.labels().iter().any(|label| label.starts_with("retired-"));
        assert_eq!(rotated, !clock_off);
    }
}

#[tokio::test]
async fn a_certificate_is_due_if_its_key_is_imported_or_missing() {
    let mut fixture = Fixture::new(|_, _| None).await;
    fixture.attempt().await;
    let Fixture { client, site, schedule, keys, .. } = &mut fixture;
    assert!(client.until_due(site, schedule).await.is_some_and(|wait| !wait.is_zero()));
    let label = site.key_label(&client.settings).unwrap();
    keys.remove_attributes(&label, &IMPORTED);
    assert_eq!(client.until_due(site, schedule).await, None);
    keys.remove(&label);
    assert_eq!(client.until_due(site, schedule).await, None);
}

#[tokio::test]
async fn a_certificate_is_due_after_the_operators_rotation_but_not_after_another_renewal() {
    let mut fixture = Fixture::new(|_, _| None).await;
    fixture.attempt().await;
    let label = fixture.site.key_label(&fixture.client.settings).unwrap();
    let newest = |fixture: &Fixture| fixture.keys.find(&label).unwrap().unwrap();

    fixture.keys.rotate(newest(&fixture).info.id, DAY * 30).unwrap();
    let successor = newest(&fixture);
    fixture.attempt().await;
    let chain = fixture.site.certificate().await.unwrap();
    assert_eq!(chain.spki().as_ref(), successor.spki, "the new key is not rotated again");

    // A proxy with another state directory renews its own certificate.
    let own = fixture.certificate();
    fixture.progress.is_forced = true;
    fixture.attempt().await;
    assert_eq!(newest(&fixture).info.predecessor, Some(successor.info.id));
    std::fs::write(fixture.files.path().join("a.example.pem"), own).unwrap();
    let due_in = fixture.client.until_due(&fixture.site, &mut fixture.schedule).await;
    assert!(due_in.unwrap() > DAY, "{due_in:?}");
}

#[tokio::test]
async fn an_imported_account_key_is_used_with_a_warning() {
    for is_imported in [false, true] {
        let mut fixture = Fixture::new(|_, _| None).await;
        let label = fixture.client.settings.account_key.clone();
        let template = KeyTemplate::new(label.clone(), Attributes::SIGN);
        fixture.keys.make(KeyAlgorithm::P256, template).unwrap();
        if is_imported {
            fixture.keys.remove_attributes(&label, &IMPORTED);
        }
        let lines = fixture.attempt().await;
        let warns = lines.iter().any(|line| line.contains("acme.account-key: the key"));
        assert_eq!(warns, is_imported, "{lines:#?}");
        assert_ne!(fixture.certificate(), fixture.before);
        fixture.make_due();
        let lines = fixture.attempt().await;
        assert!(!lines.iter().any(|line| line.contains("acme.account-key")), "{lines:#?}");
    }
}

#[tokio::test]
async fn without_the_shared_store_the_retry_uses_the_old_key_and_http_01() {
    let mut fixture = Fixture::new(|_, _| None).await;
    fixture.client.observed.send_modify(|it| it.has_plain_listener = true);
    fixture.client.open_account(false).await.unwrap();
    fixture.keys.is_read_only.store(true, Ordering::Relaxed);
    for _ in 0..2 {
        fixture.attempt().await;
        assert_eq!(fixture.certificate(), fixture.before);
    }
    let lines = fixture.attempt().await;
    assert_ne!(fixture.certificate(), fixture.before, "{lines:#?}");
}
