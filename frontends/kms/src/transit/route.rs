//! Maps the method and path of a request to an operation, and lists each operation's parameters.

use crate::call::OperationClass;
use crate::config::{Mount, Mounts};
use crate::error::{Error, Kind, Result};
use crate::fields::unsupported;
use crate::message::Request;

use super::conversion::parse_bool;

/// A Transit operation. The variant names are the action names in the audit log.
#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    Encrypt,
    Decrypt,
    Rewrap,
    GenerateDataKey,
    GenerateDataKeyWithoutPlaintext,
    Sign,
    Verify,
    Hmac,
    GenerateRandom,
    Hash,
    CreateKey,
    ReadKey,
    ExportPublicKey,
    ListKeys,
    ConfigureKey,
    RotateKey,
    TrimKey,
    DeleteKey,
    LookUpToken,
    RenewToken,
    ListMounts,
    ReadMount,
    EnableMount,
    ReadMountTuning,
    ListVisibleMounts,
    FindMount,
    ReadCapabilities,
    ConfigureCache,
    ConfigureKeys,
}

impl Operation {
    pub(super) fn class(self) -> OperationClass {
        match self {
            Self::CreateKey
            | Self::ConfigureKey
            | Self::RotateKey
            | Self::TrimKey
            | Self::DeleteKey => OperationClass::Change,
            Self::ReadKey | Self::ExportPublicKey | Self::ListKeys => OperationClass::Read,
            // The operations on tokens and mounts succeed only if they change nothing.
            Self::Encrypt
            | Self::Decrypt
            | Self::Rewrap
            | Self::GenerateDataKey
            | Self::GenerateDataKeyWithoutPlaintext
            | Self::Sign
            | Self::Verify
            | Self::Hmac
            | Self::GenerateRandom
            | Self::Hash
            | Self::LookUpToken
            | Self::RenewToken
            | Self::ListMounts
            | Self::ReadMount
            | Self::EnableMount
            | Self::ReadMountTuning
            | Self::ListVisibleMounts
            | Self::FindMount
            | Self::ReadCapabilities
            | Self::ConfigureCache
            | Self::ConfigureKeys => OperationClass::Use,
        }
    }

    /// Returns the parameters that the operation reads, or that Vault accepts without effect.
    #[rustfmt::skip]
    pub(super) fn parameters(self) -> &'static [&'static str] {
        match self {
            Self::Encrypt => &[
                "plaintext", "context", "associated_data", "key_version", "type", "batch_input",
                "partial_failure_response_code",
            ],
            Self::Decrypt => &[
                "ciphertext", "context", "associated_data", "batch_input",
                "partial_failure_response_code",
            ],
            Self::Rewrap => &[
                "ciphertext", "context", "associated_data", "key_version", "batch_input",
                "partial_failure_response_code",
            ],
            Self::GenerateDataKey | Self::GenerateDataKeyWithoutPlaintext => {
                &["bits", "context", "associated_data", "key_version"]
            }
            Self::Sign => &[
                "input", "context", "key_version", "algorithm", "hash_algorithm", "prehashed",
                "marshaling_algorithm", "salt_length", "signature_algorithm", "batch_input",
                "partial_failure_response_code",
            ],
            Self::Verify => &[
                "input", "context", "signature", "hmac", "algorithm", "hash_algorithm", "prehashed",
                "marshaling_algorithm", "salt_length", "signature_algorithm", "batch_input",
                "partial_failure_response_code",
            ],
            Self::Hmac => &[
                "input", "key_version", "algorithm", "batch_input", "partial_failure_response_code",
            ],
            Self::GenerateRandom => &["bytes", "format", "source"],
            Self::Hash => &["input", "algorithm", "format"],
            Self::CreateKey => {
                &["type", "key_size", "derived", "context", "usage", "auto_rotate_period"]
            }
            Self::ReadKey => &["context"],
            Self::ExportPublicKey => &["version", "format"],
            Self::ListKeys => &["after", "limit"],
            Self::ConfigureKey => &[
                "deletion_allowed", "min_decryption_version", "min_encryption_version",
                "auto_rotate_period",
            ],
            Self::TrimKey => &["min_available_version"],
            Self::RenewToken => &["increment"],
            Self::EnableMount => &["type", "description", "config", "options", "local"],
            Self::ReadCapabilities => &["path", "paths", "token"],
            Self::ConfigureCache => &["size"],
            Self::ConfigureKeys => &["disable_upsert"],
            Self::RotateKey | Self::DeleteKey | Self::LookUpToken | Self::ListMounts
            | Self::ReadMount | Self::ReadMountTuning | Self::ListVisibleMounts
            | Self::FindMount => &[],
        }
    }
}

