//! The conditions of a statement.

use std::borrow::Cow;

use serde_json::Value;

use super::json::{object, texts};
use super::{MalformedPolicy, Question, malformed, parse_all};
use crate::pattern::Pattern;

/// One operator with one condition key.
#[derive(Debug, Clone)]
pub(super) struct Condition {
    key: Key,
    test: Test,
    is_negated: bool,
    /// Whether all of the request's values must pass, and not just one.
    needs_all: bool,
    /// The result for a request that has no value.
    if_absent: bool,
}

impl Condition {
    pub(super) fn all_in(block: &Value) -> Result<Vec<Self>, MalformedPolicy> {
        let mut all = Vec::new();
        for (operator, keys) in object(block)? {
            for (key, values) in object(keys)? {
                all.push(Self::parse(operator, Key::parse(key)?, texts(key, Some(values))?)?);
            }
        }
        Ok(all)
    }

    fn parse(operator: &str, key: Key, values: Vec<String>) -> Result<Self, MalformedPolicy> {
        if operator == "Null" {
            let Some(Ok(if_absent)) = (values.len() == 1).then(|| values[0].parse()) else {
                return Err(malformed("Null takes true or false"));
            };
            let (test, is_negated) = (Test::Exists, if_absent);
            return Ok(Self { key, test, is_negated, needs_all: false, if_absent });
        }
        let unknown = || malformed(format!("the condition operator {operator:?} is not offered"));
        let (set, name) = operator.split_once(':').unwrap_or(("", operator));
        let without_suffix = name.strip_suffix("IfExists");
        let test = match without_suffix.unwrap_or(name) {
            "StringEquals" | "StringNotEquals" => Test::Equals(values),
            "StringEqualsIgnoreCase" | "StringNotEqualsIgnoreCase" | "Bool" => {
                Test::EqualsInLowerCase(values.iter().map(|it| it.to_lowercase()).collect())
            }
            "StringLike" | "StringNotLike" | "ArnEquals" | "ArnNotEquals" | "ArnLike"
            | "ArnNotLike" => Test::Like(parse_all(&values)?),
            _ => return Err(unknown()),
        };
        let is_negated = name.contains("Not");
        let needs_all = match set {
            "" => is_negated,
            "ForAllValues" => true,
            "ForAnyValue" => false,
            _ => return Err(unknown()),
        };
        let if_absent = needs_all || without_suffix.is_some();
        Ok(Self { key, test, is_negated, needs_all, if_absent })
    }

    /// Most steps that it takes for each byte of an encryption context.
    pub(super) fn cost(&self) -> usize {
        let (Key::Context(_) | Key::ContextKeys, Test::Like(patterns)) = (&self.key, &self.test)
        else {
            return 0;
        };
        patterns.iter().map(|it| it.to_string().trim_start_matches(|c| c != '*').len()).sum()
    }

    /// Whether the context has its key in several spellings. The condition could hold for one of
    /// them, while the reader of the data believes another.
    pub(super) fn is_ambiguous(&self, question: &Question<'_>) -> bool {
        matches!(self.key, Key::Context(_)) && self.key.values(question).len() > 1
    }

    pub(super) fn holds(&self, question: &Question<'_>) -> bool {
        let values = self.key.values(question);
        let mut results = values.iter().map(|value| self.test.passes(value) != self.is_negated);
        match (values.is_empty(), self.needs_all) {
            (true, _) => self.if_absent,
            (false, true) => results.all(|passes| passes),
            (false, false) => results.any(|passes| passes),
        }
    }
}

#[derive(Debug, Clone)]
enum Test {
    Exists,
    Equals(Vec<String>),
    EqualsInLowerCase(Vec<String>),
    Like(Vec<Pattern>),
}

impl Test {
    fn passes(&self, value: &str) -> bool {
        match self {
            Self::Exists => true,
            Self::Equals(texts) => texts.iter().any(|text| text == value),
            Self::EqualsInLowerCase(texts) => texts.contains(&value.to_lowercase()),
            Self::Like(patterns) => patterns.iter().any(|pattern| pattern.matches(value)),
        }
    }
}

/// What a condition looks at. In the names of condition keys, case does not count.
#[derive(Debug, Clone)]
enum Key {
    Context(String),
    ContextKeys,
    Account,
    PrincipalArn,
    UserName,
    /// Only requests by services of AWS have a value.
    OfServices,
}

impl Key {
    fn parse(name: &str) -> Result<Self, MalformedPolicy> {
        let lower = name.to_ascii_lowercase();
        if let Some(key) = lower.strip_prefix("kms:encryptioncontext:") {
            return Ok(Self::Context(key.to_owned()));
        }
        match lower.as_str() {
            "kms:encryptioncontextkeys" => Ok(Self::ContextKeys),
            "kms:calleraccount" | "aws:principalaccount" => Ok(Self::Account),
            "aws:principalarn" => Ok(Self::PrincipalArn),
            "aws:username" => Ok(Self::UserName),
            "kms:viaservice"
            | "kms:grantisforawsresource"
            | "aws:sourcearn"
            | "aws:sourceaccount" => Ok(Self::OfServices),
            _ => Err(malformed(format!("the condition key {name:?} is not offered"))),
        }
    }

    fn values<'a>(&self, question: &Question<'a>) -> Vec<Cow<'a, str>> {
        let pairs = question.context.iter();
        match self {
            Self::Context(wanted) => pairs
                .filter(|(key, _)| key.eq_ignore_ascii_case(wanted))
                .map(|(_, value)| Cow::from(*value))
                .collect(),
            Self::ContextKeys => pairs.map(|(key, _)| Cow::from(*key)).collect(),
            Self::Account => vec![question.account.as_str().into()],
            Self::PrincipalArn => vec![question.principal.arn(question.account).into()],
            Self::UserName => vec![question.principal.as_str().into()],
            Self::OfServices => Vec::new(),
        }
    }
}
