//! Connection-based authentication: NTLM, NTLM inside Negotiate, and Negotiate with servers that
//! keep the connection authenticated.
//!
//! The server attributes every later request on such a connection to the same user. So the proxy
//! binds the upstream connection to the client connection that logged in: no other client gets it,
//! the client's next requests use it, and it is closed when the client disconnects.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use data_encoding::BASE64;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use memchr::memmem;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::peers::connection::{ClientConnection, Protocol};

/// How long a connection is reserved for a client that must answer a challenge.
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The kind of connection-based credentials in a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Credentials {
    /// The first of several steps, as in NTLM.
    Initial,
    /// The response to a challenge. The server accepts it only on the same connection.
    ChallengeResponse,
    /// Complete credentials: a Kerberos ticket.
    Complete,
}

impl Credentials {
    /// Finds the credentials in a request to an upstream. None are sent in `Proxy-Authorization`.
    pub(super) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        if !crate::http::headers::has(headers, AUTHORIZATION) {
            return None;
        }
        // If there are several headers, it is unknown which one the server uses. So any of them
        // counts.
        let token =
            headers.get_all(AUTHORIZATION).iter().find_map(|value| token(value.as_bytes()))?;
        // The Base64 prefixes of an NTLM challenge response, and of every SPNEGO token after the
        // first (RFC 4178, section 4.2).
        if token.starts_with(b"TlRMTVNTUAAD") || token.starts_with(b"o") {
            return Some(Self::ChallengeResponse);
        }
        // NTLM tokens are short, so the first 512 characters are enough.
        let text = BASE64.decode(token.get(..token.len().min(512) / 4 * 4).unwrap_or_default());
        let is_ntlm = text.is_ok_and(|bytes| memmem::find(&bytes, b"NTLMSSP\0").is_some());
        Some(if is_ntlm { Self::Initial } else { Self::Complete })
    }
}

/// The kind of authentication that a 401 response requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequiredAuth {
    /// The client should log in.
    Login,
    /// The client must answer a challenge.
    ChallengeResponse,
}

impl RequiredAuth {
    fn from_response<B>(response: &Response<B>) -> Option<Self> {
        if response.status() != StatusCode::UNAUTHORIZED {
            return None;
        }
        let fields = response.headers().get_all(WWW_AUTHENTICATE).iter().map(HeaderValue::as_bytes);
        let mut tokens =
            fields.flat_map(|field| field.split(|&byte| byte == b',')).filter_map(token);
        let first = tokens.next()?;
        let is_challenge = !first.is_empty() || tokens.any(|token| !token.is_empty());
        Some(if is_challenge { Self::ChallengeResponse } else { Self::Login })
    }
}

/// Whether a server may apply these credentials to later requests on the same connection.
pub(crate) fn is_connection_based(credentials: &HeaderValue) -> bool {
    token(credentials.as_bytes()).is_some()
}

/// Returns the token after the scheme name, or `None` if the scheme is not connection-based. As in
/// HAProxy, any scheme that starts with `NTLM` or `Nego` counts, since there is also `Nego2`.
fn token(value: &[u8]) -> Option<&[u8]> {
    let value = value.trim_ascii();
    let scheme = value.get(..4)?;
    if !scheme.eq_ignore_ascii_case(b"ntlm") && !scheme.eq_ignore_ascii_case(b"nego") {
        return None;
    }
    let end = value.iter().position(|&byte| byte == b' ').unwrap_or(value.len());
    Some(value[end..].trim_ascii())
}

/// Binds a connection to the client that is logged in on it, or was asked to log in.
pub(super) struct Login {
    client: Weak<ClientConnection>,
    state: Cell<State>,
    changed: Rc<Notify>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The server has asked for a login.
    Requested,
    /// The login began at this time, and is not complete.
    Started(Instant),
    Done,
}

impl Drop for Login {
    /// Wakes the requests that wait for this login, because its connection is closed.
    fn drop(&mut self) {
        self.changed.notify_waiters();
    }
}

impl Login {
    pub(super) fn belongs_to(&self, client: &Rc<ClientConnection>) -> bool {
        self.client.as_ptr() == Rc::as_ptr(client)
    }

    /// Whether the client has disconnected.
    pub(super) fn is_orphaned(&self) -> bool {
        self.client.strong_count() == 0
    }

    pub(super) fn is_done(&self) -> bool {
        self.state.get() == State::Done
    }

    /// Whether the server expects the answer to its challenge as the next request on this
    /// connection.
    pub(super) fn is_in_progress(&self) -> bool {
        matches!(self.state.get(), State::Started(since) if since.elapsed() < CHALLENGE_TIMEOUT)
    }
}

/// The logins of one worker's clients at one server.
#[derive(Default)]
pub(super) struct Logins {
    by_client: RefCell<HashMap<*const ClientConnection, Vec<Weak<Login>>>>,
    /// Notified when a login has made progress, or its connection has become free.
    pub(super) changed: Rc<Notify>,
}

impl Logins {
    /// Whether a connection was bound to this client.
    pub(super) fn has(&self, client: &Rc<ClientConnection>) -> bool {
        self.any(client, |_| true)
    }

    /// Whether a request should wait for the connection on which its client is logged in, instead
    /// of using another one. An HTTP/1 client has only one request at a time, so it never waits.
    pub(super) fn should_wait(
        &self,
        client: &Rc<ClientConnection>,
        credentials: Option<Credentials>,
    ) -> bool {
        client.protocol != Protocol::Http1
            && match credentials {
                // If two logins ran at once, their answers could not be matched to their
                // challenges. And an answer must use the connection of its challenge.
                Some(Credentials::Initial | Credentials::ChallengeResponse) => {
                    self.any(client, Login::is_in_progress)
                }
                Some(Credentials::Complete) => false,
                None => self.any(client, Login::is_done),
            }
    }

