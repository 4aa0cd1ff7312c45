//! A separate machine for a test, with systemd as its first process.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::namespaces::Namespaces;
use crate::page::{self, Step};
use crate::{Finished, binary, run};
use crate::{tool, wait};

/// Targets that the units of services name. They are empty here.
const TARGETS: [&str; 9] = [
    "machine",
    "multi-user",
    "network-online",
    "sysinit",
    "basic",
    "sockets",
    "timers",
    "paths",
    "shutdown",
];

/// What its people answer when a program asks for a password.
const PASSWORD: &str = "correct horse battery staple";

/// The page that leads from nothing to engines with users.
const OPERATIONS: &str = include_str!("../../docs/operations.md");

/// The page of the PKCS#11 library.
const PKCS11: &str = include_str!("../../docs/pkcs11.md");

/// The machine. It has its own users, its own network, and its own directories below `/etc`,
/// `/run`, `/var`, `/root`, `/media` and `/usr/local`.
#[derive(Debug)]
pub struct Machine {
    namespaces: Namespaces,
    folder: tempfile::TempDir,
}

impl Machine {
    /// Boots a machine.
    ///
    /// # Panics
    ///
    /// If it does not start.
    pub fn boot() -> Self {
        tool::require("systemd-analyze");
        tool::require_privileged();
        let folder = tempfile::tempdir().expect("a temporary directory");
        let path = folder.path();
        run(Command::new("cp").args(["-a", "/etc"]).arg(path.join("etc"))).success();
        let own_units = path.join("etc/systemd/system");
        std::fs::remove_dir_all(&own_units).expect("a copy");
        std::fs::create_dir_all(own_units.join("service.d")).expect("a copy");
        let log = "[Service]\nStandardOutput=append:/run/services.log\n\
                   StandardError=append:/run/services.log\n";
        std::fs::write(own_units.join("service.d/log.conf"), log).expect("a copy");
        std::fs::create_dir(path.join("units")).expect("a directory");
        for target in TARGETS {
            let unit = "[Unit]\nDefaultDependencies=no\n";
            std::fs::write(path.join(format!("units/{target}.target")), unit).expect("a directory");
        }
        std::fs::create_dir(path.join("programs")).expect("a directory");
        std::fs::create_dir(path.join("libraries")).expect("a directory");
        // The state of a clone of the repository after `cargo xtask release`.
        let (clone, programs) = (path.join("clone"), binary("hsm"));
        std::fs::create_dir_all(clone.join("target")).expect("a directory");
        symlink(programs.parent().expect("a file"), clone.join("target/shipped"))
            .expect("a directory");
        symlink(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs"), clone.join("docs"))
            .expect("a directory");
        let boot = concat!(env!("CARGO_MANIFEST_DIR"), "/src/machine/boot.sh");
        let flags = ["--uts", "--ipc", "--net", "--cgroup"];
        let namespaces = Namespaces::start(&flags, &["sh", boot, &path.display().to_string()]);
        let machine = Self { namespaces, folder };
        wait::until("the machine boots", Duration::from_secs(60), || {
            let state = machine.run("systemctl is-active machine.target");
            (state.stdout.trim() == "active").then_some(())
        });
        machine
    }

    /// Boots a machine on which the pages have been followed until programs can use keys: with
    /// engines, the admin alice, who is logged in, and the PKCS#11 library.
    ///
    /// # Panics
    ///
    /// If a command of the pages fails.
    pub fn with_library() -> Self {
        let machine = Self::boot();
        machine.follow(
            &[OPERATIONS],
            "## 1. Programs and users",
            &[("cargo xtask release", ""), (" target/shipped/hsm-proxy", "")],
        );
        let uid = machine.run("id -u hsm-proxy").success();
        machine.follow(&[OPERATIONS], "## 2. The engines", &[("990", uid.trim())]);
        machine.await_engines();
        machine.follow(&[OPERATIONS], "## 3. The cluster and its users", &[]);
        machine.follow(&[PKCS11], "## Install", &[]);
        machine
    }

    /// Waits until both engines listen.
    ///
    /// # Panics
    ///
    /// If they don't in time.
    pub fn await_engines(&self) {
        wait::until("the engines listen", Duration::from_secs(60), || {
            let sockets =
                "test -S /run/hsm-engine/engine-0.sock -a -S /run/hsm-engine/engine-1.sock";
            (self.run(sockets).code == Some(0)).then_some(())
        });
    }

    /// Waits until other processes are in place of these engines. They are started anew one after
    /// the other, faster than a reader types the next line.
    fn await_other_engines(&self, before: &[String]) {
        wait::until("the engines are started anew", Duration::from_secs(60), || {
            let now = self.engines();
            (now.len() == 2 && now.iter().all(|pid| !before.contains(pid))).then_some(())
        });
    }

    /// Process ids of the engines that listen.
    fn engines(&self) -> Vec<String> {
        let pids = self.run("cat /run/hsm-engine/engine-*.pid").stdout;
        pids.split_whitespace().map(str::to_owned).collect()
    }

    /// Does what one of the pages says below a heading: writes the files and runs the commands.
    /// Returns what the commands printed. `instead` replaces placeholders that the reader has to
    /// fill in.
    ///
    /// # Panics
    ///
    /// If no page has the heading, or if a command fails.
    #[track_caller]
    pub fn follow(&self, pages: &[&str], heading: &str, instead: &[(&str, &str)]) -> String {
        let fill_in = |text: &str| {
            instead.iter().fold(text.to_owned(), |text, (word, own)| text.replace(word, own))
        };
        let mut screen = String::new();
        // A reader's shell remembers them; here each line has a shell of its own.
        let mut remembered = String::new();
        for step in page::steps(pages, heading) {
            match step {
                Step::File { path, below, text } => {
                    // The output of a former command.
                    let recipient = screen.split('"').find(|word| word.starts_with("age1"));
                    let text = fill_in(&text).replace("age1…", recipient.unwrap_or_default());
                    self.add(Path::new(&path), below.as_deref(), &text);
                }
                Step::Command(line) => {
                    let line = fill_in(&line);
                    if line.is_empty() {
                        continue;
                    }
                    if let Some(service) = line.strip_suffix('&') {
                        self.run(&format!("setsid {service} >>/run/services.log 2>&1 &")).success();
                        continue;
                    }
                    if line.starts_with("export ") || line.contains("() { ") {
                        remembered += &format!("{line}\n");
                        continue;
                    }
                    let is_reload = line.contains("reload hsm-engine");
                    let before = if is_reload { self.engines() } else { Vec::new() };
                    let done = self.type_line(&format!("{remembered}{line}"), PASSWORD);
                    println!("# {line}\n{}", done.stdout);
                    assert_eq!(
                        done.code,
                        Some(0),
                        "{heading}: {line}\n{}\n{}",
                        done.stdout,
                        self.log()
                    );
                    screen.push_str(&done.stdout);
                    if is_reload {
                        self.await_other_engines(&before);
                    }
                }
            }
        }
        screen
    }

    /// Adds text to a file: below the line that contains `below`, or at the end.
    fn add(&self, path: &Path, below: Option<&str>, text: &str) {
        let before = self.read(path).unwrap_or_default();
        let after = below.map_or(before.len(), |line| {
            let found = before.find(line);
            let found = found.unwrap_or_else(|| panic!("{} has no {line}", path.display()));
            before[found..].find('\n').map_or(before.len(), |length| found + length + 1)
        });
        self.write(path, &format!("{}{text}{}", &before[..after], &before[after..]));
    }

    /// Runs a line of shell commands as root, in the directory of a clone of the repository.
    pub fn run(&self, line: &str) -> Finished {
        run(&mut self.namespaces.command(&self.clone_of_the_repository(), &["sh", "-c", line]))
    }

    /// The same at a terminal. Types `password` when it is asked for.
    pub fn type_line(&self, line: &str, password: &str) -> Finished {
        self.namespaces.type_line(&self.clone_of_the_repository(), line, password)
    }

    /// The same with several questions in this order: some words of each, and its answer.
    pub fn converse(&self, line: &str, dialogue: &[(&str, &str)]) -> Finished {
        let mut dialogue = dialogue.iter().peekable();
        self.namespaces.converse(&[], &self.clone_of_the_repository(), line, |screen| {
            dialogue.next_if(|(words, _)| screen.contains(words)).map(|(_, answer)| *answer)
        })
    }

    fn clone_of_the_repository(&self) -> PathBuf {
        self.folder.path().join("clone")
    }

    /// The log of its services.
    pub fn log(&self) -> String {
        self.run("cat /run/services.log").stdout
    }

    /// Writes a file on the machine.
    ///
    /// # Panics
    ///
    /// If it is not below `/etc`.
    pub fn write(&self, path: &Path, text: &str) {
        let path = self.folder.path().join(path.strip_prefix("/").expect("an absolute path"));
        assert!(
            path.starts_with(self.folder.path().join("etc")),
            "{}: only /etc is here",
            path.display()
        );
        std::fs::write(path, text).expect("a file of the machine's");
    }

    /// The content of a file below `/etc` on the machine; `None` if it does not exist.
    pub fn read(&self, path: &Path) -> Option<String> {
        std::fs::read_to_string(self.folder.path().join(path.strip_prefix("/").ok()?)).ok()
    }
}
