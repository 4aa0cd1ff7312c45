//! Sessions and their tokens: resumption, expiry, listing and revocation.

use std::time::Duration;

use keycore_audit::Outcome;
use keycore_wire::{
    ActivateCluster, InitializeCluster, Login, Logout, PeerLogin, Ping, Random, Refusal,
    RefusalCode, Resume, Role, Secret, SessionEnd, SessionFilter, SessionHandle, SessionInfo,
    SessionList, SessionPeer, SessionToken, UserChangePassword, UserDelete, UserLogout,
    UserSetPeerUid,
};

use crate::harness::{Client, PASSWORD, World, name, secret};

const HOUR: Duration = Duration::from_hours(1);

fn resume(token: &SessionToken) -> Resume {
    Resume { token: SessionToken(token.0.duplicate()) }
}

fn is_session_valid(client: &mut Client) -> bool {
    match client.call(&Random { length: 1 }) {
        Ok(_) => true,
        Err(refusal) => {
            assert_eq!(refusal.code, RefusalCode::SessionEnded);
            false
        }
    }
}

#[test]
fn a_token_is_valid_on_every_replica() {
    let (world, first) = World::active();
    let second = world.replica(1);
    let grant = first.client().login("web", PASSWORD).unwrap();
    let mut client = second.client();
    let (resumed, inline) = client.call_and_report_inline(&resume(&grant.token));
    let resumed = resumed.unwrap();
    assert!(inline, "resuming must not take a worker");
    assert_eq!(
        (resumed.user, resumed.role, resumed.expires_at),
        (grant.user, grant.role, grant.expires_at)
    );
    assert!(is_session_valid(&mut client));
}

#[test]
fn a_new_token_is_valid_before_the_replica_follows() {
    let world = World::new();
    let first = world.replica(0);
    let second = world.replica(1);
    let mut client = first.client();
    client.call(&InitializeCluster).unwrap();
    client.call(&ActivateCluster { admin: name("root"), password: secret(PASSWORD) }).unwrap();
    let grant = client.login("root", PASSWORD).unwrap();
    let mut second_client = second.client();
    second_client.call(&resume(&grant.token)).unwrap();
    assert!(is_session_valid(&mut second_client));
    // A token that was logged out is not valid.
    client.call(&Logout).unwrap();
    second.follow();
    assert_eq!(second.client().refused(&resume(&grant.token)), RefusalCode::SessionEnded);
}

#[test]
fn resuming_never_makes_a_session_longer() {
    let (world, replica) = World::active();
    let mut client = replica.client();
    let grant = client.login("web", PASSWORD).unwrap();
    world.advance(11 * HOUR);
    let resumed = client.call(&resume(&grant.token)).unwrap();
    assert_eq!((resumed.expires_at, resumed.lifetime_secs), (grant.expires_at, 3600));
    world.advance(HOUR - Duration::from_millis(1));
    assert!(is_session_valid(&mut client));
    world.advance(Duration::from_millis(1));
    assert!(!is_session_valid(&mut client));
    assert_eq!(client.refused(&resume(&resumed.token)), RefusalCode::SessionEnded);
}

#[test]
fn a_modified_token_is_refused() {
    let (_world, replica) = World::active();
    let mut client = replica.client();
    let token = client.login("web", PASSWORD).unwrap().token;
    let bytes = token.0.expose();
    for index in 0..bytes.len() {
        let mut changed = bytes.to_vec();
        changed[index] ^= 1;
        let changed = SessionToken(Secret::new(changed));
        assert_eq!(
            replica.client().refused(&resume(&changed)),
            RefusalCode::SessionEnded,
            "byte {index}"
        );
    }
    for length in [0, 1, bytes.len() - 1] {
        let truncated = SessionToken(Secret::new(bytes[..length].to_vec()));
        assert_eq!(replica.client().refused(&resume(&truncated)), RefusalCode::SessionEnded);
    }
    let long = SessionToken(Secret::new(vec![1; 257]));
    assert_eq!(replica.client().refused(&resume(&long)), RefusalCode::Malformed);
}

