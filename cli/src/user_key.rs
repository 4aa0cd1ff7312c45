//! Registers a user's key for approvals or as a second factor.

use std::path::PathBuf;

use clap::Args;
use keycore_wire::{KeyPurpose, SpkiSha256, UserRegisterKey};
use serde_json::json;

use crate::connection::UserClient;
use crate::error::CliError;
use crate::output::Output;
use crate::signer::SignatureSource;

/// Options for registering a user's key, with a proof of possession.
#[derive(Debug, Args)]
pub(crate) struct Registration {
    /// PEM file with the public key [default: the public key of --key]
    #[arg(long, value_name = "FILE")]
    public_key: Option<PathBuf>,
    /// Only print the text that must be signed with the key
    #[arg(long)]
    print_text: bool,
    #[command(flatten)]
    signer: SignatureSource,
}

impl Registration {
    /// Registers the key for the user that is logged in.
    pub(crate) fn run(&self, engine: &UserClient, purpose: KeyPurpose) -> Result<Output, CliError> {
        let spki = self.signer.public_key(self.public_key.as_deref())?;
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &spki);
        let hash = SpkiSha256(hash.as_ref().try_into().map_err(|_| CliError::NoRandom)?);
        let cluster = engine.direct()?.borrow().hello().cluster;
        let cluster =
            cluster.ok_or_else(|| CliError::Usage("the cluster is not initialized".to_owned()))?;
        let text = purpose.registration(cluster, &engine.user, hash);
        if self.print_text {
            return Ok(Output::new(text.clone(), json!({ "text": text })));
        }
        let proof = self.signer.sign(&text)?;
        let current = Some(engine.password()?);
        engine.call(&UserRegisterKey { purpose, spki, proof, current })?;
        Ok(Output::new(
            format!("registered {hash} as {}'s key: {}", engine.user, purpose.name()),
            json!({ "user": engine.user, "purpose": purpose.name(), "key": hash.to_string() }),
        ))
    }
}
