//! Tests with engines that refuse calls.

use keycore_wire::UserLogout;
use proptest::prelude::*;

use super::*;
use crate::fake_engine::GeneratedEngine;
use crate::pool::PoolEngine;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_call_succeeds_if_one_engine_would_serve_it(
        generated in GeneratedEngine::cluster(),
        max_in_flight in 1..40_u16,
        calls in 1..30_usize,
    ) {
        run(sign_with(&generated, max_in_flight, calls));
    }
}

async fn sign_with(generated: &[GeneratedEngine], max_in_flight: u16, calls: usize) {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new();
    let mut engines = Vec::new();
    let mut listed = Vec::new();
    for (index, &generated) in generated.iter().enumerate() {
        let engine = FakeEngine::start(dir.path(), &format!("{index}.sock"), &cluster);
        engine.behaviour.max_in_flight.set(max_in_flight);
        engine.script(move |request| generated.reply(request));
        listed.push(PoolEngine { endpoint: engine.endpoint.clone(), distance: generated.distance });
        engines.push(engine);
    }
    let pool = Pool::start(options(&engines, |_| {}));
    pool.set_engines(&listed);
    // Without a nearer timer, the paused clock would skip the time for a reply.
    spawn_local(wait_until("the test ends", || false));
    // The first calls meet engines that are still logging in, and later ones know their costs.
    for _ in 0..3 {
        let (_, errors) = sign_many(&pool, calls).await;
        assert!(errors.is_empty(), "{errors:?}");
    }
}

#[test]
fn an_engine_with_a_full_disk_is_avoided_and_used_again_after_the_repair() {
    run(async {
        let setup = Setup::new(2).await;
        setup.engines[0].refuse_signatures(RefusalCode::AuditUnavailable);
        for _ in 0..50 {
            sign(&setup.pool, b"message", Duration::from_secs(1)).await.unwrap();
        }
        let count = || setup.engines[0].behaviour.count("TlsSign");
        assert_eq!(count(), 1, "the first refusal is enough");

        setup.engines[0].script(|_| Action::Reply);
        sleep(Duration::from_secs(6)).await;
        assert!(sign_many(&setup.pool, 50).await.1.is_empty());
        assert!(count() > 1);
    });
}

#[test]
fn a_change_that_may_have_been_made_is_not_reported_as_having_no_effect() {
    for is_reply_lost in [true, false] {
        run(async {
            let setup = Setup::new(2).await;
            let is_first = Rc::new(std::cell::Cell::new(true));
            for engine in &setup.engines {
                let is_first = Rc::clone(&is_first);
                engine.script(move |request| match request {
                    Request::UserLogout(_) if !is_first.replace(false) => {
                        Action::Refuse(RefusalCode::ReadOnly)
                    }
                    Request::UserLogout(_) if is_reply_lost => Action::Bytes(vec![0xff; 8]),
                    Request::UserLogout(_) => Action::Refuse(RefusalCode::StoreUnavailable),
                    _ => Action::Reply,
                });
            }
            let logout = UserLogout { name: "web".parse().unwrap() };
            let deadline = Instant::now() + Duration::from_secs(5);
            match setup.pool.call(&logout, deadline).await.unwrap_err() {
                Error::OutcomeUnknown { .. } if is_reply_lost => {}
                Error::Refused(refusal) if refusal.code == RefusalCode::StoreUnavailable => {}
                error => panic!("{error:?}"),
            }
        });
    }
}
