//! Many uploads wait for their upstream, while the proxy has little memory.

use std::error::Error;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use hsm_bench_clients::http3;
use hsm_e2e::front::{configuration, with_time_to_log_in};
use hsm_e2e::{ProxyProcess, Stack, address, memory, tool};
use http::{Request, Response};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::load_generators::raise_open_files;
use crate::testbed::matrix;

const MEMORY_LIMIT_MIB: u64 = 256;

/// Uploads consist of this chunk. Its length is no multiple of any buffer's.
static CHUNK: [u8; 16_001] = {
    let mut chunk = [0; 16_001];
    let mut index = 0;
    while index < chunk.len() {
        chunk[index] = (index % 251) as u8;
        index += 1;
    }
    chunk
};

/// The clients count as blocked after this time. If it is too short, a test is only weaker.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// Less than the proxy's own timeouts, which would end a deadlock.
const PAGE_TIMEOUT: Duration = Duration::from_secs(40);

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Http2,
    Http3,
}

#[derive(Clone, Copy, Debug)]
enum Upstream {
    Http1,
    /// The proxy keeps the start of each body, in case the upstream refuses its stream.
    Http2,
}

#[derive(Clone, Copy, Debug)]
struct Load {
    protocol: Protocol,
    upstream: Upstream,
    connections: usize,
    streams: usize,
    /// The length of each upload, in chunks.
    chunks: usize,
    /// How many uploads the upstream reads at a time.
    readers: usize,
    page_from: PageFrom,
}

#[derive(Clone, Copy, Debug)]
enum PageFrom {
    SameConnection,
    NewConnection,
}

/// Without the budget, the windows would hold 80 MiB. Without files, the upload that the upstream
/// reads would starve.
#[test]
#[ignore = "needs privileged"]
fn uploads_beyond_the_budget_complete_one_at_a_time_and_block_no_page() {
    let stack = Stack::start();
    for protocol in [Protocol::Http2, Protocol::Http3] {
        let load = Load {
            protocol,
            upstream: Upstream::Http1,
            connections: 2,
            streams: 40,
            chunks: 95,
            readers: 1,
            page_from: PageFrom::SameConnection,
        };
        let (before, peak) = run(&stack, load);
        assert!(peak - before < 48, "{load:?}: from {before} to {peak} MiB");
    }
}

#[test]
#[ignore = "manual: measures a release build; needs privileged"]
fn a_thousand_waiting_uploads_stay_within_the_memory_limit() {
    raise_open_files();
    let stack = Stack::start();
    let mut peaks = Vec::new();
    for protocol in [Protocol::Http2, Protocol::Http3] {
        for (upstream, connections, streams) in [
            (Upstream::Http1, 10, 100),
            (Upstream::Http2, 10, 100),
            (Upstream::Http1, 100, 10),
            (Upstream::Http1, 1000, 1),
        ] {
            let load = Load {
                protocol,
                upstream,
                connections,
                streams,
                chunks: 188,
                readers: 1000,
                page_from: PageFrom::NewConnection,
            };
            // Connections and the copies for retries need memory too, as the manual states.
            let limit = match (upstream, connections) {
                (_, 1000) => MEMORY_LIMIT_MIB,
                (Upstream::Http2, _) => MEMORY_LIMIT_MIB * 2 / 3,
                (Upstream::Http1, _) => MEMORY_LIMIT_MIB / 2,
            };
            peaks.push((run(&stack, load).1, limit));
        }
    }
    assert!(peaks.iter().all(|(peak, limit)| peak < limit), "{peaks:?}");
}

/// Returns the proxy's resident memory before the load and at its peak, in MiB.
fn run(stack: &Stack, load: Load) -> (u64, u64) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let readers = Arc::new(Semaphore::new(0));
    let listener = runtime.block_on(async {
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, 1], 0).into())?;
        socket.listen(4096)
    });
    let listener = listener.unwrap();
    let directory = tempfile::tempdir_in("/var/tmp").unwrap();
    let scheme = match load.upstream {
        Upstream::Http1 => "http",
        Upstream::Http2 => "h2c",
    };
    let to = format!("{scheme}://{}", listener.local_addr().unwrap());
    let mut proxy = start_proxy(stack, directory.path(), &to);
    let pid = proxy.program().pid().as_raw_pid();
    runtime.spawn(serve(listener, load.upstream, Arc::clone(&readers)));
    proxy.get(stack, &tool::require("curl"));
    let before = memory::resident_kib(pid) >> 10;

    let ca = stack.ca();
    let connect = || Connection::open(load.protocol, proxy.address, &ca);
    runtime.block_on(async {
        let mut connections = Vec::new();
        for _ in 0..load.connections {
            connections.push(connect().await.unwrap());
        }
        let sent = Arc::new(AtomicUsize::new(0));
        let mut uploads = JoinSet::new();
        for connection in connections.iter().cycle().take(load.connections * load.streams) {
            uploads.spawn(connection.clone().request(load.chunks, Arc::clone(&sent)));
        }
        let mut last = usize::MAX;
        while last != sent.load(Relaxed) {
            last = sent.load(Relaxed);
            sleep(QUIET_TIME).await;
        }
        let visitor = match load.page_from {
            PageFrom::SameConnection => connections[0].clone(),
            PageFrom::NewConnection => connect().await.unwrap(),
        };
        let page = timeout(PAGE_TIMEOUT, visitor.request(0, sent)).await;
        assert_eq!(page.expect("the page waits for the uploads").unwrap(), 200);

        readers.add_permits(load.readers);
        while let Some(status) = uploads.join_next().await {
            assert_eq!(status.unwrap().unwrap(), 200, "{load:?}");
        }
    });
    let peak = memory::peak_resident_kib(pid) >> 10;
    println!("{load:?}: from {before} to {peak} MiB");
    (before, peak)
}

