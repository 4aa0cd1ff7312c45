//! Fuzzes path readings and route selection.
#![no_main]

use hsm_proxy::fuzz::PATH as TARGET;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.run(input));
