//! A pipelined engine connection with minimal client overhead.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use keycore_wire::{
    FindKey, Hello, KeyAlgorithm, KeySelector, Operation, ReplyError, Resume, SignatureScheme,
    SpkiSha256, TlsSign, TlsSignTimed, decode_reply, encode_request, frame,
};

use crate::{Algorithm, BenchResult, Engine, cluster};

/// A logged-in connection, and the requests that are sent on it in turn.
pub(crate) struct Pipeline {
    stream: UnixStream,
    requests: VecDeque<Vec<u8>>,
    next_id: u32,
    read_buffer: Vec<u8>,
    write_buffer: Vec<u8>,
    timed: bool,
}

impl Pipeline {
    /// Connects and logs in as the crypto user.
    pub(crate) fn open(engine: &Engine) -> BenchResult<Self> {
        let token = cluster::token(engine)?;
        let stream = UnixStream::connect(&engine.socket)?;
        let requests = VecDeque::new();
        let read_buffer = Vec::new();
        let write_buffer = Vec::new();
        let mut pipeline =
            Self { stream, requests, next_id: 0, read_buffer, write_buffer, timed: false };
        pipeline.call(&Hello::new("hsm-bench-signatures"))?;
        pipeline.call(&Resume { token })?;
        Ok(pipeline)
    }

    /// Also requests the timing of each signature, as the proxy does.
    pub(crate) fn timed(mut self) -> Self {
        self.timed = true;
        self
    }

    /// Selects the key with this label for further signatures, and signs once with it.
    pub(crate) fn select(&mut self, label: &str, algorithm: Algorithm) -> BenchResult<()> {
        self.requests.clear();
        self.add(label, algorithm)
    }

    /// Like [`Self::select`], but the key takes turns with those selected before.
    pub(crate) fn add(&mut self, label: &str, algorithm: Algorithm) -> BenchResult<()> {
        let key = self
            .call(&FindKey { key: KeySelector::Label(label.parse()?) })?
            .spki_sha256
            .ok_or("not a key pair")?;
        let scheme = KeyAlgorithm::from(algorithm).schemes()[0];
        let mut request = Vec::new();
        let sign = TlsSign { key, scheme, site: "www.example.com", message: &handshake_message() };
        if self.timed {
            encode_request(&TlsSignTimed(sign), &mut request)?;
        } else {
            encode_request(&sign, &mut request)?;
        }
        self.requests.push_front(request);
        self.sign_once()
    }

    /// Requests one signature with the P-256 key that has this public key.
    pub(crate) fn sign_with(&mut self, key: SpkiSha256) -> BenchResult<()> {
        let mut request = Vec::new();
        let scheme = SignatureScheme::EcdsaP256Sha256;
        let site = "www.example.com";
        encode_request(
            &TlsSign { key, scheme, site, message: &handshake_message() },
            &mut request,
        )?;
        self.requests = VecDeque::from([request]);
        self.sign_once()
    }

    /// Requests one signature and decodes the reply.
    pub(crate) fn sign_once(&mut self) -> BenchResult<()> {
        self.queue()?;
        self.flush()?;
        while self.take_replies()? == 0 {
            self.fill()?;
        }
        Ok(())
    }

    /// Keeps `in_flight` requests outstanding for `time`, then waits for the remaining replies.
    /// Returns the number of replies.
    pub(crate) fn run_for(&mut self, time: Duration, in_flight: u32) -> BenchResult<u64> {
        let deadline = Instant::now() + time;
        let mut outstanding = 0;
        let mut answered = 0;
        loop {
            if Instant::now() < deadline {
                while outstanding < in_flight {
                    self.queue()?;
                    outstanding += 1;
                }
                self.flush()?;
            } else if outstanding == 0 {
                return Ok(answered);
            }
            self.fill()?;
            let replies = self.take_replies()?;
            outstanding -= replies;
            answered += u64::from(replies);
        }
    }

    /// Sends any request and waits for its reply. No other request may be outstanding.
    fn call<T: Operation>(&mut self, operation: &T) -> BenchResult<T::Reply> {
        let id = self.next_id();
        frame::append(&mut self.write_buffer, id, |body| encode_request(operation, body))?;
        self.flush()?;
        loop {
            if let Some((frame, length)) = frame::split(&self.read_buffer, frame::MAX_FRAME)? {
                let reply = decode_reply::<T>(frame.body);
                self.read_buffer.drain(..length);
                return Ok(reply?);
            }
            self.fill()?;
        }
    }

    fn queue(&mut self) -> BenchResult<()> {
        let id = self.next_id();
        let request = self.requests.front().ok_or("no key is selected")?;
        frame::append(&mut self.write_buffer, id, |body| {
            body.extend_from_slice(request);
            Ok::<_, ReplyError>(())
        })?;
        self.requests.rotate_left(1);
        Ok(())
    }

    fn flush(&mut self) -> BenchResult<()> {
        self.stream.write_all(&self.write_buffer)?;
        self.write_buffer.clear();
        Ok(())
    }

    fn fill(&mut self) -> BenchResult<()> {
        let mut buffer = [0; 64 * 1024];
        let length = self.stream.read(&mut buffer)?;
        if length == 0 {
            return Err("the engine closed the connection".into());
        }
        self.read_buffer.extend_from_slice(&buffer[..length]);
        Ok(())
    }

    /// Consumes the buffered replies, each of which must be a signature, and returns their number.
    fn take_replies(&mut self) -> BenchResult<u32> {
        let mut count = 0;
        let mut offset = 0;
        while let Some((frame, length)) =
            frame::split(&self.read_buffer[offset..], frame::MAX_FRAME)?
        {
            if self.timed {
                decode_reply::<TlsSignTimed<'_>>(frame.body)?;
            } else {
                decode_reply::<TlsSign<'_>>(frame.body)?;
            }
            offset += length;
            count += 1;
        }
        self.read_buffer.drain(..offset);
        Ok(count)
    }

    fn next_id(&mut self) -> u32 {
        self.next_id = self.next_id.wrapping_add(1);
        self.next_id
    }
}

/// The content of a TLS 1.3 server's CertificateVerify with a SHA-256 transcript (RFC 8446, section
/// 4.4.3).
pub(crate) fn handshake_message() -> [u8; 130] {
    let mut message = [b' '; 130];
    message[64..98].copy_from_slice(b"TLS 1.3, server CertificateVerify\0");
    message[98..].fill(0xab);
    message
}

/// Connects as soon as the engine accepts connections, and requests one signature.
pub(crate) fn first(engine: &Engine, number: u64) -> BenchResult<()> {
    let deadline = Instant::now() + cluster::TIMEOUT;
    loop {
        let signed = Pipeline::open(engine).and_then(|mut pipeline| {
            pipeline.select(&cluster::numbered_label(number), Algorithm::P256)
        });
        match signed {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() > deadline => return Err(error),
            Err(_not_yet) => std::thread::sleep(Duration::from_millis(1)),
        }
    }
}

/// Requests one signature with each key.
pub(crate) fn touch(engine: &Engine, keys: u64) -> BenchResult<()> {
    let mut pipeline = Pipeline::open(engine)?;
    (0..keys)
        .try_for_each(|number| pipeline.select(&cluster::numbered_label(number), Algorithm::P256))
}
