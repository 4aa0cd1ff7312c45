//! Tests of engine distances, and of adding and removing engines.

use keycore_wire::frame::{self, MAX_FRAME};
use keycore_wire::{ClusterState, HelloReply, Limits, Reply, UserDelete, VERSION_WITH_POSITIONS};
use rustls::{ClientConfig, RootCertStore};

use super::*;
use crate::endpoint::{ClientTls, Endpoint, TcpEndpoint};
use crate::members::Distance;
use crate::operation::OperationInfo;
use crate::pool::PoolEngine;
use crate::pool::dispatch::Dispatch;

impl Setup {
    /// Sets the pool's engines, given as `(index, is_far)`.
    fn set_engines(&self, engines: &[(usize, bool)]) {
        let to_pool_engine = |&(index, is_far): &(usize, bool)| PoolEngine {
            endpoint: self.engines[index].endpoint.clone(),
            distance: if is_far { Distance::OtherZone } else { Distance::Near },
        };
        self.pool.set_engines(&engines.iter().map(to_pool_engine).collect::<Vec<_>>());
    }

    fn signatures(&self) -> Vec<usize> {
        self.engines.iter().map(|engine| engine.behaviour.count("TlsSign")).collect()
    }

    /// Signs sequentially, and returns how many of the requests each engine received.
    async fn sign_sequentially(&self, count: usize) -> Vec<usize> {
        let before = self.signatures();
        for _ in 0..count {
            sign(&self.pool, b"message", Duration::from_secs(5)).await.unwrap();
        }
        self.signatures().iter().zip(before).map(|(after, before)| after - before).collect()
    }
}

fn refuse(engine: &FakeEngine, code: RefusalCode) {
    engine.script(move |request| match request {
        Request::Hello(_) => Action::Reply,
        _ => Action::Refuse(code),
    });
}

#[test]
fn far_engines_are_used_when_near_ones_are_busy_down_or_cut_off() {
    run(async {
        let mut setup = Setup::with(3, |options| options.hedging = None).await;
        setup.set_engines(&[(0, false), (1, false), (2, true)]);
        assert_eq!(setup.sign_sequentially(40).await, [20, 20, 0]);

        assert!(sign_many(&setup.pool, 200).await.1.is_empty());
        assert!(setup.signatures()[2] > 40, "the near engines were busy: {:?}", setup.signatures());

        refuse(&setup.engines[0], RefusalCode::CutOff);
        let request_count = setup.sign_sequentially(40).await;
        assert!(
            request_count[0] <= 1 && request_count[1] >= 39 && request_count[2] <= 1,
            "{request_count:?}"
        );
        setup.engines[1].kill();
        assert_eq!(setup.sign_sequentially(40).await, [0, 0, 40]);

        setup.engines[0].script(|_| Action::Reply);
        wait_until("a near engine has recovered", || setup.state(0).is_usable()).await;
        assert_eq!(setup.sign_sequentially(40).await, [40, 0, 0]);
    });
}

#[test]
fn engine_that_cannot_write_keeps_signing() {
    run(async {
        let setup = Setup::with(2, |options| options.hedging = None).await;
        setup.set_engines(&[(0, false), (1, true)]);
        setup.engines[0].script(|request| match request {
            Request::UserDelete(_) => Action::Refuse(RefusalCode::StoreUnavailable),
            _ => Action::Reply,
        });
        let delete = UserDelete { name: "bob".parse().unwrap() };
        let delete =
            async || setup.pool.call(&delete, Instant::now() + Duration::from_secs(1)).await;
        // The change is not retried, because the store may have failed after applying it.
        assert!(matches!(delete().await, Err(Error::Refused(_))));
        delete().await.unwrap();
        assert_eq!(setup.sign_sequentially(10).await, [10, 0]);
        sleep(Duration::from_secs(6)).await;
        assert!(delete().await.is_err(), "it is tried again after a while");
    });
}

#[test]
fn engine_that_cannot_read_its_store_is_avoided_temporarily() {
    run(async {
        let setup = Setup::with(2, |options| options.hedging = None).await;
        setup.engines[0].refuse_signatures(RefusalCode::StoreUnavailable);
        assert_eq!(setup.sign_sequentially(40).await, [1, 40]);
        assert!(setup.state(0).is_usable(), "it remains a fallback");
        sleep(Duration::from_secs(6)).await;
        setup.engines[0].script(|_| Action::Reply);
        assert_eq!(setup.sign_sequentially(40).await, [20, 20]);
    });
}

