//! `cargo xtask windows`: builds the key storage provider for Windows, and tests it under Wine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use hsm_hosts::tool::find;

use crate::cargo::{Workspace, sysroot};
use crate::error::Error;
use crate::process::{output_of, run};
use crate::tools;

/// Builds `hsm_ksp.dll` with its scripts into `target/windows/hsm-ksp`.
#[derive(Args)]
pub(crate) struct Windows {
    /// Then run the DLLs under Wine, against real engines, and clippy for Windows.
    #[arg(long)]
    check: bool,
    /// Only run clippy for Windows. That builds no DLL, and needs no C compiler for Windows.
    #[arg(long, conflicts_with = "check")]
    lint: bool,
}

/// A target of the DLL. 32-bit programs need their own DLL.
struct Architecture {
    /// The name of its directory.
    name: &'static str,
    target: &'static str,
    compiler: &'static str,
    /// Debian's package of the compiler.
    package: &'static str,
}

const ARCHITECTURES: [Architecture; 2] = [
    Architecture {
        name: "x64",
        target: "x86_64-pc-windows-gnu",
        compiler: "x86_64-w64-mingw32-gcc",
        package: "gcc-mingw-w64-x86-64-win32",
    },
    Architecture {
        name: "x86",
        target: "i686-pc-windows-gnu",
        compiler: "i686-w64-mingw32-gcc",
        package: "gcc-mingw-w64-i686-win32",
    },
];

const DLL: &str = "hsm_ksp.dll";

/// The files in `frontends/cng/windows` that go with the DLLs.
const SCRIPTS: [&str; 3] = ["register.ps1", "checks.ps1", "ksp.toml"];

impl Windows {
    pub(crate) fn run(&self) -> Result<(), Error> {
        let workspace = Workspace::find()?;
        let directory = workspace.target().join("windows");
        if self.lint {
            return lint(&workspace, &directory);
        }
        let package = directory.join("hsm-ksp");
        let for_tests = directory.join("tests");
        // For the assembly of AWS-LC.
        tools::require_program("nasm", "nasm")?;
        for architecture in &ARCHITECTURES {
            tools::require_program(architecture.compiler, architecture.package)?;
            let built = architecture.build(&workspace, &directory)?;
            copy(&built.join(DLL), &package.join(architecture.name))?;
            if self.check {
                architecture.build_host(&workspace, &built, &for_tests.join(architecture.name))?;
            }
        }
        for name in SCRIPTS {
            copy(&workspace.root().join("frontends/cng/windows").join(name), &package)?;
        }
        println!("xtask: the provider is in {}", package.display());
        if self.check {
            check(&workspace, &for_tests)?;
            lint(&workspace, &directory)?;
        }
        Ok(())
    }
}

impl Architecture {
    /// Returns the directory of the DLL.
    fn build(&self, workspace: &Workspace, directory: &Path) -> Result<PathBuf, Error> {
        let mut command = self.cargo(workspace, directory)?;
        command.args(["--package", "hsm-ksp", "--lib", "--example", "panics"]);
        run(command, "the build for Windows")?;
        Ok(directory.join(self.target).join("release"))
    }

    fn cargo(&self, workspace: &Workspace, directory: &Path) -> Result<Command, Error> {
        let mut command =
            workspace.cargo(&["build", "--release", "--locked", "--target", self.target]);
        command.arg("--target-dir").arg(directory);
        command.env("CARGO_PROFILE_RELEASE_STRIP", "true");
        if !has_target(self.target)? {
            self.build_standard_library(&mut command, directory)?;
        }
        Ok(command)
    }

    /// Makes cargo compile the standard library, which the toolchain lacks for this target.
    fn build_standard_library(&self, cargo: &mut Command, directory: &Path) -> Result<(), Error> {
        const SOURCE: &str = "lib/rustlib/src/rust/library";
        let root = sysroot_with_component("rust-src", SOURCE, directory)?;
        let source = root.ok_or(Error::MissingTarget(self.target))?.join(SOURCE);
        println!(
            "xtask: compiling Rust's standard library, which Rust does not support. For a DLL that \
             you ship: rustup target add {}",
            self.target
        );
        // The linker needs these two objects, which cargo does not build.
        let objects = directory.join("startup").join(self.target);
        fs::create_dir_all(&objects).map_err(Error::file(&objects))?;
        for name in ["rsbegin", "rsend"] {
            let mut rustc = Command::new("rustc");
            rustc.env("RUSTC_BOOTSTRAP", "1").args(["-O", "--emit=obj", "--target", self.target]);
            rustc.arg(source.join(format!("rtstartup/{name}.rs")));
            rustc.arg("-o").arg(objects.join(format!("{name}.o")));
            run(rustc, "the build of the startup objects")?;
        }
        let flags = format!("-L{0}\x1f-Clink-arg=-B{0}", objects.display());
        cargo.arg("-Zbuild-std=std,panic_unwind").env("RUSTC_BOOTSTRAP", "1");
        // Cargo has no other way to take the source from outside the toolchain.
        cargo.env("__CARGO_TESTS_ONLY_SRC_ROOT", source).env("CARGO_ENCODED_RUSTFLAGS", flags);
        Ok(())
    }

