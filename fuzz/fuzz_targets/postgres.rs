//! Fuzzes the negotiation of TLS with PostgreSQL clients.
#![no_main]

use hsm_proxy::fuzz::POSTGRES as TARGET;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.run(input));
