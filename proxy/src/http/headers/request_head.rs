//! The head of a request between the forgery filter and the upstream.

use std::ops::Deref;
use std::rc::Rc;

use http::header::{
    CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, HOST, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Uri, Version};
use hyper::upgrade::OnUpgrade;

use super::loops::Passes;
use super::{
    ForwardedHeaders, Framing, IdentityHeaders, Names, join_cookies, prepare_request,
    remove_all_spellings, remove_matching,
};
use crate::header_name::FoldedName;
use crate::http::variables;
use crate::peers::client_identity::ClientIdentity;

/// A request head without forged headers. Only a [`ForgeryFilter`](super::ForgeryFilter) creates
/// one.
///
/// It has no mutable access to the header map. Each method that sets or removes a header also
/// removes the [other spellings](FoldedName) of its name.
pub(crate) struct RequestHead {
    parts: Box<Parts>,
    passes: Passes,
    names: Names,
    /// Prepared headers that are not in the map, as long as no rule changes one of them.
    forwarded: Option<Rc<ForwardedHeaders>>,
}

impl RequestHead {
    pub(super) fn new(parts: Box<Parts>, passes: Passes, names: Names) -> Self {
        Self { parts, passes, names, forwarded: None }
    }

    /// Returns the head of a GET request for `uri` with the same headers.
    pub(crate) fn subrequest(&self, uri: Uri) -> Self {
        let (mut head, ()) = Request::new(()).into_parts();
        head.uri = uri;
        head.headers = self.headers.clone();
        Self::new(Box::new(head), self.passes, self.names)
    }

    /// Returns a copy of this head with another URI.
    pub(crate) fn with_uri(&self, uri: Uri) -> Self {
        let mut head = Self::new(self.parts.clone(), self.passes, self.names);
        head.replace_uri(uri);
        head
    }

    /// Turns this into a GET without a body. A HEAD request keeps its method.
    pub(crate) fn make_get(&mut self) {
        if self.method != Method::HEAD {
            self.parts.method = Method::GET;
        }
        self.parts.extensions.remove::<OnUpgrade>();
        for name in [CONTENT_LENGTH, CONTENT_TYPE, EXPECT, TRAILER, TRANSFER_ENCODING, UPGRADE] {
            self.remove(&name);
        }
    }

    /// Changes the URI that routes and destinations see, but not `$request_uri`.
    pub(crate) fn replace_uri(&mut self, uri: Uri) {
        variables::replace_uri(&mut self.parts, uri);
    }

    /// Makes `CDN-Loop` show that a controller's site forwards the request.
    pub(crate) fn mark_controlled(&mut self) {
        self.passes.is_controlled = true;
    }

    /// Attaches a value that is not part of the message.
    pub(crate) fn insert_extension<T: Clone + Send + Sync + 'static>(&mut self, value: T) {
        self.parts.extensions.insert(value);
    }

    pub(crate) fn set(&mut self, name: HeaderName, value: HeaderValue) {
        self.remove_other_spellings(&name);
        self.parts.headers.insert(name, value);
    }

    pub(crate) fn append(&mut self, name: &HeaderName, value: HeaderValue) {
        self.remove_other_spellings(name);
        self.parts.headers.append(name, value);
        if name == COOKIE {
            // A request has only one such header (RFC 6265, section 5.4).
            join_cookies(&mut self.parts.headers);
        }
    }

    pub(crate) fn remove(&mut self, name: &HeaderName) {
        self.expose(name);
        remove_all_spellings(&mut self.parts.headers, name);
    }

    /// Returns the values of a header, to change them in place.
    pub(crate) fn values_mut(
        &mut self,
        name: HeaderName,
    ) -> impl Iterator<Item = &mut HeaderValue> {
        self.parts
            .headers
            .iter_mut()
            .filter_map(move |(other, value)| (*other == name).then_some(value))
    }

    /// Removes the headers that only an authentication service may set, except for `kept`.
    pub(crate) fn remove_identity(&mut self, identity: &IdentityHeaders, kept: &[HeaderName]) {
        self.write_forwarded();
        identity.remove_except(&mut self.parts.headers, kept);
    }

    /// Describes the client's certificate. The filter has removed all spellings of these headers.
    pub(crate) fn write_certificate(&mut self, identity: &ClientIdentity) {
        self.names = Names::Any;
        identity.write(&mut self.parts.headers);
    }

    /// Removes the headers that an upstream must get only from the proxy, and writes the framing
    /// and forwarding headers. `Host` is written too, unless `host_is_sent`.
    #[inline]
    pub(crate) fn prepare(
        &mut self,
        framing: Framing,
        is_upgrade: bool,
        forwarded: Rc<ForwardedHeaders>,
        host_is_sent: bool,
    ) {
        prepare_request(&mut self.parts.headers, self.names, framing, is_upgrade);
        if !host_is_sent {
            self.parts.headers.insert(HOST, forwarded.host());
        }
        self.forwarded = Some(forwarded);
    }

    /// Takes the forwarding headers if they are unchanged. The caller must then send them.
    pub(crate) fn take_forwarded(&mut self) -> Option<Rc<ForwardedHeaders>> {
        self.forwarded.take()
    }

    #[inline]
    pub(crate) fn uri_mut(&mut self) -> &mut Uri {
        &mut self.parts.uri
    }

    #[inline]
    pub(crate) fn take_upgrade(&mut self) -> Option<OnUpgrade> {
        self.parts.extensions.remove()
    }

    /// Returns the head for a handler that answers the request itself.
    #[inline]
    pub(crate) fn into_parts(self) -> Box<Parts> {
        self.parts
    }

    /// Returns the request for the upstream, with its passes in `CDN-Loop`.
    #[inline]
    pub(crate) fn into_request<B>(mut self, body: B) -> Request<B> {
        self.write_forwarded();
        self.passes.write(&mut self.parts.headers, self.names);
        self.parts.version = Version::HTTP_11;
        Request::from_parts(*self.parts, body)
    }

    fn remove_other_spellings(&mut self, name: &HeaderName) {
        self.expose(name);
        let folded = FoldedName::new(name);
        remove_matching(&mut self.parts.headers, |other| {
            FoldedName::new(other) == folded && other != name
        });
    }

    /// Prepares for a change of a header.
    fn expose(&mut self, name: &HeaderName) {
        self.names = Names::Any;
        if FoldedName::new(name).is_forwarding_header() {
            self.write_forwarded();
        }
    }

    fn write_forwarded(&mut self) {
        if let Some(forwarded) = self.forwarded.take() {
            forwarded.write(&mut self.parts.headers);
        }
    }
}

