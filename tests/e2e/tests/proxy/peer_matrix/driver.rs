//! The process of a client or an upstream, which serves all its cells. `table.toml` describes the
//! protocol.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;

use hsm_e2e::{Program, wait};

pub(super) struct Driver {
    program: Mutex<Program>,
    /// The receivers of the output lines, by their first word.
    waiting: Arc<Mutex<BTreeMap<String, Sender<String>>>>,
}

impl Driver {
    /// Starts the driver, and waits until it is ready.
    pub(super) fn start(command: &mut Command, log: &Path) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(log).unwrap());
        let mut program = Program::start(command);
        let output = BufReader::new(program.child().stdout.take().unwrap());
        let driver = Self { program: Mutex::new(program), waiting: Arc::default() };
        let ready = driver.subscribe("ready");
        let waiting = Arc::clone(&driver.waiting);
        thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                let (key, rest) = line.split_once(' ').unwrap_or((&line, ""));
                if let Some(sender) = waiting.lock().unwrap().remove(key) {
                    let _ = sender.send(rest.to_owned());
                }
            }
            waiting.lock().unwrap().clear();
        });
        let is_ready = ready.recv_timeout(2 * wait::DEFAULT_TIMEOUT).is_ok();
        assert!(is_ready, "{}:\n{}", log.display(), fs::read_to_string(log).unwrap());
        driver
    }

    /// Returns a channel for the rest of the output line that starts with `key`.
    pub(super) fn subscribe(&self, key: &str) -> Receiver<String> {
        let (sender, receiver) = mpsc::channel();
        self.waiting.lock().unwrap().insert(key.to_owned(), sender);
        receiver
    }

    pub(super) fn send(&self, lines: &str) {
        let mut program = self.program.lock().unwrap();
        let input = program.child().stdin.as_mut().unwrap();
        input.write_all(lines.as_bytes()).expect("the driver is running");
    }
}
