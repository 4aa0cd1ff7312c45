//! The CA of etcd. Each of its certificates has full access to the shared store, so it is not the
//! trust anchor of the web machines. Its key belongs to the same user.

use std::net::Ipv4Addr;

use hsm_certs::{
    AlternativeName, CaProfile, Certificate, CertificateRequest, ClientKey, ClientKeyType, Days,
    Issuer, Profile, Purpose, RemoteKey, ServerNames, Subject, Validity, root_ca,
};
use keycore_wire::{Attributes, KeyAlgorithm, KeySelector};
use time::OffsetDateTime;

use super::credentials::Credentials;
use crate::cert;
use crate::connection::UserClient;
use crate::error::CliError;
use crate::setup::steps::answers::address::Address;
use crate::setup::steps::certificates::keys::{ensure_key_of, valid_for};
use crate::setup::steps::key_machine::anchor::Anchor;

const LABEL: &str = "etcd-ca";

const DAYS: u32 = 7300;

/// Returns `existing` if the engines have its key, and otherwise creates a CA.
pub(crate) fn ensure(
    anchor: &Anchor<'_>,
    existing: Option<Certificate>,
) -> Result<Certificate, CliError> {
    anchor.as_user(|engine| {
        let session = engine.direct()?;
        let key =
            ensure_key_of(KeyAlgorithm::P384, session, LABEL, Attributes::SIGN, anchor.context)?;
        if let Some(ca) = existing.filter(|ca| ca.require_key(&key).is_ok()) {
            return Ok(ca);
        }
        let name = format!("hsm-etcd CA {}", key.info().id).parse();
        let profile = CaProfile::new(name.map_err(hsm_certs::Error::from)?, valid_for(DAYS)?);
        let ca = root_ca(&key, &CaProfile { path_length: Some(0), ..profile })?;
        if let Some(warning) = cert::guard_own_key(session, &ca) {
            anchor.context.warn(warning);
        }
        Ok(ca)
    })
}

/// Generates a member's key, and certifies it until the CA's last day.
pub(crate) fn issue(
    anchor: &Anchor<'_>,
    ca: Certificate,
    address: &Address,
) -> Result<Credentials, CliError> {
    let key = ClientKey::generate(ClientKeyType::P384)?;
    let name = "hsm-etcd member".parse().map_err(hsm_certs::Error::from)?;
    let subject = Subject { common_name: Some(name), organization: None };
    let request = CertificateRequest::from_pem(key.request(&subject)?.as_bytes())?;
    // The link and etcdctl use the member of their own machine, whatever DNS says.
    let loopback = AlternativeName::Ip(Ipv4Addr::LOCALHOST.into());
    let own = address.host().parse().map_err(hsm_certs::Error::from)?;
    let names = ServerNames::new([own, loopback]).map_err(hsm_certs::Error::from)?;
    let profile = Profile::new((&subject).into(), Purpose::ServerAndClient);
    let profile = Profile { names: Some(names), ..profile };

    let now = OffsetDateTime::now_utc();
    let days_left = (ca.summary()?.not_after - now).whole_days();
    let days = Days::new(u32::try_from(days_left).unwrap_or(0).max(1));
    let validity = Validity::starting(now, days.map_err(hsm_certs::Error::from)?);
    let certificate = anchor.as_user(|engine| {
        let ca_key = load_key(engine)?;
        let issuer = Issuer::new(ca.pem().as_bytes(), &ca_key)?;
        Ok(issuer.certify(request.subject_key(), &profile, validity)?)
    })?;
    Ok(Credentials { ca, certificate, key: key.pem()? })
}

/// Has this machine's engines make a signature, which is verified and discarded.
pub(crate) fn test_signature(anchor: &Anchor<'_>) -> Result<(), CliError> {
    let name = "hsm setup".parse().map_err(hsm_certs::Error::from)?;
    let subject = Subject { common_name: Some(name), organization: None };
    let profile = Profile::new((&subject).into(), Purpose::Unspecified);
    anchor.as_user(|engine| Ok(profile.request(&load_key(engine)?).map(drop)?))
}

fn load_key(engine: &UserClient) -> Result<RemoteKey<'_>, CliError> {
    let label = KeySelector::Label(LABEL.parse().expect("a valid label"));
    Ok(RemoteKey::load(engine.direct()?, label)?)
}
