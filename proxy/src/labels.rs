//! Enums whose variants have fixed labels for logs, metrics and traces.

/// An enum with labelled variants. Implemented by [`labels!`].
pub(crate) trait Label: Copy {
    /// The labels in variant order.
    const LABELS: &'static [&'static str];

    /// Returns the variant's index in [`Self::LABELS`].
    fn index(self) -> usize;
}

/// Defines an enum with a label for each variant, an `ALL` constant and a `label` method.
macro_rules! labels {
    (
        $(#[$attribute:meta])*
        $visibility:vis enum $name:ident {
            $($(#[$variant_attribute:meta])* $value:ident = $label:literal,)*
        }
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        $visibility enum $name {
            $($(#[$variant_attribute])* $value,)*
        }

        impl $name {
            /// All values, in order.
            $visibility const ALL: [Self; [$($label),*].len()] = [$(Self::$value),*];

            /// Returns the label used in logs, metrics and traces. Operators depend on it, so it
            /// must not change.
            $visibility const fn label(self) -> &'static str {
                match self {
                    $(Self::$value => $label,)*
                }
            }
        }

        impl $crate::labels::Label for $name {
            const LABELS: &'static [&'static str] = &[$(Self::$value.label()),*];

            fn index(self) -> usize {
                self as usize
            }
        }
    };
}

pub(crate) use labels;
