//! The conditions of a statement.

use core::cmp::Ordering;
use std::collections::BTreeSet;

use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::condition_key::{ConditionKey, ValueType, lowercase};
use super::json::{object, one_or_many, strings};
use super::{ARN_COMPONENTS, Defects, MalformedPolicy, PolicyRequest, malformed, parse_all};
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
                let key = ConditionKey::parse(name, defects)?;
                // The parser does not keep the spelling: 1.10 would be compared as "1.1".
                if !matches!(key.value_type(), ValueType::Number | ValueType::Time)
                    && one_or_many(name, Some(values))?.iter().any(Value::is_f64)
                {
                    defects.report(format!("put the number for {name:?} in quotes"));
                }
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
        let (matcher, is_negated) = match name.strip_suffix("IfExists").unwrap_or(name) {
            "StringEquals" => (Matcher::Equals(values), false),
            "StringNotEquals" => (Matcher::Equals(values), true),
            "StringEqualsIgnoreCase" => (Matcher::ignoring_case(&values), false),
            "StringNotEqualsIgnoreCase" => (Matcher::ignoring_case(&values), true),
            "StringLike" => (Matcher::Like(parse_all(&values)?), false),
            "StringNotLike" => (Matcher::Like(parse_all(&values)?), true),
            "ArnEquals" | "ArnLike" => (Matcher::from_arns(&key, &values, defects)?, false),
            "ArnNotEquals" | "ArnNotLike" => (Matcher::from_arns(&key, &values, defects)?, true),
            "Bool" => (Matcher::from_booleans(&key, &values, defects), false),
            other => {
                Matcher::comparing(other, &key, &values)?.ok_or_else(|| malformed(unknown()))?
            }
        };
        if matches!(key.value_type(), ValueType::Number | ValueType::Time)
            && !matches!(matcher, Matcher::Compare(..))
        {
            return Err(malformed(format!(
                "{operator} does not apply to a number or a time; use a Numeric or Date operator"
            )));
        }
        let (match_all, if_absent) = match (set, key.multivalued_name(), key.family_name()) {
            ("", Some(key), _) => {
                defects.report(format!(
                    "{key} has several values; write ForAnyValue:{name} or \
                     ForAllValues:{name}"
                ));
                (!denies, is_negated || if_exists)
            }
            ("", ..) => (is_negated, is_negated || if_exists),
            ("ForAllValues", _, Some(key)) => {
                defects.report(format!(
                    "OverlyPermissiveCondition: {operator} with {key} matches every request \
                     without NAME; remove ForAllValues"
                ));
                (true, denies || is_negated || if_exists)
            }
            ("ForAllValues", ..) => (true, true),
            // For a missing key, AWS defines ForAnyValue as false and IfExists as true.
            ("ForAnyValue", ..) if if_exists => {
                defects.report(format!(
                    "{operator} is ambiguous for a request without the key; remove IfExists, and \
                     use Null in another statement for such requests"
                ));
                (false, denies)
            }
            ("ForAnyValue", ..) => (false, false),
            _ => return Err(malformed(unknown())),
        };
        Ok(Self { key, matcher, is_negated, match_all, if_absent })
    }

    /// Returns the worst-case number of matching steps per byte that the client sends.
    pub(super) fn cost(&self) -> usize {
        let patterns = match &self.matcher {
            _ if !self.key.has_long_values() => return 0,
            Matcher::Like(patterns) => patterns.as_slice(),
            Matcher::ArnLike(parts) => parts.as_flattened(),
            _ => return 0,
        };
        patterns
            .iter()
            .map(|pattern| pattern.to_string().trim_start_matches(|c| c != '*').len())
            .sum()
    }

    pub(super) fn needs_request_values(&self) -> bool {
        matches!(self.key, ConditionKey::Request(_))
    }

    /// Returns whether the request contains the condition's key in several spellings that differ
    /// only in case. The condition could match one of them while the application reads another.
    pub(super) fn is_ambiguous(&self, request: &PolicyRequest<'_>) -> bool {
        self.key.family_name().is_some() && self.key.values(request).len() > 1
    }

    pub(super) fn is_satisfied(&self, request: &PolicyRequest<'_>) -> bool {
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
    /// Numbers or times, and the accepted orderings of the request's value relative to one of them.
    Compare(Vec<f64>, fn(Ordering) -> bool),
}

impl Matcher {
    fn ignoring_case(values: &[String]) -> Self {
        Self::EqualsIgnoreCase(values.iter().map(|value| value.to_lowercase()).collect())
    }

    fn from_booleans(key: &ConditionKey, values: &[String], defects: &mut Defects) -> Self {
        if key.value_type() != ValueType::Boolean {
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
        if !matches!(key.value_type(), ValueType::Arn | ValueType::FreeText) {
            defects.report("an Arn operator requires a condition key that is an ARN");
        }
        let Some(arns) = values.iter().map(|value| split_arn(value)).collect::<Option<Vec<_>>>()
        else {
            // `*` is unambiguous where every value of the key is an ARN.
            if values != ["*"] || key.value_type() != ValueType::Arn {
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

    /// Parses a `Numeric` or `Date` operator into its matcher and whether that is negated. Returns
    /// `None` for any other operator.
    fn comparing(
        operator: &str,
        key: &ConditionKey,
        values: &[String],
    ) -> Result<Option<(Self, bool)>, MalformedPolicy> {
        let is_date = operator.starts_with("Date");
        let comparison = operator.strip_prefix(if is_date { "Date" } else { "Numeric" });
        let (accepts, is_negated): (fn(Ordering) -> bool, _) = match comparison {
            Some("Equals") => (Ordering::is_eq, false),
            Some("NotEquals") => (Ordering::is_eq, true),
            Some("LessThan") => (Ordering::is_lt, false),
            Some("LessThanEquals") => (Ordering::is_le, false),
            Some("GreaterThan") => (Ordering::is_gt, false),
            Some("GreaterThanEquals") => (Ordering::is_ge, false),
            _ => return Ok(None),
        };
        let (parse, expected): (fn(&str) -> _, _) = match (is_date, key.value_type()) {
            (true, ValueType::Time) => (parse_time, "a time such as 2030-01-31T23:59:59Z"),
            (false, ValueType::Time | ValueType::Number) => (parse_number, "a number"),
            _ => return Err(malformed(format!("{operator} does not apply to this condition key"))),
        };
        let limits = values.iter().map(|value| parse(value)).collect::<Option<_>>();
        let limits = limits.ok_or_else(|| malformed(format!("{operator} requires {expected}")))?;
        Ok(Some((Self::Compare(limits, accepts), is_negated)))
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
            Self::Compare(limits, accepts) => parse_number(value).is_some_and(|value| {
                limits.iter().any(|limit| value.partial_cmp(limit).is_some_and(*accepts))
            }),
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

/// Parses a decimal number. `f64` would also accept `inf` and `NaN`.
fn parse_number(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}

/// Parses a date, a time in RFC 3339, or seconds since the Unix epoch, to such seconds.
fn parse_time(text: &str) -> Option<f64> {
    let time = OffsetDateTime::parse(text, &Rfc3339)
        .or_else(|_| OffsetDateTime::parse(&format!("{text}T00:00:00Z"), &Rfc3339));
    match time {
        Ok(time) => Some((time - OffsetDateTime::UNIX_EPOCH).as_seconds_f64()),
        // Four digits could also be a year.
        Err(_) => parse_number(text).filter(|_| text.len() != 4),
    }
}
