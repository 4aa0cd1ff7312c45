//! Fuzzes the reader of PROXY headers.
#![no_main]

use hsm_proxy::fuzz::PROXY_HEADER as TARGET;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.run(input));
