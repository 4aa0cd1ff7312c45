//! Makes a cell's transfers once, and checks their status, HTTP version and bytes.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};
use std::{fs, io};

use hsm_e2e::wait;

use super::bodies::sha256;
use super::driver::Driver;
use super::front::Front;
use super::table::{Cell, Event, Kind, Transfer};
use super::world::World;

/// With HTTP/1.1, each concurrent request costs a handshake.
const MAX_HTTP1_STREAMS: usize = 12;

pub(super) struct Round<'a> {
    pub(super) world: &'a World<'a>,
    pub(super) cell: &'a Cell<'a>,
    pub(super) client: &'a Driver,
    pub(super) front: &'a Front<'a>,
}

impl Round<'_> {
    /// Runs each transfer on one of `ports`.
    pub(super) fn run(&self, ports: &[u16]) -> io::Result<()> {
        let event = self.cell.scenario.event;
        let transfers = || self.cell.transfers().zip(ports.iter().copied());
        let mut requests = Vec::new();
        for (transfer, port) in transfers() {
            let mut streams = transfer.streams.unwrap_or(1);
            if self.cell.client.version == "1.1" {
                streams = streams.min(MAX_HTTP1_STREAMS);
            } else if streams > 1 {
                // Some clients share a connection only if it is already open.
                self.probe(port, "the first request")?;
            }
            requests.extend((0..streams).map(|index| self.request(transfer, port, index, event)));
        }
        self.client.send(&requests.iter().map(|request| &*request.line).collect::<String>());
        if let Some(event) = event {
            requests.iter().try_for_each(Request::await_gate)?;
            self.front.cause(event);
            requests.iter().try_for_each(|request| fs::remove_file(&request.gate))?;
        }
        let errors: Vec<_> = requests.iter().filter_map(|request| request.check().err()).collect();
        if let Some(first) = errors.first() {
            let share = format!("{} of {} requests failed", errors.len(), requests.len());
            return Err(io::Error::other(format!("{share}; {first}")));
        }
        for (transfer, port) in transfers() {
            if transfer.kind == Kind::Refused || event.is_some_and(|event| event != Event::Stop) {
                self.probe(port, "the next request")?;
            }
        }
        Ok(())
    }

    fn probe(&self, port: u16, name: &str) -> io::Result<()> {
        let request = self.request(&Transfer { bytes: 100, ..Transfer::default() }, port, 0, None);
        self.client.send(&request.line);
        // A browser may use TCP while it replaces a QUIC connection.
        let checked = Request { version: None, ..request }.check();
        checked.map_err(|error| io::Error::other(format!("{name} failed; {error}")))
    }

    fn request(
        &self,
        transfer: &Transfer,
        port: u16,
        index: usize,
        event: Option<Event>,
    ) -> Request {
        static NEXT_ID: AtomicUsize = AtomicUsize::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let Transfer { kind, bytes, rate, delay_ms, spacing_ms, hints, .. } = *transfer;
        let (action, extension) = match kind {
            Kind::Download => ("get", "bin"),
            Kind::Upload | Kind::Refused => ("post", "bin"),
            Kind::Chunked => ("chunked", "bin"),
            Kind::Expect => ("expect", "bin"),
            Kind::Images => ("img", "svg"),
            Kind::Assets if index < 2 => ("link", "css"),
            Kind::Assets => ("script", "js"),
        };
        let max_bytes = self.cell.link.and_then(|link| link.max_bytes).unwrap_or(bytes);
        let (file, digest) = self.world.bodies.get(bytes.min(max_bytes), index, extension);
        let expected = match kind {
            Kind::Download | Kind::Images => format!("200 {digest}"),
            Kind::Assets => format!("200 {digest} compressed"),
            Kind::Upload | Kind::Chunked | Kind::Expect => format!("200 {}", sha256(&digest)),
            Kind::Refused => format!("413 {}", sha256("refused")),
        };
        let path = if kind == Kind::Refused { "refuse" } else { &file };
        let delay = delay_ms + index * spacing_ms;
        let gate = format!("gate-{id}");
        let mut url = format!("{}/{path}?rate={rate}&delay={delay}", self.front.origin(port));
        if hints > 0 {
            url += &format!("&hints={hints}");
        }
        if event.is_some() {
            url += &format!("&gate={gate}");
        }
        let timeout = self.cell.scenario.max_seconds.map(Duration::from_secs);
        Request {
            kind,
            line: format!("{id} {action} {url} {file} {rate}\n"),
            reply: self.client.subscribe(&id.to_string()),
            version: Some(self.cell.client.version.to_owned()),
            expected,
            gate: self.world.peers.path(&gate),
            deadline: Instant::now() + timeout.unwrap_or(wait::DEFAULT_TIMEOUT),
            port,
        }
    }
}

struct Request {
    kind: Kind,
    port: u16,
    /// The driver's input.
    line: String,
    reply: Receiver<String>,
    /// The first word of the right reply, and the rest of it.
    version: Option<String>,
    expected: String,
    gate: PathBuf,
    deadline: Instant,
}

impl Request {
    /// Waits until the upstream pauses in the middle of the body.
    fn await_gate(&self) -> io::Result<()> {
        while !self.gate.exists() {
            if let Ok(reply) = self.reply.recv_timeout(Duration::from_millis(20)) {
                return Err(self.error(&format!("got \"{reply}\" before the event")));
            } else if Instant::now() > self.deadline {
                return Err(self.error("hangs before the event"));
            }
        }
        Ok(())
    }

    fn check(&self) -> io::Result<()> {
        let timeout = self.deadline.saturating_duration_since(Instant::now());
        let reply = self.reply.recv_timeout(timeout).map_err(|_| self.error("hangs"))?;
        let (version, rest) = reply.split_once(' ').unwrap_or_default();
        if rest != self.expected {
            Err(self.error(&format!("got \"{reply}\", not \"{}\"", self.expected)))
        } else if self.version.as_ref().is_some_and(|expected| expected != version) {
            Err(self.error(&format!("used HTTP/{version}")))
        } else {
            Ok(())
        }
    }

    fn error(&self, problem: &str) -> io::Error {
        io::Error::other(format!("{:?} on port {} {problem}", self.kind, self.port))
    }
}
