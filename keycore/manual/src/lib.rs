//! The released paths of items that are now in [`keycore_service::manual`].

pub use keycore_service::manual::{Manual, parse_with_version, try_parse_with_version};
