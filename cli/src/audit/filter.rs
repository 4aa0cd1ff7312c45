//! Selects the records that are shown.

use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use keycore_audit::{Outcome, Record};
use keycore_wire::UserName;
use time::format_description::well_known::Rfc3339;
use time::macros::{format_description, time};
use time::{Date, OffsetDateTime};

#[derive(Debug, Default, Args)]
pub(crate) struct FilterArguments {
    /// Only records from this time on: 2026-11-25T09:30:00Z, 2026-11-25 (UTC), or a duration before
    /// now: 15m, 12h, 30d
    #[arg(long, value_name = "TIME")]
    since: Option<TimeArgument>,
    /// Only records before this time
    #[arg(long, value_name = "TIME")]
    until: Option<TimeArgument>,
    /// Only this operation, such as TlsSign or DeleteKey, or this action of a gateway; may be
    /// repeated
    #[arg(long = "operation", value_name = "NAME")]
    operations: Vec<String>,
    /// Only the log of this engine; may be repeated
    #[arg(long = "replica", value_name = "N")]
    replicas: Vec<u16>,
    /// Only refused operations
    #[arg(long)]
    refused: bool,
}

/// A filter that matches the records that meet all conditions.
#[derive(Debug)]
pub(super) struct Filter<'a> {
    arguments: &'a FilterArguments,
    user: Option<&'a UserName>,
}

impl<'a> Filter<'a> {
    pub(super) fn new(arguments: &'a FilterArguments, user: Option<&'a UserName>) -> Self {
        Self { arguments, user }
    }

    /// Returns the replicas whose logs to read. An empty list means all.
    pub(super) fn replicas(&self) -> &[u16] {
        &self.arguments.replicas
    }

    /// Returns the start and the end of the requested period, in microseconds.
    pub(super) fn bounds(&self) -> [Option<u64>; 2] {
        [self.arguments.since, self.arguments.until].map(|time| time.map(TimeArgument::micros))
    }

    pub(super) fn matches(&self, record: &Record<'_>) -> bool {
        let FilterArguments { since, until, operations, replicas, refused } = self.arguments;
        let entry = &record.entry;
        let context = entry.context_and_detail().0;
        let client_action = context.map(|context| context.said.action);
        let has_operation = |name: &String| {
            name.eq_ignore_ascii_case(entry.operation)
                || client_action.is_some_and(|action| name.eq_ignore_ascii_case(action))
        };
        let is_refused = matches!(entry.outcome, Outcome::Refused(_))
            || context.is_some_and(|context| !context.error.is_empty());
        since.is_none_or(|since| entry.time_micros >= since.micros)
            && until.is_none_or(|until| entry.time_micros < until.micros)
            && (operations.is_empty() || operations.iter().any(has_operation))
            && (replicas.is_empty() || replicas.contains(&record.replica))
            && (!refused || is_refused)
            && self
                .user
                .is_none_or(|user| entry.user.is_some_and(|actor| actor.name == user.as_str()))
    }
}

/// A time, in microseconds since 1970-01-01T00:00:00Z.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimeArgument {
    micros: u64,
}

impl TimeArgument {
    pub(super) fn micros(self) -> u64 {
        self.micros
    }
}

impl From<TimeArgument> for keycore_wire::UnixMillis {
    fn from(time: TimeArgument) -> Self {
        Self(time.micros / 1000)
    }
}

impl FromStr for TimeArgument {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let date_time = OffsetDateTime::parse(text, &Rfc3339).ok().or_else(|| {
            let date = Date::parse(text, format_description!("[year]-[month]-[day]")).ok()?;
            Some(date.with_time(time!(0:00)).assume_utc())
        });
        let micros = match date_time {
            Some(date_time) => u64::try_from(date_time.unix_timestamp_nanos() / 1000).ok(),
            None => ago(text),
        };
        micros.map(|micros| Self { micros }).ok_or(
            "a time since 1970 as 2026-11-25T09:30:00Z or 2026-11-25, or how long ago: 90s, 15m, \
             12h, 30d",
        )
    }
}

/// Parses a duration, and returns the time that long ago.
fn ago(text: &str) -> Option<u64> {
    let ago = keycore_files::duration(text, Duration::ZERO..=Duration::MAX).ok()?;
    let since = SystemTime::now().duration_since(UNIX_EPOCH).ok()?.checked_sub(ago)?;
    u64::try_from(since.as_micros()).ok()
}

#[cfg(test)]
mod tests {
    use keycore_audit::{Entry, Head, Subject, User};
    use keycore_wire::RefusalCode;

    use super::*;

    #[test]
    fn timestamps_dates_and_durations_are_parsed() {
        let micros = |text: &str| TimeArgument::from_str(text).map(|time| time.micros);
        assert_eq!(micros("2026-11-18T11:06:40.000001Z"), Ok(1_795_000_000_000_001));
        assert_eq!(micros("2026-11-18T12:06:40+01:00"), Ok(1_795_000_000_000_000));
        assert_eq!(micros("2026-11-18"), Ok(1_794_960_000_000_000));
        assert!(micros("2d").unwrap() < micros("1h").unwrap());
        for text in ["", "d", "yesterday", "1969-12-31", "-1d", "9é", "2026-11-31"] {
            assert!(micros(text).is_err(), "{text}");
        }
    }

    #[test]
    fn record_matches_only_if_all_conditions_hold() {
        let arguments = FilterArguments {
            since: Some(TimeArgument { micros: 10 }),
            until: Some(TimeArgument { micros: 20 }),
            operations: vec!["login".into(), "KeyDelete".into()],
            replicas: vec![1],
            refused: true,
        };
        let web: UserName = "web".parse().unwrap();
        let filter = Filter::new(&arguments, Some(&web));
        let entry = Entry {
            user: Some(User { id: None, name: "web" }),
            outcome: Outcome::Refused(RefusalCode::BadCredentials),
            ..Entry::by_engine(10, "Login", Subject::None, "")
        };
        let matches = |replica, entry: Entry<'_>| {
            filter.matches(&Record { replica, sequence: 1, boot: 1, head: Head([0; 32]), entry })
        };
        assert!(matches(1, entry.clone()));
        assert!(!matches(0, entry.clone()));
        for other in [
            Entry { time_micros: 9, ..entry.clone() },
            Entry { time_micros: 20, ..entry.clone() },
            Entry { operation: "Logout", ..entry.clone() },
            Entry { outcome: Outcome::Done, ..entry.clone() },
            Entry { user: None, ..entry.clone() },
            Entry { user: Some(User { id: None, name: "we" }), ..entry },
        ] {
            assert!(!matches(1, other.clone()), "{other:?}");
        }
    }
}
