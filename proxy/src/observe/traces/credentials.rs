//! The headers and trust anchors for the collector, which are read again when their files change.

use std::sync::Arc;

use http::HeaderMap;
use keycore_files::FileStamp;
use rustls::ClientConfig;

use super::error::TracesError;
use super::headers_file;
use crate::config::TraceSettings;
use crate::outgoing::http_client;

/// The contents of `traces.headers-file` and `traces.ca`.
#[derive(Clone, Default)]
pub(super) struct Credentials {
    pub(super) headers: HeaderMap,
    pub(super) tls: Option<Arc<ClientConfig>>,
}

impl Credentials {
    pub(super) fn load(settings: &TraceSettings) -> Result<Self, TracesError> {
        let Some(endpoint) = &settings.endpoint else { return Ok(Self::default()) };
        let headers = settings.headers_file.as_deref().map(headers_file::read).transpose()?;
        let tls = endpoint.is_secure().then(|| http_client::tls_config(settings.ca.as_deref()));
        Ok(Self { headers: headers.unwrap_or_default(), tls: tls.transpose()? })
    }
}

/// The last usable [`Credentials`], with the stamps of the files when they were last read.
#[derive(Default)]
pub(super) struct CredentialsCache(Option<([Option<FileStamp>; 2], Credentials)>);

impl CredentialsCache {
    /// Returns the current credentials. Fails only if the files have never been usable.
    pub(super) fn get(&mut self, settings: &TraceSettings) -> Result<Credentials, TracesError> {
        let files = [&settings.headers_file, &settings.ca];
        let stamps = files.map(|file| file.as_deref().and_then(FileStamp::of));
        let credentials = match self.0.take() {
            None => Credentials::load(settings)?,
            Some((last, credentials)) if last == stamps => credentials,
            Some((_, credentials)) => Credentials::load(settings).unwrap_or_else(|error| {
                tracing::warn!("[traces] {error}; the previous version stays in use");
                credentials
            }),
        };
        self.0 = Some((stamps, credentials.clone()));
        Ok(credentials)
    }
}
