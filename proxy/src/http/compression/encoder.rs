//! Streaming gzip, Brotli and zstd encoders.

use std::cell::Cell;
use std::io::{self, Write};

use bytes::Bytes;
use flate2::{Compress, FlushCompress};
use zstd::stream::{raw, zio};
use zstd::zstd_safe::CParameter;

use super::Coding;

/// Compression levels that are fast enough for responses that are compressed for one client only.
const GZIP_LEVEL: u32 = 5;
const BROTLI_QUALITY: u32 = 4;
const ZSTD_LEVEL: i32 = 3;

/// The size of the window in which repetitions are found, as a power of two: 128 KiB. This limits
/// the memory of each stream, here and at the client. RFC 9659 allows 8 MiB for zstd.
const WINDOW_LOG: u32 = 17;

/// The largest window that gzip allows.
const GZIP_WINDOW_LOG: u8 = 15;

/// Sizes of zstd's search tables, as powers of two: 256 KiB and 128 KiB.
const ZSTD_HASH_LOG: u32 = 16;
const ZSTD_CHAIN_LOG: u32 = 15;

thread_local! {
    /// The state of a worker's last response. A new one costs as much as compressing a small page.
    static SPARE_GZIP: Cell<Option<Compress>> = const { Cell::new(None) };
    static SPARE_ZSTD: Cell<Option<raw::Encoder<'static>>> = const { Cell::new(None) };
}

/// Compresses one response.
pub(crate) enum Encoder {
    Gzip(Compress, Vec<u8>),
    Brotli(Box<brotli::CompressorWriter<Vec<u8>>>),
    Zstd(zio::Writer<Vec<u8>, raw::Encoder<'static>>),
}

impl Encoder {
    /// Fails only if memory can't be allocated.
    pub(super) fn new(coding: Coding) -> io::Result<Self> {
        let out = Vec::new();
        Ok(match coding {
            Coding::Gzip => {
                let new =
                    || Compress::new_gzip(flate2::Compression::new(GZIP_LEVEL), GZIP_WINDOW_LOG);
                let spare = SPARE_GZIP.take().map(|mut state| {
                    state.reset();
                    state
                });
                Self::Gzip(spare.unwrap_or_else(new), out)
            }
            Coding::Brotli => Self::Brotli(Box::new(brotli::CompressorWriter::new(
                out,
                4096,
                BROTLI_QUALITY,
                WINDOW_LOG,
            ))),
            Coding::Zstd => {
                let mut encoder =
                    SPARE_ZSTD.take().map_or_else(|| raw::Encoder::new(ZSTD_LEVEL), Ok)?;
                encoder.set_parameter(CParameter::WindowLog(WINDOW_LOG))?;
                encoder.set_parameter(CParameter::HashLog(ZSTD_HASH_LOG))?;
                encoder.set_parameter(CParameter::ChainLog(ZSTD_CHAIN_LOG))?;
                Self::Zstd(zio::Writer::new(out, encoder))
            }
        })
    }

    /// Frees the states that this thread keeps for its next responses.
    pub(crate) fn release_spares() {
        SPARE_GZIP.take();
        SPARE_ZSTD.take();
    }

    /// Compresses a chunk of the response.
    pub(crate) fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        match self {
            Self::Gzip(state, out) => deflate(state, chunk, out, FlushCompress::None),
            Self::Brotli(encoder) => encoder.write_all(chunk),
            Self::Zstd(encoder) => encoder.write_all(chunk),
        }
    }

    /// Makes everything written so far readable for the client.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Gzip(state, out) => deflate(state, &[], out, FlushCompress::Sync),
            Self::Brotli(encoder) => encoder.flush(),
            Self::Zstd(encoder) => encoder.flush(),
        }
    }

    /// The number of compressed bytes that are ready.
    pub(crate) fn output_len(&self) -> usize {
        match self {
            Self::Gzip(_, out) => out.len(),
            Self::Brotli(encoder) => encoder.get_ref().len(),
            Self::Zstd(encoder) => encoder.writer().len(),
        }
    }

    /// Takes the compressed bytes that are ready.
    pub(crate) fn take(&mut self) -> Bytes {
        let out = match self {
            Self::Gzip(_, out) => out,
            Self::Brotli(encoder) => encoder.get_mut(),
            Self::Zstd(encoder) => encoder.writer_mut(),
        };
        std::mem::take(out).into()
    }

    /// Ends the response, and returns its last bytes.
    pub(crate) fn finish(self) -> io::Result<Bytes> {
        Ok(match self {
            Self::Gzip(mut state, mut out) => {
                deflate(&mut state, &[], &mut out, FlushCompress::Finish)?;
                SPARE_GZIP.set(Some(state));
                out
            }
            Self::Brotli(encoder) => encoder.into_inner(),
            Self::Zstd(mut encoder) => {
                encoder.finish()?;
                let (out, state) = encoder.into_inner();
                SPARE_ZSTD.set(Some(state));
                out
            }
        }
        .into())
    }
}

/// Compresses all of `input`. zlib is done when it leaves space in the output.
fn deflate(
    state: &mut Compress,
    mut input: &[u8],
    out: &mut Vec<u8>,
    flush: FlushCompress,
) -> io::Result<()> {
    loop {
        out.reserve(input.len() / 3 + 64);
        let before = state.total_in();
        state.compress_vec(input, out, flush)?;
        input = &input[(state.total_in() - before) as usize..];
        if input.is_empty() && out.len() < out.capacity() {
            return Ok(());
        }
    }
}