#[test]
fn cross_zone_latency_does_not_trigger_hedges() {
    run(async {
        let setup = Setup::new(2).await;
        setup.set_engines(&[(0, false), (1, true)]);
        for _ in 0..10 {
            assert!(sign_many(&setup.pool, 64).await.1.is_empty());
        }
        assert_eq!(setup.pool.counters().hedge_delay, Hedging::default().floor);
        setup.engines[1].script(|request| match request {
            Request::TlsSign(_) => Action::Delay(Duration::from_millis(10)),
            _ => Action::Reply,
        });
        refuse(&setup.engines[0], RefusalCode::Sealed);
        setup.sign_sequentially(200).await;
        setup.engines[0].script(|_| Action::Reply);
        wait_until("both are usable", || setup.usable() == 2).await;
        // In pool-wide statistics dominated by the near engine, every reply of the far one would
        // look late.
        setup.sign_sequentially(6_000).await;
        assert_eq!(setup.pool.counters().hedge_delay, Hedging::default().floor);
        let before = setup.pool.counters().hedges;
        let request_count = setup.signatures()[1];
        assert!(sign_many(&setup.pool, 64).await.1.is_empty());
        assert!(setup.signatures()[1] > request_count, "the near engine was busy");
        assert_eq!(setup.pool.counters().hedges, before);
    });
}

#[test]
fn adding_and_removing_engines_loses_no_call() {
    run(async {
        let setup = Setup::new(3).await;
        let connects = || setup.pool.status()[0].counters.connects;
        setup.set_engines(&[(0, false), (1, false)]);
        wait_until("the third one has no connection", || {
            setup.engines[2].behaviour.connections.get() == 0
        })
        .await;
        assert_eq!((setup.pool.status().len(), connects()), (2, 1));

        // A change in flight at a removed engine still completes.
        setup.engines[1].script(|request| match request {
            Request::DeleteKey(_) => Action::Delay(Duration::from_millis(50)),
            _ => Action::Reply,
        });
        refuse(&setup.engines[0], RefusalCode::Sealed);
        sign(&setup.pool, b"message", Duration::from_secs(1)).await.unwrap();
        let pool = setup.pool.clone();
        let change = spawn_local(async move {
            pool.call(&DeleteKey { key: KeyId([1; 16]) }, Instant::now() + Duration::from_secs(1))
                .await
        });
        wait_until("it is in flight", || setup.engines[1].behaviour.count("DeleteKey") == 1).await;
        setup.engines[0].script(|_| Action::Reply);
        setup.set_engines(&[(0, false), (2, false)]);
        change.await.unwrap().unwrap();
        wait_until("the second one has no connection", || {
            setup.engines[1].behaviour.connections.get() == 0
        })
        .await;
        wait_until("the others are ready", || setup.usable() == 2).await;
        assert_eq!(setup.sign_sequentially(10).await, [5, 0, 5]);
        let (_, engine) = setup
            .pool
            .call_attributed(&Random { length: 1 }, Instant::now() + Duration::from_secs(1))
            .await
            .unwrap();
        let name = setup.pool.engine_name(engine).unwrap();
        assert!(name.ends_with("0.sock") || name.ends_with("2.sock"), "{name}");
        setup.set_engines(&[(1, false)]);
        wait_until("the engine is connected again", || setup.usable() == 1).await;
        assert_eq!(setup.sign_sequentially(10).await, [0, 10, 0]);
    });
}

/// Four engines at TCP ports of two machines, without sockets.
fn two_machines(now: Instant) -> Dispatch {
    let config =
        ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
    let tls = ClientTls::new(config);
    let endpoint = |(host, port): (&str, u16)| {
        let host = host.parse().unwrap();
        Endpoint::Tcp(TcpEndpoint {
            host,
            port,
            name: None,
            tls: tls.clone(),
            has_local_engines: false,
        })
    };
    let addresses =
        [("one.example", 1), ("one.example", 2), ("two.example", 1), ("two.example", 2)];
    let mut dispatch = Dispatch::new(PoolOptions::new(addresses.map(endpoint).to_vec()), now);
    let mut hello = Vec::new();
    frame::append::<()>(&mut hello, 0, |out| {
        let limits = Limits { max_frame: MAX_FRAME as u32, max_in_flight: 256 };
        let cluster = None;
        let state = ClusterState::Active;
        let reply =
            HelloReply { version: VERSION_WITH_POSITIONS, cluster, state, replica: 0, limits };
        Reply::encode(&Ok(Reply::Hello(reply)), out);
        Ok(())
    })
    .unwrap();
    for index in 0..addresses.len() {
        dispatch.on_connected(index, now);
        dispatch.session(index).unwrap().read_buffer()[..hello.len()].copy_from_slice(&hello);
        dispatch.on_bytes_received(index, hello.len(), now);
    }
    dispatch
}

