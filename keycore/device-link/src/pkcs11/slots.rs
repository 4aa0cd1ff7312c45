//! Finds the library and the token that a URI names.

use std::path::{Path, PathBuf};

use cryptoki::context::Pkcs11;
use cryptoki::session::UserType;
use cryptoki::slot::{Slot, TokenInfo};
use cryptoki::types::AuthPin;
use data_encoding::BASE64URL_NOPAD;

use super::error::device_fault;
use super::login::{Login, NO_USER_PIN};
use super::raw;
use crate::failure::Fault;
use crate::uri::{Module, TokenFilter, escape, unpadded};

/// A token in a slot.
pub(super) struct Candidate {
    pub(super) slot: Slot,
    pub(super) info: TokenInfo,
    /// Its attributes, with their names in a URI.
    pub(super) attributes: Vec<(&'static str, String)>,
}

impl Candidate {
    pub(super) fn description(&self) -> String {
        let Self { info, .. } = self;
        let [maker, model, label] =
            [info.manufacturer_id(), info.model(), info.label()].map(unpadded);
        format!("{maker} {model}, token \"{label}\"")
    }

    fn uri(&self) -> String {
        let [label, serial] =
            [self.info.label(), self.info.serial_number()].map(unpadded).map(escape);
        format!("pkcs11:token={label};serial={serial}")
    }
}

pub(super) fn library_path(module: &Module) -> Result<PathBuf, Fault> {
    let name = match module {
        Module::Path(path) => return Ok(path.clone()),
        Module::Name(name) => name,
    };
    let multiarch = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    let roots = [&multiarch, "/usr/lib64", "/usr/lib", "/usr/local/lib64", "/usr/local/lib"];
    let files: &[String] = match name.split('.').any(|part| part == "so") {
        true => std::slice::from_ref(name),
        false => &[format!("{name}.so"), format!("lib{name}.so"), format!("lib{name}.so.1")],
    };
    let directories = ["pkcs11", "softhsm", ""]
        .into_iter()
        .flat_map(|directory| roots.map(|root| Path::new(root).join(directory)));
    let mut paths = directories.flat_map(|path| files.iter().map(move |file| path.join(file)));
    paths.find(|path| path.is_file()).ok_or_else(|| {
        Fault::Device(format!(
            "there is no {} in the system's library directories: install it, or use module-path",
            files.join(" or ")
        ))
    })
}

/// Returns the only initialized token that matches.
pub(super) fn select(
    context: &Pkcs11,
    path: &Path,
    filter: &TokenFilter,
) -> Result<Candidate, Fault> {
    let initialized =
        list(context, path)?.into_iter().filter(|token| token.info.token_initialized());
    let (mut matching, others): (Vec<_>, Vec<_>) =
        initialized.partition(|token| filter.matches(&token.attributes));
    let uris =
        |tokens: &[Candidate]| tokens.iter().map(Candidate::uri).collect::<Vec<_>>().join(", ");
    let problem = match matching.len() {
        1 => return Ok(matching.remove(0)),
        0 if others.is_empty() => "the library finds no initialized token".to_owned(),
        0 => format!("no token matches the URI; the library has {}", uris(&others)),
        _ => format!("several tokens match the URI; choose one of {}", uris(&matching)),
    };
    Err(if matching.is_empty() { Fault::TokenNotVisible(problem) } else { Fault::Device(problem) })
}

/// Initializes an unused slot with the filter's label and the PIN, unless a token has that label.
/// The security officer's PIN is random and is not kept.
pub(super) fn create_token(
    context: &Pkcs11,
    path: &Path,
    filter: &TokenFilter,
    login: &Login,
) -> Result<(), Fault> {
    let label = filter.label().filter(|label| (1..=32).contains(&label.len()));
    let label = label.ok_or_else(|| Fault::refused("the URI needs `token=`, of 1 to 32 bytes"))?;
    let pin = login.pin().and_then(|pin| std::str::from_utf8(pin.expose()).ok());
    let pin = pin.ok_or_else(|| Fault::refused("a new token needs a pin-file in UTF-8"))?;
    let find = |is_wanted: &dyn Fn(&TokenInfo) -> bool| {
        let tokens = list(context, path)?;
        Ok::<_, Fault>(
            tokens.into_iter().find(|token| is_wanted(&token.info)).map(|token| token.slot),
        )
    };
    let has_label = |info: &TokenInfo| info.token_initialized() && unpadded(info.label()) == label;
    if let Some(slot) = find(&has_label)? {
        let has_pin =
            raw::token_info(context, path, slot).map_err(device_fault)?.user_pin_initialized();
        return if has_pin { Ok(()) } else { Err(Fault::refused(NO_USER_PIN)) };
    }
    let unused = find(&|info| !info.token_initialized())?;
    let unused = unused.ok_or_else(|| Fault::refused("the device has no unused slot"))?;
    let mut random = [0; 24];
    aws_lc_rs::rand::fill(&mut random).map_err(|_| Fault::refused("no random numbers"))?;
    let officer_pin = AuthPin::from(BASE64URL_NOPAD.encode(&random));
    context.init_token(unused, &officer_pin, label).map_err(device_fault)?;
    // Initialization may move the token to another slot.
    let slot = find(&has_label)?.unwrap_or(unused);
    let session = context.open_rw_session(slot).map_err(device_fault)?;
    session.login(UserType::So, Some(&officer_pin)).map_err(device_fault)?;
    session.init_pin(&AuthPin::from(pin)).map_err(device_fault)?;
    session.logout().map_err(device_fault)
}

fn list(context: &Pkcs11, path: &Path) -> Result<Vec<Candidate>, Fault> {
    let library = context.get_library_info().map_err(device_fault)?;
    let version = library.library_version();
    let mut tokens = Vec::new();
    let mut failure = None;
    for slot in context.get_slots_with_token().map_err(device_fault)? {
        // An unreadable card in another reader must not hide the token.
        let both = raw::token_info(context, path, slot)
            .and_then(|info| Ok((info, context.get_slot_info(slot)?)));
        let (info, slot_info) = match both {
            Ok(both) => both,
            Err(error) => {
                failure = Some(error);
                continue;
            }
        };
        let attributes = [
            ("token", info.label()),
            ("manufacturer", info.manufacturer_id()),
            ("model", info.model()),
            ("serial", info.serial_number()),
            ("slot-id", &slot.id().to_string()),
            ("slot-description", slot_info.slot_description()),
            ("slot-manufacturer", slot_info.manufacturer_id()),
            ("library-manufacturer", library.manufacturer_id()),
            ("library-description", library.library_description()),
            ("library-version", &format!("{}.{}", version.major(), version.minor())),
        ]
        .map(|(name, value)| (name, unpadded(value).to_owned()));
        tokens.push(Candidate { slot, info, attributes: attributes.into() });
    }
    match failure {
        Some(error) if tokens.is_empty() => Err(device_fault(error)),
        _ => Ok(tokens),
    }
}
