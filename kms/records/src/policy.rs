//! Key policies in the language of IAM. A policy means what it means at AWS, or it is refused.
//!
//! Earlier releases accepted some policies that are refused now. Such a policy still loads from
//! its record, because its key would be unusable otherwise; see [`Policy::defect`].

use core::fmt;
use core::str::FromStr;
use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::action::Action;
use crate::names::{Account, Invalid, PrincipalName};
use crate::pattern::{ActionPattern, Pattern};

mod condition;
mod json;
#[cfg(test)]
mod tests;

use condition::Condition;
use json::{each, elements, texts};

/// Pairs that a ciphertext is bound to, sorted by their keys.
pub type EncryptionContext<'a> = BTreeMap<&'a str, &'a str>;

/// Most [`Condition::cost`] of a policy, so that no request holds up the others for long.
const MAX_COST: usize = 512;

/// `arn:PARTITION:SERVICE:REGION:ACCOUNT:RESOURCE`. The last component may contain colons.
const ARN_COMPONENTS: usize = 6;

/// A key policy. It is displayed as it was written.
#[derive(Debug, Clone)]
pub struct Policy {
    text: Box<str>,
    statements: Vec<Statement>,
    defect: Option<MalformedPolicy>,
}

impl Policy {
    /// Returns the reason why this stored policy would be refused as a new one.
    ///
    /// Only a deserialized policy can have a defect. Where the defect leaves the meaning of a
    /// condition open, an `Allow` gets the narrower meaning and a `Deny` the wider one.
    pub fn defect(&self) -> Option<&MalformedPolicy> {
        self.defect.as_ref()
    }

    /// Decides a request.
    pub fn decide(&self, question: &Question<'_>) -> Verdict {
        if self.conditions().any(|condition| condition.is_ambiguous(question)) {
            return Verdict::Denied;
        }
        let verdicts = self.statements.iter().map(|statement| statement.decide(question));
        verdicts.max().unwrap_or(Verdict::NotAllowed)
    }

    /// Checks that each statement is about the key with this ARN.
    ///
    /// # Errors
    ///
    /// [`MalformedPolicy`] if one would never apply, as in a policy copied from another key.
    pub fn check_resources(&self, key: &str) -> Result<(), MalformedPolicy> {
        match (1..).zip(&self.statements).find(|(_, statement)| !statement.is_about(key)) {
            Some((at, _)) => {
                Err(malformed(format!("statement {at}: no Resource matches this key; write \"*\"")))
            }
            None => Ok(()),
        }
    }

    /// The accounts that it names, each with the principal if it names one.
    pub fn principals(&self) -> impl Iterator<Item = (&Account, Option<&PrincipalName>)> {
        self.statements.iter().flat_map(|it| &it.principals).filter_map(|who| match who {
            Who::Anyone => None,
            Who::Account(account) => Some((account, None)),
            Who::User(account, name) => Some((account, Some(name))),
        })
    }

    /// The text of the policy that leaves all to the rights of principals.
    pub fn default_text(account: &Account) -> String {
        let statement = serde_json::json!({
            "Sid": "Enable IAM User Permissions",
            "Effect": "Allow",
            "Principal": { "AWS": format!("arn:aws:iam::{account}:root") },
            "Action": "kms:*",
            "Resource": "*",
        });
        format!(r#"{{"Version":"2012-10-17","Id":"key-default-1","Statement":[{statement}]}}"#)
    }

    /// Parses a policy that may have a [defect](Self::defect).
    fn parse(text: &str) -> Result<Self, MalformedPolicy> {
        let document = json::parse(text)?;
        let [version, id, listed] = elements(&document, ["Version", "Id", "Statement"])?;
        if version.is_some_and(|it| it != "2012-10-17" && it != "2008-10-17") {
            return Err(malformed("Version must be 2012-10-17"));
        }
        let mut defect = id.filter(|id| !id.is_string()).map(|_| malformed("Id must be a string"));
        let mut statements = Vec::new();
        for (at, statement) in (1..).zip(each("Statement", listed)?) {
            let located = |why: MalformedPolicy| malformed(format!("statement {at}: {why}"));
            let mut defects = Defects::default();
            statements.push(Statement::parse(statement, &mut defects).map_err(located)?);
            defect = defect.or(defects.first.map(located));
        }
        let policy = Self { text: text.into(), statements, defect };
        if policy.conditions().map(Condition::cost).sum::<usize>() > MAX_COST {
            return Err(malformed(format!(
                "patterns for the encryption context have at most {MAX_COST} bytes together, each \
                 counted from its first *"
            )));
        }
        Ok(policy)
    }

    fn conditions(&self) -> impl Iterator<Item = &Condition> {
        self.statements.iter().flat_map(|statement| &statement.conditions)
    }
}

impl PartialEq for Policy {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl FromStr for Policy {
    type Err = MalformedPolicy;