    fn any(&self, client: &Rc<ClientConnection>, predicate: impl Fn(&Login) -> bool) -> bool {
        let by_client = self.by_client.borrow();
        let mut logins =
            by_client.get(&Rc::as_ptr(client)).into_iter().flatten().filter_map(Weak::upgrade);
        // The key is unique, because a login's `Weak` keeps the client's allocation alive.
        logins.any(|login| predicate(&login))
    }

    /// Reserves the client's next login. Until the result is dropped, other logins of `client`
    /// wait, even if this one has no connection yet.
    pub(super) fn reserve(&self, client: &Rc<ClientConnection>) -> Rc<Login> {
        let login = self.begin(client);
        login.state.set(State::Started(Instant::now()));
        login
    }

    /// Creates a login for a connection that has none yet.
    fn begin(&self, client: &Rc<ClientConnection>) -> Rc<Login> {
        let state = Cell::new(State::Requested);
        let changed = Rc::clone(&self.changed);
        let login = Rc::new(Login { client: Rc::downgrade(client), state, changed });
        let mut by_client = self.by_client.borrow_mut();
        if by_client.len() == by_client.capacity() {
            by_client.retain(|_, logins| logins.iter().any(|login| login.strong_count() > 0));
        }
        let logins = by_client.entry(Rc::as_ptr(client)).or_default();
        logins.retain(|login| login.strong_count() > 0);
        logins.push(Rc::downgrade(&login));
        login
    }

    /// Forgets a client that has disconnected.
    pub(super) fn forget(&self, client: &Rc<ClientConnection>) {
        self.by_client.borrow_mut().remove(&Rc::as_ptr(client));
    }

    /// Records that credentials of `client` are about to be sent over the connection that `login`
    /// belongs to.
    pub(super) fn record_credentials(
        &self,
        login: &RefCell<Option<Rc<Login>>>,
        client: &Rc<ClientConnection>,
    ) {
        let mut login = login.borrow_mut();
        login.get_or_insert_with(|| self.begin(client)).state.set(State::Started(Instant::now()));
    }

    /// Records the server's response to a request with these credentials. Returns whether it
    /// concerns a login.
    pub(super) fn record_response<B>(
        &self,
        login: &RefCell<Option<Rc<Login>>>,
        client: &Rc<ClientConnection>,
        credentials: Option<Credentials>,
        response: &Response<B>,
    ) -> bool {
        let state = match (RequiredAuth::from_response(response), credentials) {
            (Some(RequiredAuth::ChallengeResponse), _) => State::Started(Instant::now()),
            (Some(RequiredAuth::Login), _) => State::Requested,
            (None, Some(_)) if response.status() == StatusCode::UNAUTHORIZED => State::Requested,
            (None, Some(_)) => State::Done,
            (None, None) => return false,
        };
        login.borrow_mut().get_or_insert_with(|| self.begin(client)).state.set(state);
        self.changed.notify_waiters();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_classified_by_their_token() {
        let classify = |value: &str| {
            let value = HeaderValue::from_bytes(value.as_bytes()).unwrap();
            Credentials::from_headers(&HeaderMap::from_iter([(AUTHORIZATION, value)]))
        };
        let in_spnego = BASE64.encode(b"\x60\x48\x06\x06+\x06\x01\x05\x05\x02NTLMSSP\0\x01\0\0\0");
        let kerberos = BASE64
            .encode(&[&b"\x60\x82\x07\x29\x06\x06+\x06\x01\x05\x05\x02"[..], &[7; 3000]].concat());
        for (value, credentials) in [
            ("NTLM TlRMTVNTUAABAAAAB4IIogAAAAA=", Some(Credentials::Initial)),
            ("ntlm TlRMTVNTUAADAAAAGAAYAEAAAAA=", Some(Credentials::ChallengeResponse)),
            ("Negotiate TlRMTVNTUAABAAAAB4IIogAAAAA=", Some(Credentials::Initial)),
            (&format!("Negotiate {in_spnego}"), Some(Credentials::Initial)),
            (&format!("Negotiate {kerberos}"), Some(Credentials::Complete)),
            ("Negotiate oYIBHTCCARmgAwoBAaE=", Some(Credentials::ChallengeResponse)),
            ("Nego2 x", Some(Credentials::Complete)),
            ("Basic TlRMTVNTUAAB", None),
            ("Bearer nego", None),
            ("", None),
        ] {
            assert_eq!(classify(value), credentials, "{value}");
        }
        let two = ["Basic YTpi", "NTLM TlRMTVNTUAABAAAAB4IIogAAAAA="].map(HeaderValue::from_static);
        let mut headers = HeaderMap::new();
        for value in two {
            headers.append(AUTHORIZATION, value);
        }
        assert_eq!(Credentials::from_headers(&headers), Some(Credentials::Initial));
    }

    #[test]
    fn challenges_are_recognized_in_any_list_form() {
        for (status, fields, expected) in [
            (401, &["Negotiate", "NTLM"][..], Some(RequiredAuth::Login)),
            (401, &["Basic realm=\"a, b\", ntlm"], Some(RequiredAuth::Login)),
            (401, &["NTLM TlRMTVNTUAACAAAA"], Some(RequiredAuth::ChallengeResponse)),
            (401, &["Basic realm=\"a\""], None),
            (200, &["Negotiate oYG2"], None),
        ] {
            let mut response = Response::builder().status(status);
            for field in fields {
                response = response.header(WWW_AUTHENTICATE, *field);
            }
            assert_eq!(
                RequiredAuth::from_response(&response.body(()).unwrap()),
                expected,
                "{status} {fields:?}"
            );
        }
    }
}