impl Deref for RequestHead {
    type Target = Parts;

    #[inline]
    fn deref(&self) -> &Parts {
        &self.parts
    }
}

#[cfg(test)]
impl From<http::HeaderMap> for RequestHead {
    fn from(headers: http::HeaderMap) -> Self {
        let (mut head, ()) = Request::new(()).into_parts();
        head.headers = headers;
        Self::new(Box::new(head), Passes::default(), Names::Any)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::super::{ForgeryFilter, Forwarding, LoadBalancers, append_line};
    use super::*;

    const NAMES: &[&str] = &[
        "accept",
        "a",
        "a",
        "cookie",
        "connection",
        "connection",
        "connection",
        "content-length",
        "content_length",
        "keep-alive",
        "te",
        "proxy",
        "cdn-loop",
        "forwarded",
        "x-forwarded-for",
        "x_forwarded_host",
        "x-real-ip",
        "client-cert",
    ];
    const VALUES: &[&str] =
        &["keep-alive", "keep-alive", "a", "trailers", "hsm-proxy", "x-forwarded-for"];

    type Header = (HeaderName, HeaderValue);

    fn header() -> impl Strategy<Value = Header> {
        (
            select(NAMES).prop_map(HeaderName::from_static),
            select(VALUES).prop_map(HeaderValue::from_static),
        )
    }

    /// Returns the lines that an upstream gets. `step` runs before and after the preparation.
    fn sent_lines(
        headers: &[Header],
        rules: &[(u8, Header)],
        step: fn(&mut RequestHead),
    ) -> Vec<String> {
        let client = crate::forward::tests::connection_from(
            "192.0.2.1:1",
            crate::peers::connection::Protocol::Http1,
        );
        let parts = RequestHead::from(http::HeaderMap::from_iter(headers.to_vec())).into_parts();
        let filter = ForgeryFilter::new(&LoadBalancers::default(), client.remote.ip());
        let mut head = filter.apply(parts).unwrap();
        step(&mut head);
        let forwarded = Forwarding::new(&client).headers_for("a.example").unwrap();
        head.prepare(Framing::AsSent, false, forwarded, false);
        step(&mut head);
        for (kind, (name, value)) in rules.iter().cloned() {
            match kind {
                0 => head.set(name, value),
                1 => head.append(&name, value),
                _ => head.remove(&name),
            }
        }
        let mut text = head.take_forwarded().map(|it| it.lines().to_vec()).unwrap_or_default();
        for (name, value) in head.into_request(()).headers() {
            append_line(&mut text, name, value);
        }
        let mut lines: Vec<_> = str::from_utf8(&text).unwrap().lines().map(String::from).collect();
        lines.sort_by(|one, other| one.split(':').next().cmp(&other.split(':').next()));
        lines
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(3000))]

        #[test]
        fn shortcuts_change_no_header(
            headers in vec(header(), 0..4),
            rules in vec((0..3_u8, header()), 0..3),
        ) {
            let expected = sent_lines(&headers, &rules, |head| {
                head.names = Names::Any;
                head.write_forwarded();
            });
            prop_assert!(expected.contains(&"host: a.example".into()));
            prop_assert_eq!(sent_lines(&headers, &rules, |_| ()), expected);
        }
    }

    #[test]
    fn no_change_leaves_another_spelling() {
        const NAME: HeaderName = HeaderName::from_static("x-a");
        const VALUE: HeaderValue = HeaderValue::from_static("proxy");
        let values_after = |change: fn(&mut RequestHead)| {
            let field = |name| (HeaderName::from_static(name), HeaderValue::from_static(name));
            let headers = http::HeaderMap::from_iter(["x_a", "x-a", "x.a"].map(field));
            let mut head = RequestHead::from(headers);
            change(&mut head);
            head.headers.values().cloned().collect::<Vec<_>>()
        };
        assert_eq!(values_after(|head| head.set(NAME, VALUE)), ["proxy"]);
        assert_eq!(values_after(|head| head.append(&NAME, VALUE)), ["x-a", "proxy"]);
        assert!(values_after(|head| head.remove(&NAME)).is_empty());
    }
}
