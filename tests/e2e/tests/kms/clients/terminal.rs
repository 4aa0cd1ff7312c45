//! A shell for the recipes of `docs/kms.md`, with the variables from `cargo xtask dev --kms`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use hsm_e2e::page::{self, Step};
use hsm_e2e::{CommandOutput, Program, run, tool};
use tempfile::TempDir;

use super::dev::Dev;

const PAGE: &str = include_str!("../../../../../docs/kms.md");

/// The content of `secret.txt`.
pub(super) const SECRET: &str = "nobody else may read this";

pub(super) struct Terminal {
    pub(super) dev: Dev,
    clients: PathBuf,
    home: TempDir,
}

impl Terminal {
    pub(super) fn open() -> Self {
        let clients = tool::from_environment("pypi-kms", "python").parent().unwrap().to_owned();
        let home = tempfile::tempdir().unwrap();
        let terminal = Self { dev: Dev::start(home.path()), clients, home };
        terminal.write("secret.txt", SECRET);
        terminal
    }

    /// Runs the commands below a heading, and returns the output of the last one.
    pub(super) fn follow_doc_section(&self, heading: &str) -> String {
        let mut printed = String::new();
        for step in page::steps(&[PAGE], &format!("### {heading}")) {
            let Step::Command(line) = step else { panic!("{step:?}") };
            printed = self.run(&line).success();
        }
        printed
    }

    /// Returns the first code block below a heading that begins with `start` (after the fence),
    /// with this test's ports substituted.
    pub(super) fn recipe(&self, heading: &str, start: &str) -> String {
        let (_, below) = PAGE.split_once(&format!("\n### {heading}\n")).unwrap();
        let mut blocks = below.split("\n##").next().unwrap().split("```");
        let (_, code) =
            blocks.find(|block| block.starts_with(start)).unwrap().split_once('\n').unwrap();
        code.replace("http://127.0.0.1:4599", &self.dev.exported["VAULT_ADDR"])
            .replace("127.0.0.1:8443", &self.dev.proxy.to_string())
    }

    /// Calls a method of boto3 for the key `alias/dev`.
    pub(super) fn change_key(&self, method: &str) {
        self.python(&format!(
            "import boto3\nkms = boto3.client('kms')\n\
             kms.{method}(KeyId=kms.describe_key(KeyId='alias/dev')['KeyMetadata']['KeyId'])"
        ));
    }

    #[track_caller]
    pub(super) fn python(&self, script: &str) -> String {
        self.write("script.py", script);
        self.run("python script.py").success()
    }

    pub(super) fn run(&self, line: &str) -> CommandOutput {
        run(&mut self.shell(line))
    }

    /// Starts a server with its output in the file `log`.
    pub(super) fn serve(&self, line: &str, log: &str) -> Program {
        let log = File::create(self.home.path().join(log)).unwrap();
        let mut shell = self.shell(&format!("exec {line} 2>&1"));
        Program::start(shell.stdin(Stdio::null()).stdout(log))
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        fs::write(self.home.path().join(name), text).unwrap();
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.home.path().join(name)).unwrap()
    }

    /// Returns a shell without the user's credentials or proxies, whose clients stay on this
    /// machine.
    fn shell(&self, line: &str) -> Command {
        let mut shell = Command::new("/bin/bash");
        shell.args(["-o", "pipefail", "-c", line]).current_dir(&self.home);
        shell.env_clear().envs(&self.dev.exported).env("HOME", self.home.path());
        shell.env("PATH", format!("{}:/usr/bin:/bin", self.clients.display()));
        shell.env("AWS_ENDPOINT_URL", &self.dev.exported["AWS_ENDPOINT_URL_KMS"]);
        shell.env("AWS_EC2_METADATA_DISABLED", "true").env("SOPS_DISABLE_VERSION_CHECK", "1");
        // Older SDKs ignore `AWS_ENDPOINT_URL`. Ansible passes this variable to all its clients.
        shell.env("AWS_URL", &self.dev.exported["AWS_ENDPOINT_URL_KMS"]);
        shell.env("CHECKPOINT_DISABLE", "1").env("LANG", "C.UTF-8");
        // OpenTofu's providers spend much of their time collecting garbage.
        shell.env("GOGC", "400");
        // Disable retries, which would hide failures.
        shell.env("AWS_RETRY_MODE", "standard").env("AWS_MAX_ATTEMPTS", "1");
        shell
    }
}
