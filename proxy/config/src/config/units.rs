//! Deserialization of durations and sizes with units.

use schemars::JsonSchema;

/// The JSON Schema of a duration.
#[derive(JsonSchema)]
#[schemars(inline, transparent)]
#[expect(dead_code, reason = "a schema, never a value")]
pub(super) struct Duration(#[schemars(regex(pattern = r"^[0-9]+ *(ms|s|m|h|d)$"))] String);

/// The JSON Schema of a size.
#[derive(JsonSchema)]
#[schemars(inline, transparent)]
#[expect(dead_code, reason = "a schema, never a value")]
pub(super) struct Size(#[schemars(regex(pattern = r"^[0-9]+ *(B|KiB|MiB|GiB)$"))] String);

/// Returns `N`, for `#[serde(default)]`.
pub(super) fn number<const N: u16, T: From<u16>>() -> T {
    N.into()
}

/// Returns `N` seconds, for `#[serde(default)]`.
pub(super) fn seconds<const N: u64>() -> std::time::Duration {
    std::time::Duration::from_secs(N)
}

/// Durations: a whole number and `ms`, `s`, `m`, `h` or `d`.
pub(super) mod duration {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer};

    /// Upper bound that keeps `Instant + Duration` from overflowing.
    const MAX_DURATION: Duration = Duration::from_hours(24 * 365);

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Duration, D::Error> {
        at_least(Duration::ZERO, deserializer)
    }

    pub(super) fn at_least<'de, D: Deserializer<'de>>(
        min: Duration,
        deserializer: D,
    ) -> Result<Duration, D::Error> {
        let text = String::deserialize(deserializer)?;
        keycore_files::duration(&text, min..=MAX_DURATION).map_err(serde::de::Error::custom)
    }

    /// For the defaults in the JSON Schema.
    pub(in crate::config) fn serialize<S: Serializer>(
        duration: &Duration,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&keycore_files::duration_text(*duration))
    }
}

/// Non-zero durations, for timeouts.
pub(super) mod nonzero_duration {
    use std::time::Duration;

    use serde::Deserializer;

    pub(in crate::config) use super::duration::serialize;

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Duration, D::Error> {
        super::duration::at_least(Duration::from_millis(1), deserializer)
    }
}

/// Sizes: a whole number and `B`, `KiB`, `MiB` or `GiB`.
pub(super) mod size {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<usize, D::Error> {
        let text = String::deserialize(deserializer)?;
        parse(&text).ok_or_else(|| {
            serde::de::Error::custom(format_args!(
                "{text:?} is not a size: write a whole number and its unit, B, KiB, MiB or GiB, as \
                 in \"64KiB\""
            ))
        })
    }

    /// Reads a size from `MIN` to `MAX` bytes.
    pub(in crate::config) fn between<'de, const MIN: usize, const MAX: usize, D>(
        deserializer: D,
    ) -> Result<usize, D::Error>
    where
        D: Deserializer<'de>,
    {
        let size = deserialize(deserializer)?;
        if (MIN..=MAX).contains(&size) {
            return Ok(size);
        }
        Err(serde::de::Error::custom(format_args!(
            "expected a size from {} to {}, got {}",
            text(MIN),
            text(MAX),
            text(size)
        )))
    }

    /// For the defaults in the JSON Schema.
    pub(in crate::config) fn serialize<S: Serializer>(
        size: &usize,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&text(*size))
    }

    /// Formats the size in the largest unit that divides it evenly.
    fn text(size: usize) -> String {
        if size.is_multiple_of(1 << 20) {
            format!("{}MiB", size >> 20)
        } else if size.is_multiple_of(1 << 10) {
            format!("{}KiB", size >> 10)
        } else {
            format!("{size}B")
        }
    }

    pub(super) fn parse(text: &str) -> Option<usize> {
        let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let number: usize = number.parse().ok()?;
        let bytes = match unit.trim_start() {
            "B" => 1,
            "KiB" => 1 << 10,
            "MiB" => 1 << 20,
            "GiB" => 1 << 30,
            _ => return None,
        };
        number.checked_mul(bytes)
    }
}

/// Optional durations.
pub(super) mod optional_duration {
    use std::time::Duration;

    use serde::{Deserializer, Serializer};

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        super::duration::deserialize(deserializer).map(Some)
    }

    /// For the defaults in the JSON Schema.
    pub(in crate::config) fn serialize<S: Serializer>(
        duration: &Option<Duration>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match duration {
            Some(duration) => super::duration::serialize(duration, serializer),
            None => serializer.serialize_none(),
        }
    }
}

/// Optional sizes.
pub(super) mod optional_size {
    use serde::{Deserializer, Serializer};

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<usize>, D::Error> {
        super::size::deserialize(deserializer).map(Some)
    }

    /// For the defaults in the JSON Schema.
    pub(in crate::config) fn serialize<S: Serializer>(
        size: &Option<usize>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match size {
            Some(size) => super::size::serialize(size, serializer),
            None => serializer.serialize_none(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::size;

    #[test]
    fn sizes_have_units() {
        for (text, bytes) in
            [("64KiB", 65536), ("1MiB", 1 << 20), ("2 GiB", 2 << 30), ("512B", 512), ("0 B", 0)]
        {
            assert_eq!(size::parse(text), Some(bytes), "{text}");
        }
        for text in ["", "1", "KiB", "-1B", "1KB", "1 k", "99999999999999999999GiB"] {
            assert_eq!(size::parse(text), None, "{text}");
        }
    }
}
