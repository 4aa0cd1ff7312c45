//! Resetting an admin's password with the unseal secret.

use std::sync::atomic::Ordering;

use keycore_audit::{ADMIN_RESET, Outcome};
use keycore_engine::{AdminReset, AdminResetError};
use keycore_wire::{
    ChangeUnseal, ConfirmCustodians, PrepareCustodians, RefusalCode, Secret, UnsealMethod,
    UserDelete,
};

use crate::harness::{COST, PASSWORD, Replica, World, name};

const SECRET: [u8; 32] = [7; 32];
const NEW_PASSWORD: &str = "a new password";

fn request(world: &World, secret: &[u8], user: &str) -> Result<Vec<u8>, AdminResetError> {
    let reset = AdminReset::authorize(world.store(), secret, &name(user))?;
    reset.into_request(NEW_PASSWORD.as_bytes(), COST, false)
}

fn reset(replica: &Replica, request: &[u8]) -> Result<(), String> {
    replica.engine.reset_admin(request, replica.now()).map_err(|error| error.to_string())
}

fn outcomes(replica: &Replica) -> Vec<Outcome> {
    let all = replica
        .audit
        .map(&replica.engine, |entry| (entry.operation == ADMIN_RESET).then_some(entry.outcome));
    all.into_iter().flatten().collect()
}

#[test]
fn a_reset_unlocks_the_admin_ends_its_sessions_and_works_once() {
    let (world, first) = World::active();
    let second = world.replica(1);
    let mut session = second.client_of("root");
    for n in 0..6 {
        first.client().login("root", &format!("guess {n}")).unwrap_err();
    }
    let locked = first.client().login("root", PASSWORD).unwrap_err();
    assert_eq!(locked.code, RefusalCode::AccountLocked);

    let request = request(&world, &SECRET, "root").unwrap();
    reset(&first, &request).unwrap();
    assert_eq!(outcomes(&first), [Outcome::Begun, Outcome::Done]);
    second.follow();
    assert_eq!(session.refused(&UserDelete { name: name("web") }), RefusalCode::SessionEnded);
    second.client().login("root", PASSWORD).unwrap_err();
    second.client().login("root", NEW_PASSWORD).unwrap();

    assert!(reset(&second, &request).unwrap_err().contains("have changed"));
    assert_eq!(outcomes(&second), [Outcome::Begun, Outcome::Refused(RefusalCode::BadCredentials)]);
}

#[test]
fn only_the_current_secret_resets_and_only_an_admin() {
    let (world, replica) = World::active();
    let error = |secret: &[u8], user| request(&world, secret, user).unwrap_err().to_string();
    assert!(error(&[8; 32], "root").contains("does not open this cluster"));
    assert_eq!(error(&SECRET, "web"), "web is not an admin; the admins are: root");

    let outdated = request(&world, &SECRET, "root").unwrap();
    let mut altered = outdated.clone();
    altered[20] ^= 1;
    assert!(reset(&replica, &altered).is_err());
    let foreign = request(&World::active().0, &SECRET, "root").unwrap();
    assert!(reset(&replica, &foreign).is_err());
    let secret = Some(Secret::new(vec![8; 32]));
    let change = ChangeUnseal { method: UnsealMethod::Passphrase, secret };
    replica.client_of("root").call(&change).unwrap();
    assert!(reset(&replica, &outdated).unwrap_err().contains("current unseal secret"));
    assert_eq!(outcomes(&replica), [Outcome::Refused(RefusalCode::WrongUnsealPart); 3]);
    replica.client_of("root");

    reset(&replica, &request(&world, &[8; 32], "root").unwrap()).unwrap();
}

#[test]
fn enough_custodians_reset_a_password() {
    let (world, replica) = World::active();
    let mut root = replica.client_of("root");
    let shares = root.call(&PrepareCustodians { needed: 2, of: 3 }).unwrap().shares;
    root.call(&ConfirmCustodians { shares: shares.iter().map(Secret::duplicate).collect() })
        .unwrap();
    let lines = |numbers: [usize; 2]| numbers.map(|number| shares[number].expose()).join(&b'\n');
    assert!(request(&world, &SECRET, "root").is_err());
    assert!(request(&world, &lines([1, 1]), "root").is_err());
    reset(&replica, &request(&world, &lines([2, 0]), "root").unwrap()).unwrap();
    replica.client().login("root", NEW_PASSWORD).unwrap();
}

#[test]
fn nothing_is_reset_without_an_audit_record() {
    let (world, replica) = World::active();
    let request = request(&world, &SECRET, "root").unwrap();
    replica.audit.broken.store(true, Ordering::SeqCst);
    assert!(reset(&replica, &request).unwrap_err().contains("audit log"));
    world.replica(1).client_of("root");
}
