//! Debian 13's build of Intel's multi-buffer library, in `target/multi-buffer`. Debian 12 has none,
//! but can run this one.

use std::fs;
use std::path::Path;

use super::debian;
use crate::error::Error;

const NAME: &str = "multi-buffer";
const PACKAGES: [&str; 1] = ["libcrypto-mb11"];
const SOURCE: &str = "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] \
                      http://deb.debian.org/debian trixie main\n";

/// Whether the engines would use the library on this processor.
pub(crate) fn is_supported() -> bool {
    cfg_select! {
        target_arch = "x86_64" => is_x86_feature_detected!("avx512ifma"),
        _ => false,
    }
}

pub(crate) fn is_usable(target: &Path) -> bool {
    is_supported() && debian::is_unpacked(target, NAME, &PACKAGES)
}

/// Unpacks the library. apt's own sources and lists are unchanged.
pub(crate) fn unpack(target: &Path) -> Result<(), Error> {
    let sources = tempfile::NamedTempFile::new()?;
    fs::write(&sources, SOURCE).map_err(Error::file(sources.path()))?;
    // apt deletes unknown files in this directory, so the sources can't be in it.
    let lists = tempfile::tempdir()?;
    let options = [
        format!("--option=Dir::Etc::SourceList={}", sources.path().display()),
        format!("--option=Dir::State::Lists={}", lists.path().display()),
        format!("--option=Dir::Cache={}", lists.path().display()),
        "--option=Dir::Etc::SourceParts=/dev/null".to_owned(),
        "--option=APT::Sandbox::User=root".to_owned(),
    ];
    debian::unpack_with_options(target, NAME, &PACKAGES, &options)
}
