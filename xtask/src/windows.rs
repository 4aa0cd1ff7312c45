//! `cargo xtask windows`: builds the key storage provider for Windows, and tries it under Wine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::cargo::{Workspace, sysroot};
use crate::error::Error;
use crate::process::{find, output_of, run};
use crate::tools;

/// Builds `hsm_ksp.dll` with its scripts into `target/windows/hsm-ksp`.
#[derive(Args)]
pub(crate) struct Windows {
    /// Then run the DLLs under Wine, against real engines, and clippy for Windows.
    #[arg(long)]
    check: bool,
}

/// What a DLL is built for. Programs of 32 bits need their own.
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

/// The files in `cng/windows` that go with the DLLs.
const SCRIPTS: [&str; 3] = ["register.ps1", "checks.ps1", "ksp.toml"];

impl Windows {
    pub(crate) fn run(&self) -> Result<(), Error> {
        let workspace = Workspace::find()?;
        let directory = workspace.target().join("windows");
        let (package, for_tests) = (directory.join("hsm-ksp"), directory.join("tests"));
        // For the assembly of AWS-LC.
        tools::program("nasm", "nasm")?;
        for architecture in &ARCHITECTURES {
            tools::program(architecture.compiler, architecture.package)?;
            let built = architecture.build(&workspace, &directory)?;
            copy(&built.join(DLL), &package.join(architecture.name))?;
            if self.check {
                architecture.build_host(&workspace, &built, &for_tests.join(architecture.name))?;
            }
        }
        for name in SCRIPTS {
            copy(&workspace.root().join("cng/windows").join(name), &package)?;
        }
        println!("xtask: the provider is in {}", package.display());
        if self.check {
            check(&workspace, &for_tests)?;
            ARCHITECTURES[0].lint(&workspace, &directory)?;
        }
        Ok(())
    }
}

impl Architecture {
    /// Returns the directory of the DLL.
    fn build(&self, workspace: &Workspace, directory: &Path) -> Result<PathBuf, Error> {
        let mut command = self.cargo("build", workspace, directory)?;
        command.args(["--package", "hsm-ksp", "--lib", "--example", "panics"]);
        run(command, "the build for Windows")?;
        Ok(directory.join(self.target).join("release"))
    }

    /// Runs clippy on the code that only Windows has, also on that of the client's pool.
    fn lint(&self, workspace: &Workspace, directory: &Path) -> Result<(), Error> {
        let mut command = self.cargo("clippy", workspace, directory)?;
        command.args(["--package", "hsm-ksp", "--package", "keycore-client"]);
        command.args(["--", "-D", "warnings"]);
        run(command, "clippy for Windows")
    }

    fn cargo(&self, verb: &str, workspace: &Workspace, directory: &Path) -> Result<Command, Error> {
        let mut command =
            workspace.cargo(&[verb, "--release", "--locked", "--target", self.target]);
        command.arg("--target-dir").arg(directory);
        command.env("CARGO_PROFILE_RELEASE_DEBUG", "false");
        command.env("CARGO_PROFILE_RELEASE_STRIP", "true");
        if !sysroot()?.join("lib/rustlib").join(self.target).is_dir() {
            self.build_standard_library(&mut command, directory)?;
        }
        Ok(command)
    }

    /// Has cargo compile the standard library, which the toolchain lacks for this target.
    fn build_standard_library(&self, cargo: &mut Command, directory: &Path) -> Result<(), Error> {
        let Some(source) = standard_library_source(directory)? else {
            return Err(Error::MissingTarget(self.target));
        };
        println!(
            "xtask: compiling Rust's standard library, which Rust does not support. For a DLL that \
             you ship: rustup target add {}",
            self.target
        );
        // The linker wants these two objects, which cargo does not make.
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

    /// Fills a directory with all that Wine runs.
    fn build_host(&self, workspace: &Workspace, built: &Path, to: &Path) -> Result<(), Error> {
        copy(&built.join(DLL), to)?;
        copy(&built.join("examples/panics.dll"), to)?;
        for (source, made, flags) in [
            ("host.c", "host.exe", &[][..]),
            ("random.c", "bcryptprimitives.dll", &["-shared", "-Wl,--kill-at"]),
        ] {
            let mut command = Command::new(self.compiler);
            command.args(["-Wall", "-Werror"]).args(flags).arg("-o").arg(to.join(made));
            command.arg(workspace.root().join("cng/tests/provider").join(source)).arg("-lbcrypt");
            run(command, "the build of the host")?;
        }
        Ok(())
    }
}

/// The source of the compiler's own version: rustup's component, or else conda-forge's package.
fn standard_library_source(directory: &Path) -> Result<Option<PathBuf>, Error> {
    const LIBRARY_SOURCE: &str = "lib/rustlib/src/rust/library";
    let mut rustc = Command::new("rustc");
    rustc.arg("--version");
    let version = output_of(rustc)?.split(' ').nth(1).unwrap_or_default().to_owned();
    let own = directory.join(format!("rust-src-{version}"));
    let places = [sysroot()?.join(LIBRARY_SOURCE), own.join(LIBRARY_SOURCE)];
    if !places.iter().any(|place| place.is_dir()) && find("micromamba").is_some() {
        let mut command = Command::new("micromamba");
        command.args(["create", "-qy", "--no-deps", "--override-channels", "-c", "conda-forge"]);
        command.arg("-p").arg(&own).arg(format!("rust-src={version}"));
        run(command, "the installation of rust-src")?;
    }
    Ok(places.into_iter().find(|place| place.is_dir()))
}

fn check(workspace: &Workspace, built: &Path) -> Result<(), Error> {
    tools::for_wine()?;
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
