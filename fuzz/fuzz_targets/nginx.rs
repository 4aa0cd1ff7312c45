//! Fuzzes the nginx parser.
#![no_main]

use hsm_proxy::fuzz::NGINX as TARGET;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.run(input));
