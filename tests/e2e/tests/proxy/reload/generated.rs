//! Makes generated edits with unusable files, and judges each reload by other real proxies.
//!
//! There are three oracles: the same proxy before the edit, a new one with the same files, and a
//! new one that has all the files, as intended. A site may differ from the first two in three ways:
//!
//! * New contents of a usable file always apply, so that a password can be revoked. "As before"
//!   therefore means the previous configuration with the new contents. They must not open a
//!   destination that the same edit replaces, unless it also drops the file or is rejected.
//! * A host keeps its previous certificate, which admits nobody. The oracles get it too.
//! * `[limits]` and `[timeouts]` protect the process, and apply to all sites. No edit changes them.

mod edits;
mod visitors;
mod world;

use std::collections::BTreeMap;

use hsm_e2e::sample_or_full;

use crate::testbed::Random;
use edits::Settings;
use visitors::Responses;
use world::{Files, Instance, World};

/// The edits between two states without unusable files. The later ones meet sites that are held.
const EDITS_PER_ROUND: usize = 3;

#[test]
#[ignore = "slow"]
fn each_site_is_served_as_before_or_as_after_a_restart() {
    let seed = std::env::var("HSM_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = Random(seed);
    let world = World::new();
    let running = Instance::new(&world, Files::AsTheyAre);
    let restarted = Instance::new(&world, Files::AsTheyAre);
    let intended = Instance::new(&world, Files::AsIntended);
    let mut settings = Settings::new(&mut random, 0);
    let _process = running.start(&settings);
    let mut tally = BTreeMap::<_, usize>::new();
    let mut failures = Vec::new();
    for round in 0..sample_or_full(3, 30) {
        world.restore_widened();
        world.remove_mistyped_files();
        settings = Settings::new(&mut random, round);
        running.reload(&settings).success();
        let mut before = running.visit();
        let mut wanted = Vec::new();
        for step in 0..EDITS_PER_ROUND {
            let earlier = settings.clone();
            settings.edit(&mut random, step);
            settings.damaged.iter().for_each(|name| world.damage(name));
            let mut unedited = None;
            if step == 0 {
                // In this order, an automatic reload in between does not change the result.
                running.configure(&settings);
                world.widen(settings.widened);
                unedited = Some(intended.visit_new_process(&earlier));
            }
            let reload = running.reload(&settings);
            let after = running.visit();
            let fresh = restarted.visit_new_process(&settings);
            wanted = intended.visit_new_process(&settings);
            for (index, site) in settings.sites.iter().enumerate() {
                let is_moved = settings.moves_behind_widened_file(&earlier, index)
                    && !settings.is_include_mistyped;
                let before = unedited.as_ref().filter(|_| !is_moved).unwrap_or(&before);
                let [before, after, fresh, wanted] =
                    [before, &after, &fresh, &wanted].map(|all| &all[index]);
                let mut outcome = judge(before, after, fresh, wanted);
                let is_restricted = step == 0 && site.has_other_inline_rules(&earlier.sites[index]);
                let must_apply = is_restricted || !settings.names_unusable_file(index);
                if outcome == Ok("as before") && must_apply && !settings.is_include_mistyped {
                    outcome = Err(("not applied", difference(after, fresh)));
                }
                let name = outcome.unwrap_or_else(|(name, evidence)| {
                    let old = &earlier.sites[index];
                    let place = format!("round {round}, edit {step}, site {index}");
                    failures.push(format!("{place}: {name}: {evidence}\n  {old:?}\n  {site:?}"));
                    name
                });
                *tally.entry(name).or_default() += 1;
            }
            if failures.is_empty() {
                running.assert_reports_agree(&reload, &after);
            }
            before = after;
        }
        world.repair_all();
        settings.is_include_mistyped = false;
        running.reload(&settings).success();
        for (index, (repaired, wanted)) in running.visit().iter().zip(&wanted).enumerate() {
            assert!(repaired == wanted, "{round}, {index}: {}", difference(repaired, wanted));
        }
    }
    println!("seed {seed}: {tally:?}");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    for outcome in ["as before", "as after a restart", "refused as after a restart"] {
        assert!(tally.contains_key(outcome), "no site was served {outcome}");
    }
}

/// Names the version of a site that gave the responses `after` a reload, or else the violation.
fn judge(
    before: &Responses,
    after: &Responses,
    fresh: &Responses,
    wanted: &Responses,
) -> Result<&'static str, (&'static str, String)> {
    for (request, response) in after {
        let destination = &response.destination;
        let allows = |oracle: &Responses| oracle[request].destination == *destination;
        if destination.is_some() && !allows(before) && !allows(wanted) {
            let [before, wanted] = [before, wanted].map(|it| &it[request]);
            let evidence = format!("{request}: {response:?}, before {before:?}, meant {wanted:?}");
            return Err(("exposed", evidence));
        }
    }
    match (after == before, after == fresh) {
        (true, true) => Ok("alike in both"),
        (true, false) => Ok("as before"),
        (false, true) if fresh == wanted => Ok("as after a restart"),
        (false, true) => Ok("refused as after a restart"),
        (false, false) => {
            let [old, new] = [before, fresh].map(|oracle| difference(after, oracle));
            Err(("mixed", format!("unlike before, {old}; unlike a restart, {new}")))
        }
    }
}

fn difference(actual: &Responses, oracle: &Responses) -> String {
    let first = actual.iter().find(|(request, response)| oracle[*request] != **response);
    first.map_or_else(String::new, |(request, response)| {
        format!("{request}: {response:?} instead of {:?}", oracle[request])
    })
}
