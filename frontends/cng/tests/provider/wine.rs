//! Tests the DLLs under Wine, loaded by `host.c`. `$HSM_TEST_WINDOWS` has a directory for each
//! architecture, with the provider, the host and `panics.dll`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use hsm_e2e::{Token, run, write_private};
use windows_sys::Win32::Foundation::{
    NTE_BAD_KEYSET, NTE_DEVICE_NOT_READY, NTE_FAIL, NTE_INCORRECT_PASSWORD, NTE_PROVIDER_DLL_FAIL,
};

use crate::caller::Outcome;
use crate::cluster::{BY_FILE, Cluster};
use crate::openssl::{SHA256, verifies};

#[test]
#[ignore = "manual: cargo xtask windows --check"]
fn the_64_bit_dll_works() {
    check_dll("x64", "64");
}

/// Issue 18 of GoogleCloudPlatform/kms-integrations.
#[test]
#[ignore = "manual: cargo xtask windows --check"]
fn the_32_bit_dll_works() {
    check_dll("x86", "32");
}

fn check_dll(architecture: &str, bits: &str) {
    let mut cluster = Cluster::start();
    let built = PathBuf::from(std::env::var_os("HSM_TEST_WINDOWS").expect("$HSM_TEST_WINDOWS"));
    let wine =
        Wine { prefix: cluster.installation().path("wine"), built: built.join(architecture) };

    let mut host = wine.host(bits);
    refuses_insecure_files(&cluster, &wine, &mut host);
    signs_with_each_algorithm(&cluster, &mut host);
    survives_engine_restarts(&mut cluster, &mut host);
    assert_eq!(host.call("panic"), Err(NTE_FAIL));
    // Wine stores no registration, so this shows only that the calls resolve and return. It returns
    // STATUS_NOT_IMPLEMENTED for the second.
    host.call("register").unwrap();
    assert_eq!(host.call("unregister"), Err(NTE_FAIL));
    assert!(cluster.log().contains("Windows returned 0xc0000002"), "{}", cluster.log());
    host.call("unload").unwrap();
    host.assert_signs(&cluster, "pkcs1");
    host.end();

    logs_in_by_credential_manager(&cluster, wine.host(bits));
}

fn refuses_insecure_files(cluster: &Cluster, wine: &Wine, host: &mut Host) {
    assert_eq!(host.call("open ec"), Err(NTE_PROVIDER_DLL_FAIL));
    let events = fs::read_to_string(wine.prefix.with_extension("log")).unwrap();
    assert!(events.contains("run register.ps1"), "the event log lacks the reason: {events}");

    let settings = write_settings(cluster, BY_FILE);
    let add = ["reg", "add", r"HKLM\SOFTWARE\hsm-proxy\ksp", "/reg:64", "/v", "Settings", "/d"];
    run(wine.command("wine").args(add).arg(wine_path(&settings))).success();
    // Wine maps the permissions of "others" to the group Everyone.
    for (name, mode, reason) in [
        ("ksp.toml", 0o666, "every user may change the settings"),
        ("web", 0o644, "the group Everyone may read the password file"),
        ("client.key", 0o644, "the group Everyone may read the key file"),
    ] {
        let set = |mode| {
            fs::set_permissions(cluster.installation().path(name), fs::Permissions::from_mode(mode))
        };
        set(mode).unwrap();
        assert_eq!(host.call("open ec"), Err(NTE_PROVIDER_DLL_FAIL), "{name}");
        let output =
            cluster.log() + &fs::read_to_string(wine.prefix.with_extension("log")).unwrap();
        assert!(output.contains(reason), "{output}");
        set(if name == "ksp.toml" { 0o644 } else { 0o600 }).unwrap();
    }
}

fn signs_with_each_algorithm(cluster: &Cluster, host: &mut Host) {
    assert_eq!(host.call("list").unwrap().len(), 2);
    for algorithm in ["RSA", "ECDSA_P256", "ECDSA_P384", "ECDSA_P521"] {
        host.call(&format!("create {algorithm} made")).unwrap();
        host.call("free").unwrap();
        assert!(host.call("list").unwrap().contains(&format!("made={algorithm}")));
        host.call("open made").unwrap();
        host.assert_signs(cluster, "pkcs1");
        // Wine 8 has no P-521.
        if algorithm != "ECDSA_P521" {
            assert_eq!(host.call(&format!("bcrypt {algorithm}")), Ok(Vec::new()), "{algorithm}");
        }
        if algorithm == "RSA" {
            host.assert_signs(cluster, "pss");
        }
        host.call("delete").unwrap();
        assert_eq!(host.call("open made"), Err(NTE_BAD_KEYSET));
    }
    host.call("create ECDSA").unwrap();
    host.assert_signs(cluster, "pkcs1");
    host.call("free").unwrap();
    assert_eq!(cluster.count_keys(), 3);
}

