//! The conditions of a statement.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde_json::Value;

use super::json::{object, one_or_many, strings};
use super::{ARN_COMPONENTS, AccessRequest, Defects, MalformedPolicy, malformed, parse_all};
use crate::pattern::Pattern;

/// One operator with one condition key.
#[derive(Debug, Clone)]
pub(super) struct Condition {
    key: ConditionKey,
    matcher: Matcher,
    is_negated: bool,
    /// Whether all of the request's values must match, rather than at least one.
    match_all: bool,
    /// The result for a request that has no value.
    if_absent: bool,
}

impl Condition {
    /// Parses a `Condition` element. `denies` is true for a `Deny` statement.
    pub(super) fn parse_element(
        block: &Value,
        denies: bool,
        defects: &mut Defects,
    ) -> Result<Vec<Self>, MalformedPolicy> {
        let mut all = Vec::new();
        for (operator, keys) in object(block)? {
            let keys = object(keys)?;
            if keys.is_empty() {
                defects.report(format!("the operator {operator:?} has no condition key"));
            }
            let mut seen = BTreeSet::new();
            for (name, values) in keys {
                if !seen.insert(lowercase(name).collect::<String>()) {
                    defects.report(format!("{operator} has {name:?} twice, ignoring case"));
                }
                // The parser does not keep the spelling: 1.10 would be compared as "1.1".
                if one_or_many(name, Some(values))?.iter().any(Value::is_f64) {
                    defects.report(format!("put the number for {name:?} in quotes"));
                }
                let key = ConditionKey::parse(name, defects)?;
                all.push(Self::parse(
                    operator,
                    key,
                    strings(name, Some(values))?,
                    denies,
                    defects,
                )?);
            }
        }
        Ok(all)
    }

    fn parse(
        operator: &str,
        key: ConditionKey,
        values: Vec<String>,
        denies: bool,
        defects: &mut Defects,
    ) -> Result<Self, MalformedPolicy> {
        if operator == "Null" {
            let Some(Ok(if_absent)) = (values.len() == 1).then(|| values[0].parse()) else {
                return Err(malformed("Null requires true or false"));
            };
            let matcher = Matcher::Exists;
            let is_negated = if_absent;
            return Ok(Self { key, matcher, is_negated, match_all: false, if_absent });
        }
        let unknown = || format!("the condition operator {operator:?} is not offered");
        let (set, name) = operator.split_once(':').unwrap_or(("", operator));
        if operator.starts_with(':') {
            defects.report(unknown());
        }
        let if_exists = name.ends_with("IfExists");
        let matcher = match name.strip_suffix("IfExists").unwrap_or(name) {
            "StringEquals" | "StringNotEquals" => Matcher::Equals(values),
            "StringEqualsIgnoreCase" | "StringNotEqualsIgnoreCase" => {
                Matcher::ignoring_case(&values)
            }
            "StringLike" | "StringNotLike" => Matcher::Like(parse_all(&values)?),
            "ArnEquals" | "ArnNotEquals" | "ArnLike" | "ArnNotLike" => {
                Matcher::from_arns(&key, &values, defects)?
            }
            "Bool" => Matcher::from_booleans(&key, &values, defects),
            _ => return Err(malformed(unknown())),
        };
        let is_negated = name.contains("Not");
        let (match_all, if_absent) = match (set, &key) {
            ("", ConditionKey::ContextKeys) => {
                defects.report(format!(
                    "kms:EncryptionContextKeys has several values; write ForAnyValue:{name} or \
                     ForAllValues:{name}"
                ));
                (!denies, is_negated || if_exists)
            }
            ("", _) => (is_negated, is_negated || if_exists),
            ("ForAllValues", ConditionKey::Context(_)) => {
                defects.report(format!(
                    "OverlyPermissiveCondition: {operator} with kms:EncryptionContext:NAME matches \
                     every request without NAME; remove ForAllValues"
                ));
                (true, denies || is_negated || if_exists)
            }
            ("ForAllValues", _) => (true, true),
            // For a missing key, AWS defines ForAnyValue as false and IfExists as true.
            ("ForAnyValue", _) if if_exists => {
                defects.report(format!(
                    "{operator} is ambiguous for a request without the key; remove IfExists, and \
                     use Null in another statement for such requests"
                ));
                (false, denies)
            }
            ("ForAnyValue", _) => (false, false),
            _ => return Err(malformed(unknown())),
        };
        Ok(Self { key, matcher, is_negated, match_all, if_absent })
    }

    /// Returns the worst-case number of matching steps per byte of an encryption context.
    pub(super) fn cost(&self) -> usize {
        let patterns = match (&self.key, &self.matcher) {
            (ConditionKey::Context(_) | ConditionKey::ContextKeys, Matcher::Like(patterns)) => {
                patterns.as_slice()
            }
            (ConditionKey::Context(_) | ConditionKey::ContextKeys, Matcher::ArnLike(parts)) => {
                parts.as_flattened()
            }
            _ => return 0,
        };
        patterns
            .iter()
            .map(|pattern| pattern.to_string().trim_start_matches(|c| c != '*').len())
            .sum()
    }

    /// Returns whether the context contains the condition's key in several spellings that differ
    /// only in case. The condition could match one of them while the application reads another.
    pub(super) fn is_ambiguous(&self, request: &AccessRequest<'_>) -> bool {
        matches!(self.key, ConditionKey::Context(_)) && self.key.values(request).len() > 1
    }

    pub(super) fn is_satisfied(&self, request: &AccessRequest<'_>) -> bool {
        let values = self.key.values(request);
        let mut results = values.iter().map(|value| self.matcher.matches(value) != self.is_negated);
        match (values.is_empty(), self.match_all) {
            (true, _) => self.if_absent,
            (false, true) => results.all(|matches| matches),
            (false, false) => results.any(|matches| matches),
        }
    }
}

