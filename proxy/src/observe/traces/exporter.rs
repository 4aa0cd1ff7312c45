//! The queue of spans, and the thread that sends them from there to the collector.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::mpsc::TryRecvError;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use http::HeaderMap;
use rustls::ClientConfig;
use tokio::sync::{mpsc, watch};

use super::headers_file;
use super::sender::Sender;
use super::span::Span;
use crate::config::{CollectorUrl, TraceSettings};
use crate::http::authority::without_brackets;
use crate::metrics::{SpanResult, Spans};
use crate::outgoing::http_client;
use crate::outgoing::trust::TrustError;

/// How many batches may wait for the collector: some 4,000 spans, 20 MiB at the very most. Further
/// ones are dropped and counted.
const QUEUE: usize = 64;

/// How long the end of the process may be delayed by spans that are not sent yet.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends spans to the collector that the settings name.
pub(crate) struct Exporter {
    settings: TraceSettings,
    /// The header fields of its requests. If their file changes, a new exporter is made.
    headers: HeaderMap,
    to_sender: mpsc::Sender<Vec<Span>>,
    counts: Arc<Spans>,
}

/// All exporters of the process: the current one, and those that a reload has replaced and that
/// still have spans to send.
#[derive(Default)]
pub(crate) struct Exporters {
    counts: Arc<Spans>,
    threads: Mutex<Vec<SenderThread>>,
}

/// The thread of one exporter.
struct SenderThread {
    stop: watch::Sender<bool>,
    /// Disconnected when the thread has ended.
    ended: std::sync::mpsc::Receiver<Infallible>,
}

impl Exporters {
    /// `counts` has the results of all spans.
    pub(crate) fn new(counts: &Arc<Spans>) -> Self {
        Self { counts: Arc::clone(counts), threads: Mutex::default() }
    }

    /// Makes all exporters send the spans that they still have. Waits for that, but for
    /// [`FLUSH_TIMEOUT`] at most.
    pub(crate) fn finish(&self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        let threads =
            std::mem::take(&mut *self.threads.lock().unwrap_or_else(PoisonError::into_inner));
        for thread in &threads {
            thread.stop.send_replace(true);
        }
        for thread in &threads {
            // If the time is over, the rest of the spans is lost: the process ends.
            let _ = thread.ended.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
    }

    fn started(&self, thread: SenderThread) {
        let mut threads = self.threads.lock().unwrap_or_else(PoisonError::into_inner);
        threads.retain(|thread| thread.ended.try_recv() != Err(TryRecvError::Disconnected));
        threads.push(thread);
    }
}

/// Why nothing can be sent to a collector.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TracesError {
    /// The file of header fields can't be read.
    #[error("headers-file: can't read {}: {source}", .path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file has a line that is no header field. The line may be a secret, and is not shown.
    #[error("headers-file: line {line} of {} is not of the form `Name: value`", .path.display())]
    NoField {
        /// The file.
        path: PathBuf,
        /// The line's number, from 1.
        line: usize,
    },
    /// The collector's certificate can't be verified.
    #[error("ca: {0}")]
    Trust(#[from] TrustError),
    /// The thread that sends spans can't be started.
    #[error("can't start its thread: {0}")]
    Thread(io::Error),
}

impl Exporter {
    /// Reads the files that the settings name, and starts the thread, which ends with the last
    /// reference. Returns `previous` if its settings and files are the same.
    ///
    /// # Errors
    ///
    /// [`TracesError`]. A collector that can't be reached is no error.
    pub(crate) fn open(
        settings: &TraceSettings,
        exporters: &Exporters,
        previous: Option<&Arc<Self>>,
    ) -> Result<Option<Arc<Self>>, TracesError> {
        let Some(endpoint) = &settings.endpoint else { return Ok(None) };
        let headers = headers_of(settings)?;
        // Anchors are read anew by each reload, as for upstreams.
        let reads_anchors = endpoint.is_secure() && settings.ca.is_some();
        let same = previous.filter(|previous| !reads_anchors && previous.settings == *settings);
        if let Some(same) = same.filter(|previous| previous.headers == headers) {
            return Ok(Some(Arc::clone(same)));
        }
        let tls = tls_of(settings, endpoint)?;
        let (to_sender, spans) = mpsc::channel(QUEUE);
        let (stop, stopped) = watch::channel(false);
        let counts = &exporters.counts;
        let sender = Sender::new(settings, &headers, tls, counts, stopped);
        if let Some(doubt) = Self::doubt(settings) {
            tracing::warn!("{doubt}");
        }
        let ended = sender.start(spans).map_err(TracesError::Thread)?;
        exporters.started(SenderThread { stop, ended });
        Ok(Some(Arc::new(Self {
            settings: settings.clone(),
            headers,
            to_sender,
            counts: Arc::clone(counts),
        })))
    }

