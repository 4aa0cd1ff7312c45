//! `cargo xtask dist`: builds .deb and .rpm packages and a tarball, with a bill of materials and
//! checksums. docs/install.md describes them.

mod architecture;
mod build;
mod check;
mod checksums;
mod crates;
mod deb;
mod elf;
mod files;
mod package;
mod revision;
mod rpm;
mod sbom;
mod tarball;
mod tree;

use std::ffi::OsString;
use std::path::{Path, PathBuf, absolute};

use clap::{Args, ValueEnum};
use rustix::fs::Mode;

use architecture::Architecture;
use build::Builder;
use revision::Revision;
use tree::Contents;

use crate::cargo::Workspace;
use crate::error::Error;

/// Builds the packages, or checks, reproduces or signs existing ones.
#[derive(Args)]
pub(crate) struct Dist {
    /// Directory of the packages [default: target/dist]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Package the programs in this directory instead of building them.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["profile", "arm64", "existing_packages"])]
    programs: Option<PathBuf>,
    /// Optimize hsm-proxy with the profile of an earlier build, to get the same bytes again.
    #[arg(long, value_name = "FILE", conflicts_with = "existing_packages")]
    profile: Option<PathBuf>,
    /// Build for arm64 as well as for this machine's architecture.
    #[arg(long, conflicts_with = "existing_packages")]
    arm64: bool,
    /// The package formats to build.
    #[arg(long, value_delimiter = ',', default_value = "deb,rpm,tar")]
    #[arg(conflicts_with = "existing_packages")]
    formats: Vec<Format>,
    /// Lint the packages; install, upgrade and remove them in a fresh Debian. Needs root.
    #[arg(long, group = "existing_packages")]
    check: bool,
    /// The release of Debian for --check.
    #[arg(long, value_name = "NAME", default_value = "bookworm", requires = "check")]
    suite: String,
    /// Build the packages again from a clone in another directory, and compare them.
    #[arg(long, group = "existing_packages")]
    reproduce: bool,
    /// Sign SHA256SUMS with this EC key of an engine.
    #[arg(long, value_name = "KEY", group = "existing_packages")]
    sign: Option<String>,
    /// For --sign: the options of `hsm` that name the engine and the user.
    #[arg(last = true, requires = "sign")]
    login: Vec<OsString>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    Deb,
    Rpm,
    Tar,
}

impl Dist {
    pub(crate) fn run(&self) -> Result<(), Error> {
        // File modes end up in the packages.
        rustix::process::umask(Mode::from_raw_mode(0o022));
        let workspace = Workspace::find()?;
        let revision =
            Revision::from_checkout(workspace.root(), workspace.target().join("packaging"))?;
        let out = absolute(self.out.clone().unwrap_or_else(|| workspace.target().join("dist")))?;
        if self.check {
            check::run_all(&revision, &out, &self.suite)
        } else if self.reproduce {
            reproduce(&revision, &out)
        } else if let Some(key) = &self.sign {
            checksums::sign(&revision, &out, key, &self.login)
        } else {
            self.build_packages(&revision, &out)
        }
    }

    fn build_packages(&self, revision: &Revision, out: &Path) -> Result<(), Error> {
        if revision.has_changes()? {
            println!(
                "xtask: the packages will name {}, but have uncommitted changes",
                revision.commit
            );
        }
        // Build in a scratch directory, so that a failure keeps the previous packages.
        let staging = revision.scratch()?;
        if let Some(programs) = &self.programs {
            ensure_tools(&self.formats)?;
            let stripped = revision.scratch()?;
            elf::strip(programs, stripped.path())?;
            let host = Architecture::HOST;
            let programs = stripped.path();
            pack(
                &Contents::new(revision, host, programs, programs)?,
                &self.formats,
                staging.path(),
            )?;
        } else {
            let profile = self.profile.as_deref();
            build_and_pack(revision, profile, self.arm64, &self.formats, staging.path())?;
        }
        print!("{}", checksums::publish(staging.path(), out)?);
        println!("built: {}", out.display());
        Ok(())
    }
}

fn build_and_pack(
    revision: &Revision,
    profile: Option<&Path>,
    arm64: bool,
    formats: &[Format],
    out: &Path,
) -> Result<(), Error> {
    // Report missing tools before the builds, which take minutes.
    ensure_tools(formats)?;
    let host = Architecture::HOST;
    let other = Some(Architecture::Arm64).filter(|other| arm64 && *other != host);
    other.map(build::ensure_standard_library).transpose()?;
    let builder = Builder::new(revision)?;
    let published = out.join(revision.pgo_profile_name());
    match profile {
        Some(profile_path) => files::copy(profile_path, &published, 0o644)?,
        None => builder.record_profile(&published)?,
    }
    let native = builder.build(host, Some(&published))?;
    pack(&Contents::new(revision, host, &native, &native)?, formats, out)?;
    if let Some(other) = other {
        // A profile refers to functions by symbol, and symbols differ between architectures.
        let programs = builder.build(other, None)?;
        pack(&Contents::new(revision, other, &programs, &native)?, formats, out)?;
    }
    Ok(())
}

fn ensure_tools(formats: &[Format]) -> Result<(), Error> {
    crate::tools::require_program("readelf", "binutils")?;
    formats.iter().try_for_each(|format| match format {
        Format::Deb => crate::tools::require_program("dpkg-deb", "dpkg"),
        Format::Rpm => crate::tools::require_program("rpmbuild", "rpm"),
        Format::Tar => crate::tools::require_program("tar", "tar"),
    })
}

fn pack(contents: &Contents, formats: &[Format], out: &Path) -> Result<(), Error> {
    for format in formats {
        let mut packages = package::ALL.iter();
        match format {
            Format::Deb => packages.try_for_each(|package| deb::build(contents, package, out))?,
            Format::Rpm => packages.try_for_each(|package| rpm::build(contents, package, out))?,
            Format::Tar => tarball::build(contents, out)?,
        }
    }
    sbom::write(contents, out)
}

/// Rebuilds the commit, reusing only the PGO profile of the first build, and compares the results.
fn reproduce(revision: &Revision, out: &Path) -> Result<(), Error> {
    let first = checksums::verify(out)?;
    let scratch = tempfile::tempdir()?;
    let clone = revision.clone_to(scratch.path())?;
    let staging = clone.scratch()?;
    let profile = out.join(revision.pgo_profile_name());
    let arm64 = first.contains("_arm64.");
    build_and_pack(&clone, Some(&profile), arm64, Format::value_variants(), staging.path())?;
    let directory = revision.work.join("second");
    let second = checksums::publish(staging.path(), &directory)?;
    let names = checksums::differences(&first, &second).join(", ");
    if !names.is_empty() {
        return Err(Error::NotReproduced { names, directory });
    }
    println!("ok: all {} files are the same, bit for bit", first.lines().count());
    Ok(())
}
