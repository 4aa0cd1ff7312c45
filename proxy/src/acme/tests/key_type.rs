//! The type of a site's key if `key-type` is unset.

use std::sync::atomic::Ordering::Relaxed;

use keycore_wire::KeyAlgorithm::{self, P256, P384};
use keycore_wire::{Attribute, KeyInfo, KeyLabel, Refusal, RefusalCode};

use super::fixture::{Fixture, on_path};
use super::mock_ca::CaResponse;
use crate::acme::site_key;
use crate::signing::CertificateKeys;

/// Returns a site with a P-256 key of an earlier release, whose certificate is due.
async fn upgraded() -> Fixture {
    let mut fixture = Fixture::new(|_, _| None).await;
    fixture.client.settings.key_type = None;
    fixture
}

fn label(algorithm: KeyAlgorithm) -> KeyLabel {
    site_key::label("a.example", algorithm).unwrap()
}

async fn certified_key(fixture: &Fixture) -> KeyInfo {
    let chain = fixture.site.certificate().await.unwrap();
    fixture.keys.find_by_public_key(chain.spki_sha256()).unwrap().unwrap()
}

/// Orders a certificate now, and returns its key.
async fn renew(fixture: &mut Fixture) -> KeyInfo {
    let before = fixture.certificate();
    fixture.progress.is_forced = true;
    let lines = fixture.attempt().await;
    assert_ne!(fixture.certificate(), before, "{lines:#?}");
    certified_key(fixture).await
}

#[tokio::test]
async fn a_renewal_moves_to_p384_and_later_ones_rotate_that_key() {
    let mut fixture = upgraded().await;
    let old = certified_key(&fixture).await;
    let first = renew(&mut fixture).await;
    assert_eq!(first.label, label(P384));
    // Other proxies still serve it.
    assert_eq!(fixture.keys.find(&label(P256)).unwrap().unwrap().info, old);
    let second = renew(&mut fixture).await;
    assert_eq!((second.algorithm, second.predecessor), (P384, Some(first.id)));
}

#[tokio::test]
async fn without_renew_key_the_present_key_stays() {
    let mut fixture = upgraded().await;
    fixture.client.settings.renew_key = false;
    let old = certified_key(&fixture).await;
    assert_eq!(renew(&mut fixture).await, old);

    fixture.client.settings.renew_key = true;
    let new = renew(&mut fixture).await;
    fixture.client.settings.renew_key = false;
    assert_eq!(renew(&mut fixture).await, new);

    // Another proxy's move does not affect one that keeps its key.
    fixture.make_due();
    assert_eq!(renew(&mut fixture).await, old);
}

#[tokio::test]
async fn a_new_key_is_p384_unless_the_device_lacks_that() {
    let of_token = Refusal::new(RefusalCode::MechanismNotOffered, "no such curve");
    for (refusal, expected) in [(None, P384), (Some(of_token), P256)] {
        let mut fixture = upgraded().await;
        fixture.client.settings.renew_key = false;
        fixture.keys.remove(&label(P256));
        if let Some(refusal) = refusal {
            fixture.keys.p384_refusal.set(refusal).unwrap();
        }
        fixture.attempt().await;
        assert_eq!(certified_key(&fixture).await.algorithm, expected);
    }
}

#[tokio::test]
async fn a_failing_device_gets_no_new_p256_key() {
    let mut fixture = upgraded().await;
    fixture.keys.remove(&label(P256));
    let failure = Refusal::new(RefusalCode::Overloaded, "device main: CKR_GENERAL_ERROR");
    fixture.keys.p384_refusal.set(failure).unwrap();
    fixture.attempt().await;
    assert_eq!(fixture.keys.find(&label(P256)).unwrap(), None);
}

#[tokio::test]
async fn a_key_never_moves_from_a_device_into_software() {
    let mut fixture = upgraded().await;
    fixture.keys.remove_attributes(&label(P256), &[Attribute::Local]);
    let key = renew(&mut fixture).await;
    assert!(key.algorithm == P256 && key.is_confined_to_device(), "{key:?}");
    assert_eq!(fixture.keys.find(&label(P384)).unwrap(), None);

    fixture.keys.is_bound.store(true, Relaxed);
    let key = renew(&mut fixture).await;
    assert!(key.algorithm == P384 && key.is_confined_to_device(), "{key:?}");
}

#[tokio::test]
async fn a_software_key_of_another_proxy_does_not_replace_one_in_a_device() {
    let mut fixture = upgraded().await;
    assert_eq!(renew(&mut fixture).await.algorithm, P384);
    fixture.make_due();
    fixture.keys.remove_attributes(&label(P256), &[Attribute::Local]);
    assert!(renew(&mut fixture).await.is_confined_to_device());
}

#[tokio::test]
async fn an_order_from_before_the_upgrade_keeps_its_key() {
    let mut fixture = Fixture::new(on_path("/certificate", |_, _| CaResponse::new(503, ""))).await;
    fixture.attempt().await;
    assert!(fixture.progress.is_finalized);
    fixture.client.settings.key_type = None;
    let log = fixture.attempt().await.concat();
    assert!(log.contains("resuming an earlier order"), "{log}");
    assert_eq!(fixture.keys.find(&label(P384)).unwrap(), None);
}
