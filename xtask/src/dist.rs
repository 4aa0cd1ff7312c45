//! `cargo xtask dist`: makes what people install: .deb and .rpm packages and a tarball, with a bill
//! of materials and checksums. docs/install.md describes them.

mod architecture;
mod build;
mod check;
mod crates;
mod deb;
mod edition;
mod elf;
mod files;
mod package;
mod rpm;
mod sbom;
mod sums;
mod tarball;
mod tree;

use std::ffi::OsString;
use std::path::{Path, PathBuf, absolute};

use clap::{Args, ValueEnum};
use rustix::fs::Mode;

use architecture::Architecture;
use build::Builder;
use edition::Edition;
use tree::Contents;

use crate::cargo::Workspace;
use crate::error::Error;

/// Makes the packages, or does one thing with those that were made.
#[derive(Args)]
pub(crate) struct Dist {
    /// Where the packages are [default: target/dist]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Package the programs in this directory, and build none.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["profile", "arm64", "afterwards"])]
    programs: Option<PathBuf>,
    /// Optimize hsm-proxy with the profile of an earlier build, to get the same bytes again.
    #[arg(long, value_name = "FILE", conflicts_with = "afterwards")]
    profile: Option<PathBuf>,
    /// Build for arm64 as well as for this machine's processor.
    #[arg(long, conflicts_with = "afterwards")]
    arm64: bool,
    /// What to make.
    #[arg(long, value_delimiter = ',', default_value = "deb,rpm,tar")]
    #[arg(conflicts_with = "afterwards")]
    formats: Vec<Format>,
    /// Lint the packages; install, upgrade and remove them in a fresh Debian. Needs root.
    #[arg(long, group = "afterwards")]
    check: bool,
    /// The release of Debian for --check.
    #[arg(long, value_name = "NAME", default_value = "bullseye", requires = "check")]
    suite: String,
    /// Build the packages again from a clone in another directory, and compare them.
    #[arg(long, group = "afterwards")]
    reproduce: bool,
    /// Sign SHA256SUMS with this EC key of an engine.
    #[arg(long, value_name = "KEY", group = "afterwards")]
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
        // The modes of files go into the packages.
        rustix::process::umask(Mode::from_raw_mode(0o022));
        let workspace = Workspace::find()?;
        let edition = Edition::of(workspace.root(), workspace.target().join("packaging"))?;
        let out = absolute(self.out.clone().unwrap_or_else(|| workspace.target().join("dist")))?;
        if self.check {
            check::run_all(&edition, &out, &self.suite)
        } else if self.reproduce {
            reproduce(&edition, &out)
        } else if let Some(key) = &self.sign {
            sums::sign(&edition, &out, key, &self.login)
        } else {
            self.make(&edition, &out)
        }
    }

    fn make(&self, edition: &Edition, out: &Path) -> Result<(), Error> {
        if edition.has_changes()? {
            println!(
                "xtask: the packages will name {}, but have uncommitted changes",
                edition.commit
            );
        }
        // A failure leaves the packages of the last run as they are.
        let made = edition.scratch()?;
        if let Some(programs) = &self.programs {
            provide_tools(&self.formats)?;
            let stripped = edition.scratch()?;
            elf::strip(programs, stripped.path())?;
            let (host, programs) = (Architecture::HOST, stripped.path());
            pack(&Contents::new(edition, host, programs, programs)?, &self.formats, made.path())?;
        } else {
            let profile = self.profile.as_deref();
            build_and_pack(edition, profile, self.arm64, &self.formats, made.path())?;
        }
        print!("{}", sums::publish(made.path(), out)?);
        println!("made: {}", out.display());
        Ok(())
    }
}

fn build_and_pack(
    edition: &Edition,
    profile: Option<&Path>,
    arm64: bool,
    formats: &[Format],
    out: &Path,
) -> Result<(), Error> {
    // What is missing is reported before the builds, which take minutes.
    provide_tools(formats)?;
    let host = Architecture::HOST;
    let other = Some(Architecture::Arm64).filter(|other| arm64 && *other != host);
    other.map(build::provide_standard_library).transpose()?;
    let builder = Builder::new(edition)?;
    let published = out.join(edition.profile());
    match profile {
        Some(given) => files::copy(given, &published, 0o644)?,
        None => builder.record_profile(&published)?,
    }
    let native = builder.build(host, Some(&published))?;
    pack(&Contents::new(edition, host, &native, &native)?, formats, out)?;
    if let Some(other) = other {
        // A profile names functions by symbols, and those differ between processors.
        let programs = builder.build(other, None)?;
        pack(&Contents::new(edition, other, &programs, &native)?, formats, out)?;
    }
    Ok(())
}

fn provide_tools(formats: &[Format]) -> Result<(), Error> {
    crate::tools::program("readelf", "binutils")?;
    formats.iter().try_for_each(|format| match format {
        Format::Deb => crate::tools::program("dpkg-deb", "dpkg"),
        Format::Rpm => crate::tools::program("rpmbuild", "rpm"),
        Format::Tar => crate::tools::program("tar", "tar"),
    })
}

fn pack(contents: &Contents, formats: &[Format], out: &Path) -> Result<(), Error> {
    for format in formats {
        let mut packages = package::ALL.iter();
        match format {
            Format::Deb => packages.try_for_each(|package| deb::make(contents, package, out))?,
            Format::Rpm => packages.try_for_each(|package| rpm::make(contents, package, out))?,
            Format::Tar => tarball::make(contents, out)?,
        }
    }
    sbom::write(contents, out)
}

/// Builds the commit again, with nothing of the first build but its profile.
fn reproduce(edition: &Edition, out: &Path) -> Result<(), Error> {
    let first = sums::verify(out)?;
    let scratch = tempfile::tempdir()?;
    let again = edition.clone_to(scratch.path())?;
    let made = again.scratch()?;
    let (profile, arm64) = (out.join(edition.profile()), first.contains("_arm64."));
    build_and_pack(&again, Some(&profile), arm64, Format::value_variants(), made.path())?;
    let kept = edition.work.join("second");
    let second = sums::publish(made.path(), &kept)?;
    let names = sums::differences(&first, &second).join(", ");
    if !names.is_empty() {
        return Err(Error::NotReproduced { names, kept });
    }
    println!("ok: all {} files are the same, bit for bit", first.lines().count());
    Ok(())
}
