//! The clients that benchmarks share with tests. Never shipped.

pub mod http3;
