//! `hsm-proxy accept`: lets the proxy serve a certificate that it has refused.

use std::io::{ErrorKind, Write};
use std::process::ExitCode;

use keycore_service::log::print_error;

use super::service::Service;
use crate::certs::history::{ChangeId, History};

/// Options of `hsm-proxy accept`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The identifier in the message about the refused certificate.
    id: ChangeId,
    #[command(flatten)]
    service: Service,
}

/// Stores the acceptance. An error is a usage error.
pub(crate) fn run(
    Options { id, service }: &Options,
) -> Result<ExitCode, Box<dyn std::error::Error>> {
    let state_dir = service.enter()?.load_for_acme()?.acme.state_dir;
    let cause = match History::new(&state_dir).accept(*id) {
        Ok(reason) => {
            let reason = reason.replace(keycore_files::is_unprintable, " ");
            // If the write fails, the exit code still gives the result.
            let _ = writeln!(
                std::io::stdout(),
                "accepted for 24 hours: {reason}\nFor an ACME site, now run `hsm-proxy renew`."
            );
            return Ok(ExitCode::SUCCESS);
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            format!(
                "the proxy has refused no change {id}; reload it, and copy the identifier from its \
                 message"
            )
        }
        Err(error) => format!("{error}; run this command as the proxy's user (--as)"),
    };
    print_error(format_args!("hsm-proxy: {}: {cause}", state_dir.display()));
    Ok(ExitCode::FAILURE)
}
