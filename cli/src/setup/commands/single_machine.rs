//! `hsm setup`: the engines and the proxy on one machine. See `docs/setup.md`.

use std::path::Path;

use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::host::paths::PROXY_CONFIGURATION;
use crate::setup::host::service::Service;
use crate::setup::host::{files, program};
use crate::setup::steps::answers::interview;
use crate::setup::steps::answers::site::NO_IMPORT_INTO_DEVICE;
use crate::setup::steps::cluster::{self, Cluster, Location};
use crate::setup::steps::engine_options::EngineOptions;
use crate::setup::steps::engines::link::Link;
use crate::setup::steps::engines::settings::Settings;
use crate::setup::steps::engines::{self, Requirements};
use crate::setup::steps::proxy::web_server::WebServer;
use crate::setup::steps::proxy::{Proxy, certificate};
use crate::setup::steps::site::{ensure_accounts, finish_site, obtain_answers};

pub(crate) fn run(
    answers_file: Option<&Path>,
    options: &EngineOptions<'_>,
    context: &Context,
) -> Result<Output, CliError> {
    let engine_program = program::find("hsm-engine")?;
    let proxy_program = program::find("hsm-proxy")?;
    let device_name = options.device_name(PROXY_CONFIGURATION)?;
    let recovery_dir = options.recovery_dir;
    let engine_settings = Settings::read()?;
    let offers_tpm = options.check_unseal(&engine_settings)?;
    let engines = interview::Engines::Local { has_device: device_name.is_some(), offers_tpm };
    let answers = obtain_answers(answers_file, &proxy_program, engines, context)?;
    let unseal = options.unseal(answers.unseal, &engine_settings, context)?;

    // Find mistakes in the answers before creating anything or prompting for passwords.
    let mut proxy = Proxy::plan(&proxy_program, &answers, None, context)?;
    cluster::check_admin_name(&answers, proxy.user())?;
    let needs_import = answers.certificate_files().iter().any(|site| !files::exists(&site.copy));
    if device_name.is_some() && needs_import {
        return Err(CliError::setup(CliError::USAGE, NO_IMPORT_INTO_DEVICE, answers.advice()));
    }
    certificate::check_files(&answers)?;
    let web_server =
        answers.web_server.map(|kind| WebServer::plan(kind, proxy.user())).transpose()?;

    let (engine_account, proxy_account) = ensure_accounts(&answers, context)?;
    let engine_service = Service::engine(engine_program, &engine_account);
    let proxy_service = Service::proxy(proxy_program, &proxy_account);

    let link = device_name.map(|name| Link::prepare(name, &engine_account, context)).transpose()?;
    if let Some(link) = &link {
        let sockets = engine_settings.socket_dir.as_deref();
        let device = options.device.as_ref();
        let rate = device.map(|device| device.ensure(link, sockets, context)).transpose()?;
        proxy.limit_clients(rate.flatten(), context);
    }
    let link = link.as_ref();
    let requirements = Requirements {
        proxy: Some(&proxy_account),
        web_server: web_server.as_ref().map(|server| &server.account),
        link,
        unseal,
        recovery_dir,
        backup_recipient: answers.backup_recipient,
    };
    let sockets = engines::ensure(&engine_service, &requirements, context)?;
    proxy.use_sockets(&sockets);
    let location = Location::Local { sockets: &sockets, proxy_account: Some(&proxy_account) };
    let cluster = Cluster { location, proxy_user: proxy.user(), link, context };
    cluster.await_device()?;
    let ca_password = cluster.ensure(&proxy_account, &answers)?;
    certificate::ensure(&cluster, &proxy_account, &answers, ca_password, context)?;
    let url = proxy.ensure(&proxy_service, context)?;
    match web_server {
        Some(server) => server.ensure(&answers.hosts[0], proxy.user(), &engine_account, context),
        None => Ok(finish_site(&answers, &proxy, &url, context)),
    }
}
