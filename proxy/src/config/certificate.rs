use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

use super::acme::is_acme;
use super::{files, host};

/// Where a site's certificates come from.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(inline, with = "host::OneOrMore")]
#[non_exhaustive]
pub enum CertificateSource {
    /// From these PEM files, one for each kind of key.
    Files(Vec<PathBuf>),
    /// From the authority that `[acme]` names.
    Acme,
    /// From a directory of PEM files, each named by its host, when a client asks for it: a path
    /// that ends with `/`.
    Directory(PathBuf),
    /// From the engines' store, where `hsm site add` puts them, when a client asks for one.
    Cluster,
}

impl CertificateSource {
    /// The files that are named; none for the other sources.
    pub fn files(&self) -> &[PathBuf] {
        match self {
            Self::Files(files) => files,
            Self::Acme | Self::Directory(_) | Self::Cluster => &[],
        }
    }

    /// The directory, if it is one.
    pub fn directory(&self) -> Option<&Path> {
        match self {
            Self::Directory(path) => Some(path),
            Self::Files(_) | Self::Acme | Self::Cluster => None,
        }
    }

    /// Whether each name has a certificate of its own, which is found when a client asks for it.
    pub fn is_looked_up(&self) -> bool {
        matches!(self, Self::Directory(_) | Self::Cluster)
    }

    /// Whether any proxy of the pool may order it, so that an authority may ask this one.
    pub(crate) fn may_be_ordered(&self) -> bool {
        matches!(self, Self::Acme | Self::Cluster)
    }

    /// Whether it comes by ACME.
    pub fn is_acme(&self) -> bool {
        matches!(self, Self::Acme)
    }
}

impl<'de> Deserialize<'de> for CertificateSource {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let files = files::one_or_more(deserializer)?;
        match &files[..] {
            [only] if is_acme(only) => Ok(Self::Acme),
            [only] if is_cluster(only) => Ok(Self::Cluster),
            several if several.iter().any(|path| is_cluster(path)) => {
                Err(serde::de::Error::custom(
                    "\"cluster\" must be the only value: it provides the certificates for all of \
                     the site's names (for a file of that name, use \"./cluster\")",
                ))
            }
            [only] if is_directory(only) => Ok(Self::Directory(only.clone())),
            several if several.iter().any(|path| is_directory(path)) => {
                Err(serde::de::Error::custom(
                    "a directory (a path that ends with \"/\") must be the only value: it \
                     provides the certificates for all of the site's names",
                ))
            }
            several if several.iter().any(|path| is_acme(path)) => Err(serde::de::Error::custom(
                "\"acme\" must be the only value: a site's certificate comes from either ACME or \
                 files (for a file of that name, use \"./acme\")",
            )),
            _ => Ok(Self::Files(files)),
        }
    }
}

fn is_directory(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(b"/")
}

fn is_cluster(path: &Path) -> bool {
    path.as_os_str() == "cluster"
}
