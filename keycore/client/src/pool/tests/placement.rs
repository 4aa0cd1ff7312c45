//! Engines in other zones and on other machines, and those that come or go while the pool works.

use keycore_wire::frame::{self, MAX_FRAME};
use keycore_wire::{ClusterState, HelloReply, Limits, Reply, UserDelete, VERSION};
use rustls::{ClientConfig, RootCertStore};

use super::*;
use crate::endpoint::{ClientTls, Endpoint, TcpEndpoint};
use crate::members::Distance;
use crate::operation::Traits;
use crate::pool::PoolEngine;
use crate::pool::dispatch::Dispatch;

impl Setup {
    /// Makes these engines the pool's, the far ones marked.
    fn place(&self, engines: &[(usize, bool)]) {
        let placed = |&(at, is_far): &(usize, bool)| PoolEngine {
            endpoint: self.engines[at].endpoint.clone(),
            distance: if is_far { Distance::OtherZone } else { Distance::Near },
        };
        self.pool.set_engines(&engines.iter().map(placed).collect::<Vec<_>>());
    }

    fn signatures(&self) -> Vec<usize> {
        self.engines.iter().map(|engine| engine.behaviour.count("TlsSign")).collect()
    }

    /// Signs one after the other, and returns how many requests each engine got for that.
    async fn sign_in_turn(&self, count: usize) -> Vec<usize> {
        let before = self.signatures();
        for _ in 0..count {
            sign(&self.pool, b"message", Duration::from_secs(5)).await.unwrap();
        }
        self.signatures().iter().zip(before).map(|(after, before)| after - before).collect()
    }
}

fn refuse(engine: &FakeEngine, code: RefusalCode) {
    engine.script(move |request| match request {
        Request::Hello(_) => Action::Normally,
        _ => Action::Refuse(code),
    });
}

#[test]
fn far_engines_are_asked_when_near_ones_are_full_dead_or_cut_off() {
    run(async {
        let mut setup = Setup::with(3, |options| options.hedging = None).await;
        setup.place(&[(0, false), (1, false), (2, true)]);
        assert_eq!(setup.sign_in_turn(40).await, [20, 20, 0]);

        assert!(sign_many(&setup.pool, 200).await.1.is_empty());
        assert!(setup.signatures()[2] > 40, "they had many requests: {:?}", setup.signatures());

        refuse(&setup.engines[0], RefusalCode::CutOff);
        let asked = setup.sign_in_turn(40).await;
        assert!(asked[0] <= 1 && asked[1] >= 39 && asked[2] <= 1, "{asked:?}");
        setup.engines[1].kill();
        assert_eq!(setup.sign_in_turn(40).await, [0, 0, 40]);

        setup.engines[0].script(|_| Action::Normally);
        until("a near one is back", || setup.state(0).is_usable()).await;
        assert_eq!(setup.sign_in_turn(40).await, [40, 0, 0]);
    });
}

#[test]
fn a_machine_that_can_change_nothing_goes_on_signing() {
    run(async {
        let setup = Setup::with(2, |options| options.hedging = None).await;
        setup.place(&[(0, false), (1, true)]);
        setup.engines[0].script(|request| match request {
            Request::UserDelete(_) => Action::Refuse(RefusalCode::StoreUnavailable),
            _ => Action::Normally,
        });
        let delete = UserDelete { name: "bob".parse().unwrap() };
        let delete =
            async || setup.pool.call(&delete, Instant::now() + Duration::from_secs(1)).await;
        // It may have been made: the store can fail after a change as well as before.
        assert!(matches!(delete().await, Err(Error::Refused(_))));
        delete().await.unwrap();
        assert_eq!(setup.sign_in_turn(10).await, [10, 0]);
        sleep(Duration::from_secs(6)).await;
        assert!(delete().await.is_err(), "it is tried again after a while");
    });
}

#[test]
fn an_engine_that_can_t_read_its_store_is_left_alone_for_a_while() {
    run(async {
        let setup = Setup::with(2, |options| options.hedging = None).await;
        setup.engines[0].script(|request| match request {
            Request::TlsSign(_) => Action::Refuse(RefusalCode::StoreUnavailable),
            _ => Action::Normally,
        });
        assert_eq!(setup.sign_in_turn(40).await, [1, 40]);
        assert!(setup.state(0).is_usable(), "it is asked if there is no other");
        sleep(Duration::from_secs(6)).await;
        setup.engines[0].script(|_| Action::Normally);
        assert_eq!(setup.sign_in_turn(40).await, [20, 20]);
    });
}

#[test]
fn the_way_to_another_zone_is_not_late() {
    run(async {
        let setup = Setup::new(2).await;
        setup.place(&[(0, false), (1, true)]);
        for _ in 0..10 {
            assert!(sign_many(&setup.pool, 64).await.1.is_empty());
        }
        assert_eq!(setup.pool.counters().hedge_delay, Hedging::default().floor);
        setup.engines[1].script(|request| match request {
            Request::TlsSign(_) => Action::After(Duration::from_millis(10)),
            _ => Action::Normally,
        });
        refuse(&setup.engines[0], RefusalCode::Sealed);
        setup.sign_in_turn(200).await;
        setup.engines[0].script(|_| Action::Normally);
        until("both are usable", || setup.usable() == 2).await;
        // Among so many answers of the near one, those of the far one would all count as late.
        setup.sign_in_turn(6_000).await;
        assert_eq!(setup.pool.counters().hedge_delay, Hedging::default().floor);
        let before = setup.pool.counters().hedges;
        let asked = setup.signatures()[1];
        assert!(sign_many(&setup.pool, 64).await.1.is_empty());
        assert!(setup.signatures()[1] > asked, "the near one was full");
        assert_eq!(setup.pool.counters().hedges, before);
    });
}

