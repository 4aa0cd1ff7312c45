//! Transfers with a slow peer, for `cargo xtask bench memory`.

use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;
use tokio_rustls::client::TlsStream;

use crate::Error;
use crate::frames::{
    END_HEADERS, END_STREAM, GET, HEADERS, SETTINGS, WINDOW_UPDATE, frame, preface,
};
use crate::tls::Target;

const UPLOAD_LEN: usize = 20_000_000;

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum Kind {
    Download,
    /// 100 files on each connection.
    Http2Downloads,
    /// The client sends slowly.
    Trickle,
    /// The upstream reads slowly.
    Upload,
    /// Six uploads on each connection.
    Http2Uploads,
    Websocket,
    /// Not slow: one compressed page after the other.
    Page,
}

impl Kind {
    pub(crate) fn is_http2(self) -> bool {
        matches!(self, Self::Http2Downloads | Self::Http2Uploads)
    }

    fn request(self) -> Vec<u8> {
        let (line, headers) = match self {
            Self::Download => ("GET /large", String::new()),
            Self::Page => ("GET /page", "Accept-Encoding: gzip\r\nConnection: close\r\n".into()),
            Self::Trickle => ("POST /sink", format!("Content-Length: {UPLOAD_LEN}\r\n")),
            Self::Upload => ("POST /upload", format!("Content-Length: {UPLOAD_LEN}\r\n")),
            Self::Websocket => (
                "GET /socket",
                "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                 Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
                    .into(),
            ),
            Self::Http2Uploads => return Vec::new(),
            Self::Http2Downloads => {
                // Chromium's windows: 6 MiB for a stream, and 15 for the connection.
                let mut bytes = preface();
                frame(&mut bytes, SETTINGS, 0, 0, &[0, 4, 0, 0x60, 0, 0]);
                frame(&mut bytes, WINDOW_UPDATE, 0, 0, &[0, 0xf0, 0, 0]);
                let head = [&[GET, 0x87, 0x04, 5][..], b"/file", &[0x01, 9], b"localhost"].concat();
                for stream in (1..200).step_by(2) {
                    frame(&mut bytes, HEADERS, END_STREAM | END_HEADERS, stream, &head);
                }
                return bytes;
            }
        };
        format!("{line} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n").into_bytes()
    }
}

pub(crate) fn run(target: &Target, kind: Kind, count: u16) -> Result<(), Error> {
    keycore_files::raise_open_files(u64::MAX);
    let upload = Bytes::from(vec![0; UPLOAD_LEN]);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut transfers = JoinSet::new();
        for [high, low] in (0..count).map(u16::to_be_bytes) {
            let target = target.clone().with_source(Ipv4Addr::new(127, high, low, 3));
            let mut stream = target.connect_slow().await?;
            stream.write_all(&kind.request()).await?;
            if kind == Kind::Page {
                let mut page = Vec::new();
                // Some servers omit `close_notify`.
                let _ = stream.read_to_end(&mut page).await;
                if !String::from_utf8_lossy(&page).contains("ncoding: gzip") {
                    return Err("the page is not compressed".into());
                }
            } else {
                transfers.spawn(transfer(stream, kind, upload.clone()));
            }
            // Otherwise this client would be too busy to answer the server's settings promptly.
            sleep(Duration::from_millis(if kind.is_http2() { 100 } else { 1 })).await;
        }
        println!("ready");
        spawn_blocking(|| io::stdin().read_to_end(&mut Vec::new())).await??;
        Ok(())
    })
}

async fn transfer(
    mut stream: TlsStream<TcpStream>,
    kind: Kind,
    upload: Bytes,
) -> Result<(), hsm_bench_clients::http3::Error> {
    if kind == Kind::Http2Uploads {
        let (mut sender, connection) = h2::client::handshake(stream).await?;
        let connection = tokio::spawn(connection);
        let mut responses = Vec::new();
        for _ in 0..6 {
            let request = http::Request::post("https://localhost/upload");
            sender = sender.ready().await?;
            let (response, mut body) = sender
                .send_request(request.header("content-length", UPLOAD_LEN).body(())?, false)?;
            body.send_data(upload.clone(), true)?;
            responses.push(response);
        }
        return Ok(connection.await??);
    }
    if kind == Kind::Upload {
        stream.write_all(&upload).await?;
    }
    if kind == Kind::Trickle {
        for chunk in upload.chunks(8000) {
            stream.write_all(chunk).await?;
            sleep(Duration::from_millis(500)).await;
        }
    }
    // 16 KB/s. The bytes need no decryption.
    let mut buffer = vec![0; 8000];
    while stream.get_mut().0.read(&mut buffer).await? > 0 {
        sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}
