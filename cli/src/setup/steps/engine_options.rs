//! Applies `--device`, `--unseal` and `--recovery-dir` to the state of this machine.

use std::io::IsTerminal;
use std::path::Path;

use keycore_wire::DeviceName;

use super::answers::site::UnsealAnswer;
use super::engines::device::NewDevice;
use super::engines::link::Link;
use super::engines::settings::Settings;
use super::engines::unseal::{self, AutoUnseal};
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::files;

/// The name of the device of `--device`.
const DEVICE_NAME: &str = "main";

/// The options for the engines of this machine.
pub(crate) struct EngineOptions<'a> {
    pub(crate) device: Option<NewDevice>,
    pub(crate) unseal: Option<AutoUnseal>,
    pub(crate) recovery_dir: Option<&'a Path>,
}

impl EngineOptions<'_> {
    /// Checks `--unseal`, and returns whether the interview offers the TPM instead.
    pub(crate) fn check_unseal(&self, settings: &Settings) -> Result<bool, CliError> {
        if let Some(method) = self.unseal {
            return settings.check_unseal(method, self.recovery_dir).map(|()| false);
        }
        Ok(unseal::has_tpm()
            && !settings.has_store()
            && settings.check_unseal(AutoUnseal::Tpm, self.recovery_dir).is_ok())
    }

    /// Returns the method of `--unseal`, or else that of the answers if the engines are new.
    pub(crate) fn unseal(
        &self,
        answer: Option<UnsealAnswer>,
        settings: &Settings,
        context: &Context,
    ) -> Result<Option<AutoUnseal>, CliError> {
        if answer.is_none() || self.unseal.is_some() {
            return Ok(self.unseal);
        }
        if settings.has_store() {
            unseal::warn_without_tpm(context);
            return Ok(None);
        }
        if !unseal::has_tpm_credential() && !std::io::stderr().is_terminal() {
            let problem = "there is no terminal to show the recovery secret on: add --unseal tpm \
                           --recovery-dir DIR";
            return Err(CliError::Usage(problem.to_owned()));
        }
        settings.check_unseal(AutoUnseal::Tpm, None).map(|()| Some(AutoUnseal::Tpm))
    }

    /// Returns the device for the sites' keys, if there is one. Setup creates `later_file` after it
    /// has bound the proxy's user to that device.
    pub(crate) fn device_name(&self, later_file: &str) -> Result<Option<DeviceName>, CliError> {
        let name = DEVICE_NAME.parse().expect("a valid name");
        // Completing an interrupted run without the option must not create a software key.
        let is_resumed = Link::is_configured(&name) && !files::exists(later_file.as_ref());
        if self.device.is_none() && !is_resumed {
            return Ok(None);
        }
        Link::find_program().map(|_| Some(name))
    }
}