#[test]
fn engines_come_and_go_without_a_lost_call() {
    run(async {
        let setup = Setup::new(3).await;
        let connects = || setup.pool.status()[0].counters.connects;
        setup.place(&[(0, false), (1, false)]);
        until("the third one has no connection", || {
            setup.engines[2].behaviour.connections.get() == 0
        })
        .await;
        assert_eq!((setup.pool.status().len(), connects()), (2, 1));

        // A change in flight at an engine that leaves is answered, and not given up.
        setup.engines[1].script(|request| match request {
            Request::DeleteKey(_) => Action::After(Duration::from_millis(50)),
            _ => Action::Normally,
        });
        refuse(&setup.engines[0], RefusalCode::Sealed);
        sign(&setup.pool, b"message", Duration::from_secs(1)).await.unwrap();
        let pool = setup.pool.clone();
        let change = spawn_local(async move {
            pool.call(&DeleteKey { key: KeyId([1; 16]) }, Instant::now() + Duration::from_secs(1))
                .await
        });
        until("it is in flight", || setup.engines[1].behaviour.count("DeleteKey") == 1).await;
        setup.engines[0].script(|_| Action::Normally);
        setup.place(&[(0, false), (2, false)]);
        change.await.unwrap().unwrap();
        until("the second one has no connection", || {
            setup.engines[1].behaviour.connections.get() == 0
        })
        .await;
        until("the others are ready", || setup.usable() == 2).await;
        assert_eq!(setup.sign_in_turn(10).await, [5, 0, 5]);
        let (_, engine) = setup
            .pool
            .call_attributed(&Random { length: 1 }, Instant::now() + Duration::from_secs(1))
            .await
            .unwrap();
        let name = setup.pool.engine_name(engine).unwrap();
        assert!(name.ends_with("0.sock") || name.ends_with("2.sock"), "{name}");
        setup.place(&[(1, false)]);
        until("it is back", || setup.usable() == 1).await;
        assert_eq!(setup.sign_in_turn(10).await, [0, 10, 0]);
    });
}

/// Four engines at TCP ports of two machines, without sockets.
fn two_machines(now: Instant) -> Dispatch {
    let config = ClientConfig::builder()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let tls = ClientTls(Arc::new(config));
    let endpoint = |(host, port): (&str, u16)| {
        let host = rustls::pki_types::ServerName::try_from(host).unwrap().to_owned();
        Endpoint::Tcp(TcpEndpoint {
            host,
            port,
            name: None,
            tls: tls.clone(),
            is_beside_local: false,
        })
    };
    let addresses =
        [("one.example", 1), ("one.example", 2), ("two.example", 1), ("two.example", 2)];
    let mut dispatch = Dispatch::new(PoolOptions::new(addresses.map(endpoint).to_vec()), now);
    let mut hello = Vec::new();
    frame::append::<()>(&mut hello, 0, |out| {
        let limits = Limits { max_frame: MAX_FRAME as u32, max_in_flight: 256 };
        let (cluster, state) = (None, ClusterState::Active);
        let reply = HelloReply { version: VERSION, cluster, state, replica: 0, limits };
        Reply::encode(&Ok(Reply::Hello(reply)), out);
        Ok(())
    })
    .unwrap();
    for at in 0..addresses.len() {
        dispatch.opened(at, now);
        dispatch.session(at).unwrap().space()[..hello.len()].copy_from_slice(&hello);
        dispatch.received(at, hello.len(), now);
    }
    dispatch
}

#[test]
fn a_late_call_goes_to_another_machine_and_not_to_a_neighbour() {
    let start = Instant::now();
    let mut dispatch = two_machines(start);
    let traits = const { Traits::of::<TlsSign<'_>>() };
    let keys: Vec<_> = (0..64)
        .map(|_| dispatch.begin(traits, Vec::new(), start + Duration::from_secs(5), start))
        .collect();
    dispatch.tick(start + Duration::from_millis(21));
    assert_eq!(dispatch.counters().hedges, 64);
    for key in keys {
        let asked: Vec<_> =
            dispatch.call(key).unwrap().attempts().map(|attempt| attempt.engine / 2).collect();
        assert!(asked == [0, 1] || asked == [1, 0], "{asked:?}");
    }
}

#[test]
fn machines_are_asked_for_every_ten_seconds_uncounted_and_an_older_engine_once() {
    run(async {
        let setup = Setup::new(2).await;
        setup.engines[1].script(|request| match request {
            Request::ListMachines(_) => Action::Refuse(RefusalCode::UnknownOperation),
            _ => Action::Normally,
        });
        let (began, mut told) = (Instant::now(), Vec::new());
        until("three lists", || {
            told.extend(setup.pool.machine_lists());
            told.len() == 3
        })
        .await;
        assert_eq!(began.elapsed().as_secs(), 20);
        assert!(told.iter().all(|(from, _)| *from == setup.engines[0].endpoint));
        assert_eq!(setup.engines[1].behaviour.count("ListMachines"), 1);
        assert_eq!((setup.usable(), setup.pool.counters().calls), (2, 0));
        assert_eq!(setup.pool.status()[0].counters.answers, 0);
    });
}
