//! `hsm cert placeholder`: creates a certificate for a key that can't sign.

use clap::Args;
use hsm_certs::{Days, Subject, placeholder};

use super::{load_key, valid_for, write_certificate};
use crate::connection::Connection;
use crate::error::CliError;
use crate::file::OutputFile;
use crate::key_argument::KeyArgument;
use crate::output::Output;

#[derive(Args)]
pub(crate) struct Placeholder {
    /// The key
    #[arg(long)]
    key: KeyArgument,
    #[command(flatten)]
    out: OutputFile,
}

impl Placeholder {
    pub(super) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        self.out.check()?;
        connection.as_user(|engine| {
            let key = load_key(engine, &self.key)?;
            let common_name = key.info().label.as_str().parse().map_err(hsm_certs::Error::from)?;
            let subject = Subject { common_name: Some(common_name), organization: None };
            let days = Days::new(36_500).map_err(hsm_certs::Error::from)?;
            let certificate = placeholder(&key.subject(), &subject, valid_for(days))?;
            write_certificate(engine, &self.out, &certificate)
        })
    }
}
