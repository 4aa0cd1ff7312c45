//! The first and last steps of a machine with a proxy.

use std::path::Path;

use super::answers::interview;
use super::answers::site::{Answers, SAVED_ANSWERS, Source};
use super::proxy::{Proxy, loopback};
use crate::account::Account;
use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::host::files;

/// Reads `file`, or else the saved answers. Prompts if there are none.
pub(crate) fn obtain_answers(
    file: Option<&Path>,
    proxy: &Path,
    engines: interview::Engines,
    context: &Context,
) -> Result<Answers, CliError> {
    if let Some(path) = file {
        return Answers::read(path, proxy);
    }
    let path = Path::new(SAVED_ANSWERS);
    files::ensure(path, files::PUBLIC, context, || interview::run(proxy, engines))?;
    Answers::read(path, proxy)
}

/// Returns the system users of the engines and of the proxy.
pub(crate) fn ensure_accounts(
    answers: &Answers,
    context: &Context,
) -> Result<(Account, Account), CliError> {
    let engine = Account::ensure("hsm-engine", None, context)?;
    let proxy = Account::ensure("hsm-proxy", Some(&engine), context)?;
    if let Source::Nginx(import) = &answers.source {
        import.check_readable(&proxy)?;
    }
    Ok((engine, proxy))
}

pub(crate) fn finish_site(
    answers: &Answers,
    proxy: &Proxy<'_>,
    url: &str,
    context: &Context,
) -> Output {
    if let Source::Nginx(import) = &answers.source {
        import.report_remaining_steps(proxy.listen(), context);
    }
    loopback::warn(&answers.to, context);
    context.finish(url)
}
