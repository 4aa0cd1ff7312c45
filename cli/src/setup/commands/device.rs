//! The `hsm device` commands that manage a link on this machine: `add`, `check` and `wrap-unseal`.

use std::path::PathBuf;

use clap::Args;
use keycore_wire::{ClusterInfo, DeviceName, UnsealMethod};
use serde_json::{Value, json};

use crate::account::Account;
use crate::cluster::read_shares;
use crate::connection::Connection;
use crate::error::CliError;
use crate::output::{Format, Output};
use crate::password;
use crate::setup::context::Context;
use crate::setup::host::lock::{begin, require_root};
use crate::setup::host::program::output_with_input;
use crate::setup::steps::engines::device::{NewDevice, Variable};
use crate::setup::steps::engines::link::{Link, messages};
use crate::setup::steps::engines::settings::Settings;

#[derive(Args)]
pub(crate) struct AddDevice {
    /// A name for the device; the same on all machines that reach the same keys
    name: DeviceName,

    /// 'pkcs11:token=LABEL?module-path=LIBRARY' (RFC 7512), tpm, or aws-kms:REGION
    uri: String,

    /// Environment variable for the vendor's library, without secrets; may be repeated
    #[arg(long, value_name = "NAME=VALUE", visible_alias = "device-env")]
    env: Vec<Variable>,

    /// File with the PIN, readable by its owner only; if omitted, hsm prompts for it
    #[arg(long, value_name = "FILE")]
    pin_file: Option<PathBuf>,
}

impl AddDevice {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        let device = NewDevice::new(&self.uri, &self.env, self.pin_file.as_deref())?;
        let _lock = begin("hsm device add")?;
        Link::find_program()?;
        let context = &Context::new(connection.timeout());
        let engines = Settings::read()?;
        let engine_account = Account::ensure("hsm-engine", None, context)?;
        let link = Link::prepare(self.name.clone(), &engine_account, context)?;
        let rate = device.ensure(&link, engines.socket_dir.as_deref(), context)?;
        link.ensure_running(context)?;

        let name = &self.name;
        let table = (!engines.has_device(name)).then(|| link.engine_table());
        let mut text = format!("device {name} is configured on this machine\n");
        if let Some(table) = &table {
            text += &format!(
                "Append these lines to /etc/hsm-engine/engine.toml, and reload the engines:\n\n\
                 {table}\n"
            );
        }
        text += &format!("next: hsm --user ADMIN device bind {name} --owner USER");
        let data = json!({ "device": name.as_str(), "rate": rate, "engine_settings": table });
        Ok(Output::new(text, data))
    }
}

#[derive(Args)]
pub(crate) struct CheckDevice {
    /// The device
    name: DeviceName,

    /// Check this key instead of temporary ones: a PKCS#11 URI, or a KMS key's id, ARN or alias;
    /// may be repeated
    #[arg(long, value_name = "KEY")]
    key: Vec<String>,

    /// Measure the rate for this long; 0 skips that
    #[arg(long, value_name = "N", default_value_t = 2)]
    seconds: u16,
}

impl CheckDevice {
    pub(crate) fn run(&self, format: Format) -> Result<Output, CliError> {
        require_root("hsm device check")?;
        let link = Link::open(&self.name)?;
        let mut check = link.command("check", &link.configuration());
        check.arg(format!("--seconds={}", self.seconds));
        check.args(self.key.iter().map(|key| format!("--key={key}")));
        let output =
            output_with_input(check.args((format == Format::Json).then_some("--json")), &[])?;
        let messages = messages(&output);
        if output.stdout.is_empty() {
            return Err(CliError::setup(
                CliError::REFUSED,
                format!("device {} does not work:\n{messages}", self.name),
                "see \"Troubleshooting\" in docs/devices.md",
            ));
        }
        let data = serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default();
        let mut result = Output::new(String::from_utf8_lossy(&output.stdout), data);
        if !messages.is_empty() {
            result = result.note(messages);
        }
        Ok(if output.status.success() { result } else { result.incomplete(CliError::REFUSED) })
    }
}

#[derive(Args)]
pub(crate) struct WrapUnseal {
    /// The device
    name: DeviceName,

    /// The PKCS#11 URI of an AES key or of an RSA key that may decrypt but not sign, or a symmetric
    /// KMS key [default: a key that the link creates in the device]
    #[arg(long, value_name = "KEY")]
    key: Option<String>,

    /// File with a custodian's share; once for each required share. If omitted, hsm prompts for
    /// them
    #[arg(long, value_name = "FILE")]
    share_file: Vec<PathBuf>,

    /// File with the unseal secret of a cluster without custodians; if omitted, hsm prompts for it
    #[arg(long, value_name = "FILE", conflicts_with = "share_file")]
    secret_file: Option<PathBuf>,
}

impl WrapUnseal {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        let _lock = begin("hsm device wrap-unseal")?;
        let link = Link::open(&self.name)?;
        let status = connection.connect()?.call(&ClusterInfo)?;
        let (Some(cluster), Some(unseal)) = (status.cluster, status.unseal) else {
            return Err(CliError::NotPerformed {
                problem: "the cluster is not initialized",
                advice: Some("run hsm cluster init --custodians 2/5 first"),
            });
        };
        let mismatch = |problem: &str| Err(CliError::Usage(problem.to_owned()));
        let parts = match (unseal.method, &self.secret_file) {
            (UnsealMethod::Custodians { needed, .. }, None) => {
                read_shares(&self.share_file, needed)?
            }
            (UnsealMethod::Custodians { .. }, Some(_)) => {
                return mismatch("custodians unseal this cluster: give --share-file");
            }
            _ if !self.share_file.is_empty() => {
                return mismatch("a secret unseals this cluster: give --secret-file");
            }
            (_, file) => vec![password::existing_unseal_secret(file.as_deref())?],
        };
        let wrapped = link.wrap_unseal(cluster, self.key.as_deref(), &parts)?;
        // Only a sealed replica can tell whether the parts are right.
        let previous = link.keep_unseal_file()?;
        link.save_unseal_file(&wrapped)?;
        let path = link.unseal_file();
        let mut text = format!(
            "wrote {}\nIt is untested: with wrong shares or a wrong secret, the engines stay \
             sealed at their next start. To test it now, set unseal = \"device\" in \
             /etc/hsm-engine/engine.toml, and reload the engines. Keep the shares or the secret \
             off this machine: you need them if the device is lost.",
            path.display()
        );
        if let Some(previous) = &previous {
            text += &format!(
                "\nThe previous file is now {}. Move it back if the test fails, and delete it \
                 otherwise.",
                previous.display()
            );
        }
        let data = json!({ "cluster": cluster.to_string(), "file": path, "previous": previous });
        Ok(Output::new(text, data))
    }
}
