//! Tests of session tickets.

use super::ring::{Origin, Ring};
use super::ticketer::Ticketer;
use super::*;
use crate::sites::policy::TlsPolicy;

const SESSION: &[u8] = b"a session's secrets";

fn shared_ring(periods: &[u64], now: u64) -> Ring {
    let mut ring = Ring::default();
    for &period in periods {
        ring.insert(period, &TicketSecret::new([u8::try_from(period).unwrap(); 32]));
    }
    ring.advance(now);
    ring
}

fn ticketer(context: u8) -> Ticketer {
    Ticketer::new(TicketKeys::new().unwrap(), [context; 32])
}

#[test]
fn wiped_keys_never_return() {
    let keys = TicketKeys::new().unwrap();
    let ticketer = keys.ticketer_for([0; 32]);
    let ticket = ticketer.encrypt(b"session").unwrap();
    keys.wipe();
    keys.drop_shared(period_now());
    assert_eq!((ticketer.decrypt(&ticket), ticketer.encrypt(b"session")), (None, None));
}

#[test]
fn ticket_is_valid_on_another_proxy_with_the_same_keys() {
    let ticket = ticketer(1).seal(&shared_ring(&[10, 11], 10), SESSION).unwrap();
    assert_eq!(ticketer(1).open(&shared_ring(&[10, 11], 10), &ticket).as_deref(), Some(SESSION));
    // Another proxy can open it, too, if its clock is behind or if it has just begun the next
    // period.
    assert_eq!(ticketer(1).open(&shared_ring(&[9, 10], 9), &ticket).as_deref(), Some(SESSION));
    assert_eq!(
        ticketer(1).open(&shared_ring(&[10, 11, 12], 11), &ticket).as_deref(),
        Some(SESSION)
    );
    assert_ne!(
        ticketer(1).seal(&shared_ring(&[10], 10), SESSION).unwrap(),
        ticket,
        "each ticket is unique"
    );
}

#[test]
fn ticket_expires_after_the_next_period() {
    let mut ring = shared_ring(&[10], 10);
    let ticket = ticketer(1).seal(&ring, SESSION).unwrap();
    for (now, is_valid) in [(11, true), (12, false)] {
        ring.insert(now, &TicketSecret::new([u8::try_from(now).unwrap(); 32]));
        ring.advance(now);
        assert_eq!(ticketer(1).open(&ring, &ticket).is_some(), is_valid, "in period {now}");
    }
}

#[test]
fn ticket_with_wrong_policy_key_or_content_is_rejected() {
    let ring = shared_ring(&[10], 10);
    let ticket = ticketer(1).seal(&ring, SESSION).unwrap();
    assert_eq!(ticketer(2).open(&ring, &ticket), None, "another policy");
    assert_eq!(ticketer(1).open(&shared_ring(&[11], 11), &ticket), None, "another key");
    for index in 0..ticket.len() {
        let mut changed = ticket.clone();
        changed[index] ^= 1;
        assert_eq!(ticketer(1).open(&ring, &changed), None, "byte {index}");
        assert_eq!(ticketer(1).open(&ring, &ticket[..index]), None, "the first {index} bytes");
    }
}

#[test]
fn old_key_stays_in_use_until_a_new_one_arrives() {
    let mut ring = shared_ring(&[10], 10);
    let ticket = ticketer(1).seal(&ring, SESSION).unwrap();
    ring.advance(13);
    assert!(ticketer(1).open(&ring, &ticket).is_some());
    let later = ticketer(1).seal(&ring, SESSION).unwrap();
    ring.insert(13, &TicketSecret::new([13; 32]));
    ring.advance(13);
    assert_eq!(
        ticketer(1).open(&ring, &later),
        None,
        "the old key is gone as soon as there is a new one"
    );
}

#[test]
fn local_keys_rotate_and_shared_keys_take_precedence() {
    let mut ring = Ring::default();
    ring.generate_local(10).unwrap();
    let local = ticketer(1).seal(&ring, SESSION).unwrap();
    ring.insert(10, &TicketSecret::new([10; 32]));
    ring.advance(10);
    let ticket = ticketer(1).seal(&ring, SESSION).unwrap();
    assert!(
        ticketer(1).open(&shared_ring(&[10], 10), &ticket).is_some(),
        "made with the shared key"
    );
    assert!(ticketer(1).open(&ring, &local).is_some(), "earlier tickets stay valid");
    ring.generate_local(11).unwrap();
    ring.generate_local(12).unwrap();
    assert!(ticketer(1).open(&ring, &local).is_none() && !ring.has(10, Origin::Local));
}

/// A key source whose ticket secrets come from a function.
struct Source(fn(u64, bool) -> Result<Option<TicketSecret>, TicketSecretError>);

