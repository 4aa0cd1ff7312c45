//! The `[site-defaults]` table.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

use super::http_settings::prelude::*;
use super::{Destination, SiteSettings, headers};

http_settings! {
    override_struct,
    /// `[site-defaults]`: the defaults of each `[[site]]`.
    #[derive(Clone, Deserialize, JsonSchema)]
    #[serde(rename_all = "kebab-case", deny_unknown_fields)]
    #[schemars(rename = "SiteDefaults")]
    pub(super) struct Defaults {
        /// Whether to drop the request headers whose names have an underscore, or any other
        /// character than letters, digits and hyphens.
        drop_underscore_headers: Option<bool>,
        /// Whether to answer 400 if a path climbs above the root, or has `%00` or an invalid
        /// escape.
        refuse_invalid_paths: Option<bool>,
    }
}

/// Some keys of `[site-defaults]`. The others are visible only in the sites, because this struct
/// can't gain fields.
#[derive(Debug, Clone, Default, JsonSchema)]
#[schemars(inline, with = "Defaults")]
pub struct SiteDefaults {
    /// The value of `Strict-Transport-Security` on every response.
    pub hsts: Option<Hsts>,
    /// Headers added to every response. A site's own headers are also added, and override those of
    /// the same name.
    pub add_headers: Vec<AddedField>,
    /// Headers removed from every response, in addition to those that a site lists.
    pub remove_headers: Vec<RemovedField>,
    /// Headers added to every upstream request. A site's own headers are merged as for responses.
    pub add_request_headers: Vec<AddedField>,
    /// Headers removed from every upstream request, in addition to those that a site lists.
    pub remove_request_headers: Vec<RemovedField>,
    /// Whether to rewrite references to the upstream's address, or to the site without HTTPS, in
    /// response headers so that they point to the site.
    pub rewrite_location: Option<bool>,
    /// Directory with pages like `502.html` for errors of this proxy.
    pub error_pages: Option<PathBuf>,
    /// Content codings for responses, in order of preference.
    pub compress: Option<Vec<Coding>>,
    /// Minimum size of a response to compress, in bytes.
    pub compress_min_size: Option<usize>,
}

impl Defaults {
    /// Returns the defaults in the source of a configuration that has been parsed once already.
    pub(super) fn find(text: &str) -> Option<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "kebab-case")]
        struct File {
            site_defaults: Defaults,
        }
        let text = Some(text).filter(|text| text.contains("site-defaults"))?;
        toml::from_str::<File>(text).ok().map(|file| file.site_defaults)
    }

    /// Returns the keys of access control that are set, and not to "off".
    pub(super) fn access_keys(&self) -> Vec<&'static str> {
        let has_headers = self.forward_auth_headers.as_ref().is_some_and(|list| !list.is_empty());
        let keys = [
            ("allow", self.allow.is_some() || !self.more_allow_files.is_empty()),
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
    pub(super) fn settings(&self) -> SiteSettings {
        let mut site =
            SiteSettings::new(Vec::new(), Vec::new(), Destination::Files(PathBuf::new()));
        self.override_keys(&mut site, |_| false);
        site
    }

    /// Applies the defaults to the keys that a site does not set. `text` is the source of `sites`.
    pub(super) fn apply(&self, sites: &mut [SiteSettings], text: &str) {
        // The parsed values can't distinguish an absent key from one set to its default.
        let written: ExplicitKeys = toml::from_str(text).unwrap_or_default();
        for (site, keys) in sites.iter_mut().zip(written.site) {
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
            if ["allow", "deny", "allow-file", "deny-file"]
                .iter()
                .any(|key| keys.contains_key(*key))
            {
                defaults.allow = None;
                defaults.deny = None;
                defaults.more_allow_files.clear();
                defaults.more_deny_files.clear();
            }
            if !site.takes_body() {
                defaults.body = None;
            }
            if !matches!(site.to, Destination::Files(_)) {
                defaults.fallback = None;
                defaults.try_files = None;
            }
            // The last entry applies, so the site's own must follow the defaults.
            defaults.media_types.append(&mut site.media_types);
            let is_set = |field: &str| keys.contains_key(&field.replace('_', "-"));
            defaults.override_keys(site, is_set);
            site.drop_underscore_headers |=
                self.drop_underscore_headers == Some(true) && !is_set("drop-underscore-headers");
            site.refuse_invalid_paths |=
                self.refuse_invalid_paths == Some(true) && !is_set("refuse-invalid-paths");
        }
    }
}

impl<'de> Deserialize<'de> for SiteDefaults {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let all = Defaults::deserialize(source)?;
        Ok(Self {
            hsts: all.hsts.flatten(),
            add_headers: all.add_headers,
            remove_headers: all.remove_headers,
            add_request_headers: all.add_request_headers,
            remove_request_headers: all.remove_request_headers,
            rewrite_location: all.rewrite_location,
            error_pages: all.error_pages,
            compress: all.compress,
            compress_min_size: all.compress_min_size,
        })
    }
}

/// The keys that each site sets explicitly.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ExplicitKeys {
    #[allow(clippy::zero_sized_map_values, reason = "a table has values")]
    site: Vec<BTreeMap<String, IgnoredAny>>,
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
