//! Checks the account and the names' CAA records for `hsm-proxy check`. Changes nothing.

use std::time::Duration;

use hsm_certs::DnsName;
use tokio::time::timeout;

use super::{NO_CAA_IDENTITY, Operator};
use crate::acme::caa::{CaaAccount, Verdict};
use crate::acme::dns::{CaaRecord, caa_records};
use crate::acme::error::{AcmeError, sanitize};
use crate::acme::warnings::config_warnings;
use crate::config::{AcmeSettings, ChallengeKind, Config};
use crate::signing::keys::KeySource;

/// Maximum number of names whose records are looked up.
const MAX_NAMES: usize = 32;

/// Timeout for one name. All names are looked up concurrently.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The results, one line each.
#[derive(Default)]
pub(crate) struct Findings {
    /// The names whose CAA records prevent orders.
    pub(crate) errors: Vec<String>,
    pub(crate) warnings: Vec<String>,
    pub(crate) notes: Vec<String>,
}

/// Checks the settings and, if the CA answers, the account and the CAA records. Blocks.
pub(crate) fn inspect(config: &Config, keys: &dyn KeySource) -> Findings {
    let (warnings, directory) = config_warnings(config);
    let mut findings = Findings { warnings, ..Findings::default() };
    if directory.is_some()
        && let Err(error) =
            Operator::run(config, keys, directory, async |it| it.inspect(&mut findings).await)
    {
        findings
            .warnings
            .push(format!("acme: can't check the account and its CAA records: {error}"));
    }
    findings
}

impl Operator<'_> {
    async fn inspect(&self, findings: &mut Findings) -> Result<(), AcmeError> {
        let Some(account) = self.registrar.find().await? else {
            if let Some(record) = self.record().await? {
                return Err(AcmeError::AccountLost(record.accepted_url));
            }
            findings.notes.push("CAA: not checked: there is no ACME account yet".to_owned());
            return Ok(());
        };
        findings.warnings.extend(self.warnings(&account).await?);
        let Some(account) = self.caa_account(&account) else {
            findings.notes.push(format!("CAA: not checked: {NO_CAA_IDENTITY}"));
            return Ok(());
        };
        let mut names = self.names()?.into_iter();
        let mut lookups = Vec::new();
        for (name, overrides) in names.by_ref().take(MAX_NAMES) {
            let settings = overrides.apply(&self.config.acme);
            lookups.push(tokio::spawn(async move {
                let lookup = caa_records(&settings.dns_resolvers, &name);
                let found = timeout(LOOKUP_TIMEOUT, lookup).await;
                (name, settings, found)
            }));
        }
        for lookup in lookups {
            let (name, settings, found) = lookup.await.map_err(|_| AcmeError::Interrupted)?;
            let reason = match found {
                Ok(Ok(found)) => {
                    self.judge(&account, &name, &settings, found, findings);
                    continue;
                }
                Ok(Err(AcmeError::Dns(reason))) => reason,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no answer within {LOOKUP_TIMEOUT:?}"),
            };
            findings.notes.push(format!("CAA: {name}: the lookup failed: {}", sanitize(&reason)));
        }
        if let more @ 1.. = names.len() {
            findings.notes.push(format!("CAA: {more} more names were not checked"));
        }
        Ok(())
    }

    fn judge(
        &self,
        account: &CaaAccount,
        name: &DnsName,
        settings: &AcmeSettings,
        found: Option<(DnsName, Vec<CaaRecord>)>,
        findings: &mut Findings,
    ) {
        const ADVICE: &str = "hsm-proxy acme account prints the record to publish";
        let (place, records) =
            found.map(|(owner, records)| (format!(" at {owner}"), records)).unwrap_or_default();
        let is_wildcard = name.as_str().starts_with('*');
        let judge = |challenge| account.judge(&records, is_wildcard, challenge);
        let mut verdict =
            judge(if is_wildcard { ChallengeKind::Dns01 } else { settings.challenge });
        let may_switch =
            settings.chooses_challenge() && !self.config.proxy.redirect_listen.is_empty();
        if may_switch
            && !is_wildcard
            && let Verdict::Excluded(reason) = &verdict
            && let other @ (Verdict::Restricted | Verdict::Open(_)) = judge(ChallengeKind::Http01)
        {
            let advice = "set acme.challenge = \"http-01\"";
            findings.warnings.push(format!("CAA: {name}: {reason}{place}; {advice}"));
            verdict = other;
        }
        match verdict {
            Verdict::Restricted => {
                findings.notes.push(format!("CAA: {name}: restricted to this account{place}"));
            }
            Verdict::Open(reason) => findings
                .notes
                .push(format!("CAA: {name}: open to other accounts: {reason}{place}; {ADVICE}")),
            Verdict::Excluded(reason) => findings
                .errors
                .push(format!("{name}: excludes this account: {reason}{place}; {ADVICE}")),
        }
    }
}
