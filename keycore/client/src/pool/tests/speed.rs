//! Tests of engines that differ in speed.

use tokio::task::JoinSet;

use super::failure::{sign_serially, start_clients};
use super::*;

impl Setup {
    fn delay(&self, index: usize, millis: u64) {
        self.engines[index].script(move |_| match millis {
            0 => Action::Reply,
            _ => Action::Delay(Duration::from_millis(millis)),
        });
    }

    /// Signs at a rate per second, and returns the percentage of the calls that engine 0 received.
    async fn share_of_first(&self, rate: u32, count: usize) -> usize {
        let before = self.engines[0].behaviour.count("TlsSign");
        let mut calls = JoinSet::new();
        for pool in std::iter::repeat_n(self.pool.clone(), count) {
            calls.spawn_local(async move { sign(&pool, b"m", Duration::from_secs(5)).await });
            sleep(Duration::from_secs(1) / rate).await;
        }
        assert!(calls.join_all().await.iter().all(Result::is_ok));
        (self.engines[0].behaviour.count("TlsSign") - before) * 100 / count
    }

    fn reported_as_slow(&self) -> [bool; 2] {
        [0, 1].map(|index| self.pool.slow_latency(&self.engines[index].endpoint).is_some())
    }
}

#[test]
fn a_slow_engine_is_avoided_and_reported_until_it_recovers() {
    for (millis, rate) in [(30, 200), (30, 30), (200, 200), (200, 30)] {
        run(async {
            let setup = Setup::new(2).await;
            // Without a nearer timer, the paused clock would skip the time for a reply.
            spawn_local(wait_until("the test ends", || false));
            assert!((40..60).contains(&setup.share_of_first(rate, 200).await));
            setup.delay(0, millis);
            let share = setup.share_of_first(rate, 600).await;
            assert!(share < 5, "{millis} ms, {rate} per second: {share}%");
            assert_eq!(setup.reported_as_slow(), [true, false]);
            assert!(setup.pool.status()[0].counters.suspicions <= 1, "it is not frozen");
            setup.delay(0, 0);
            setup.share_of_first(rate, 100).await;
            assert!((40..60).contains(&setup.share_of_first(rate, 100).await));
            assert_eq!(setup.reported_as_slow(), [false, false]);
        });
    }
}

#[test]
fn engines_that_become_equally_slow_share_the_load() {
    run(async {
        let setup = Setup::new(2).await;
        spawn_local(wait_until("the test ends", || false));
        setup.share_of_first(200, 200).await;
        setup.delay(0, 200);
        setup.delay(1, 200);
        assert!((40..60).contains(&setup.share_of_first(200, 1000).await));
        assert_eq!(setup.reported_as_slow(), [false, false]);
    });
}

#[test]
fn many_pools_do_not_hedge_into_their_common_overload() {
    run(async {
        let setup = Setup::new(2).await;
        let pools: Vec<_> = (0..32).map(|_| Pool::start(options(&setup.engines, |_| {}))).collect();
        let is_ready = |pool: &Pool| pool.status().iter().all(|it| it.state.is_usable());
        wait_until("all pools are ready", || pools.iter().all(is_ready)).await;
        for engine in &setup.engines {
            sign_serially(engine, Duration::from_millis(14));
        }
        for clients in pools.iter().map(|pool| start_clients(pool, 1)).collect::<Vec<_>>() {
            clients.join_all().await;
        }
        let hedges: u64 = pools.iter().map(|pool| pool.counters().hedges).sum();
        assert!(hedges <= 64, "each pool hedges only until it has measured the engines: {hedges}");
    });
}

#[test]
fn a_pool_with_few_calls_learns_from_its_pings() {
    run(async {
        let setup = Setup::new(2).await;
        spawn_local(wait_until("the test ends", || false));
        for (millis, share) in [(200, 0), (0, 50)] {
            setup.delay(0, millis);
            sleep(Duration::from_secs(3)).await;
            assert_eq!(setup.share_of_first(1, 4).await, share);
        }
    });
}
