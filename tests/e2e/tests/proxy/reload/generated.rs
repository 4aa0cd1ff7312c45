//! Makes generated sequences of edits, damaged files, emptied lists, bans and repairs.
//!
//! After each step, the proxy must answer exactly like a new process that was started with one
//! configuration that was on disk, and with undamaged files. A deleted password file stays deleted.

mod edits;
mod visitors;
mod world;

use std::collections::{BTreeMap, BTreeSet};

use hsm_e2e::{sample_or_full, wait};

use crate::testbed::Random;
use edits::Settings;
use visitors::Responses;
use world::{Files, Instance, World};

/// The files whose new contents wait with a rejected edit.
const GRANTS: [&str; 4] = ["office", "vpn", "ca", "lb"];

/// The files that are damaged by deleting them, because any text is a valid password file.
const PASSWORD_FILES: [&str; 2] = ["staff", "admins"];

/// The files that can be changed or damaged. Several sites name each.
const FILES: [&str; 11] = [
    "staff",
    "admins",
    "office",
    "vpn",
    "bans",
    "more-bans",
    "ca",
    "crl-1",
    "crl-2",
    "servers",
    "lb",
];

/// The steps that come before the random ones.
const FIRST_STEPS: [Step; 13] = [
    Step::Empty("bans"),
    Step::Edit,
    Step::Damage("bans"),
    Step::Edit,
    Step::Change("office"),
    Step::Change("admins"),
    Step::Undo,
    Step::Change("bans"),
    Step::Mistype,
    Step::Change("bans"),
    Step::Repair,
    Step::Damage("admins"),
    Step::Change("admins"),
];

