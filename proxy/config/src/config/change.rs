//! Classifies the difference between two versions of a table.
//!
//! A reload may delay a harmless edit of a site, but never the edit of a restriction. Every field
//! has to be classified, or the comparison does not compile. An unclear one is a restriction.

/// The most significant difference between two versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
#[doc(hidden)]
pub enum Change {
    None,
    /// Only settings that refuse no request and withhold no data.
    Harmless,
    Restriction,
}

/// Compares all fields of `Self`, each of which is listed with its [`Change`].
macro_rules! compare_fields {
    ($new:ident, $old:ident, $($class:ident: [$($key:ident),* $(,)?])*) => {{
        let Self { $($($key: _,)*)* } = $new;
        let mut change = $crate::config::Change::None;
        $($(if $new.$key != $old.$key {
            change = change.max($crate::config::Change::$class);
        })*)*
        change
    }};
}

/// Like [`compare_fields`], for a struct that also has the fields of the table of HTTP settings.
macro_rules! compare_with_http_settings {
    (
        { $new:ident, $old:ident, $($own:tt)* }
        $($(#[$($both:tt)*])* $key:ident: $site:tt $kind:ty
            => $route:tt $other:ty, $rule:ident, $class:ident;)*
    ) => {
        $crate::config::change::compare_fields!($new, $old, $($own)* $($class: [$key])*)
    };
}

pub(super) use {compare_fields, compare_with_http_settings};
