//! Finds the proxy's own private files below the roots that it serves.
//!
//! File modes don't protect them, because the process that serves files must read them too.

use std::collections::{BTreeSet, HashMap};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use keycore_client::password_credential;

use super::{is_hidden, roots};
use crate::config::{Config, Destination, SiteSettings};
use crate::file_io;

/// Returns a warning for each private file that a `files:` destination could serve.
pub(super) fn warnings(config: &Config) -> Vec<String> {
    let roots = roots(config);
    if roots.is_empty() {
        return Vec::new();
    }
    let mut by_target = HashMap::<_, Vec<_>>::new();
    for (root, target) in resolve(roots.into_iter().map(Path::to_owned).collect()) {
        by_target.entry(target).or_default().push(root);
    }
    let mut dotfile_roots = None;
    let mut warnings = Vec::new();
    for (file, target) in resolve(private_files(config).into_iter().collect()) {
        let mut is_dotfile = false;
        for (path, parent) in target.ancestors().zip(target.ancestors().skip(1)) {
            is_dotfile |= path.file_name().is_some_and(|name| is_hidden(name.as_bytes()));
            let serving = by_target.get(parent).into_iter().flatten().find(|root| {
                !is_dotfile
                    || dotfile_roots.get_or_insert_with(|| with_dotfiles(config)).contains(*root)
            });
            if let Some(root) = serving {
                warnings.push(format!(
                    "clients may be able to download {}, because it is below files:{}; move it \
                     out of that directory, and replace any secrets in it",
                    file.display(),
                    root.display()
                ));
                break;
            }
        }
    }
    warnings
}

/// Returns the configuration file, and the files that it names which may contain secrets.
fn private_files(config: &Config) -> BTreeSet<PathBuf> {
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
    let of_sites = config.sites.iter().map(|site| &site.acme.dns_program);
    global.into_iter().chain(of_sites).flatten().chain(config.password_files()).cloned().collect()
}

/// Returns the roots that a site or route serves with `dotfiles = true`.
fn with_dotfiles(config: &Config) -> BTreeSet<PathBuf> {
    let mut roots = BTreeSet::new();
    let mut add = |settings: &SiteSettings| {
        if let Destination::Files(root) = &settings.to
            && settings.dotfiles
        {
            roots.insert(root.clone());
        }
    };
    for (site, routes) in config.sites_with_routes() {
        let site = site.for_routes();
        add(&site);
        routes.iter().for_each(|route| add(&route.apply(&site)));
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
            assert_eq!(warnings(&config).len(), usize::from(is_reported), "{keys}");
        }
    }
}