#[derive(Debug, Clone)]
enum Matcher {
    Exists,
    Equals(Vec<String>),
    EqualsIgnoreCase(Vec<String>),
    Like(Vec<Pattern>),
    /// Patterns for both parts of [`split_arn`].
    ArnLike(Vec<[Pattern; 2]>),
}

impl Matcher {
    fn ignoring_case(values: &[String]) -> Self {
        Self::EqualsIgnoreCase(values.iter().map(|value| value.to_lowercase()).collect())
    }

    fn from_booleans(key: &ConditionKey, values: &[String], defects: &mut Defects) -> Self {
        if !matches!(key, ConditionKey::GrantIsForResource) {
            defects.report("Bool requires a Boolean condition key; use StringEquals");
        }
        if !values.iter().all(|value| matches!(&*value.to_ascii_lowercase(), "true" | "false")) {
            defects.report("Bool requires true or false");
        }
        Self::ignoring_case(values)
    }

    fn from_arns(
        key: &ConditionKey,
        values: &[String],
        defects: &mut Defects,
    ) -> Result<Self, MalformedPolicy> {
        if matches!(
            key,
            ConditionKey::Account
                | ConditionKey::UserName
                | ConditionKey::ViaService
                | ConditionKey::GrantIsForResource
        ) {
            defects.report("an Arn operator requires a condition key that is an ARN");
        }
        let Some(arns) = values.iter().map(|value| split_arn(value)).collect::<Option<Vec<_>>>()
        else {
            // `*` is unambiguous where every value of the key is an ARN.
            if values != ["*"]
                || !matches!(key, ConditionKey::PrincipalArn | ConditionKey::SourceArn)
            {
                defects.report(
                    "an Arn operator requires all six components, as in \
                     arn:aws:iam::*:user/NAME; StringLike matches any text",
                );
            }
            return Ok(Self::Like(parse_all(values)?));
        };
        let mut patterns = Vec::new();
        for [prefix, resource] in arns {
            patterns.push([prefix.parse()?, resource.parse()?]);
        }
        Ok(Self::ArnLike(patterns))
    }

    fn matches(&self, value: &str) -> bool {
        match self {
            Self::Exists => true,
            Self::Equals(strings) => strings.iter().any(|text| text == value),
            Self::EqualsIgnoreCase(strings) => strings.contains(&value.to_lowercase()),
            Self::Like(patterns) => patterns.iter().any(|pattern| pattern.matches(value)),
            Self::ArnLike(patterns) => split_arn(value).is_some_and(|[prefix, resource]| {
                patterns.iter().any(|[head, tail]| head.matches(prefix) && tail.matches(resource))
            }),
        }
    }
}

/// A condition key. Their names are case-insensitive.
#[derive(Debug, Clone)]
enum ConditionKey {
    /// The name is in [`lowercase`].
    Context(String),
    ContextKeys,
    Account,
    PrincipalArn,
    UserName,
    // Only requests by AWS services have a value for the following keys.
    ViaService,
    GrantIsForResource,
    SourceArn,
    SourceAccount,
}

impl ConditionKey {
    fn parse(name: &str, defects: &mut Defects) -> Result<Self, MalformedPolicy> {
        let lower = name.to_ascii_lowercase();
        if let Some(key) = lower.strip_prefix("kms:encryptioncontext:") {
            if key.is_empty() || key.contains("${") {
                defects.report(format!("{name:?} must end in a name, without policy variables"));
            }
            return Ok(Self::Context(lowercase(key).collect()));
        }
        match lower.as_str() {
            "kms:encryptioncontextkeys" => Ok(Self::ContextKeys),
            "kms:calleraccount" | "aws:principalaccount" => Ok(Self::Account),
            "aws:principalarn" => Ok(Self::PrincipalArn),
            "aws:username" => Ok(Self::UserName),
            "kms:viaservice" => Ok(Self::ViaService),
            "kms:grantisforawsresource" => Ok(Self::GrantIsForResource),
            "aws:sourcearn" => Ok(Self::SourceArn),
            "aws:sourceaccount" => Ok(Self::SourceAccount),
            _ => Err(malformed(format!("the condition key {name:?} is not offered"))),
        }
    }

    fn values<'a>(&self, request: &AccessRequest<'a>) -> Vec<Cow<'a, str>> {
        let pairs = request.context.iter();
        match self {
            Self::Context(wanted) => pairs
                .filter(|(key, _)| lowercase(key).eq(wanted.chars()))
                .map(|(_, value)| Cow::from(*value))
                .collect(),
            Self::ContextKeys => pairs.map(|(key, _)| Cow::from(*key)).collect(),
            Self::Account => vec![request.account.as_str().into()],
            Self::PrincipalArn => vec![request.principal.arn(request.account).into()],
            Self::UserName => vec![request.principal.as_str().into()],
            Self::ViaService | Self::GrantIsForResource | Self::SourceArn | Self::SourceAccount => {
                Vec::new()
            }
        }
    }
}

/// Splits an ARN before its last component, or returns `None` if it has too few.
///
/// The first part always has four colons, so a wildcard in it cannot match across components.
fn split_arn(arn: &str) -> Option<[&str; 2]> {
    let (index, _) = arn.match_indices(':').nth(ARN_COMPONENTS - 2)?;
    Some([&arn[..index], &arn[index + 1..]])
}

fn lowercase(text: &str) -> impl Iterator<Item = char> {
    text.chars().flat_map(char::to_lowercase)
}