    /// Returns a warning if the header fields are sent in plain text to another machine.
    pub(crate) fn doubt(settings: &TraceSettings) -> Option<String> {
        let endpoint = settings.endpoint.as_ref().filter(|endpoint| !endpoint.is_secure())?;
        let host = endpoint.host();
        let address = without_brackets(host).parse::<IpAddr>();
        let is_here =
            address.map_or(host == "localhost", |address| address.to_canonical().is_loopback());
        (settings.headers_file.is_some() && !is_here).then(|| {
            format!(
                "traces.headers-file: anyone on the network path to {host} can read it: use an \
                 https endpoint"
            )
        })
    }

    /// Reads the files that the settings name, and starts nothing.
    ///
    /// # Errors
    ///
    /// Those of [`Self::open`].
    pub(crate) fn check(settings: &TraceSettings) -> Result<(), TracesError> {
        let Some(endpoint) = &settings.endpoint else { return Ok(()) };
        headers_of(settings)?;
        tls_of(settings, endpoint).map(drop)
    }

    pub(crate) fn settings(&self) -> &TraceSettings {
        &self.settings
    }

    /// Takes spans to send them; drops them if too many wait already.
    pub(super) fn enqueue(&self, spans: Vec<Span>) {
        let count = spans.len() as u64;
        if self.to_sender.try_send(spans).is_err() {
            self.counts.add(SpanResult::Dropped, count);
        }
    }
}

fn headers_of(settings: &TraceSettings) -> Result<HeaderMap, TracesError> {
    settings.headers_file.as_deref().map_or_else(|| Ok(HeaderMap::new()), headers_file::read)
}

fn tls_of(
    settings: &TraceSettings,
    endpoint: &CollectorUrl,
) -> Result<Option<Arc<ClientConfig>>, TracesError> {
    let tls = endpoint.is_secure().then(|| http_client::trusting(settings.ca.as_deref()));
    Ok(tls.transpose()?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test")]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use super::*;
    use crate::config::Share;
    use crate::observe::traces::sender::{LARGEST, REQUEST_TIMEOUT};
    use crate::observe::traces::span::{Attributes, SpanKind};
    use crate::trace_ids::{SpanId, TraceId};

    fn span() -> Span {
        Span {
            trace: TraceId([1; 16]),
            id: SpanId([2; 8]),
            parent: None,
            state: None,
            kind: SpanKind::Server,
            name: "GET".into(),
            start: 1,
            end: 2,
            attributes: Attributes::default(),
            failed: false,
            link: None,
        }
    }

    fn exporter_to(listener: &TcpListener) -> (Arc<Exporter>, Exporters) {
        let endpoint = format!("http://{}", listener.local_addr().unwrap()).parse().ok();
        let settings = TraceSettings {
            endpoint,
            sample: Share::new(1.0).unwrap(),
            ..TraceSettings::default()
        };
        let exporters = Exporters::default();
        let exporter = Exporter::open(&settings, &exporters, None).unwrap().unwrap();
        let again = Exporter::open(&settings, &exporters, Some(&exporter)).unwrap().unwrap();
        assert!(Arc::ptr_eq(&exporter, &again), "a reload that changes nothing");
        (exporter, exporters)
    }

    #[test]
    fn a_collector_that_hangs_costs_spans_and_nothing_else() {
        // The kernel accepts connections, and no program answers.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (exporter, exporters) = exporter_to(&listener);
        let began = Instant::now();
        for _ in 0..10 * QUEUE {
            exporter.enqueue(vec![span(), span()]);
        }
        assert!(began.elapsed() < REQUEST_TIMEOUT, "nobody waited");
        let dropped = exporters.counts.get(SpanResult::Dropped);
        // The thread has taken some of them, up to those of one request.
        let kept = (QUEUE + LARGEST / 2 + 1) as u64;
        let handed = 10 * QUEUE as u64;
        assert!(
            dropped >= 2 * (handed - kept) && dropped <= 2 * (handed - QUEUE as u64),
            "{dropped}"
        );
    }

    #[test]
    fn the_end_waits_for_what_is_not_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (exporter, exporters) = exporter_to(&listener);
        exporter.enqueue(vec![span(), span(), span()]);
        let serving = thread::spawn(move || {
            use std::io::{Read, Write};
            let (mut stream, _) = listener.accept().unwrap();
            let _part = stream.read(&mut [0; 65536]).unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").unwrap();
        });
        // A reload has replaced it meanwhile.
        drop(exporter);
        exporters.finish();
        assert_eq!(exporters.counts.get(SpanResult::Exported), 3);
        serving.join().unwrap();
    }

    #[test]
    fn a_whole_address_is_found_as_well_as_a_base() {
        use std::io::{Read, Write};
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}/all/spans", listener.local_addr().unwrap()).parse().ok();
        let settings = TraceSettings { endpoint, ..TraceSettings::default() };
        let exporters = Exporters::default();
        let exporter = Exporter::open(&settings, &exporters, None).unwrap().unwrap();
        let serving = thread::spawn(move || {
            let mut asked = Vec::new();
            for _ in 0..3 {
                let (mut stream, _) = listener.accept().unwrap();
                let mut head = [0; 65536];
                let length = stream.read(&mut head).unwrap();
                let line =
                    String::from_utf8_lossy(&head[..length]).lines().next().unwrap().to_owned();
                let status = if line.contains("/v1/traces") { "404 Not Found" } else { "200 OK" };
                write!(stream, "HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").unwrap();
                asked.push(line);
            }
            asked
        });
        exporter.enqueue(vec![span()]);
        while exporters.counts.get(SpanResult::Exported) == 0 {
            thread::yield_now();
        }
        exporter.enqueue(vec![span()]);
        let [first, then] = ["POST /all/spans/v1/traces HTTP/1.1", "POST /all/spans HTTP/1.1"];
        assert_eq!(serving.join().unwrap(), [first, then, then]);
    }

