//! Parses and formats durations such as `90s`.

use core::ops::RangeInclusive;
use core::time::Duration;

/// The units and their lengths in milliseconds, longest first.
const UNITS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// The reason why a string is not a valid duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDuration {
    /// Not a number with a unit.
    #[error(
        "{0:?} is not a duration: write a whole number and its unit, ms, s, m, h or d, as \
         in \"10s\""
    )]
    Form(String),
    /// Shorter than the minimum.
    #[error("{0:?} is too short: write \"{min}\" or more", min = duration_text(*.1))]
    TooShort(String, Duration),
    /// Longer than the maximum.
    #[error("{0:?} is too long: write \"{max}\" or less", max = duration_text(*.1))]
    TooLong(String, Duration),
}

/// Parses an integer followed by a unit: `ms`, `s`, `m`, `h` or `d`. Spaces between them and a
/// leading `+` are allowed.
///
/// # Errors
///
/// [`InvalidDuration`] if the text has another form, or the duration is out of bounds.
pub fn duration(text: &str, bounds: RangeInclusive<Duration>) -> Result<Duration, InvalidDuration> {
    let invalid = || InvalidDuration::Form(text.to_owned());
    let trimmed = text.trim();
    let trimmed = trimmed.strip_prefix('+').unwrap_or(trimmed);
    let digits = trimmed
        .find(|c: char| !c.is_ascii_digit())
        .filter(|&position| position > 0)
        .ok_or_else(invalid)?;
    let (number, unit) = trimmed.split_at(digits);
    let unit = unit.trim_start();
    let (_, unit_millis) = UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(invalid)?;
    // A string of digits can only fail to parse by overflow.
    let millis = number.parse::<u64>().ok().and_then(|number| number.checked_mul(*unit_millis));
    match millis.map(Duration::from_millis) {
        Some(duration) if duration < *bounds.start() => {
            Err(InvalidDuration::TooShort(text.to_owned(), *bounds.start()))
        }
        Some(duration) if duration <= *bounds.end() => Ok(duration),
        _ => Err(InvalidDuration::TooLong(text.to_owned(), *bounds.end())),
    }
}

/// Formats a duration for [`duration`], in the largest unit that divides it: `12h`, `90s`, `250ms`.
/// Fractions of a millisecond are dropped.
pub fn duration_text(duration: Duration) -> String {
    let millis = duration.as_millis();
    if millis == 0 {
        return "0s".to_owned();
    }
    let divides =
        |&&(_, unit_millis): &&(&str, u64)| millis.is_multiple_of(u128::from(unit_millis));
    let &(unit, unit_millis) = UNITS.iter().find(divides).unwrap_or(&("ms", 1));
    format!("{}{unit}", millis / u128::from(unit_millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR: Duration = Duration::from_hours(24 * 365);

    fn read(text: &str) -> Result<Duration, InvalidDuration> {
        duration(text, Duration::ZERO..=YEAR)
    }

    #[test]
    fn parses_a_number_with_a_unit() {
        for (text, seconds) in [
            ("10s", 10),
            ("60 s", 60),
            ("2 m", 120),
            ("12 h", 43_200),
            ("+7d", 604_800),
            (" 0s ", 0),
        ] {
            assert_eq!(read(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        assert_eq!(read("250ms"), Ok(Duration::from_millis(250)));
        for text in ["", "s", "1", "1w", "-1s", "++1s", "1.5s", "1h30m", "1 0s", "é", "1S"] {
            assert_eq!(read(text), Err(InvalidDuration::Form(text.to_owned())), "{text}");
        }
    }

    #[test]
    fn range_error_names_the_bound() {
        for text in ["99999h", "366d", "99999999999999999999d", "18446744073709551615h"] {
            let error = read(text).unwrap_err().to_string();
            assert!(error.ends_with("is too long: write \"365d\" or less"), "{error}");
        }
        let error = duration("5s", Duration::from_mins(1)..=YEAR).unwrap_err().to_string();
        assert_eq!(error, "\"5s\" is too short: write \"1m\" or more");
    }

    #[test]
    fn formatting_round_trips() {
        for (millis, text) in
            [(0, "0s"), (250, "250ms"), (90_000, "90s"), (3_600_000, "1h"), (172_800_000, "2d")]
        {
            let parsed = Duration::from_millis(millis);
            assert_eq!(duration_text(parsed), text);
            assert_eq!(read(text), Ok(parsed));
        }
    }
}
