//! `cargo xtask release`: builds the programs as they are shipped.
//!
//! hsm-proxy is built with profile-guided optimization: an instrumented build runs under a load
//! that covers all kinds of clients, and the final build uses its profile. The engines are not,
//! because they spend most of their time in aws-lc, which is C and assembly.

use std::ffi::OsString;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::bench::TrainingLoad;
use crate::cargo::{CONTROLLER, LIBRARY, Workspace, artifact_name, llvm_tool};
use crate::error::Error;
use crate::process::run;

/// Builds the programs as they are shipped: hsm-proxy, hsm-engine, hsm-store-link, hsm-device-link,
/// hsm-kms, hsm-gateway, hsm and hsm-loadtest; and the PKCS#11 library, libhsm_pkcs11.so.
#[derive(Args)]
pub(crate) struct Release {
    /// Output directory [default: target/shipped]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// The packages that are shipped.
pub(crate) const PACKAGES: [&str; 9] = [
    "hsm-proxy",
    "hsm-engine",
    "hsm-store-link",
    "hsm-device-link",
    "hsm-cli",
    "hsm-loadtest",
    "hsm-kms",
    CONTROLLER,
    LIBRARY,
];

/// Packages that are optimized with hsm-proxy's profile. The second is the proxy's code with
/// another `main`.
const PGO_PACKAGES: [&str; 2] = ["hsm-proxy", "hsm-bench-inprocess"];

/// Packages that the load needs besides hsm-proxy.
const LOAD_PACKAGES: [&str; 4] = ["hsm-bench-clients", "hsm-engine", "hsm-cli", "hsm-loadtest"];

impl Release {
    pub(crate) fn run(&self) -> Result<(), Error> {
        let workspace = Workspace::find()?;
        let out = self.out.clone().unwrap_or_else(|| workspace.shipped());
        build(&workspace, &PACKAGES, &out)?;
        println!("built: {}", out.display());
        Ok(())
    }
}

/// Builds these packages as they are shipped, and copies their programs to `out`.
pub fn build(workspace: &Workspace, packages: &[&'static str], out: &Path) -> Result<(), Error> {
    let (pgo_packages, mut other_packages): (Vec<_>, Vec<_>) =
        packages.iter().partition(|package| PGO_PACKAGES.contains(package));
    // Missing tools are reported before the builds, which take minutes.
    let profiled = if pgo_packages.is_empty() { None } else { Some(PgoBuilder::new(workspace)?) };
    if profiled.is_some() {
        other_packages.extend(LOAD_PACKAGES.iter().filter(|package| !packages.contains(package)));
    }
    workspace.build_release(&other_packages)?;
    copy_programs(&workspace.release(), &other_packages, out)?;
    profiled.map_or(Ok(()), |profiled| {
        copy_programs(&profiled.build(&pgo_packages)?, &pgo_packages, out)
    })
}

/// Builds with profile-guided optimization.
struct PgoBuilder<'a> {
    workspace: &'a Workspace,
    directory: PathBuf,
    /// llvm-profdata, which converts the counts to a profile.
    merge: PathBuf,
    load: TrainingLoad,
}

impl<'a> PgoBuilder<'a> {
    /// Fails if a required tool is missing.
    fn new(workspace: &'a Workspace) -> Result<Self, Error> {
        let load = TrainingLoad::new()?;
        let merge = llvm_tool("llvm-profdata")?;
        Ok(Self { workspace, directory: workspace.profiled(), merge, load })
    }

