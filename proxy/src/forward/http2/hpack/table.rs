//! A copy of the table of header fields that a client refers to (RFC 7541, section 2.3.2).

use std::collections::VecDeque;

use super::{LAST_STATIC, Reader, huffman};

/// The size of the table, which the proxy never changes (`SETTINGS_HEADER_TABLE_SIZE`).
pub(crate) const TABLE_SIZE: u16 = 4096;

/// What an entry counts besides its name and value (section 4.1).
const OVERHEAD: usize = 32;

/// The first bits of a field that is added to the table (section 6.2.1).
const ADDED: u8 = 0x40;

/// The entries of a client's table, as it has written them.
///
/// Nothing is decoded while requests come, so sizes are only known to be at least so much, and
/// there may be older entries than the client has. Those do no harm: entries are numbered from the
/// newest.
#[derive(Default)]
pub(crate) struct Table {
    /// The newest is at the front.
    entries: VecDeque<Entry>,
    size: usize,
}

struct Entry {
    /// The field that adds this entry, without a reference to another.
    field: Box<[u8]>,
    /// Where its value begins.
    value_at: usize,
    size: usize,
}

impl Table {
    /// Adds what a complete header block adds. `None` if it is malformed.
    pub(crate) fn follow(&mut self, block: &[u8]) -> Option<()> {
        let mut rest = Reader { bytes: block, at: 0 };
        while let Some(&first) = block.get(rest.at) {
            let prefix = match first {
                0x80.. => 7,
                ADDED.. => 6,
                // A smaller size only drops old entries.
                0x20.. => 5,
                _ => 4,
            };
            let index = rest.integer(prefix)?;
            if prefix == 7 || prefix == 5 {
                continue;
            }
            let name_at = rest.at;
            if index == 0 {
                rest.string()?;
            }
            let value_at = rest.at;
            rest.string()?;
            if prefix == 6 {
                self.add(index, &block[name_at..value_at], &block[value_at..rest.at])?;
            }
        }
        Some(())
    }

    fn add(&mut self, index: usize, name: &[u8], value: &[u8]) -> Option<()> {
        let field = match index.checked_sub(LAST_STATIC + 1) {
            None => [&[ADDED | index as u8], name, value].concat(),
            Some(at) => {
                let named = self.entries.get(at)?;
                [&named.field[..named.value_at], value].concat()
            }
        };
        let mut entry = Entry { value_at: field.len() - value.len(), field: field.into(), size: 0 };
        // No byte has a code of more than 30 bits, and there are at most 7 bits of padding.
        entry.size = entry.size_by(|code| (code.len() * 8).saturating_sub(7) / 30);
        self.size += entry.size;
        self.entries.push_front(entry);
        self.drop_oldest();
        Some(())
    }

    /// Drops the entries that turn out to be too old when all are decoded.
    pub(crate) fn trim(&mut self) {
        for entry in &mut self.entries {
            entry.size = entry.size_by(|code| huffman::decode(code).map_or(0, |text| text.len()));
        }
        self.size = self.entries.iter().map(|entry| entry.size).sum();
        self.drop_oldest();
        self.entries.shrink_to_fit();
    }

    fn drop_oldest(&mut self) {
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
    /// The size without a name from the static table, if compressed strings have these lengths.
    fn size_by(&self, length_of: impl Fn(&[u8]) -> usize) -> usize {
        let mut rest = Reader { bytes: &self.field, at: 1 };
        let lengths = std::iter::from_fn(|| rest.string())
            .map(|(is_huffman, bytes)| if is_huffman { length_of(bytes) } else { bytes.len() });
        OVERHEAD + lengths.sum::<usize>()
    }
}
