//! Certificate compression (RFC 8879).
//!
//! No handshake compresses anything. That would cost more than the rest of it, need more than a
//! fiber's stack, and clients could force it by cycling through names. A new Certificate message is
//! sent uncompressed while another thread compresses it for later handshakes.
//!
//! rustls's `CompressionCache` is not used, because it compresses on each miss and searches all
//! entries under a mutex.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::{Arc, LazyLock, PoisonError, RwLock};

use flate2::write::ZlibEncoder;
use rustls::compress::{CertCompressor, CompressionCache, CompressionFailed, CompressionLevel};
use rustls::{CertificateCompressionAlgorithm, ServerConfig};

use crate::config::Rate;
use crate::throttle::SharedBucket;

/// The size limit of each algorithm's cache: about 3,000 classical chains.
const MAX_CACHE_BYTES: usize = 16 << 20;

/// Limits the compressions of all sites and algorithms to a few percent of a core.
const MAX_RATE: Rate = Rate::per_second(50);

/// Higher qualities take many times as long, and keys and signatures don't shrink.
const BROTLI_QUALITY: u32 = 5;
const BROTLI_WINDOW_LOG: u32 = 16;

static BUDGET: LazyLock<SharedBucket> = LazyLock::new(|| SharedBucket::new(MAX_RATE));

// rustls requires static compressors. Their caches therefore survive reloads.
static BROTLI: Compressor = Compressor::new(CertificateCompressionAlgorithm::Brotli, brotli);
static ZLIB: Compressor = Compressor::new(CertificateCompressionAlgorithm::Zlib, zlib);

/// Enables compression for clients that offer it. Their own certificates stay uncompressed.
pub(super) fn enable(config: &mut ServerConfig) {
    static HANDLES: [Handle; 2] = [Handle(&BROTLI), Handle(&ZLIB)];
    config.cert_compressors = vec![&HANDLES[0], &HANDLES[1]];
    config.cert_compression_cache = Arc::new(CompressionCache::Disabled);
}

type Encode = fn(&[u8]) -> io::Result<Vec<u8>>;

#[derive(Debug)]
struct Compressor {
    algorithm: CertificateCompressionAlgorithm,
    encode: Encode,
    cache: RwLock<Cache>,
}

impl Compressor {
    const fn new(algorithm: CertificateCompressionAlgorithm, encode: Encode) -> Self {
        Self { algorithm, encode, cache: RwLock::new(Cache::new()) }
    }

    /// Returns the compressed message if it is cached. Otherwise schedules its compression.
    fn get(&'static self, message: Vec<u8>) -> Option<Vec<u8>> {
        let cache = self.cache.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(compressed) = cache.entries.get(&message) {
            return compressed.clone();
        }
        drop(cache);
        BUDGET.take().ok()?;
        let runtime = tokio::runtime::Handle::try_current().ok()?;
        let evicted = self.cache.write().unwrap_or_else(PoisonError::into_inner).reserve(&message);
        drop(runtime.spawn_blocking(move || {
            drop(evicted);
            let compressed = (self.encode)(&message).ok().filter(|it| it.len() < message.len());
            let mut cache = self.cache.write().unwrap_or_else(PoisonError::into_inner);
            if let Some(entry) = cache.entries.get_mut(&message) {
                *entry = compressed;
            }
        }));
        None
    }
}

/// Gives a [`Compressor`] the static lifetime that its background tasks need.
#[derive(Debug)]
struct Handle(&'static Compressor);

impl CertCompressor for Handle {
    /// If this fails, rustls sends the message uncompressed.
    fn compress(&self, input: Vec<u8>, _: CompressionLevel) -> Result<Vec<u8>, CompressionFailed> {
        self.0.get(input).ok_or(CompressionFailed)
    }

    fn algorithm(&self) -> CertificateCompressionAlgorithm {
        self.0.algorithm
    }
}

/// Compressed messages by their original, which includes any OCSP response.
#[derive(Debug)]
struct Cache {
    /// A tree, because messages differ within their first bytes, and a hash would read them all.
    /// The value is `None` while the compression is pending, or if it saves nothing.
    entries: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    bytes: usize,
}

impl Cache {
    const fn new() -> Self {
        Self { entries: BTreeMap::new(), bytes: 0 }
    }

    /// Adds a pending entry. A full cache starts again, which also discards replaced certificates.
    /// Its content is returned, so that another thread can free it.
    fn reserve(&mut self, message: &[u8]) -> Option<Self> {
        let bytes = 2 * message.len();
        let is_full = self.bytes + bytes > MAX_CACHE_BYTES;
        let evicted = is_full.then(|| std::mem::replace(self, Self::new()));
        self.entries.insert(message.to_vec(), None);
        self.bytes += bytes;
        evicted
    }
}

fn brotli(message: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder =
        brotli::CompressorWriter::new(Vec::new(), 4096, BROTLI_QUALITY, BROTLI_WINDOW_LOG);
    encoder.write_all(message)?;
    Ok(encoder.into_inner())
}

fn zlib(message: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = ZlibEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(message)?;
    encoder.finish()
}

#[cfg(test)]
mod tests {
    use super::{Cache, MAX_CACHE_BYTES};

    #[test]
    fn a_full_cache_starts_again() {
        let mut cache = Cache::new();
        let message = |byte: u8| vec![byte; MAX_CACHE_BYTES / 4];
        assert!(cache.reserve(&message(1)).is_none());
        assert!(cache.reserve(&message(2)).is_none());
        assert_eq!(cache.reserve(&message(3)).unwrap().entries.len(), 2);
        assert_eq!((cache.entries.len(), cache.bytes), (1, MAX_CACHE_BYTES / 2));
    }
}
