//! Installs the units of the helper for DNS challenges. See `docs/acme.md`.

use std::path::Path;

use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::program::has_systemd;
use crate::setup::host::service::{Service, with_program};
use crate::setup::host::{files, units};

const SETTINGS: &str = "/etc/hsm-acme-dns.env";
const SOCKET: &str = "hsm-acme-dns.socket";

/// Installs the units as the packages do, and starts the socket if the helper has settings.
pub(crate) fn ensure(proxy: &Service<'_>, context: &Context) -> Result<(), CliError> {
    if !has_systemd() {
        return Ok(());
    }
    let service = include_str!("../../../../../docs/systemd/hsm-acme-dns@.service");
    let service = with_program(service, proxy.account.name, &proxy.program);
    units::install("hsm-acme-dns@.service", &service, context)?;
    units::install(
        SOCKET,
        include_str!("../../../../../docs/systemd/hsm-acme-dns.socket"),
        context,
    )?;
    // The sites have to start even if the helper can't.
    if files::exists(Path::new(SETTINGS))
        && let Err(error) = units::enable_now(SOCKET, context)
    {
        context.warn(format_args!("DNS challenges will fail: {error}"));
    }
    Ok(())
}
