//! Finds private keys, and reads their attributes and public keys.

use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{self, UnparsedPublicKey};
use cryptoki::mechanism::Mechanism;
use cryptoki::object::{Attribute, AttributeType, ObjectClass, ObjectHandle};
use data_encoding::HEXLOWER;
use keycore_link::device::{Failure, KeyReference, MAX_REFERENCE, is_temporary_label};
use keycore_wire::KeyAlgorithm;
use x509_parser::parse_x509_certificate;

use super::TokenSession;
use super::error::{device_fault, fault, is_session_lost};
use crate::failure::Fault;
use crate::protocol::KeyDescription;
use crate::signature::{Curve, KeyType, key_algorithm, rsa_spki};
use crate::uri::{KeyUri, key_uri};

/// The most objects that a search returns, and that an error lists.
const MAX_CANDIDATES: usize = 5;

/// The size limit of an attribute in bytes. DER is only parsed up to this size.
const MAX_ATTRIBUTE: usize = 16 << 10;

/// The length of the `CKA_ID` that the link requests for a new key.
pub(super) const ID_LEN: usize = 16;

/// The start of the label of every key that the link generates.
const OWN_PREFIX: &str = "hsm-";

/// The time limit of the search for temporary keys, which reads the label of every private key.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// Finds the key of a URI, and refuses it unless it may sign.
pub(super) fn describe_signing_key(
    session: &TokenSession,
    uri: &str,
) -> Result<KeyDescription, Fault> {
    let object = find_by_uri(session, ObjectClass::PRIVATE_KEY, uri)?;
    if flag(session, object, AttributeType::Sign)? == Some(false) {
        return Err(Fault::refused(
            "the key may not sign (CKA_SIGN is false); a key that unseals can't be adopted",
        ));
    }
    let found = reference(session, object)?;
    // The engines must recognize a key of theirs, even if the token has assigned another id.
    let requested = found.label.strip_prefix(OWN_PREFIX).map(|id| HEXLOWER.decode(id.as_bytes()));
    if let Some(Ok(id)) = requested
        && id.len() == ID_LEN
        && id != found.id
        && search(session, ObjectClass::PRIVATE_KEY, Some(&id), None)?.is_empty()
    {
        return describe(session, object, KeyReference { id, label: found.label });
    }
    describe(session, object, found)
}

pub(super) fn describe(
    session: &TokenSession,
    object: ObjectHandle,
    key: KeyReference,
) -> Result<KeyDescription, Fault> {
    // A key that was imported, or was once extractable, may have a copy outside the device.
    let was_confined = flag(session, object, AttributeType::NeverExtractable)?;
    let extractable = match flag(session, object, AttributeType::Extractable)? {
        Some(true) => Some(true),
        _ => was_confined.map(|was_confined| !was_confined),
    };
    Ok(KeyDescription { spki: public_key(session, object, &key)?, key, extractable })
}

pub(super) fn find_by_uri(
    session: &TokenSession,
    class: ObjectClass,
    uri: &str,
) -> Result<ObjectHandle, Fault> {
    let uri = uri.parse::<KeyUri>().map_err(|error| Fault::refused(error.to_string()))?;
    if !uri.token.matches(&session.state.token.attributes) {
        return Err(Failure::NotFound("the key's URI names another token".into()).into());
    }
    let mut found = search(session, class, uri.id.as_deref(), uri.label.as_deref())?;
    if let (true, Some(id), Some(label)) = (found.is_empty(), uri.id, uri.label) {
        found = with_assigned_id(session, class, &KeyReference { id, label })?;
    }
    only(session, &found, "matches the URI")
}

/// The label only decides between keys with the same id, so a key can be renamed.
pub(super) fn find_by_reference(
    session: &TokenSession,
    key: &KeyReference,
) -> Result<ObjectHandle, Fault> {
    let Some(spki) = key.public_key() else {
        let found = related(session, ObjectClass::PRIVATE_KEY, key)?;
        return only(session, &found, &format!("is {}", key_uri(key)));
    };
    let found = search(session, ObjectClass::PRIVATE_KEY, None, Some(&key.label))?;
    if found.len() > 1 {
        for &object in &found {
            if has_public_key(session, object, spki)? {
                return Ok(object);
            }
        }
    }
    only(session, &found, &format!("is {}", key_uri(key)))
}

