//! Kills engines and their supervisor at random moments while clients write. No acknowledged change
//! may be lost.
//!
//! `KEYCORE_KILLS=500` sets the number of kills.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hsm_e2e::writers::{AuditRecords, History, Rng, Writer, log_in};
use hsm_e2e::{Installation, InstallationOptions, run, wait};
use keycore_client::blocking::Client;
use keycore_wire::{ActivateCluster, InitializeCluster, Secret};
use rustix::process::Signal;

const KILLS: usize = 20;
const WRITERS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(30);
const PASSWORD: &str = "correct horse battery";

#[test]
#[ignore = "slow"]
fn killed_engines_lose_nothing_that_was_acknowledged() {
    let kills = std::env::var("KEYCORE_KILLS").map_or(KILLS, |text| text.parse().unwrap());
    let mut installation = Installation::start(InstallationOptions::default());
    provision(&installation);
    let stop = AtomicBool::new(false);
    let histories = std::thread::scope(|scope| {
        let site_endpoints = installation.endpoints();
        let stop = &stop;
        let writers: Vec<_> = (0..WRITERS)
            .map(|number| {
                let name = format!("writer-{number}");
                let writer = Writer::new(&name, "root", PASSWORD, &site_endpoints);
                scope.spawn(move || writer.write_until(stop))
            })
            .collect();
        let mut rng = Rng::new();
        for _ in 0..kills {
            // This sleep randomizes the time of the kill; it does not wait for an event.
            std::thread::sleep(Duration::from_millis(rng.below(60)));
            kill_one(&mut installation, rng.below(10));
        }
        stop.store(true, Ordering::Relaxed);
        writers.into_iter().map(|writer| writer.join().unwrap()).collect::<Vec<_>>()
    });
    let acknowledged: usize = histories.iter().map(History::acknowledged).sum();
    assert!(acknowledged > kills, "too little load: {acknowledged} changes in {kills} kills");
    let mut root = log_in("root", PASSWORD, &installation.endpoints());
    for history in &histories {
        history.check(&mut root, &installation.endpoints());
    }
    installation.stop_engines(Signal::TERM);
    check_audit(&installation, &histories);
    println!("{kills} kills, {acknowledged} acknowledged changes, all there and recorded");
}

fn provision(installation: &Installation) {
    let mut client = Client::connect(&installation.endpoints(), TIMEOUT).unwrap();
    client.call(&InitializeCluster).unwrap();
    let password = Secret::new(PASSWORD.as_bytes().to_vec());
    client.call(&ActivateCluster { admin: "root".parse().unwrap(), password }).unwrap();
}

/// Kills the supervisor (two times in ten) or a replica, and waits for its replacement.
fn kill_one(installation: &mut Installation, random: u64) {
    let before = [0, 1].map(|number| installation.pid(number));
    match random {
        0 | 1 => {
            installation.stop_engines(Signal::KILL);
            wait::until("the replicas exit with their supervisor", TIMEOUT, || {
                before.iter().all(|&pid| !wait::is_running(pid)).then_some(())
            });
            installation.start_engines();
        }
        _ => {
            let number = u16::from(random % 2 == 1);
            installation.await_replacement(number, installation.kill(number));
        }
    }
}

/// Checks that the logs verify, and that one of them has every acknowledged change.
fn check_audit(installation: &Installation, histories: &[History]) {
    let audit = |arguments: &[&str]| {
        let arguments = [&["audit"], arguments, &["--dir", "state/audit"]].concat();
        run(&mut installation.hsm_at(&[], &arguments))
    };
    audit(&["verify"]).success();
    let mut recorded = AuditRecords::default();
    recorded.add(&audit(&["tail", "--count", "100000", "--output", "json"]).json());
    histories.iter().for_each(|history| history.check_audit(&recorded));
}
