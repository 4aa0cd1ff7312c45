//! Sessions and logins of the PKCS#11 library across engine restarts and forks.

use std::collections::HashSet;
use std::fs;
use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::os::fd::{FromRawFd, RawFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Barrier, Mutex};
use std::time::{Duration, Instant};

use cryptoki::context::{CInitializeArgs, CInitializeFlags};
use cryptoki::error::{Error, RvError};
use cryptoki::mechanism::Mechanism;
use cryptoki::object::{Attribute, ObjectHandle};
use cryptoki::session::{Session, SessionState, UserType};
use cryptoki::types::AuthPin;
use hsm_e2e::{InstallationOptions, Token, TokenOptions, tool, wait};
use rustix::process::Signal;

/// The uid of the user nobody.
const NOBODY: u32 = 65534;

/// The timeout for all waits.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Makes a call that needs an engine.
fn call_engine(session: &Session) -> Result<(), Error> {
    let mut random = [0; 16];
    session.generate_random_slice(&mut random)?;
    assert_ne!(random, [0; 16]);
    Ok(())
}

fn return_value(error: &Error) -> RvError {
    match error {
        Error::Pkcs11(code, _) => *code,
        other => panic!("{other}"),
    }
}

/// Runs `run` in a forked child.
fn run_in_child(run: impl Fn() -> Result<(), Error> + Send + Sync + 'static) {
    run_before_exec(Command::new("true"), run);
}

/// Runs `run` in the child process of `command`, between fork and exec.
fn run_before_exec(
    mut command: Command,
    run: impl Fn() -> Result<(), Error> + Send + Sync + 'static,
) {
    #[expect(unsafe_code, reason = "this is the only way to run code after a fork")]
    // SAFETY: the library is designed to be called after a fork, and the closure takes no lock that
    // another thread of the test holds.
    unsafe {
        command.pre_exec(move || run().map_err(|error| io::Error::other(error.to_string())));
    }
    let status = command.status().unwrap();
    assert!(status.success());
}

#[test]
fn a_session_outlives_its_engines() {
    let mut token = Token::start();
    let library = token.open();
    let session = library.session();
    for replica in [0, 1, 0] {
        token.restart(replica);
        call_engine(&session).unwrap();
    }
    token.installation_mut().stop_engines(Signal::TERM);
    let error = call_engine(&session).unwrap_err();
    assert_eq!(return_value(&error), RvError::DeviceError);
    assert_eq!(session.get_session_info().unwrap().session_state(), SessionState::RwUser);
    token.installation_mut().start_engines();
    call_engine(&session).unwrap();
}

#[test]
fn a_frozen_engine_delays_only_a_few_calls() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    let frozen = token.freeze(0);
    // A call to the frozen engine takes a second. A busy machine slows all calls, but rarely by
    // that much.
    let mut slow_calls = 0;
    for call in 1..=200 {
        let start = Instant::now();
        call_engine(&session).unwrap();
        slow_calls += u32::from(start.elapsed() >= Duration::from_millis(900));
        assert!(slow_calls <= 3 + call / 10, "{slow_calls} of {call} calls waited");
    }
    drop(frozen);
}

#[test]
fn long_random_requests_are_complete_and_survive_engine_kills() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    let mut blocks = HashSet::new();
    for replica in [None, Some(0), Some(1)] {
        if let Some(replica) = replica {
            token.restart(replica);
        }
        // Two full batches, a shorter one, and a remainder.
        let random = session.generate_random_vec(2 * 65_536 + 3 * 4096 + 16).unwrap();
        assert!(random.chunks(16).all(|block| block != [0; 16] && blocks.insert(block.to_vec())));
    }
}

#[test]
fn a_wrong_pin_in_a_loop_does_not_lock_the_user() {
    let token = Token::start();
    let library = token.open();
    let session = library.open_rw_session(library.slot()).unwrap();
    let wrong = AuthPin::new("a wrong password".into());
    for _ in 0..50 {
        let error = session.login(UserType::User, Some(&wrong)).unwrap_err();
        assert_eq!(return_value(&error), RvError::PinIncorrect);
    }
    assert!(library.get_token_info(library.slot()).unwrap().user_pin_count_low());
    session.login(UserType::User, Some(&AuthPin::new(Token::PIN.into()))).unwrap();
    call_engine(&session).unwrap();
    assert!(!library.get_token_info(library.slot()).unwrap().user_pin_count_low());
}

