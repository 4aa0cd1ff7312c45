//! The query of an `aws-kms:` URI, which has the options of the keys that the link creates.

use std::collections::BTreeMap;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;

/// The tags and the key policy of new KMS keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NewKeyOptions {
    pub(crate) tags: BTreeMap<String, String>,
    pub(crate) policy_file: Option<PathBuf>,
}

impl NewKeyOptions {
    /// Parses `tag=KEY=VALUE&key-policy=/PATH`. Returns `None` for anything unknown or repeated.
    pub(super) fn parse(query: &str) -> Option<Self> {
        let decode = |text| percent_decode_str(text).decode_utf8().ok().map(String::from);
        let mut options = Self::default();
        for attribute in query.split('&') {
            let is_new = match attribute.split_once('=')? {
                ("tag", tag) => {
                    let (key, value) = tag.split_once('=').filter(|(key, _)| !key.is_empty())?;
                    options.tags.insert(decode(key)?, decode(value)?).is_none()
                }
                ("key-policy", path) if path.starts_with('/') => {
                    options.policy_file.replace(decode(path)?.into()).is_none()
                }
                _ => false,
            };
            if !is_new {
                return None;
            }
        }
        Some(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tags_and_one_policy_are_accepted() {
        let options = NewKeyOptions::parse("tag=a%20b=c=d&key-policy=/p&tag=e=").unwrap();
        let tags = [("a b", "c=d"), ("e", "")].map(|(key, value)| (key.into(), value.into()));
        assert_eq!(options, NewKeyOptions { tags: tags.into(), policy_file: Some("/p".into()) });
        for query in ["", "tag=a", "tag==b", "tag=a=b&tag=a=c", "tags=a=b", "key-policy=p"] {
            assert_eq!(NewKeyOptions::parse(query), None, "{query}");
        }
    }
}
