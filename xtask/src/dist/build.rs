//! Builds the packaged programs: optimized, stripped, for an old glibc, and independent of the
//! build directory. zig compiles the C code and links, because it ships the symbols of every glibc
//! version.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::architecture::Architecture;
use super::revision::Revision;
use super::{files, package};
use crate::bench::TrainingLoad;
use crate::cargo::{CONTROLLER, LIBRARY, llvm_tool};
use crate::error::Error;
use crate::process::{output_of, run};
use crate::release::{self, copy_programs};
use crate::tools;

/// The glibc version of RHEL 8. Debian 11 has 2.31.
pub(super) const GLIBC: &str = "2.28";

pub(super) struct Builder<'a> {
    revision: &'a Revision,
    /// The directory of cargo-zigbuild, and of the Python that has zig.
    tools: PathBuf,
}

impl<'a> Builder<'a> {
    pub(super) fn new(revision: &'a Revision) -> Result<Self, Error> {
        let tools = from_pypi(&revision.packaging("tools.txt"), &revision.work.join("tools"))?;
        Ok(Self { revision, tools })
    }

    /// Runs an instrumented hsm-proxy under load, and writes the result to `profile`.
    pub(super) fn record_profile(&self, profile: &Path) -> Result<(), Error> {
        let load = TrainingLoad::new()?;
        let merge = llvm_tool("llvm-profdata")?;
        let [others, _library, _controller, proxy] = groups();
        let training = self.revision.work.join("training");
        self.compile(Architecture::HOST, &others, "plain", &[], &training)?;
        self.compile(Architecture::HOST, &["hsm-bench-clients"], "plain", &[], &training)?;
        // zig can't link the profiler runtime. Everything else must match the optimized build, or
        // the functions' symbols would differ.
        let counts = self.revision.work.join("counts");
        let flags = [format!("-Cprofile-generate={}", counts.display()), "-Clinker=cc".to_owned()];
        self.compile(Architecture::HOST, &proxy, "counting", &flags, &training)?;
        release::record_profile(&load, &training, &counts, &merge, profile)
    }

    /// Returns the directory of the programs.
    pub(super) fn build(
        &self,
        architecture: Architecture,
        profile: Option<&Path>,
    ) -> Result<PathBuf, Error> {
        let out = self.revision.work.join(architecture.debian());
        let flag = profile.map(|profile| self.flag_for(profile)).transpose()?;
        let [others, library, controller, proxy] = groups();
        self.compile(architecture, &others, "plain", &[], &out)?;
        self.compile(architecture, &library, "plain", &[], &out)?;
        self.compile(architecture, &controller, "plain", &[], &out)?;
        let directory = if flag.is_some() { "optimized" } else { "plain" };
        self.compile(architecture, &proxy, directory, flag.as_slice(), &out)?;
        Ok(out)
    }

    /// Returns the compiler flag for a copy of `profile` that is named after its hash, so that
    /// cargo rebuilds exactly when the content changes.
    fn flag_for(&self, profile: &Path) -> Result<String, Error> {
        // The compiler only warns about an unreadable profile.
        let mut show = Command::new(llvm_tool("llvm-profdata")?);
        show.arg("show").arg(profile);
        output_of(show)?;
        let copy =
            self.revision.work.join(format!("{:016x}.profdata", release::digest(&[profile])?));
        if !copy.is_file() {
            files::copy(profile, &copy, 0o644)?;
        }
        Ok(format!("-Cprofile-use={}", copy.display()))
    }

    /// Builds crates and copies their programs to `out`. Each set of `flags` needs its own target
    /// `directory`.
    fn compile(
        &self,
        architecture: Architecture,
        crates: &[&'static str],
        directory: &str,
        flags: &[String],
        out: &Path,
    ) -> Result<(), Error> {
        let target = architecture.rust_target();
        let directory = self.revision.work.join(directory);
        let home = env::var_os("CARGO_HOME").map(PathBuf::from);
        let home = home.unwrap_or_else(|| env::home_dir().unwrap_or_default().join(".cargo"));
        for path in [&home, &directory] {
            if path.to_string_lossy().contains(char::is_whitespace) {
                return Err(Error::SpaceInPath(path.clone()));
            }
        }
        // Panic messages contain source paths. Those of the workspace are already relative.
        let remapped =
            [format!("{}=/cargo", home.display()), format!("{}=/target", directory.display())];
        let rustflags = remapped.iter().map(|pair| format!("--remap-path-prefix={pair}"));
        let rustflags: Vec<_> = rustflags.chain(flags.iter().cloned()).collect();
        let cflags = remapped.map(|pair| format!("-ffile-prefix-map={pair}"));

        let mut path = self.tools.clone().into_os_string();
        path.push(":");
        path.push(env::var_os("PATH").unwrap_or_default());
        let mut cargo = Command::new(self.tools.join("cargo-zigbuild"));
        cargo.current_dir(&self.revision.sources).args(["zigbuild", "--release", "--locked"]);
        cargo.args(["--target", &format!("{target}.{GLIBC}"), "--target-dir"]).arg(&directory);
        cargo.args(crates.iter().flat_map(|name| ["--package", name]));
        cargo.env("PATH", path).env("CARGO_ENCODED_RUSTFLAGS", rustflags.join("\x1f"));
        cargo.env("CFLAGS", format!("-g0 {}", cflags.join(" ")));
        cargo.env("CARGO_PROFILE_RELEASE_STRIP", "symbols");
        // For __DATE__ in C. Not the commit's time: compiled dependencies outlive a commit.
        cargo.env("SOURCE_DATE_EPOCH", "0");
        run(cargo, "the build")?;
        copy_programs(&directory.join(target).join("release"), crates, out)
    }
}

/// The crates that are built together, and so share the features of their dependencies: most
/// programs, the library, the controller, and the proxy.
pub(super) fn groups() -> [Vec<&'static str>; 4] {
    let separate = [LIBRARY, CONTROLLER, "hsm-proxy"];
    let others = package::crates().filter(|name| !separate.contains(name));
    [others.collect(), vec![LIBRARY], vec![CONTROLLER], vec!["hsm-proxy"]]
}

pub(super) fn ensure_standard_library(architecture: Architecture) -> Result<(), Error> {
    let target = architecture.rust_target();
    let mut rustc = Command::new("rustc");
    rustc.args(["--print", "target-libdir", "--target", &target]);
    if Path::new(output_of(rustc)?.trim()).is_dir() {
        return Ok(());
    }
    let mut rustup = Command::new("rustup");
    rustup.args(["target", "add", &target]);
    run(rustup, &format!("rustup target add {target}"))
}

/// Installs a requirements file into a Python virtual environment. Returns its `bin` directory.
pub(super) fn from_pypi(requirements: &Path, environment: &Path) -> Result<PathBuf, Error> {
    let requirements = format!("--requirement={}", requirements.display());
    tools::pypi::install_into(environment, &["--only-binary=:all:", &requirements])
}
