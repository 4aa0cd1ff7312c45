//! A host: processes and a network of its own, in the files of this machine.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::namespaces::Namespaces;
use crate::network::Network;
use crate::program::run;
use crate::wait::{self, DEFAULT_TIMEOUT};

/// A host. Dropping this ends all its processes.
#[derive(Debug)]
pub struct Host {
    number: u8,
    directory: PathBuf,
    namespaces: Namespaces,
    /// What is put before the command of a program, so that it sees another time.
    clock: Mutex<String>,
}

impl Host {
    /// Boots a host in the network. Its programs write their files to `directory`, which is made.
    ///
    /// # Panics
    ///
    /// If it can't be made.
    pub fn boot(network: &Network, number: u8, directory: &Path) -> Self {
        std::fs::create_dir_all(directory).expect("a new directory");
        let namespaces = Namespaces::with_shell(&["--net", "--uts", "--ipc"]);
        network.connect(&namespaces, number);
        namespaces.send_line(&format!("hostname host-{number}"));
        Self { number, directory: directory.to_owned(), namespaces, clock: Mutex::default() }
    }

    /// Its number.
    pub const fn number(&self) -> u8 {
        self.number
    }

    /// Its address.
    pub const fn address(&self) -> Ipv4Addr {
        Network::address(self.number)
    }

    /// A file of its directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// The namespaces of its processes.
    pub const fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// Moves the calling thread into the host's network, for good.
    ///
    /// # Panics
    ///
    /// If the host has ended.
    pub fn enter_network(&self) {
        let network = File::open(format!("/proc/{}/ns/net", self.namespaces.init_pid()));
        let network = network.expect("a host that runs");
        move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
            .expect("a network that this process made");
    }

    /// Starts a program in the background. Its output is added to `NAME.log`.
    ///
    /// # Panics
    ///
    /// If the host has ended.
    pub fn start(&self, name: &str, program: &Path, arguments: &[String]) {
        let words = arguments.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ");
        let _was_not_there = std::fs::remove_file(self.path(&format!("{name}.pid")));
        // `$!` would be the process id of faketime, which passes no signals on.
        self.namespaces.send_line(&format!(
            "cd {}; {} sh -c 'echo $$ >{name}.pid; exec \"$@\"' sh {} {words} \
             >>{name}.log 2>&1 </dev/null &",
            quoted(&self.directory.display().to_string()),
            self.clock(),
            quoted(&program.display().to_string()),
        ));
        wait::until("the program starts", DEFAULT_TIMEOUT, || self.pid(name));
    }

    /// Whether the process in the file `NAME.pid` runs.
    pub fn is_running(&self, name: &str) -> bool {
        let first = self.namespaces.init_pid();
        let process = |pid| PathBuf::from(format!("/proc/{first}/root/proc/{pid}"));
        self.pid(name).is_some_and(|pid| {
            // The first thread may be a zombie while others still hold its files and ports.
            let threads = std::fs::read_dir(process(pid).join("task")).into_iter().flatten();
            threads.flatten().any(|thread| wait::is_alive(&thread.path()))
        })
    }

    /// Sends a signal, such as `TERM`, to the process in the file `NAME.pid`, if it runs.
    pub fn signal(&self, name: &str, signal: &str) {
        if let Some(pid) = self.pid(name) {
            self.run(&format!("kill -{signal} {pid} || true"));
        }
    }

    /// The same, and waits until it has ended.
    ///
    /// # Panics
    ///
    /// If it doesn't end in time.
    #[track_caller]
    pub fn stop(&self, name: &str, signal: &str) {
        self.signal(name, signal);
        wait::until(&format!("{name} ends"), DEFAULT_TIMEOUT, || {
            (!self.is_running(name)).then_some(())
        });
    }

    /// The id that a program from [`Self::start`] has outside the host.
    pub fn process(&self, name: &str) -> Option<i32> {
        let (first, inside) = (self.namespaces.init_pid(), format!("\t{}", self.pid(name)?));
        let children = std::fs::read_to_string(format!("/proc/{first}/task/{first}/children"));
        children.ok()?.split_whitespace().filter_map(|pid| pid.parse().ok()).find(|pid| {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            status.lines().any(|line| line.starts_with("NSpid:") && line.ends_with(&inside))
        })
    }

    /// The content of `NAME.pid`: a process id that is valid on the host only.
    fn pid(&self, name: &str) -> Option<u32> {
        std::fs::read_to_string(self.path(&format!("{name}.pid"))).ok()?.trim().parse().ok()
    }

    /// Lets programs that are started from now on see another time: `+15m`, `-1d`. Their monotonic
    /// clocks stay right.
    pub fn set_clock(&self, offset: &str) {
        *self.clock() = format!("FAKETIME_DONT_FAKE_MONOTONIC=1 faketime -f {}", quoted(offset));
    }

    /// Gives programs that are started from now on the right time again.
    pub fn correct_clock(&self) {
        self.clock().clear();
    }

    fn clock(&self) -> MutexGuard<'_, String> {
        self.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Kills all its processes at the same moment, by `kill -9`, and waits until they are gone.
    ///
    /// # Panics
    ///
    /// If they are not in time.
    pub fn kill(&self) {
        self.signal_all("KILL");
        let first = self.namespaces.init_pid();
        let children = format!("/proc/{first}/task/{first}/children");
        wait::until("all processes of the host have ended", DEFAULT_TIMEOUT, || {
            // While the shell waits for a child, it takes the exit codes of orphans, too. Without
            // that they would stay as zombies.
            self.namespaces.send_line("(:)");
            std::thread::sleep(Duration::from_millis(20));
            std::fs::read_to_string(&children).is_ok_and(|pids| pids.is_empty()).then_some(())
        });
    }

    /// Stops all its processes at the same moment. Its kernel still accepts connections for them.
    pub fn freeze(&self) {
        self.signal_all("STOP");
    }

    /// Lets them go on.
    pub fn thaw(&self) {
        self.signal_all("CONT");
    }

    fn signal_all(&self, signal: &str) {
        // All but the first process of the namespace, and the shell that runs this.
        self.run(&format!("kill -{signal} -1 || true"));
    }

    /// Runs a line of shell commands on the host, to its end. Returns what it prints.
    ///
    /// # Panics
    ///
    /// If it fails.
    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        run(&mut self.namespaces.command(&self.directory, &["sh", "-c", line])).success()
    }

    /// What a program has printed.
    pub fn log(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default()
    }
}

/// A word for the shell.
fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}
