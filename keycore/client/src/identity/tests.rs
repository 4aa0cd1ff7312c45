//! Tests of credentials, token sharing and login backoff.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_wire::{
    Refusal, RefusalCode, Role, Secret, SessionGrant, SessionToken, UnixMillis, UserId,
};

use super::{Credential, Endpoint, FreshLogin, Identity, IdentityError};

const MINUTE: Duration = Duration::from_secs(60);

fn write(path: &Path, content: &[u8], mode: u32) {
    fs::write(path, content).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn from_file(path: &Path) -> Result<Arc<Identity>, IdentityError> {
    Identity::from_file("web".parse().unwrap(), path)
}

fn with_password() -> Arc<Identity> {
    Identity::with_password("web".parse().unwrap(), Secret::new(b"password".to_vec()))
}

fn grant(token: &[u8], lifetime_secs: u32) -> SessionGrant {
    SessionGrant {
        user: UserId([0; 16]),
        role: Role::CryptoUser,
        token: SessionToken(Secret::new(token.to_vec())),
        expires_at: UnixMillis(0),
        lifetime_secs,
    }
}

fn password(credential: &Credential) -> &[u8] {
    let Credential::Login { login: FreshLogin::Password(login), .. } = credential else {
        panic!("no password is offered")
    };
    login.password.expose()
}

fn token(credential: &Credential) -> &[u8] {
    let Credential::Resume { resume, .. } = credential else { panic!("no token is offered") };
    resume.token.0.expose()
}

impl Identity {
    fn credential(self: &Arc<Self>, now: Instant) -> Credential {
        self.credential_for(&Endpoint::Unix("engine.sock".into()), now).unwrap()
    }
}

#[test]
fn peer_login_is_repeated_when_the_token_is_lost() {
    let identity = Identity::with_process_uid("web".parse().unwrap());
    let now = Instant::now();
    for token in [&b"first"[..], b"second"] {
        let credential = identity.credential(now);
        let Credential::Login { login: FreshLogin::Peer(login), permit } = credential else {
            panic!("no login by uid is offered")
        };
        assert_eq!(login.user.as_str(), "web");
        assert!(matches!(identity.credential(now), Credential::Wait));
        let serial = identity.on_login(grant(token, 3600), None, now).serial;
        drop(permit);
        assert!(matches!(identity.credential(now), Credential::Resume { .. }));
        identity.on_token_refused(serial, &Refusal::new(RefusalCode::SessionEnded, ""), now);
    }
}

#[test]
fn utf16_line_ending_is_not_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password");
    for bytes in [u16::to_be_bytes, u16::to_le_bytes] {
        let encoded: Vec<u8> = "\u{feff}secret\r\n".encode_utf16().flat_map(bytes).collect();
        write(&path, &encoded, 0o600);
        let identity = from_file(&path).unwrap();
        assert_eq!(password(&identity.credential(Instant::now())), encoded);
    }
}

#[test]
fn one_newline_at_the_end_is_not_part_of_the_password() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password");
    for (content, expected) in
        [("secret", "secret"), ("secret\n", "secret"), ("two lines\n\n", "two lines\n")]
    {
        write(&path, content.as_bytes(), 0o600);
        let identity = from_file(&path).unwrap();
        assert_eq!(password(&identity.credential(Instant::now())), expected.as_bytes());
    }
}

#[test]
fn exposed_or_invalid_password_files_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password");
    for mode in [0o604, 0o602, 0o620, 0o644, 0o666, 0o601] {
        write(&path, b"secret", mode);
        assert!(
            matches!(
                from_file(&path),
                Err(IdentityError::TooOpen { mode: found, .. }) if found == mode
            ),
            "{mode:o}"
        );
    }
    for content in [&b""[..], b"\n", &[b'x'; 1025]] {
        write(&path, content, 0o600);
        assert!(matches!(from_file(&path), Err(IdentityError::NotAPassword { .. })));
    }
    assert!(matches!(from_file(dir.path()), Err(IdentityError::NotAPassword { .. })));
    assert!(matches!(from_file(&dir.path().join("absent")), Err(IdentityError::Unreadable { .. })));
}

