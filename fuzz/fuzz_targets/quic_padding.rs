//! Fuzzes the removal of QUIC padding.
#![no_main]

use hsm_proxy::fuzz::QUIC_PADDING as TARGET;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.run(input));
