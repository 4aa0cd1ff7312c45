//! Searches the memory of every process, the store, the logs and core dumps for a key and a
//! password. They may only be where they belong.

mod connections;

use std::process::Command;
use std::time::Duration;

use hsm_e2e::needle::{Needle, encodings};
use hsm_e2e::{ExternalKey, Stack, binary, files, memory, run, tool, wait};
use rustix::process::Signal;

/// A process whose memory is searched.
struct Searched {
    name: &'static str,
    pid: i32,
}

/// Returns the needles that occur in the memory of these processes.
fn in_memory(processes: &[Searched], needles: &[Needle]) -> Vec<String> {
    let mut hits = Vec::new();
    for Searched { name, pid } in processes {
        let bytes: Vec<_> = needles.iter().map(|needle| &needle.bytes[..]).collect();
        let counts = memory::occurrences_of_each(*pid, &bytes).expect(name);
        for (needle, count) in needles.iter().zip(counts).filter(|(_, count)| *count > 0) {
            hits.push(format!("{name}: {}, {count} times", needle.what));
        }
    }
    hits
}

#[test]
#[ignore = "needs root"]
fn keys_are_only_in_engines_passwords_in_none_and_neither_on_disk() {
    tool::require_root();
    let openssl = tool::require("openssl");
    let outside = tempfile::tempdir().unwrap();
    let key = ExternalKey::generate(&openssl, outside.path());
    let stack = Stack::start();
    let secrets = stack.state_dir().join("secrets");
    let import = ["key", "import", "--label", "self-made", "--file"];
    run(stack.hsm_with_password("web").args(import).arg(&key.pem)).success();
    for _ in 0..4 {
        let sign = ["crypto", "sign", "--key", "self-made", "--data-file", "/dev/null"];
        run(stack.hsm_with_password("web").args(sign)).success();
    }
    // Handshakes continue until the end, so that the proxy and the load generator are searched
    // while they work.
    let load = hsm_e2e::Program::start(
        Command::new(binary("hsm-loadtest"))
            .args(["handshakes", "--count", "10000000", "--concurrency", "4", "--connect"])
            .arg(stack.address().to_string())
            .arg("--ca")
            .arg(stack.ca())
            .stdout(std::process::Stdio::null()),
    );

    let supervisor = std::fs::read_to_string(stack.state_dir().join("run/supervisor.pid")).unwrap();
    let engines =
        [0, 1].map(|replica| Searched { name: "an engine", pid: stack.engine_pid(replica) });
    let others = [
        Searched { name: "the proxy", pid: stack.proxy_pid() },
        Searched { name: "the supervisor", pid: supervisor.trim().parse().unwrap() },
        Searched { name: "the load generator", pid: load.pid().as_raw_nonzero().get() },
    ];
    let scalar = encodings("the key", &key.scalar);
    let password = std::fs::read_to_string(stack.password_file("web")).unwrap();
    let password = encodings("the password", password.trim_end().as_bytes());
    let unseal = std::fs::read(secrets.join("unseal")).unwrap();
    let unseal = encodings("the unseal secret", unseal.trim_ascii_end());

    let none: [String; 0] = [];
    let hits = in_memory(&others, &scalar);
    assert_eq!(hits, none);
    assert_eq!(in_memory(&others, &unseal), none);
    assert_eq!(in_memory(&engines, &password), none);
    for needles in [&scalar, &password, &unseal] {
        assert_eq!(files::hits(stack.state_dir(), Some(&secrets), needles), none);
    }

    // A crash leaves no copy either.
    let crashed = stack.signal_engine(1, Signal::ABORT);
    wait::until("the crashed engine is replaced", Duration::from_secs(20), || {
        (!wait::is_running(crashed) && stack.engine_pid(1) != crashed).then_some(())
    });
    for needles in [&scalar, &password, &unseal] {
        assert_eq!(files::hits(stack.state_dir(), Some(&secrets), needles), none, "after a crash");
    }

    // Checks that the search works: it finds the key where it belongs, and copies in every form
    // that the test has planted.
    assert!(!in_memory(&engines[..1], &scalar).is_empty(), "the engine that signed has the key");
    for needles in [&scalar, &password, &unseal] {
        for needle in needles {
            let planted = stack.state_dir().join("engine/planted");
            std::fs::write(&planted, [b"before ", &needle.bytes[..], b" after"].concat()).unwrap();
            assert!(
                !files::hits(stack.state_dir(), Some(&secrets), needles).is_empty(),
                "{} is not found",
                needle.what
            );
            std::fs::remove_file(&planted).unwrap();
        }
    }
    let planted: Vec<u8> = scalar.iter().flat_map(|needle| needle.bytes.clone()).collect();
    let this = [Searched { name: "this test", pid: i32::try_from(std::process::id()).unwrap() }];
    assert!(in_memory(&this, &scalar).len() >= scalar.len(), "{} bytes", planted.len());
}
