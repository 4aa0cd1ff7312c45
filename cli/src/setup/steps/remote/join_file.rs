//! The secret file that gives one web machine access to the engines.

use std::path::Path;

use data_encoding::BASE64;
use hsm_certs::Certificate;
use keycore_wire::{Secret, UserName};
use serde::Deserialize;
use zeroize::Zeroizing;

use crate::error::CliError;
use crate::setup::host::files;
use crate::setup::host::trust::Kind;

pub(crate) struct JoinFile {
    pub(crate) engines: Vec<String>,
    pub(crate) user: UserName,
    /// Only a file of 0.7.0 has one.
    pub(crate) password: Option<Secret>,
    pub(crate) trust_anchor: Certificate,
    pub(crate) certificate: Certificate,
    /// In PEM.
    pub(crate) key: Zeroizing<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Fields {
    engines: Vec<String>,
    user: UserName,
    password_base64: Option<String>,
    trust_anchor: String,
    certificate: String,
    key: String,
}

impl JoinFile {
    pub(crate) fn read(path: &Path) -> Result<Self, CliError> {
        Self::parse(path, &Self::read_text(path)?)
    }

    /// Reads the join file of a web machine or of a key machine. A pipe can be read only once.
    pub(crate) fn read_text(path: &Path) -> Result<Zeroizing<String>, CliError> {
        match files::read_text(files::trusted(path, Kind::Secret)?) {
            Err(CliError::Content { problem, .. }) => Err(damaged(path, problem)),
            other => other,
        }
    }

    pub(crate) fn parse(path: &Path, text: &str) -> Result<Self, CliError> {
        let fields: Fields = match files::parse_toml(path, text) {
            Err(CliError::Content { problem, .. }) => return Err(damaged(path, problem)),
            other => other?,
        };
        let key = Zeroizing::new(fields.key);
        let mut password = None;
        if let Some(text) = fields.password_base64.map(Zeroizing::new) {
            let decoded = BASE64.decode(text.as_bytes());
            password = Some(Secret::new(decoded.map_err(|_| damaged(path, "its password"))?));
        }
        let parse = |pem: &str, what| {
            Certificate::from_pem(pem.as_bytes()).map_err(|_| damaged(path, what))
        };
        let trust_anchor = parse(&fields.trust_anchor, "its trust anchor")?;
        let certificate = parse(&fields.certificate, "its certificate")?;
        if [&trust_anchor, &certificate].iter().any(|it| it.verify_issuer(&trust_anchor).is_err()) {
            return Err(damaged(path, "a certificate's signature is wrong"));
        }
        if fields.engines.is_empty() || fields.engines.iter().any(|it| !it.starts_with("tcp://")) {
            return Err(damaged(path, "`engines` must list addresses like tcp://HOST:PORT"));
        }
        let Fields { engines, user, .. } = fields;
        Ok(Self { engines, user, password, trust_anchor, certificate, key })
    }

    pub(crate) fn to_text(&self) -> Zeroizing<String> {
        let public = format!(
            "# For hsm setup --join. Keep it secret: it lets a machine sign with the sites' keys.\n\
             engines = {}\nuser = \"{}\"\ntrust-anchor = '''\n{}'''\ncertificate = '''\n{}'''\n",
            toml::Value::from(self.engines.clone()),
            self.user,
            self.trust_anchor.pem(),
            self.certificate.pem()
        );
        // It must not grow, which would leave a copy behind.
        let mut text = Zeroizing::new(String::with_capacity(public.len() + self.key.len() + 16));
        text.extend([&public, "key = '''\n", &self.key, "'''\n"]);
        text
    }
}

pub(crate) fn damaged(path: &Path, detail: impl std::fmt::Display) -> CliError {
    CliError::Content {
        path: path.to_owned(),
        problem: format!("this is no join file, or it is damaged: {detail}"),
        advice: Some(
            "copy it from the key machine again. If it is gone there, run hsm setup \
             --remove-proxy and --add-proxy for a new one"
                .to_owned(),
        ),
    }
}
