//! Finds the proxy's own private files below its roots, so that they are not served.
//!
//! File modes don't protect them, because the process that serves files must read them too.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use keycore_client::password_credential;

use super::{internal, is_hidden, roots};
use crate::config::{Config, Destination};
use crate::file_io;

/// The private files below each root of a configuration.
#[derive(Default)]
pub(crate) struct ExposedFiles {
    by_root: HashMap<PathBuf, Arc<Blocklist>>,
    /// The files, as the configuration names them.
    files: HashSet<PathBuf>,
    pub(super) warnings: Vec<String>,
}

/// The files that one root must not serve.
#[derive(Default)]
pub(super) struct Blocklist {
    /// Canonical paths relative to the root, in lower case, because a file system may ignore case.
    /// Unlike inode numbers, they stay valid when a file or the root is replaced.
    paths: HashSet<OsString>,
}

impl ExposedFiles {
    pub(crate) fn new(config: &Config) -> Self {
        let roots = roots(config);
        if roots.is_empty() {
            return Self::default();
        }
        let mut by_target = HashMap::<_, Vec<_>>::new();
        let targets: BTreeMap<_, _> =
            resolve(roots.into_iter().map(Path::to_owned).collect()).collect();
        let mut warnings = internal::warnings(config, &targets);
        for (root, target) in targets {
            by_target.entry(target).or_default().push(root);
        }
        let dotfile_roots = LazyCell::new(|| with_dotfiles(config));
        let mut by_root = HashMap::<_, Blocklist>::new();
        let mut files = HashSet::new();
        for (file, target) in resolve(private_files(config).into_iter().collect()) {
            let mut serving = None;
            for parent in target.ancestors().skip(1) {
                let Ok(below) = target.strip_prefix(parent) else { continue };
                let is_dotfile = below.iter().any(|name| is_hidden(name.as_bytes()));
                let roots = by_target.get(parent).into_iter().flatten();
                for root in roots.filter(|root| !is_dotfile || dotfile_roots.contains(*root)) {
                    let blocklist = by_root.entry(root.clone()).or_default();
                    blocklist.paths.insert(below.as_os_str().to_ascii_lowercase());
                    files.insert(file.clone());
                    serving.get_or_insert(root);
                }
            }
            warnings.extend(serving.map(|root| {
                format!(
                    "{} is below files:{}; the proxy does not serve it, but would serve a copy, \
                     such as an editor's backup; move it out of that directory",
                    file.display(),
                    root.display()
                )
            }));
        }
        let by_root = by_root.into_iter().map(|(root, list)| (root, Arc::new(list))).collect();
        Self { by_root, files, warnings }
    }

    /// Whether a root would serve this private file, if it were not blocked.
    pub(crate) fn contains(&self, file: &Path) -> bool {
        self.files.contains(file)
    }

    pub(super) fn blocklist(&self, root: &Path) -> Option<Arc<Blocklist>> {
        self.by_root.get(root).cloned()
    }
}

impl Blocklist {
    /// Whether a path relative to `root` leads to a private file, or out of the root. Blocks.
    pub(super) fn contains(&self, root: &Path, relative: &[u8]) -> io::Result<bool> {
        let root = root.canonicalize()?;
        let target = root.join(OsStr::from_bytes(relative)).canonicalize()?;
        let Ok(below) = target.strip_prefix(&root) else { return Ok(true) };
        Ok(self.paths.contains(&below.as_os_str().to_ascii_lowercase()))
    }
}

/// Returns the configuration files, and the files that they name which may contain secrets.
pub(crate) fn private_files(config: &Config) -> BTreeSet<PathBuf> {
    let Config { file, hsm, acme, traces, .. } = config;
    let password = hsm.password_file.clone().or_else(password_credential);
    let global = [
        file,
        &password,
        &hsm.tls_key,
        &acme.eab_key_file,
        &acme.dns_program,
        &traces.headers_file,
    ];
    let of_sites =
        config.sites.iter().flat_map(|site| [&site.acme.dns_program, &site.acme.eab_key_file]);
    let others = config.password_files().chain(&config.included_files);
    let others = others.chain(&config.replaced_private_files);
    global.into_iter().chain(of_sites).flatten().chain(others).cloned().collect()
}

/// Returns the roots that may be served with `dotfiles = true`.
fn with_dotfiles(config: &Config) -> BTreeSet<PathBuf> {
    let mut roots = BTreeSet::new();
    for (site, routes) in config.sites_with_routes() {
        // A route without `to` can set the key for the root of any other route.
        let is_for_all = routes.iter().any(|it| it.to.is_none() && it.dotfiles == Some(true));
        let of_routes = routes.iter().filter_map(|it| Some((it.to.as_ref()?, it.dotfiles)));
        for (to, dotfiles) in of_routes.chain([(&site.to, None)]) {
            if let Destination::Files(root) = to
                && (is_for_all || dotfiles.unwrap_or(site.dotfiles))
            {
                roots.insert(root.clone());
            }
        }
    }
    roots
}

/// Returns the paths that exist, each with its canonical form.
fn resolve(paths: Arc<[PathBuf]>) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    let targets = file_io::call_each(&paths, Path::canonicalize).into_iter().enumerate();
    targets.filter_map(move |(index, target)| Some((paths[index].clone(), target.ok()?)))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn private_files_that_a_root_would_serve_are_reported() {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        fs::create_dir_all(path("www/a")).unwrap();
        fs::create_dir(path("www/.b")).unwrap();
        for name in ["www/a/secret", "www/.htpasswd", "www/.b/secret", "www-secret"] {
            fs::write(path(name), "").unwrap();
        }
        symlink("www", path("current")).unwrap();
        symlink("www/a/secret", path("inward")).unwrap();
        symlink("../www-secret", path("www/outward")).unwrap();
        let route = "[[route]]\nsite = 'a'\npath = '/b'";
        for (keys, is_reported) in [
            ("basic-auth = 'TOP/www/a/secret'", true),
            ("basic-auth = 'TOP/inward'", true),
            (&*format!("{route}\nbasic-auth = 'TOP/www/a/secret'"), true),
            ("[hsm]\npassword-file = 'TOP/www/a/secret'", true),
            ("[traces]\nendpoint = 'http://b'\nheaders-file = 'TOP/www/a/secret'", true),
            ("basic-auth = 'TOP/www/.htpasswd'\ndotfiles = true", true),
            (&*format!("basic-auth = 'TOP/www/.b/secret'\n{route}\ndotfiles = true"), true),
            ("basic-auth = 'TOP/www/.htpasswd'", false),
            ("basic-auth = 'TOP/www/.b/secret'", false),
            ("basic-auth = 'TOP/www/outward'", false),
            ("basic-auth = 'TOP/www-secret'", false),
        ] {
            let text =
                format!("[[site]]\nhost = 'a'\ncert = '/c'\nto = 'files:TOP/current'\n{keys}");
            let config = Config::parse(&text.replace("TOP", top.path().to_str().unwrap())).unwrap();
            assert_eq!(
                ExposedFiles::new(&config).warnings.len(),
                usize::from(is_reported),
                "{keys}"
            );
        }
    }
}
