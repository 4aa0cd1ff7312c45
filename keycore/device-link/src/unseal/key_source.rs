//! Creates and recovers the key of an unseal file, with the device or with `unwrap-program`.

use keycore_wire::{ClusterId, Secret};
use zeroize::Zeroizing;

use super::UnsealError;
use super::file::{UnsealFile, Wrapping};
use super::program::UnwrapProgram;
use crate::config::Config;
use crate::device::Device;
use crate::protocol::UNSEAL_KEY_LABEL;

const FILE_KEY_LEN: usize = 32;

pub(crate) struct KeySource {
    device: Device,
    program: Option<UnwrapProgram>,
}

impl KeySource {
    pub(crate) fn new(config: &Config, device: Device) -> Self {
        Self { device, program: UnwrapProgram::from_config(config) }
    }

    pub(super) fn device(&self) -> &Device {
        &self.device
    }

    /// Returns the key for a new file, and what the file must store to recover it.
    pub(super) fn create(
        &self,
        cluster: ClusterId,
        key: Option<&str>,
    ) -> Result<(Wrapping, Zeroizing<Vec<u8>>), UnsealError> {
        match (&self.program, key) {
            (Some(_), Some(_)) => return Err(UnsealError::KeyWithProgram),
            (Some(program), None) => return Ok((Wrapping::Program, program.run()?)),
            (None, _) => {}
        }
        self.device.wait_until_ready()?;
        let key = match key {
            Some(key) => key.to_owned(),
            None => self.device.create_wrapping_key(UNSEAL_KEY_LABEL)?,
        };
        let mut file_key = Zeroizing::new(vec![0; FILE_KEY_LEN]);
        aws_lc_rs::rand::fill(&mut file_key).map_err(|_| UnsealError::NoRandom)?;
        let mut wrapped = self.device.wrap(&key, &cluster.to_string(), &file_key)?;
        // An alias may later name another key.
        let key = wrapped.key.take().unwrap_or(key);
        Ok((Wrapping::Device { key, wrapped }, file_key))
    }

    /// Returns the secret or the shares in a file.
    pub(super) fn open(&self, file: &UnsealFile) -> Result<Vec<Secret>, UnsealError> {
        let file_key = match file.wrapping() {
            Wrapping::Device { key, wrapped } => {
                self.device.unwrap(key, &file.cluster().to_string(), wrapped)?
            }
            Wrapping::Program => self.program.as_ref().ok_or(UnsealError::NoProgram)?.run()?,
        };
        Ok(file.open(&file_key)?)
    }
}
