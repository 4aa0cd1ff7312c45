//! `hsm-proxy drill`: kills or freezes an engine of a running proxy and reports what clients
//! noticed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hsm_e2e::{Program, Stack, StackOptions, binary, front, run, tool, wait};
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};
use serde_json::Value;

/// A configuration with the engines, the address and the admin listener of the running proxy.
fn configuration(stack: &Stack, directory: &Path) -> PathBuf {
    let status = stack.banner.lines().find_map(|line| line.trim().strip_prefix("status "));
    let admin =
        status.and_then(|line| line.trim().strip_prefix("http://")?.split('/').next()).unwrap();
    let certificate = stack.state_dir().join("localhost.pem");
    let text = front::configuration(stack, &certificate, stack.address(), "http://127.0.0.1:1");
    let file = directory.join("proxy.toml");
    std::fs::write(
        &file,
        text.replace("[proxy]\n", &format!("[proxy]\nadmin-listen = \"{admin}\"\n")),
    )
    .unwrap();
    file
}

fn drill(file: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(binary("hsm-proxy"));
    // The latency limit is high because this may be a debug build on a busy machine. Without
    // failover, a dead engine would delay a handshake indefinitely.
    command.arg("drill").arg("--config").arg(file).args([
        "--around",
        "1s",
        "--rate",
        "20",
        "--max-latency",
        "8s",
    ]);
    command.args(arguments);
    command
}

fn report(file: &Path, arguments: &[&str]) -> Value {
    let report = run(drill(file, &["--yes", "--json"]).args(arguments)).json();
    assert_eq!(report["passed"], true, "{report:#}");
    for phase in ["before", "during", "after"] {
        let phase = &report[phase];
        let handshakes = phase["handshakes"].as_u64().unwrap();
        assert!(handshakes >= 10 && phase["failed"] == 0, "{report:#}");
        let signed: u64 =
            phase["signed-by"].as_object().unwrap().values().map(|n| n.as_u64().unwrap()).sum();
        assert!(signed >= handshakes, "{report:#}");
        assert!(
            phase["p50-ms"].as_f64() > Some(0.0)
                && phase["p99-ms"].as_f64() >= phase["p50-ms"].as_f64()
        );
    }
    report
}

fn state_of(pid: i32) -> char {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    stat.rsplit(')').next().unwrap().trim_start().chars().next().unwrap()
}

#[test]
fn drills_that_kill_or_freeze_an_engine_pass() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let file = configuration(&stack, directory.path());
    let killed = stack.engine_pid(0);
    let frozen = stack.engine_pid(1);
    let result = report(&file, &["--kill", "0", "--at", "10%", "--count", "40"]);
    let engine = &result["engine"];
    assert_eq!((&engine["action"], &engine["pid"]), (&"kill".into(), &killed.into()), "{result:#}");
    let replacement_pid = engine["back-pid"].as_i64();
    assert_eq!(replacement_pid, Some(i64::from(stack.engine_pid(0))), "{result:#}");
    assert_ne!(stack.engine_pid(0), killed);

    // The end of the load would also end a freeze that a busy machine has delayed.
    let result = report(&file, &["--freeze", "1", "--for", "500ms", "--duration", "5s"]);
    let engine = &result["engine"];
    assert_eq!(
        (&engine["action"], &engine["pid"]),
        (&"freeze".into(), &frozen.into()),
        "{result:#}"
    );
    assert!(engine["frozen-ms"].as_f64() >= Some(500.0), "{result:#}");
    assert_ne!(state_of(frozen), 'T');

    let stdout = run(&mut drill(&file, &["--yes", "--freeze", "1", "--for", "500ms"])).success();
    for expected in [
        "was frozen for",
        "signed by",
        "before",
        "during",
        "after",
        "engine-1 ",
        "passed: no client noticed",
    ] {
        assert!(stdout.contains(expected), "{expected}: {stdout}");
    }
}

