//! Follows the manual's recipe for CloudWatch Logs, with moto in the machine's own network.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread;
use std::time::Duration;

use hsm_e2e::{Machine, Program, tool, wait};
use keycore_audit::{Entry, Log, Subject, file};
use serde_json::{Value, json};

use crate::setup::{ANSWERS, SETUP, documented_answers, machine, write};

const PAGE: &str = include_str!("../../../../docs/audit-shipping.md");
const ENDPOINT: &str = "https://127.0.0.1:4599";
/// Fluent Bit ignores the last variable, but uses no instance metadata if it has the first two.
const AWS_ENVIRONMENT: [&str; 3] =
    ["AWS_ACCESS_KEY_ID=test", "AWS_SECRET_ACCESS_KEY=test", "AWS_EC2_METADATA_DISABLED=true"];
const AUDIT: &str = "/var/lib/hsm-engine/audit";
const TIMEOUT: Duration = Duration::from_secs(180);
const SPOOL: &str = "/var/lib/hsm-audit";
const USE_ENGINES: &str = "runuser -u hsm-proxy -- hsm --user web --peer key list";

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, systemd, iproute2, python3, procps, \
            fluent-bit, sqlite3, kms-clients"]
fn every_audit_record_reaches_cloudwatch() {
    tool::require_all(["sqlite3", "pgrep"]);
    let scratch = tempfile::tempdir().unwrap();
    let machine = machine();
    let run = |line: &str| machine.run(line).success();
    let succeeds = |line: &str| until(&machine, line, || machine.run(line).code == Some(0));
    let kill = |program: &str| {
        succeeds(&format!("kill -KILL $(pgrep -x {program} -U $(stat -Lc %u {SPOOL}))"));
    };
    run(&format!("install {} /usr/local/bin", tool::require("fluent-bit").display()));
    write(&machine, ANSWERS, &documented_answers());
    run(SETUP);
    nearly_fill_segment(&machine, scratch.path());

    // Without the log group, every delivery is refused.
    let mut cloud = CloudWatch::start(&machine);
    write(&machine, "/etc/hsm-audit-ship.env", &AWS_ENVIRONMENT.join("\n"));
    let local =
        ["us-east-1", "endpoint: 127.0.0.1", "port: 4599", "tls.verify: off"].join("\n      ");
    let replacements = [("us-east-1", local.as_str()), ("/opt/fluent-bit", "/usr/local")];
    machine.follow_doc_section(&[PAGE], "## CloudWatch Logs", &replacements);
    succeeds(&format!("grep -q Padding {SPOOL}/*.jsonl"));
    kill("hsm");
    succeeds("grep -q 'failed to flush chunk' /run/services.log");
    kill("fluent-bit");
    run("kill -KILL $(cat /run/hsm-engine/engine-0.pid)");
    succeeds(&format!("{USE_ENGINES}; test $(ls {AUDIT}/engine-0/*.log | wc -l) = 2"));
    cloud.call("CreateLogGroup");
    succeeds("grep -q 'flush .* succeeded' /run/services.log");
    kill("fluent-bit");
    let mut await_all_records = || {
        let exported = run("hsm audit export --format jsonl");
        wait::until("all records arrive", TIMEOUT, || {
            thread::sleep(Duration::from_secs(10));
            let mut events = cloud.events();
            let missing = exported.lines().filter(|line| !events.remove(*line)).count();
            println!("{missing} of {} records are missing", exported.lines().count());
            (missing == 0).then_some(events)
        })
    };
    // This comes before the reboot, which would send lost records again.
    await_all_records();

    // Old spool files are deleted only if the collector has read them.
    run("systemctl stop hsm-audit-ship && systemctl restart hsm-audit-spool");
    run("runuser -u hsm-proxy -- hsm --user web --peer key generate-asymmetric-pair ec \
         --curve p256 --label unread");
    succeeds(&format!("grep -q unread {SPOOL}/*.jsonl"));
    let newest_read = run(&format!("grep -l Padding {SPOOL}/*.jsonl | tail -n 1"));
    run(&format!("systemctl stop hsm-audit-spool && touch -d yesterday {SPOOL}/*.jsonl"));
    run("systemctl start hsm-audit-spool");
    succeeds(&format!("test ! -e {newest_read}"));

    machine.reboot();
    succeeds(USE_ENGINES);
    run("systemctl stop hsm-proxy hsm-engine");
    assert_eq!(await_all_records().first(), None, "a gap or a corrupted line");
}

/// Pads the log of replica 0, so that its engine soon starts a new segment.
fn nearly_fill_segment(machine: &Machine, scratch: &Path) {
    let copy = scratch.join("engine-0");
    let segment = copy.join(format!("{:020}.log", 1));
    machine
        .run(&format!("systemctl stop hsm-engine; cp -r {AUDIT}/engine-0 {}", copy.display()))
        .success();
    let (chain, sink, _) = file::open(scratch, 0).unwrap();
    let mut log = Log::new(chain, Box::new(sink));
    let detail = format!("\"é\\{}", "x".repeat(500));
    while segment.metadata().unwrap().len() < (16 << 20) - 6000 {
        log.append(&Entry::by_engine(1, "Padding", Subject::None, &detail)).unwrap();
        log.flush().unwrap();
    }
    machine
        .run(&format!("cp {} {AUDIT}/engine-0 && systemctl start hsm-engine", segment.display()))
        .success();
}

/// Polls slowly, because each poll starts programs.
fn until(machine: &Machine, what: &str, mut is_done: impl FnMut() -> bool) {
    println!("waiting until {what}\n{}", machine.run("tail -n 3 /run/services.log").stdout);
    wait::until(what, TIMEOUT, || {
        thread::sleep(Duration::from_millis(200));
        is_done().then_some(())
    });
}

/// moto, and a position in its log stream.
struct CloudWatch<'a> {
    machine: &'a Machine,
    request: Value,
    _server: Program,
}

impl<'a> CloudWatch<'a> {
    fn start(machine: &'a Machine) -> Self {
        let python = tool::from_environment("pypi-kms", "python");
        let mut arguments = Vec::from(AWS_ENVIRONMENT);
        arguments.extend([
            python.to_str().unwrap(),
            "-m",
            "moto.server",
            "-H127.0.0.1",
            "-p4599",
            "-s",
        ]);
        let server = machine.start_in_network(Path::new("env"), &arguments);
        until(machine, "moto listens", || {
            !machine.run("ss -Hltn 'sport = :4599'").success().is_empty()
        });
        let request = json!({
            "logGroupName": "hsm-audit",
            "logStreamName": "machine-0",
            "startFromHead": true,
        });
        Self { machine, request, _server: server }
    }

    /// Reads the whole stream, because a retried delivery inserts events before newer ones.
    fn events(&mut self) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        self.request["nextToken"] = Value::Null;
        loop {
            let page: Value = serde_json::from_str(&self.call("GetLogEvents")).unwrap();
            let events = page["events"].as_array().unwrap();
            if events.is_empty() {
                return lines;
            }
            lines.extend(events.iter().map(|event| event["message"].as_str().unwrap().to_owned()));
            self.request["nextToken"] = page["nextForwardToken"].clone();
        }
    }

    fn call(&self, action: &str) -> String {
        let curl = format!(
            "curl -ksSf --aws-sigv4 aws:amz:us-east-1:logs -u test:test -d '{}' {ENDPOINT}/ \
             -H 'x-amz-target: Logs_20140328.{action}' \
             -H 'content-type: application/x-amz-json-1.1'",
            self.request
        );
        self.machine.run(&curl).success()
    }
}
