//! Fuzzes HTTP/3 frames and QPACK.
#![no_main]

use hsm_proxy::fuzz::HTTP3 as TARGET;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.run(input));