    #[test]
    fn the_end_does_not_wait_for_a_collector_that_is_gone() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (exporter, exporters) = exporter_to(&listener);
        drop(listener);
        (0..2 * QUEUE).for_each(|_| exporter.enqueue(vec![span()]));
        let began = Instant::now();
        exporters.finish();
        assert!(began.elapsed() < FLUSH_TIMEOUT, "refused at once, and not asked again");
        let [exported, dropped, failed] = exporters.counts.all();
        assert_eq!((exported, dropped + failed), (0, 2 * QUEUE as u64));
    }

    #[test]
    fn fields_in_plain_text_are_doubted_unless_they_stay_here() {
        let doubt = |endpoint: &str, has_fields: bool| {
            let headers_file = has_fields.then(|| "fields".into());
            let endpoint = Some(endpoint.parse().unwrap());
            Exporter::doubt(&TraceSettings { endpoint, headers_file, ..TraceSettings::default() })
        };
        for here in [
            "http://127.0.0.1:4318",
            "http://localhost:4318",
            "http://[::1]:4318",
            "https://collector",
        ] {
            assert_eq!(doubt(here, true), None, "{here}");
        }
        assert_eq!(doubt("http://collector:4318", false), None);
        assert!(doubt("http://collector:4318", true).unwrap().contains("collector"));
        assert!(doubt("http://192.0.2.1", true).is_some());
    }
}
