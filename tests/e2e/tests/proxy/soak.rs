//! Paced traffic while engines fail and operators work, one event at a time: `cargo xtask soak`.
//!
//! Every event happens at least once, and then until `HSM_TEST_SECONDS` have passed.
//! `HSM_TEST_SEED` selects another order.

mod growth;
mod servers;
mod traffic;

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use hsm_e2e::writers::Rng;

use growth::Usage;
use servers::Servers;
use traffic::Traffic;

/// The time without a failure after each event.
const PAUSE: Duration = Duration::from_secs(2);

type Event = fn(&mut Servers, u16);

const EVENTS: [(&str, Event); 11] = [
    ("kill an engine", |servers, replica| servers.kill(replica)),
    ("freeze an engine inside a commit", |servers, replica| servers.freeze_in_commit(replica)),
    ("freeze an engine, and reload", |servers, replica| servers.freeze_and_reload(replica)),
    ("slow an engine down", |servers, replica| servers.slow_down(replica)),
    ("make an engine refuse", |servers, replica| servers.refuse(replica)),
    ("reload the engines", |servers, _| servers.reload_engines()),
    ("upgrade the engines", |servers, _| servers.upgrade_engines()),
    ("reload the proxies 20 times", |servers, _| (0..20).for_each(|_| servers.reload_proxies())),
    ("upgrade a proxy", |servers, _| servers.upgrade_proxy()),
    ("replace the sites' keys", |servers, _| servers.replace_keys()),
    ("let the tickets expire", |servers, _| servers.advance_clock()),
];

#[test]
#[ignore = "slow; needs faketime"]
fn nothing_is_lost_and_nothing_grows() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let duration = Duration::from_secs(number("HSM_TEST_SECONDS", 0));
    let mut random = Rng::seeded(number("HSM_TEST_SEED", 1));
    let mut servers = Servers::start();
    let traffic = Traffic::start(&servers.addresses(), &servers.ca());
    let mut usage = Usage::default();
    let mut ticket_keys = BTreeSet::new();
    let start = Instant::now();
    loop {
        let mut events = EVENTS.to_vec();
        while !events.is_empty() {
            let (name, event) = events.swap_remove(random.below(events.len() as u64) as usize);
            println!("{:6} s  {name}", start.elapsed().as_secs());
            event(&mut servers, random.below(2) as u16);
            sleep(PAUSE);
            traffic.check();
            servers.processes().into_iter().for_each(|(name, pid)| usage.sample(name, pid));
        }
        let current = servers.ticket_keys();
        // A rotation in progress has added two keys, and not yet deleted two.
        assert!(current.len() <= 5, "ticket keys are not deleted: {current:?}");
        ticket_keys.extend(current);
        println!("{traffic}, {} ticket keys\n{usage}", ticket_keys.len());
        if start.elapsed() >= duration {
            break;
        }
    }
    traffic.finish();
    usage.check();
}
