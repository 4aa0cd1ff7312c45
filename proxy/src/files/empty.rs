//! Finds the sites that have no file to serve.
//!
//! The root of a route, or one with a fallback upstream, is often empty on purpose: it may be for
//! uploads, a cache or a maintenance page.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::certs::health::Problem;
use crate::config::{Config, Destination, Fallback, SiteSettings};
use crate::file_io;

/// The `files:` roots that must not be empty.
pub(crate) struct RequiredRoots {
    /// The site of each root.
    sites: Vec<Box<str>>,
    roots: Arc<[PathBuf]>,
}

impl RequiredRoots {
    pub(crate) fn new(config: &Config) -> Self {
        let required = config.sites.iter().filter_map(|site| {
            Self::site_root(site).map(|root| (Box::from(site.name()), root.clone()))
        });
        let (sites, roots): (Vec<Box<str>>, Vec<PathBuf>) = required.unzip();
        Self { sites, roots: roots.into() }
    }

    fn site_root(site: &SiteSettings) -> Option<&PathBuf> {
        let Destination::Files(root) = &site.to else { return None };
        site.fallback.as_ref().and_then(Fallback::upstream).is_none().then_some(root)
    }

    /// Returns each site whose root is empty. Blocks.
    pub(crate) fn problems(&self) -> impl Iterator<Item = (&str, Problem)> {
        let results = file_io::call_each(&self.roots, is_empty);
        let all = self.sites.iter().zip(self.roots.iter()).zip(results);
        all.filter(|(_, is_empty)| matches!(is_empty, Ok(true))).map(|((site, root), _)| {
            let text = format!("{} is empty, so requests for files get 404", root.display());
            (&**site, Problem::EmptyRoot(text.into()))
        })
    }
}

pub(crate) fn is_empty(root: &Path) -> io::Result<bool> {
    Ok(root.read_dir()?.next().is_none())
}
