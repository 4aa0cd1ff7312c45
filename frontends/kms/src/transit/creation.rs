//! Creates keys, on request or for the first encryption with an unknown name.

use hsm_kms_records::{Alias, KeySpec, KmsAction};
use keycore_wire::{Attributes, KeyAlgorithm, RefusalCode};
use serde::Deserialize;

use super::description::read_if_permitted;
use super::parameters::{KeyName, ROTATION_PERIOD, rotation_period};
use super::reply::Reply;
use crate::call::Call;
use crate::clock;
use crate::cluster::{Cluster, Key};
use crate::config::{Mount, RsaUsage};
use crate::error::{Kind, Result, ResultExt};
use crate::fields::{Fields, must_be, unsupported};

const AES: &str = "aes256-gcm96";

/// The types that a mount with `substitute-aes` replaces. Keys are never exported, so a client
/// can't depend on the cipher.
const OTHER_CIPHERS: [&str; 3] = ["aes128-gcm96", "chacha20-poly1305", "xchacha20-poly1305"];

pub(super) async fn create(
    call: &Call<'_>,
    name: &KeyName<'_>,
    fields: Fields<'_>,
) -> Result<Reply> {
    authorize(call, name)?;
    let template = Template::new(name.mount, fields, fields.flag("derived")?)?;
    create_if_absent(call, name, &template).await?;
    let mut reply = read_if_permitted(call, name).await?;
    if let Some(cipher) = fields.optional_string("type")?.filter(|t| OTHER_CIPHERS.contains(t)) {
        reply.warnings.push(format!("This mount creates {AES} keys instead of {cipher}."));
    }
    Ok(reply)
}

/// Creates the key for an `encrypt` request. As in Vault, it is derived if the input has a context.
pub(super) async fn create_for_encryption(
    call: &Call<'_>,
    name: &KeyName<'_>,
    request: Fields<'_>,
    input: Fields<'_>,
) -> Result<()> {
    authorize(call, name)?;
    let template = Template::new(name.mount, request, input.value("context").is_some())?;
    if !template.spec.is_symmetric() {
        return Err(must_be("type", format_args!("{AES} for a key that encrypt creates")));
    }
    call.audit_change("CreateKey", create_if_absent(call, name, &template).await).await
}

pub(super) fn authorize(call: &Call<'_>, name: &KeyName<'_>) -> Result<()> {
    call.authorize(KmsAction::CreateKey)?;
    call.authorize_resource(KmsAction::CreateAlias, name.alias.as_str())
}

/// Creates the key, unless one with this name exists.
async fn create_if_absent(call: &Call<'_>, name: &KeyName<'_>, template: &Template) -> Result<()> {
    let cluster = call.cluster;
    let alias = &name.alias;
    if template.period > Some(0) {
        call.authorize(KmsAction::EnableKeyRotation)?;
    }
    let exists = async || {
        let Some(existing) = cluster.record::<Alias>(alias.as_str()).await? else {
            return Ok(false);
        };
        match cluster.key(existing.record.key, false).await? {
            Some(key) if template.matches(&key) => Ok(true),
            _ => Err(Kind::AlreadyExists.error(format!(
                "{alias} names a deleted key, or one with another type, usage, derived or \
                 {ROTATION_PERIOD}."
            ))),
        }
    };
    if exists().await? {
        return Ok(());
    }
    let mut draft = Cluster::draft()?;
    draft.key.creator = Some(call.caller.principal().name.clone());
    draft.key.transit.is_origin = true;
    draft.key.rotate_every(template.period.unwrap_or(0), clock::now());
    draft.options.derived = template.is_derived;
    let created = cluster.create_key(draft, template.spec, template.usage).await;
    let key = created.map_err(|error| match error.refusal() {
        Some(RefusalCode::InvalidAttributes) => Kind::Unsupported.error(error.message),
        _ => error,
    })?;
    let alias_result = cluster.create(&Alias::new(alias.clone(), key.id(), clock::now())).await;
    match &alias_result {
        Ok(()) => call.audit_parameter("createdKeyArn", key.arn()),
        // The alias may have been created despite the error, so the key is kept.
        Err(error) if error.is_outage() => {}
        Err(_) => cluster.discard(&key).await?,
    }
    if alias_result.none_if(Kind::AlreadyExists)?.is_none() {
        // A concurrent request has created a key with this name.
        exists().await?;
    }
    Ok(())
}

/// The properties that a request gives a new key.
struct Template {
    spec: KeySpec,
    usage: Attributes,
    is_derived: bool,
    period: Option<u32>,
    has_explicit_type: bool,
    has_explicit_usage: bool,
}

impl Template {
    fn new(mount: &Mount, fields: Fields<'_>, is_derived: bool) -> Result<Self> {
        let spec = spec(mount, fields)?;
        if is_derived && !spec.is_symmetric() {
            return Err(unsupported(format_args!("derived with a type other than {AES}")));
        }
        let usage = match (spec.algorithm.is_rsa(), fields.value("usage")) {
            (true, None) => mount.settings.rsa_usage.attributes(),
            (true, Some(usage)) => RsaUsage::deserialize(usage)
                .map_err(|_| must_be("usage", "sign, encrypt or sign-and-encrypt"))?
                .attributes(),
            (false, None) => spec.usages()[0].attributes(),
            (false, Some(_)) => return Err(must_be("usage", "absent unless the type is RSA")),
        };
        Ok(Self {
            spec,
            usage,
            is_derived,
            period: rotation_period(fields)?,
            has_explicit_type: fields.value("type").is_some(),
            has_explicit_usage: fields.value("usage").is_some(),
        })
    }

    /// Returns whether an existing key has what the request asks for explicitly.
    fn matches(&self, key: &Key) -> bool {
        let period = key.record().rotation.map_or(0, |rotation| rotation.period_secs);
        (key.spec == self.spec || !self.has_explicit_type)
            && (key.material.key.current.attributes.has_all(self.usage) || !self.has_explicit_usage)
            && (key.options().derived || !self.is_derived)
            && self.period.is_none_or(|requested| requested == period)
    }
}

fn spec(mount: &Mount, fields: Fields<'_>) -> Result<KeySpec> {
    let types = KeySpec::ALL.into_iter().filter_map(|spec| Some((spec.transit_type?, spec)));
    let types: Vec<_> = types.collect();
    let spec = match fields.optional_string("type")?.filter(|name| OTHER_CIPHERS.contains(name)) {
        Some(_) if mount.settings.substitute_aes => types[0].1,
        Some(cipher) => {
            return Err(Kind::Unsupported.error(format!(
                "The type {cipher} is not offered; use {AES}, or set substitute-aes for the mount \
                 in the configuration of hsm-kms."
            )));
        }
        None => fields.choice("type", &types)?,
    };
    let Some(size @ 1..) = fields.number("key_size", 0..=512)? else { return Ok(spec) };
    let sized = KeySpec::ALL.into_iter().find(|other| {
        other.transit_type == spec.transit_type
            && other.algorithm == KeyAlgorithm::GenericSecret(size as u16)
    });
    sized.ok_or_else(|| must_be("key_size", "32, 48 or 64 for the type hmac, and absent otherwise"))
}