    fn from_str(text: &str) -> Result<Self, MalformedPolicy> {
        let mut policy = Self::parse(text)?;
        policy.defect.take().map_or(Ok(policy), Err)
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Serialize for Policy {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&self.text)
    }
}

impl<'de> Deserialize<'de> for Policy {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(source)?).map_err(serde::de::Error::custom)
    }
}

/// A request, as far as policies can look at it.
#[derive(Debug, Clone, Copy)]
pub struct Question<'a> {
    /// The gateway's account.
    pub account: &'a Account,
    /// Who asks.
    pub principal: &'a PrincipalName,
    /// What for.
    pub action: Action,
    /// The ARN of the key.
    pub key: &'a str,
    /// Empty if the request has none.
    pub context: &'a EncryptionContext<'a>,
}

/// What a policy says. Of several statements, the one that comes later in this list counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// No statement allows it.
    NotAllowed,
    /// It is allowed to the account, so the principal's own rights decide.
    LeftToPrincipal,
    /// It is allowed to this principal, or to all.
    Allowed,
    /// A statement denies it.
    Denied,
}

/// Why a policy is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MalformedPolicy(String);

impl From<Invalid> for MalformedPolicy {
    fn from(invalid: Invalid) -> Self {
        Self(invalid.0)
    }
}

/// Mistakes in a statement that are errors in a new policy, and tolerated in a stored one.
///
/// A new restriction must be reported here and not as an `Err`, or stored keys become unreadable.
#[derive(Default)]
struct Defects {
    first: Option<MalformedPolicy>,
}

impl Defects {
    fn report(&mut self, why: impl Into<String>) {
        self.first.get_or_insert_with(|| malformed(why));
    }
}

#[derive(Debug, Clone)]
struct Statement {
    denies: bool,
    principals: Vec<Who>,
    actions: Vec<ActionPattern>,
    /// Whether it is about all actions but those.
    excepts_actions: bool,
    resources: Vec<Pattern>,
    conditions: Vec<Condition>,
}

impl Statement {
    fn parse(statement: &Value, defects: &mut Defects) -> Result<Self, MalformedPolicy> {
        let names = ["Sid", "Effect", "Principal", "Action", "NotAction", "Resource", "Condition"];
        let [sid, effect, principal, action, not_action, resource, condition] =
            elements(statement, names)?;
        let denies = match effect.and_then(Value::as_str) {
            Some("Allow") => false,
            Some("Deny") => true,
            _ => return Err(malformed("Effect must be Allow or Deny")),
        };
        if action.is_some() && not_action.is_some() {
            return Err(malformed("write Action or NotAction, but not both"));
        }
        let resources = texts("Resource", resource)?;
        // Such a statement would never apply, which is dangerous if it denies.
        let is_key = |it: &str| it == "*" || it.starts_with("arn:") && !it.contains(":alias/");
        if let Some(other) = resources.iter().find(|it| !is_key(it)) {
            return Err(malformed(format!("the Resource {other:?} is not a key; write \"*\"")));
        }
        if let Some(other) = resources.iter().find(|it| !has_valid_wildcards(it)) {
            defects.report(format!(
                "a wildcard in the Resource {other:?} is misplaced; write \"*\" or \
                 arn:aws:kms:REGION:ACCOUNT:key/ID"
            ));
        }
        let actions = texts("Action", action.or(not_action))?;
        if let Some(other) = actions.iter().find(|it| !is_qualified_action(it)) {
            defects
                .report(format!("the action {other:?} must be \"*\" or kms:NAME, without spaces"));
        }
        if sid.is_some_and(|sid| !sid.is_string()) {
            defects.report("Sid must be a string");
        }
        let conditions = condition.map(|block| Condition::all_in(block, denies, defects));
        Ok(Self {
            denies,
            principals: Who::all_in(principal, defects)?,
            actions: parse_all(&actions)?,
            excepts_actions: not_action.is_some(),
            resources: parse_all(&resources)?,
            conditions: conditions.transpose()?.unwrap_or_default(),
        })
    }

