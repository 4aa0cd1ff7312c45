//! nginx's sizes and times.

use std::time::Duration;

const DAY: u64 = 24 * 60 * 60;

/// The longest duration that the proxy accepts.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * DAY);

/// Parses a size like `10m`, and returns it in the proxy's syntax.
pub(super) fn size(text: &str) -> Option<String> {
    let (number, unit) = split_number(text)?;
    let unit = match &*unit.to_ascii_lowercase() {
        "" => "B",
        "k" => "KiB",
        "m" => "MiB",
        "g" => "GiB",
        _ => return None,
    };
    Some(format!("{number}{unit}"))
}

/// Parses a size, and returns it in bytes.
pub(super) fn bytes(text: &str) -> Option<u64> {
    let (number, unit) = split_number(text)?;
    let power = ["", "k", "m", "g"].iter().position(|name| name.eq_ignore_ascii_case(unit))?;
    number.checked_mul(1 << (10 * power))
}

/// Parses a time like `1h 30m`. A number without a unit counts seconds.
pub(super) fn time(mut text: &str) -> Option<Duration> {
    let mut total = Duration::ZERO;
    loop {
        let (number, rest) = split_number(text)?;
        let (unit, rest) = rest.split_at(rest.bytes().take_while(u8::is_ascii_alphabetic).count());
        let milliseconds = match unit {
            "ms" => 1,
            "" | "s" => 1000,
            "m" => 60 * 1000,
            "h" => 60 * 60 * 1000,
            "d" => DAY * 1000,
            "w" => 7 * DAY * 1000,
            "M" => 30 * DAY * 1000,
            "y" => 365 * DAY * 1000,
            _ => return None,
        };
        total = total.checked_add(Duration::from_millis(number.checked_mul(milliseconds)?))?;
        text = rest.trim_start();
        if text.is_empty() {
            return Some(total);
        }
    }
}

/// Formats a timeout in the proxy's syntax, within its limits.
pub(super) fn timeout(duration: Duration) -> String {
    keycore_files::duration_text(duration.clamp(Duration::from_millis(1), MAX_TIMEOUT))
}

fn split_number(text: &str) -> Option<(u64, &str)> {
    let (digits, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    Some((digits.parse().ok()?, rest))
}
