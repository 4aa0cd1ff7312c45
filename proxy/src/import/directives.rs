//! Classifies nginx's directives. One that is not listed here may restrict requests, so its block
//! is refused.

use super::notes::{Note, Notes, Severity};
use super::syntax::Directive;

/// The kind of block that contains a directive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Context {
    Http,
    Server,
    Location,
    If,
    LimitExcept,
}

enum Class {
    /// Another module translates or reports it.
    Translated,
    Unneeded,
    Ignored(&'static str),
    Unsupported(&'static str),
}

/// Translated directives that nested blocks inherit. In all lists, `*` stands for any ending.
const INHERITED: &str = "
    add_header allow auth_basic auth_basic_user_file auth_request auth_request_set brotli
    brotli_static client_body_timeout client_max_body_size default_type deny disable_symlinks
    error_page expires grpc_connect_timeout grpc_hide_header grpc_read_timeout grpc_send_timeout
    grpc_set_header grpc_ssl_certificate grpc_ssl_name grpc_ssl_trusted_certificate grpc_ssl_verify
    gzip gzip_min_length gzip_static index keepalive_timeout limit_conn limit_req limit_req_dry_run
    proxy_buffering proxy_connect_timeout proxy_hide_header proxy_method proxy_pass_request_body
    proxy_pass_request_headers proxy_read_timeout proxy_redirect proxy_request_buffering
    proxy_send_timeout proxy_set_body proxy_set_header proxy_ssl_certificate proxy_ssl_name
    proxy_ssl_trusted_certificate proxy_ssl_verify real_ip_header root satisfy send_timeout
    set_real_ip_from types";

/// Translated directives of `http` and `server`.
const TLS: &str = "
    client_header_timeout ssl ssl_certificate ssl_certificate_key ssl_client_certificate ssl_crl
    ssl_ocsp ssl_protocols ssl_reject_handshake ssl_stapling_file ssl_trusted_certificate
    ssl_verify_client ssl_verify_depth";

const UNNEEDED: &str = "
    absolute_redirect aio* brotli_* charset_map charset_types chunked_transfer_encoding
    client_body_buffer_size client_body_in_single_buffer client_body_temp_path
    client_header_buffer_size connection_pool_size daemon directio* env error_log events fastcgi_*
    grpc_buffer_size grpc_socket_keepalive grpc_ssl_certificate_key grpc_ssl_server_name gzip_*
    http2* http3* keepalive_disable keepalive_requests keepalive_time limit_conn_log_level
    limit_req_log_level lingering_* load_module lock_file log_format log_not_found log_subrequest
    map_hash_* master_process msie_* open_file_cache* open_log_file_cache output_buffers pcre_jit
    pid port_in_redirect postpone_output proxy_buffer_size proxy_buffers proxy_busy_buffers_size
    proxy_cache_* proxy_headers_hash_* proxy_http_version proxy_max_temp_file_size proxy_no_cache
    proxy_pass_header proxy_socket_keepalive proxy_ssl_certificate_key proxy_ssl_server_name
    proxy_ssl_session_reuse proxy_temp_* quic_* read_ahead real_ip_recursive recursive_error_pages
    request_pool_size reset_timedout_connection resolver resolver_timeout rewrite_log scgi_*
    send_lowat sendfile* server_name_in_redirect server_names_hash_* server_tokens ssl_buffer_size
    ssl_dhparam ssl_early_data ssl_prefer_server_ciphers ssl_session_cache ssl_session_ticket_key
    ssl_session_tickets ssl_session_timeout ssl_stapling_responder ssl_stapling_verify
    subrequest_output_buffer_size tcp_nodelay tcp_nopush thread_pool timer_resolution types_hash_*
    underscores_in_headers uninitialized_variable_warn user uwsgi_* variables_hash_* worker_*";

/// Directives without an equivalent that grant no access when they are left out.
const IGNORED: &[(&str, &str)] = &[
    ("access_log", "set `access` in [log], which applies to all sites"),
    (
        "add_after_body add_before_body charset override_charset source_charset ssi* sub_filter*",
        "responses are not modified",
    ),
    ("add_trailer more_set_headers more_clear_headers", "use `add-headers` or `remove-headers`"),
    ("autoindex* fancyindex* random_index", "directories are not listed"),
    (
        "etag gunzip* if_modified_since max_ranges proxy_force_ranges proxy_ignore_* slice",
        "there is no such setting",
    ),
    ("geo geoip* map split_clients", "its variable is not available"),
    (
        "grpc_intercept_errors proxy_intercept_errors",
        "the upstream's error responses are passed on",
    ),
    ("grpc_next_upstream* proxy_next_upstream*", "see `retries` in [[upstream]]"),
    ("ignore_invalid_headers merge_slashes", "see docs/http-behaviour.md"),
    ("large_client_header_buffers", "see `header-bytes` in [limits]"),
    ("limit_conn_status limit_req_status", "rate limits respond with 429"),
    ("limit_rate limit_rate_after proxy_limit_rate", "bandwidth is not limited"),
    ("mail", "only HTTP is imported"),
    ("mirror mirror_request_body", "requests are not mirrored"),
    ("proxy_bind", "the kernel selects the source address"),
    ("proxy_cache proxy_store*", "responses are not cached"),
    ("proxy_cookie_*", "cookies are not rewritten"),
    (
        "proxy_ssl_ciphers proxy_ssl_protocols proxy_ssl_verify_depth ssl_ciphers ssl_ecdh_curve",
        "TLS parameters are fixed; see docs/tls.md",
    ),
    ("ssl_password_file", "decrypt the key to import it"),
    ("ssl_stapling", "OCSP responses are not fetched; see `ocsp` in docs/tls.md"),
    ("stream", "only HTTP is imported; see [[passthrough]]"),
];

/// Returns the refusal for the first directive of a block that is not supported there.
pub(super) fn unsupported(block: &[Directive], context: Context) -> Option<Note> {
    block.iter().find_map(|directive| match classify(directive, context) {
        Class::Unsupported(reason) => Some(Note::refused(directive, reason)),
        _ => None,
    })
}

/// Reports the directives that are never translated, in a block and the blocks within it.
pub(super) fn report(block: &[Directive], context: Context, notes: &Notes) {
    for directive in block {
        match classify(directive, context) {
            Class::Unneeded => notes.add(Note::new(Severity::Unneeded, directive, "")),
            Class::Ignored(reason) => notes.ignored(directive, reason),
            Class::Unsupported(reason) => notes.add(Note::refused(directive, reason)),
            Class::Translated => match &*directive.name {
                "location" => report(directive.children(), Context::Location, notes),
                "if" => report(directive.children(), Context::If, notes),
                "limit_except" => report(directive.children(), Context::LimitExcept, notes),
                _ => {}
            },
        }
    }
}

fn classify(directive: &Directive, context: Context) -> Class {
    let name = &*directive.name;
    let is_in = |list: &str| {
        list.split_ascii_whitespace().any(|entry| match entry.strip_suffix('*') {
            Some(start) => name.starts_with(start),
            None => name == entry,
        })
    };
    let is_translated = match context {
        Context::Http => {
            is_in("server upstream limit_conn_zone limit_req_zone")
                || is_in(INHERITED)
                || is_in(TLS)
        }
        Context::Server => {
            is_in("break if listen location return rewrite server_name set try_files")
                || is_in(INHERITED)
                || is_in(TLS)
        }
        Context::Location => {
            is_in("alias break grpc_pass if internal limit_except location proxy_pass return")
                || is_in("rewrite set try_files")
                || is_in(INHERITED)
        }
        Context::If => is_in("add_header break expires gzip proxy_pass return rewrite root set"),
        Context::LimitExcept => is_in("allow auth_basic auth_basic_user_file deny proxy_pass"),
    };
    if is_translated {
        let is_block = is_in("if limit_except location server types upstream");
        return match is_block == directive.block.is_some() {
            true => Class::Translated,
            false => Class::Unsupported("its ; or its block is missing"),
        };
    }
    let is_websocket_map = name == "map" && directive.value() == "$http_upgrade";
    if is_in("fastcgi_pass scgi_pass uwsgi_pass") {
        Class::Unsupported("only HTTP upstreams are supported: keep nginx behind the proxy for it")
    } else if name.contains("lua") || is_in("js_* perl*") {
        Class::Unsupported("scripts are not supported, and may restrict requests")
    } else if is_websocket_map || is_in(UNNEEDED) {
        Class::Unneeded
    } else if let Some((_, reason)) = IGNORED.iter().find(|(names, _)| is_in(names)) {
        let is_off =
            directive.value() == "off" && !is_in("etag ignore_invalid_headers merge_slashes");
        if is_off { Class::Unneeded } else { Class::Ignored(reason) }
    } else {
        Class::Unsupported("it is not supported in this block, and may restrict requests")
    }
}
