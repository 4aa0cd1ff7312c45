//! The configuration file. `hsm-gateway.sample.toml` explains each key.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use keycore_files::{LoadError, TomlError, load_config, whole_number};
use keycore_service::log::{LogFormat, deserialize_filter};
use serde::Deserialize;

use crate::certificates::{CertificateSettings, EngineSettings, SecretAccess};
use crate::manifests::{Manifests, TemplateError};

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Settings {
    pub(crate) controller_name: String,
    pub(crate) namespace: String,
    templates: PathBuf,
    #[serde(default = "default_max_gateways")]
    #[serde(deserialize_with = "whole_number::<1, 10_000, _, _>")]
    pub(crate) max_gateways: u16,
    #[serde(default = "any_address::<8444>")]
    pub(crate) listen: SocketAddr,
    pub(crate) tls_certificate: PathBuf,
    pub(crate) tls_key: PathBuf,
    #[serde(default)]
    pub(crate) clients: Clients,
    #[serde(default = "any_address::<9443>")]
    pub(crate) admin_listen: SocketAddr,
    #[serde(default)]
    secrets: SecretAccess,
    #[serde(default = "default_log", deserialize_with = "deserialize_filter")]
    pub(crate) log: String,
    #[serde(default = "default_log_format")]
    pub(crate) log_format: LogFormat,
    pub(crate) hsm: EngineSettings,
}

impl Settings {
    /// Reads a file. Paths in it are relative to its directory.
    pub(crate) fn load(path: &Path) -> Result<Self, LoadError<TomlError>> {
        let mut settings: Self = load_config(path, |text| {
            toml::from_str(text).map_err(|error| TomlError::new::<Self>(text, &error))
        })?;
        let Self { templates, tls_certificate, tls_key, hsm, .. } = &mut settings;
        let optional =
            [&mut hsm.password_file, &mut hsm.tls_ca, &mut hsm.tls_certificate, &mut hsm.tls_key];
        for file in optional.into_iter().flatten().chain([templates, tls_certificate, tls_key]) {
            *file = path.with_file_name(&file);
        }
        Ok(settings)
    }

    /// Reads the templates.
    pub(crate) fn manifests(&self) -> Result<Manifests, LoadError<TemplateError>> {
        load_config(&self.templates, |text| {
            Manifests::new(&self.controller_name, &self.namespace, text)
        })
    }

    pub(crate) fn certificates(&self) -> CertificateSettings {
        CertificateSettings {
            controller_name: self.controller_name.clone(),
            namespace: self.namespace.clone(),
            secrets: self.secrets,
            hsm: self.hsm.clone(),
        }
    }
}

/// The certificates from `hsm.tls-ca` that the control server accepts.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Clients {
    #[default]
    Any,
    /// Those with the names of `hsm.tls-certificate`.
    SameName,
}

fn any_address<const PORT: u16>() -> SocketAddr {
    (Ipv4Addr::UNSPECIFIED, PORT).into()
}

fn default_max_gateways() -> u16 {
    100
}

fn default_log() -> String {
    "info".to_owned()
}

fn default_log_format() -> LogFormat {
    LogFormat::Text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_shows_the_defaults() {
        let sample = include_str!("../hsm-gateway.sample.toml");
        let [implicit, explicit] = [sample, &sample.replace("\n# ", "\n## ").replace("\n#", "\n")]
            .map(|text| {
                let it: Settings = toml::from_str(text).unwrap();
                let secrets = format!("{:?}", it.secrets);
                (
                    it.max_gateways,
                    it.listen,
                    it.admin_listen,
                    it.log,
                    it.log_format,
                    secrets,
                    it.clients,
                )
            });
        assert_eq!(implicit, explicit);
    }
}
