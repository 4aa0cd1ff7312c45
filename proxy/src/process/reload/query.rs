//! Queries of `hsm-proxy explain`, `certificates`, `check`, `ready` and `renew`. Only the running
//! proxy knows which configuration it serves.
//!
//! An answer shows the configuration and checks passwords, so the admin listener, which has no
//! authentication, can't give it. The socket is like that for [reloads](super::request), and each
//! end accepts only its own user. Each end sends one text, and then closes its direction.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use super::Reloader;
use super::request::{IO_TIMEOUT, connect, is_own_user, listen, name_prefix, socket_names};
use crate::certs::chain::Chain;
use crate::certs::served::SiteCertificates;
use crate::config::Config;
use crate::finding::{Finding, Kind};
use crate::generation::Generation;
use crate::signing::keys::KeySource;

/// Timeout for a whole query, which may wait for a reload and then reads the sites' files.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for the admin listener's address. A container's health check must end in time.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum length of a query in bytes, which may have a whole configuration.
const MAX_QUERY_LEN: u64 = 2 * keycore_files::MAX_CONFIG_FILE as u64;

/// Starts a query with the text of a configuration. Those of `explain` are JSON.
const REHEARSE: &str = "rehearse\n";

/// Starts a query with the path of a certificate file.
const SERVES: &str = "serves\n";

/// Starts a query of a command that has found the configuration on disk invalid, which the proxy
/// may not have noticed yet.
const INVALID: &str = "invalid\n";

/// Asks for the address of the admin listener.
const ADMIN: &str = "admin-listen";

/// Asks for the texts of the configuration that is served.
const SNAPSHOT: &str = "snapshot";

/// Answers a query of a command. Blocks.
pub(crate) type Answer = fn(&str, Served) -> Option<String>;

/// The state of the running proxy.
pub(crate) struct Served {
    /// The configuration that `generation` was built from.
    pub(crate) config: Config,
    pub(crate) generation: Arc<Generation>,
    pub(crate) keys: Arc<dyn KeySource>,
    /// The reason, if the configuration on disk is another one.
    pub(crate) rejection: Option<Finding>,
}

/// Binds the socket at once, and answers one query at a time. Never returns.
pub(super) fn serve(
    reloader: Reloader,
    config: &Path,
    answer: Option<Answer>,
) -> impl Future<Output = Infallible> + use<> {
    let listener = listen(&query_prefix(config)).inspect_err(|error| {
        tracing::warn!(%error, "`hsm-proxy explain` can't reach this process");
    });
    // It changes only with a restart, and a health check must not wait for a reload.
    let admin = reloader.inner.state().initial.proxy.admin_listen;
    async move {
        let (Ok(listener), Some(answer)) = (listener, answer) else {
            return std::future::pending().await;
        };
        loop {
            match listener.accept().await {
                Ok((stream, _)) if is_own_user(&stream) => {
                    let response = respond(stream, reloader.clone(), admin, answer);
                    let _client_is_gone = timeout(QUERY_TIMEOUT, response).await;
                }
                Ok(_) => {}
                Err(_) => sleep(IO_TIMEOUT).await,
            }
        }
    }
}

async fn respond(
    mut stream: UnixStream,
    reloader: Reloader,
    admin: Option<SocketAddr>,
    answer: Answer,
) -> io::Result<()> {
    let mut query = String::new();
    (&mut stream).take(MAX_QUERY_LEN).read_to_string(&mut query).await?;
    if query == ADMIN {
        let address = admin.map(|address| address.to_string()).unwrap_or_default();
        return stream.write_all(address.as_bytes()).await;
    }
    let text = tokio::task::spawn_blocking(move || {
        if query == SNAPSHOT {
            let snapshot = reloader.inner.state().current.snapshot.clone();
            let files = snapshot.files().map(|(path, text)| (path.as_os_str(), text));
            return serde_json::to_string(&files.collect::<Vec<_>>()).ok();
        }
        if let Some(text) = query.strip_prefix(REHEARSE) {
            return serde_json::to_string(&reloader.rehearse(text)?).ok();
        }
        if let Some(path) = query.strip_prefix(SERVES) {
            return is_served(&reloader.generation(), Path::new(path)).map(|it| it.to_string());
        }
        let (config, generation) = reloader.served();
        let resources = reloader.resources();
        let keys = Arc::clone(&resources.keys);
        let mut rejection = resources.metrics.reloads.rejection();
        let mut query = query.as_str();
        if let Some(rest) = query.strip_prefix(INVALID) {
            query = rest;
            let cause = "the configuration on disk is invalid";
            rejection.get_or_insert(Finding::warning(Kind::ConfigBehind, "configuration", cause));
        }
        answer(query, Served { config, generation, keys, rejection })
    });
    let text = Zeroizing::new(text.await?.unwrap_or_default());
    stream.write_all(text.as_bytes()).await
}

