//! The table of the HTTP settings that `[site-defaults]`, `[[site]]` and `[[route]]` share.

/// The names that the table uses. Import them where it is expanded.
pub(super) mod prelude {
    pub(in crate::config) use std::path::PathBuf;
    pub(in crate::config) use std::time::Duration;

    pub(in crate::config) use super::{http_settings, override_struct, site_struct};
    pub(in crate::config) use crate::config::{
        AddedField, AuthService, Coding, CookieAttributes, CookiePath, CopiedHeader, Cors,
        ErrorStatus, Fallback, HostTemplate, Hsts, LogTarget, MediaType, Network, Plain, Rate,
        RateLimit, Realm, RemovedField, Template, UpgradeProtocol, access, cors, rate_limit, site,
        static_files, units,
    };
}

/// Passes a struct, followed by the table, to a macro that adds a field for each row.
///
/// A row is `key: [attributes] TYPE => [attributes] OVERRIDE, rule;`. `TYPE` is the field
/// of a site, and `OVERRIDE` that of a route and of the defaults. `rule` is the function in this
/// module that applies the one to the other. Attributes above the row, and its comment, apply to
/// both.
macro_rules! http_settings {
    ($generate:ident, $($item:tt)*) => { $generate! {
        { $($item)* }

        /// Whether requests without TLS are redirected to HTTPS, which is the default, or served.
        plain: [#[serde(default)]] Plain => [] Option<Plain>, replace;

        /// The body of a `respond:` destination. It may contain variables.
        body: [] Option<Template> => [] Option<Template>, replace_optional;

        /// The files that a `files:` destination serves for a directory, in order of preference.
        index: [#[serde(default = "static_files::default_index")]
                #[serde(deserialize_with = "static_files::index")]] Vec<String>
            => [#[serde(default, deserialize_with = "static_files::optional_index")]]
                Option<Vec<String>>, replace;

        /// The paths that a `files:` destination tries in order, like "$uri.html". One with a final
        /// slash is a directory. Defaults to "$uri" and "$uri/".
        try_files: [#[serde(default, deserialize_with = "static_files::try_files")]] Vec<Template>
            => [#[serde(default, deserialize_with = "static_files::optional_try_files")]]
                Option<Vec<Template>>, replace;

        /// The answer if a file does not exist: a page below the root, like "/index.html", a
        /// server, or the name of an `[[upstream]]`.
        fallback: [] Option<Fallback> => [] Option<Fallback>, replace_optional;

        /// Whether to serve `FILE.br`, `FILE.zst` or `FILE.gz` to clients that accept them.
        precompressed: [#[serde(default)]] bool
            => [] Option<bool>, replace;

        /// Whether to serve names that start with a dot. `.well-known` is always served.
        dotfiles: [#[serde(default)]] bool => [] Option<bool>, replace;

        /// The types of files, as "html svg: text/plain", besides inherited ones. The last entry
        /// for an extension applies. "*" stands for all others, and replaces the built-in types.
        /// The entry "nginx" stands for nginx's stock table.
        #[serde(default)]
        media_types: [] Vec<MediaType> => [] Vec<MediaType>, extend;

        /// Whether the upstream gets the request's body.
        forward_body: [#[serde(default = "default_true")]] bool
            => [] Option<bool>, replace;

        /// Whether to receive a request's whole body before the upstream is contacted.
        buffer_requests: [#[serde(default)]] bool => [] Option<bool>, replace;

        /// Whether to read responses ahead of slow clients, to free the upstream.
        buffer_responses: [#[serde(default)]] bool => [] Option<bool>, replace;

        /// Networks whose clients are admitted. If it is set, all other clients get 403.
        #[serde(default, deserialize_with = "access::networks")]
        allow: [] Option<Vec<Network>> => [] Option<Vec<Network>>, replace_optional;

        /// Networks whose clients get 403, besides inherited ones. A more specific network in the
        /// same table's `allow` is an exception. An empty list lifts all inherited address lists.
        #[serde(default, deserialize_with = "access::networks")]
        deny: [] Option<Vec<Network>> => [] Option<Vec<Network>>, replace_optional;

        /// One or more files with more networks for `allow`, one on each line.
        #[serde(rename = "allow-file", default, deserialize_with = "super::files::lists")]
        #[schemars(with = "super::host::OneOrMore")]
        allow_files: [] Vec<PathBuf> => [] Vec<PathBuf>, extend;

        /// One or more files with more networks for `deny`, one on each line.
        #[serde(rename = "deny-file", default, deserialize_with = "super::files::lists")]
        #[schemars(with = "super::host::OneOrMore")]
        deny_files: [] Vec<PathBuf> => [] Vec<PathBuf>, extend;

        /// Networks whose clients skip `basic-auth` and `forward-auth`, but not `allow` and `deny`.
        #[serde(default, deserialize_with = "access::networks")]
        auth_exempt: [] Option<Vec<Network>>
            => [] Option<Vec<Network>>, replace_optional;

        /// The pages of other origins that may read responses, or "off".
        #[schemars(with = "Option<cors::CorsOrOff>")]
        cors: [#[serde(default, deserialize_with = "cors::unless_off")]] Option<Box<Cors>>
            => [#[serde(default, deserialize_with = "cors::override_or_off")]]
                Option<Option<Box<Cors>>>, replace;

        /// Where requests are logged: a file, "stdout", "stderr", "off", or "on" for `log.access`.
        access_log: [#[serde(default)]] LogTarget => [] Option<LogTarget>, replace;

        /// An htpasswd file with the users who are admitted, or "off".
        basic_auth: [#[serde(default, deserialize_with = "access::unless_off")]] Option<PathBuf>
            => [#[serde(default, deserialize_with = "access::override_or_off")]
                #[schemars(with = "Option<String>")]] Option<Option<PathBuf>>, replace;

        /// The name that the password prompt shows. Defaults to "Restricted".
        basic_auth_realm: [] Option<Realm> => [] Option<Realm>, replace_optional;

        /// The URL of a service that is asked about each request, or "off".
        forward_auth: [#[serde(default, deserialize_with = "access::unless_off")]]
                Option<AuthService>
            => [#[serde(default, deserialize_with = "access::override_or_off")]
                #[schemars(with = "Option<String>")]] Option<Option<AuthService>>,
                replace;

        /// Headers that are copied from the service's response to the request. Clients can't set
        /// them.
        forward_auth_headers: [#[serde(default)]] Vec<CopiedHeader>
            => [] Option<Vec<CopiedHeader>>, replace;

        /// Where clients are sent if the service answers 401, or "off". It may contain variables.
        forward_auth_redirect: [#[serde(default, deserialize_with = "access::unless_off")]]
                Option<Template>
            => [#[serde(default, deserialize_with = "access::override_or_off")]
                #[schemars(with = "Option<String>")]] Option<Option<Template>>,
                replace;

        /// Maximum request rate of all clients combined, like "500/s". Unlimited by default. A
        /// route's limit applies in addition to its site's.
        max_requests: [] Option<Rate> => [] Option<Rate>, replace_optional;

        /// Maximum request rates for each client, or for each value of another key.
        rate_limits: [#[serde(default, deserialize_with = "rate_limit::list")]] Vec<RateLimit>
            => [#[serde(default, deserialize_with = "rate_limit::optional_list")]]
                Option<Vec<RateLimit>>, replace;

        /// Maximum request body size in bytes. Defaults to `limits.body-bytes`.
        #[serde(default, with = "units::optional_size")]
        #[schemars(with = "Option<units::Size>")]
        body_bytes: [] Option<usize> => [] Option<usize>, replace_optional;

        /// How long a request or response body may make no progress. Defaults to `timeouts.stall`.
        #[schemars(with = "Option<units::Duration>")]
        stall: [#[serde(default, with = "units::optional_duration")]] Option<Duration>
            => [#[serde(default, deserialize_with = "site::timeout")]]
                Option<Duration>, replace_optional;

        /// Time from the end of a request to the upstream's response head. Defaults to
        /// `timeouts.upstream-response`, or to `stall` if that is longer.
        #[serde(default, deserialize_with = "site::timeout")]
        #[schemars(with = "Option<units::Duration>")]
        upstream_response: [] Option<Duration> => [] Option<Duration>, replace_optional;

        /// Time from the start of the upstream request to the end of its response. Unlimited by
        /// default.
        #[serde(default, deserialize_with = "site::timeout")]
        #[schemars(with = "Option<units::Duration>")]
        exchange_timeout: [] Option<Duration> => [] Option<Duration>, replace_optional;

        /// Idle timeout of WebSockets and other upgraded connections. Defaults to `timeouts.idle`,
        /// or to `stall` if that is longer.
        #[serde(default, deserialize_with = "site::timeout")]
        #[schemars(with = "Option<units::Duration>")]
        tunnel_idle: [] Option<Duration> => [] Option<Duration>, replace_optional;

        /// The value of `Strict-Transport-Security` on every response, or "off".
        hsts: [#[serde(default, deserialize_with = "site::hsts")]] Option<Hsts>
            => [#[serde(default, deserialize_with = "site::override_hsts")]
                #[schemars(with = "Option<String>")]] Option<Option<Hsts>>, replace;

        /// Headers added to every response, as "Name: value", besides inherited ones of other
        /// names. They replace upstream headers of the same name, except for `Set-Cookie`, `Vary`
        /// and `Link`. Values may contain variables. "on-success Name: value" is not sent with
        /// errors or to refused clients.
        #[serde(default)]
        add_headers: [] Vec<AddedField> => [] Vec<AddedField>, extend;

        /// Like `add-headers`, but upstream headers of the same name are kept.
        #[serde(default)]
        append_headers: [] Vec<AddedField> => [] Vec<AddedField>, extend;

        /// Headers removed from every response. A route also removes those that its site adds.
        #[serde(default)]
        remove_headers: [] Vec<RemovedField> => [] Vec<RemovedField>, extend;

        /// Headers added to every upstream request, as "Name: value", besides inherited ones of
        /// other names. They replace client headers of the same name. Values may contain variables,
        /// like `$remote_addr`.
        #[serde(default)]
        add_request_headers: [] Vec<AddedField> => [] Vec<AddedField>, extend;

        /// Like `add-request-headers`, but client headers of the same name are kept.
        #[serde(default)]
        append_request_headers: [] Vec<AddedField> => [] Vec<AddedField>, extend;

        /// Headers removed from every upstream request. A route also removes those that its site
        /// adds.
        #[serde(default)]
        remove_request_headers: [] Vec<RemovedField> => [] Vec<RemovedField>, extend;

        /// The `Host` header of upstream requests, unless an `[[upstream]]` has its own: a host,
        /// which may contain variables; "$proxy_host" for that of `to`; or "off" for the client's.
        host_header: [#[serde(default, deserialize_with = "access::unless_off")]]
                Option<HostTemplate>
            => [#[serde(default, deserialize_with = "access::override_or_off")]
                #[schemars(with = "Option<String>")]] Option<Option<HostTemplate>>,
                replace;

        /// Whether to rewrite references to the upstream's address, or to the site without HTTPS,
        /// in response headers so that they point to the site.
        rewrite_location: [#[serde(default = "default_true")]] bool
            => [] Option<bool>, replace;

        /// Whether to rewrite WebDAV's `Destination` header to the upstream's scheme.
        rewrite_destination: [#[serde(default)]] bool => [] Option<bool>, replace;

        /// Attributes for the upstream's cookies, as "NAME: Secure; SameSite=Lax". "*" stands for
        /// any name. The first matching entry applies.
        cookie_attributes: [#[serde(default)]] Vec<CookieAttributes>
            => [] Option<Vec<CookieAttributes>>, replace;

        /// Replacements for the start of the `Path` of the upstream's cookies, as "/app/: /". The
        /// first matching entry applies.
        cookie_paths: [#[serde(default)]] Vec<CookiePath>
            => [] Option<Vec<CookiePath>>, replace;

        /// Directory with pages like `502.html` for errors of this proxy.
        error_pages: [] Option<PathBuf> => [] Option<PathBuf>, replace_optional;

        /// Statuses for which the upstream's response is replaced by the page in `error-pages`.
        intercept_errors: [#[serde(default)]] Vec<ErrorStatus>
            => [] Option<Vec<ErrorStatus>>, replace;

        /// Protocols that clients may switch to besides WebSockets, like "tcp" or "SPDY/3.1".
        /// "*" stands for all that may be listed.
        upgrades: [#[serde(default)]] Vec<UpgradeProtocol>
            => [] Option<Vec<UpgradeProtocol>>, replace;

        /// Content codings for responses, in order of preference. If empty, compression is
        /// disabled.
        compress: [#[serde(default)]] Vec<Coding> => [] Option<Vec<Coding>>, replace;

        /// Minimum size of a response to compress, in bytes.
        // Shorter responses fit into one packet: compressing costs more than it saves.
        compress_min_size: [#[serde(default = "units::number::<1024, usize>", with = "units::size")]
                #[schemars(with = "units::Size")]] usize
            => [#[serde(default, with = "units::optional_size")]
                #[schemars(with = "Option<units::Size>")]] Option<usize>, replace;
    }};
}

/// Adds the fields of a site to a struct.
macro_rules! site_struct {
    (
        { $(#[$($outer:tt)*])* $vis:vis struct $name:ident { $($fields:tt)* } }
        $($(#[$($both:tt)*])* $key:ident: [$($own:tt)*] $kind:ty
            => $other:tt $unused:ty, $rule:ident;)*
    ) => {
        $(#[$($outer)*])*
        $vis struct $name {
            $($fields)*
            $($(#[$($both)*])* $($own)* pub $key: $kind,)*
        }
    };
}

/// Adds the overrides to a struct, and a method that applies them.
macro_rules! override_struct {
    (
        { $(#[$($outer:tt)*])* $vis:vis struct $name:ident { $($fields:tt)* } }
        $($(#[$($both:tt)*])* $key:ident: $other:tt $unused:ty
            => [$($own:tt)*] $kind:ty, $rule:ident;)*
    ) => {
        $(#[$($outer)*])*
        #[allow(clippy::option_option, reason = "\"off\" differs from an absent key")]
        $vis struct $name {
            $($fields)*
            $($(#[$($both)*])* $($own)* pub $key: $kind,)*
        }

        impl $name {
            /// Applies the HTTP settings. Those whose field names `is_fixed` accepts are not
            /// replaced.
            fn override_keys(&self, settings: &mut SiteSettings, is_fixed: impl Fn(&str) -> bool) {
                $(super::http_settings::$rule(
                    &mut settings.$key,
                    &self.$key,
                    is_fixed(stringify!($key)),
                );)*
            }
        }
    };
}

pub(super) use {http_settings, override_struct, site_struct};

#[allow(clippy::ref_option, reason = "all rules are called alike")]
pub(super) fn replace<T: Clone>(setting: &mut T, value: &Option<T>, is_fixed: bool) {
    if !is_fixed && let Some(value) = value {
        setting.clone_from(value);
    }
}

#[allow(clippy::ref_option, reason = "all rules are called alike")]
pub(super) fn replace_optional<T: Clone>(
    setting: &mut Option<T>,
    value: &Option<T>,
    is_fixed: bool,
) {
    if !is_fixed && value.is_some() {
        setting.clone_from(value);
    }
}

pub(super) fn extend<T: Clone>(setting: &mut Vec<T>, values: &[T], _is_fixed: bool) {
    setting.extend_from_slice(values);
}
