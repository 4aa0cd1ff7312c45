//! The state of a request between its attempts, and the choice of an address for each.

use std::rc::Rc;

use http::StatusCode;
use http::header::{AUTHORIZATION, COOKIE};
use http::uri::PathAndQuery;

use super::balance::Affinity;
use super::group::Sticky;
use super::pool::Pool;
use super::retry::Retries;
use super::send::{Outgoing, is_listed};
use super::server_pools::{Pinned, ServerPools};
use super::{Group, ServerGroup, Session, Settings, Tried, UpstreamResponse};
use crate::http::respond::ForwardError;
use crate::observe::upstream_record::UpstreamRecord;
use crate::peers::connection::ClientConnection;

/// The attempts to send one request to a group.
pub(super) struct Attempts<'a> {
    pub(super) upstream: &'a ServerGroup,
    pub(super) group: &'a Group,
    pub(super) record: Option<&'a UpstreamRecord>,
    /// The requested path, for the log.
    pub(super) path: Option<PathAndQuery>,
    /// Whether the request has `Cookie` or `Authorization`.
    pub(super) has_session: bool,
    /// The client's sticky cookie.
    cookie: Option<Sticky>,
    /// The server and address to which the client has an authenticated connection.
    login: Option<(usize, Pinned)>,
    affinity: Affinity,
    pub(super) tried: Tried,
    pub(super) retries: Retries,
    /// The error for the client if no further attempt is made.
    pub(super) last_error: ForwardError,
}

impl<'a> Attempts<'a> {
    #[inline]
    pub(super) fn new(
        upstream: &'a ServerGroup,
        group: &'a Group,
        settings: &Settings,
        client: &ClientConnection,
        outgoing: &Outgoing,
        login: Option<(usize, Pinned)>,
        record: Option<&'a UpstreamRecord>,
    ) -> Self {
        let headers = outgoing.request.headers();
        let cookie = upstream.sticky(headers);
        let (sticky_server, session) = match (login, cookie) {
            // The login takes precedence, but does not move the session from a working server.
            (Some((server, _)), Some(cookie))
                if server != cookie.server && group.servers[cookie.server].is_up() =>
            {
                (Some(server), Session::Healthy)
            }
            (Some((server, _)), _) => (Some(server), Session::Untried),
            (None, Some(cookie)) => (Some(cookie.server), Session::Untried),
            (None, None) => (None, Session::Untried),
        };
        let hash = upstream.hash_of(headers, client.remote.ip());
        Self {
            upstream,
            group,
            record,
            path: outgoing.request.uri().path_and_query().cloned(),
            has_session: headers.contains_key(COOKIE) || headers.contains_key(AUTHORIZATION),
            cookie,
            login,
            affinity: Affinity { hash, sticky_server },
            tried: Tried { session, ..Tried::default() },
            retries: Retries::new(upstream.retries, settings.response),
            last_error: ForwardError::NoServer,
        }
    }

