//! Rules for wrapping keys, and for the attributes of unwrapped and derived keys.
//!
//! A wrapped key carries no attributes, and the same derivation yields the same key again. So a
//! user could have one key under two handles, with conflicting usages (Clulow 2003, "key conjuring"
//! and re-import). Therefore unwrapped and derived keys can't wrap, unwrap or derive, and they are
//! always sensitive.

use keycore_wire::{
    Attribute, Attributes, KeyAlgorithm, KeyInfo, KeyTemplate, RefusalCode, UsageOption,
};

use crate::denial::Denial;
use crate::options::RsaPurposes;
use crate::policy::attributes::{self, Origin};
use crate::policy::key_cache::LoadedKey;

/// Usages that neither an unwrapped nor a derived key can have.
const FORBIDDEN_USAGES: Attributes = Attributes::WRAP.with(Attributes::DERIVE);

/// Checks that `wrapping` may wrap `target`. The caller has checked that the user may use both.
///
/// # Errors
///
/// `KeyNotSuitable`, with the rule that was broken.
pub(crate) fn check_wrap(wrapping: &KeyInfo, target: &KeyInfo) -> Result<(), Denial> {
    attributes::require(wrapping, Attribute::Wrap)?;
    let wrapping_attributes = wrapping.attributes;
    let target_attributes = target.attributes;
    let refused = |detail: &str| Err(Denial::new(RefusalCode::KeyNotSuitable, detail));
    if !target_attributes.has(Attribute::Extractable) {
        return refused("the key to be wrapped is not extractable");
    }
    if target_attributes.has(Attribute::WrapWithTrusted)
        && !wrapping_attributes.has(Attribute::Trusted)
    {
        return refused(
            "the key can only be wrapped by a trusted key, and no admin has marked the wrapping \
             key as trusted",
        );
    }
    if target_attributes.has(Attribute::Sensitive)
        && !wrapping_attributes.has_any(Attributes::of(&[Attribute::Local, Attribute::Trusted]))
    {
        return refused(
            "the wrapping key has existed outside the HSM: it can wrap sensitive keys only \
             if an admin marks it trusted",
        );
    }
    match wrapping.wrap_template {
        Some(template) if !template.matches(target_attributes) => {
            refused("the key does not match the wrapping key's template")
        }
        _ => Ok(()),
    }
}

/// Checks that `target` may be wrapped for a public key. Its private key is outside the HSM, as
/// that of an imported wrapping key is.
///
/// # Errors
///
/// `KeyNotSuitable`.
pub(crate) fn check_wrap_for_public_key(target: &KeyInfo, is_trusted: bool) -> Result<(), Denial> {
    attributes::require(target, Attribute::Extractable)?;
    let protected = Attributes::of(&[Attribute::Sensitive, Attribute::WrapWithTrusted]);
    if target.attributes.has_any(protected) && !is_trusted {
        let detail = "the key is sensitive or wrap-with-trusted: an admin has to trust the public \
                      key first, with `hsm user trusted-keys`";
        return Err(Denial::new(RefusalCode::KeyNotSuitable, detail));
    }
    Ok(())
}

/// Returns the attributes of a key that `unwrapping` unwraps, for the template `requested`.
///
/// # Errors
///
/// `KeyNotSuitable`, `InvalidAttributes`.
pub(crate) fn attributes_of_unwrapped(
    unwrapping: &KeyInfo,
    algorithm: KeyAlgorithm,
    requested: &KeyTemplate,
    rsa: RsaPurposes,
) -> Result<Attributes, Denial> {
    attributes::require(unwrapping, Attribute::Unwrap)?;
    let template = unwrapping.unwrap_template.unwrap_or_default();
    // A key that must end with its session is not modifiable either, or else `KeepKey` would make
    // it permanent.
    let off = template.off.set(
        Attribute::Modifiable,
        template.off.has_any(Attributes::of(&[Attribute::Token, Attribute::Modifiable])),
    );
    let effective = requested.attributes.with(template.on).without(off);
    let trusted = unwrapping.attributes.has(Attribute::Trusted);
    let protected = trusted || effective.has(Attribute::WrapWithTrusted);
    finalize_attributes(
        algorithm,
        requested,
        effective.set(Attribute::WrapWithTrusted, protected),
        rsa,
    )
}

/// Returns the attributes of a key that is derived from `base`, for the template `requested`. It is
/// not `local`, because the other party of a key agreement knows it, too.
///
/// # Errors
///
/// As [`attributes_of_unwrapped`].
pub(crate) fn attributes_of_derived(
    base: &KeyInfo,
    algorithm: KeyAlgorithm,
    requested: &KeyTemplate,
) -> Result<Attributes, Denial> {
    let usage = if base.algorithm.is_ml_kem() { Attribute::Decrypt } else { Attribute::Derive };
    attributes::require(base, usage)?;
    attributes_of_shared_secret(algorithm, requested)
}

/// Like [`attributes_of_derived`], for an encapsulation, which uses only a public key.
pub(crate) fn attributes_of_shared_secret(
    algorithm: KeyAlgorithm,
    requested: &KeyTemplate,
) -> Result<Attributes, Denial> {
    finalize_attributes(algorithm, requested, requested.attributes, RsaPurposes::One)
}

/// Checks the options of a key that `unwrapping` unwraps. A copy of an ML-KEM key could otherwise
/// reveal the secrets that the original keeps in the engine.
///
/// # Errors
///
/// `KeyNotSuitable`.
pub(crate) fn check_options_of_unwrapped(
    unwrapping: &LoadedKey,
    algorithm: KeyAlgorithm,
    requested: &[UsageOption],
) -> Result<(), Denial> {
    let option = UsageOption::ReadableSecrets;
    if algorithm.is_ml_kem() && requested.contains(&option) && unwrapping.require(option).is_err() {
        let detail = format!(
            "an unwrapped ML-KEM key gets {option} only from an RSA key that has it, and that only \
             unwraps"
        );
        return Err(Denial::new(RefusalCode::KeyNotSuitable, detail));
    }
    Ok(())
}

/// Checks the attributes that a key of any algorithm may have when it is unwrapped or derived.
///
/// # Errors
///
/// `InvalidAttributes`.
pub(crate) fn check_purpose(attributes: Attributes) -> Result<(), Denial> {
    if attributes.has_any(FORBIDDEN_USAGES) {
        return Err(attributes::invalid(
            "an unwrapped or derived key can't wrap, unwrap or derive",
        ));
    }
    Ok(())
}

/// Returns the final attributes of an unwrapped or derived key: it is sensitive, and otherwise
/// treated as imported.
fn finalize_attributes(
    algorithm: KeyAlgorithm,
    requested: &KeyTemplate,
    attributes: Attributes,
    rsa: RsaPurposes,
) -> Result<Attributes, Denial> {
    check_purpose(attributes)?;
    let attributes = attributes.set(Attribute::Sensitive, true);
    let template = KeyTemplate { attributes, ..requested.clone() };
    attributes::for_new_key(Origin::Imported, algorithm, &template, rsa)
}

#[cfg(test)]
mod tests;
