//! Tests with engines that crash, freeze or recover.

use super::*;

#[test]
fn requests_in_flight_fail_over_when_an_engine_is_killed() {
    run(async {
        let mut setup = Setup::new(2).await;
        setup.engines[0].script(|request| match request {
            Request::TlsSign(_) => Action::Ignore,
            _ => Action::Reply,
        });
        let pool = setup.pool.clone();
        let calls = spawn_local(async move { sign_many(&pool, 64).await });
        wait_until("some are in flight", || setup.engines[0].behaviour.count("TlsSign") >= 10)
            .await;
        let before = Instant::now();
        setup.engines[0].kill();
        let (_, errors) = calls.await.unwrap();
        assert!(errors.is_empty(), "{errors:?}");
        assert!(before.elapsed() < Duration::from_millis(2), "{:?}", before.elapsed());
        assert!(setup.pool.counters().failovers >= 10);
        let status = &setup.pool.status()[0];
        assert!(matches!(status.state, EngineState::Down { .. }), "{status:?}");
        assert_eq!(status.counters.losses, 1);
    });
}

#[test]
fn frozen_engine_is_bypassed_and_reused_after_recovery() {
    run(async {
        let setup = Setup::new(2).await;
        for _ in 0..10 {
            assert!(sign_many(&setup.pool, 64).await.1.is_empty());
        }
        assert_eq!(setup.pool.counters().hedge_delay, Hedging::default().floor);
        setup.engines[0].freeze(true);
        let (slowest, errors) = sign_many(&setup.pool, 40).await;
        assert!(errors.is_empty(), "{errors:?}");
        assert!(slowest < Duration::from_millis(6), "{slowest:?}");
        let hedges = setup.pool.counters().hedges;
        assert!(hedges >= 15, "{hedges}");
        assert_eq!(setup.pool.counters().hedge_wins, hedges);

        sleep(Duration::from_millis(50)).await;
        assert!(
            matches!(setup.state(0), EngineState::Suspect { in_flight: 1.. }),
            "{:?}",
            setup.state(0)
        );
        let requests = setup.pool.status()[0].counters.requests;
        let (slowest, errors) = sign_many(&setup.pool, 40).await;
        assert!(errors.is_empty() && slowest < Duration::from_millis(2), "{slowest:?} {errors:?}");
        assert_eq!(
            setup.pool.status()[0].counters.requests,
            requests,
            "a suspected engine is skipped"
        );

        setup.engines[0].freeze(false);
        wait_until("the engine is used again", || {
            setup.state(0) == EngineState::Connected { in_flight: 0 }
        })
        .await;
        // Its late replies make it look slow until its next probe.
        sleep(Duration::from_millis(100)).await;
        assert!(sign_many(&setup.pool, 40).await.1.is_empty());
        let status = &setup.pool.status()[0];
        assert!(status.counters.requests > requests);
        assert_eq!(
            (status.counters.losses, status.counters.suspicions),
            (0, 1),
            "late replies are ignored"
        );
    });
}

#[test]
fn calls_of_a_suspected_engine_are_reassigned_without_budget() {
    run(async {
        let hedging = Hedging { percent: 0, burst: 2, ..Hedging::default() };
        let setup = Setup::with(2, |options| options.hedging = Some(hedging)).await;
        setup.engines[0].freeze(true);
        let (slowest, errors) = sign_many(&setup.pool, 40).await;
        assert!(errors.is_empty(), "{errors:?}");
        assert!(
            slowest < Duration::from_millis(110),
            "five times the initial hedge delay: {slowest:?}"
        );
        let counters = setup.pool.counters();
        assert_eq!((counters.hedges, counters.failovers), (2, 18));
    });
}

#[test]
fn hedging_stays_within_the_budget() {
    run(async {
        let hedging = Hedging {
            percent: 10,
            burst: 5,
            ceiling: Duration::from_millis(10),
            ..Hedging::default()
        };
        let setup = Setup::with(2, |options| options.hedging = Some(hedging)).await;
        for engine in &setup.engines {
            engine.behaviour.max_in_flight.set(1000);
            engine.script(|request| match request {
                Request::TlsSign(_) => Action::Delay(Duration::from_millis(15)),
                _ => Action::Reply,
            });
        }
        for _ in 0..50 {
            let (_, errors) = sign_many(&setup.pool, 4).await;
            assert!(errors.is_empty(), "{errors:?}");
        }
        let hedges = setup.pool.counters().hedges;
        assert!((20..=25).contains(&hedges), "a burst of 5, plus 10% of 200 calls: {hedges}");
    });
}

