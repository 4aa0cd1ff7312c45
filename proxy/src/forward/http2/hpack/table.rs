//! A mirror of the client's HPACK dynamic table (RFC 7541, section 2.3.2).

use std::collections::VecDeque;

use super::{LAST_STATIC, Reader, huffman};

/// The size of the table, which the proxy never changes (`SETTINGS_HEADER_TABLE_SIZE`).
pub(crate) const TABLE_SIZE: u16 = 4096;

/// The size of an entry in addition to its name and value (section 4.1).
const OVERHEAD: usize = 32;

/// The bit pattern of a literal field with incremental indexing (section 6.2.1).
const INCREMENTAL_INDEXING: u8 = 0x40;

/// The entries of a client's dynamic table, still in encoded form.
///
/// Nothing is decoded on the request path, so entry sizes are only lower bounds, and the mirror may
/// retain entries that the client has evicted. That is harmless, because entries are indexed from
/// the newest.
#[derive(Default)]
pub(crate) struct Table {
    /// The newest is at the front.
    entries: VecDeque<Entry>,
    size: usize,
}

struct Entry {
    /// The encoded field that adds this entry, with no reference to other dynamic entries.
    field: Box<[u8]>,
    /// The offset of the value in `field`.
    value_offset: usize,
    size: usize,
}

impl Table {
    /// Applies the insertions of a complete header block. Returns `None` if the block is malformed.
    pub(crate) fn update(&mut self, block: &[u8]) -> Option<()> {
        let mut rest = Reader { bytes: block, offset: 0 };
        while let Some(&first) = block.get(rest.offset) {
            let prefix = match first {
                0x80.. => 7,
                INCREMENTAL_INDEXING.. => 6,
                // A size update only evicts old entries, so it can be ignored.
                0x20.. => 5,
                _ => 4,
            };
            let index = rest.integer(prefix)?;
            if prefix == 7 || prefix == 5 {
                continue;
            }
            let name_offset = rest.offset;
            if index == 0 {
                rest.string()?;
            }
            let value_offset = rest.offset;
            rest.string()?;
            if prefix == 6 {
                self.add(
                    index,
                    &block[name_offset..value_offset],
                    &block[value_offset..rest.offset],
                )?;
            }
        }
        Some(())
    }

    fn add(&mut self, index: usize, name: &[u8], value: &[u8]) -> Option<()> {
        let field = match index.checked_sub(LAST_STATIC + 1) {
            None => [&[INCREMENTAL_INDEXING | index as u8], name, value].concat(),
            Some(position) => {
                let name_entry = self.entries.get(position)?;
                [&name_entry.field[..name_entry.value_offset], value].concat()
            }
        };
        let mut entry =
            Entry { value_offset: field.len() - value.len(), field: field.into(), size: 0 };
        // No byte has a code of more than 30 bits, and there are at most 7 bits of padding.
        entry.size = entry.size_by(|code| (code.len() * 8).saturating_sub(7) / 30);
        self.size += entry.size;
        self.entries.push_front(entry);
        self.evict();
        Some(())
    }

    /// Computes the decoded entry sizes, and evicts the entries that no longer fit.
    pub(crate) fn trim(&mut self) {
        for entry in &mut self.entries {
            entry.size = entry.size_by(|code| huffman::decode(code).map_or(0, |text| text.len()));
        }
        self.size = self.entries.iter().map(|entry| entry.size).sum();
        self.evict();
        self.entries.shrink_to_fit();
    }

    fn evict(&mut self) {
        while self.size > TABLE_SIZE.into()
            && let Some(oldest) = self.entries.pop_back()
        {
            self.size -= oldest.size;
        }
    }

    /// A header block that adds all entries to an empty table.
    pub(crate) fn block(&self) -> Vec<u8> {
        self.entries.iter().rev().flat_map(|entry| &entry.field).copied().collect()
    }
}

impl Entry {
    /// Returns the entry's size, using `length_of` for Huffman-coded strings. A name from the
    /// static table is not counted.
    fn size_by(&self, length_of: impl Fn(&[u8]) -> usize) -> usize {
        let mut rest = Reader { bytes: &self.field, offset: 1 };
        let lengths = std::iter::from_fn(|| rest.string())
            .map(|(is_huffman, bytes)| if is_huffman { length_of(bytes) } else { bytes.len() });
        OVERHEAD + lengths.sum::<usize>()
    }
}
