//! Chromium's uploads over HTTP/3 when they are refused or not read.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;

use super::Site;
use super::relay::slow_link;

/// Starts an upstream, and a proxy in front of it. The page at `/` shows what `script` returns.
fn start(script: &str, settings: &str) -> (Runtime, Site) {
    let page: Arc<str> = format!(
        "<body><script>
        const post = (path, length, signal) =>
          fetch(path, {{ method: 'POST', body: new Uint8Array(length), signal }});
        const protocol = () => performance.getEntriesByType('navigation')[0].nextHopProtocol;
        (async () => {{ {script} }})().catch((error) => error)
          .then((result) => document.body.append(`result: ${{result}} by ${{protocol()}}`));
        </script>"
    )
    .into();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    // Unlike TCP, a Unix socket buffers little, so an upload that is not read soon stalls.
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("upstream.sock");
    let listener = runtime.block_on(async { UnixListener::bind(&path) }).unwrap();
    let url = format!("unix:{}", path.display());
    runtime.spawn(async move {
        let _directory = directory;
        let unread = Arc::new(Semaphore::new(0));
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, Arc::clone(&page), Arc::clone(&unread)));
        }
    });
    (runtime, Site::in_front_of(&url, settings))
}

/// Loads the page from this port, while the upstream and any relay run on this thread.
fn browse(runtime: &Runtime, site: Site, port: u16) -> String {
    runtime.block_on(runtime.spawn_blocking(move || site.browse(port))).unwrap()
}

/// Answers one request without reading its body. `unread` counts the requests for `/unread`.
async fn serve(stream: UnixStream, page: Arc<str>, unread: Arc<Semaphore>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await? > 0 {}
    let path = head.split(' ').nth(1).unwrap_or_default();
    let (status, body) = match path {
        "/" => (200, &*page),
        "/refuse" | "/refuse-and-stay" => (413, "too large"),
        "/unread" => {
            unread.add_permits(1);
            return std::future::pending().await;
        }
        "/await-three-unread" => {
            drop(unread.acquire_many(3).await);
            // The test passes without this delay, but only full buffers can make it fail.
            tokio::time::sleep(Duration::from_secs(5)).await;
            (200, "")
        }
        _ => (200, ""),
    };
    let response = format!(
        "HTTP/1.1 {status} \r\nconnection: close\r\ncontent-type: text/html\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes()).await?;
    if path == "/refuse-and-stay" {
        std::future::pending::<()>().await;
    }
    Ok(())
}

#[test]
#[ignore = "variant of chromium_gets_413_from_an_upstream; needs chromium"]
fn chromium_on_a_slow_link_gets_413_from_the_proxy_and_from_the_upstream() {
    let script =
        "const responses = await Promise.all([post('/', 900001), post('/refuse', 900000)]);
                  return responses.map((response) => response.status);";
    let (runtime, site) = start(script, "body-bytes = \"900000B\"\n");
    // 2 Mbit/s.
    let link = runtime.block_on(slow_link(site.proxy.address, 250_000));
    let page = browse(&runtime, site, link.port());
    assert!(page.contains("result: 413,413 by h3"), "{page}");
}

#[test]
#[ignore = "needs chromium"]
fn chromium_gets_413_from_an_upstream_that_neither_reads_nor_closes() {
    let (runtime, site) = start("return (await post('/refuse-and-stay', 20e6)).status;", "");
    let port = site.proxy.address.port();
    let page = browse(&runtime, site, port);
    assert!(page.contains("result: 413 by h3"), "{page}");
}

#[test]
#[ignore = "needs chromium"]
fn three_stalled_uploads_of_chromium_block_no_other_request() {
    let script = "const stalled = fetch('/await-three-unread');
                  const uploads = new AbortController();
                  let ended = 0;
                  for (let i = 0; i < 3; i++) {
                    post('/unread', 20e6, uploads.signal).catch(() => {}).then(() => ended++);
                  }
                  await stalled;
                  const result = [(await fetch('/other')).status, ended];
                  uploads.abort();
                  return result;";
    // A timeout would end the uploads, and so unblock the request.
    let (runtime, site) = start(script, "[timeouts]\nupstream-response = \"600s\"\n");
    let port = site.proxy.address.port();
    let page = browse(&runtime, site, port);
    assert!(page.contains("result: 200,0 by h3"), "{page}");
}