pub(super) struct Route<'a> {
    pub(super) operation: Operation,
    /// The mount in the path. The operations that have none get any.
    pub(super) mount: &'a Mount,
    /// The key's name; empty if the operation has no key.
    pub(super) name: &'a str,
    /// The parameters in the path and the query. They override those in the body.
    pub(super) parameters: Vec<(&'a str, &'a str)>,
}

impl<'a> Route<'a> {
    pub(super) fn from_request(request: &'a Request, mounts: &'a Mounts) -> Result<Self> {
        check_headers(request)?;
        let mut query = Vec::new();
        let mut method = match request.head.method.as_str() {
            "PUT" => "POST",
            other => other,
        };
        // Vault reads the query only for these methods.
        if matches!(method, "GET" | "LIST") {
            query.extend(query_parameters(request).filter(|(name, _)| *name != "list"));
            let list = query_parameters(request).find(|(name, _)| *name == "list");
            if list.is_some_and(|(_, value)| parse_bool(value) == Some(true)) {
                method = "LIST";
            }
        }
        let path = request.head.uri.path();
        let segments: Vec<_> = path.split('/').filter(|part| !part.is_empty()).skip(1).collect();
        let find = |method| Self::find(method, &segments, mounts);
        let Some(mut route) = find(method) else {
            let has_other_method = ["GET", "LIST", "POST", "DELETE"].into_iter().find_map(find);
            return Err(unknown_mount(method, &segments, mounts)
                .unwrap_or_else(|| not_offered(method, path, has_other_method.is_some(), mounts)));
        };
        route.parameters.splice(..0, query);
        Ok(route)
    }