#[test]
fn one_connection_uses_the_password_while_others_wait_for_its_token() {
    let now = Instant::now();
    let identity = with_password();
    let first = identity.credential(now);
    assert_eq!(password(&first), b"password");
    assert!(matches!(identity.credential(now), Credential::Wait));
    identity.on_login(grant(b"token", 100), None, now);
    drop(first);
    assert_eq!(token(&identity.credential(now)), b"token");
    let late = now + Duration::from_secs(95);
    let renewal = identity.credential(late);
    assert_eq!(password(&renewal), b"password", "90% of the lifetime has passed");
    assert_eq!(token(&identity.credential(late)), b"token", "others keep using it");
    drop(renewal);
    assert_eq!(password(&identity.credential(now + Duration::from_secs(101))), b"password");
}

#[test]
fn dropping_the_permit_allows_another_login() {
    let identity = with_password();
    drop(identity.credential(Instant::now()));
    assert_eq!(password(&identity.credential(Instant::now())), b"password");
}

#[test]
fn late_refusal_of_an_old_token_keeps_the_new_one() {
    let now = Instant::now();
    let identity = with_password();
    let old = identity.on_login(grant(b"old", 100), None, now).serial;
    let refusal = Refusal::new(RefusalCode::SessionEnded, "");
    identity.on_token_refused(old, &refusal, now);
    assert!(identity.token().is_none());
    identity.on_login(grant(b"new", 100), None, now);
    identity.on_token_refused(old, &refusal, now);
    assert_eq!(identity.token().unwrap().0.expose(), b"new");
}

#[test]
fn password_backoff_grows_and_resets_when_the_file_changes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password");
    write(&path, b"wrong", 0o600);
    let identity = from_file(&path).unwrap();
    let refusal = Refusal::new(RefusalCode::BadCredentials, "");
    let mut now = Instant::now();
    for pause in [1, 2, 4, 8, 16, 32, 60, 60] {
        assert_eq!(password(&identity.credential(now)), b"wrong");
        identity.on_password_refused(&refusal, now);
        now += MINUTE * pause;
        assert!(
            matches!(identity.credential(now - Duration::from_secs(1)), Credential::Refused(_)),
            "{pause}"
        );
    }
    identity.on_password_refused(&refusal, now);
    write(&path, b"another", 0o600);
    assert_eq!(password(&identity.credential(now)), b"another");
    fs::remove_file(&path).unwrap();
    assert_eq!(password(&identity.credential(now)), b"another", "the password is cached");
}

#[test]
fn throttled_login_uses_a_short_backoff() {
    let identity = with_password();
    let throttled = Refusal::new(RefusalCode::LoginThrottled, "");
    let wrong = Refusal::new(RefusalCode::BadCredentials, "");
    let mut now = Instant::now();
    for (refusal, pause) in
        [(&throttled, 2), (&throttled, 2), (&wrong, 60), (&throttled, 2), (&wrong, 120)]
    {
        identity.on_password_refused(refusal, now);
        now += Duration::from_secs(pause);
        let just_before = now - Duration::from_millis(1);
        assert!(matches!(identity.credential(just_before), Credential::Refused(_)), "{pause}");
        assert_eq!(password(&identity.credential(now)), b"password");
    }
}

#[test]
fn token_identity_cannot_log_in_after_its_session_ends() {
    let now = Instant::now();
    let identity = Identity::with_token(SessionToken(Secret::new(b"token".to_vec())));
    let Credential::Resume { serial, .. } = identity.credential(now) else { panic!() };
    identity.on_token_refused(
        serial,
        &Refusal::new(RefusalCode::SessionEnded, "log in again"),
        now,
    );
    let Credential::Refused(refusal) = identity.credential(now + MINUTE * 99) else { panic!() };
    assert_eq!(refusal.to_string(), "log in again");
}

