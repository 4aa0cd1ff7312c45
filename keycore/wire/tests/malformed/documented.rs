//! The frames in `docs/internals/wire-samples.md`. `documents/golden.rs` checks that there is one
//! request and one reply for every operation.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;

const SAMPLES: &str = include_str!("../../../../docs/internals/wire-samples.md");

/// Frames by name: `Hello request`, `Hello reply`.
pub(crate) type Frames = BTreeMap<String, Vec<u8>>;

/// Parses the fenced blocks that begin with "```hex NAME".
pub(crate) fn documented() -> Frames {
    let mut frames = Frames::new();
    let mut lines = SAMPLES.lines();
    while let Some(line) = lines.next() {
        if let Some(name) = line.strip_prefix("```hex ") {
            let digits: String = lines.by_ref().take_while(|line| *line != "```").collect();
            let bytes = HEXLOWER.decode(digits.replace(' ', "").as_bytes()).unwrap();
            assert!(frames.insert(name.to_owned(), bytes).is_none(), "{name} is printed twice");
        }
    }
    frames
}
