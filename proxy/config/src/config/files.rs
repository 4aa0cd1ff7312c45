//! Deserialization of keys that accept one or more file paths.

use std::collections::HashSet;
use std::fmt;
use std::path::PathBuf;

use serde::Deserializer;
use serde::de::{Error, SeqAccess};

/// Maximum certificates per site. No client supports more key types.
const MAX_FILES: usize = 8;

/// Deserializes a path or a non-empty array of paths.
pub(super) fn one_or_more<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<PathBuf>, D::Error> {
    let paths = deserializer.deserialize_any(Visitor("a file"))?;
    if paths.len() > MAX_FILES {
        return Err(Error::custom("more than eight files: one for each kind of key is enough"));
    }
    Ok(paths)
}

/// The same for files of networks, of which there may be more.
pub(super) fn lists<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<PathBuf>, D::Error> {
    deserializer.deserialize_any(Visitor("a file of networks"))
}

/// Has the kind of file, for errors.
struct Visitor(&'static str);

impl<'de> serde::de::Visitor<'de> for Visitor {
    type Value = Vec<PathBuf>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the path of {}, or an array of them", self.0)
    }

    fn visit_str<E: Error>(self, path: &str) -> Result<Self::Value, E> {
        Ok(vec![path.into()])
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        let mut paths: Vec<PathBuf> = Vec::new();
        let mut seen = HashSet::new();
        while let Some(path) = seq.next_element::<PathBuf>()? {
            if !seen.insert(path.clone()) {
                return Err(Error::custom(format!("{} is listed twice", path.display())));
            }
            paths.push(path);
        }
        if paths.is_empty() {
            return Err(Error::custom("at least one file is needed"));
        }
        Ok(paths)
    }
}
