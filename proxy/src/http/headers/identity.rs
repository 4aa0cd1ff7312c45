//! Headers that only an authentication service may set.

use std::sync::Arc;

use http::header::{AUTHORIZATION, COOKIE};
use http::{HeaderMap, HeaderName};

/// The names in all `forward-auth-headers` of a site. Upstreams trust these headers, so the
/// client's are removed on every route.
#[derive(Clone)]
pub(crate) struct IdentityHeaders(Arc<[HeaderName]>);

impl IdentityHeaders {
    /// Returns `None` if there are no names.
    pub(crate) fn new(names: impl IntoIterator<Item = HeaderName>) -> Option<Self> {
        let mut names: Vec<_> = names.into_iter().collect();
        names.sort_unstable_by(|one, other| one.as_str().cmp(other.as_str()));
        names.dedup();
        (!names.is_empty()).then(|| Self(names.into()))
    }

    /// Removes the headers in every spelling.
    pub(crate) fn remove(&self, headers: &mut HeaderMap) {
        self.remove_except(headers, &[]);
    }

    /// Like [`Self::remove`], but keeps the credentials that access control has yet to check.
    pub(crate) fn remove_except_credentials(&self, headers: &mut HeaderMap) {
        self.remove_except(headers, &[AUTHORIZATION, COOKIE]);
    }

    fn remove_except(&self, headers: &mut HeaderMap, kept: &[HeaderName]) {
        let is_removed = |name: &&HeaderName| {
            self.0.iter().any(|identity| is_alias(identity, name)) && !kept.contains(name)
        };
        let removed: Vec<_> = headers.keys().filter(is_removed).cloned().collect();
        for name in removed {
            headers.remove(name);
        }
    }
}

/// Whether two names differ only in punctuation. CGI turns `-` into `_`, PHP also `.`, and lighttpd
/// every character but letters and digits.
fn is_alias(one: &HeaderName, other: &HeaderName) -> bool {
    let fold = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'_' };
    one.as_str().len() == other.as_str().len()
        && one.as_str().bytes().map(fold).eq(other.as_str().bytes().map(fold))
}