#[test]
fn both_drills_accept_the_same_options() {
    let options = |program, own| {
        let help = run(Command::new(binary(program)).args(["drill", "--help"])).success();
        let words = help.lines().filter_map(|line| line.split_whitespace().next());
        let options = words.filter(|it| it.starts_with("--") && !it.ends_with('.') && *it != own);
        options.map(str::to_owned).collect::<BTreeSet<_>>()
    };
    let of_proxy = options("hsm-proxy", "--config");
    assert!(of_proxy.contains("--at") && of_proxy.contains("--around"), "{of_proxy:?}");
    assert_eq!(of_proxy, options("hsm-loadtest", ""));
}

#[test]
fn an_interrupted_drill_resumes_the_frozen_engine() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let file = configuration(&stack, directory.path());
    let engine = stack.engine_pid(0);
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let mut program =
            Program::start(&mut drill(&file, &["--yes", "--freeze", "0", "--for", "10min"]));
        wait::until("the engine is stopped", Duration::from_secs(20), || {
            (state_of(engine) == 'T').then_some(())
        });
        program.signal(signal);
        assert_eq!(
            program.wait(Duration::from_secs(60)),
            Some(1),
            "an interrupted drill must fail"
        );
        assert_ne!(state_of(engine), 'T', "{signal:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_drill_protects_its_frozen_engine_until_it_is_killed() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let file = configuration(&stack, directory.path());
    let engine = stack.engine_pid(0);
    let program = Program::start(&mut drill(&file, &["--yes", "--freeze", "0", "--for", "10min"]));
    wait::eventually("the engine is stopped", || state_of(engine) == 'T');
    let engines = stack.state_dir().join("engine.toml");
    for (name, config) in [("hsm-proxy", &file), ("hsm-engine", &engines)] {
        let report = run(Command::new(binary(name)).args(["check", "--config"]).arg(config)).stdout;
        let silent: Vec<_> = report.lines().filter(|it| it.contains("does not answer")).collect();
        assert!(matches!(silent[..], [line] if line.contains("engine-0.sock")), "{report}");
    }
    // This engine freezes later, so the drill's would be replaced first.
    let unrelated = Stack::start();
    let other = unrelated.signal_engine(1, Signal::STOP);
    wait::eventually("the other engine is replaced", || unrelated.engine_pid(1) != other);
    assert_eq!(stack.engine_pid(0), engine);
    drop(program);
    wait::eventually("the drill's engine is replaced", || stack.engine_pid(0) != engine);
}

#[test]
fn a_drill_spares_the_only_engine_that_signs() {
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' XFSZ; exec \"$@\"", "sh"]).arg(binary("hsm-proxy"));
    let stack = Stack::start_with_command(command, StackOptions::default());
    let directory = tempfile::tempdir().unwrap();
    let file = configuration(&stack, directory.path());
    let [signer, other] = [0, 1].map(|replica| stack.engine_pid(replica));
    prevent_restarts(&stack);
    let assert_refused = |fault, reason| {
        let error = run(&mut drill(&file, &["--yes", fault, "0"])).stderr;
        assert!(error.contains("there is no failover") && error.contains(reason), "{error}");
    };

    let freeze = Program::start(&mut drill(&file, &["--yes", "--freeze", "0", "--for", "10min"]));
    wait::eventually("the engine is stopped", || state_of(signer) == 'T');
    let limit = Rlimit { current: Some(1), maximum: None };
    prlimit(Pid::from_raw(other), Resource::Fsize, limit).unwrap();
    wait::eventually("the first loss ends the freeze", || state_of(signer) != 'T');
    drop(freeze);

    await_check(&file, "engine-1.sock: the engine can't sign");
    assert_refused("--freeze", "can't sign");
    stack.signal_engine(1, Signal::STOP);
    assert_refused("--kill", "engine-1.sock");
    assert_eq!(stack.engine_pid(0), signer);
}

