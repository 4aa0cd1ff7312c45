//! Debian packages in a directory, and their files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::error::Error;
use crate::process::{output_of, run};

/// The packages for one architecture in a directory.
pub(super) struct Packages {
    directory: PathBuf,
    architecture: String,
    files: Vec<String>,
    /// The hint in the error about a missing package.
    hint: &'static str,
}

impl Packages {
    pub(super) fn new(
        directory: &Path,
        architecture: &str,
        hint: &'static str,
    ) -> Result<Self, Error> {
        let entries = fs::read_dir(directory)
            .map_err(|error| Error::Images(format!("{}: {error}; {hint}", directory.display())))?;
        let suffixes = [format!("_{architecture}.deb"), "_all.deb".to_owned()];
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let files =
            names.filter(|name| suffixes.iter().any(|suffix| name.ends_with(suffix))).collect();
        Ok(Self {
            directory: directory.to_owned(),
            architecture: architecture.to_owned(),
            files,
            hint,
        })
    }

    /// Extracts a package without running its scripts.
    pub(super) fn unpack(&self, name: &'static str) -> Result<Package, Error> {
        let file = self.find(name)?;
        let files = tempfile::tempdir()?;
        let mut extract = Command::new("dpkg-deb");
        extract.arg("--extract").arg(&file).arg(files.path());
        run(extract, &format!("unpacking {}", file.display()))?;
        let mut fields = Command::new("dpkg-deb");
        fields.arg("--field").arg(&file);
        Ok(Package { name, control: output_of(fields)?, files })
    }

    fn find(&self, name: &str) -> Result<PathBuf, Error> {
        let prefix = format!("{name}_");
        let found: Vec<_> = self.files.iter().filter(|file| file.starts_with(&prefix)).collect();
        let problem = match found[..] {
            [file] => return Ok(self.directory.join(file)),
            [] => format!("no {name}_VERSION_{}.deb: {}", self.architecture, self.hint),
            _ => format!("several versions of {name}: remove all but one"),
        };
        Err(Error::Images(format!("{} has {problem}", self.directory.display())))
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
    /// Finds a file or directory below `usr/`. Older packages may lack that prefix.
    pub(super) fn find(&self, path: &str) -> Result<PathBuf, Error> {
        let candidates = [path, path.trim_start_matches("usr/")]
            .map(|candidate| self.files.path().join(candidate));
        let found = candidates.into_iter().find(|candidate| candidate.exists());
        found.ok_or_else(|| Error::Images(format!("the package {} has no /{path}", self.name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn find_requires_exactly_one_matching_package() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["a_1_amd64", "a_1_arm64", "a-b_1_all", "a-b_2_amd64", "c_1_arm64"] {
            fs::write(directory.path().join(format!("{name}.deb")), "").unwrap();
        }
        let packages = Packages::new(directory.path(), "amd64", "make it").unwrap();
        assert!(packages.find("a").unwrap().ends_with("a_1_amd64.deb"));
        let refusal = |name| packages.find(name).unwrap_err().to_string();
        assert!(refusal("a-b").contains("several versions of a-b"));
        assert!(refusal("c").ends_with("no c_VERSION_amd64.deb: make it"));
    }
}
