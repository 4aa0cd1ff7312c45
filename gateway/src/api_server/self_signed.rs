//! A client for an API server whose certificate is its own CA.
//!
//! kubectl accepts such a server. kube does not, and has no option for another verifier.

use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::client::{Body, ConfigExt};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use tower::{BoxError, ServiceBuilder};

/// Returns a client if one of the configured CAs has the server's name. Unlike kube's, it does not
/// follow changes of the CAs.
pub(super) fn client(config: &kube::Config) -> Result<Option<kube::Client>, kube::Error> {
    let roots = config.root_cert.iter().flatten().cloned();
    let roots: Vec<_> = roots.map(CertificateDer::from).collect();
    let host = config.tls_server_name.as_deref().or(config.cluster_url.host()).unwrap_or_default();
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).ok().filter(|name| {
        let mut roots = roots.iter().filter_map(|root| ParsedCertificate::try_from(root).ok());
        config.proxy_url.is_none() && roots.any(|root| verify_server_name(&root, name).is_ok())
    });
    let Some((name, verifier)) = name.zip(hsm_proxy_config::trust::server_verifier(&roots)) else {
        return Ok(None);
    };

    let mut tls = config.rustls_client_config()?;
    tls.dangerous().set_certificate_verifier(verifier);
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_connect_timeout(config.connect_timeout);
    let connector = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http()
        .with_server_name_resolver(FixedServerNameResolver::new(name))
        .enable_http1()
        .wrap_connector(tcp);
    let http: Client<_, Body> =
        Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(http);
    Ok(Some(kube::Client::new(service, config.default_namespace.clone())))
}
