//! The join file of a key machine. With the unseal secret, it yields every key.

use std::path::Path;

use data_encoding::BASE64;
use hsm_certs::Certificate;
use keycore_wire::{Secret, UserName};
use serde::Deserialize;
use toml::{Table, Value};
use zeroize::Zeroizing;

use super::credentials::Credentials;
use crate::error::CliError;
use crate::setup::host::files;
use crate::setup::steps::answers::address::Address;

/// The first key, by which the file differs from that of a web machine.
const FIRST_KEY: &str = "key-machine";

pub(crate) struct MachineFile {
    /// The machine that the file is for.
    pub(crate) address: Address,
    /// The key machines at the time when it was written.
    pub(crate) members: Vec<Address>,
    pub(crate) admin: UserName,
    pub(crate) trust_anchor: Certificate,
    pub(crate) credentials: Credentials,
    pub(crate) unseal: Unseal,
    /// The content of `proxy.password`, if the key machine has that file.
    pub(crate) proxy_password: Option<Secret>,
    /// The engines' `[backup]` table.
    pub(crate) backup: Table,
}

/// The source of the engines' unseal secret.
pub(crate) enum Unseal {
    File(Secret),
    /// The secret is not on the disk, and so not in this file.
    Tpm,
    Custodians,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Fields {
    key_machine: Address,
    members: Vec<Address>,
    admin: UserName,
    backup: Table,
    trust_anchor: String,
    etcd_ca: String,
    certificate: String,
    unseal: String,
    unseal_base64: Option<String>,
    password_base64: Option<String>,
    key: String,
}

impl MachineFile {
    /// Returns whether a join file is for a key machine, even if it is damaged further down.
    pub(crate) fn is_one(text: &str) -> bool {
        text.lines().any(|line| line.starts_with(FIRST_KEY))
    }

    pub(crate) fn parse(path: &Path, text: &str) -> Result<Self, CliError> {
        let fields: Fields = match files::parse_toml(path, text) {
            Err(CliError::Content { problem, .. }) => return Err(damaged(path, &problem)),
            other => other?,
        };
        let key = Zeroizing::new(fields.key);
        let [secret, password] =
            [fields.unseal_base64, fields.password_base64].map(|it| it.map(Zeroizing::new));
        let decode = |text: Zeroizing<String>| {
            BASE64.decode(text.as_bytes()).map(Secret::new).map_err(|_| damaged(path, "a secret"))
        };
        let unseal = match (fields.unseal.as_str(), secret) {
            ("file", Some(secret)) => Unseal::File(decode(secret)?),
            ("tpm", None) => Unseal::Tpm,
            ("custodians", None) => Unseal::Custodians,
            _ => return Err(damaged(path, "its unseal method")),
        };
        let parse = |pem: &str| {
            Certificate::from_pem(pem.as_bytes()).map_err(|_| damaged(path, "a certificate"))
        };
        let trust_anchor = parse(&fields.trust_anchor)?;
        let ca = parse(&fields.etcd_ca)?;
        let certificate = parse(&fields.certificate)?;
        let pairs = [(&trust_anchor, &trust_anchor), (&ca, &ca), (&certificate, &ca)];
        if pairs.iter().any(|(issued, issuer)| issued.verify_issuer(issuer).is_err()) {
            return Err(damaged(path, "a certificate's signature is wrong"));
        }
        if !certificate.summary()?.names.iter().any(|name| name == fields.key_machine.host()) {
            return Err(damaged(path, "its certificate is for another address"));
        }
        if fields.members.is_empty() {
            return Err(damaged(path, "it lists no key machine"));
        }
        Ok(Self {
            address: fields.key_machine,
            members: fields.members,
            admin: fields.admin,
            trust_anchor,
            credentials: Credentials { ca, certificate, key },
            unseal,
            proxy_password: password.map(decode).transpose()?,
            backup: fields.backup,
        })
    }

    pub(crate) fn to_text(&self) -> Zeroizing<String> {
        let Credentials { ca, certificate, key } = &self.credentials;
        let (method, secret) = match &self.unseal {
            Unseal::File(secret) => ("file", Some(secret)),
            Unseal::Tpm => ("tpm", None),
            Unseal::Custodians => ("custodians", None),
        };
        let public = format!(
            "# For hsm setup --join. Keep it secret: it makes a machine a key machine.\n\
             {FIRST_KEY} = \"{}\"\nmembers = {}\nadmin = \"{}\"\nbackup = {}\n\
             trust-anchor = '''\n{}'''\netcd-ca = '''\n{}'''\ncertificate = '''\n{}'''\n\
             unseal = \"{method}\"\n",
            self.address,
            Value::from(self.members.iter().map(ToString::to_string).collect::<Vec<_>>()),
            self.admin,
            Value::from(self.backup.clone()),
            self.trust_anchor.pem(),
            ca.pem(),
            certificate.pem()
        );
        let secrets = [("unseal", secret), ("password", self.proxy_password.as_ref())];
        let secrets = secrets.iter().filter_map(|&(name, it)| Some((name, it?.expose())));
        // It must not grow, which would leave a copy behind.
        let encoded: usize = secrets.clone().map(|(_, it)| BASE64.encode_len(it.len())).sum();
        let capacity = public.len() + encoded + key.len() + 128;
        let mut text = Zeroizing::new(String::with_capacity(capacity));
        text.push_str(&public);
        for (name, bytes) in secrets {
            text.extend([name, "-base64 = '"]);
            BASE64.encode_append(bytes, &mut text);
            text.push_str("'\n");
        }
        // A required key is last, so that no truncated file is valid.
        text.extend(["key = '''\n", key, "'''\n"]);
        text
    }
}

pub(crate) fn damaged(path: &Path, detail: &str) -> CliError {
    CliError::Content {
        path: path.to_owned(),
        problem: format!("this join file is damaged: {detail}"),
        advice: Some("copy it again, or get a new one from hsm setup --add-machine".to_owned()),
    }
}
