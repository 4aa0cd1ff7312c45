//! `hsm cert trust-anchor`: creates a trust anchor for operators without a CA. Its key is generated
//! in the engine and never leaves it.

use clap::{Args, ValueEnum};
use hsm_certs::{CaProfile, Days, SubjectText, root_ca};
use keycore_wire::{Attributes, GenerateKey, KeyAlgorithm, KeyLabel, KeyTemplate};

use super::{sign, valid_for, write_certificate};
use crate::connection::Connection;
use crate::error::CliError;
use crate::file::OutputFile;
use crate::idempotency::idempotency_key;
use crate::key_argument::KeyArgument;
use crate::output::Output;

#[derive(Args)]
pub(crate) struct TrustAnchor {
    /// Label for the CA's new key
    #[arg(long, default_value = "trust-anchor")]
    label: KeyLabel,
    /// Create an EC key on this curve instead of an ML-DSA-87 key
    #[arg(long, value_enum)]
    curve: Option<AnchorCurve>,
    /// The CA's name
    #[arg(long, value_name = "NAME")]
    cn: SubjectText,
    /// The organization that operates the CA
    #[arg(long, value_name = "NAME")]
    organization: Option<SubjectText>,
    /// Lifetime of the certificate
    #[arg(long, default_value = "3650")]
    days: Days,
    #[command(flatten)]
    out: OutputFile,
}

/// The curves that engines accept for a trust anchor.
#[derive(Clone, Copy, ValueEnum)]
enum AnchorCurve {
    P256,
    P384,
}

impl TrustAnchor {
    /// Generates the key and its certificate. The CA can issue client and server certificates, but
    /// no CA certificates.
    pub(super) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        self.out.check()?;
        let algorithm = match self.curve {
            None => KeyAlgorithm::MlDsa87,
            Some(AnchorCurve::P256) => KeyAlgorithm::P256,
            Some(AnchorCurve::P384) => KeyAlgorithm::P384,
        };
        let profile = CaProfile {
            organization: self.organization.clone(),
            path_length: Some(0),
            ..CaProfile::new(self.cn.clone(), valid_for(self.days))
        };
        connection.as_user(|engine| {
            let template = KeyTemplate::new(self.label.clone(), Attributes::SIGN);
            let generated = engine.call(&GenerateKey {
                idempotency_key: idempotency_key()?,
                algorithm,
                template,
            })?;
            let key = KeyArgument::from(generated.id);
            let anchor = sign(engine, &key, None, &|key, _| Ok(root_ca(key, &profile)?))?;
            write_certificate(engine, &self.out, &anchor)
        })
    }
}
