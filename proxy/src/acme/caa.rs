//! Decides which accounts may order for a name, by its CAA records (RFC 8659, RFC 8657).

use hsm_certs::DnsName;
use keycore_wire::AcmeText;

use super::dns::CaaRecord;
use super::error::sanitize;
use crate::config::ChallengeKind;

/// The tags that a CA understands or may ignore, even if they are marked as critical.
const KNOWN_TAGS: [&str; 7] =
    ["issue", "issuewild", "iodef", "issuemail", "issuevmc", "contactemail", "contactphone"];

/// An account, as CAA records name it.
pub(super) struct CaaAccount {
    /// The CA's names; not empty.
    issuers: Vec<DnsName>,
    url: AcmeText,
}

/// The effect of a name's CAA records.
pub(super) enum Verdict {
    /// Only this account may order.
    Restricted,
    /// Others may order too, for this reason.
    Open(String),
    /// This account can't order, for this reason.
    Excluded(String),
}

impl CaaAccount {
    /// Returns `None` if the CA has no name for CAA records.
    pub(super) fn new(issuers: Vec<DnsName>, url: AcmeText) -> Option<Self> {
        (!issuers.is_empty()).then_some(Self { issuers, url })
    }

    /// Returns the line of a zone file that binds `domain` to the account.
    pub(super) fn record(&self, domain: &str) -> String {
        format!("{domain}. CAA 0 issue \"{}; accounturi={}\"", self.issuers[0], self.url)
    }

    /// Judges the records that apply to a name, for an order with `challenge`.
    pub(super) fn judge(
        &self,
        records: &[CaaRecord],
        is_wildcard: bool,
        challenge: ChallengeKind,
    ) -> Verdict {
        let is_unknown = |it: &&CaaRecord| it.is_critical && !KNOWN_TAGS.contains(&&*it.tag);
        if let Some(record) = records.iter().find(is_unknown) {
            let tag = sanitize(&record.tag);
            return Verdict::Excluded(format!("the critical tag {tag} is unknown"));
        }
        let has_own_tag = is_wildcard && records.iter().any(|record| record.tag == "issuewild");
        let tag = if has_own_tag { "issuewild" } else { "issue" };
        let grants = records.iter().filter(|record| record.tag == tag);
        let grants: Vec<_> = grants.map(|record| Grant(&record.value)).collect();
        let no_issue_record = || Verdict::Open("there is no issue record".to_owned());
        if grants.is_empty() {
            return no_issue_record();
        }
        if !grants.iter().any(|grant| grant.allows(self)) {
            return Verdict::Excluded(format!("no {tag} record allows it"));
        }
        if !grants.iter().any(|grant| grant.allows(self) && grant.allows_method(challenge)) {
            return Verdict::Excluded(format!("validationmethods lacks {}", challenge.name()));
        }
        let is_exclusive = |grant: &Grant<'_>| {
            grant.issuer().is_empty()
                || (grant.allows(self) && grant.values("accounturi").len() == 1)
        };
        // Both tags count: a visitor accepts a certificate for the name or for its wildcard.
        let is_open = |record: &&CaaRecord| {
            matches!(&*record.tag, "issue" | "issuewild") && !is_exclusive(&Grant(&record.value))
        };
        match records.iter().find(is_open) {
            Some(CaaRecord { tag, value, .. }) => {
                Verdict::Open(format!("there is {tag} \"{}\"", sanitize(value)))
            }
            None if records.iter().any(|record| record.tag == "issue") => Verdict::Restricted,
            None => no_issue_record(),
        }
    }
}

/// The value of an `issue` or `issuewild` record: `ISSUER; TAG=VALUE; TAG=VALUE`.
struct Grant<'a>(&'a str);

impl Grant<'_> {
    fn issuer(&self) -> &str {
        self.0.split(';').next().unwrap_or_default().trim()
    }

    fn parameters(&self) -> impl Iterator<Item = Option<(&str, &str)>> {
        let list = self.0.split_once(';').map(|(_, list)| list.trim());
        let parameters = list.filter(|list| !list.is_empty()).into_iter();
        parameters.flat_map(|list| list.split(';')).map(|parameter| {
            let (tag, value) = parameter.split_once('=')?;
            Some((tag.trim(), value.trim())).filter(|(_, value)| !value.contains([' ', '\t']))
        })
    }

    fn values(&self, tag: &str) -> Vec<&str> {
        let matching = self.parameters().flatten().filter(|(it, _)| it.eq_ignore_ascii_case(tag));
        matching.map(|(_, value)| value).collect()
    }

    /// A malformed value allows nobody, and neither does one with several accounts.
    fn allows(&self, account: &CaaAccount) -> bool {
        let accounts = self.values("accounturi");
        account.issuers.iter().any(|name| name.as_str().eq_ignore_ascii_case(self.issuer()))
            && self.parameters().all(|parameter| parameter.is_some())
            && (accounts.is_empty() || accounts == [account.url.as_str()])
    }

    fn allows_method(&self, challenge: ChallengeKind) -> bool {
        let lists = self.values("validationmethods");
        lists.iter().all(|list| list.split(',').any(|method| method == challenge.name()))
    }
}
