//! A layer of an image. Its bytes don't depend on the clock, user or umask of the build.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use tempfile::{NamedTempFile, TempDir, TempPath};

use super::package::Package;
use crate::error::Error;
use crate::process::run;

pub(super) struct Layer {
    root: TempDir,
}

impl Layer {
    pub(super) fn new() -> Result<Self, Error> {
        Ok(Self { root: tempfile::tempdir()? })
    }

    /// Copies files of a package, and its licence. Records the package's version where
    /// vulnerability scanners look in images without a package manager.
    pub(super) fn copy_from(&self, package: &Package, paths: &[String]) -> Result<(), Error> {
        let licence = format!("usr/share/doc/{}/copyright", package.name);
        for path in paths.iter().chain(package.find(&licence).is_ok().then_some(&licence)) {
            fs::copy(package.find(path)?, self.local_path(path)?).map_err(Error::file(path))?;
        }
        self.write(&format!("var/lib/dpkg/status.d/{}", package.name), &package.control)
    }

    pub(super) fn write(&self, path: &str, text: &str) -> Result<(), Error> {
        fs::write(self.local_path(path)?, text).map_err(Error::file(path))
    }

    pub(super) fn link(&self, path: &str, target: &str) -> Result<(), Error> {
        symlink(target, self.local_path(path)?).map_err(Error::file(path))
    }

    /// Creates the archive. Everything in it belongs to root, except for `directories`, a table as
    /// in `docker/image/directories`.
    pub(super) fn pack(self, directories: &str) -> Result<TempPath, Error> {
        let archive = NamedTempFile::new()?.into_temp_path();
        let tar = |action: &str, [path, mode, uid, gid]: [&str; 4]| {
            let mut tar = Command::new("tar");
            tar.env_remove("TAR_OPTIONS").current_dir(&self.root);
            tar.args([action, "--format=gnu", "--sort=name", "--mtime=@0", "--numeric-owner"]);
            tar.args(["--mode", mode, "--owner", uid, "--group", gid, "--file"]);
            tar.arg(&archive).arg(path);
            run(tar, "tar")
        };
        let mut rows = Vec::new();
        for line in directories.lines().filter(|line| !line.starts_with('#')) {
            let row = <[&str; 4]>::try_from(line.split_whitespace().collect::<Vec<_>>())
                .map_err(|_| Error::Images(format!("expected path, mode, uid and gid: {line}")))?;
            rows.push((self.local_path(row[0])?, row));
        }
        tar("--create", [".", "u=rwX,go=rX,a-s", "0", "0"])?;
        for (local, row) in rows {
            fs::create_dir(&local).map_err(Error::file(&local))?;
            tar("--append", row)?;
        }
        Ok(archive)
    }

    /// Returns the local path for a path in the image, and creates its parent directories.
    fn local_path(&self, path: &str) -> Result<PathBuf, Error> {
        let local = self.root.path().join(path);
        local.parent().map_or(Ok(()), fs::create_dir_all).map_err(Error::file(path))?;
        Ok(local)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn archive_is_independent_of_order_time_and_umask() {
        let packed = |names: [&str; 2], mode: u32| {
            let layer = Layer::new().unwrap();
            for name in names {
                layer.write(name, name).unwrap();
                let file = fs::File::open(layer.local_path(name).unwrap()).unwrap();
                file.set_permissions(fs::Permissions::from_mode(mode)).unwrap();
                file.set_modified(UNIX_EPOCH + Duration::from_secs(mode.into())).unwrap();
            }
            fs::read(layer.pack("var/own 0700 991 990").unwrap()).unwrap()
        };
        assert!(packed(["etc/a", "etc/b"], 0o600) == packed(["etc/b", "etc/a"], 0o664));
        assert!(packed(["etc/a", "etc/b"], 0o600) != packed(["etc/a", "etc/b"], 0o700));
    }
}