    fn is_about(&self, key: &str) -> bool {
        self.resources.iter().any(|pattern| pattern.matches(key))
    }

    fn decide(&self, question: &Question<'_>) -> Verdict {
        let is_listed = self.actions.iter().any(|pattern| pattern.matches(question.action));
        let applies = is_listed != self.excepts_actions
            && self.is_about(question.key)
            && self.conditions.iter().all(|condition| condition.holds(question));
        match self.principals.iter().filter_map(|who| who.allowing(question)).max() {
            Some(_) if applies && self.denies => Verdict::Denied,
            Some(verdict) if applies => verdict,
            _ => Verdict::NotAllowed,
        }
    }
}

/// Whom a statement is about.
#[derive(Debug, Clone)]
enum Who {
    Anyone,
    Account(Account),
    User(Account, PrincipalName),
}

impl Who {
    /// Services of AWS never call the gateway, so a statement about one is about nobody.
    fn all_in(
        principal: Option<&Value>,
        defects: &mut Defects,
    ) -> Result<Vec<Self>, MalformedPolicy> {
        let principal = principal.ok_or_else(|| malformed("Principal is missing"))?;
        if principal == "*" {
            return Ok(vec![Self::Anyone]);
        }
        let [aws, service] = elements(principal, ["AWS", "Service"])?;
        let is_host = |name: &String| name.contains('.') && !name.contains(['*', '?', ':', ' ']);
        if service.is_some() && !texts("Service", service).is_ok_and(|it| it.iter().all(is_host)) {
            defects
                .report("a Service must be a name such as logs.amazonaws.com, without wildcards");
        }
        if aws.is_none() && service.is_some() {
            return Ok(Vec::new());
        }
        texts("AWS", aws)?.iter().map(|text| Self::parse(text)).collect()
    }

    fn parse(text: &str) -> Result<Self, MalformedPolicy> {
        if text == "*" {
            return Ok(Self::Anyone);
        }
        let arn = text.strip_prefix("arn:aws:iam::").and_then(|rest| rest.split_once(':'));
        let (account, name) = arn.unwrap_or((text, "root"));
        match (account.parse(), name.strip_prefix("user/")) {
            (Ok(account), Some(user)) => Ok(Self::User(account, user.parse()?)),
            (Ok(account), None) if name == "root" => Ok(Self::Account(account)),
            _ => Err(malformed(format!(
                "the principal {text:?} is not offered; write arn:aws:iam::ACCOUNT:root or \
                 arn:aws:iam::ACCOUNT:user/NAME"
            ))),
        }
    }

    /// What an `Allow` for it means to the caller; none if that is somebody else.
    fn allowing(&self, question: &Question<'_>) -> Option<Verdict> {
        match self {
            Self::Anyone => Some(Verdict::Allowed),
            Self::Account(account) => {
                (account == question.account).then_some(Verdict::LeftToPrincipal)
            }
            Self::User(account, name) => (account == question.account
                && name == question.principal)
                .then_some(Verdict::Allowed),
        }
    }
}

/// Returns whether `text` has the form that IAM requires: `*` or `kms:NAME`.
fn is_qualified_action(text: &str) -> bool {
    let service = text.split_once(':').map(|(service, _)| service);
    text == "*" || text == text.trim() && service.is_some_and(|it| it.eq_ignore_ascii_case("kms"))
}

/// Returns whether IAM matches this `Resource` against a key's ARN as a plain [`Pattern`] does.
///
/// IAM allows no wildcard in the service, and only a `*` at the end of a component matches colons.
/// In a pattern with all six components, no wildcard can match a colon.
fn has_valid_wildcards(resource: &str) -> bool {
    let components: Vec<_> = resource.split(':').collect();
    let is_literal = |text: &str| !text.contains(['*', '?']);
    let is_complete = components.len() >= ARN_COMPONENTS;
    resource == "*"
        || components.get(2).is_some_and(|service| is_literal(service))
            && (is_complete || components.iter().all(|it| is_literal(it.trim_end_matches('*'))))
}

fn parse_all<T: FromStr<Err = Invalid>>(texts: &[String]) -> Result<Vec<T>, Invalid> {
    texts.iter().map(|text| text.parse()).collect()
}

fn malformed(why: impl Into<String>) -> MalformedPolicy {
    MalformedPolicy(why.into())
}