#[test]
fn debug_shows_no_secret() {
    let debug_output = format!("{:?}", with_password());
    assert!(debug_output.contains("web") && !debug_output.contains("password\""), "{debug_output}");
}

#[test]
fn identities_are_shared_between_threads() {
    fn shared<T: Send + Sync>() {}
    shared::<Identity>();
}

#[test]
fn refused_uid_is_retried_promptly() {
    let identity = Identity::with_process_uid("web".parse().unwrap());
    let mut now = Instant::now();
    for _ in 0..3 {
        identity.on_password_refused(&Refusal::new(RefusalCode::BadCredentials, ""), now);
        assert!(matches!(identity.credential(now), Credential::Refused(_)));
        now += Duration::from_secs(2);
        assert!(matches!(identity.credential(now), Credential::Login { .. }));
    }
}

#[test]
fn resuming_a_session_does_not_end_the_password_backoff() {
    let identity = with_password();
    let start = Instant::now();
    identity.on_login(grant(b"token", 1000), None, start);
    let now = start + Duration::from_secs(900);
    identity.on_password_refused(&Refusal::new(RefusalCode::BadCredentials, ""), now);
    identity.on_login(grant(b"token", 100), None, now);
    assert_eq!(token(&identity.credential(now)), b"token");
}

#[test]
fn server_keeps_its_last_good_password() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password");
    write(&path, b"good", 0o600);
    let identity = Identity::for_server("web".parse().unwrap(), &path).unwrap();
    let now = Instant::now();
    let log_in = |expected: &[u8], is_accepted| {
        let credential = identity.credential(now);
        assert_eq!(password(&credential), expected);
        match &credential {
            Credential::Login { permit, .. } if is_accepted => permit.on_accepted(),
            _ => identity.on_password_refused(&Refusal::new(RefusalCode::BadCredentials, ""), now),
        }
    };
    log_in(b"good", true);
    for (content, mode) in [(&b""[..], 0o600), (b"exposed", 0o644)] {
        write(&path, content, mode);
        log_in(b"good", true);
    }
    write(&path, b"garbage", 0o600);
    for is_still_good in [true, false] {
        log_in(b"garbage", false);
        log_in(b"good", is_still_good);
    }
    assert!(matches!(identity.credential(now), Credential::Refused(_)));
    write(&path, b"new", 0o600);
    log_in(b"new", true);
}

#[test]
fn result_of_an_earlier_login_does_not_count_for_a_new_password() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password");
    let refusal = Refusal::new(RefusalCode::BadCredentials, "");
    let now = Instant::now();
    for is_accepted in [false, true] {
        write(&path, b"old", 0o600);
        let identity = Identity::for_server("web".parse().unwrap(), &path).unwrap();
        let finish = |credential: Credential, is_accepted| match &credential {
            Credential::Login { permit, .. } if is_accepted => permit.on_accepted(),
            _ => identity.on_password_refused(&refusal, now),
        };
        finish(identity.credential(now), true);

        let in_flight = identity.credential(now);
        write(&path, b"replaced", 0o600);
        identity.refresh_password().unwrap();
        finish(in_flight, is_accepted);

        for expected in [&b"replaced"[..], b"old"] {
            let credential = identity.credential(now);
            assert_eq!(password(&credential), expected, "{is_accepted}");
            finish(credential, false);
        }
    }
}

#[test]
fn resuming_neither_postpones_nor_undoes_a_renewal() {
    let identity = with_password();
    let start = Instant::now();
    let first = identity.on_login(grant(b"first", 360), None, start);
    // With an idle timeout, each resumption yields another token.
    let resumed = identity.on_login(grant(b"used", 300), Some(first.serial), start + MINUTE);
    assert_eq!(resumed.refresh_at, Some(start + 2 * MINUTE));
    let now = start + 2 * MINUTE;
    identity.on_login(grant(b"second", 360), None, now);
    identity.on_login(grant(b"used again", 240), Some(resumed.serial), now);
    assert_eq!(token(&identity.credential(now)), b"second");
}
