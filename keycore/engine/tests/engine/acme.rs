//! Restricted ACME account keys. The bounded search offers them to all other operations.

use keycore_audit::Command;
use keycore_wire::der::{BIT_STRING, SEQUENCE, element};
use keycore_wire::{
    AcmeJwk, AcmePayload, Attribute, AttributeChange, Attributes, CreateKey, DeleteKey, EcPoint,
    KeyAlgorithm, KeyId, KeySelector, KeySource, PublicKey, RefusalCode, Role, RotateAndKeep,
    SetAttribute, SetKeyState, ShareKey, SignAcme, StateChange, ZeroizeKeys, encode_request,
};

use crate::harness::{Client, World, name, random_key};
use crate::stolen_proxy::csr_for;

pub(crate) fn account_key(client: &mut Client) -> KeyId {
    let create =
        CreateKey::acme_account(random_key(), "account".parse().unwrap(), KeyAlgorithm::P256);
    client.call(&create).unwrap().key.info.id
}

pub(crate) fn request(key: KeyId, payload: AcmePayload) -> SignAcme {
    let [url, nonce, account] =
        ["https://ca.test/a", "nonce", "https://ca.test/1"].map(|text| text.parse().unwrap());
    SignAcme::new(key, url, Some(nonce), Some(account), payload)
}

/// Returns a CSR with an empty signature, which only the CA verifies.
pub(crate) fn signed_csr(spki: &[u8]) -> Vec<u8> {
    element(SEQUENCE, &[&csr_for(spki), &[SEQUENCE, 0], &[BIT_STRING, 1, 0]])
}

#[test]
fn an_order_is_finalized_only_with_one_csr_of_the_callers_own_key() {
    let (_world, replica) = World::active();
    replica.client_of("root").create_user("other", Role::CryptoUser).unwrap();
    let [mut web, mut other] = ["web", "other"].map(|user| replica.client_of(user));
    let key = account_key(&mut web);
    let [own, shared] = [&mut web, &mut other].map(|client| {
        let id = client.generate(KeyAlgorithm::P256, Attributes::TLS_SERVER, "site").id;
        client.call(&PublicKey { key: KeySelector::Id(id) }).unwrap()
    });
    other.call(&ShareKey { key: shared.info.id, with: name("web") }).unwrap();
    let finalize = |site_key, csr| request(key, AcmePayload::Finalize { site_key, csr });
    web.call(&finalize(own.info.id, signed_csr(&own.spki))).unwrap();
    let refusal = web.refused(&finalize(shared.info.id, signed_csr(&shared.spki)));
    assert_eq!(refusal, RefusalCode::PermissionDenied);

    let info = csr_for(&own.spki);
    let pem = element(BIT_STRING, &[b"\0\n-----BEGIN CERTIFICATE REQUEST-----\n"]);
    for csr in [
        signed_csr(&shared.spki),
        [signed_csr(&own.spki), vec![0]].concat(),
        element(SEQUENCE, &[&info, &[SEQUENCE, 0], &[BIT_STRING, 1, 0], &info]),
        element(SEQUENCE, &[&info, &[SEQUENCE, 0], &pem]),
        info,
    ] {
        assert_eq!(web.refused(&finalize(own.info.id, csr)), RefusalCode::KeyNotSuitable);
    }
}

#[test]
fn a_key_that_could_sign_anything_else_is_no_account_key() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    for (label, mechanisms, is_extractable) in
        [("any", "", false), ("two", "acme ecdsa", false), ("extractable", "acme", true)]
    {
        let mut create =
            CreateKey::acme_account(random_key(), label.parse().unwrap(), KeyAlgorithm::P384);
        create.options.restrictions.mechanisms =
            mechanisms.split_whitespace().map(str::to_owned).collect();
        let KeySource::Generate(generate) = &mut create.source else { unreachable!() };
        let attributes = &mut generate.template.attributes;
        *attributes = attributes.set(Attribute::Extractable, is_extractable);
        let key = web.call(&create).unwrap().key.info.id;
        assert_eq!(web.refused(&request(key, AcmePayload::Read)), RefusalCode::KeyNotSuitable);
    }
}