/// Makes an engine sign one request at a time, each taking `time`.
pub(super) fn sign_serially(engine: &FakeEngine, time: Duration) {
    let mut busy_until = Instant::now();
    engine.script(move |request| match request {
        Request::TlsSign(_) => {
            busy_until = busy_until.max(Instant::now()) + time;
            Action::Delay(busy_until - Instant::now())
        }
        _ => Action::Reply,
    });
}

#[test]
fn a_long_queue_at_an_engine_that_answers_is_not_hedged() {
    run(async {
        let setup = Setup::new(2).await;
        for engine in &setup.engines {
            sign_serially(engine, Duration::from_millis(5));
        }
        for _ in 0..5 {
            let (slowest, errors) = sign_many(&setup.pool, 100).await;
            assert!(errors.is_empty() && slowest > 2 * Hedging::default().ceiling, "{errors:?}");
        }
        assert_eq!(setup.pool.counters().hedges, 0);
    });
}

/// Starts clients that each ask for 20 signatures in turn, with a deadline of a second.
pub(super) fn start_clients(pool: &Pool, clients: usize) -> tokio::task::JoinSet<()> {
    // Without a nearer timer, the paused clock would skip the time for answering a ping.
    spawn_local(wait_until("the test ends", || false));
    let mut tasks = tokio::task::JoinSet::new();
    for pool in std::iter::repeat_n(pool.clone(), clients) {
        tasks.spawn_local(async move {
            for _ in 0..20 {
                sign(&pool, b"message", Duration::from_secs(1)).await.unwrap();
            }
        });
    }
    tasks
}

#[test]
fn saturated_engines_get_no_duplicates() {
    for (clients, millis) in [(24, 12), (96, 12), (96, 16), (200, 6), (40, 30)] {
        run(async {
            let setup = Setup::new(2).await;
            for engine in &setup.engines {
                sign_serially(engine, Duration::from_millis(millis));
            }
            start_clients(&setup.pool, clients).join_all().await;
            let counters = setup.pool.counters();
            let duplicates = counters.hedges + counters.failovers;
            assert!(duplicates * 100 < counters.calls, "{clients}, {millis} ms: {counters:?}");
        });
    }
}

#[test]
fn a_frozen_engine_loses_no_call_while_the_other_is_busy() {
    run(async {
        let setup = Setup::new(2).await;
        for engine in &setup.engines {
            sign_serially(engine, Duration::from_millis(5));
        }
        let clients = start_clients(&setup.pool, 96);
        sleep(Duration::from_secs(2)).await;
        setup.engines[0].freeze(true);
        clients.join_all().await;
        assert!(setup.pool.counters().hedge_wins > 0);
    });
}

#[test]
fn a_slow_signature_does_not_make_an_engine_suspect() {
    run(async {
        let setup = Setup::with(2, |options| options.hedging = None).await;
        for engine in &setup.engines {
            sign_serially(engine, Duration::from_millis(1500));
        }
        // Without a nearer timer, the paused clock would skip the time for answering a ping.
        spawn_local(wait_until("the test ends", || false));
        for _ in 0..5 {
            assert!(sign_many(&setup.pool, 1).await.1.is_empty());
        }
        let sent: usize =
            setup.engines.iter().map(|engine| engine.behaviour.count("TlsSign")).sum();
        assert_eq!((sent, setup.pool.counters().failovers), (5, 0));
    });
}

#[test]
fn an_engine_that_answers_only_pings_loses_no_call() {
    run(async {
        let no_budget = Hedging { percent: 0, burst: 0, ..Hedging::default() };
        let setup = Setup::with(2, |options| options.hedging = Some(no_budget)).await;
        setup.engines[0].script(|request| match request {
            Request::TlsSign(_) => Action::Ignore,
            _ => Action::Reply,
        });
        spawn_local(wait_until("the test ends", || false));
        for _ in 0..2 {
            sign(&setup.pool, b"message", Duration::from_secs(1)).await.unwrap();
        }
        assert_eq!(setup.pool.status()[0].counters.suspicions, 1);
    });
}

