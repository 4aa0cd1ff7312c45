//! Fuzzes the parser of upstream responses.
#![no_main]

use hsm_proxy::fuzz::UPSTREAM_RESPONSE as TARGET;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.run(input));
