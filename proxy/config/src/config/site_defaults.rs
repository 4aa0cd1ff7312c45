//! The `[site-defaults]` table.

use schemars::JsonSchema;
use serde::Deserialize;

use super::http_settings::prelude::*;
use super::{Destination, SiteSettings, headers};

http_settings! {
    override_struct,
    /// `[site-defaults]`: the defaults of each `[[site]]`.
    #[derive(Debug, Clone, Deserialize, JsonSchema)]
    #[serde(rename_all = "kebab-case", deny_unknown_fields)]
    pub struct SiteDefaults {
        /// Whether to drop the request headers whose names have an underscore, or any other
        /// character than letters, digits and hyphens.
        drop_underscore_headers: Option<bool>,
        /// Whether to answer 400 if a path climbs above the root, or has `%00` or an invalid
        /// escape.
        refuse_invalid_paths: Option<bool>,
    }
}

impl SiteDefaults {
    /// Returns the keys of access control that are set, and not to "off".
    pub(super) fn access_keys(&self) -> Vec<&'static str> {
        let has_headers = self.forward_auth_headers.as_ref().is_some_and(|list| !list.is_empty());
        let keys = [
            ("allow", self.allow.is_some() || !self.allow_files.is_empty()),
            ("auth-exempt", self.auth_exempt.as_ref().is_some_and(|list| !list.is_empty())),
            ("basic-auth", matches!(self.basic_auth, Some(Some(_)))),
            ("basic-auth-realm", self.basic_auth_realm.is_some()),
            ("forward-auth", matches!(self.forward_auth, Some(Some(_)))),
            ("forward-auth-headers", has_headers),
            ("forward-auth-redirect", matches!(self.forward_auth_redirect, Some(Some(_)))),
        ];
        keys.into_iter().filter(|&(_, is_set)| is_set).map(|(key, _)| key).collect()
    }

    /// Returns the settings of a site that has none of its own.
    fn settings(&self) -> SiteSettings {
        let mut site =
            SiteSettings::new(Vec::new(), Vec::new(), Destination::Files(PathBuf::new()));
        self.override_keys(&mut site, |_| false);
        site
    }

    /// Applies the defaults to a site whose table has these keys.
    pub(super) fn apply(&self, site: &mut SiteSettings, keys: &[String]) {
        let is_set = |field: &str| keys.contains(&field.replace('_', "-"));
        let mut defaults = self.clone();
        headers::cancel(
            &mut defaults.append_headers,
            &headers::names(&site.add_headers, &site.remove_headers)
                .chain(headers::names(&site.append_headers, &[])),
        );
        headers::cancel(&mut defaults.add_headers, &headers::names(&site.add_headers, &[]));
        headers::cancel(
            &mut defaults.add_request_headers,
            &headers::names(&site.add_request_headers, &[]),
        );
        headers::cancel(
            &mut defaults.append_request_headers,
            &headers::names(&site.add_request_headers, &site.remove_request_headers)
                .chain(headers::names(&site.append_request_headers, &[])),
        );
        if site.lists().are_set() {
            site.outer_addresses = site.lists().keep(self.settings().addresses());
            defaults.allow = None;
            defaults.deny = None;
            defaults.allow_files.clear();
            defaults.deny_files.clear();
        }
        if !site.to.takes_body() {
            defaults.body = None;
        }
        if !matches!(site.to, Destination::Files(_)) {
            defaults.fallback = None;
            defaults.try_files = None;
        }
        // The last entry applies, so the site's own must follow the defaults.
        defaults.media_types.append(&mut site.media_types);
        defaults.override_keys(site, is_set);
        site.drop_underscore_headers |=
            self.drop_underscore_headers == Some(true) && !is_set("drop-underscore-headers");
        site.refuse_invalid_paths |=
            self.refuse_invalid_paths == Some(true) && !is_set("refuse-invalid-paths");
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn a_site_has_the_defaults_that_it_does_not_override() {
        let site = |host: &str, keys: &str| {
            format!(
                "[[site]]\nhost = \"{host}\"\ncert = \"/c\"\nto = \"http://127.0.0.1:1\"\n{keys}\n"
            )
        };
        let defaults = "[site-defaults]\nhsts = \"max-age=60\"\n\
                        add-headers = [\"X-A: 1\", \"X-B: 1\"]\n\
                        remove-headers = [\"Server\"]\ncompress = [\"gzip\"]\n\
                        rewrite-location = false\n\
                        error-pages = \"/pages\"\ncompress-min-size = \"2KiB\"\n";
        let own = "hsts = \"off\"\nadd-headers = [\"x-b: 2\"]\n\
                   remove-headers = [\"X-Powered-By\"]\ncompress = []\n\
                   rewrite-location = true\nerror-pages = \"/own\"\ncompress-min-size = \"1KiB\"";
        let text = defaults.to_owned() + &site("a.example", "") + &site("b.example", own);
        let config = Config::parse(&text).unwrap();
        let headers = |index: usize| {
            let headers = config.sites[index].add_headers.iter();
            let mut headers: Vec<_> = headers
                .map(|header| format!("{}={}", header.name, header.value.to_str().unwrap()))
                .collect();
            headers.sort();
            headers.join(" ")
        };
        let [plain, other] = &config.sites[..] else { panic!("two sites") };
        assert_eq!(headers(0), "x-a=1 x-b=1");
        assert_eq!(headers(1), "x-a=1 x-b=2");
        assert!(plain.hsts.is_some() && other.hsts.is_none());
        assert_eq!((plain.remove_headers.len(), other.remove_headers.len()), (1, 2));
        assert_eq!((plain.compress.len(), other.compress.len()), (1, 0));
        assert_eq!((plain.compress_min_size, other.compress_min_size), (2048, 1024));
        assert_eq!((plain.rewrite_location, other.rewrite_location), (false, true));
        assert_eq!(plain.error_pages.as_deref(), Some("/pages".as_ref()));
        assert_eq!(other.error_pages.as_deref(), Some("/own".as_ref()));
    }
}
