//! `hsm setup --join` with the file of a web machine: a proxy that uses the engines of key
//! machines. See `docs/key-machine.md`.

use std::path::Path;

use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::host::service::Service;
use crate::setup::host::{files, program};
use crate::setup::steps::answers::interview;
use crate::setup::steps::cluster::{Cluster, Location};
use crate::setup::steps::engine_options::EngineOptions;
use crate::setup::steps::proxy::{Proxy, certificate};
use crate::setup::steps::remote::join_file::JoinFile;
use crate::setup::steps::remote::{self, Remote};
use crate::setup::steps::site::{ensure_accounts, finish_site, obtain_answers};

pub(crate) fn run(
    join: Option<&(&Path, JoinFile)>,
    answers_file: Option<&Path>,
    options: &EngineOptions<'_>,
    context: &Context,
) -> Result<Output, CliError> {
    if options.device.is_some() || options.unseal.is_some() {
        let problem = "--device and --unseal are for the key machine that this one has joined";
        return Err(CliError::Usage(problem.to_owned()));
    }
    let program = program::find("hsm-proxy")?;
    let remote = &match join {
        Some((path, file)) => Remote::from_join_file(path, file, context)?,
        None => Remote::from_installed(context)?,
    };
    let answers = obtain_answers(answers_file, &program, interview::Engines::Remote, context)?;
    if answers.web_server.is_some() {
        let problem = "`web-server` needs engines on this machine";
        return Err(CliError::setup(CliError::USAGE, problem, answers.advice()));
    }
    if let Some(file) = answers.admin_password_file.as_ref().filter(|it| it.exists()) {
        context
            .warn(format_args!("move {} off this machine, which needs no admin", file.display()));
    }
    let proxy = Proxy::plan(&program, &answers, Some(remote), context)?;
    certificate::check_files(&answers)?;
    let location = Location::Remote(remote);
    let cluster = Cluster { location, proxy_user: &remote.user, link: None, context };
    cluster.check_has_ca(&answers)?;
    if proxy.uses_other_engines(remote) {
        remote.check_replaces_local_engines(context)?;
    }

    // The proxy's unit names the engines' group.
    let (_, account) = ensure_accounts(&answers, context)?;
    if let Some((_, file)) = join {
        remote::install(file, &account, context)?;
    }
    if proxy.uses_other_engines(remote) {
        return Err(proxy.missing_table());
    }
    remote::disable_local_engines(context)?;
    remote.warn_of_unused_password(context);
    certificate::ensure(&cluster, &account, &answers, None, context)?;
    let url = proxy.ensure(&Service::proxy(program, &account), context)?;
    remote.confirm_certificate(context)?;
    if let Some((path, _)) = join
        && !files::is_inherited_descriptor(path)
    {
        context.warn(format_args!("delete {} here and on the key machine", path.display()));
    }
    Ok(finish_site(&answers, &proxy, &url, context))
}
