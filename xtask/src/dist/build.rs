//! Builds the programs of the packages: optimized, stripped, for an old glibc, and the same in any
//! directory. zig compiles the C and links, because it brings the symbols of every glibc along.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::architecture::Architecture;
use super::edition::Edition;
use super::{files, package};
use crate::cargo::{LIBRARY, llvm_tool};
use crate::error::Error;
use crate::process::{output_of, run};
use crate::release::{self, copy_programs};
use crate::{bench, tools};

/// That of RHEL 8. Debian 11 has 2.31.
pub(super) const GLIBC: &str = "2.28";

pub(super) struct Builder<'a> {
    edition: &'a Edition,
    /// The directory of cargo-zigbuild, and of the Python that has zig.
    tools: PathBuf,
}

impl<'a> Builder<'a> {
    pub(super) fn new(edition: &'a Edition) -> Result<Self, Error> {
        let tools = from_pypi(&edition.packaging("tools.txt"), &edition.work.join("tools"))?;
        Ok(Self { edition, tools })
    }

    /// Runs hsm-proxy with counters under load, and writes what they say to `profile`.
    pub(super) fn record_profile(&self, profile: &Path) -> Result<(), Error> {
        bench::can_exercise()?;
        let merge = llvm_tool("llvm-profdata")?;
        let [others, _library, proxy] = groups();
        let training = self.edition.work.join("training");
        self.compile(Architecture::HOST, &others, "plain", &[], &training)?;
        self.compile(Architecture::HOST, &["hsm-bench-clients"], "plain", &[], &training)?;
        // zig can't link the counters' runtime. All else must be as in the optimized build, or the
        // functions would have other symbols there.
        let counts = self.edition.work.join("counts");
        let flags = [format!("-Cprofile-generate={}", counts.display()), "-Clinker=cc".to_owned()];
        self.compile(Architecture::HOST, &proxy, "counting", &flags, &training)?;
        release::record_profile(&training, &counts, &merge, profile)
    }

    /// Returns the directory of the programs.
    pub(super) fn build(
        &self,
        architecture: Architecture,
        profile: Option<&Path>,
    ) -> Result<PathBuf, Error> {
        let out = self.edition.work.join(architecture.debian());
        let flag = profile.map(|profile| self.flag_for(profile)).transpose()?;
        let [others, library, proxy] = groups();
        self.compile(architecture, &others, "plain", &[], &out)?;
        self.compile(architecture, &library, "plain", &[], &out)?;
        let directory = if flag.is_some() { "optimized" } else { "plain" };
        self.compile(architecture, &proxy, directory, flag.as_slice(), &out)?;
        Ok(out)
    }

    /// The flag names a copy by its content, so that cargo builds again just when that changes.
    fn flag_for(&self, profile: &Path) -> Result<String, Error> {
        // The compiler only warns of a profile that it can't read.
        let mut show = Command::new(llvm_tool("llvm-profdata")?);
        show.arg("show").arg(profile);
        output_of(show)?;
        let copy =
            self.edition.work.join(format!("{:016x}.profdata", release::digest(&[profile])?));
        if !copy.is_file() {
            files::copy(profile, &copy, 0o644)?;
        }
        Ok(format!("-Cprofile-use={}", copy.display()))
    }

    /// Builds crates in a `directory` that is for these `flags` alone, and copies them to `out`.
    fn compile(
        &self,
        architecture: Architecture,
        crates: &[&'static str],
        directory: &str,
        flags: &[String],
        out: &Path,
    ) -> Result<(), Error> {
        let (target, directory) = (architecture.rust_target(), self.edition.work.join(directory));
        let home = env::var_os("CARGO_HOME").map(PathBuf::from);
        let home = home.unwrap_or_else(|| env::home_dir().unwrap_or_default().join(".cargo"));
        for path in [&home, &directory] {
            if path.to_string_lossy().contains(char::is_whitespace) {
                return Err(Error::BlankInPath(path.clone()));
            }
        }
        // Panic messages have the paths of sources in them. The workspace's own are relative.
        let renamed =
            [format!("{}=/cargo", home.display()), format!("{}=/target", directory.display())];
        let of_rust = renamed.iter().map(|pair| format!("--remap-path-prefix={pair}"));
        let of_rust: Vec<_> = of_rust.chain(flags.iter().cloned()).collect();
        let of_c = renamed.map(|pair| format!("-ffile-prefix-map={pair}"));

        let mut path = self.tools.clone().into_os_string();
        path.push(":");
        path.push(env::var_os("PATH").unwrap_or_default());
        let mut cargo = Command::new(self.tools.join("cargo-zigbuild"));
        cargo.current_dir(&self.edition.sources).args(["zigbuild", "--release", "--locked"]);
        cargo.args(["--target", &format!("{target}.{GLIBC}"), "--target-dir"]).arg(&directory);
        cargo.args(crates.iter().flat_map(|name| ["--package", name]));
        cargo.env("PATH", path).env("CARGO_ENCODED_RUSTFLAGS", of_rust.join("\x1f"));
        cargo.env("CFLAGS", format!("-g0 {}", of_c.join(" ")));
        cargo.env("CARGO_PROFILE_RELEASE_STRIP", "symbols");
        // For __DATE__ in C. Not the commit's time: compiled dependencies outlive a commit.
        cargo.env("SOURCE_DATE_EPOCH", "0");
        run(cargo, "the build")?;
        copy_programs(&directory.join(target).join("release"), crates, out)
    }
}

/// The crates that are built together, and so share the features of their dependencies: most
/// programs, the library, and the proxy.
pub(super) fn groups() -> [Vec<&'static str>; 3] {
    let others = package::crates().filter(|name| ![LIBRARY, "hsm-proxy"].contains(name));
    [others.collect(), vec![LIBRARY], vec!["hsm-proxy"]]
}

pub(super) fn provide_standard_library(architecture: Architecture) -> Result<(), Error> {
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

/// Installs a list of requirements into an environment of Python. Returns its programs' directory.
pub(super) fn from_pypi(requirements: &Path, environment: &Path) -> Result<PathBuf, Error> {
    let requirements = format!("--requirement={}", requirements.display());
    tools::pypi::provide_in(environment, &["--only-binary=:all:", &requirements])
}
