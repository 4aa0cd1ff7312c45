//! `cargo xtask dev --kms`: prints how to reach the gateway, and waits for Ctrl-C.

use std::path::Path;

use serde::Deserialize;
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::error::Error;
use crate::kms_stack::{KmsStack, REGION};

/// Runs until a signal arrives or a program exits, then stops all programs.
pub(super) fn serve(mut stack: KmsStack, programs: &Path) -> Result<(), Error> {
    let banner = banner(&stack, programs)?;
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP, SIGCHLD])?;
    stack.check()?;
    print!("{}\n{banner}\n\n{}", stack.banner, stack.ready_line);
    signals.forever().take_while(|signal| *signal == SIGCHLD).try_for_each(|_| stack.check())
}

fn banner(stack: &KmsStack, programs: &Path) -> Result<String, Error> {
    let AccessKey { id, secret } = AccessKey::read(&stack.cluster.access_key("kms")?)?;
    let token = AccessKey::read(&stack.cluster.access_key("transit")?)?.secret;
    Ok(format!(
        "hsm-kms serves the key alias/dev, which Vault's clients call dev. In another terminal:

  export AWS_ENDPOINT_URL_KMS={url} AWS_ENDPOINT_URL_STS={url} \
AWS_REGION={REGION} AWS_DEFAULT_REGION={REGION} \
AWS_ACCESS_KEY_ID={id} AWS_SECRET_ACCESS_KEY={secret} VAULT_ADDR={url} VAULT_TOKEN={token}

  try it      aws --endpoint-url {url} kms generate-data-key --key-id alias/dev --key-spec AES_256
  its clients {hsm} --engine {run} --user kmsuser --peer kms access-key list
  its log     {log}",
        url = format_args!("http://{}", stack.address),
        hsm = programs.join("hsm").display(),
        run = stack.cluster.path("run").display(),
        log = stack.cluster.path("kms.log").display(),
    ))
}

#[derive(Deserialize)]
struct AccessKey {
    id: String,
    secret: String,
}

impl AccessKey {
    fn read(path: &Path) -> Result<Self, Error> {
        let read = || Ok(serde_json::from_slice(&std::fs::read(path)?)?);
        read().map_err(Error::file(path))
    }
}