#[test]
fn only_an_admin_can_destroy_an_account_key() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = account_key(&mut web);
    let state = |change| SetKeyState { key, change, seen: u64::MAX };
    let set = |change| SetAttribute { key, change };
    let refusals = [
        web.refused(&DeleteKey { key }),
        web.refused(&state(StateChange::ScheduleDeletion { after_secs: 7 * 24 * 3600 })),
        web.refused(&RotateAndKeep { idempotency_key: random_key(), key }),
        web.refused(&set(AttributeChange::Label("other".parse().unwrap()))),
        web.refused(&set(AttributeChange::Set(Attribute::Sign, false))),
        web.refused(&set(AttributeChange::Set(Attribute::Destroyable, true))),
    ];
    assert_eq!(refusals, [RefusalCode::AttributeFixed; 6]);
    let read = request(key, AcmePayload::Read);
    web.call(&state(StateChange::Disable)).unwrap();
    assert_eq!(web.refused(&read), RefusalCode::KeyDisabled);
    web.call(&state(StateChange::Enable)).unwrap();
    web.call(&read).unwrap();
    replica.client_of("root").call(&ZeroizeKeys { user: name("web") }).unwrap();
    assert_eq!(replica.client_of("web").refused(&read), RefusalCode::NotFound);
}

#[test]
fn a_request_cannot_leave_its_template() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = account_key(&mut web);
    // With `kid`, this would change the account's contacts.
    let contacts = vec!["mailto:a@b.test".parse().unwrap()];
    let update = AcmePayload::NewAccount { terms_agreed: true, contacts, binding: None };
    assert_eq!(web.refused(&request(key, update)), RefusalCode::Malformed);

    let names = vec!["a.test".parse().unwrap()];
    let order = AcmePayload::NewOrder { names, profile: None, replaces: "x".parse().ok() };
    let mut body = Vec::new();
    encode_request(&request(key, order), &mut body).unwrap();
    for (last, is_signed) in [(b'y', true), (b'"', false), (b'\\', false), (b'\n', false)] {
        *body.last_mut().unwrap() = last;
        assert_eq!(web.send(&body).body[0] == 0, is_signed, "{last}");
    }
}

#[test]
fn all_names_of_the_largest_order_are_on_disk_before_the_reply() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = account_key(&mut web);
    let texts: Vec<_> = (0..100).map(|index| format!("{index:a>253}")).collect();
    let names = texts.iter().map(|text| text.parse().unwrap()).collect();
    let order = AcmePayload::NewOrder { names, profile: None, replaces: None };
    let syncs = replica.audit.syncs();
    web.call(&request(key, order)).unwrap();
    assert!(replica.audit.syncs() > syncs);
    web.call(&request(key, AcmePayload::Read)).unwrap();
    let details = replica.audit.map(&replica.engine, |entry| {
        let is_kept = entry.operation == "SignAcme" && entry.command == Command::Management;
        is_kept.then(|| entry.detail.trim_start_matches("...").to_owned())
    });
    let recorded: String = details.into_iter().flatten().collect();
    assert_eq!(recorded, format!("new order for {}; https://ca.test/a", texts.join(" ")));
}

#[test]
fn an_account_is_given_only_to_a_successor_that_is_as_safe() {
    let (_world, replica) = World::active();
    replica.client_of("root").create_user("other", Role::CryptoUser).unwrap();
    let mut web = replica.client_of("web");
    for flaw in ["", "label", "point", "any", "copy", "change", "delete", "shared", "disabled"] {
        let label = format!("account{flaw}");
        let create = |label: &str, algorithm| {
            CreateKey::acme_account(random_key(), label.parse().unwrap(), algorithm)
        };
        let old = web.call(&create(&label, KeyAlgorithm::P256)).unwrap().key.info.id;
        let suffix = if flaw == "label" { "hidden" } else { "p384" };
        let mut new = create(&format!("{label}-{suffix}"), KeyAlgorithm::P384);
        let KeySource::Generate(generate) = &mut new.source else { unreachable!() };
        let template = &mut generate.template;
        match flaw {
            "any" => new.options.restrictions.mechanisms.clear(),
            "copy" => template.attributes = template.attributes.set(Attribute::Extractable, true),
            "change" | "disabled" => {
                template.attributes = template.attributes.set(Attribute::Modifiable, true);
            }
            "delete" => template.attributes = template.attributes.set(Attribute::Destroyable, true),
            "shared" => template.share_with.push(name("other")),
            _ => {}
        }
        let successor = web.call(&new).unwrap().key.info.id;
        let spki = web.call(&PublicKey { key: KeySelector::Id(successor) }).unwrap().spki;
        let Some(AcmeJwk::P384(mut new_key)) = AcmeJwk::from_spki(&spki) else { unreachable!() };
        if flaw == "point" {
            new_key = EcPoint::ZERO;
        } else if flaw == "disabled" {
            let change = StateChange::Disable;
            web.call(&SetKeyState { key: successor, change, seen: u64::MAX }).unwrap();
        }
        let old_key = EcPoint::ZERO;
        let give = AcmePayload::GiveAccount { old_key, successor, new_key, signature: [0; 96] };
        let refusal = web.call(&request(old, give)).err().map(|refusal| refusal.code);
        assert_eq!(refusal, (!flaw.is_empty()).then_some(RefusalCode::KeyNotSuitable), "{flaw}");
    }
}