#[test]
#[ignore = "needs privileged, strace"]
fn hanging_workers_are_reported_and_fail_no_site() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let file = configuration(&stack, directory.path());
    prevent_restarts(&stack);
    let mut strace = Command::new(tool::require("strace"));
    strace.args(["-qo", "/dev/null", "--inject=futex:delay_enter=300s"]);
    for task in std::fs::read_dir(format!("/proc/{}/task", stack.engine_pid(0))).unwrap().flatten()
    {
        if std::fs::read(task.path().join("comm")).is_ok_and(|it| it.starts_with(b"worker-")) {
            strace.arg("-p").arg(task.file_name());
        }
    }
    let _tracer = Program::start(&mut strace);
    await_finding(&stack, "worker threads hang");
    await_check(&file, "worker threads hang");
}

/// Deletes the unseal secret, without which the supervisor replaces no engine.
fn prevent_restarts(stack: &Stack) {
    let text = std::fs::read_to_string(stack.state_dir().join("engine.toml")).unwrap();
    let secret = text.lines().find_map(|line| line.strip_prefix("unseal-file = ")).unwrap();
    std::fs::remove_file(stack.state_dir().join(secret.trim_matches('"'))).unwrap();
}

fn await_finding(stack: &Stack, cause: &str) {
    let status = stack.banner.lines().find_map(|line| line.trim().strip_prefix("status ")).unwrap();
    let readyz = format!("http://{}/readyz", status.split('/').nth(2).unwrap());
    wait::eventually(cause, || {
        run(stack.curl(&tool::require("curl")).arg(&readyz)).stdout.contains(cause)
    });
}

/// Waits until `hsm-proxy check` succeeds with this warning.
fn await_check(file: &Path, warning: &str) {
    wait::eventually(warning, || {
        let check = run(Command::new(binary("hsm-proxy")).args(["check", "--config"]).arg(file));
        check.code == Some(0) && check.stdout.contains(warning)
    });
}

#[test]
#[ignore = "slow"]
fn both_checks_report_a_frozen_supervisor() {
    const WARNING: &str = "the supervisor is silent";
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let file = configuration(&stack, directory.path());
    let engines = stack.state_dir().join("engine.toml");
    let pid = std::fs::read_to_string(stack.state_dir().join("run/supervisor.pid")).unwrap();
    let supervisor = hsm_e2e::Orphan(pid.trim().parse().unwrap());
    let signal =
        |signal| rustix::process::kill_process(Pid::from_raw(supervisor.0).unwrap(), signal);
    let warns = |name, config: &Path| {
        run(Command::new(binary(name)).args(["check", "--config"]).arg(config))
            .stdout
            .contains(WARNING)
    };
    signal(Signal::STOP).unwrap();
    assert!(warns("hsm-engine", &engines));
    await_finding(&stack, WARNING);
    await_check(&file, WARNING);
    signal(Signal::CONT).unwrap();
    wait::eventually("it is over", || !warns("hsm-engine", &engines) && !warns("hsm-proxy", &file));
}

#[test]
fn a_drill_needs_confirmation_and_valid_arguments() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let file = configuration(&stack, directory.path());
    let engines = [stack.engine_pid(0), stack.engine_pid(1)];
    for (arguments, code, expected) in [
        (&["--kill", "0"][..], 64, "pass --yes to run the drill"),
        (&["--yes", "--kill", "2"], 64, "there is no engine 2"),
        (
            &["--yes", "--kill", "0", "--site", "other.example"],
            64,
            "no [[site]] matches other.example",
        ),
        (&["--yes"], 64, "--kill"),
    ] {
        let refused = run(&mut drill(&file, arguments));
        assert_eq!(refused.code, Some(code), "{refused:?}");
        assert!(refused.stderr.contains(expected), "{refused:?}");
    }
    assert_eq!(engines, [stack.engine_pid(0), stack.engine_pid(1)]);
}
