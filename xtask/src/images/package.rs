//! Debian packages in a folder, and their files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::error::Error;
use crate::process::{output_of, run};

/// The packages of a folder that are for one processor.
pub(super) struct Packages {
    folder: PathBuf,
    architecture: String,
    files: Vec<String>,
    /// What to do about a package that is missing.
    advice: &'static str,
}

impl Packages {
    pub(super) fn new(
        folder: &Path,
        architecture: &str,
        advice: &'static str,
    ) -> Result<Self, Error> {
        let entries = fs::read_dir(folder)
            .map_err(|error| Error::Images(format!("{}: {error}; {advice}", folder.display())))?;
        let ends = [format!("_{architecture}.deb"), "_all.deb".to_owned()];
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let files = names.filter(|name| ends.iter().any(|end| name.ends_with(end))).collect();
        Ok(Self { folder: folder.to_owned(), architecture: architecture.to_owned(), files, advice })
    }

    /// Runs none of the package's scripts.
    pub(super) fn unpack(&self, name: &'static str) -> Result<Package, Error> {
        let (file, files) = (self.find(name)?, tempfile::tempdir()?);
        let mut extract = Command::new("dpkg-deb");
        extract.arg("--extract").arg(&file).arg(files.path());
        run(extract, &format!("unpacking {}", file.display()))?;
        let mut fields = Command::new("dpkg-deb");
        fields.arg("--field").arg(&file);
        Ok(Package { name, control: output_of(fields)?, files })
    }

    fn find(&self, name: &str) -> Result<PathBuf, Error> {
        let start = format!("{name}_");
        let found: Vec<_> = self.files.iter().filter(|file| file.starts_with(&start)).collect();
        let problem = match found[..] {
            [file] => return Ok(self.folder.join(file)),
            [] => format!("no {name}_VERSION_{}.deb: {}", self.architecture, self.advice),
            _ => format!("several versions of {name}: remove all but one"),
        };
        Err(Error::Images(format!("{} has {problem}", self.folder.display())))
    }
}

/// An unpacked package.
pub(super) struct Package {
    pub(super) name: &'static str,
    /// Its control file: name, version, source.
    pub(super) control: String,
    files: TempDir,
}

impl Package {
    /// Finds a file or folder below `usr/`. Older packages have some of those without that prefix.
    pub(super) fn find(&self, path: &str) -> Result<PathBuf, Error> {
        let places = [path, path.trim_start_matches("usr/")].map(|it| self.files.path().join(it));
        let found = places.into_iter().find(|place| place.exists());
        found.ok_or_else(|| Error::Images(format!("the package {} has no /{path}", self.name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_is_taken_only_if_there_is_exactly_one() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["a_1_amd64", "a_1_arm64", "a-b_1_all", "a-b_2_amd64", "c_1_arm64"] {
            fs::write(folder.path().join(format!("{name}.deb")), "").unwrap();
        }
        let packages = Packages::new(folder.path(), "amd64", "make it").unwrap();
        assert!(packages.find("a").unwrap().ends_with("a_1_amd64.deb"));
        let refusal = |name| packages.find(name).unwrap_err().to_string();
        assert!(refusal("a-b").contains("several versions of a-b"));
        assert!(refusal("c").ends_with("no c_VERSION_amd64.deb: make it"));
    }
}
