//! Fuzzes the scanner of an HTTP/2 upstream's frames.
#![no_main]

use hsm_proxy::fuzz::UPSTREAM_FRAMES as TARGET;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.run(input));
