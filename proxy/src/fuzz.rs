//! The fuzz targets of the proxy's parsers; see `fuzz/README.md`. This is not a public API.

use hsm_proxy_config::import::fuzz as nginx;

pub use crate::forward::{HTTP1_REQUEST, HTTP2, HTTP3};
pub use crate::fuzz_target::Target;
pub use crate::peers::postgres::fuzz::POSTGRES;
pub use crate::peers::proxy_protocol::fuzz::PROXY_HEADER;
pub use crate::sites::routes::fuzz::PATH;
pub use crate::tls::handshake::{CLIENT_HELLO, QUIC_PADDING};
pub use crate::upstream::{UPSTREAM_FRAMES, UPSTREAM_RESPONSE};

/// The input is a configuration file. It is ignored if it could include other files.
pub const NGINX: Target =
    Target { check: |bytes, _| nginx::check(bytes, crate::import::PARSERS), seeds: nginx::SEEDS };

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::collection::vec;
    use proptest::prelude::{any, prop_assert};
    use proptest::sample::{Index, select};
    use proptest::test_runner::{Config, TestRunner};

    use super::*;

    /// Runs a target on its seeds, and on mutations of them.
    fn mutate(target: &Target) {
        for seed in target.seeds {
            for size in [0, 1, 7] {
                assert!(target.accepts(seed, size), "{} in reads of {size}", seed.escape_ascii());
            }
        }
        let edit = (any::<(Index, Index, u8)>(), 0..6_usize, select(target.seeds), 0..4_u8);
        let cases = (select(target.seeds), vec(edit, 1..4), any::<u8>());
        let accepted = Cell::new(0_usize);
        let config = Config { failure_persistence: None, ..Config::default() };
        let result = TestRunner::new(config).run(&cases, |(seed, edits, size)| {
            let mut bytes = seed.to_vec();
            for ((position, source, byte), length, other, kind) in edits {
                let start = position.index(bytes.len() + 1);
                let copied = other[source.index(other.len())..].iter().copied();
                let (removed, inserted) = match kind {
                    0 => (1, vec![byte]),
                    1 => (length, Vec::new()),
                    2 => (length, copied.take(length).collect()),
                    _ => (0, copied.take(usize::from(byte) / 8).collect()),
                };
                bytes.splice(start..bytes.len().min(start + removed), inserted);
            }
            let outcome = std::panic::catch_unwind(|| target.accepts(&bytes, size));
            prop_assert!(outcome.is_ok(), "{} in reads of {}", bytes.escape_ascii(), size);
            accepted.update(|count| count + usize::from(matches!(outcome, Ok(true))));
            Ok(())
        });
        result.unwrap();
        assert!(accepted.get() > 0, "no mutation is valid");
    }

    #[test]
    fn upstream_response() {
        mutate(&UPSTREAM_RESPONSE);
    }

    #[test]
    fn upstream_frames() {
        mutate(&UPSTREAM_FRAMES);
    }

    #[test]
    fn http1_request() {
        mutate(&HTTP1_REQUEST);
    }

    #[test]
    fn http2() {
        mutate(&HTTP2);
    }

    #[test]
    fn http3() {
        mutate(&HTTP3);
    }

    #[test]
    fn client_hello() {
        mutate(&CLIENT_HELLO);
    }

    #[test]
    fn quic_padding() {
        mutate(&QUIC_PADDING);
    }

    #[test]
    fn proxy_header() {
        mutate(&PROXY_HEADER);
    }

    #[test]
    fn postgres() {
        mutate(&POSTGRES);
    }

    #[test]
    fn path() {
        mutate(&PATH);
    }

    #[test]
    fn nginx() {
        mutate(&NGINX);
    }
}