#[derive(Clone, Copy, Debug)]
enum Step {
    Edit,
    /// An edit with a mistake in one path.
    Mistype,
    /// Restores the configuration that is served.
    Undo,
    /// Gives a file other valid contents.
    Change(&'static str),
    Empty(&'static str),
    Damage(&'static str),
    /// Repairs one file that the configuration on disk names.
    Repair,
}

/// The state of the files on disk, and the configuration that must be served.
struct State<'a> {
    world: &'a World,
    disk: Settings,
    served: Settings,
    /// The contents of the usable files.
    usable: BTreeMap<String, String>,
}

#[test]
#[ignore = "slow"]
fn all_sites_are_served_by_one_configuration_that_was_on_disk() {
    let seed = std::env::var("HSM_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = Random(seed);
    let world = World::new();
    let running = Instance::new(&world, Files::OnDisk);
    let reference = Instance::new(&world, Files::Expected);
    let settings = Settings::new(&mut random);
    let usable = world.first_contents();
    let mut state = State { world: &world, disk: settings.clone(), served: settings, usable };
    let _process = running.start(&state.disk);
    let mut tally = BTreeMap::<_, usize>::new();
    for number in 0..sample_or_full(20, 150) {
        let first = FIRST_STEPS.get(number).copied();
        let step = first.unwrap_or_else(|| Step::random(&mut random));
        let is_requested = first.is_none() && random.one_in(2);
        let place = format!("seed {seed}, step {number}: {step:?}");
        let generation = running.status()["generation"].clone();
        let is_noticed = state.take(step, &mut random, &running);
        let check = running.run(&["check", "--for-reload"]);
        let reload = is_requested.then(|| running.run(&["reload"]));

        let is_rejected = state.expect();
        let is_invalid = state.is_invalid();
        let has_root = !state.disk.lacks_site_root();
        assert_eq!(check.code, Some((is_invalid || !has_root).into()), "{place}: {check:?}");
        if let Some(reload) = reload.filter(|_| is_invalid) {
            assert_eq!(reload.code, Some(1), "{place}: {reload:?}");
        }
        let expected = reference.visit_new_process(&state.served);
        wait::eventually(&format!("the reload of {place}"), || {
            let status = running.status();
            (status["generation"] != generation || !is_noticed)
                && running.reports_rejection() == is_rejected
        });
        let actual = running.visit();
        for (actual, expected) in actual.iter().zip(&expected) {
            assert_same(actual, expected, &place);
            let is_refusing = actual.values().any(|response| response.status == "503");
            assert!(!is_refusing || state.lacks_passwords(), "{place}: {actual:?}");
        }
        running.assert_explain_agrees(&actual);
        *tally.entry((is_invalid, is_rejected)).or_default() += 1;
    }
    println!("seed {seed}: steps by (invalid, rejected): {tally:?}");
    assert_eq!(tally.len(), 3, "{tally:?}");
}

impl Step {
    fn random(random: &mut Random) -> Self {
        match random.below(14) {
            0..3 => Self::Edit,
            3 => Self::Mistype,
            4 => Self::Undo,
            5..8 => Self::Change(random.pick(&FILES)),
            8 => Self::Empty(random.pick(&["bans", "more-bans", "office", "staff"])),
            9 => Self::Damage(random.pick(&FILES)),
            _ => Self::Repair,
        }
    }
}

impl State<'_> {
    /// Changes the files on disk. Returns whether the proxy watches one of them.
    fn take(&mut self, step: Step, random: &mut Random, running: &Instance<'_>) -> bool {
        let name = match step {
            Step::Change(name) | Step::Empty(name) | Step::Damage(name) => name.to_owned(),
            Step::Repair if !self.disk.is_include_mistyped => {
                let Some(name) = self.unusable().pop_first() else { return false };
                name
            }
            Step::Edit | Step::Mistype | Step::Undo | Step::Repair => {
                match step {
                    Step::Undo => self.disk = self.served.clone(),
                    Step::Repair => self.disk.is_include_mistyped = false,
                    _ => self.disk.edit(random),
                }
                if let Step::Mistype = step {
                    self.disk.mistype(random);
                }
                running.configure(&self.disk);
                return true;
            }
        };
        let old = self.usable.remove(&name);
        match step {
            Step::Damage(_) if self.is_deleted(&name) => self.world.delete(Files::OnDisk, &name),
            Step::Damage(_) => self.world.write(Files::OnDisk, &name, "127.0.1.0/24,\n"),
            _ => {
                let contents = match step {
                    Step::Empty(_) => String::new(),
                    _ => self.world.other_contents(&name, old.as_deref()),
                };
                self.world.write(Files::OnDisk, &name, &contents);
                self.usable.insert(name.clone(), contents);
            }
        }
        // A password file is damaged by deleting it, which changes nothing a second time.
        let has_changed = old.is_some() || self.usable.contains_key(&name);
        has_changed && [&self.disk, &self.served].iter().any(|it| it.files().contains(&name))
    }

    /// Updates the served settings and the reference's files. Returns whether an edit is rejected.
    fn expect(&mut self) -> bool {
        let is_rejected = self.disk.texts() != self.served.texts() && self.is_invalid();
        if !is_rejected {
            self.served = self.disk.clone();
        }
        for name in self.served.files() {
            let waits = is_rejected && GRANTS.contains(&world::stem(&name));
            if let Some(contents) = self.usable.get(&name).filter(|_| !waits) {
                self.world.write(Files::Expected, &name, contents);
            } else if self.is_deleted(&name) {
                self.world.delete(Files::Expected, &name);
            }
        }
        is_rejected
    }

    fn is_deleted(&self, name: &str) -> bool {
        PASSWORD_FILES.contains(&name) && !self.usable.contains_key(name)
    }

    /// Whether the served settings name a deleted password file.
    fn lacks_passwords(&self) -> bool {
        self.served.files().iter().any(|name| self.is_deleted(name))
    }

    fn is_invalid(&self) -> bool {
        self.disk.is_include_mistyped || !self.unusable().is_empty()
    }

    fn unusable(&self) -> BTreeSet<String> {
        self.disk.files().into_iter().filter(|name| !self.usable.contains_key(name)).collect()
    }
}

#[track_caller]
fn assert_same(actual: &Responses, expected: &Responses, place: &str) {
    for (request, response) in actual {
        assert_eq!(*response, expected[request], "{place}: {request}");
    }
}