    /// Fills a directory with the DLLs and the test host that run under Wine.
    fn build_host(&self, workspace: &Workspace, built: &Path, to: &Path) -> Result<(), Error> {
        copy(&built.join(DLL), to)?;
        copy(&built.join("examples/panics.dll"), to)?;
        for (source, output, flags) in [
            ("host.c", "host.exe", &[][..]),
            ("random.c", "bcryptprimitives.dll", &["-shared", "-Wl,--kill-at"]),
        ] {
            let mut command = Command::new(self.compiler);
            command.args(["-Wall", "-Werror"]).args(flags).arg("-o").arg(to.join(output));
            command
                .arg(workspace.root().join("frontends/cng/tests/provider").join(source))
                .arg("-lbcrypt");
            run(command, "the build of the host")?;
        }
        Ok(())
    }
}

/// Runs clippy on the Windows-only code, including that of the client's pool.
fn lint(workspace: &Workspace, directory: &Path) -> Result<(), Error> {
    // conda-forge has no standard library for the GNU target, and the code is the same for both.
    const MSVC: &str = "x86_64-pc-windows-msvc";
    let mut command = workspace.cargo(&["clippy", "--locked"]);
    let mut target = ARCHITECTURES[0].target;
    if !has_target(target)? {
        let component = format!("rust-std-{MSVC}");
        let root = sysroot_with_component(&component, &format!("lib/rustlib/{MSVC}"), directory)?;
        let root = root.ok_or(Error::MissingTarget(target))?;
        command.env("CARGO_ENCODED_RUSTFLAGS", format!("--sysroot={}", root.display()));
        target = MSVC;
    }
    command.args(["--target", target, "--target-dir"]).arg(directory);
    command.args(["--package", "hsm-ksp", "--package", "keycore-client"]);
    // Nothing is linked, so these values replace the build script that compiles AWS-LC.
    let links = Workspace::links_of("aws-lc-sys")?;
    for output in ["rustc-cfg=['universal', 'aws_lc_has_native_private_seed']", "include='unused'"]
    {
        command.arg(format!("--config=target.{target}.{links}.{output}"));
    }
    command.args(["--", "-D", "warnings"]);
    run(command, "clippy for Windows")
}

fn has_target(target: &str) -> Result<bool, Error> {
    Ok(sysroot()?.join("lib/rustlib").join(target).is_dir())
}

/// Returns a sysroot that contains `path`. If the toolchain lacks `component`, installs the
/// matching version from conda-forge into `directory`.
fn sysroot_with_component(
    component: &str,
    path: &str,
    directory: &Path,
) -> Result<Option<PathBuf>, Error> {
    let mut rustc = Command::new("rustc");
    rustc.arg("--version");
    let version = output_of(rustc)?.split(' ').nth(1).unwrap_or_default().to_owned();
    let conda_sysroot = directory.join(format!("{component}-{version}"));
    let roots = [sysroot()?, conda_sysroot.clone()];
    if !roots.iter().any(|root| root.join(path).is_dir()) && find("micromamba").is_some() {
        let mut command = Command::new("micromamba");
        command.args(["create", "-qy", "--no-deps", "--override-channels", "-c", "conda-forge"]);
        command.arg("-p").arg(&conda_sysroot).arg(format!("{component}={version}"));
        // The package declares that it needs Windows.
        command.env("CONDA_OVERRIDE_WIN", "10");
        run(command, &format!("the installation of {component}"))?;
    }
    Ok(roots.into_iter().find(|root| root.join(path).is_dir()))
}

fn check(workspace: &Workspace, built: &Path) -> Result<(), Error> {
    tools::require_wine()?;
    // With the features of `cargo xtask test`, so that nothing is built twice.
    run(workspace.cargo(&["build", "--workspace", "--bins", "--test", "provider"]), "the build")?;
    let mut command = workspace.cargo(&["test", "--workspace", "--test", "provider", "--"]);
    command.args(["--ignored", "wine::"]).env("HSM_TEST_WINDOWS", built);
    run(command, "the tests under Wine")
}

fn copy(file: &Path, directory: &Path) -> Result<(), Error> {
    fs::create_dir_all(directory).map_err(Error::file(directory))?;
    let to = directory.join(file.file_name().unwrap_or_default());
    fs::copy(file, to).map(drop).map_err(Error::file(file))
}