#[test]
fn a_call_that_a_busy_engine_never_answers_is_hedged_before_its_deadline() {
    run(async {
        let setup = Setup::new(2).await;
        let is_first = Rc::new(std::cell::Cell::new(true));
        for engine in &setup.engines {
            let is_first = Rc::clone(&is_first);
            engine.script(move |request| match request {
                Request::TlsSign(_) if is_first.replace(false) => Action::Ignore,
                _ => Action::Reply,
            });
        }
        let pool = setup.pool.clone();
        let stuck = spawn_local(async move { sign(&pool, b"stuck", Duration::from_secs(1)).await });
        while !stuck.is_finished() {
            sleep(Duration::from_millis(1)).await;
            assert!(sign_many(&setup.pool, 32).await.1.is_empty());
        }
        stuck.await.unwrap().unwrap();
        assert_eq!(setup.pool.counters().hedge_wins, 1);
    });
}

#[test]
fn slow_operations_are_never_hedged() {
    run(async {
        let setup = Setup::new(2).await;
        for engine in &setup.engines {
            engine.script(|request| match request {
                Request::DeleteKey(_) => Action::Delay(Duration::from_secs(3)),
                _ => Action::Reply,
            });
        }
        let delete = DeleteKey { key: KeyId([1; 16]) };
        setup.pool.call(&delete, Instant::now() + Duration::from_secs(5)).await.unwrap();
        let sent: usize =
            setup.engines.iter().map(|engine| engine.behaviour.count("DeleteKey")).sum();
        assert_eq!((sent, setup.pool.counters().hedges), (1, 0));
        assert_eq!(setup.usable(), 2, "an engine that works on something slow is not frozen");
    });
}

#[test]
fn non_repeatable_request_is_not_retried() {
    run(async {
        let mut setup = Setup::new(2).await;
        for engine in &setup.engines {
            engine.script(|request| match request {
                Request::DeleteKey(_) => Action::Ignore,
                _ => Action::Reply,
            });
        }
        let pool = setup.pool.clone();
        let call = spawn_local(async move {
            pool.call(&DeleteKey { key: KeyId([1; 16]) }, Instant::now() + Duration::from_secs(5))
                .await
        });
        let count = |setup: &Setup, index: usize| setup.engines[index].behaviour.count("DeleteKey");
        wait_until("it is in flight", || count(&setup, 0) + count(&setup, 1) == 1).await;
        let receiver = usize::from(count(&setup, 1) == 1);
        setup.engines[receiver].kill();
        let result = call.await.unwrap();
        assert!(
            matches!(result, Err(Error::OutcomeUnknown { operation: "DeleteKey" })),
            "{result:?}"
        );
        assert_eq!(count(&setup, 1 - receiver), 0);
    });
}

