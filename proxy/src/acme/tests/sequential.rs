//! Orders that share the one TXT value of `dns-sequential`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{self, timeout};

use super::dns::{hook, hook_log};
use super::fixture::{DAY, Fixture, TEST_TIMEOUT, on_path};
use super::mock_ca::{CaRequest, CaResponse, GoodCa};
use crate::acme::attempt_timer::AttemptTimer;
use crate::acme::dns::SequentialLock;
use crate::acme::error::AcmeError;
use crate::acme::failed_names::FailedNames;
use crate::acme::order::{OrderFlow, VALIDATION_TIMEOUT};
use crate::acme::site::ATTEMPT_TIMEOUT;
use crate::config::ChallengeKind;

#[tokio::test]
async fn the_orders_of_two_sites_do_not_overlap() {
    let directory = tempfile::tempdir().unwrap();
    let program = hook(directory.path(), "");
    let mut first = fixture(&program, |_, _| None).await;
    let mut second = fixture(&program, |_, _| None).await;
    second.client.dns_sequential_lock = Arc::clone(&first.client.dns_sequential_lock);
    let (first, second) = tokio::join!(order(&mut first), order(&mut second));
    first.and(second).unwrap();
    let one_order =
        ["present a.example.", "cleanup a.example.", "present b.example.", "cleanup b.example."];
    assert_eq!(hook_log(directory.path()), one_order.repeat(2));
}

#[tokio::test]
async fn a_post_quantum_order_waits_without_using_up_its_timeout() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = fixture(&hook(directory.path(), ""), |_, _| None).await;
    let lock = &fixture.client.dns_sequential_lock;
    let guard = lock.lock().await;
    let references = Arc::strong_count(lock);
    let other_order = async {
        until(|| Arc::strong_count(lock) > references).await;
        advance(ATTEMPT_TIMEOUT * 10).await;
        drop(guard);
    };
    tokio::join!(authorize_per_record(&fixture), other_order).0.unwrap();
    assert_eq!(hook_log(directory.path()).len(), 4);
}

#[tokio::test]
async fn an_order_without_a_dns_challenge_does_not_wait() {
    let directory = tempfile::tempdir().unwrap();
    let mut fixture = fixture(&hook(directory.path(), ""), |_, _| None).await;
    fixture.client.settings.challenge = Some(ChallengeKind::Http01);
    let _guard = Arc::clone(&fixture.client.dns_sequential_lock).lock_owned().await;
    timeout(TEST_TIMEOUT, order(&mut fixture)).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_cancelled_order_holds_the_lock_until_its_record_is_removed() {
    let script = r#"[ $1 = present ] || until [ -e "$0.end" ]; do sleep 0.05; done
        touch "$0.$1""#;
    for is_cleaning_up in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let program = hook(directory.path(), script);
        let mut fixture = if is_cleaning_up {
            fixture(&program, |_, _| None).await
        } else {
            fixture(&program, never_validating()).await
        };
        let lock = Arc::clone(&fixture.client.dns_sequential_lock);
        let has_finished = |verb: &str| program.with_extension(verb).exists();
        let has_begun_cleanup = || has_finished("present") && hook_log(directory.path()).len() == 2;
        let is_time = || if is_cleaning_up { has_begun_cleanup() } else { has_finished("present") };
        tokio::select! {
            outcome = order(&mut fixture) => panic!("{outcome:?}"),
            () = until(is_time) => {}
        }
        until(has_begun_cleanup).await;
        assert!(lock.try_lock().is_err());
        std::fs::write(program.with_extension("end"), "").unwrap();
        drop(timeout(TEST_TIMEOUT, lock.lock()).await.unwrap());
        assert!(has_finished("cleanup"));
    }
}

#[tokio::test]
async fn a_post_quantum_order_gives_up_the_lock_if_a_validation_hangs() {
    let directory = tempfile::tempdir().unwrap();
    let (validating, mut is_validating) = tokio::sync::watch::channel(false);
    let never_validating = never_validating();
    let respond = move |good_ca: &GoodCa, request: &CaRequest| {
        validating.send_modify(|it| *it |= request.path == "/challenge");
        never_validating(good_ca, request)
    };
    let fixture = fixture(&hook(directory.path(), ""), respond).await.with_request_timeout(DAY);
    let time_passes = async {
        is_validating.wait_for(|it| *it).await.unwrap();
        advance(VALIDATION_TIMEOUT).await;
    };
    let both = async { tokio::join!(authorize_per_record(&fixture), time_passes).0 };
    let outcome = timeout(VALIDATION_TIMEOUT + TEST_TIMEOUT, both).await.unwrap();
    assert!(matches!(outcome, Err(AcmeError::ValidationTimeout { .. })), "{outcome:?}");
    assert_eq!(hook_log(directory.path()), ["present a.example.", "cleanup a.example."]);
    assert!(fixture.client.dns_sequential_lock.try_lock().is_ok());
}

async fn fixture(
    program: &Path,
    respond: impl Fn(&GoodCa, &CaRequest) -> Option<CaResponse> + Send + Sync + 'static,
) -> Fixture {
    let mut fixture = Fixture::new(respond).await;
    let settings = &mut fixture.client.settings;
    settings.challenge = Some(ChallengeKind::Dns01);
    settings.dns_program = Some(program.to_owned());
    settings.dns_resolvers = vec![crate::acme::dns::mock::start(|_, _| Vec::new()).await];
    settings.dns_check = false;
    settings.dns_sequential = true;
    fixture.progress = fixture.client.progress(&fixture.site).await;
    fixture
}

fn never_validating() -> impl Fn(&GoodCa, &CaRequest) -> Option<CaResponse> + Send + Sync {
    on_path("/authorization/0", |_, request| {
        CaResponse::json(&GoodCa::authorization(request, GoodCa::NAMES[0], "pending"))
    })
}

async fn order(fixture: &mut Fixture) -> Result<(), AcmeError> {
    let Fixture { client, site, progress, schedule, .. } = fixture;
    client.order_with_timeout(site, progress, schedule).await
}

/// Authorizes an order with the lock of a post-quantum one. `MemoryKeys` has no ML-DSA.
async fn authorize_per_record(fixture: &Fixture) -> Result<(), AcmeError> {
    let client = &fixture.client;
    let timer = &AttemptTimer::default();
    let flow = OrderFlow {
        account: &client.open_account(false).await?,
        keys: &client.keys,
        challenges: &client.challenges,
        settings: &client.settings,
        names: &fixture.site.names,
        dns_lock: &SequentialLock::PerRecord { lock: &client.dns_sequential_lock, timer },
    };
    let url = flow.begin(None).await?;
    let failed = &mut FailedNames::default();
    timer.timeout(ATTEMPT_TIMEOUT, flow.authorize(&url, failed)).await.map(drop)
}

async fn until(is_done: impl Fn() -> bool) {
    let poll = async {
        while !is_done() {
            time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TEST_TIMEOUT, poll).await.unwrap();
}

/// Advances tokio's clock, and lets the timers that have expired fire.
async fn advance(duration: Duration) {
    time::pause();
    time::advance(duration).await;
    time::resume();
    time::sleep(Duration::from_millis(10)).await;
}