impl KeySource for Source {
    fn signing_key(
        &self,
        _: &rustls::pki_types::SubjectPublicKeyInfoDer<'_>,
    ) -> Result<Arc<dyn rustls::sign::SigningKey>, crate::signing::keys::KeyError> {
        Err(crate::signing::keys::KeyError::Mismatch)
    }

    fn ticket_secret(
        &self,
        period: u64,
        create: bool,
    ) -> crate::signing::keys::TicketFuture<'_, Option<TicketSecret>> {
        Box::pin(std::future::ready((self.0)(period, create)))
    }
}

#[tokio::test]
async fn three_periods_are_fetched_but_past_keys_are_not_generated() {
    let keys = TicketKeys::new().unwrap();
    let source =
        Source(|period, create| Ok((create || period == 9).then(|| TicketSecret::new([7; 32]))));
    assert!(keys.fetch(&source, 10).await);
    assert!((9..=11).all(|period| keys.ring().has(period, Origin::Engines)));
    let source = Source(|_, create| Ok(create.then(|| TicketSecret::new([7; 32]))));
    let keys = TicketKeys::new().unwrap();
    assert!(keys.fetch(&source, 10).await);
    assert!(!keys.ring().has(9, Origin::Engines));
}

#[tokio::test]
async fn local_key_is_used_without_shared_keys() {
    for (source, is_complete) in [
        (Source(|_, _| Err(TicketSecretError::Refused("no".to_owned()))), true),
        (Source(|_, _| Err(TicketSecretError::NotOffered)), true),
        (Source(|_, _| Err(TicketSecretError::Unreachable("no".to_owned()))), false),
    ] {
        let keys = TicketKeys::new().unwrap();
        assert_eq!(keys.fetch(&source, period_now()).await, is_complete);
        let ticketer = keys.ticketer_for(TlsPolicy::default().ticket_context());
        let ticket = ticketer.encrypt(SESSION).unwrap();
        assert_eq!(ticketer.decrypt(&ticket).as_deref(), Some(SESSION));
    }
}

/// Returns keys with a secret from the engines, and a ticket that was made with it.
async fn with_shared_ticket() -> (Arc<TicketKeys>, Vec<u8>) {
    let keys = TicketKeys::new().unwrap();
    assert!(keys.fetch(&Source(|_, _| Ok(Some(TicketSecret::new([7; 32])))), period_now()).await);
    let ticket = ticketer(1).seal(&keys.ring(), SESSION).unwrap();
    (keys, ticket)
}

#[tokio::test]
async fn shared_keys_are_dropped_when_the_session_ends() {
    let (keys, ticket) = with_shared_ticket().await;
    let previous = LoginState { ended_sessions: 1, ..LoginState::default() };
    keys.watch_login(&Source(|_, _| Ok(None)), previous, Duration::from_secs(3600)).await;
    assert_eq!(ticketer(1).open(&keys.ring(), &ticket), None);
    assert!(ticketer(1).seal(&keys.ring(), SESSION).is_some(), "a process key takes over");
}

#[tokio::test]
async fn shared_keys_are_fetched_again_after_a_reconnect() {
    let cases = [
        ("the same key", Source(|_, _| Ok(Some(TicketSecret::new([7; 32])))), true),
        ("no answer", Source(|_, _| Err(TicketSecretError::Unreachable(String::new()))), true),
        ("another key", Source(|_, _| Ok(Some(TicketSecret::new([8; 32])))), false),
        ("untrusted", Source(|_, _| Err(TicketSecretError::Refused(String::new()))), false),
        ("logged out", Source(|_, _| Err(TicketSecretError::LoggedOut(String::new()))), false),
    ];
    let mut tasks = tokio::task::JoinSet::new();
    let local = tokio::task::LocalSet::new();
    for (case, source, resumes) in cases {
        let test = async move {
            let (keys, ticket) = with_shared_ticket().await;
            let previous = LoginState { connects: 1, ..LoginState::default() };
            keys.watch_login(&source, previous, Duration::from_secs(3600)).await;
            keys.fetch(&source, period_now()).await;
            assert_eq!(ticketer(1).open(&keys.ring(), &ticket).is_some(), resumes, "{case}");
        };
        tasks.spawn_local_on(test, &local);
    }
    local.run_until(tasks.join_all()).await;
}

#[tokio::test]
async fn a_refused_key_does_not_affect_other_periods() {
    let keys = TicketKeys::new().unwrap();
    let source = Source(|period, _| match period {
        9 => Err(TicketSecretError::Refused("untrusted".to_owned())),
        _ => Ok(Some(TicketSecret::new([7; 32]))),
    });
    assert!(keys.fetch(&source, 10).await);
    assert!(keys.ring().has(11, Origin::Engines));
}
