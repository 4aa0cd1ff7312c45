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
use hsm_bench_clients::http3::{self, raw};
use hsm_e2e::front::{configuration, with_time_to_log_in};
use hsm_e2e::{ProxyProcess, Stack, address, tool};
use http::{Request, Response, StatusCode};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::load_generators::raise_open_files;
use crate::testbed::matrix;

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

/// HTTP/2 upstreams with the windows of nginx and Node, and with those of Go's server.
const SMALL_WINDOW: Upstream = Upstream::Http2 { window: 65_535 };
const LARGE_WINDOW: Upstream = Upstream::Http2 { window: 1 << 20 };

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
    Http2 {
        window: u32,
    },
}

#[derive(Clone, Copy, Debug)]
struct Load {
    memory_mib: u64,
    is_buffered: bool,
    protocol: Protocol,
    upstream: Upstream,
    connections: usize,
    streams: usize,
    /// The length of each upload, in chunks.
    chunks: usize,
    /// How many uploads the upstream reads at a time.
    readers: usize,
    /// Whether to find the peaks of memory. That reads all of the machine's sockets, which is slow.
    is_measured: bool,
}

const LOAD: Load = Load {
    memory_mib: 64,
    is_buffered: false,
    protocol: Protocol::Http2,
    upstream: Upstream::Http1,
    connections: 4,
    streams: 100,
    chunks: 32,
    readers: 1000,
    is_measured: false,
};

#[derive(Debug)]
struct Outcome {
    /// The others got 503.
    arrived: usize,
    has_finding: bool,
    /// The peak of the proxy's heap and stacks, and of its sockets' buffers. Zero unless measured.
    peak_mib: u64,
    /// The same without the sockets.
    process_peak_mib: u64,
}

#[test]
#[ignore = "needs privileged"]
fn waiting_uploads_complete_one_at_a_time_and_block_no_page() {
    let stack = Stack::start();
    for protocol in [Protocol::Http2, Protocol::Http3] {
        let load = Load { protocol, connections: 1, streams: 40, readers: 1, ..LOAD };
        assert_eq!(run(&stack, load).arrived, 40);
    }
}

#[test]
#[ignore = "slow; needs privileged"]
fn uploads_beyond_the_cap_get_503_unless_they_are_buffered() {
    raise_open_files();
    let stack = Stack::start();
    let loads =
        [LOAD, Load { protocol: Protocol::Http3, ..LOAD }, Load { upstream: SMALL_WINDOW, ..LOAD }];
    for load in loads.into_iter().take(hsm_e2e::sample_or_full(1, loads.len())) {
        let outcome = run(&stack, load);
        assert!((200..400).contains(&outcome.arrived) && outcome.has_finding, "{outcome:?}");
    }
    assert_eq!(run(&stack, Load { is_buffered: true, ..LOAD }).arrived, 400);
}

/// Three browsers with photos, or gRPC clients whose server pauses.
#[test]
#[ignore = "variant of waiting_uploads_complete_one_at_a_time; slow; needs privileged"]
fn three_hundred_waiting_uploads_all_arrive_with_256_mib() {
    raise_open_files();
    let stack = Stack::start();
    let load = Load { memory_mib: 256, connections: 3, chunks: 48, ..LOAD };
    for load in
        [load, Load { protocol: Protocol::Http3, ..load }, Load { upstream: SMALL_WINDOW, ..load }]
    {
        let outcome = run(&stack, load);
        assert!(outcome.arrived == 300 && !outcome.has_finding, "{outcome:?}");
    }
}

#[test]
#[ignore = "needs privileged"]
fn check_shows_the_memory_limit() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let [upstream, admin] = address::free();
    let proxy = start_proxy(&stack, directory.path(), upstream, admin, LOAD, "");
    let check = hsm_e2e::run(limited_proxy(512).args(["check", "--config"]).arg(&proxy.file));
    let note = "note    memory limit: 512 MiB, so an upload's window is 128 KiB";
    assert!(check.stdout.contains(note), "{check:?}");
}

