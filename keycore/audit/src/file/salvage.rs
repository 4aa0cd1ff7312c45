//! Reads the intact records of a damaged segment.
//!
//! Headers and records both end with a head, so a record can be verified against the 32 bytes
//! before it, wherever it is found.

use std::io;
use std::path::Path;

use crate::chain::{self, Chain, Head};
use crate::entry::Entry;
use crate::file::open_regular;
use crate::file::segment::{HEADER_LEN, Header};
use crate::window::Window;

/// The result of [`walk`].
pub(crate) struct Walk {
    /// The header, if it is valid.
    pub(crate) header: Option<Header>,
    /// The chain after the last record, unless the segment ends with damage.
    pub(crate) end: Option<Chain>,
    /// The offset of the first damage.
    pub(crate) damaged_at: Option<u64>,
}

/// An intact record.
pub(crate) struct Intact<'a> {
    pub(crate) before: Chain,
    pub(crate) after: Chain,
    pub(crate) entry: Entry<'a>,
    pub(crate) bytes: &'a [u8],
    /// The offset after the record.
    pub(crate) end: u64,
}

/// Calls `on_record` with every intact record of the segment that is named after record `first`.
pub(crate) fn walk(
    path: &Path,
    first: u64,
    on_record: &mut dyn FnMut(&Intact<'_>),
) -> io::Result<Walk> {
    let mut window = Window::new(open_regular(path)?);
    let header = Header::decode(window.next_record()?).ok().filter(|header| header.first == first);
    let mut damaged_at = header.is_none().then_some(0);
    window.seek(HEADER_LEN)?;
    let mut end = match header {
        Some(header) => Some(header.chain()),
        None => resynchronize(&mut window, None)?,
    };
    while let Some(before) = end
        && !window.next_record()?.is_empty()
    {
        let mut after = before;
        if let Ok((entry, length)) = after.verify_next(window.rest()) {
            if window.offset() == HEADER_LEN && before.boot != after.boot {
                damaged_at.get_or_insert(0);
            }
            on_record(&Intact {
                before,
                after,
                entry,
                bytes: &window.rest()[..length],
                end: window.offset() + length as u64,
            });
            window.advance(length);
            end = Some(after);
        } else {
            damaged_at.get_or_insert(window.offset());
            end = resynchronize(&mut window, Some(before.head))?;
        }
    }
    Ok(Walk { header, end, damaged_at })
}

/// Advances a window, which must be past the header, to the next intact record. Returns the chain
/// before that record, or `None` at the end of the file. `expected` is the head at the window's
/// position, if it is known.
pub(crate) fn resynchronize(
    window: &mut Window,
    expected: Option<Head>,
) -> io::Result<Option<Chain>> {
    let start = window.offset();
    window.seek(start - 32)?;
    let stored = window.rest().first_chunk().copied();
    window.seek(start)?;
    let Some(mut stored) = stored else { return Ok(None) };
    // If only a stored head is damaged, its correct value still verifies the next record.
    let recomputed = expected
        .zip(chain::parse(window.rest()).ok())
        .map(|(head, (body, _))| (start + (body.len() + chain::OVERHEAD) as u64, head.after(body)));
    let known = [expected.map(|head| (start, head)), recomputed];
    loop {
        let offset = window.offset();
        let bytes = window.next_record()?;
        let Some(&byte) = bytes.first() else { return Ok(None) };
        let known = known.iter().flatten().filter(|(at, _)| *at == offset).map(|(_, head)| *head);
        if let Some(chain) = known.chain([Head(stored)]).find_map(|head| chain_before(bytes, head))
        {
            return Ok(Some(chain));
        }
        stored.rotate_left(1);
        stored[31] = byte;
        window.advance(1);
    }
}

/// Whether an intact record follows the start of `bytes`, which then is no incomplete last record.
pub(crate) fn has_later_record(bytes: &[u8]) -> bool {
    let mut splits = (0..bytes.len()).filter_map(|offset| bytes[offset..].split_first_chunk());
    splits.any(|(head, rest)| chain_before(rest, Head(*head)).is_some())
}

/// Returns the chain before the record at the start of `bytes`, if that record follows `head`.
fn chain_before(bytes: &[u8], head: Head) -> Option<Chain> {
    let (next, boot) = chain::sequence_and_boot(bytes).filter(|(next, _)| *next > 0)?;
    let before = Chain { next, head, boot };
    let mut after = before;
    after.verify_next(bytes).is_ok().then_some(before)
}
