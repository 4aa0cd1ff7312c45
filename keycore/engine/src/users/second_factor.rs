//! The second factor of a login: a challenge that the user's registered key signs.
//!
//! ```text
//! hsm login challenge v1
//! cluster: …
//! user: NAME
//! id: user's id
//! credential: which of the user's credentials the password belonged to
//! expires: milliseconds since 1970
//! nonce: 16 bytes
//! mac: HMAC-SHA256 of the lines above, with the cluster's key of tokens
//! ```
//!
//! Nothing is stored when a challenge is issued, so any replica accepts its signature. A used nonce
//! is stored like a logged-out session, so that no replica accepts it twice.

use core::time::Duration;

use aws_lc_rs::rand;
use data_encoding::HEXLOWER;
use keycore_audit::Peer;
use keycore_store::RecordId;
use keycore_wire::{
    Challenge, LoginChallenge, RefusalCode, SignedLogin, UnixMillis, UserId, UserName,
};

use crate::denial::Denial;
use crate::options::Now;
use crate::policy::Permission;
use crate::session::Session;
use crate::state::Engine;
use crate::store::records::{Revocation, User};
use crate::store::snapshot::user_record;
use crate::users::login::{self, VerifiedUser};

/// How long a challenge is valid.
const LIFETIME: Duration = Duration::from_mins(5);

/// Maximum length of a challenge in bytes.
const MAX_CHALLENGE_LEN: usize = 512;

const HEADER: &str = "hsm login challenge v1";

/// Checks the password, and issues a challenge.
pub(crate) fn challenge(
    engine: &Engine,
    _permission: &Permission,
    request: &LoginChallenge,
    peer: Option<Peer>,
    now: Now,
) -> Result<Challenge, Denial> {
    let checked = login::check_password(engine, &request.user, request.password.expose(), now);
    if checked.is_err() {
        engine.login_throttle.count(peer, now);
    }
    let VerifiedUser { id, credential, second_factor } = checked?;
    if !second_factor {
        return Err(Denial::new(RefusalCode::NotFound, "this user has no second factor"));
    }
    let mut nonce = [0; 16];
    rand::fill(&mut nonce)?;
    let keys = engine.sealing_keys()?;
    let mut text = format!(
        "{HEADER}\ncluster: {}\nuser: {}\nid: {id}\ncredential: {credential}\nexpires: {}\n\
         nonce: {}\n",
        keys.cluster(),
        request.user,
        now.wall.plus(LIFETIME).0,
        HEXLOWER.encode(&nonce)
    );
    let mac = keys.sign_token(text.as_bytes());
    text.push_str(&format!("mac: {}\n", HEXLOWER.encode(mac.as_ref())));
    Ok(Challenge { text })
}

/// Opens a session for a signed challenge, which can be used once.
pub(crate) fn log_in(
    engine: &Engine,
    _permission: &Permission,
    request: &SignedLogin,
    peer: Option<Peer>,
    now: Now,
) -> Result<(Session, UserName), Denial> {
    let verified = verify_challenge(engine, &request.challenge, now).and_then(|challenge| {
        let user = engine.transact(|txn| txn.load::<User>(user_record(challenge.user)))?;
        let user = user.filter(|user| user.content.credential == challenge.credential);
        let user = user
            .ok_or_else(|| Denial::session_ended("the credentials were changed meanwhile"))?
            .content;
        let key = user.second_factor.as_ref();
        let key = key.ok_or_else(|| Denial::session_ended("the second factor was removed"))?;
        key.verify(request.challenge.as_bytes(), &request.signature)?;
        Ok((challenge, user.name))
    });
    if verified.is_err() {
        engine.login_throttle.count(peer, now);
    }
    let (challenge, name) = verified?;
    let nonce = RecordId(challenge.nonce);
    engine.transact(|txn| {
        if txn.load::<Revocation>(nonce)?.is_some() {
            return Err(Denial::session_ended("the challenge was already used"));
        }
        txn.put(nonce, None, &Revocation { expires_at: challenge.expires_at }, Vec::new(), None)
    })?;
    let session =
        Session::open(challenge.user, challenge.credential, now, engine.options.session_lifetime)?;
    Ok((session, name))
}

/// The fields of a valid challenge.
struct VerifiedChallenge {
    user: UserId,
    credential: u64,
    expires_at: UnixMillis,
    nonce: [u8; 16],
}

fn verify_challenge(
    engine: &Engine,
    challenge: &str,
    now: Now,
) -> Result<VerifiedChallenge, Denial> {
    let invalid = || Denial::session_ended("not a challenge of this cluster");
    if challenge.len() > MAX_CHALLENGE_LEN {
        return Err(invalid());
    }
    let mac_start = challenge.find("mac: ").ok_or_else(invalid)?;
    let (text, mac) = challenge.split_at(mac_start);
    let mac =
        mac.strip_prefix("mac: ").and_then(|mac| mac.strip_suffix('\n')).ok_or_else(invalid)?;
    let mac = HEXLOWER.decode(mac.as_bytes()).map_err(|_| invalid())?;
    engine.sealing_keys()?.verify_token(text.as_bytes(), &mac).map_err(|_| invalid())?;
    let field = |name: &str| {
        let mut lines = text.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).ok_or_else(invalid)
    };
    let expires_at: u64 = field("expires")?.parse().map_err(|_| invalid())?;
    if !text.starts_with(HEADER) || !now.is_before(UnixMillis(expires_at), LIFETIME) {
        return Err(Denial::session_ended("the challenge is too old"));
    }
    let nonce = HEXLOWER.decode(field("nonce")?.as_bytes()).map_err(|_| invalid())?;
    Ok(VerifiedChallenge {
        user: field("id")?.parse().map_err(|_| invalid())?,
        credential: field("credential")?.parse().map_err(|_| invalid())?,
        expires_at: UnixMillis(expires_at),
        nonce: nonce.try_into().map_err(|_| invalid())?,
    })
}
