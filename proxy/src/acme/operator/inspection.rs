//! Checks the accounts and the names' CAA records for `hsm-proxy check`. Changes nothing.

use std::time::Duration;

use hsm_certs::DnsName;
use tokio::time::{Instant, timeout};

use super::names::{self, Source};
use super::{NO_CAA_IDENTITY, Operator};
use crate::acme::block_on;
use crate::acme::caa::{ADVICE, CaaAccount, Verdict, judge_foreign};
use crate::acme::dns::{CaaSet, caa_records, exposed_token};
use crate::acme::error::{AcmeError, sanitize};
use crate::acme::warnings::{config_warnings, is_public, site_warnings};
use crate::config::{AcmeSettings, AcmeUrl, Config};
use crate::finding::Finding;
use crate::signing::keys::KeySource;

const MAX_CONCURRENT_LOOKUPS: usize = 32;

/// Timeout for one name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// No further lookups start after this time.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The results, one line each.
#[derive(Default)]
pub(crate) struct Findings {
    /// The names whose CAA records prevent orders.
    pub(crate) errors: Vec<(DnsName, Finding)>,
    /// The CAA records that may prevent orders.
    pub(crate) caa_warnings: Vec<Finding>,
    pub(crate) warnings: Vec<String>,
    pub(crate) notes: Vec<String>,
}

/// The account at one CA.
enum AccountState {
    Known {
        account: CaaAccount,
        is_restricted: bool,
    },
    /// Its records can't be judged, for this reason.
    Unknown(&'static str),
}

struct Inspection<'a> {
    config: &'a Config,
    accounts: Vec<(AcmeUrl, AccountState)>,
    /// The ways in which an intruder in the proxy may change a record.
    dns_access: Vec<String>,
}

/// Checks the settings, the accounts and the CAA records. Blocks.
pub(crate) fn inspect(config: &Config, keys: &dyn KeySource) -> Findings {
    let mut findings = Findings { warnings: site_warnings(config), ..Findings::default() };
    let mut accounts = Vec::new();
    let failed = |error| format!("acme: can't check the account and its CAA records: {error}");
    for settings in config.acme_authorities() {
        let (warnings, directory) = config_warnings(config, &settings);
        findings.warnings.extend(warnings);
        let mut state = AccountState::Unknown("its account can't be looked up");
        if directory.is_some() {
            match Operator::run(&settings, keys, directory, async |it| {
                it.inspect(&mut findings).await
            }) {
                Ok(found) => state = found,
                Err(error) => findings.warnings.push(failed(error)),
            }
        }
        accounts.push((settings.directory, state));
    }
    // Otherwise nothing says that this machine may ask the public DNS.
    if config.acme.terms_agreed || !config.acme.dns_resolvers.is_empty() {
        let inspection = Inspection { config, accounts, dns_access: dns_access(config) };
        let outcome = names::all(config, keys)
            .and_then(|names| block_on(inspection.run(names, &mut findings)));
        findings.warnings.extend(outcome.err().map(failed));
    }
    findings
}

impl Operator<'_> {
    async fn inspect(&self, findings: &mut Findings) -> Result<AccountState, AcmeError> {
        let Some(account) = self.find().await? else {
            if let Some(record) = self.record().await? {
                return Err(AcmeError::AccountLost(record.accepted_url));
            }
            return Ok(AccountState::Unknown("there is no ACME account yet"));
        };
        findings.warnings.extend(self.warnings(&account).await?);
        // Accounts at several CAs share a key.
        let note = account.key().old_type_note().filter(|note| !findings.notes.contains(note));
        findings.notes.extend(note);
        let is_restricted = account.key().is_restricted();
        Ok(match self.caa_account(&account) {
            Some(account) => AccountState::Known { account, is_restricted },
            None => AccountState::Unknown(NO_CAA_IDENTITY),
        })
    }
}

