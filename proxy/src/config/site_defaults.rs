//! The `[site-defaults]` table.

use std::collections::BTreeSet;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::coding::Coding;
use super::headers::{AddedField, Hsts, RemovedField};
use super::site::{self, SiteSettings};
use super::units;

/// `[site-defaults]`: the defaults of each `[[site]]`.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct SiteDefaults {
    /// The value of `Strict-Transport-Security` on every response.
    #[serde(deserialize_with = "site::hsts")]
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
    #[serde(with = "units::optional_size")]
    #[schemars(with = "Option<units::Size>")]
    pub compress_min_size: Option<usize>,
}

impl SiteDefaults {
    /// Applies the defaults to keys that a site does not set. `text` is the configuration's source.
    pub(super) fn apply(&self, sites: &mut [SiteSettings], text: &str) {
        if !text.contains("site-defaults") {
            return;
        }
        // The parsed values can't distinguish an absent key from one set to its default.
        let written = ExplicitKeys::parse(text);
        for (index, site) in sites.iter_mut().enumerate() {
            let is_set =
                |key: &str| written.site.get(index).is_some_and(|keys| keys.0.contains(key));
            add(&mut site.add_headers, &self.add_headers);
            add(&mut site.add_request_headers, &self.add_request_headers);
            site.remove_headers.extend(self.remove_headers.iter().cloned());
            site.remove_request_headers.extend(self.remove_request_headers.iter().cloned());
            if !is_set("hsts") {
                site.hsts.clone_from(&self.hsts);
            }
            if let Some(rewrite) = self.rewrite_location.filter(|_| !is_set("rewrite-location")) {
                site.rewrite_location = rewrite;
            }
            if !is_set("error-pages") {
                site.error_pages.clone_from(&self.error_pages);
            }
            if let Some(codings) = self.compress.as_ref().filter(|_| !is_set("compress")) {
                site.compress.clone_from(codings);
            }
            if let Some(size) = self.compress_min_size.filter(|_| !is_set("compress-min-size")) {
                site.compress_min_size = size;
            }
        }
    }
}

/// Appends the default headers whose names the site does not set itself.
fn add(own: &mut Vec<AddedField>, defaults: &[AddedField]) {
    let names: Vec<_> = own.iter().map(|header| header.name.clone()).collect();
    own.extend(defaults.iter().filter(|header| !names.contains(&header.name)).cloned());
}

/// The keys that each site sets explicitly.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ExplicitKeys {
    site: Vec<Keys>,
}

struct Keys(BTreeSet<String>);

impl<'de> Deserialize<'de> for Keys {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let keys = std::collections::BTreeMap::<String, IgnoredAny>::deserialize(deserializer)?;
        Ok(Self(keys.into_keys().collect()))
    }
}

impl ExplicitKeys {
    fn parse(text: &str) -> Self {
        // The text has been parsed once already, so this can't fail.
        toml::from_str(text).unwrap_or_default()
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
