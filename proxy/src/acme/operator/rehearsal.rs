//! Rehearses a renewal: orders a certificate for a temporary key, and discards both.

use std::error::Error;
use std::sync::Arc;

use hsm_certs::CertificateKind;
use keycore_wire::{Attribute, Attributes, KeyTemplate, PublicKeyReply};
use tokio::time::timeout;

use super::Operator;
use crate::acme::cluster::ClusterHosts;
use crate::acme::dns::SequentialLock;
use crate::acme::error::AcmeError;
use crate::acme::failed_names::FailedNames;
use crate::acme::order::OrderFlow;
use crate::acme::renew_now::find;
use crate::acme::replacement::check_replacement;
use crate::acme::site::{ATTEMPT_TIMEOUT, AcmeSite, check_issued, sort_chain};
use crate::acme::site_key;
use crate::acme::storage::parse_chain;
use crate::acme::{RenewError, fingerprint, ordering_site, random_fraction};
use crate::certs::chain::Chain;
use crate::certs::history::History;
use crate::challenges::Challenges;
use crate::config::{AcmeSettings, AcmeUrl, ChallengeKind, Config, HostPattern, SiteAcmeSettings};
use crate::signing::keys::KeySource;

/// The staging environment of the default CA.
const STAGING_DIRECTORY: &str = "https://acme-staging-v02.api.letsencrypt.org/directory";

/// The order of one site.
pub(crate) struct Rehearsal {
    hosts: Vec<HostPattern>,
    overrides: SiteAcmeSettings,
    current: Option<Chain>,
}

impl Rehearsal {
    /// Finds the ACME site with this host. Blocks.
    pub(crate) fn new(
        config: &Config,
        keys: &dyn KeySource,
        name: &str,
    ) -> Result<Self, RenewError> {
        let sites = config.acme_sites();
        if let Some(site) =
            sites.iter().find(|site| site.host.iter().any(|it| it.certified_name() == name))
        {
            let site = ordering_site(config, site);
            return Ok(Self {
                hosts: site.host.iter().map(HostPattern::to_certified).collect(),
                overrides: SiteAcmeSettings::clone(&site.acme),
                current: Chain::load(&config.acme.certificate_file(site)).ok(),
            });
        }
        let hosts =
            ClusterHosts::new(config.sites.iter().filter(|it| it.cert.is_ordered_in_cluster()));
        let overrides = SiteAcmeSettings::clone(hosts.find(name).ok_or(RenewError::NoSuchSite)?);
        let objects = keys.objects().ok_or(RenewError::NoSuchSite)?;
        let (_, site) = find(&*objects, CertificateKind::Classical, name)?;
        let host = name.parse().map_err(|_| RenewError::NoSuchSite)?;
        Ok(Self { hosts: vec![host], overrides, current: parse_chain(&site.chain).ok() })
    }

    /// Places the order, while the running proxy answers the challenges. Returns the directory
    /// that was used. Blocks.
    pub(crate) fn run(
        self,
        config: &Config,
        keys: &dyn KeySource,
        directory: Option<&AcmeUrl>,
    ) -> Result<AcmeUrl, Box<dyn Error>> {
        let mut settings = self.overrides.apply(&config.acme);
        let configured = settings.directory.clone();
        if let Some(directory) = directory {
            settings.directory = directory.clone();
        } else if configured == AcmeSettings::default().directory {
            settings.directory = STAGING_DIRECTORY.parse()?;
        }
        let site = AcmeSite::new(&self.hosts, &self.overrides, &settings.state_dir)
            .ok_or(RenewError::NoSuchSite)?;
        let engines = keys.certificate_keys().ok_or(AcmeError::NoAccount)?;
        let label =
            format!("hsm-proxy-acme-dry-run-{}", fingerprint(&random_fraction().to_be_bytes()));
        let mut template = KeyTemplate::new(label.parse()?, Attributes::TLS_SERVER);
        template.attributes = template.attributes.set(Attribute::Token, false);
        let key = engines.make(site_key::new_algorithm(&settings), template)?;
        let mut issued = order(&site, &settings, keys, &key);
        if settings.chooses_challenge()
            && !config.proxy.redirect_listen.is_empty()
            && issued.as_ref().is_err_and(AcmeError::depends_on_challenge)
        {
            settings.challenge = Some(ChallengeKind::Http01);
            issued = order(&site, &settings, keys, &key);
        }
        // The key is deleted with its session anyway.
        let _ = engines.delete(key.info.id);
        let chain = check_issued(&issued?, &key.spki, &self.hosts)?;
        if let Some(current) = self.current.filter(|_| settings.directory == configured) {
            let history = History::read_only(&settings.state_dir);
            check_replacement(&chain, &current, &history, &*engines)?;
        }
        Ok(settings.directory)
    }
}

/// Returns the issued chain in DER.
fn order(
    site: &AcmeSite,
    settings: &AcmeSettings,
    keys: &dyn KeySource,
    key: &PublicKeyReply,
) -> Result<Vec<Vec<u8>>, AcmeError> {
    let challenges = &Arc::new(Challenges::new(keys));
    let limit = ATTEMPT_TIMEOUT.saturating_add(site.propagation_time(settings));
    Operator::run(settings, keys, None, async |operator| {
        let account = &match operator.find().await? {
            Some(account) => account,
            None => operator.registrar.register().await?,
        };
        let flow = OrderFlow {
            account,
            keys: operator.registrar.keys,
            challenges,
            settings,
            names: &site.names,
            dns_lock: &SequentialLock::Unused,
        };
        let steps = async {
            let url = flow.begin(None).await?;
            let order = flow.authorize(&url, &mut FailedNames::default()).await?;
            flow.finalize(&url, &order, key).await?;
            sort_chain(&flow.download(&url, order).await?, &key.spki)
        };
        timeout(limit, steps).await.unwrap_or(Err(AcmeError::AttemptTimeout(limit)))
    })
}