#[test]
fn hedge_goes_to_another_host() {
    let start = Instant::now();
    let mut dispatch = two_machines(start);
    let info = const { OperationInfo::of::<TlsSign<'_>>() };
    let keys: Vec<_> = (0..64)
        .map(|_| dispatch.begin(info, Vec::new(), start + Duration::from_secs(5), start))
        .collect();
    dispatch.tick(start + Duration::from_millis(21));
    // The engines are pinged now, and none answers.
    dispatch.tick(start + Duration::from_millis(40));
    assert_eq!(dispatch.counters().hedges, 0, "no engine is faster than the others");
    dispatch.tick(start + Duration::from_millis(2500));
    assert_eq!(dispatch.counters().hedges, 64);
    for key in keys {
        let hosts: Vec<_> =
            dispatch.call(key).unwrap().attempts().map(|attempt| attempt.engine / 2).collect();
        assert!(hosts == [0, 1] || hosts == [1, 0], "{hosts:?}");
    }
}

#[test]
fn machines_are_polled_every_ten_seconds() {
    run(async {
        let setup = Setup::new(2).await;
        setup.engines[1].script(|request| match request {
            Request::ListMachines(_) => Action::Refuse(RefusalCode::PermissionDenied),
            _ => Action::Reply,
        });
        let started_at = Instant::now();
        let mut lists = Vec::new();
        wait_until("three lists", || {
            lists.extend(setup.pool.machine_lists());
            lists.len() == 3
        })
        .await;
        assert_eq!(started_at.elapsed().as_secs(), 20);
        assert!(lists.iter().all(|(from, _)| *from == setup.engines[0].endpoint));
        assert_eq!((setup.usable(), setup.pool.counters().calls), (2, 0));
        assert_eq!(setup.pool.status()[0].counters.answers, 0);
    });
}

fn set_contact(engine: &FakeEngine, is_in_contact: bool) {
    engine.script(move |request| match request {
        Request::StoreHealth(_) => Action::contact(is_in_contact),
        _ => Action::Reply,
    });
}

#[test]
fn reads_follow_contact_while_signatures_stay_near() {
    run(async {
        let mut setup = Setup::with(3, |options| options.hedging = None).await;
        setup.set_engines(&[(0, false), (1, true), (2, true)]);
        let reader = async |setup: &Setup| {
            let counts = || setup.engines.iter().map(|engine| engine.behaviour.count("FindKey"));
            let before: Vec<_> = counts().collect();
            let find = FindKey { key: KeySelector::Id(KeyId([0; 16])) };
            let reply = setup.pool.call(&find, Instant::now() + Duration::from_secs(5)).await;
            assert!(matches!(reply, Err(Error::Refused(_))), "{reply:?}");
            counts().zip(before).position(|(after, before)| after > before).unwrap()
        };
        for (contact, pause, expected) in [
            ([true, true, true], 0, 0),
            ([false, false, true], 101, 2),
            ([false, false, false], 101, 0),
            ([false, true, false], 2100, 1),
            ([true, true, true], 2100, 0),
        ] {
            setup
                .engines
                .iter()
                .zip(contact)
                .for_each(|(engine, is_in)| set_contact(engine, is_in));
            sleep(Duration::from_millis(pause)).await;
            assert_eq!(reader(&setup).await, expected, "{contact:?}");
            assert_eq!(setup.sign_sequentially(4).await, [4, 0, 0]);
        }

        // The question fails over like the read.
        set_contact(&setup.engines[1], false);
        setup.engines[0].script(|_| Action::Bytes(vec![0xff; 8]));
        sleep(Duration::from_millis(101)).await;
        assert_eq!(reader(&setup).await, 2);
        setup.engines[0].kill();
    });
}