#[test]
fn calls_fail_fast_with_reasons_when_all_engines_are_down() {
    run(async {
        let mut setup = Setup::new(2).await;
        for engine in &mut setup.engines {
            engine.kill();
        }
        wait_until("both engines are down", || setup.usable() == 0).await;
        let start = Instant::now();
        let error = sign(&setup.pool, b"nobody", Duration::from_secs(5)).await.unwrap_err();
        assert!((495..=520).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
        let Error::NoEngine { engines } = &error else { panic!("{error}") };
        assert_eq!(engines.len(), 2);
        assert!(error.to_string().contains("1.sock: can't connect: "), "{error}");
        assert_eq!(setup.pool.counters().failures, 1);
    });
}

#[test]
fn a_restart_of_the_only_engine_fails_no_call() {
    run(async {
        let mut setup = Setup::new(1).await;
        setup.engines[0].script(|request| match request {
            Request::TlsSign(_) => Action::Ignore,
            _ => Action::Reply,
        });
        let pool = setup.pool.clone();
        let calls = spawn_local(async move { sign_many(&pool, 20).await });
        wait_until("they are in flight", || setup.engines[0].behaviour.count("TlsSign") == 20)
            .await;
        setup.engines[0].kill();
        setup.engines[0].script(|_| Action::Reply);
        sleep(Duration::from_millis(250)).await;
        setup.engines[0].restart();
        let (_, errors) = calls.await.unwrap();
        assert!(errors.is_empty(), "{errors:?}");
    });
}

#[test]
fn an_engine_that_comes_back_is_used_within_200_ms() {
    run(async {
        let mut setup = Setup::new(2).await;
        setup.engines[0].kill();
        sleep(Duration::from_secs(15)).await;
        setup.engines[0].restart();
        let restarted_at = Instant::now();
        wait_until("the engine is used again", || setup.usable() == 2).await;
        assert!(
            restarted_at.elapsed() <= Duration::from_millis(205),
            "{:?}",
            restarted_at.elapsed()
        );
        assert_eq!(setup.cluster.passwords_tried.get(), 1, "the token was reused");
    });
}

#[test]
fn calls_fail_at_their_deadline_when_all_engines_are_frozen() {
    run(async {
        let setup = Setup::new(2).await;
        for engine in &setup.engines {
            engine.freeze(true);
        }
        let start = Instant::now();
        let error = sign(&setup.pool, b"nobody", Duration::from_secs(3)).await.unwrap_err();
        assert!(matches!(error, Error::DeadlineExceeded), "{error}");
        assert!((3_000..=3_005).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
        for engine in &setup.engines {
            engine.freeze(false);
        }
        sign(&setup.pool, b"somebody", Duration::from_secs(1)).await.unwrap();
    });
}

#[test]
fn pings_detect_and_disconnect_an_idle_frozen_engine() {
    run(async {
        let setup = Setup::new(2).await;
        setup.engines[1].freeze(true);
        let start = Instant::now();
        wait_until("the engine is suspected", || {
            matches!(setup.state(1), EngineState::Suspect { .. })
        })
        .await;
        assert!(start.elapsed() < Duration::from_millis(1_500), "{:?}", start.elapsed());
        wait_until("the connection is closed", || setup.pool.status()[1].counters.losses == 1)
            .await;
        assert!((10..12).contains(&start.elapsed().as_secs()), "{:?}", start.elapsed());
        setup.engines[1].freeze(false);
        wait_until("the engine is used again", || setup.usable() == 2).await;
    });
}

#[test]
fn engine_specific_refusals_fail_over() {
    run(async {
        let setup = Setup::new(2).await;
        setup.engines[0].refuse_signatures(RefusalCode::Overloaded);
        let (slowest, errors) = sign_many(&setup.pool, 50).await;
        assert!(errors.is_empty() && slowest < Duration::from_millis(2), "{slowest:?} {errors:?}");
        assert!(setup.pool.status()[0].counters.refusals_retried >= 20);

        setup.engines[1].refuse_signatures(RefusalCode::Overloaded);
        let before: usize =
            setup.engines.iter().map(|engine| engine.behaviour.count("TlsSign")).sum();
        let error = sign(&setup.pool, b"nobody", Duration::from_secs(5)).await.unwrap_err();
        assert!(
            matches!(&error, Error::Refused(refusal) if refusal.code == RefusalCode::Overloaded),
            "{error}"
        );
        let after: usize =
            setup.engines.iter().map(|engine| engine.behaviour.count("TlsSign")).sum();
        assert_eq!(after - before, 8, "retries are limited");
    });
}

#[test]
fn unavailable_engine_gets_no_calls() {
    for code in [RefusalCode::SelfTestFailed, RefusalCode::Sealed] {
        assert_engine_gets_no_calls(code);
    }
}

fn assert_engine_gets_no_calls(code: RefusalCode) {
    run(async move {
        let setup = Setup::new(2).await;
        assert!(sign_many(&setup.pool, 50).await.1.is_empty());
        setup.engines[0].script(move |request| match request {
            Request::Hello(_) => Action::Reply,
            _ => Action::Refuse(code),
        });
        let request_count = || setup.engines[0].behaviour.count("TlsSign");
        let before = request_count();
        // Sequential requests make the refusing engine always look the least busy.
        for _ in 0..50 {
            sign(&setup.pool, b"message", Duration::from_secs(5)).await.unwrap();
        }
        assert_eq!(request_count() - before, 1, "the first refusal is enough");
        assert!(!setup.state(0).is_usable(), "{:?}", setup.state(0));

        setup.engines[0].script(|_| Action::Reply);
        wait_until("the engine is used again after a restart", || setup.state(0).is_usable()).await;
        assert!(sign_many(&setup.pool, 50).await.1.is_empty());
    });
}

#[test]
fn permanent_refusals_are_not_retried() {
    run(async {
        let setup = Setup::new(2).await;
        let find = FindKey { key: KeySelector::Id(KeyId([1; 16])) };
        let error =
            setup.pool.call(&find, Instant::now() + Duration::from_secs(1)).await.unwrap_err();
        assert!(
            matches!(&error, Error::Refused(refusal) if refusal.code == RefusalCode::NotFound),
            "{error}"
        );
        let request_count: usize =
            setup.engines.iter().map(|engine| engine.behaviour.count("FindKey")).sum();
        assert_eq!(request_count, 1);
    });
}

#[test]
fn a_stall_of_this_thread_is_not_blamed_on_the_engines() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    let (done, until_done) = tokio::sync::oneshot::channel::<()>();
    let (started, until_started) = std::sync::mpsc::channel();
    // The engines run on a thread of their own, with a real clock.
    let engines = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        LocalSet::new().block_on(&runtime, async {
            let cluster = Cluster::new();
            let engines: Vec<_> =
                (0..2).map(|n| FakeEngine::start(&path, &format!("{n}.sock"), &cluster)).collect();
            started.send(engines.iter().map(|engine| engine.endpoint.clone()).collect()).unwrap();
            let _ = until_done.await;
        });
    });
    let endpoints = until_started.recv().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let mut options = PoolOptions::new(endpoints);
        options.identity = Some(identity(PASSWORD));
        // Longer than a busy machine may take to write the requests.
        let delay = Duration::from_millis(400);
        options.hedging = Some(Hedging { floor: delay, ceiling: delay, ..Hedging::default() });
        let pool = Pool::start(options);
        assert!(pool.ready(Instant::now() + Duration::from_secs(10)).await);
        wait_until("both are ready", || {
            pool.status().iter().all(|engine| engine.state.is_usable())
        })
        .await;
        for round in 1..=2 {
            let calls = spawn_local({
                let pool = pool.clone();
                async move { sign_many(&pool, 8).await.1.len() }
            });
            while pool.status().iter().map(|engine| engine.counters.requests).sum::<u64>()
                < 8 * round
            {
                tokio::task::yield_now().await;
            }
            tokio::task::yield_now().await;
            std::thread::sleep(delay * 11 / 2);
            assert_eq!(calls.await.unwrap(), 0);
        }
        let suspicions: u64 = pool.status().iter().map(|engine| engine.counters.suspicions).sum();
        assert_eq!((suspicions, pool.counters().hedges), (0, 0));
    });
    let _ = done.send(());
    engines.join().unwrap();
}

