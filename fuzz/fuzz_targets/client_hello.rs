//! Fuzzes the readers of a ClientHello.
#![no_main]

use hsm_proxy::fuzz::CLIENT_HELLO as TARGET;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.run(input));