#[test]
fn logout_ends_the_session_everywhere() {
    let (world, first) = World::active();
    let second = world.replica(1);
    let mut first_client = first.client();
    let token = first_client.login("web", PASSWORD).unwrap().token;
    let mut second_client = second.client();
    second_client.call(&resume(&token)).unwrap();

    first_client.call(&Logout).unwrap();
    assert_eq!(first_client.refused(&Random { length: 1 }), RefusalCode::NotLoggedIn);
    assert_eq!(first.client().refused(&resume(&token)), RefusalCode::SessionEnded);
    assert!(second.follow());
    assert!(!is_session_valid(&mut second_client));
    assert_eq!(second.client().refused(&resume(&token)), RefusalCode::SessionEnded);
    // A replica that starts later refuses it, too.
    assert_eq!(world.replica(2).client().refused(&resume(&token)), RefusalCode::SessionEnded);
    assert!(is_session_valid(&mut first.client_of("web")));
}

#[test]
fn a_deleted_user_is_logged_out_after_one_poll() {
    let (world, first) = World::active();
    let second = world.replica(1);
    first.client_of("root").create_user("guest", Role::CryptoUser).unwrap();
    second.follow();
    let mut guest = second.client_of("guest");
    first.follow();
    first.client_of("root").call(&UserDelete { name: name("guest") }).unwrap();
    second.follow();
    assert!(!is_session_valid(&mut guest));
    // A new user of the old name inherits nothing.
    first.client_of("root").create_user("guest", Role::CryptoUser).unwrap();
    second.follow();
    assert!(!is_session_valid(&mut guest));
}

#[test]
fn expired_revocations_are_pruned() {
    let (world, replica) = World::active();
    let kind = keycore_store::Kind(3);
    for _ in 0..3 {
        replica.client_of("web").call(&Logout).unwrap();
    }
    assert_eq!(world.store().count(kind, None).unwrap(), 3);
    world.advance(14 * HOUR);
    replica.client_of("web").call(&Logout).unwrap();
    assert_eq!(world.store().count(kind, None).unwrap(), 1);
}

#[test]
fn long_requests_are_not_queued_before_login() {
    let (_world, replica) = World::active();
    let mut client = replica.client();
    let login = |length| Login { user: name("web"), password: Secret::new(vec![b'a'; length]) };
    assert_eq!(client.refused(&login(900)), RefusalCode::BadCredentials);
    let (refused, inline) = client.call_and_report_inline(&login(100_000));
    assert_eq!((refused.unwrap_err().code, inline), (RefusalCode::Malformed, true));
    client.login("web", PASSWORD).unwrap();
}

fn list(client: &mut Client, of: SessionFilter) -> Result<Vec<SessionInfo>, Refusal> {
    client.call(&SessionList { of, after: None, limit: 64 }).map(|page| page.sessions)
}

fn current_session(client: &mut Client) -> SessionInfo {
    let own = list(client, SessionFilter::Own).unwrap();
    own.into_iter().find(|session| session.current).unwrap()
}