/// Whether a private key is known to belong to this public key.
fn has_public_key(
    session: &TokenSession,
    object: ObjectHandle,
    spki: &[u8],
) -> Result<bool, Fault> {
    const MESSAGE: &[u8] = b"hsm-device-link key test";
    match spki_from_attributes(session, object) {
        Ok(Some(own)) => return Ok(own == spki),
        Ok(None) => {}
        Err(Fault::Request(_)) => return Ok(false),
        Err(fault) => return Err(fault),
    }
    // A private EC key lacks its public point, so only a signature can tell.
    let Some(algorithm) = key_algorithm(spki) else { return Ok(false) };
    let KeyType::Ec(curve) = KeyType::new(algorithm)? else { return Ok(false) };
    let verifier = match algorithm {
        KeyAlgorithm::P256 => &signature::ECDSA_P256_SHA256_ASN1,
        KeyAlgorithm::P384 => &signature::ECDSA_P384_SHA256_ASN1,
        _ => &signature::ECDSA_P521_SHA256_ASN1,
    };
    match session.handle.sign(&Mechanism::Ecdsa, object, digest(&SHA256, MESSAGE).as_ref()) {
        Ok(signed) => Ok(curve.der_signature(&signed).is_some_and(|signed| {
            UnparsedPublicKey::new(verifier, spki).verify(MESSAGE, &signed).is_ok()
        })),
        Err(error) if is_session_lost(&error) => Err(device_fault(error)),
        Err(_) => Ok(false),
    }
}

/// Returns the labels of the keys that `check` has left. PKCS#11 can't search for a prefix.
pub(super) fn temporary_keys(session: &TokenSession) -> Result<Vec<String>, Fault> {
    let deadline = Instant::now() + LISTING_TIMEOUT;
    let template = [Attribute::Class(ObjectClass::PRIVATE_KEY)];
    let mut labels = Vec::new();
    for object in session.handle.find_objects(&template).map_err(fault)? {
        if Instant::now() > deadline {
            return Err(Fault::refused("the device takes too long to list its keys"));
        }
        let label = bytes(session, object, AttributeType::Label)?.unwrap_or_default();
        labels.extend(String::from_utf8(label).ok().filter(|label| is_temporary_label(label)));
    }
    session.check_login()?;
    labels.sort_unstable();
    labels.dedup();
    Ok(labels)
}

/// Returns the first few objects of a class with these attributes.
pub(super) fn search(
    session: &TokenSession,
    class: ObjectClass,
    id: Option<&[u8]>,
    label: Option<&str>,
) -> Result<Vec<ObjectHandle>, Fault> {
    let mut template = vec![Attribute::Class(class)];
    template.extend(id.map(|id| Attribute::Id(id.to_vec())));
    template.extend(label.map(|label| Attribute::Label(label.into())));
    let objects = session.handle.iter_objects(&template).map_err(fault)?;
    let found: Vec<_> = objects.take(MAX_CANDIDATES).collect::<Result<_, _>>().map_err(fault)?;
    if found.is_empty() {
        // Without a login, private keys are merely invisible.
        session.check_login()?;
    }
    Ok(found)
}

/// Returns the id and label by which a key can be found again.
pub(super) fn reference(
    session: &TokenSession,
    object: ObjectHandle,
) -> Result<KeyReference, Fault> {
    let read = |kind| {
        let value = bytes(session, object, kind)?;
        Ok::<_, Fault>(value.filter(|value| value.len() <= MAX_REFERENCE).unwrap_or_default())
    };
    let id = read(AttributeType::Id)?;
    let label = String::from_utf8(read(AttributeType::Label)?).unwrap_or_default();
    if id.is_empty() && label.is_empty() {
        return Err(Fault::refused("the key has neither an id nor a label: give it one"));
    }
    Ok(KeyReference { id, label })
}

/// Returns an object's id. Unlike [`reference()`], it does not take an error for an empty id.
pub(super) fn id(session: &TokenSession, object: ObjectHandle) -> Result<Vec<u8>, Fault> {
    Ok(match session.handle.get_attributes(object, &[AttributeType::Id]).map_err(fault)?.pop() {
        Some(Attribute::Id(id)) => id,
        _ => Vec::new(),
    })
}

/// Returns the SubjectPublicKeyInfo from the private key, a public key or a certificate.
pub(super) fn public_key(
    session: &TokenSession,
    private: ObjectHandle,
    key: &KeyReference,
) -> Result<Option<Vec<u8>>, Fault> {
    if let Some(spki) = spki_from_attributes(session, private)? {
        return Ok(Some(spki));
    }
    // The public key may have no label, but it has the id that the token gave the private key.
    let id = bytes(session, private, AttributeType::Id)?.unwrap_or_else(|| key.id.clone());
    let key = &KeyReference { id, label: key.label.clone() };
    if let [public] = *related_if_supported(session, ObjectClass::PUBLIC_KEY, key)?
        && let Some(spki) = spki_from_attributes(session, public)?
    {
        return Ok(Some(spki));
    }
    let [certificate] = *related_if_supported(session, ObjectClass::CERTIFICATE, key)? else {
        return Ok(None);
    };
    let der = bytes(session, certificate, AttributeType::Value)?.unwrap_or_default();
    Ok(parse_x509_certificate(&der).ok().map(|(_, parsed)| parsed.public_key().raw.to_vec()))
}

