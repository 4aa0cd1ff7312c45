//! The files of one site don't hold up the automatic reloads of another.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{ProxyProcess, Stack, address, binary, run, tool, wait};
use rustix::process::Signal;

use crate::testbed::USERS;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A proxy whose paths `/a` and `/b` have the password files `a` and `b`.
struct Guarded {
    proxy: ProxyProcess,
    files: [PathBuf; 2],
    stack: Stack,
}

impl Guarded {
    fn start(command: Command, directory: &Path) -> Self {
        let stack = Stack::start();
        let [address] = address::free();
        let to = "respond:200";
        let proxy = ProxyProcess::start_with_command(command, address, &stack, directory, to);
        proxy.await_login(&stack);
        let files = ["a", "b"].map(|name| directory.join(name));
        let mut text = configuration(&stack, &proxy.certificate, address, to);
        for (path, file) in ["/a", "/b"].iter().zip(&files) {
            fs::write(file, USERS).unwrap();
            text +=
                &format!("[[route]]\nsite = 'localhost'\npath = '{path}'\nbasic-auth = {file:?}\n");
        }
        replace(&proxy.file, text);
        assert_eq!(proxy.await_reload(), "READY=1\nSTATUS=reloaded");
        Self { proxy, files, stack }
    }

    /// Returns the status of a request by ann.
    fn status(&self, path: &str) -> String {
        let url = format!("https://localhost:{}{path}", self.proxy.address.port());
        let mut curl = self.stack.curl(&tool::require("curl"));
        run(curl.args(["-u", "ann:secret", "-o", "/dev/null", "-w", "%{http_code}", &url])).stdout
    }
}

#[test]
fn files_that_keep_changing_delay_no_other_and_half_a_configuration_is_not_loaded() {
    let directory = tempfile::tempdir().unwrap();
    let guarded = Guarded::start(Command::new(binary("hsm-proxy")), directory.path());
    let [a, b] = &guarded.files;
    let whole = fs::read_to_string(&guarded.proxy.file).unwrap();
    let (without_routes, _) = whole.split_once("[[route]]").unwrap();
    replace(&guarded.proxy.file, without_routes);
    replace(b, "");
    let mut growing =
        [a, &guarded.proxy.file].map(|path| File::options().append(true).open(path).unwrap());
    std::thread::scope(|scope| {
        let reload = scope.spawn(|| guarded.proxy.await_reload());
        wait::until("the reload", TIMEOUT, || {
            growing.iter_mut().for_each(|file| file.write_all(b"# more\n").unwrap());
            reload.is_finished().then_some(())
        });
    });
    replace(&guarded.proxy.file, &whole);
    assert_eq!(["/a", "/b"].map(|path| guarded.status(path)), ["200", "401"]);
}

#[test]
#[ignore = "needs privileged"]
fn a_file_system_that_hangs_delays_no_other_file_and_no_signal() {
    tool::require_privileged();
    let directory = tempfile::tempdir().unwrap();
    let hanging = directory.path().join("hanging");
    fs::create_dir(&hanging).unwrap();
    // A FUSE file system whose requests nobody reads.
    let mount = "exec 9<>/dev/fuse && \
                 mount -ci -t fuse -o fd=9,rootmode=40000,user_id=0,group_id=0 none \"$0\" && \
                 exec \"$@\"";
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", mount]).arg(&hanging).arg(binary("hsm-proxy"));
    let mut guarded = Guarded::start(command, directory.path());
    let [a, b] = &guarded.files;

    let link = directory.path().join("link");
    symlink(hanging.join("users"), &link).unwrap();
    fs::rename(&link, a).unwrap();
    let status = guarded.proxy.await_reload();
    assert!(status.contains("except for files"), "{status}");
    replace(b, "");
    guarded.proxy.await_reload();
    assert_eq!(["/a", "/b"].map(|path| guarded.status(path)), ["200", "401"]);

    // The path is repaired, although the threads that wait for it never return.
    replace(a, "");
    guarded.proxy.await_reload();
    assert_eq!(guarded.status("/a"), "401");
    guarded.proxy.program().signal(Signal::TERM);
    assert_eq!(guarded.proxy.program().wait(TIMEOUT), Some(0));
}