#[test]
fn a_session_is_listed_once_and_only_while_connected() {
    let (world, replica) = World::active();
    let begun = replica.now().wall;
    let mut web = replica.client();
    let grant = web.login("web", PASSWORD).unwrap();
    let mut again = replica.client();
    again.call(&resume(&grant.token)).unwrap();
    let _other = replica.client_of("web");
    world.advance(HOUR);
    again.call(&Random { length: 1 }).unwrap();
    let used = replica.now().wall;
    world.advance(HOUR);
    web.call(&Ping).unwrap();

    let mut root = replica.client_of("root");
    let listed = list(&mut root, SessionFilter::User(name("web"))).unwrap();
    assert_eq!(listed.len(), 2);
    assert!(listed.is_sorted_by_key(|session| session.handle));
    let session = listed.iter().find(|session| session.connections == 2).unwrap();
    assert_eq!((&session.user, session.role), (&name("web"), Role::CryptoUser));
    assert_eq!((session.issued_at, session.expires_at), (begun, grant.expires_at));
    assert_eq!(
        (session.last_used_at, session.current),
        (used, false),
        "a ping does not count as use"
    );
    assert_eq!(session.peers, [SessionPeer::Process { uid: 1000, gid: 1000, pid: 4242 }]);

    // A new login on the same connection shows in the list at once.
    assert_eq!(current_session(&mut again).handle, session.handle);
    again.login("web", PASSWORD).unwrap();
    assert_ne!(current_session(&mut again).handle, session.handle);
    let handle = session.handle;
    let web_is_listed = |root: &mut Client| {
        list(root, SessionFilter::All).unwrap().into_iter().find(|session| session.handle == handle)
    };
    assert_eq!(web_is_listed(&mut root).unwrap().connections, 1);
    let Client { replica, connection, .. } = web;
    replica.engine.disconnect(connection, replica.now());
    assert_eq!(web_is_listed(&mut root), None);
    // The session is still valid.
    replica.client().call(&resume(&grant.token)).unwrap();
}

#[test]
fn session_lists_are_paged_and_only_admins_see_other_users() {
    let (_world, replica) = World::active();
    let mut root = replica.client_of("root");
    let mut web = replica.client_of("web");
    let _more: Vec<_> = (0..3).map(|_| replica.client_of("web")).collect();
    let all = list(&mut root, SessionFilter::All).unwrap();
    assert_eq!(all.len(), 5);
    let mut pages = Vec::new();
    let mut after = None;
    for more in [true, true, false] {
        let page = root.call(&SessionList { of: SessionFilter::All, after, limit: 2 }).unwrap();
        assert_eq!(page.more, more);
        after = page.sessions.last().map(|session| session.handle);
        pages.extend(page.sessions);
    }
    assert_eq!(pages, all.clone());

    let own = list(&mut web, SessionFilter::Own).unwrap();
    assert_eq!(own.len(), 4);
    assert!(own.iter().all(|session| session.user == name("web")));
    assert_eq!(list(&mut web, SessionFilter::User(name("web"))).unwrap().len(), 4);
    for of in [SessionFilter::All, SessionFilter::User(name("root"))] {
        assert_eq!(list(&mut web, of).unwrap_err().code, RefusalCode::PermissionDenied);
    }
    let nobody = list(&mut root, SessionFilter::User(name("nobody"))).unwrap_err();
    assert_eq!(nobody.code, RefusalCode::NotFound);
}

#[test]
fn ended_sessions_are_not_listed_even_if_connected() {
    let (world, replica) = World::active();
    let mut root = replica.client_of("root");
    let web_sessions =
        |root: &mut Client| list(root, SessionFilter::User(name("web"))).unwrap().len();
    let mut web = replica.client_of("web");
    let other = replica.client_of("web");
    assert_eq!(web_sessions(&mut root), 2);
    // Users who set their own password keep the session that they do it in, and lose the others.
    let new = UserChangePassword {
        name: None,
        current: Some(secret(PASSWORD)),
        new: secret("another one"),
    };
    web.call(&new).unwrap();
    assert_eq!((web_sessions(&mut root), current_session(&mut web).connections), (1, 1));
    root.call(&UserLogout { name: name("web") }).unwrap();
    assert_eq!(web_sessions(&mut root), 0);
    assert!(!is_session_valid(&mut web));
    drop(other);
    world.advance(13 * HOUR);
    assert_eq!(list(&mut replica.client_of("root"), SessionFilter::All).unwrap().len(), 1);
}

