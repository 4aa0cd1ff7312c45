//! Deserializes integers with bounds.

use core::fmt;

use serde::de::{Deserializer, Error, Visitor};

/// Deserializes an integer from `MIN` to `MAX`, for serde's `deserialize_with`. A range error is
/// reported at the position of the value. Use `usize::MAX` as `MAX` if only the type limits it.
///
/// # Errors
///
/// If the value is not an integer in the range. The message states the bounds.
pub fn whole_number<'de, const MIN: usize, const MAX: usize, D, T>(
    deserializer: D,
) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: TryFrom<usize>,
{
    let number = deserializer.deserialize_i64(Bounds::<MIN, MAX>)?;
    T::try_from(number).map_err(|_| Bounds::<MIN, MAX>::error(number))
}

struct Bounds<const MIN: usize, const MAX: usize>;

impl<const MIN: usize, const MAX: usize> Bounds<MIN, MAX> {
    fn error<E: Error>(value: impl fmt::Display) -> E {
        E::custom(format_args!("expected {Self}, got {value}"))
    }
}

impl<const MIN: usize, const MAX: usize> fmt::Display for Bounds<MIN, MAX> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a whole number from {MIN}")?;
        if MAX == usize::MAX { Ok(()) } else { write!(f, " to {MAX}") }
    }
}

impl<const MIN: usize, const MAX: usize> Visitor<'_> for Bounds<MIN, MAX> {
    type Value = usize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<usize, E> {
        let number = usize::try_from(value).ok();
        number.filter(|number| (MIN..=MAX).contains(number)).ok_or_else(|| Self::error(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<usize, E> {
        i64::try_from(value).map_err(|_| Self::error(value)).and_then(|value| self.visit_i64(value))
    }
}

#[cfg(test)]
mod tests {
    use core::num::NonZeroUsize;

    use serde::de::IntoDeserializer;
    use serde::de::value::Error;

    use super::*;

    fn read<const MIN: usize, const MAX: usize, T: TryFrom<usize>>(
        value: i64,
    ) -> Result<T, String> {
        let read: Result<T, Error> = whole_number::<MIN, MAX, _, _>(value.into_deserializer());
        read.map_err(|error| error.to_string())
    }

    #[test]
    fn bounds_are_inclusive() {
        assert_eq!((read::<1, 64, u16>(1), read::<1, 64, u16>(64)), (Ok(1), Ok(64)));
        assert_eq!(read::<0, 9, u32>(0), Ok(0));
        assert_eq!(read::<1, 9, NonZeroUsize>(9).map(NonZeroUsize::get), Ok(9));
    }

    #[test]
    fn error_states_the_bounds() {
        for outside in [i64::MIN, -1, 0, 65, i64::MAX] {
            let expected = format!("expected a whole number from 1 to 64, got {outside}");
            assert_eq!(read::<1, 64, u16>(outside), Err(expected));
        }
        let too_large = "expected a whole number from 1, got 4294967296";
        assert_eq!(read::<1, { usize::MAX }, u32>(1 << 32), Err(too_large.to_owned()));
        let text: Result<u16, Error> = whole_number::<1, 64, _, _>("two".into_deserializer());
        let expected = "invalid type: string \"two\", expected a whole number from 1 to 64";
        assert_eq!(text.unwrap_err().to_string(), expected);
    }
}