#[test]
#[ignore = "needs privileged"]
fn http3_data_that_belongs_to_no_upload_counts_against_the_cap() {
    let stack = Stack::start();
    // It never answers, so the requests wait for their authentication.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let upstream = silent.local_addr().unwrap();
    let directory = tempfile::tempdir_in("/var/tmp").unwrap();
    let [admin] = address::free();
    let settings = format!("forward-auth = 'http://{upstream}/'\n");
    let proxy = start_proxy(&stack, directory.path(), upstream, admin, LOAD, &settings);
    let address = proxy.address;
    let head = raw::head(raw::POST, "localhost", &[("content-length", "1")]);
    let request = [head, raw::frame(raw::DATA, b"x"), raw::frame(0x21, &vec![0; 60_000])].concat();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let start = std::time::Instant::now();
        while !readiness(admin).await.is_ok_and(|page| page.starts_with("HTTP/1.1 200")) {
            assert!(start.elapsed() < PAGE_TIMEOUT, "the proxy is not ready");
            sleep(Duration::from_millis(50)).await;
        }
        let mut clients = JoinSet::new();
        // Together they send 34 MiB, and the cap is 28 MiB.
        for _ in 0..6 {
            let tls = http3::tls_config_with_ca(&stack.ca()).unwrap();
            let client = http3::Client::new(address, tls).unwrap();
            let connection = client.handshake("localhost").await.unwrap();
            let request = request.clone();
            clients.spawn(async move {
                let mut streams = Vec::new();
                while streams.len() < 100
                    && let Ok(mut stream) = connection.open_bi().await
                {
                    let _is_closed = stream.0.write_all(&request).await;
                    streams.push(stream);
                }
                connection.closed().await
            });
        }
        let closed = timeout(PAGE_TIMEOUT, clients.join_next()).await;
        match closed.expect("no connection was closed").unwrap().unwrap() {
            quinn::ConnectionError::ApplicationClosed(close) => {
                assert_eq!(close.error_code.into_inner(), 0x107);
                assert!(close.reason.ends_with(b"unread data"), "{close}");
            }
            other => panic!("{other}"),
        }
        let start = std::time::Instant::now();
        while !readiness(admin).await.unwrap().contains("upload-memory") {
            assert!(start.elapsed() < PAGE_TIMEOUT, "there is no finding");
            sleep(Duration::from_millis(50)).await;
        }
    });
}