#[test]
fn later_logins_need_the_new_pin() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    let [initial, old, new] =
        [Token::PIN, "an old password", "another password"].map(|pin| AuthPin::new(pin.into()));
    // The process remembers refused PINs, and other tests in it need the initial one.
    session.set_pin(&initial, &old).unwrap();
    session.set_pin(&old, &new).unwrap();
    call_engine(&session).unwrap();
    session.logout().unwrap();
    let error = session.login(UserType::User, Some(&old)).unwrap_err();
    assert_eq!(return_value(&error), RvError::PinIncorrect);
    session.login(UserType::User, Some(&new)).unwrap();
    call_engine(&session).unwrap();
}

#[test]
fn a_slot_with_automatic_login_needs_no_pin() {
    let token = Token::start();
    let slot = format!("login = \"file\"\npassword-file = {:?}", token.installation().path("web"));
    token.write_settings("", &slot);
    let library = token.open();
    let info = library.get_token_info(library.slot()).unwrap();
    assert!(info.protected_authentication_path() && info.login_required());
    let session = library.open_ro_session(library.slot()).unwrap();
    call_engine(&session).unwrap();
    session.login(UserType::User, None).unwrap();
    session.login(UserType::User, Some(&AuthPin::new("any".into()))).unwrap();
    // Workers of a web server have no access to the password file.
    fs::remove_file(token.installation().path("web")).unwrap();
    let session = Mutex::new(session);
    run_in_child(move || call_engine(&session.lock().unwrap()));
}

#[test]
fn a_child_continues_its_parents_session() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    call_engine(&session).unwrap();
    let child = library.clone();
    let session = Arc::new(Mutex::new(session));
    let parent_session = Arc::clone(&session);
    run_in_child(move || {
        let session = session.lock().unwrap();
        call_engine(&session)?;
        // Most programs initialize the library again.
        let arguments = || CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK);
        child.initialize(arguments())?;
        call_engine(&session)?;
        let error = child.initialize(arguments()).unwrap_err();
        assert_eq!(return_value(&error), RvError::CryptokiAlreadyInitialized);
        child.clone().finalize()
    });
    call_engine(&parent_session.lock().unwrap()).unwrap();
}

/// Counts this process's connections to the sockets in `directory`. Other tests in the process have
/// connections to their own engines.
fn count_connections(directory: &Path) -> usize {
    let files = fs::read_dir("/proc/self/fd").unwrap();
    let descriptors = files.filter_map(|file| file.ok()?.file_name().to_str()?.parse().ok());
    let is_connection = |descriptor: &RawFd| {
        #[expect(unsafe_code, reason = "the library owns the descriptors")]
        // SAFETY: the descriptor is not closed here, and `getpeername` fails if it is no socket.
        let socket = ManuallyDrop::new(unsafe { UnixStream::from_raw_fd(*descriptor) });
        let peer = socket.peer_addr();
        peer.is_ok_and(|peer| peer.as_pathname().is_some_and(|path| path.starts_with(directory)))
    };
    descriptors.filter(is_connection).count()
}

