//! `hsm-proxy dev`: a complete installation in one directory, for development and tests.
//!
//! The first run creates a cluster, its users, a CA and a key for `localhost`, all inside the
//! engines. Later runs reuse them. The engines are child processes and exit when this process does,
//! even if it is killed.

mod banner;
mod browser;
mod engines;
mod error;
mod instance;
mod listeners;
mod overrides;
mod page;
mod provision;
mod state;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use crate::config::{Config, UpstreamUrl};
use crate::process::proxy::Proxy;
use crate::process::reload::WatchedConfig;
use crate::signing::engine_keys::EngineKeys;
use engines::Engines;
pub(crate) use error::DevError;
pub(super) use instance::Instance;
use instance::Loaded;
use state::StateDir;
pub(super) use state::is_running;

/// The default of `--state-dir`.
pub(super) const DEFAULT_STATE_DIR: &str = ".hsm-dev";

/// The default log filter: warnings, and also reloads, the return of an engine, and the first
/// failed handshake of each category.
pub(super) const LOG_FILTER: &str = "warn,keycore_client::pool::engine=info,\
                                     hsm_proxy::tls::handshake::failure_log::first=info,\
                                     hsm_proxy::process::reload=info,hsm_proxy::commands::dev=info";

/// Options of `hsm-proxy dev`.
#[derive(Debug, Clone)]
pub(crate) struct DevOptions {
    /// The user's configuration, or `None` to serve only `localhost`.
    pub(crate) config: Option<PathBuf>,
    /// The upstream of `localhost`, or `None` to serve the built-in page.
    pub(crate) to: Option<UpstreamUrl>,
    /// The listen address. Port 0 selects a free port.
    pub(crate) listen: SocketAddr,
    pub(crate) state_dir: PathBuf,
    /// The number of engines.
    pub(crate) replicas: u16,
    /// The upstream's `keep-header-case` setting.
    pub(crate) keep_header_case: bool,
}

/// Starts the engines and the proxy, and serves until SIGTERM or SIGINT.
///
/// # Errors
///
/// Returns a [`DevError`] if start-up or serving fails. The engines are stopped in any case.
pub(crate) fn run(options: &DevOptions) -> Result<(), DevError> {
    // A mistake is reported before a cluster is created.
    if let Some(file) = &options.config {
        if file.metadata().is_ok_and(|it| !it.is_file()) {
            return Err(DevError::NotAFile(file.clone()));
        }
        Config::load_for_dev(file, |_, _| Ok::<_, DevError>(()))?;
    }
    let state = StateDir::open(&options.state_dir)?;
    if options.config.is_some() {
        state.create_site_dirs()?;
    }
    let mut instance = Instance::create(state.clone(), options)?;
    let engines = Engines::start(&state, options.replicas)?;
    let certificate = provision::provision(&state, engines.sockets())?;

    let watched = WatchedConfig::new(instance.file()).with_answer(super::answer);
    let Loaded { config, replaced, .. } = instance.load_to_serve()?;
    let address = instance.address();
    let watched = watched.with_loader(instance.reload_name(), reloader(instance, replaced.clone()));
    let keys =
        EngineKeys::from_settings(&config.hsm, config.timeouts.sign).map_err(DevError::proxy)?;
    let mut builder =
        Proxy::builder(config.clone(), Arc::new(keys)).config_file(watched).disposable_keys();
    if options.config.is_none() && options.to.is_none() {
        builder = builder.handler("localhost", page::handler(options.replicas, state.run_dir()));
    }
    let proxy = builder.bind().map_err(DevError::proxy)?;

    let banner = banner::Banner {
        address,
        config: &config,
        replaced: &replaced,
        options,
        state: &state,
        engines: &engines,
        certificate: &certificate,
    };
    let wait_for_login = proxy.login_waiter();
    let result = proxy.run(|| {
        engines.drain_on_exit();
        // Scripts send a request, or kill an engine, as soon as they read "ready".
        if let Err(error) = wait_for_login() {
            tracing::warn!(%error, "not logged in to all engines yet, so handshakes may fail");
        }
        banner.print();
    });
    result.map_err(DevError::proxy).and(engines.stop())
}

/// Returns the function that loads the configuration again, and logs the new replacements.
fn reloader(
    mut instance: Instance,
    mut reported: Vec<String>,
) -> impl FnMut() -> Result<Config, Box<dyn std::error::Error>> {
    move || {
        let Loaded { config, replaced, .. } = instance.load_to_serve()?;
        for line in replaced.iter().filter(|line| !reported.contains(line)) {
            tracing::info!("replaced {line}");
        }
        reported = replaced;
        Ok(config)
    }
}