#[test]
#[ignore = "manual: measures a release build; needs privileged"]
fn a_thousand_waiting_uploads_stay_within_the_memory_limit() {
    raise_open_files();
    let stack = Stack::start();
    let mut failures = Vec::new();
    for memory_mib in [64, 256] {
        for protocol in [Protocol::Http2, Protocol::Http3] {
            for (upstream, connections, is_buffered) in [
                (Upstream::Http1, 10, false),
                (SMALL_WINDOW, 10, false),
                (LARGE_WINDOW, 10, false),
                (Upstream::Http1, 100, false),
                (Upstream::Http1, 10, true),
            ] {
                let streams = 1000 / connections;
                let load = Load { memory_mib, is_buffered, protocol, upstream, chunks: 64, ..LOAD };
                let load = Load { connections, streams, is_measured: true, ..load };
                let outcome = run(&stack, load);
                let expected = if is_buffered { 1000 } else { 200 };
                // As the manual states, 1,000 requests at once may need more than 64 MiB.
                let fits = outcome.peak_mib < memory_mib.max(128)
                    && outcome.process_peak_mib < memory_mib.max(96);
                if !fits || outcome.arrived < expected {
                    failures.push((load, outcome));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Starts the uploads while the upstream reads none. When they are blocked, it requests a page on
/// one of their connections, and then lets the upstream read.
fn run(stack: &Stack, load: Load) -> Outcome {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let readers = Arc::new(Semaphore::new(0));
    let listener = runtime.block_on(async {
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, 1], 0).into())?;
        socket.listen(4096)
    });
    let listener = listener.unwrap();
    let upstream = listener.local_addr().unwrap();
    let directory = tempfile::tempdir_in("/var/tmp").unwrap();
    let [admin] = address::free();
    let mut proxy = start_proxy(stack, directory.path(), upstream, admin, load, "");
    let pid = proxy.program().pid().as_raw_pid();
    runtime.spawn(serve(listener, load.upstream, Arc::clone(&readers)));
    proxy.get(stack, &tool::require("curl"));

    let ca = stack.ca();
    let address = proxy.address;
    let clients = runtime.spawn(async move {
        let mut connections = Vec::new();
        for _ in 0..load.connections {
            connections.push(Connection::open(load.protocol, address, &ca).await.unwrap());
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
        let page = timeout(PAGE_TIMEOUT, connections[0].clone().request(0, sent)).await;
        assert_eq!(page.expect("the page waits for the uploads").unwrap().status(), 200);
        let has_finding = readiness(admin).await.unwrap().contains("upload-memory");

        readers.add_permits(load.readers);
        let mut arrived = 0;
        while let Some(response) = uploads.join_next().await {
            let response = response.unwrap().unwrap();
            if response.status() == StatusCode::SERVICE_UNAVAILABLE {
                assert!(response.headers().contains_key("retry-after"), "{response:?}");
            } else {
                assert_eq!(response.status(), 200, "{load:?}");
                arrived += 1;
            }
        }
        (arrived, has_finding)
    });
    let mut peak_kib = 0;
    let mut process_peak_kib = 0;
    while load.is_measured && !clients.is_finished() {
        let process_kib = anonymous_kib(pid);
        process_peak_kib = process_peak_kib.max(process_kib);
        peak_kib = peak_kib.max(process_kib + socket_kib(address, upstream));
        std::thread::sleep(Duration::from_millis(100));
    }
    let (arrived, has_finding) = runtime.block_on(clients).unwrap();
    let outcome = Outcome {
        arrived,
        has_finding,
        peak_mib: peak_kib >> 10,
        process_peak_mib: process_peak_kib >> 10,
    };
    println!("{load:?}: {outcome:?}");
    outcome
}

async fn readiness(admin: SocketAddr) -> Result<String> {
    let mut stream = TcpStream::connect(admin).await?;
    let request = format!("GET /readyz HTTP/1.1\r\nHost: {admin}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

/// Returns the resident memory of a process that the kernel can't reclaim.
fn anonymous_kib(pid: i32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Returns the bytes in the queues of the proxy's TCP sockets.
fn socket_kib(proxy: SocketAddr, upstream: SocketAddr) -> u64 {
    let port = |address: SocketAddr| format!("0100007F:{:04X}", address.port());
    let mut bytes = 0;
    for line in std::fs::read_to_string("/proc/net/tcp").unwrap().lines() {
        let fields: Vec<_> = line.split_whitespace().collect();
        if fields[1] == port(proxy) || fields[2] == port(upstream) {
            let queues = fields[4].split(':').map(|hex| u64::from_str_radix(hex, 16).unwrap());
            bytes += queues.sum::<u64>();
        }
    }
    bytes >> 10
}

/// Returns the proxy's command. It reads a memory limit, which the kernel does not enforce.
fn limited_proxy(memory_mib: u64) -> Command {
    tool::require_privileged();
    let script = format!(
        "cd /sys/fs && mount -t tmpfs none cgroup && mkdir cgroup/memory && \
         echo {} | tee cgroup/memory.high >cgroup/memory/memory.limit_in_bytes && exec \"$@\"",
        memory_mib << 20
    );
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", &script, "sh"]).arg(matrix::programs().join("hsm-proxy"));
    command
}

/// Starts a proxy with two workers. Unless it buffers, it can't create temporary files.
fn start_proxy(
    stack: &Stack,
    directory: &Path,
    upstream: SocketAddr,
    admin: SocketAddr,
    load: Load,
    site_settings: &str,
) -> ProxyProcess {
    let [address] = address::free();
    let to = match load.upstream {
        Upstream::Http1 => format!("http://{upstream}"),
        Upstream::Http2 { .. } => format!("h2c://{upstream}"),
    };
    let mut text = configuration(stack, &directory.join("localhost.pem"), address, &to);
    text += &format!("buffer-requests = {}\n{site_settings}", load.is_buffered);
    let buffer_dir = if load.is_buffered { directory } else { Path::new("/dev/null/none") };
    let settings = format!(
        "workers = 2\nhttp3 = true\nadmin-listen = '{admin}'\n\
         [limits]\nbuffer-dir = {buffer_dir:?}\n[hsm]"
    );
    let text = with_time_to_log_in(&text.replace("[hsm]", &settings));
    ProxyProcess::run(limited_proxy(load.memory_mib), address, stack, directory, &text)
}

/// Answers each GET at once. Reading an upload takes one of the `readers`.
async fn serve(listener: TcpListener, upstream: Upstream, readers: Arc<Semaphore>) {
    loop {
        let stream = listener.accept().await.unwrap().0;
        let readers = Arc::clone(&readers);
        match upstream {
            Upstream::Http1 => tokio::spawn(answer(BufReader::new(stream), readers)),
            Upstream::Http2 { window } => tokio::spawn(serve_http2(stream, window, readers)),
        };
    }
}

/// Serves a connection with the stream limit of Go's server.
async fn serve_http2(stream: TcpStream, window: u32, readers: Arc<Semaphore>) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut builder = h2::server::Builder::new();
    builder.initial_window_size(window).initial_connection_window_size(window);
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

    /// Sends a POST with this many chunks, or a GET, and returns its response's head. Counts the
    /// chunks that flow control has admitted in `sent`.
    async fn request(self, chunks: usize, sent: Arc<AtomicUsize>) -> Result<Response<()>> {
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
                Ok(response.await?.map(drop))
            }
            Self::Http3(connection) => {
                let mut stream = connection.begin(head).await?;
                for _ in 0..chunks {
                    if let Err(error) = stream.send_data(Bytes::from_static(&CHUNK)).await {
                        // The proxy stops a refused upload that pauses. Its response still counts.
                        println!("an upload was stopped: {error}");
                        return Ok(stream.recv_response().await?);
                    }
                    sent.fetch_add(1, Relaxed);
                }
                stream.finish().await?;
                Ok(stream.recv_response().await?)
            }
        }
    }
}