    /// Chooses a server, and then one of its addresses. Writes the address to the record.
    #[inline]
    pub(super) fn choose(&mut self) -> Choice<'a> {
        let Self { upstream, group, affinity, .. } = *self;
        loop {
            if group.needs_first_check(upstream, &self.tried) {
                return Choice::Pending(Event::FirstCheck);
            }
            let addresses: usize = group.servers.iter().map(|server| server.update().max(1)).sum();
            let Some(index) = group.choose(upstream, affinity, &self.tried) else {
                Group::log_if_no_server(upstream, &self.last_error);
                return Choice::Exhausted;
            };
            let server = &group.servers[index];
            if server.is_unresolved() {
                return Choice::Pending(Event::FirstLookup(index));
            }
            let pinned = self.pinned_address(index, server);
            let tried = &self.tried.pools;
            let Some(pool) = server.choose(upstream.balance, affinity.hash, pinned, tried) else {
                self.tried.servers.push(index);
                continue;
            };
            let has_other = tried.len() + 1 < addresses;
            if let Some(record) = self.record {
                record.begin(&pool.url);
            }
            return Choice::Ready(Target { index, server, pool, addresses, has_other });
        }
    }

    /// Waits for `event`, for at most the connect timeout.
    pub(super) async fn wait_for(&mut self, event: Event, settings: &Settings) {
        match event {
            Event::FirstCheck => {
                let limit = settings.connect;
                self.group.await_first_check(self.upstream, &mut self.tried, limit).await;
            }
            Event::FirstLookup(index) => {
                let server = &self.group.servers[index];
                if let Some(record) = self.record {
                    record.begin(&server.server.url.to_string().into());
                }
                if let Err(failure) = server.resolve().await {
                    self.last_error = failure;
                    self.tried.servers.push(index);
                }
                self.tried.preferred = Some(index);
            }
        }
    }

    /// Records the response that the client gets, and returns a `Set-Cookie` value if it needs one.
    #[inline]
    pub(super) fn finish(
        &mut self,
        target: &Target<'_>,
        (head, lease): &mut UpstreamResponse,
        client: &ClientConnection,
    ) -> Option<String> {
        if let Some(record) = self.record
            && let Some(latency) = record.answered(head.status())
        {
            target.pool.response_times.observe(latency);
        }
        lease.path = self.path.take();
        self.upstream.sticky_cookie.as_ref()?;
        self.new_cookie(target, head.status(), client)
    }

    /// Returns the last response that was retried, or else the last error.
    #[cold]
    pub(super) fn give_up(mut self) -> Result<(UpstreamResponse, Option<String>), ForwardError> {
        match self.tried.fallbacks.pop() {
            Some(fallback) => Ok((fallback.deliver(self.record)?, None)),
            None => Err(self.last_error),
        }
    }

    /// Returns the client's sticky cookie, if it names the server at `index`.
    pub(super) fn cookie_for(&self, index: usize) -> Option<Sticky> {
        self.cookie.filter(|cookie| cookie.server == index)
    }

    /// Returns the address that the request prefers among those of the `server` at `index`.
    fn pinned_address(&self, index: usize, server: &ServerPools) -> Option<Pinned> {
        if let Some((login_server, address)) = self.login
            && login_server == index
        {
            return Some(address);
        }
        match self.cookie_for(index) {
            Some(Sticky { address: Some(hash), .. }) => Some(Pinned::Address(hash)),
            Some(Sticky { address: None, .. }) => Some(Pinned::Oldest),
            None if self.upstream.sticky_cookie.is_some() && server.is_one_host() => {
                Some(Pinned::Oldest)
            }
            None => None,
        }
    }

    /// Returns the `Set-Cookie` value for `target`, unless the session stays where it is, or the
    /// client's cookie leads there already.
    fn new_cookie(
        &self,
        target: &Target<'_>,
        status: StatusCode,
        client: &ClientConnection,
    ) -> Option<String> {
        let keeps_session = match self.tried.session {
            Session::Untried => false,
            Session::Healthy => true,
            Session::Failed => status.is_server_error() || is_listed(&target.pool, status),
        };
        if keeps_session {
            return None;
        }
        let hash = target.pool.endpoint().hash;
        let address = if target.server.is_one_host() { None } else { Some(hash) };
        if let Some(cookie) = self.cookie_for(target.index)
            && [address, Some(hash)].contains(&cookie.address)
        {
            return None;
        }
        self.upstream.set_cookie(Sticky { server: target.index, address }, client.is_https())
    }
}

/// The result of [`Attempts::choose`].
pub(super) enum Choice<'a> {
    Ready(Target<'a>),
    /// The request must [wait](Attempts::wait_for), and then choose again.
    Pending(Event),
    /// No address is left to try.
    Exhausted,
}

/// The address that gets an attempt.
pub(super) struct Target<'a> {
    /// The server's index in its group.
    pub(super) index: usize,
    pub(super) server: &'a ServerPools,
    pub(super) pool: Rc<Pool>,
    /// The number of addresses in the group. A server without any counts as one.
    pub(super) addresses: usize,
    /// Whether another address is left to try.
    pub(super) has_other: bool,
}

/// An event that a choice depends on.
#[derive(Clone, Copy)]
pub(super) enum Event {
    /// The group's [first health check](super::first_check) ends.
    FirstCheck,
    /// The first lookup of the server with this index ends.
    FirstLookup(usize),
}
