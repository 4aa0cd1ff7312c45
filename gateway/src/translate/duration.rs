//! The durations of the Gateway API.

/// Parses a duration such as `1h30m` (GEP-2257).
pub(super) fn milliseconds(mut text: &str) -> Option<u64> {
    let mut total = 0_u64;
    loop {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let units = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000)];
        let (unit, factor) = units.into_iter().find(|(unit, _)| rest.starts_with(unit))?;
        total = total.checked_add(number.parse::<u64>().ok()?.checked_mul(factor)?)?;
        text = &rest[unit.len()..];
        if text.is_empty() {
            return Some(total);
        }
    }
}
