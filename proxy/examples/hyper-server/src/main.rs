//! An ordinary hyper and tokio-rustls server, whose key is in the engines. See `docs/rust.md`.

use std::convert::Infallible;
use std::future::poll_fn;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hsm_proxy::{Chain, EngineKeys, HsmSettings};
use hyper::Response;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

type Error = Box<dyn std::error::Error + Send + Sync>;

const SIGN_TIMEOUT: Duration = Duration::from_secs(5);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<(), Error> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [address, chain, engines, user, password_file @ ..] = &arguments[..] else {
        return Err("usage: hyper-server ADDRESS CHAIN SOCKET-DIR USER [PASSWORD-FILE]".into());
    };
    let settings = HsmSettings {
        engines: vec![engines.parse()?],
        user: user.parse()?,
        password_file: password_file.first().map(PathBuf::from),
        ..HsmSettings::default()
    };

    // The certificate's public key selects the private key. `key` is a rustls `SigningKey`.
    let chain = Chain::load(chain.as_ref())?;
    let key = EngineKeys::from_settings(&settings, SIGN_TIMEOUT)?.key(chain.spki())?;
    let certified = CertifiedKey::new(chain.certificates().to_vec(), Arc::new(key));
    let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
    let acceptor = TlsAcceptor::from(Arc::new(config));

    let listener = TcpListener::bind(address).await?;
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                let served = serve(acceptor.clone(), stream);
                tokio::spawn(async move {
                    if let Err(error) = served.await {
                        eprintln!("{peer}: {error}");
                    }
                });
            }
            Err(error) => {
                eprintln!("can't accept a connection: {error}");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn serve(acceptor: TlsAcceptor, stream: TcpStream) -> Result<(), Error> {
    // Signing blocks this thread, so tokio must move its other tasks to another one. Wrapping each
    // poll, and not the whole handshake, keeps a slow client from occupying a thread.
    let mut accept = pin!(acceptor.accept(stream));
    let handshake = poll_fn(|context| block_in_place(|| accept.as_mut().poll(context)));
    let stream = timeout(HANDSHAKE_TIMEOUT, handshake).await??;

    let hello = service_fn(|_| async { Ok::<_, Infallible>(Response::new("Hello\n".to_owned())) });
    let mut http = http1::Builder::new();
    Ok(http.timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), hello).await?)
}
