//! The searcher's moves, and the two ways of combining them.

mod acme;
mod changes;
mod creation;
mod usage;
mod wrapping;

use super::search::Search;

/// Maximum number of attempts at a random sequence, most of which the engine refuses.
const MAX_ATTEMPTS: usize = 300;

/// The moves that take nothing away from a key, unless the engine accepts what it should refuse.
const MOVES: [fn(&mut Search<'_>); 11] = [
    wrapping::wrap,
    wrapping::wrap_for_public_key,
    wrapping::unwrap,
    creation::derive,
    creation::encapsulate,
    creation::decapsulate,
    usage::sign,
    acme::finalize,
    usage::encrypt_and_decrypt,
    usage::decrypt_inputs,
    changes::loosen,
];

/// Makes every move whose arguments are the results of fewer than `depth` moves.
///
/// The results of all moves accumulate in one engine, so that sequences need not be run one by one.
pub(super) fn exhaust(search: &mut Search<'_>, depth: usize) {
    prepare(search);
    search.max_depth = depth;
    for _ in 0..depth {
        for make in MOVES {
            make(search);
            usage::query_oracles(search);
        }
    }
    changes::restrict(search);
    changes::administer(search);
}

/// Makes random moves until the engine has accepted `length` requests.
pub(super) fn walk(search: &mut Search<'_>, length: usize) {
    prepare(search);
    let end = search.accepted + length;
    let others: [fn(&mut Search<'_>); 3] = [changes::restrict, wrapping::join, wrapping::unwrap];
    for _ in 0..MAX_ATTEMPTS {
        for make in search.pick(MOVES.into_iter().chain(others)) {
            make(search);
        }
        usage::query_oracles(search);
        if search.accepted >= end {
            break;
        }
    }
}

fn prepare(search: &mut Search<'_>) {
    creation::create_keys(search);
    wrapping::wrap_offline(search);
}
