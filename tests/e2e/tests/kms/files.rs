//! The files that `hsm-kms` reads have size limits, and FIFOs and devices don't make it hang.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use hsm_e2e::{Program, binary, wait};
use rustix::fs::{CWD, Mode, mkfifoat};

#[test]
fn endless_and_oversized_files_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    mkfifoat(CWD, path("fifo"), Mode::RUSR | Mode::WUSR).unwrap();
    hsm_e2e::write_private(&path("huge"), "");
    File::options().write(true).open(path("huge")).unwrap().set_len((64 << 20) + 1).unwrap();
    let assert_refused = |config: &str, file: &str, reason: &str| {
        let mut command = Command::new(binary("hsm-kms"));
        command.current_dir(directory.path()).args(["check", "--config", config]);
        command.stdin(Stdio::null()).stderr(File::create(path("stderr")).unwrap());
        let code = Program::start(&mut command).wait(wait::DEFAULT_TIMEOUT);
        let message = fs::read_to_string(path("stderr")).unwrap();
        assert_eq!(code, Some(64), "{message}");
        assert!(message.contains(file) && message.contains(reason), "{message}");
    };
    for (file, reason) in
        [("huge", "longer than 67108864 bytes"), ("fifo", "FIFO"), ("/dev/zero", "device")]
    {
        assert_refused(file, file, reason);
        for settings in [
            format!("password-file = '{file}'"),
            format!("tls-ca = '{file}'\ntls-certificate = '{file}'\ntls-key = '{file}'"),
        ] {
            fs::write(path("kms.toml"), format!("[hsm]\nengines = ['run']\n{settings}\n")).unwrap();
            assert_refused("kms.toml", file, "regular file");
        }
    }
}
