//! Private namespaces and images for tests with a real container runtime.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use tempfile::TempDir;

use crate::namespaces::Namespaces;
use crate::{CommandOutput, binaries, binary, run, tool, wait};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/runtime");

const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Namespaces in which Docker or a Kubernetes node can run without changing this machine. They have
/// no route out, their own `/run`, `/var/lib` and `/var/log`, and read-only cgroups, kernel
/// settings and `/opt`.
///
/// Dropping this kills all processes in them, and so does the exit of the test.
#[derive(Debug)]
pub struct Sandbox {
    // Declared first, so that its processes and mounts are gone when the directory is deleted.
    namespaces: Namespaces,
    directory: TempDir,
    environment: Vec<String>,
    logs: Mutex<Vec<PathBuf>>,
}

impl Sandbox {
    /// Creates the namespaces. Their `PATH` has the programs of the requirement `containerd`, and
    /// of these other requirements, which `cargo xtask test` installs in `target/NAME`.
    ///
    /// # Panics
    ///
    /// Unless the test declares them, along with `privileged`, `iproute2` and `containerd`.
    pub fn start(requirements: &[&str]) -> Self {
        tool::require_privileged();
        tool::require("ip");
        let directory = tempfile::tempdir().expect("a temporary directory");
        let home = directory.path().display();
        let multiarch = format!("{}-linux-gnu", std::env::consts::ARCH);
        let mut programs = format!("{home}/bin");
        let mut libraries = Vec::new();
        for name in requirements.iter().chain(&["containerd"]) {
            let bin = tool::from_environment(name, "");
            let root = bin.parent().expect("an environment").display();
            programs = format!("{programs}:{root}/bin:{root}/usr/bin:{root}/usr/sbin");
            libraries.push(format!("{root}/lib/{multiarch}:{root}/usr/lib/{multiarch}"));
        }
        let tools = binaries().parent().expect("the target directory").display().to_string();
        let environment = vec![
            format!("HOME={home}"),
            format!("PATH={programs}:{SYSTEM_PATH}"),
            format!("LD_LIBRARY_PATH={}", libraries.join(":")),
            format!("XTABLES_LIBDIR={tools}/containerd/usr/lib/{multiarch}/xtables"),
            format!("TOOLS={tools}"),
        ];
        let namespaces = Namespaces::with_shell(&["--net", "--uts", "--ipc"]);
        // unshare mounts /proc after the fork, so the shell's answer shows that it has finished.
        let ready = directory.path().join("ready");
        namespaces.send_line(&format!(": >'{}'", ready.display()));
        wait::eventually("the namespaces exist", || ready.exists());
        let sandbox = Self { namespaces, directory, environment, logs: Mutex::default() };
        sandbox.run(&format!("sh '{SCRIPTS}/sandbox.sh'")).success();
        sandbox
    }

    /// The working and home directory of all commands.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The underlying namespaces.
    pub const fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// Returns a command that runs a shell command line in the namespaces, without a timeout.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--all", "--target", &self.namespaces.init_pid().to_string()]);
        // With --wd, the directory would be opened outside the mount namespace.
        command.args(["env", "--chdir"]).arg(self.directory()).args(&self.environment);
        command.args(["sh", "-ec", line]).env_clear().env("PATH", SYSTEM_PATH);
        command
    }

    /// Runs a shell command line, for at most four minutes.
    pub fn run(&self, line: &str) -> CommandOutput {
        run(self.command(r#"exec timeout -s KILL 240 sh -ec "$LINE""#).env("LINE", line))
    }

    /// Starts a shell command line in the background, with its output in `NAME.log`. If the test
    /// fails, the end of that file is printed.
    ///
    /// # Panics
    ///
    /// If the namespaces are gone.
    pub fn spawn(&self, name: &str, line: &str) {
        let log = self.directory().join(format!("{name}.log"));
        let mut command = self.command(r#"sh -ec "$LINE" >"$LOG" 2>&1 &"#);
        run(command.env("LINE", line).env("LOG", &log)).success();
        self.logs.lock().expect("no panic with the lock").push(log);
    }

    /// Returns the archive of the image `localhost/NAME:VERSION`, for `docker load` or
    /// `ctr images import`.
    ///
    /// `cargo xtask images --check` passes its images in `HSM_E2E_IMAGES`. Otherwise this builds a
    /// stand-in from the workspace's programs, because building packages takes too long.
    ///
    /// # Panics
    ///
    /// If a program is missing.
    pub fn image(&self, name: &str) -> PathBuf {
        if let Some(images) = std::env::var_os("HSM_E2E_IMAGES") {
            return Path::new(&images).join(format!("{name}.tar"));
        }
        let reference = format!("localhost/{name}:{}", env!("CARGO_PKG_VERSION"));
        match name {
            "hsm-engine" => {
                let programs = [name, "hsm-store-link", "hsm", "hsm-proxy"].map(binary);
                self.stand_in(&reference, "991:991", name, &programs)
            }
            "hsm-tools" => self.stand_in(&reference, "990:990", "hsm help", &[binary("hsm")]),
            "hsm-kms" => self.build_image(&reference, "993:993", name, &[binary(name)]),
            "hsm-gateway" => self.build_image(&reference, "995:995", name, &[binary(name)]),
            _ => self.build_image(&reference, "990:990", name, &[binary(name)]),
        }
    }

    /// Builds an image with BusyBox and `programs` in `/usr/bin`, and returns its archive. The
    /// words of `command` are separated by spaces.
    ///
    /// # Panics
    ///
    /// If a program is missing.
    pub fn stand_in(
        &self,
        reference: &str,
        user: &str,
        command: &str,
        programs: &[PathBuf],
    ) -> PathBuf {
        let busybox = PathBuf::from(self.run("command -v busybox").success().trim());
        self.build_image(reference, user, command, &[programs, &[busybox]].concat())
    }

    fn build_image(
        &self,
        reference: &str,
        user: &str,
        command: &str,
        programs: &[PathBuf],
    ) -> PathBuf {
        let archive = self.directory().join(format!("{}.tar", reference.replace(['/', ':'], "-")));
        let mut script = self.command(r#"exec sh "$0" "$@""#);
        script.arg(format!("{SCRIPTS}/image.sh")).arg(&archive).args([reference, user, command]);
        run(script.args(programs)).success();
        archive
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for path in self.logs.get_mut().into_iter().flatten() {
            let log = fs::read_to_string(&path).unwrap_or_default();
            let last: Vec<_> = log.lines().skip(log.lines().count().saturating_sub(30)).collect();
            eprintln!("--- {}\n{}", path.display(), last.join("\n"));
        }
    }
}