    pub(super) fn find(method: &str, segments: &[&'a str], mounts: &'a Mounts) -> Option<Self> {
        use Operation as Op;
        let keyless =
            |operation, mount| Self { operation, mount, name: "", parameters: Vec::new() };
        let Some((mount, rest)) = mounts.find(segments) else {
            let any = mounts.iter().next()?;
            return Some(match (method, segments) {
                ("GET" | "POST", ["auth", "token", "lookup-self"]) => keyless(Op::LookUpToken, any),
                ("POST", ["auth", "token", "renew-self"]) => keyless(Op::RenewToken, any),
                ("GET", ["sys", "mounts"]) => keyless(Op::ListMounts, any),
                ("POST", ["sys", "capabilities-self"]) => keyless(Op::ReadCapabilities, any),
                ("GET", ["sys", "internal", "ui", "mounts"]) => keyless(Op::ListVisibleMounts, any),
                ("GET", ["sys", "internal", "ui", "mounts", path @ ..]) => {
                    keyless(Op::FindMount, mounts.find(path)?.0)
                }
                (_, ["sys", "mounts", path @ ..]) => match (method, mounts.find(path)?) {
                    ("GET", (mount, [])) => keyless(Op::ReadMount, mount),
                    ("GET", (mount, ["tune"])) => keyless(Op::ReadMountTuning, mount),
                    ("POST", (mount, [])) => keyless(Op::EnableMount, mount),
                    _ => return None,
                },
                _ => return None,
            });
        };
        // The segments after `name` are optional, and give values to `parameters`.
        let route = |operation, name, parameters: &[&'a str], values: &[&'a str]| {
            (values.len() <= parameters.len()).then(|| Self {
                operation,
                mount,
                name,
                parameters: parameters.iter().copied().zip(values.iter().copied()).collect(),
            })
        };
        let plain = |operation, name| route(operation, name, &[], &[]);
        match (method, rest) {
            ("POST", ["encrypt", name]) => plain(Op::Encrypt, *name),
            ("POST", ["decrypt", name]) => plain(Op::Decrypt, name),
            ("POST", ["rewrap", name]) => plain(Op::Rewrap, name),
            ("POST", ["datakey", "plaintext", name]) => plain(Op::GenerateDataKey, name),
            ("POST", ["datakey", "wrapped", name]) => {
                plain(Op::GenerateDataKeyWithoutPlaintext, name)
            }
            ("POST", ["sign", name, more @ ..]) => route(Op::Sign, name, &["hash_algorithm"], more),
            ("POST", ["verify", name, more @ ..]) => {
                route(Op::Verify, name, &["hash_algorithm"], more)
            }
            ("POST", ["hmac", name, more @ ..]) => route(Op::Hmac, name, &["algorithm"], more),
            ("POST", ["hash", more @ ..]) => route(Op::Hash, "", &["algorithm"], more),
            ("POST", ["random", count]) if count.starts_with(|c: char| c.is_ascii_digit()) => {
                route(Op::GenerateRandom, "", &["bytes"], &[count])
            }
            ("POST", ["random", more @ ..]) => {
                route(Op::GenerateRandom, "", &["source", "bytes"], more)
            }
            ("POST", ["keys", name]) => plain(Op::CreateKey, name),
            ("GET", ["keys", name]) => plain(Op::ReadKey, name),
            ("GET", ["export", "public-key", name, more @ ..]) => {
                route(Op::ExportPublicKey, name, &["version"], more)
            }
            ("LIST", ["keys"]) => plain(Op::ListKeys, ""),
            ("POST", ["keys", name, "config"]) => plain(Op::ConfigureKey, name),
            ("POST", ["keys", name, "rotate"]) => plain(Op::RotateKey, name),
            ("POST", ["keys", name, "trim"]) => plain(Op::TrimKey, name),
            ("DELETE", ["keys", name]) => plain(Op::DeleteKey, name),
            ("GET" | "POST", ["cache-config"]) => plain(Op::ConfigureCache, ""),
            ("GET" | "POST", ["config", "keys"]) => plain(Op::ConfigureKeys, ""),
            _ => None,
        }
    }
}

/// Returns the pairs of the query. No value that the gateway reads needs percent-encoding.
pub(super) fn query_parameters(request: &Request) -> impl Iterator<Item = (&str, &str)> {
    let pairs = request.head.uri.query().unwrap_or_default().split('&');
    pairs.filter_map(|pair| pair.split_once('='))
}

/// Refuses headers that select another namespace's key, or request a wrapped response.
fn check_headers(request: &Request) -> Result<()> {
    let neutral_values: [(_, &[&str]); 2] =
        [("x-vault-namespace", &["", "root"]), ("x-vault-wrap-ttl", &["", "0", "0s"])];
    for (name, neutral) in neutral_values {
        for value in request.head.headers.get_all(name) {
            if !value.to_str().is_ok_and(|text| neutral.contains(&text.trim_matches('/'))) {
                return Err(unsupported(name));
            }
        }
    }
    Ok(())
}

/// Returns Vault's error for reading a mount that does not exist. Clients test its status and text.
fn unknown_mount(method: &str, segments: &[&str], mounts: &Mounts) -> Option<Error> {
    let (kind, path) = match (method, segments) {
        ("GET", ["sys", "mounts", path @ ..]) => (Kind::Invalid, path),
        ("GET", ["sys", "internal", "ui", "mounts", path @ ..]) => (Kind::AccessDenied, path),
        _ => return None,
    };
    mounts.find(path).is_none().then(|| {
        kind.error(format!(
            "No secret engine mount at {}/. The mounts of hsm-kms are set by [transit-mounts] in \
             its configuration.",
            path.join("/")
        ))
    })
}

fn not_offered(method: &str, path: &str, has_other_method: bool, mounts: &Mounts) -> Error {
    let mounts = mounts.iter().map(|mount| &*mount.path).collect::<Vec<_>>().join(", ");
    let advice = if path.starts_with("/v1/auth/") {
        "Tokens come from `hsm kms access-key create --for transit`. In Terraform's provider, set \
         skip_child_token = true."
            .to_owned()
    } else {
        format!(
            "Its mounts are set by [transit-mounts] in its configuration: {mounts}. Each has keys, \
             encrypt, decrypt, rewrap, datakey, sign, verify, hmac, random, hash and \
             export/public-key."
        )
    };
    let kind = if has_other_method { Kind::WrongMethod } else { Kind::UnknownOperation };
    kind.error(format!("{method} {path} is not offered by hsm-kms. {advice}"))
}
