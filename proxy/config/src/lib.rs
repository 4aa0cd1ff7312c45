//! Reads the proxy's configuration, and imports nginx's.
//!
//! This is a crate of its own so that it is optimized for size, and so that compiling `hsm-proxy`
//! takes less memory.
//!
//! Mark functions that run for each request `#[inline]`: then they are optimized for speed.

pub mod config;
pub mod file_io;
pub mod header_name;
pub mod import;
pub mod prefix_map;
pub mod script_name;
pub mod snapshot;
pub mod trust;
pub mod url_path;
