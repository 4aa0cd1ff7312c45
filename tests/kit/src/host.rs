//! A simulated host with its own PID and network namespaces. It shares this machine's file system.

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

/// A simulated host. Dropping this kills all its processes.
#[derive(Debug)]
pub struct Host {
    number: u8,
    directory: PathBuf,
    namespaces: Namespaces,
    /// Environment variables that run a program under faketime; empty for the real time.
    clock: Mutex<String>,
}

impl Host {
    /// Boots a host in the network, and creates `directory` for the files of its programs.
    ///
    /// # Panics
    ///
    /// If it can't be created.
    pub fn boot(network: &Network, number: u8, directory: &Path) -> Self {
        std::fs::create_dir_all(directory).expect("a new directory");
        let namespaces = Namespaces::with_shell(&["--net", "--uts", "--ipc"]);
        network.connect(&namespaces, number);
        namespaces.send_line(&format!("hostname host-{number}"));
        Self { number, directory: directory.to_owned(), namespaces, clock: Mutex::default() }
    }

    /// The host's number.
    pub const fn number(&self) -> u8 {
        self.number
    }

    /// The host's IP address.
    pub const fn address(&self) -> Ipv4Addr {
        Network::address(self.number)
    }

    /// Returns the path of a file in the host's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// The namespaces of its processes.
    pub const fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// Moves the calling thread into the host's network namespace permanently.
    ///
    /// # Panics
    ///
    /// If the host is no longer running.
    pub fn enter_network(&self) {
        let network = File::open(format!("/proc/{}/ns/net", self.namespaces.init_pid()));
        let network = network.expect("the host is running");
        move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
            .expect("entering the host's network namespace");
    }

    /// Starts a program in the background. Its output is appended to `NAME.log`.
    ///
    /// # Panics
    ///
    /// If the host is no longer running.
    pub fn start(&self, name: &str, program: &Path, arguments: &[String]) {
        let words = arguments.iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ");
        let _ = std::fs::remove_file(self.path(&format!("{name}.pid")));
        self.namespaces.send_line(&format!(
            "cd {}; sh -c 'echo $$ >{name}.pid; exec env \"$@\"' sh {} {} {words} \
             >>{name}.log 2>&1 </dev/null &",
            shell_quote(&self.directory.display().to_string()),
            self.clock(),
            shell_quote(&program.display().to_string()),
        ));
        wait::until("the program starts", DEFAULT_TIMEOUT, || self.pid(name));
    }

    /// Returns whether the process in the file `NAME.pid` is running.
    pub fn is_running(&self, name: &str) -> bool {
        let init_pid = self.namespaces.init_pid();
        let process = |pid| PathBuf::from(format!("/proc/{init_pid}/root/proc/{pid}"));
        self.pid(name).is_some_and(|pid| {
            // The main thread may be a zombie while others still hold its files and ports.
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

    /// Like [`Self::signal`], and waits until the process has exited.
    ///
    /// # Panics
    ///
    /// On timeout.
    #[track_caller]
    pub fn stop(&self, name: &str, signal: &str) {
        self.signal(name, signal);
        wait::until(&format!("{name} exits"), DEFAULT_TIMEOUT, || {
            (!self.is_running(name)).then_some(())
        });
    }

    /// Returns the process id of a program from [`Self::start`], as seen from outside the host.
    pub fn process(&self, name: &str) -> Option<i32> {
        let init_pid = self.namespaces.init_pid();
        let pid_suffix = format!("\t{}", self.pid(name)?);
        let children =
            std::fs::read_to_string(format!("/proc/{init_pid}/task/{init_pid}/children"));
        children.ok()?.split_whitespace().filter_map(|pid| pid.parse().ok()).find(|pid| {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            status.lines().any(|line| line.starts_with("NSpid:") && line.ends_with(&pid_suffix))
        })
    }

    /// The content of `NAME.pid`: a process id that is valid on the host only.
    fn pid(&self, name: &str) -> Option<u32> {
        std::fs::read_to_string(self.path(&format!("{name}.pid"))).ok()?.trim().parse().ok()
    }

    /// Offsets the wall clock of programs started from now on, for example by `+15m` or `-1d`.
    /// Monotonic clocks are not affected.
    pub fn set_clock(&self, offset: &str) {
        // faketime's wrapper fails if a killed process with the same pid has left its semaphore.
        *self.clock() = format!(
            "LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1' FAKETIME_DONT_FAKE_MONOTONIC=1 \
             FAKETIME={}",
            shell_quote(offset)
        );
    }

    /// Removes the clock offset for programs started from now on.
    pub fn reset_clock(&self) {
        self.clock().clear();
    }

    fn clock(&self) -> MutexGuard<'_, String> {
        self.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends `SIGKILL` to all processes of the host at once, and waits until they are gone.
    ///
    /// # Panics
    ///
    /// On timeout.
    pub fn kill(&self) {
        self.signal_all("KILL");
        let init_pid = self.namespaces.init_pid();
        let children = format!("/proc/{init_pid}/task/{init_pid}/children");
        wait::until("all processes of the host have exited", DEFAULT_TIMEOUT, || {
            // The shell only reaps orphans while it waits for a child. Without this they would
            // remain zombies.
            self.namespaces.send_line("(:)");
            std::thread::sleep(Duration::from_millis(20));
            std::fs::read_to_string(&children).is_ok_and(|pids| pids.is_empty()).then_some(())
        });
    }

    /// Sends `SIGSTOP` to all processes of the host. Its kernel still accepts connections for them.
    pub fn freeze(&self) {
        self.signal_all("STOP");
    }

    /// Sends `SIGCONT` to all processes of the host.
    pub fn thaw(&self) {
        self.signal_all("CONT");
    }

    fn signal_all(&self, signal: &str) {
        // -1 means all processes except PID 1 and the shell that runs this.
        self.run(&format!("kill -{signal} -1 || true"));
    }

    /// Runs a shell command line on the host, and returns its standard output.
    ///
    /// # Panics
    ///
    /// If it fails.
    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        run(&mut self.namespaces.command(&self.directory, &["sh", "-c", line])).success()
    }

    /// Returns the output of a program so far.
    pub fn log(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default()
    }
}

/// Quotes a word for the shell.
fn shell_quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}
