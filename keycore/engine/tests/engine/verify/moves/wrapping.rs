//! Moves that wrap and unwrap keys.

use std::rc::Rc;

use keycore_wire::{
    Attribute, Attributes, Hash, KeyAlgorithm, KeyForm, KeySource, RefusalCode, UnwrapExtended,
    UnwrapKey, WrapAlgorithm, WrapKey, WrapKeyFor, WrapMechanism, WrapRecipient,
};

use super::creation::{create, describe, with_each_purpose};
use crate::harness::random_key;
use crate::ml_kem::readable;
use crate::verify::knowledge::{Duties, Input, Key, Origin};
use crate::verify::offline::{self, CUSTOM_IV, OAEP};
use crate::verify::search::{Effect, Move, Search};

/// Returns every mechanism for a type of key, with SHA-256 as the only hash.
fn mechanisms(key: KeyAlgorithm) -> Vec<WrapAlgorithm<'static>> {
    let basic = WrapMechanism::all().filter(|mechanism| match mechanism {
        WrapMechanism::RsaOaep(hash) | WrapMechanism::RsaAes(hash) if *hash != Hash::Sha256 => {
            false
        }
        _ => mechanism.supports_key(key),
    });
    let extended = match key.is_rsa() {
        true => vec![WrapAlgorithm::RsaAes { oaep: OAEP, aes_len: 16 }],
        false => {
            vec![WrapAlgorithm::AES_PADDED, WrapAlgorithm::AesKw { iv: CUSTOM_IV, pkcs5: false }]
        }
    };
    basic.map(WrapAlgorithm::from).chain(extended).collect()
}

/// Returns a mechanism's name, with the parameter that distinguishes it from a basic one.
fn name(mechanism: WrapAlgorithm<'_>) -> String {
    match mechanism {
        WrapAlgorithm::RsaAes { aes_len: 16, .. } => format!("{mechanism}/aes-128"),
        WrapAlgorithm::AesKw { iv: CUSTOM_IV, .. } => format!("{mechanism}/custom-iv"),
        _ => mechanism.to_string(),
    }
}

fn is_worth_wrapping(key: &Key) -> bool {
    key.is_given || key.has(Attribute::Extractable)
}

/// Wraps keys under the keys in the engine.
pub(super) fn wrap(search: &mut Search<'_>) {
    for wrapping in search.pick_keys(|key| key.has(Attribute::Wrap)) {
        for mechanism in search.pick(mechanisms(wrapping.info.algorithm)) {
            for key in search.pick_keys(is_worth_wrapping) {
                // Another copy of the key would give an equivalent result.
                let result = format!("{} under {} {}", key.value, wrapping.value, name(mechanism));
                if search.is_done(&result) {
                    continue;
                }
                let step = Move::new(name(mechanism)).key(&key, Effect::Manage);
                let step = step.key(&wrapping, Effect::Transport);
                let wrapping = wrapping.info.id;
                let recipient = match mechanism {
                    WrapAlgorithm::AES_PADDED => WrapRecipient::AesPadded(wrapping),
                    _ => WrapRecipient::KeyExtended(wrapping, mechanism),
                };
                let basic = mechanism.basic().and_then(|mechanism| {
                    search.send(&step, &WrapKey { wrapping, key: key.info.id, mechanism }).ok()
                });
                let extended = WrapKeyFor { key: key.info.id, recipient };
                if let Some(wrapped) = basic.or_else(|| search.send(&step, &extended).ok()) {
                    search.is_first(result);
                    search.known.add_input(&wrapped.bytes, key.duties);
                }
            }
        }
    }
}

/// Wraps keys for the public half of each RSA key that unwraps or decrypts.
pub(super) fn wrap_for_public_key(search: &mut Search<'_>) {
    let private = Attributes::of(&[Attribute::Unwrap, Attribute::Decrypt]);
    let is_recipient =
        |key: &Key| key.info.algorithm.is_rsa() && key.info.attributes.has_any(private);
    for public in search.pick_keys(is_recipient) {
        let spki = &public.spki;
        let recipients = mechanisms(KeyAlgorithm::Rsa2048).into_iter().map(|mechanism| {
            let extended = WrapRecipient::RsaExtended(spki, mechanism);
            let basic = mechanism.basic().map(|basic| WrapRecipient::Rsa(spki, basic));
            (name(mechanism), basic.unwrap_or(extended))
        });
        let pkcs1 = ("rsa-pkcs1".to_owned(), WrapRecipient::RsaPkcs1(spki));
        for (name, recipient) in search.pick(recipients.chain([pkcs1])) {
            for key in search.pick_keys(is_worth_wrapping) {
                let result = format!("{} for {} {name}", key.value, public.value);
                if search.is_done(&result) {
                    continue;
                }
                // An admin's trust counts as a revision of the recipient.
                let revision = public.revision;
                let step =
                    Move::new(format!("{name} for {} (revision {revision})", public.info.label));
                let step = step.key(&key, Effect::Manage).after(&public.origin);
                if let Ok(wrapped) = search.send(&step, &WrapKeyFor { key: key.info.id, recipient })
                {
                    search.is_first(result);
                    search.known.add_input(&wrapped.bytes, key.duties);
                }
            }
        }
    }
}

