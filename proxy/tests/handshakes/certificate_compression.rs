//! Certificate compression (RFC 8879).

use std::io::Read;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rustls::CertificateCompressionAlgorithm::{self, Brotli, Zlib};
use rustls::compress::{CertDecompressor, DecompressionFailed};

use crate::support::http::{HttpConnection, Version, block_on};
use crate::support::{Client, Signing, TEST_TIMEOUT, TestProxy, config};

const A: &str = "a.example";
const B: &str = "b.example";

/// Counts the compressed messages that a client has received.
#[derive(Debug)]
struct Decompressor(CertificateCompressionAlgorithm, AtomicUsize);

impl CertDecompressor for Decompressor {
    fn decompress(&self, input: &[u8], output: &mut [u8]) -> Result<(), DecompressionFailed> {
        assert!(input.len() < output.len());
        self.1.fetch_add(1, Relaxed);
        match self.0 {
            Brotli => brotli::Decompressor::new(input, 4096).read_exact(output),
            _ => flate2::read::ZlibDecoder::new(input).read_exact(output),
        }
        .map_err(|_| DecompressionFailed)
    }

    fn algorithm(&self) -> CertificateCompressionAlgorithm {
        self.0
    }
}

#[test]
fn each_certificate_is_compressed_after_its_first_handshake() {
    static DECOMPRESSORS: [Decompressor; 2] =
        [Decompressor(Brotli, AtomicUsize::new(0)), Decompressor(Zlib, AtomicUsize::new(0))];
    let mut config =
        config(&[&[A, "*.a.example", "www.a.example"], &[B, "*.b.example", "www.b.example"]]);
    config.proxy.http3 = true;
    // The HTTP/3 client may exit before it has closed its connection.
    config.timeouts.drain = Some(Duration::from_millis(100));
    let proxy = TestProxy::start(config, Signing::Immediate);
    for decompressor in &DECOMPRESSORS {
        // Each client is new, so none resumes.
        let client = || Client::new(&proxy).decompressing(decompressor);
        let was_compressed = || decompressor.1.swap(0, Relaxed) == 1;
        for host in [A, B] {
            let connect = || {
                assert_eq!(client().connect(host).unwrap().certificate(), proxy.certificate(host));
                was_compressed()
            };
            assert!(!connect(), "a handshake must not wait for the compression");
            let deadline = Instant::now() + TEST_TIMEOUT;
            while !connect() {
                assert!(Instant::now() < deadline, "{host} is never compressed");
            }
        }
        block_on(async {
            HttpConnection::open(client(), Version::Http3, A).await.get().await;
        });
        assert!(was_compressed());
    }
}
