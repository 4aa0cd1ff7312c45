//! Fuzzes the inspection of HTTP/1 requests.
#![no_main]

use hsm_proxy::fuzz::HTTP1_REQUEST as TARGET;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.run(input));
