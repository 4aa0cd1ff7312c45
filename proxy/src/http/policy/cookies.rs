//! Changes the attributes of an upstream's cookies.

use http::header::{Entry, HeaderMap, HeaderValue, SET_COOKIE};

use crate::config::{CookieAttributes, CookiePath, SiteSettings};

/// The `cookie-attributes` and `cookie-paths` of a site or route.
pub(crate) struct CookieRules {
    attributes: Vec<CookieAttributes>,
    paths: Vec<CookiePath>,
}

impl CookieRules {
    /// Returns `None` if there are no rules.
    pub(super) fn new(site: &SiteSettings) -> Option<Box<Self>> {
        let SiteSettings { cookie_attributes: attributes, cookie_paths: paths, .. } = site;
        (!attributes.is_empty() || !paths.is_empty())
            .then(|| Box::new(Self { attributes: attributes.clone(), paths: paths.clone() }))
    }

    pub(crate) fn apply(&self, headers: &mut HeaderMap) {
        let Entry::Occupied(mut cookies) = headers.entry(SET_COOKIE) else { return };
        for cookie in cookies.iter_mut() {
            // This can't fail: all parts were valid in a header.
            if let Ok(rewritten) = HeaderValue::try_from(self.rewrite(cookie.as_bytes())) {
                *cookie = rewritten;
            }
        }
    }

    fn rewrite(&self, cookie: &[u8]) -> Vec<u8> {
        let mut parts = cookie.split(|&byte| byte == b';').map(<[u8]>::trim_ascii);
        let pair = parts.next().unwrap_or_default();
        let mut attributes: Vec<_> = parts.filter(|it| !it.is_empty()).map(Vec::from).collect();
        let is_for_cookie = |it: &&CookieAttributes| {
            &*it.name == "*" || it.name.as_bytes().eq_ignore_ascii_case(split(pair).0)
        };
        for added in self.attributes.iter().find(is_for_cookie).iter().flat_map(|it| &it.attributes)
        {
            let name = split(added.as_bytes()).0;
            attributes.retain(|attribute| !split(attribute).0.eq_ignore_ascii_case(name));
            attributes.push(added.as_bytes().to_vec());
        }
        for attribute in &mut attributes {
            let (name, path) = split(attribute);
            let replace = |CookiePath { from, to }: &CookiePath| {
                let rest = path.strip_prefix(from.as_bytes())?;
                Some([name, b"=", to.as_bytes(), rest].concat())
            };
            if name.eq_ignore_ascii_case(b"path")
                && let Some(replaced) = self.paths.iter().find_map(replace)
            {
                *attribute = replaced;
            }
        }
        attributes.insert(0, pair.to_vec());
        attributes.join(&b"; "[..])
    }
}

/// Splits `name=value`.
fn split(pair: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = pair.splitn(2, |&byte| byte == b'=').map(<[u8]>::trim_ascii);
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_entry_of_each_list_applies() {
        let attributes = ["id: HttpOnly; SameSite=Lax", "*: Secure"].map(|it| it.parse().unwrap());
        let paths = ["/app/: /", "/: /other/"].map(|it| it.parse().unwrap());
        let rules = CookieRules { attributes: attributes.into(), paths: paths.into() };
        for (cookie, expected) in [
            ("ID=1;samesite=None; path = /app/a", "ID=1; path=/a; HttpOnly; SameSite=Lax"),
            ("path=/app/; Path=/b; secure;", "path=/app/; Path=/other/b; Secure"),
            ("a=id", "a=id; Secure"),
        ] {
            assert_eq!(rules.rewrite(cookie.as_bytes()), expected.as_bytes(), "{cookie}");
        }
    }
}
