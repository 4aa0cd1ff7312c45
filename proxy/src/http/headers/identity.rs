//! Headers that an upstream must not get from the client.

use std::sync::Arc;

use http::{HeaderMap, HeaderName};

use super::{is_same_name, remove_matching};

/// The names in all `forward-auth-headers` of a site, or those that header rules remove. Upstreams
/// trust these headers, so the client's are removed.
#[derive(Clone)]
pub(crate) enum IdentityHeaders {
    Listed(Arc<[HeaderName]>),
    /// All names with other characters than letters, digits and hyphens.
    Unusual,
}

impl IdentityHeaders {
    /// Returns `None` if there are no names.
    pub(crate) fn new(names: impl IntoIterator<Item = HeaderName>) -> Option<Self> {
        let mut names: Vec<_> = names.into_iter().collect();
        names.sort_unstable_by(|one, other| one.as_str().cmp(other.as_str()));
        names.dedup();
        (!names.is_empty()).then(|| Self::Listed(names.into()))
    }

    /// Removes the headers in every spelling.
    pub(crate) fn remove(&self, headers: &mut HeaderMap) {
        self.remove_except(headers, &[]);
    }

    pub(super) fn remove_except(&self, headers: &mut HeaderMap, kept: &[HeaderName]) {
        let is_usual = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        remove_matching(headers, |name| match self {
            Self::Listed(all) => {
                all.iter().any(|it| is_same_name(it, name)) && !kept.contains(name)
            }
            Self::Unusual => !name.as_str().bytes().all(is_usual),
        });
    }
}