/// Returns a boolean attribute, or `None` if the token does not reveal it.
pub(super) fn flag(
    session: &TokenSession,
    object: ObjectHandle,
    kind: AttributeType,
) -> Result<Option<bool>, Fault> {
    Ok(match attribute(session, object, kind)? {
        Some(
            Attribute::AlwaysAuthenticate(value)
            | Attribute::Extractable(value)
            | Attribute::NeverExtractable(value)
            | Attribute::Sign(value),
        ) => Some(value),
        _ => None,
    })
}

/// Returns the length of a secret key in bytes, if the token reveals it.
pub(super) fn value_len(session: &TokenSession, key: ObjectHandle) -> Result<Option<usize>, Fault> {
    Ok(match attribute(session, key, AttributeType::ValueLen)? {
        Some(Attribute::ValueLen(len)) => Some(len.into()),
        _ => None,
    })
}

fn bytes(
    session: &TokenSession,
    object: ObjectHandle,
    kind: AttributeType,
) -> Result<Option<Vec<u8>>, Fault> {
    Ok(match attribute(session, object, kind)? {
        Some(
            Attribute::EcParams(value)
            | Attribute::EcPoint(value)
            | Attribute::Id(value)
            | Attribute::Label(value)
            | Attribute::Modulus(value)
            | Attribute::PublicExponent(value)
            | Attribute::PublicKeyInfo(value)
            | Attribute::Value(value),
        ) if (1..=MAX_ATTRIBUTE).contains(&value.len()) => Some(value),
        _ => None,
    })
}

/// Reads one attribute at a time, because some tokens fail the whole call if they lack one.
fn attribute(
    session: &TokenSession,
    object: ObjectHandle,
    kind: AttributeType,
) -> Result<Option<Attribute>, Fault> {
    match session.handle.get_attributes(object, &[kind]) {
        Ok(mut values) => Ok(values.pop()),
        Err(error) if is_session_lost(&error) => Err(device_fault(error)),
        Err(_) => Ok(None),
    }
}

pub(super) fn spki_from_attributes(
    session: &TokenSession,
    object: ObjectHandle,
) -> Result<Option<Vec<u8>>, Fault> {
    let read = |kind| bytes(session, object, kind);
    if let Some(parameters) = read(AttributeType::EcParams)? {
        let curve = Curve::from_parameters(&parameters)
            .ok_or_else(|| Fault::refused("the key's curve is not P-256, P-384 or P-521"))?;
        if let Some(spki) = read(AttributeType::EcPoint)?.and_then(|point| curve.spki(&point)) {
            return Ok(Some(spki));
        }
    } else if let Some(modulus) = read(AttributeType::Modulus)?
        && let Some(exponent) = read(AttributeType::PublicExponent)?
    {
        return Ok(Some(rsa_spki(&modulus, &exponent)));
    }
    Ok(read(AttributeType::PublicKeyInfo)?.filter(|spki| key_algorithm(spki).is_some()))
}

/// Returns the objects of a class that belong to a key.
fn related(
    session: &TokenSession,
    class: ObjectClass,
    key: &KeyReference,
) -> Result<Vec<ObjectHandle>, Fault> {
    if key.id.is_empty() {
        return search(session, class, None, Some(&key.label));
    }
    let found = search(session, class, Some(&key.id), None)?;
    match found.len() {
        0 => with_assigned_id(session, class, key),
        1 => Ok(found),
        _ => search(session, class, Some(&key.id), Some(&key.label)),
    }
}

/// Finds a generated key by its unique label, because some tokens assign ids of their own.
pub(super) fn with_assigned_id(
    session: &TokenSession,
    class: ObjectClass,
    key: &KeyReference,
) -> Result<Vec<ObjectHandle>, Fault> {
    if key.id.len() != ID_LEN || !key.label.starts_with(OWN_PREFIX) {
        return Ok(Vec::new());
    }
    search(session, class, None, Some(&key.label))
}

/// Like [`related`], for a class that the token may not know.
fn related_if_supported(
    session: &TokenSession,
    class: ObjectClass,
    key: &KeyReference,
) -> Result<Vec<ObjectHandle>, Fault> {
    match related(session, class, key) {
        Err(Fault::Request(_)) => Ok(Vec::new()),
        other => other,
    }
}

/// Returns the only key that was `found`. `criterion` completes the error message.
pub(super) fn only(
    session: &TokenSession,
    found: &[ObjectHandle],
    criterion: &str,
) -> Result<ObjectHandle, Fault> {
    match found {
        [object] => Ok(*object),
        [] => Err(Fault::KeyNotVisible(format!("no private key in the device {criterion}"))),
        several => {
            let keys = several.iter().filter_map(|&object| reference(session, object).ok());
            let uris = keys.map(|key| key_uri(&key)).collect::<Vec<_>>().join(", ");
            Err(Fault::refused(format!("more than one key {criterion}: {uris}")))
        }
    }
}
