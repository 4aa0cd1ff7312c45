//! Deserialization of settings that are written as strings.

/// Implements `Deserialize` for types that implement `FromStr`.
macro_rules! deserialize_from_str {
    ($($kind:ident),*) => {$(
        impl<'de> serde::Deserialize<'de> for $kind {
            fn deserialize<D: serde::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
                let text = <String as serde::Deserialize>::deserialize(source)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}

pub(super) use deserialize_from_str;