/// Over many forks, the other threads hold each of the library's locks at some point.
#[test]
fn forks_while_other_threads_work() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    let stop = AtomicBool::new(false);
    let calls = AtomicUsize::new(0);
    let connected = Barrier::new(5);
    /// Stops the threads, even if the test fails.
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    std::thread::scope(|scope| {
        let _guard = StopOnDrop(&stop);
        for _ in 0..4 {
            let session = library.open_ro_session(library.slot()).unwrap();
            scope.spawn({
                let stop = &stop;
                let calls = &calls;
                let connected = &connected;
                move || {
                    call_engine(&session).unwrap();
                    connected.wait();
                    while !stop.load(Ordering::Relaxed) {
                        call_engine(&session).unwrap();
                        calls.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
        connected.wait();
        let sockets = token.installation().path("run");
        assert_ne!(count_connections(&sockets), 0);
        let session = Arc::new(Mutex::new(session));
        let mut children_with_connections = 0;
        for _ in 0..50 {
            let (mut from_child, to_parent) = io::pipe().unwrap();
            let before = calls.load(Ordering::Relaxed);
            let session = Arc::clone(&session);
            let sockets = sockets.clone();
            run_in_child(move || {
                (&to_parent).write_all(&[u8::from(count_connections(&sockets) > 0)]).unwrap();
                call_engine(&session.lock().unwrap())
            });
            let mut has_connections = [0];
            from_child.read_exact(&mut has_connections).unwrap();
            children_with_connections += has_connections[0];
            wait::until("the threads make progress", TIMEOUT, || {
                (calls.load(Ordering::Relaxed) > before).then_some(())
            });
        }
        // A child keeps a socket that a thread is opening or closing at the moment of the fork.
        assert!(
            children_with_connections < 25,
            "{children_with_connections} children had the parent's connections"
        );
    });
}

/// Generates a session key.
fn generate_session_key(session: &Session) -> Result<ObjectHandle, Error> {
    let template = [
        Attribute::Token(false),
        Attribute::ValueLen(32.into()),
        Attribute::Encrypt(true),
        Attribute::Decrypt(true),
    ];
    session.generate_key(&Mechanism::AesKeyGen, &template)
}

fn use_key(session: &Session, key: ObjectHandle) -> Result<(), Error> {
    let encrypted = session.encrypt(&Mechanism::AesCbcPad([1; 16]), key, b"message")?;
    assert_eq!(encrypted.len(), 16);
    Ok(())
}

/// Returns the audit records of successful calls of `operation`.
fn audit_records(token: &Token, operation: &str) -> Vec<String> {
    let audit = token.installation().path("state/audit").display().to_string();
    let tail = ["audit", "tail", "--dir", &audit, "--count", "1000", "--operation", operation];
    let all = token.installation().hsm(&tail).success();
    all.lines().filter(|line| line.contains(" done")).map(str::to_owned).collect()
}

/// Waits until there are exactly `count` such records.
#[track_caller]
fn await_records(token: &Token, operation: &str, count: usize) {
    wait::until(&format!("{count} records of {operation}"), TIMEOUT, || {
        let audit_records = audit_records(token, operation);
        let found = audit_records.len();
        assert!(found <= count, "more than {count}: {audit_records:#?}");
        (found == count).then_some(())
    });
}

/// Checks that each process sends `EndWithConnection`. The engine's tests cover the effect: the
/// session ends a minute after the last such process, and never because an engine exited.
#[test]
fn a_session_with_keys_ends_when_its_last_process_exits() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    call_engine(&session).unwrap();
    let key = generate_session_key(&session).unwrap();
    generate_session_key(&session).unwrap();
    use_key(&session, key).unwrap();
    await_records(&token, "EndWithConnection", 1);

    let killed = [0, 1].map(|replica| (replica, token.installation().kill(replica)));
    for (replica, killed) in killed {
        token.installation().await_replacement(replica, killed);
    }
    for _ in 0..10 {
        use_key(&session, key).unwrap();
    }
    await_records(&token, "EndWithConnection", 2);

    let session = Arc::new(Mutex::new(session));
    let child_session = Arc::clone(&session);
    run_in_child(move || {
        let session = child_session.lock().unwrap();
        call_engine(&session)?;
        use_key(&session, key)?;
        generate_session_key(&session).map(drop)
    });
    use_key(&session.lock().unwrap(), key).unwrap();
    await_records(&token, "EndWithConnection", 3);
}

#[test]
fn a_child_with_keys_does_not_end_the_session_of_its_parent() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    call_engine(&session).unwrap();
    // The fixture logs in as alice and as web. This session adds one.
    await_records(&token, "Login", 3);
    let session = Arc::new(Mutex::new(session));
    let child_session = Arc::clone(&session);
    run_in_child(move || {
        let session = child_session.lock().unwrap();
        call_engine(&session)?;
        let key = generate_session_key(&session)?;
        use_key(&session, key)
    });
    await_records(&token, "EndWithConnection", 1);
    await_records(&token, "Login", 4);
}

#[test]
fn a_session_shared_by_several_logins_ends_on_finalize() {
    let token = Token::start();
    // The fixture logs in as alice and as web.
    let mut logins = 2;
    // C_Finalize gives the engines 200 ms, which a busy machine can miss.
    wait::until("the library logs out", TIMEOUT, || {
        let library = token.open();
        for _ in 0..2 {
            call_engine(&library.session()).unwrap();
        }
        drop(library);
        logins += 1;
        await_records(&token, "Login", logins);
        audit_records(&token, "Logout").iter().any(|record| record.contains(" web")).then_some(())
    });
}

/// Runs `run` in a process with the uid of `nobody`, like a web server's worker. `run` receives a
/// function that makes an admin end all sessions of the user.
fn run_in_worker(
    token: &Token,
    run: impl Fn(&dyn Fn()) -> Result<(), Error> + Send + Sync + 'static,
) {
    let (from_worker, to_admin) = io::pipe().unwrap();
    let (from_admin, to_worker) = io::pipe().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut command = Command::new("true");
            command.uid(NOBODY);
            run_before_exec(command, move || {
                run(&|| {
                    (&to_admin).write_all(&[1]).unwrap();
                    (&from_admin).read_exact(&mut [0]).unwrap();
                })
            });
        });
        // The read returns 0 if the worker fails first.
        if (&from_worker).read(&mut [0]).unwrap() == 1 {
            token.installation().as_user("alice", "user logout web").success();
            wait::until("both replicas have ended the sessions", TIMEOUT, || {
                let sessions = token.installation().json("alice", "session list --of web");
                sessions["sessions"].as_array().unwrap().is_empty().then_some(())
            });
            (&to_worker).write_all(&[1]).unwrap();
        }
    });
}