impl Inspection<'_> {
    async fn run(
        &self,
        mut names: Vec<(DnsName, Source)>,
        findings: &mut Findings,
    ) -> Result<(), AcmeError> {
        let hosts = self.config.sites.iter().flat_map(|site| &site.host);
        for host in hosts.filter(|host| host.address().is_some()) {
            findings.notes.push(format!("CAA: {host}: open: CAA does not cover IP addresses"));
        }
        names.retain(|(name, source)| {
            let reason = self.reason_to_skip(name, source);
            findings.notes.extend(reason.map(|it| format!("CAA: {name}: not checked: {it}")));
            reason.is_none()
        });
        let deadline = Instant::now() + TOTAL_TIMEOUT;
        let mut names = names.into_iter();
        while names.len() > 0 && Instant::now() < deadline {
            let mut lookups = Vec::new();
            for (name, source) in names.by_ref().take(MAX_CONCURRENT_LOOKUPS) {
                let resolvers = match &source {
                    Source::Ordered(settings) | Source::Wildcard(settings) => {
                        settings.dns_resolvers.clone()
                    }
                    _ => self.config.acme.dns_resolvers.clone(),
                };
                lookups.push(tokio::spawn(async move {
                    let found = timeout(LOOKUP_TIMEOUT, caa_records(&resolvers, &name)).await;
                    (name, source, found)
                }));
            }
            for lookup in lookups {
                let (name, source, found) = lookup.await.map_err(|_| AcmeError::Interrupted)?;
                let reason = match found {
                    Ok(Ok(set)) => {
                        self.judge(&name, &source, &set, findings);
                        continue;
                    }
                    Ok(Err(AcmeError::Dns(reason))) => reason,
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => format!("no answer within {LOOKUP_TIMEOUT:?}"),
                };
                findings
                    .notes
                    .push(format!("CAA: {name}: the lookup failed: {}", sanitize(&reason)));
            }
        }
        if let more @ 1.. = names.len() {
            findings.notes.push(format!("CAA: {more} more names were not checked"));
        }
        Ok(())
    }

    fn account(&self, settings: &AcmeSettings) -> Option<&AccountState> {
        self.accounts.iter().find(|it| it.0 == settings.directory).map(|it| &it.1)
    }

    fn reason_to_skip(&self, name: &DnsName, source: &Source) -> Option<&'static str> {
        if let Source::Ordered(settings) | Source::Wildcard(settings) = source
            && let Some(account) = self.account(settings)
        {
            return match account {
                AccountState::Known { .. } => None,
                AccountState::Unknown(reason) => Some(reason),
            };
        }
        let has_resolvers = !self.config.acme.dns_resolvers.is_empty();
        let may_have_records =
            is_public(name.as_str()) || (has_resolvers && name.as_str().contains('.'));
        (!may_have_records).then_some("it is not a public DNS name")
    }

    fn judge(&self, name: &DnsName, source: &Source, set: &CaaSet, findings: &mut Findings) {
        let (Source::Ordered(settings) | Source::Wildcard(settings)) = source else {
            return self.judge_foreign(name, source, set, findings);
        };
        let Some(AccountState::Known { account, is_restricted }) = self.account(settings) else {
            return self.judge_foreign(name, source, set, findings);
        };
        let place = &set.place;
        let has_plain_listener = !self.config.proxy.redirect_listen.is_empty();
        let verdict = account.judge_name(name, set, settings, has_plain_listener);
        match (verdict.finding(name, set), verdict) {
            (Some(_), _) if matches!(source, Source::Wildcard(_)) => {
                self.judge_foreign(name, source, set, findings);
            }
            (Some(finding), Verdict::Excluded(_)) => {
                findings.errors.push((name.clone(), finding));
            }
            (Some(finding), _) => findings.caa_warnings.push(finding),
            (None, Verdict::Open(reason)) => findings.notes.push(open(name, &reason, place)),
            (None, _) => {
                let mut unmet: Vec<_> = self.dns_access.iter().map(String::as_str).collect();
                unmet.extend((!is_restricted).then_some("the account key signs any request"));
                unmet.extend((!account.is_enforced()).then_some("this CA may ignore accounturi"));
                findings.notes.push(match &*unmet.join("; ") {
                    "" => format!("CAA: {name}: restricted to this account{place}"),
                    unmet => format!("CAA: {name}: names only this account{place}, but {unmet}"),
                });
            }
        }
    }

    fn judge_foreign(
        &self,
        name: &DnsName,
        source: &Source,
        set: &CaaSet,
        findings: &mut Findings,
    ) {
        let own = self.accounts.iter().filter_map(|(_, state)| match state {
            AccountState::Known { account, .. } => Some(account),
            AccountState::Unknown(_) => None,
        });
        let place = &set.place;
        match (judge_foreign(name, set, &own.collect::<Vec<_>>()), source) {
            (Verdict::Open(reason), _) => findings.notes.push(open(name, &reason, place)),
            (Verdict::Excluded(reason), Source::Foreign) => findings.warnings.push(format!(
                "CAA: {name}: locks out the CA of its certificate: {reason}{place}; unless that CA \
                 is private, give the name an issue record for it"
            )),
            _ => {
                let unmet: String = self.dns_access.iter().flat_map(|it| ["; ", it]).collect();
                findings.notes.push(format!(
                    "CAA: {name}: allows only named accounts{place}, if their CAs enforce it{unmet}"
                ));
            }
        }
    }
}

fn open(name: &DnsName, reason: &str, place: &str) -> String {
    format!("CAA: {name}: open to other accounts: {reason}{place}; {ADVICE}")
}

/// Describes the DNS credentials that the proxy can use, for any of its sites.
fn dns_access(config: &Config) -> Vec<String> {
    let ordering = config.sites.iter().filter(|site| config.may_order(site));
    let describe = |settings: AcmeSettings| match (settings.dns_socket(), &settings.dns_program) {
        (Some(_), _) => exposed_token(),
        (None, Some(_)) => {
            Some("the proxy has the credentials of dns-program: use the DNS helper".into())
        }
        (None, None) => settings.dns_tsig_key.map(|key| {
            format!("the name server must limit the TSIG key {key} to challenge records")
        }),
    };
    let mut all: Vec<_> = ordering.filter_map(|it| describe(it.acme.apply(&config.acme))).collect();
    all.sort();
    all.dedup();
    all
}