/// Wraps the searcher's own key under itself and, as any sender could, for each RSA key.
pub(super) fn wrap_offline(search: &mut Search<'_>) {
    let mut recipients =
        vec![("itself".to_owned(), WrapMechanism::AesKwp, search.known_aes.clone())];
    for key in search.known.keys.iter().filter(|key| key.is_secret && key.is_rsa_unwrapping()) {
        for mechanism in [WrapMechanism::RsaOaep, WrapMechanism::RsaAes] {
            recipients.push((
                key.info.label.to_string(),
                mechanism(Hash::Sha256),
                key.spki.clone(),
            ));
        }
    }
    for (name, mechanism, key) in recipients {
        let wrapped = offline::wrap(mechanism, &key, &search.known_aes);
        let text = format!("offline: wrap a known key under {name} with {mechanism}");
        search.known.step(Origin::default(), text);
        search.known.add_input(&wrapped, Duties::default());
    }
}

/// Concatenates two inputs.
pub(super) fn join(search: &mut Search<'_>) {
    for head in search.pick_inputs() {
        for tail in search.pick_inputs() {
            search.known.inputs.push(Rc::new(Input {
                name: format!("{}+{}", head.name, tail.name),
                bytes: [&head.bytes[..], &tail.bytes].concat(),
                duties: Duties::default(),
                origin: head.origin.and(&tail.origin),
            }));
        }
    }
}

/// Unwraps each input. One that decrypts is then unwrapped in each form and for each purpose.
pub(super) fn unwrap(search: &mut Search<'_>) {
    // The searcher unwraps offline with the keys that it knows.
    for key in search.pick_keys(|key| key.has(Attribute::Unwrap) && key.is_secret) {
        for mechanism in search.pick(mechanisms(key.info.algorithm)) {
            for input in search.pick_inputs() {
                if !search.is_first(format!(
                    "unwrap {} {} {} {}",
                    key.index,
                    key.revision,
                    name(mechanism),
                    input.name
                )) {
                    continue;
                }
                let unwrap = |search: &mut Search<'_>, form, attributes| {
                    unwrap_one(search, &key, mechanism, &input, form, attributes)
                };
                // Any plaintext is a generic secret, unless it is as long as an RSA key.
                let form =
                    if input.bytes.len() > 1000 { KeyForm::Pkcs8 } else { KeyForm::GenericSecret };
                let is_new = match unwrap(search, form, Attributes::SIGN) {
                    Ok(value) => search.is_first(format!("unwrapped {value} {}", key.index)),
                    Err(code) => code == Some(RefusalCode::InvalidAttributes),
                };
                if is_new {
                    for form in search.pick([KeyForm::Aes, KeyForm::GenericSecret, KeyForm::Pkcs8])
                    {
                        with_each_purpose(search, &|search, attributes| {
                            unwrap(search, form, attributes).is_ok()
                        });
                    }
                }
            }
        }
    }
}

/// Returns the [`Key::value`] of the unwrapped key.
fn unwrap_one(
    search: &mut Search<'_>,
    key: &Rc<Key>,
    mechanism: WrapAlgorithm<'_>,
    input: &Input,
    form: KeyForm,
    attributes: Attributes,
) -> Result<String, Option<RefusalCode>> {
    let step = Move::new(format!("{} {form:?} {attributes}", name(mechanism)));
    let step = step.key(key, Effect::Transport).input(input);
    let request = UnwrapKey {
        idempotency_key: random_key(),
        unwrapping: key.info.id,
        mechanism: mechanism.basic().unwrap_or(WrapMechanism::AesKw),
        form,
        wrapped: &input.bytes,
        template: search.template(attributes),
    };
    // With this option, a copy of an ML-KEM key would reveal the secrets of the ciphertexts.
    let with_option = (form == KeyForm::Pkcs8 && !search.known.ciphertexts.is_empty()).then(|| {
        let step = Move::new(format!("{} {attributes} readable-secrets", name(mechanism)));
        let source = KeySource::UnwrapExtended(UnwrapExtended { mechanism, ..(&request).into() });
        search.send(&step.key(key, Effect::Transport).input(input), &readable(source))
    });
    let info = if let Some(Ok(details)) = with_option {
        Ok(details.key.info)
    } else if mechanism.basic().is_some() {
        search.send(&step, &request)
    } else if mechanism == WrapAlgorithm::AES_PADDED {
        create(search, &step, KeySource::UnwrapPadded(request))
    } else {
        let request = UnwrapExtended { mechanism, ..(&request).into() };
        create(search, &step, KeySource::UnwrapExtended(request))
    }?;
    let key = Key { duties: input.duties, ..describe(search, info) };
    Ok(search.known.add_key(key).value.clone())
}