    /// Returns the directory of the programs.
    fn build(&self, packages: &[&'static str]) -> Result<PathBuf, Error> {
        let profile = self.profile()?;
        self.workspace.build_release_with(
            packages,
            &flag("-Cprofile-use=", &profile),
            &self.optimized(),
        )
    }

    fn optimized(&self) -> PathBuf {
        self.directory.join("optimized")
    }

    /// Returns the profile of the current hsm-proxy. It is recorded again when the instrumented
    /// build or the load changes.
    fn profile(&self) -> Result<PathBuf, Error> {
        let counts = self.directory.join("counts");
        let instrumented = self.workspace.build_release_with(
            &["hsm-proxy"],
            &flag("-Cprofile-generate=", &counts),
            &self.directory.join("counting"),
        )?;
        let program = instrumented.join("hsm-proxy");
        let builds = digest(&[&program, self.load.program()])?;
        let profile = self.directory.join(format!("{builds:016x}.profdata"));
        if profile.is_file() {
            return Ok(profile);
        }
        let training = self.directory.join("training");
        copy_programs(&self.workspace.release(), &LOAD_PACKAGES, &training)?;
        copy_programs(&instrumented, &["hsm-proxy"], &training)?;
        // Old profiles are useless and large.
        clear_directory(&self.optimized())?;
        for entry in fs::read_dir(&self.directory).map_err(Error::file(&self.directory))? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "profdata") {
                fs::remove_file(&path).map_err(Error::file(&path))?;
            }
        }
        record_profile(&self.load, &training, &counts, &self.merge, &profile)?;
        Ok(profile)
    }
}

/// Runs the instrumented hsm-proxy in `programs` under load. It writes raw profiles to the
/// directory `counts`, which `merge` (llvm-profdata) combines into `profile`.
pub(crate) fn record_profile(
    load: &TrainingLoad,
    programs: &Path,
    counts: &Path,
    merge: &Path,
    profile: &Path,
) -> Result<(), Error> {
    clear_directory(counts)?;
    println!("hsm-proxy runs under load, for its profile");
    load.run(programs)?;

    let mut raw = Vec::new();
    for entry in fs::read_dir(counts).map_err(Error::file(counts))? {
        raw.push(entry?.path());
    }
    if raw.is_empty() {
        return Err(Error::NoProfile(counts.to_owned()));
    }
    // Written under another name first, so that the file is always complete.
    let temporary = profile.with_extension("unfinished");
    let mut command = Command::new(merge);
    command.args(["merge", "-o"]).arg(&temporary).args(raw);
    run(command, "llvm-profdata merge")?;
    fs::rename(&temporary, profile).map_err(Error::file(profile))
}

fn flag(option: &str, path: &Path) -> OsString {
    let mut flag = OsString::from(option);
    flag.push(path);
    flag
}

/// Hashes the content of these files, to identify a build.
pub(crate) fn digest(programs: &[&Path]) -> Result<u64, Error> {
    let mut hasher = DefaultHasher::new();
    for program in programs {
        fs::read(program).map_err(Error::file(*program))?.hash(&mut hasher);
    }
    Ok(hasher.finish())
}

/// Creates the directory, or removes its content.
fn clear_directory(directory: &Path) -> Result<(), Error> {
    if directory.exists() {
        fs::remove_dir_all(directory).map_err(Error::file(directory))?;
    }
    fs::create_dir_all(directory).map_err(Error::file(directory))
}

/// Copies the programs of these packages from one directory to another.
pub(crate) fn copy_programs(
    from: &Path,
    packages: &[&'static str],
    to: &Path,
) -> Result<(), Error> {
    fs::create_dir_all(to).map_err(Error::file(to))?;
    for package in packages {
        let program = artifact_name(package);
        let source = from.join(program);
        let copy = to.join(program);
        // Copied under another name first, so that the file is always complete, and a running
        // program keeps the old one.
        let temporary = to.join(format!("{program}.unfinished"));
        fs::copy(&source, &temporary).map_err(Error::file(&source))?;
        fs::rename(&temporary, &copy).map_err(Error::file(&copy))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copying_programs_overwrites_existing_ones() {
        let directory = tempfile::tempdir().unwrap();
        let from = directory.path().join("from");
        let to = directory.path().join("to/there");
        fs::create_dir(&from).unwrap();
        for text in ["one", "another"] {
            fs::write(from.join("hsm"), text).unwrap();
            copy_programs(&from, &["hsm-cli"], &to).unwrap();
            assert_eq!(fs::read_to_string(to.join("hsm")).unwrap(), text);
        }
        assert!(matches!(
            copy_programs(&from, &["hsm-proxy"], &to),
            Err(Error::File { path, .. }) if path.ends_with("hsm-proxy")
        ));
    }

    #[test]
    fn another_build_has_another_digest() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("program");
        let of = |text: &str| {
            fs::write(&program, text).unwrap();
            digest(&[&program, &program]).unwrap()
        };
        assert_eq!(of("one"), of("one"));
        assert_ne!(of("one"), of("another"));
    }
}
