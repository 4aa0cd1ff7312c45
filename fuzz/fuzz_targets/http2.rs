//! Fuzzes HTTP/2 frames and HPACK.
#![no_main]

use hsm_proxy::fuzz::HTTP2 as TARGET;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.run(input));