/// Whether the certificate that a file has now is served. `None` if the file is unusable.
fn is_served(generation: &Generation, path: &Path) -> Option<bool> {
    let chain = Chain::load(path).ok()?;
    let mut served = generation.site_certificates.values().flat_map(SiteCertificates::in_use);
    Some(served.any(|(_, it)| it.certified_key.cert[..] == chain.certificates()[..]))
}

/// Asks the proxy that runs with the file `config` why it would reject a file with this text.
/// Returns `None` if it would not, or if no proxy answers. Blocks.
pub(crate) fn rehearse_reload(config: &Path, text: &str) -> Option<String> {
    serde_json::from_str(&query_proxy(config, &format!("{REHEARSE}{text}")).ok()??).ok()
}

/// Asks it whether it serves the certificate in a file. Returns `None` if no proxy answers. Blocks.
pub(crate) fn serves_certificate(config: &Path, file: &Path) -> Option<bool> {
    query_proxy(config, &format!("{SERVES}{}", file.display())).ok()??.parse().ok()
}

/// Asks it for the address of its admin listener. Returns `None` if it has none, or if no proxy
/// answers. Blocks.
pub(crate) fn admin_address(config: &Path) -> Option<SocketAddr> {
    query_within(ADMIN_TIMEOUT, config, ADMIN).ok()??.parse().ok()
}

/// Asks it for the configuration that it serves, without a controller's part. Returns `None` if no
/// proxy answers. Blocks.
pub(crate) fn served_config(config: &Path) -> Option<Config> {
    let answer = Zeroizing::new(query_proxy(config, SNAPSHOT).ok()??);
    let files: Vec<(OsString, String)> = serde_json::from_str(&answer).ok()?;
    let snapshot = files.into_iter().map(|(path, text)| (path.into(), text.into())).collect();
    Config::load_snapshot(&snapshot).ok()
}

/// Like [`query_proxy`], for a command that has found the file `config` invalid. Returns `None` if
/// no proxy answers. Blocks.
pub(crate) fn query_served(config: &Path, query: &str) -> Option<String> {
    query_proxy(config, &format!("{INVALID}{query}")).ok()?
}

/// Returns the answer of this user's proxy that runs with the file `config`, if there is one and it
/// serves something other than its files. Fails if it does not respond. Blocks.
pub(crate) fn query_proxy(config: &Path, query: &str) -> io::Result<Option<String>> {
    query_within(QUERY_TIMEOUT, config, query)
}

fn query_within(limit: Duration, config: &Path, query: &str) -> io::Result<Option<String>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ask = async |name: &str| {
        let mut answer = String::new();
        if let Some(mut stream) = connect(name).await {
            stream.write_all(query.as_bytes()).await?;
            stream.shutdown().await?;
            stream.read_to_string(&mut answer).await?;
        }
        io::Result::Ok(answer)
    };
    for name in socket_names(&query_prefix(config)).unwrap_or_default() {
        let answer = runtime.block_on(async { timeout(limit, ask(&name)).await })??;
        if !answer.is_empty() {
            return Ok(Some(answer));
        }
    }
    Ok(None)
}

/// It must not start like the name of the socket for reloads, where each connection is a request.
fn query_prefix(config: &Path) -> String {
    format!("explain/{}", name_prefix(config))
}
