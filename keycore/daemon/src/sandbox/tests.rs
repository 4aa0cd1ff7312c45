//! Each case runs in its own process: the test binary re-executes itself, confines itself and makes
//! one attempt.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Command;

use keycore_store::{Change, Changes, Kind, RecordId, Revision, SqliteStore, Store};

use super::*;

const ATTEMPT_VAR: &str = "HSM_ENGINE_SANDBOX_ATTEMPT";
const STATE_VAR: &str = "HSM_ENGINE_SANDBOX_STATE";

/// How an attempt ended.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Succeeded,
    Failed,
    /// Killed by SIGSYS.
    Killed,
}

/// An attempt; its argument is the state directory.
type Attempt = fn(&Path) -> io::Result<()>;

/// Operations that an attacker may try, and operations that the engine needs.
const ATTEMPTS: &[(&str, Outcome, Attempt)] = &[
    ("write a file of the state directory", Outcome::Succeeded, |state| {
        fs::write(state.join("a"), "x")
    }),
    ("read it, rename it, remove it", Outcome::Succeeded, |state| {
        fs::write(state.join("b"), "x")?;
        fs::rename(state.join("b"), state.join("c"))?;
        fs::read(state.join("c"))?;
        fs::remove_file(state.join("c"))
    }),
    ("start a thread", Outcome::Succeeded, |_| {
        std::thread::Builder::new()
            .spawn(|| ())?
            .join()
            .map_err(|_| io::Error::other("it panicked"))
    }),
    ("lock memory", Outcome::Succeeded, |_| {
        keycore_secmem::SecretBytes::zeroed(32).map(drop).map_err(io::Error::other)
    }),
    ("follow 40,000 changes of the store", Outcome::Succeeded, |state| {
        let mut store = SqliteStore::open(&state.join("store.db")).map_err(io::Error::other)?;
        let mut revision = Revision(0);
        for commit in 0..4_u32 {
            let change = |n: u32| Change::Put {
                kind: Kind(1),
                id: RecordId(u128::from(commit * 10_000 + n).to_be_bytes()),
                expect: None,
                sealed: Vec::new(),
                index: Vec::new(),
                group: None,
            };
            let changes: Vec<_> = (0..10_000).map(change).collect();
            revision = store.commit(revision, &changes).map_err(io::Error::other)?;
        }
        // SQLite sorts so many rows in a temporary file, unless it is configured to sort in memory.
        let (_, changes) = store.changes_since(Revision(0)).map_err(io::Error::other)?;
        match changes {
            Changes::These(changes) if changes.len() == 40_000 => Ok(()),
            _ => Err(io::Error::other("not all changes")),
        }
    }),
    ("read /etc/passwd", Outcome::Failed, |_| fs::read("/etc/passwd").map(drop)),
    ("read another process's memory", Outcome::Failed, |_| fs::File::open("/proc/1/mem").map(drop)),
    ("list the parent of the state directory", Outcome::Failed, |state| {
        fs::read_dir(state.join("..")).map(drop)
    }),
    ("write beside the state directory", Outcome::Failed, |state| {
        fs::write(state.join("../d"), "x")
    }),
    ("start a process", Outcome::Failed, |_| Command::new("/bin/true").status().map(drop)),
    ("exec another program", Outcome::Killed, |_| Err(Command::new("/bin/true").exec())),
    ("connect over TCP", Outcome::Killed, |_| TcpStream::connect("127.0.0.1:9").map(drop)),
    ("listen on TCP", Outcome::Killed, |_| TcpListener::bind("127.0.0.1:0").map(drop)),
    ("connect to another Unix socket", Outcome::Killed, |_| {
        UnixStream::connect("/run/x").map(drop)
    }),
];

/// Confines this process and makes the attempt named in the environment.
#[test]
#[ignore = "helper"]
fn attempt() {
    let (Ok(number), Ok(state)) = (std::env::var(ATTEMPT_VAR), std::env::var(STATE_VAR)) else {
        panic!("another test starts this one")
    };
    let state = Path::new(&state);
    files::confine(&Policy { write: vec![state.to_owned()], read: Vec::new(), port: None })
        .unwrap();
    syscalls::confine().unwrap();
    let (_, _, attempt) = ATTEMPTS[number.parse::<usize>().unwrap()];
    std::process::exit(if attempt(state).is_ok() { 0 } else { 1 });
}

#[test]
fn the_sandbox_allows_only_required_operations() {
    let directory = tempfile::tempdir().unwrap();
    let state = directory.path().join("state");
    fs::create_dir(&state).unwrap();
    for (number, (name, expected, _)) in ATTEMPTS.iter().enumerate() {
        let status = Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "--exact", "sandbox::tests::attempt", "--nocapture"])
            .env(ATTEMPT_VAR, number.to_string())
            .env(STATE_VAR, &state)
            .output()
            .unwrap();
        let outcome = match (status.status.code(), status.status.signal()) {
            (Some(0), _) => Outcome::Succeeded,
            (Some(1), _) => Outcome::Failed,
            (_, Some(libc::SIGSYS)) => Outcome::Killed,
            _ => panic!("{name}: {status:?}"),
        };
        assert_eq!(&outcome, expected, "{name}: {}", String::from_utf8_lossy(&status.stderr));
    }
}

#[test]
fn the_policy_follows_the_configuration() {
    let config =
        Config::parse("state-dir = '/a'\nsocket-dir = '/b'\nunseal-file = '/c/unseal'").unwrap();
    let policy = Policy::new(&config, 0);
    assert_eq!(policy.write, [Path::new("/a"), Path::new("/b")]);
    assert_eq!(policy.read, ["/c/unseal", "/dev/urandom", "/dev/sysgenid"].map(Path::new));
    assert_eq!(policy.port, None);
    let config = Config::parse("replicas = 2\nlisten-tcp = ['[::]:2223', '[::]:2224']").unwrap();
    assert_eq!([0, 1].map(|index| Policy::new(&config, index).port), [Some(2223), Some(2224)]);
}

#[test]
fn a_missing_mechanism_is_fatal_if_the_sandbox_is_required() {
    let unsupported = || Err(ConfineError::Unsupported);
    assert!(enforce_level(Sandbox::BestEffort, "landlock", unsupported()).is_ok());
    let error =
        enforce_level(Sandbox::Required, "landlock", unsupported()).unwrap_err().to_string();
    assert!(error.contains("landlock") && error.contains("sandbox"), "{error}");
    let error = enforce_level(Sandbox::Required, "landlock", Err(ConfineError::NoLandlock))
        .unwrap_err()
        .to_string();
    assert!(error.contains("/sys/kernel/security/lsm"), "{error}");
}