#[test]
fn ending_a_session_applies_everywhere_and_spares_other_sessions() {
    let (world, first) = World::active();
    let second = world.replica(1);
    let mut stolen = first.client();
    let token = stolen.login("web", PASSWORD).unwrap().token;
    let mut second_client = second.client();
    second_client.call(&resume(&token)).unwrap();
    let mut kept = first.client_of("web");
    let session = current_session(&mut stolen).handle;

    first.client_of("root").call(&SessionEnd { session }).unwrap();
    assert!(!is_session_valid(&mut stolen));
    second.follow();
    assert!(!is_session_valid(&mut second_client));
    assert_eq!(second.client().refused(&resume(&token)), RefusalCode::SessionEnded);
    assert!(is_session_valid(&mut kept));
    let expected = format!("session {session}");
    let records = first.audit.map(&first.engine, |entry| {
        (entry.operation == "SessionEnd").then(|| (entry.outcome, entry.detail.to_owned()))
    });
    let records: Vec<_> = records.into_iter().flatten().collect();
    let done = format!("{expected}; of web");
    assert_eq!(records, [(Outcome::Begun, expected), (Outcome::Done, done)]);
    // The session has ended already.
    assert_eq!(first.client_of("root").refused(&SessionEnd { session }), RefusalCode::NotFound);
}

#[test]
fn users_can_end_only_their_own_sessions() {
    let (_world, replica) = World::active();
    let mut root = replica.client_of("root");
    let mut web = replica.client_of("web");
    let mut other = replica.client_of("web");
    let root_session = current_session(&mut root).handle;
    assert_eq!(web.refused(&SessionEnd { session: root_session }), RefusalCode::NotFound);
    assert_eq!(web.refused(&SessionEnd { session: SessionHandle([7; 16]) }), RefusalCode::NotFound);
    assert!(is_session_valid(&mut root));
    web.call(&SessionEnd { session: current_session(&mut other).handle }).unwrap();
    assert!(!is_session_valid(&mut other));
    // A client that ends its own session is logged out.
    let session = current_session(&mut web).handle;
    web.call(&SessionEnd { session }).unwrap();
    assert_eq!(web.refused(&Random { length: 1 }), RefusalCode::NotLoggedIn);
}

#[test]
fn the_session_limit_refuses_logins_instead_of_evicting_sessions() {
    let (world, first) = World::active();
    let set = UserSetPeerUid { name: name("web"), peer_uid: Some(1000) };
    first.client_of("root").call(&set).unwrap();
    let replica = world.replica_with_options(1, |options| options.max_user_sessions = 2);
    let mut proxy = replica.client();
    let mut other = replica.client_of("web");
    let token = proxy.login("web", PASSWORD).unwrap().token;

    let mut thief = replica.client();
    assert_eq!(thief.login("web", PASSWORD).unwrap_err().code, RefusalCode::TooManySessions);
    assert_eq!(thief.refused(&PeerLogin { user: name("web") }), RefusalCode::TooManySessions);
    assert_eq!(thief.refused(&Random { length: 1 }), RefusalCode::NotLoggedIn);
    assert!(is_session_valid(&mut proxy) && is_session_valid(&mut other));
    // A session counts once, however many connections it has. One that is new to this replica
    // counts like a login.
    let mut again = replica.client();
    again.call(&resume(&token)).unwrap();
    let remote_token = first.client().login("web", PASSWORD).unwrap().token;
    assert_eq!(replica.client().refused(&resume(&remote_token)), RefusalCode::TooManySessions);
    // Other users are not affected. A new login on the same connection replaces its session, and
    // ended sessions don't count.
    replica.client_of("root");
    other.login("web", PASSWORD).unwrap();
    other.call(&Logout).unwrap();
    replica.client().call(&resume(&remote_token)).unwrap();
    // A refused login does not count, nor does one whose connection is gone.
    let _third = replica.client_of("web");
    assert_eq!(list(&mut proxy, SessionFilter::Own).unwrap().len(), 2);
}

const IDLE: Duration = Duration::from_mins(30);

/// Returns a replica that ends sessions after half an hour without use.
fn with_idle_timeout(world: &World, number: u16) -> crate::harness::Replica {
    world.replica_with_options(number, |options| options.session_idle = IDLE)
}

