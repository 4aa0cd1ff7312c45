//! Strips programs, and reads which system libraries they require.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::package;
use crate::cargo::artifact_name;
use crate::error::Error;
use crate::process::{output_of, run};

/// The shared libraries that programs are linked to.
#[derive(Debug, PartialEq)]
pub(super) struct LibraryRequirements {
    /// The N of the oldest glibc 2.N that has all their symbols.
    pub(super) glibc: u32,
    pub(super) libgcc: bool,
}

impl LibraryRequirements {
    pub(super) fn read(binaries: impl Iterator<Item = PathBuf>) -> Result<Self, Error> {
        let mut readelf = Command::new("readelf");
        readelf.args(["--wide", "--version-info"]).args(binaries);
        Ok(Self::parse(&output_of(readelf)?))
    }

    fn parse(versions: &str) -> Self {
        let minor = |word: &str| word.strip_prefix("GLIBC_2.")?.split('.').next()?.parse().ok();
        let glibc = versions.split_whitespace().filter_map(minor).max().unwrap_or(0);
        Self { glibc, libgcc: versions.contains("libgcc_s.so") }
    }
}

/// Copies the programs of all packages without their symbols.
pub(super) fn strip(from: &Path, to: &Path) -> Result<(), Error> {
    for name in package::crates().map(artifact_name) {
        let source = from.join(name);
        source.metadata().map_err(Error::file(&source))?;
        let mut strip = Command::new("strip");
        strip.arg("-o").arg(to.join(name)).arg(source);
        run(strip, "strip")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_glibc_are_compared_as_numbers() {
        let versions = "Name: GLIBC_2.2.5  Flags: none\nName: GLIBC_2.28 \nName: GLIBC_2.9 \n";
        assert_eq!(
            LibraryRequirements::parse(versions),
            LibraryRequirements { glibc: 28, libgcc: false }
        );
    }
}
