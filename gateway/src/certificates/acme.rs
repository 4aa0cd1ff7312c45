//! Certificates by ACME. The controller stores a site in the engines, and the proxies order for it.

use std::cell::RefCell;

use hsm_certs::{CertificateKind, DnsName, ObjectStore, Renewal, SiteTooLarge, StoredSite};
use keycore_client::blocking::Client;
use keycore_wire::{Attribute, KeyAlgorithm, KeyLabel, KeySelector, ObjectInfo};

use super::chain::Chain;
use super::context::{Context, Progress};
use super::engines::{delete_key, find_key};
use super::error::CertificateError;
use super::records::{Asset, RecordHandle, fingerprint};
use super::sites::await_proxies;

/// Adds the site if it is missing, and returns its state.
pub(super) async fn poll(
    context: &Context,
    handle: &mut RecordHandle,
    host: &str,
    has_proxies: bool,
    now: i64,
) -> Result<Progress, CertificateError> {
    let name: DnsName = host.parse()?;
    let asset = Asset::Site(name.to_string());
    let new_site = StoredSite::new(name, Vec::new(), Some(Renewal::default()));
    let content = new_site.content()?;
    let label = content.label.clone();
    let objects = context.engines.run(move |client| Ok(client.all_labelled(&label)?)).await?;
    if objects.is_empty() && !has_proxies {
        // A starting proxy would order at once, before the CA's request can reach it.
        handle.record.chain = None;
        return Ok(Progress::Waiting("waiting for a ready proxy".to_owned()));
    }
    // A site that an operator has added is used, but never removed.
    if objects.is_empty() || context.records.is_shared(&handle.id, &asset) {
        context.records.reserve(handle, &asset, now).await?;
    }
    handle.record.use_only(&[asset], now);
    let site = match objects.first() {
        Some(object) => StoredSite::from_content(&object.content)
            .ok_or_else(|| CertificateError::DamagedSite(host.to_owned()))?,
        None => {
            context.engines.run(move |client| Ok(client.add(&content)?)).await?;
            new_site
        }
    };
    let chain = (!site.chain.is_empty()).then(|| Chain::from_der(&site.chain)).transpose()?;
    let key = chain.as_ref().map(Chain::key);
    if chain.is_some() && chain != handle.record.chain {
        await_proxies(context, &handle.record, now).await;
    }
    handle.record.chain = chain;
    if let Some(failure) = site.renewal.and_then(|renewal| renewal.failure) {
        return Err(CertificateError::Order(failure));
    }
    match key {
        Some(key) => {
            let has_key = context.engines.has_key(key, Attribute::TlsServer).await?;
            has_key.then_some(Progress::Done).ok_or(CertificateError::DeletedKey)
        }
        None => Ok(Progress::Waiting(
            "the proxies are ordering the certificate; if that takes minutes, see their log and \
             their [acme] settings"
                .to_owned(),
        )),
    }
}

/// Removes a site, unless an operator has given it a certificate from a file.
///
/// As with `hsm site remove`, a key with a certificate is kept: other proxies of the same user may
/// serve it. The CA limits the number of such keys.
pub(super) fn remove(client: &RefCell<Client>, host: &str) -> Result<(), CertificateError> {
    let objects = client.all_labelled(&StoredSite::label(host).ok_or(SiteTooLarge::Name)?)?;
    if let Some(object) = objects.first() {
        match StoredSite::from_content(&object.content) {
            Some(StoredSite { renewal: None, .. }) => return Ok(()),
            Some(site) if site.chain.is_empty() => delete_uncertified_keys(client, host, object)?,
            Some(_) => {}
            None => return Err(CertificateError::DamagedSite(host.to_owned())),
        }
    }
    client.delete_all(&objects)?;
    if let Some(label) = CertificateKind::PostQuantum.label(host) {
        client.delete_all(&client.all_labelled(&label)?)?;
    }
    client.put(&StoredSite::removal_marker())?;
    Ok(())
}

/// Deletes the keys that the proxies have generated for the failed orders of `site`.
fn delete_uncertified_keys(
    client: &RefCell<Client>,
    host: &str,
    site: &ObjectInfo,
) -> Result<(), CertificateError> {
    for algorithm in KeyAlgorithm::PAIRS {
        let label = |name: &str| format!("hsm-proxy-acme-{name}-{algorithm}").parse::<KeyLabel>();
        // The proxies abbreviate a name that is too long for a label.
        let Ok(label) = label(host).or_else(|_| label(&fingerprint(host.as_bytes()))) else {
            continue;
        };
        let key = find_key(client, KeySelector::Label(label))?;
        if let Some(key) = key.filter(|key| key.created_at.0 >= site.created_at.0) {
            delete_key(client, &key)?;
        }
    }
    Ok(())
}