#[test]
fn idle_sessions_expire_and_active_ones_do_not() {
    let (world, _) = World::active();
    let replica = with_idle_timeout(&world, 1);
    let mut used = replica.client_of("web");
    let mut idle = replica.client_of("web");
    let just_under_idle = IDLE - Duration::from_millis(1);
    for _ in 0..5 {
        world.advance(just_under_idle);
        assert!(is_session_valid(&mut used));
        // A ping does not count as use: it only shows that the connection is open.
        idle.call(&Ping).unwrap();
        let listed =
            used.call(&SessionList { of: SessionFilter::Own, after: None, limit: 9 }).unwrap();
        let idle_count = listed.sessions.iter().filter(|session| !session.current).count();
        assert_eq!(idle_count, usize::from(replica.now().mono < Duration::from_secs(1000) + IDLE));
    }
    assert!(!is_session_valid(&mut idle));
    // Another request does not bring the session back.
    assert!(!is_session_valid(&mut idle));
    idle.login("web", PASSWORD).unwrap();
    assert!(is_session_valid(&mut idle));
    let recorded = replica.audit.map(&replica.engine, |entry| entry.detail.to_owned());
    assert!(
        recorded.iter().any(|detail| detail.contains("not used for longer than session-idle")),
        "{recorded:?}"
    );
}

#[test]
fn a_token_stays_valid_while_any_replica_renews_it() {
    let (world, _) = World::active();
    let first = with_idle_timeout(&world, 1);
    let second = with_idle_timeout(&world, 2);
    let grant = first.client().login("web", PASSWORD).unwrap();
    let mut token = SessionToken(grant.token.0.duplicate());
    for replica in [&second, &first, &second, &first] {
        world.advance(IDLE - Duration::from_millis(1));
        let renewed = replica.client().call(&resume(&token)).unwrap();
        assert_ne!(renewed.token.0.expose(), token.0.expose());
        assert_eq!(renewed.expires_at, grant.expires_at, "never longer than its lifetime");
        token = renewed.token;
    }
    // The earlier tokens count as last used when they were issued.
    for replica in [&first, &second] {
        let mut client = replica.client();
        let (refused, _) = client.call_and_report_inline(&resume(&grant.token));
        assert_eq!(refused.unwrap_err().code, RefusalCode::SessionEnded);
    }
    world.advance(IDLE);
    assert_eq!(second.client().refused(&resume(&token)), RefusalCode::SessionEnded);
    // On a replica without this limit the token is still valid, and is not replaced.
    let without_timeout = world.replica(3);
    let same = without_timeout.client().call(&resume(&token)).unwrap().token;
    assert_eq!(same.0.expose(), token.0.expose());
}

#[test]
fn activity_does_not_extend_the_session_lifetime() {
    let (world, _) = World::active();
    let replica = with_idle_timeout(&world, 1);
    let mut client = replica.client();
    let grant = client.login("web", PASSWORD).unwrap();
    let mut token = grant.token;
    for _ in 0..47 {
        world.advance(IDLE / 2);
        token = client.call(&resume(&token)).unwrap().token;
    }
    world.advance(IDLE / 2);
    assert_eq!(client.refused(&resume(&token)), RefusalCode::SessionEnded);
}

#[test]
fn logging_out_an_idle_session_also_ends_its_renewed_token() {
    let (world, _) = World::active();
    let first = with_idle_timeout(&world, 1);
    let second = with_idle_timeout(&world, 2);
    let owner_token = first.client().login("web", PASSWORD).unwrap().token;
    let mut thief = second.client();
    world.advance(IDLE / 2);
    let copy = thief.call(&resume(&owner_token)).unwrap().token;
    world.advance(IDLE / 2);

    let mut owner = first.client();
    assert_eq!(owner.refused(&resume(&owner_token)), RefusalCode::SessionEnded);
    // The session allows nothing but a logout, and does not count as an open one.
    assert!(!is_session_valid(&mut owner));
    let own = SessionList { of: SessionFilter::Own, after: None, limit: 9 };
    assert_eq!(owner.refused(&own), RefusalCode::SessionEnded);
    let new = UserChangePassword {
        name: None,
        current: Some(secret(PASSWORD)),
        new: secret("another one"),
    };
    assert_eq!(owner.refused(&new), RefusalCode::SessionEnded);
    assert_eq!(
        owner.refused(&SessionEnd { session: SessionHandle([7; 16]) }),
        RefusalCode::SessionEnded
    );
    let mut root = first.client_of("root");
    assert_eq!(root.refused(&resume(&owner_token)), RefusalCode::SessionEnded);
    assert!(is_session_valid(&mut root), "the connection keeps its existing session");
    assert!(is_session_valid(&mut thief));

    owner.call(&Logout).unwrap();
    assert_eq!(owner.refused(&Logout), RefusalCode::NotLoggedIn);
    second.follow();
    assert!(!is_session_valid(&mut thief));
    for replica in [&first, &second] {
        let mut client = replica.client();
        assert_eq!(client.refused(&resume(&copy)), RefusalCode::SessionEnded);
        assert_eq!(client.refused(&Logout), RefusalCode::NotLoggedIn, "the session was logged out");
    }
}

