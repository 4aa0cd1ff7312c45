//! Management records outlive the segments that signatures push out of the audit log.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use keycore_audit::{
    ADMIN_RESET, AuditKey, Log, ManagementError, Outcome, Retention, Trust, file,
    verify_with_management,
};
use keycore_engine::{AdminReset, Engine, Options, UnsealSecret};
use keycore_secmem::SecretBytes;
use keycore_wire::{
    Attributes, AuditAnchors, AuditContext, DeleteKey, KeyAlgorithm, SignData, SignInContext,
    SignMechanism, StateChange,
};

use crate::harness::{COST, World, name};
use crate::key_states::{run_maintenance, set};

#[test]
fn deletions_and_resets_outlive_ten_times_the_retention_in_signatures() {
    const LIMIT: usize = 2 << 20;
    let (world, mut replica) = World::active();
    let dir = tempfile::tempdir().unwrap();
    let (chain, sink, _) = file::open(dir.path(), 0).unwrap();
    let log = Log::new(chain, Box::new(sink));
    let unseal = UnsealSecret::new(SecretBytes::copy_from(&mut [7; 32]).unwrap()).unwrap();
    let audit_retention = Retention { age: None, bytes: Some(LIMIT as u64) };
    let options =
        Options { password_cost: COST, unseal_cost: COST, audit_retention, ..Options::new(0, 1) };
    let engine = Engine::open(world.store(), world.store(), log, unseal, options, world.now());
    replica.engine = Arc::new(engine.unwrap());

    let mut web = replica.client_of("web");
    let [deleted, expired, key] = ["deleted", "expired", "signing"]
        .map(|label| web.generate(KeyAlgorithm::Aes256, Attributes::SIGN, label).id);
    web.call(&DeleteKey { key: deleted }).unwrap();
    web.call(&set(expired, StateChange::ScheduleDeletion { after_secs: 86_400 })).unwrap();
    for _ in 0..2 {
        run_maintenance(&replica);
        world.advance(Duration::from_hours(24));
    }
    let reset = AdminReset::authorize(world.store(), &[7; 32], &name("root")).unwrap();
    let reset = reset.into_request(b"a new password", COST, false).unwrap();
    replica.engine.reset_admin(&reset, world.now()).unwrap();

    let mut web = replica.client_of("web");
    let parameters = &"x".repeat(2048);
    let context = AuditContext { parameters, ..AuditContext::default() };
    let request = SignData { key, mechanism: SignMechanism::AesCmac, prehashed: false, data: b"x" };
    let sign = SignInContext { context, request };
    for _ in 0..10 {
        for _ in 0..LIMIT / parameters.len() {
            web.call(&sign).unwrap();
        }
        replica.engine.checkpoint_audit(world.now()).unwrap();
    }

    let list = web.call(&AuditAnchors).unwrap();
    let trust = Trust { key: Some(AuditKey(list.public_key)), anchors: &list.anchors };
    let verify = || verify_with_management(dir.path(), trust, &(0..=0), &mut |_| {});
    let (_, kept) = verify().unwrap();
    let done: Vec<_> = (kept[0].records.iter().map(|kept| kept.record().unwrap().entry))
        .filter(|entry| entry.outcome == Outcome::Done)
        .filter(|entry| ["DeleteKey", ADMIN_RESET].contains(&entry.operation))
        .map(|entry| (entry.operation, entry.user.map(|user| user.name)))
        .collect();
    assert_eq!(done, [("DeleteKey", Some("web")), ("DeleteKey", Some("web")), (ADMIN_RESET, None)]);
    assert_eq!(kept[0].gaps, []);

    fs::remove_dir_all(dir.path().join("engine-0/management")).unwrap();
    assert!(matches!(verify(), Err(ManagementError::Damaged { .. })));
}