#[test]
fn only_the_first_calls_of_an_outage_wait_for_a_restart() {
    run(async {
        let mut setup = Setup::with(1, |it| it.fail_fast_after = Duration::from_secs(3)).await;
        for _ in 0..2 {
            setup.engines[0].kill();
            wait_until("it is down", || setup.usable() == 0).await;
            for seconds in [3, 0] {
                let (slowest, errors) = sign_many(&setup.pool, 2).await;
                assert_eq!((slowest.as_secs(), errors.len()), (seconds, 2));
            }
            setup.engines[0].restart();
            wait_until("it is back", || setup.usable() == 1).await;
        }
    });
}

#[test]
fn silent_connections_are_replaced_before_their_calls_expire() {
    for (engines, seconds) in [(1, 5), (2, 5), (2, 1), (6, 5), (6, 1)] {
        run(async {
            let setup = Setup::new(engines).await;
            spawn_local(wait_until("the test ends", || false));
            assert!(sign_many(&setup.pool, 8).await.1.is_empty());
            setup.engines.iter().for_each(FakeEngine::silence_connections);
            for _ in 0..20 {
                sign(&setup.pool, b"message", Duration::from_secs(seconds)).await.unwrap();
            }
        });
    }
}

#[test]
fn a_pause_of_all_engines_closes_no_connection() {
    run(async {
        let setup = Setup::new(2).await;
        spawn_local(wait_until("the test ends", || false));
        setup.engines.iter().for_each(|engine| engine.freeze(true));
        let pool = setup.pool.clone();
        let calls = spawn_local(async move { sign_many(&pool, 8).await });
        sleep(Duration::from_secs(4)).await;
        setup.engines.iter().for_each(|engine| engine.freeze(false));
        assert!(calls.await.unwrap().1.is_empty());
        sleep(Duration::from_secs(1)).await;
        assert!(setup.pool.status().iter().all(|engine| engine.counters.losses == 0));
    });
}

#[test]
fn a_call_passes_any_number_of_frozen_engines() {
    run(async {
        let setup = Setup::new(6).await;
        spawn_local(wait_until("the test ends", || false));
        setup.engines[..5].iter().for_each(|engine| engine.freeze(true));
        sign(&setup.pool, b"message", Duration::from_secs(5)).await.unwrap();
    });
}