fn survives_engine_restarts(cluster: &mut Cluster, host: &mut Host) {
    host.call("open ec").unwrap();
    for replica in [0, 1] {
        host.send("threads");
        cluster.restart(replica);
        host.receive().unwrap();
        let _frozen = cluster.freeze(replica);
        host.call("threads").unwrap();
    }
    cluster.stop_engines();
    assert_eq!(host.call("sign pkcs1"), Err(NTE_DEVICE_NOT_READY));
    cluster.start_engines();
    host.assert_signs(cluster, "pkcs1");
}

fn logs_in_by_credential_manager(cluster: &Cluster, mut host: Host) {
    write_settings(cluster, "");
    assert_eq!(host.call("open ec"), Err(NTE_PROVIDER_DLL_FAIL));
    host.call("credential web not the password").unwrap();
    // Six failed logins would lock the user.
    for _ in 0..10 {
        assert_eq!(host.call("open ec"), Err(NTE_INCORRECT_PASSWORD));
    }
    host.call(&format!("credential web {}", Token::PIN)).unwrap();
    host.call("open ec").unwrap();
    host.assert_signs(cluster, "pkcs1");

    // A new password ends the user's sessions. The open key continues with the new credential.
    let password = "ein neues Paßwort für web";
    host.call(&format!("credential web {password}")).unwrap();
    write_private(&cluster.installation().path("new"), password);
    cluster
        .installation()
        .as_user("alice", "user change-password web --new-password-file new")
        .success();
    host.call("threads").unwrap();
    host.assert_signs(cluster, "pkcs1");
    host.end();
}

fn write_settings(cluster: &Cluster, lines: &str) -> PathBuf {
    let log = wine_path(&cluster.installation().path("ksp.log"));
    cluster.write_settings(&format!("log = '{log}'\ntimeout = '20s'\n{lines}"))
}

/// Wine's drive Z is the root of this machine.
fn wine_path(path: &Path) -> String {
    format!("Z:{}", path.display()).replace('/', r"\")
}

/// A private Wine prefix.
struct Wine {
    prefix: PathBuf,
    built: PathBuf,
}

impl Wine {
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        // Disable .NET and the browser, which Wine would offer to download. Wine has no event log,
        // so make it print the events.
        command.env("WINEPREFIX", &self.prefix).env("WINEDLLOVERRIDES", "mscoree=;mshtml=");
        command.env("WINEDEBUG", "-all,err+all,warn+eventlog").env_remove("DISPLAY");
        command
    }

    fn host(&self, bits: &str) -> Host {
        let log = fs::File::create(self.prefix.with_extension("log")).unwrap();
        let mut command = self.command("wine");
        command.arg(self.built.join("host.exe")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(log).spawn().expect("wine");
        let mut host = Host { output: BufReader::new(child.stdout.take().unwrap()), child };
        assert_eq!(host.call("load").unwrap(), ["1.0", bits]);
        host
    }
}

impl Drop for Wine {
    fn drop(&mut self) {
        // Stops only the processes of this prefix, and fails if there are none.
        for flag in ["--kill", "--wait"] {
            let _ = self.command("wineserver").arg(flag).status();
        }
    }
}

struct Host {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Host {
    fn call(&mut self, command: &str) -> Outcome<Vec<String>> {
        self.send(command);
        self.receive()
    }

    fn send(&mut self, command: &str) {
        println!("{command}");
        writeln!(self.child.stdin.as_mut().unwrap(), "{command}").unwrap();
    }

    fn receive(&mut self) -> Outcome<Vec<String>> {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        let mut words = line.split_whitespace();
        match u32::from_str_radix(words.next().expect("the host has exited"), 16).unwrap() {
            0 => Ok(words.map(str::to_owned).collect()),
            status => Err(status.cast_signed()),
        }
    }

    /// Signs with the open key, and verifies the signature with OpenSSL.
    #[track_caller]
    fn assert_signs(&mut self, cluster: &Cluster, padding: &str) {
        let bytes = |hex: &String| -> Vec<u8> {
            let pairs = (0..hex.len()).step_by(2).map(|offset| &hex[offset..offset + 2]);
            pairs.map(|pair| u8::from_str_radix(pair, 16).unwrap()).collect()
        };
        let results = self.call(&format!("sign {padding}"));
        let results = results.unwrap_or_else(|status| panic!("{status:#x}: {}", cluster.log()));
        assert!(verifies(
            cluster,
            &bytes(&results[0]),
            SHA256,
            padding == "pss",
            &bytes(&results[1])
        ));
    }

    /// Checks that the host exits cleanly with the DLL loaded.
    fn end(mut self) {
        drop(self.child.stdin.take());
        assert!(self.child.wait().unwrap().success());
    }
}