#[test]
fn an_idle_connection_can_log_out() {
    let (world, _) = World::active();
    let replica = with_idle_timeout(&world, 1);
    let mut client = replica.client();
    let token = client.login("web", PASSWORD).unwrap().token;
    world.advance(IDLE / 2);
    let copy = replica.client().call(&resume(&token)).unwrap().token;
    world.advance(IDLE / 2);
    assert!(!is_session_valid(&mut client));
    client.call(&Logout).unwrap();
    assert_eq!(replica.client().refused(&resume(&copy)), RefusalCode::SessionEnded);
}

#[test]
fn a_revocation_lasts_as_long_as_the_token_on_every_replica() {
    let (world, _) = World::active();
    let long = world.replica_with_options(1, |options| options.session_lifetime = 30 * 24 * HOUR);
    let short = world.replica_with_options(2, |options| options.session_lifetime = HOUR);
    let assert_revoked_everywhere = |token: &SessionToken| {
        world.advance(3 * HOUR);
        // Each logout also deletes revocations that are no longer needed.
        short.client_of("root").call(&Logout).unwrap();
        long.follow();
        for replica in [&long, &short, &world.replica(3)] {
            assert_eq!(replica.client().refused(&resume(token)), RefusalCode::SessionEnded);
        }
    };

    let issued = long.client().login("web", PASSWORD).unwrap().token;
    let mut client = short.client();
    let resumed = client.call(&resume(&issued)).unwrap();
    assert_eq!(resumed.lifetime_secs, 3600, "capped at this replica's session lifetime");
    client.call(&Logout).unwrap();
    assert_revoked_everywhere(&issued);

    // The next session is resumed with a token from the replica with short sessions, and an admin
    // ends it.
    let issued = long.client().login("web", PASSWORD).unwrap().token;
    let reissued = short.client().call(&resume(&issued)).unwrap().token;
    let mut client = short.client();
    client.call(&resume(&reissued)).unwrap();
    let session = current_session(&mut client).handle;
    short.client_of("root").call(&SessionEnd { session }).unwrap();
    assert_revoked_everywhere(&issued);
}

#[test]
fn a_token_changes_only_when_it_is_renewed_under_an_idle_timeout() {
    let (world, without_timeout) = World::active();
    let second = with_idle_timeout(&world, 1);
    let version_and_length = |token: &SessionToken| (token.0.expose()[0], token.0.expose().len());
    for replica in [&without_timeout, &second] {
        let token = replica.client().login("web", PASSWORD).unwrap().token;
        assert_eq!(version_and_length(&token), (2, 97));
        let same = without_timeout.client().call(&resume(&token)).unwrap().token;
        assert_eq!(same.0.expose(), token.0.expose());
        world.advance(IDLE / 2);
        let renewed = second.client().call(&resume(&token)).unwrap().token;
        assert_eq!(version_and_length(&renewed), (2, 97));
        assert_ne!(renewed.0.expose(), token.0.expose());
        world.advance(IDLE / 2);
        // The token counts as last used when it was issued.
        assert_eq!(second.client().refused(&resume(&token)), RefusalCode::SessionEnded);
        second.client().call(&resume(&renewed)).unwrap();
    }
}
