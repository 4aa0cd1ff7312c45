//! Buffered reading of a file that may be growing.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use crate::chain;

/// Size of the buffer, in bytes.
const CAPACITY: usize = 64 << 10;

pub(crate) struct Window {
    file: File,
    buffer: Vec<u8>,
    /// Offset of the unconsumed bytes in the buffer.
    position: usize,
    /// Offset of the unconsumed bytes in the file.
    offset: u64,
}

impl Window {
    /// This many unconsumed bytes always contain a whole record, unless the record is invalid.
    pub(crate) const MAX_RECORD_LEN: usize = chain::MAX_BODY_LEN + chain::OVERHEAD;

    pub(crate) fn new(file: File) -> Self {
        Self { file, buffer: Vec::with_capacity(CAPACITY), position: 0, offset: 0 }
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Returns the buffered bytes that are not consumed yet.
    pub(crate) fn rest(&self) -> &[u8] {
        &self.buffer[self.position..]
    }

    /// Returns the unconsumed bytes, after a refill if they may lack part of the next record.
    pub(crate) fn next_record(&mut self) -> io::Result<&[u8]> {
        if self.rest().len() < Self::MAX_RECORD_LEN {
            self.fill()?;
        }
        Ok(self.rest())
    }

    /// Returns the file offset of the unconsumed bytes.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Consumes `length` bytes.
    pub(crate) fn advance(&mut self, length: usize) {
        self.position += length;
        self.offset += length as u64;
    }

    /// Continues at another offset, and refills the buffer.
    pub(crate) fn seek(&mut self, offset: u64) -> io::Result<()> {
        self.offset = offset;
        self.fill()
    }

    /// Refills the buffer. The unconsumed bytes are read again, because an incomplete record may
    /// have been moved aside and overwritten meanwhile.
    pub(crate) fn fill(&mut self) -> io::Result<()> {
        self.position = 0;
        self.buffer.clear();
        self.file.seek(SeekFrom::Start(self.offset))?;
        Read::by_ref(&mut self.file).take(CAPACITY as u64).read_to_end(&mut self.buffer)?;
        Ok(())
    }
}