/// Returns a token that processes of the user `nobody` may use, and the path of its log.
fn token_for_workers(slot: &str) -> (Token, PathBuf) {
    tool::require_root();
    let configuration = format!("allow-uids = [{NOBODY}]\nsocket-access = \"group\"\n");
    let installation =
        InstallationOptions { configuration: &configuration, ..InstallationOptions::default() };
    let token = Token::with(TokenOptions { installation, ..TokenOptions::default() });
    let directory = token.installation().path("");
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o711)).unwrap();
    let log = token.installation().path("log");
    fs::write(&log, "").unwrap();
    fs::set_permissions(&log, fs::Permissions::from_mode(0o666)).unwrap();
    let slot = slot.replace("PASSWORD", &token.installation().path("web").display().to_string());
    token.write_settings(&format!("log = {log:?}"), &slot);
    (token, log)
}

#[test]
#[ignore = "needs root"]
fn a_worker_logs_in_again_without_access_to_the_password_file() {
    let slot = "login = \"file\"\npassword-file = \"PASSWORD\"";
    let (token, log) = token_for_workers(slot);
    let library = token.open();
    let session = library.open_ro_session(library.slot()).unwrap();
    call_engine(&session).unwrap();
    let session = Mutex::new(session);
    let file = token.installation().path("web");
    run_in_worker(&token, move |end_sessions| {
        let session = session.lock().unwrap();
        assert!(fs::read(&file).is_err());
        call_engine(&session)?;
        end_sessions();
        call_engine(&session)
    });
    assert_eq!(fs::read_to_string(log).unwrap(), "");
}

#[test]
#[ignore = "needs root"]
fn a_worker_with_another_uid_inherits_the_session_and_logs_a_warning() {
    let (token, log) = token_for_workers("login = \"peer\"");
    token.installation().as_user("alice", "user set-peer-uid web --peer-uid 0").success();
    let library = token.open();
    let session = library.open_ro_session(library.slot()).unwrap();
    call_engine(&session).unwrap();
    assert_eq!(fs::read_to_string(&log).unwrap(), "");
    let session = Mutex::new(session);
    let log_path = log.clone();
    run_in_worker(&token, move |end_sessions| {
        let session = session.lock().unwrap();
        call_engine(&session)?;
        let warning = fs::read_to_string(&log_path).unwrap();
        assert!(warning.contains("the parent's session remains in use until"), "{warning}");
        end_sessions();
        call_engine(&session).unwrap_err();
        Ok(())
    });
    let log = fs::read_to_string(log).unwrap();
    let last = log.lines().last().unwrap();
    assert!(last.contains("C_GenerateRandom") && last.contains("login = \"file\""), "{log}");
}

#[test]
fn remote_sessions_survive_engine_kills_and_forks() {
    let token = Token::start_remote();
    let library = token.open();
    let session = library.session();
    let key = generate_session_key(&session).unwrap();
    for replica in [0, 1] {
        token.restart(replica);
        for _ in 0..20 {
            use_key(&session, key).unwrap();
        }
    }
    let connections = || {
        let sessions = token.installation().json("alice", "session list --of web");
        let engines = sessions["sessions"].as_array().unwrap().iter().flat_map(|session| {
            session["engines"].as_array().unwrap().iter().map(|engine| engine["peers"].to_string())
        });
        engines.collect::<Vec<_>>()
    };
    let session = Arc::new(Mutex::new(session));
    // An engine lists a closed connection until it notices, so the lists may differ once.
    wait::until("a child leaves its parent's connections open", TIMEOUT, || {
        let before = connections();
        assert!(before.concat().contains("127.0.0.1"), "{before:?}");
        let child_session = Arc::clone(&session);
        let child = library.clone();
        run_in_child(move || {
            use_key(&child_session.lock().unwrap(), key)?;
            child.clone().finalize()
        });
        let after = connections();
        use_key(&session.lock().unwrap(), key).unwrap();
        (after == before).then_some(())
    });
}