/// Starts a proxy with four workers. It reads a memory limit, which the kernel does not enforce.
fn start_proxy(stack: &Stack, directory: &Path, to: &str) -> ProxyProcess {
    tool::require_privileged();
    let script = format!(
        "cd /sys/fs && mount -t tmpfs none cgroup && mkdir cgroup/memory && \
         echo {} | tee cgroup/memory.max >cgroup/memory/memory.limit_in_bytes && exec \"$@\"",
        MEMORY_LIMIT_MIB << 20
    );
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", &script, "sh"]).arg(matrix::programs().join("hsm-proxy"));
    let [address] = address::free();
    let text = configuration(stack, &directory.join("localhost.pem"), address, to);
    let settings =
        format!("workers = 4\nhttp3 = true\n[limits]\nbuffer-dir = {directory:?}\n[hsm]");
    let text = with_time_to_log_in(&text.replace("[hsm]", &settings));
    ProxyProcess::run(command, address, stack, directory, &text)
}

/// Answers each GET at once. Reading an upload takes one of the `readers`.
async fn serve(listener: TcpListener, upstream: Upstream, readers: Arc<Semaphore>) {
    loop {
        let stream = listener.accept().await.unwrap().0;
        let readers = Arc::clone(&readers);
        match upstream {
            Upstream::Http1 => tokio::spawn(answer(BufReader::new(stream), readers)),
            Upstream::Http2 => tokio::spawn(serve_http2(stream, readers)),
        };
    }
}

/// Serves a connection with the windows and the stream limit of Go's server.
async fn serve_http2(stream: TcpStream, readers: Arc<Semaphore>) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut builder = h2::server::Builder::new();
    builder.initial_window_size(1 << 20).initial_connection_window_size(1 << 20);
    let mut connection = builder.max_concurrent_streams(250).handshake(stream).await?;
    while let Some((request, respond)) = connection.accept().await.transpose()? {
        tokio::spawn(answer_http2(request.into_body(), respond, Arc::clone(&readers)));
    }
    Ok(())
}

async fn answer_http2(
    mut body: h2::RecvStream,
    mut respond: h2::server::SendResponse<Bytes>,
    readers: Arc<Semaphore>,
) -> Result<()> {
    if !body.is_end_stream() {
        let _reader = readers.acquire().await?;
        let expected = CHUNK.repeat(3);
        let mut offset = 0;
        while let Some(data) = body.data().await.transpose()? {
            assert!(expected[offset..].starts_with(&data), "an upload is damaged");
            offset = (offset + data.len()) % CHUNK.len();
            body.flow_control().release_capacity(data.len())?;
        }
    }
    respond.send_response(Response::new(()), true)?;
    Ok(())
}

async fn answer(mut stream: BufReader<TcpStream>, readers: Arc<Semaphore>) -> Result<()> {
    let mut len = 0;
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        if stream.read_line(&mut line).await? == 0 {
            return Ok(());
        }
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            len = value.trim().parse()?;
        }
    }
    if len > 0 {
        let _reader = readers.acquire().await?;
        let mut chunk = vec![0; CHUNK.len()];
        for _ in 0..len / CHUNK.len() {
            stream.read_exact(&mut chunk).await?;
            assert!(chunk == CHUNK, "an upload is damaged");
        }
    }
    let response = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
    Ok(stream.write_all(response).await?)
}

#[derive(Clone)]
enum Connection {
    Http2(h2::client::SendRequest<Bytes>),
    Http3(http3::Connection),
}

impl Connection {
    async fn open(protocol: Protocol, address: SocketAddr, ca: &Path) -> Result<Self> {
        let mut tls = http3::tls_config_with_ca(ca)?;
        if let Protocol::Http3 = protocol {
            return Ok(Self::Http3(http3::Client::new(address, tls)?.connect("localhost").await?));
        }
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        let stream =
            TlsConnector::from(Arc::new(tls)).connect("localhost".try_into()?, tcp).await?;
        let (sender, connection) = h2::client::handshake(stream).await?;
        tokio::spawn(connection);
        Ok(Self::Http2(sender))
    }

    /// Sends a POST with this many chunks, or a GET, and returns its status. Counts the chunks that
    /// flow control has admitted in `sent`.
    async fn request(self, chunks: usize, sent: Arc<AtomicUsize>) -> Result<u16> {
        let head = match chunks {
            0 => Request::get("https://localhost/"),
            _ => Request::post("https://localhost/").header("content-length", chunks * CHUNK.len()),
        };
        match self {
            Self::Http2(sender) => {
                let mut sender = sender.ready().await?;
                let (response, mut stream) = sender.send_request(head.body(())?, chunks == 0)?;
                for left in (0..chunks).rev() {
                    let mut rest = Bytes::from_static(&CHUNK);
                    while !rest.is_empty() {
                        stream.reserve_capacity(rest.len());
                        while stream.capacity() == 0 {
                            poll_fn(|cx| stream.poll_capacity(cx)).await.ok_or("a reset")??;
                        }
                        let part = rest.split_to(stream.capacity().min(rest.len()));
                        stream.send_data(part, left == 0 && rest.is_empty())?;
                    }
                    sent.fetch_add(1, Relaxed);
                }
                Ok(response.await?.status().as_u16())
            }
            Self::Http3(connection) => {
                let mut stream = connection.begin(head).await?;
                for _ in 0..chunks {
                    stream.send_data(Bytes::from_static(&CHUNK)).await?;
                    sent.fetch_add(1, Relaxed);
                }
                stream.finish().await?;
                Ok(stream.recv_response().await?.status().as_u16())
            }
        }
    }
}
