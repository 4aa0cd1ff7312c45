//! Body limits, timeouts, buffering and compression.

use std::time::Duration;

use super::action::Keys;
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::units;

/// The default of nginx's timeouts, and of the proxy's that correspond to them.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the value of `body-bytes`, or `None` if bodies are unlimited.
pub(super) fn body_limit(scope: &Scope<'_>) -> Result<Option<String>, Note> {
    let Some(directive) = scope.get("client_max_body_size") else { return Ok(Some("1MiB".into())) };
    let size = units::size(directive.value()).ok_or_else(|| Note::invalid(directive))?;
    Ok(Some(size).filter(|size| !size.starts_with('0')))
}

/// Returns the same limit in bytes, for comparisons.
pub(super) fn body_bytes(scope: &Scope<'_>) -> u64 {
    match scope.get("client_max_body_size").and_then(|limit| units::bytes(limit.value())) {
        Some(0) => u64::MAX,
        limit => limit.unwrap_or(1 << 20),
    }
}

pub(super) fn compression(scope: &Scope<'_>) -> Keys {
    let codings = [("brotli", "br"), ("gzip", "gzip")].into_iter();
    let codings = codings.filter(|(name, _)| scope.is_on(name)).map(|(_, coding)| coding);
    let mut keys = Keys::default();
    keys.set_list("compress", codings.collect());
    let min_size = scope.get("gzip_min_length").and_then(|length| units::size(length.value()));
    if let Some(size) = min_size.filter(|_| !keys.is_empty()) {
        keys.set("compress-min-size", size);
    }
    keys
}

/// Returns the settings for requests to an upstream. `module` is `proxy` or `grpc`.
pub(super) fn forwarding(scope: &Scope<'_>, module: &str, notes: &Notes) -> Result<Keys, Note> {
    let mut keys = timeouts(scope, module)?;
    if module != "proxy" {
        return Ok(keys);
    }
    let replaced = scope.get("proxy_method").or_else(|| scope.get("proxy_set_body"));
    if let Some(directive) = scope.with_value("proxy_pass_request_headers", "off").or(replaced) {
        return Err(Note::refused(directive, "the upstream would get the client's whole request"));
    }
    if scope.with_value("proxy_pass_request_body", "off").is_some() {
        keys.set("forward-body", false);
    }
    for (name, key) in
        [("proxy_request_buffering", "buffer-requests"), ("proxy_buffering", "buffer-responses")]
    {
        if scope.with_value(name, "off").is_none() {
            keys.set(key, true);
        }
    }
    let unlimited = scope.with_value("client_max_body_size", "0");
    if let Some(directive) = unlimited.filter(|_| keys.get("buffer-requests").is_some()) {
        notes.changed(directive, "buffered bodies are limited by `buffer-body-bytes` in [limits]");
    }
    Ok(keys)
}

fn timeouts(scope: &Scope<'_>, module: &str) -> Result<Keys, Note> {
    let time = |name: &str| match scope.get(name) {
        Some(directive) => units::time(directive.value()).ok_or_else(|| Note::invalid(directive)),
        None => Ok(DEFAULT_TIMEOUT),
    };
    let read = time(&format!("{module}_read_timeout"))?;
    let mut stall = read.max(DEFAULT_TIMEOUT);
    for name in [&format!("{module}_send_timeout"), "client_body_timeout", "send_timeout"] {
        stall = stall.max(time(name)?);
    }
    let mut keys = Keys::default();
    if stall != DEFAULT_TIMEOUT {
        keys.set("stall", units::timeout(stall));
    }
    // Both default to `stall`, unless `[timeouts]` has a longer one; see `keep_tunnels`.
    if read != stall {
        keys.set("upstream-response", units::timeout(read));
        keys.set("tunnel-idle", units::timeout(read));
    }
    Ok(keys)
}

/// Keeps a short `keepalive_timeout` from closing the quiet WebSockets of a route with these keys.
/// `timeouts` has the keys of `[timeouts]`, whose `idle` is the default of `tunnel-idle`.
pub(super) fn keep_tunnels(keys: &mut Keys, timeouts: &Keys) {
    let idle = timeouts.get("idle").and_then(|idle| units::time(idle.as_str()?));
    if idle.is_some_and(|idle| idle < DEFAULT_TIMEOUT)
        && keys.select(&["stall", "tunnel-idle"]).is_empty()
    {
        keys.set("tunnel-idle", units::timeout(DEFAULT_TIMEOUT));
    }
}
