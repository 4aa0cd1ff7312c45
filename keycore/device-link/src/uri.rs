//! The URIs of devices and keys: PKCS#11 URIs (RFC 7512), and `aws-kms:REGION`.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use keycore_link::device::KeyReference;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::failure::printable;

mod new_keys;

pub(crate) use new_keys::NewKeyOptions;

const SCHEME: &str = "pkcs11:";

const TOKEN_ATTRIBUTES: [&str; 10] = [
    "token",
    "manufacturer",
    "model",
    "serial",
    "slot-id",
    "slot-description",
    "slot-manufacturer",
    "library-manufacturer",
    "library-description",
    "library-version",
];
const KEY_ATTRIBUTES: [&str; 3] = ["object", "id", "type"];
const QUERY_ATTRIBUTES: [&str; 4] = ["module-path", "module-name", "pin-source", "init-args"];

/// Everything but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The `uri` of the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DeviceUri {
    Pkcs11(TokenUri),
    AwsKms {
        region: String,
        new_keys: NewKeyOptions,
    },
    /// The link only unseals, with `unwrap-program`.
    None,
}

impl FromStr for DeviceUri {
    type Err = UriError;

    fn from_str(text: &str) -> Result<Self, UriError> {
        if text == "none" {
            return Ok(Self::None);
        }
        let Some(region) = text.strip_prefix("aws-kms:") else {
            return text.parse().map(Self::Pkcs11);
        };
        let (region, new_keys) = match region.split_once('?') {
            Some((region, query)) => {
                (region, NewKeyOptions::parse(query).ok_or(UriError::KmsQuery)?)
            }
            None => (region, NewKeyOptions::default()),
        };
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if !(1..=63).contains(&region.len()) || !region.chars().all(is_allowed) {
            return Err(UriError::Region);
        }
        Ok(Self::AwsKms { region: region.to_owned(), new_keys })
    }
}

/// A library, and one of its tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TokenUri {
    pub(crate) module: Module,
    pub(crate) token: TokenFilter,
    pub(crate) pin_source: Option<PathBuf>,
    /// The text for `pReserved` of `C_Initialize`, from which NSS reads its settings.
    pub(crate) init_args: Option<CString>,
}

impl FromStr for TokenUri {
    type Err = UriError;

    fn from_str(text: &str) -> Result<Self, UriError> {
        let mut attributes = parse(text)?;
        if let Some(name) = KEY_ATTRIBUTES.into_iter().find(|name| attributes.contains_key(name)) {
            return Err(UriError::KeyInDevice(name));
        }
        let mut take = |name| attributes.remove(name).map(|value| utf8(name, value)).transpose();
        let module = match (take("module-path")?, take("module-name")?) {
            (Some(path), None) if path.starts_with('/') => Module::Path(path.into()),
            (None, Some(name)) if !name.is_empty() && !name.contains('/') => Module::Name(name),
            _ => return Err(UriError::Module),
        };
        let pin_source = take("pin-source")?.map(|source| {
            let path = source.strip_prefix("file://").or_else(|| source.strip_prefix("file:"));
            let path = PathBuf::from(path.unwrap_or(&source));
            if path.is_absolute() { Ok(path) } else { Err(UriError::PinSource) }
        });
        let init_args = take("init-args")?.map(CString::new).transpose();
        Ok(Self {
            module,
            init_args: init_args.map_err(|_| UriError::InitArgs)?,
            pin_source: pin_source.transpose()?,
            token: TokenFilter::new(attributes)?,
        })
    }
}

/// A PKCS#11 library.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Module {
    Path(PathBuf),
    /// The file name, with or without `lib` and `.so`, in one of the system's directories.
    Name(String),
}

impl Module {
    pub(crate) fn is_tpm(&self) -> bool {
        let name = match self {
            Self::Path(path) => path,
            Self::Name(name) => Path::new(name),
        };
        name.file_name().is_some_and(|name| name.to_string_lossy().contains("tpm2_pkcs11"))
    }
}

/// The attributes that a token, its slot and its library must have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TokenFilter(BTreeMap<&'static str, String>);

impl TokenFilter {
    fn new(attributes: Attributes) -> Result<Self, UriError> {
        let mut filter = BTreeMap::new();
        for (name, value) in attributes {
            let mut value = unpadded(&utf8(name, value)?).to_owned();
            // RFC 7512, section 2.3: the minor version defaults to zero.
            if name == "library-version" && !value.contains('.') {
                value += ".0";
            }
            filter.insert(name, value);
        }
        Ok(Self(filter))
    }

    pub(crate) fn label(&self) -> Option<&str> {
        self.0.get("token").map(String::as_str)
    }

    /// Returns whether a token with these attributes matches.
    pub(crate) fn matches(&self, token: &[(&str, String)]) -> bool {
        self.0.iter().all(|wanted| token.iter().any(|(name, value)| (name, value) == wanted))
    }
}

/// A private key in the configured token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyUri {
    pub(crate) token: TokenFilter,
    pub(crate) id: Option<Vec<u8>>,
    pub(crate) label: Option<String>,
}

impl FromStr for KeyUri {
    type Err = UriError;

    fn from_str(text: &str) -> Result<Self, UriError> {
        let mut attributes = parse(text)?;
        // Key URIs arrive in requests, which must never choose a library or a file.
        if let Some(name) = QUERY_ATTRIBUTES.into_iter().find(|name| attributes.contains_key(name))
        {
            return Err(UriError::DeviceInKey(name));
        }
        if attributes.remove("type").is_some_and(|class| class != b"private") {
            return Err(UriError::NotPrivate);
        }
        let id = attributes.remove("id");
        let label = attributes.remove("object").map(|label| utf8("object", label)).transpose()?;
        Ok(Self { token: TokenFilter::new(attributes)?, id, label })
    }
}

/// Returns the URI of a key.
pub(crate) fn key_uri(key: &KeyReference) -> String {
    let label = (!key.label.is_empty()).then(|| format!("object={}", escape(&key.label)));
    let id: String = key.id.iter().map(|byte| format!("%{byte:02X}")).collect();
    let id = (!id.is_empty() && key.public_key().is_none()).then(|| format!("id={id}"));
    format!("{SCHEME}{}", label.into_iter().chain(id).collect::<Vec<_>>().join(";"))
}

/// Percent-encodes the value of an attribute.
pub(crate) fn escape(value: &str) -> String {
    percent_encode(value.as_bytes(), ESCAPED).to_string()
}

/// Removes the padding of a token's text. Some libraries, such as the TPM's, pad with NUL instead
/// of spaces, and `p11tool` copies that into its URIs.
pub(crate) fn unpadded(text: &str) -> &str {
    text.trim_end_matches(['\0', ' '])
}

/// An invalid URI. No message repeats a value, which might be a PIN.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UriError {
    #[error("the URI must start with `pkcs11:` (RFC 7512), or be `aws-kms:REGION` for a device")]
    Scheme,
    #[error("`aws-kms:` must be followed by a region, such as eu-west-1")]
    Region,
    #[error(
        "after `aws-kms:REGION?`, write `tag=KEY=VALUE` once for each tag, and `key-policy=/PATH`, \
         separated by `&`"
    )]
    KmsQuery,
    #[error("each attribute of the URI must be NAME=VALUE; separate them by `;`, after `?` by `&`")]
    Syntax,
    #[error("the URI has the unknown attribute `{name}`{advice}")]
    Unknown { name: String, advice: String },
    #[error("`{0}` belongs {1} the URI's `?`")]
    Misplaced(&'static str, &'static str),
    #[error("the URI has `{0}` twice")]
    Duplicate(&'static str),
    #[error("`{0}` in the URI must be UTF-8, and each `%` must be followed by two hex digits")]
    Encoding(&'static str),
    #[error(
        "`pin-value` is refused, because URIs appear in logs: put the PIN in the link's pin-file"
    )]
    PinValue,
    #[error("`pin-source` must be the absolute path of a file")]
    PinSource,
    #[error("`init-args` must not contain %00")]
    InitArgs,
    #[error("the URI must end with either `?module-path=/PATH/LIBRARY.so` or `?module-name=NAME`")]
    Module,
    #[error("the URI of a device selects a token, not a key: remove `{0}`")]
    KeyInDevice(&'static str),
    #[error("only the link's configuration may set `{0}`: remove it from the key's URI")]
    DeviceInKey(&'static str),
    #[error("the URI must select a private key: write `type=private`, or omit `type`")]
    NotPrivate,
}

type Attributes = BTreeMap<&'static str, Vec<u8>>;

/// Unknown attributes are refused: ignoring a misspelled one could select another token or key.
fn parse(text: &str) -> Result<Attributes, UriError> {
    let (scheme, rest) = text.trim().split_at_checked(SCHEME.len()).ok_or(UriError::Scheme)?;
    if !scheme.eq_ignore_ascii_case(SCHEME) {
        return Err(UriError::Scheme);
    }
    // Also after a wrong separator, where it would become a part of another value.
    if rest.contains("pin-value=") {
        return Err(UriError::PinValue);
    }
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let path = path.split(';').map(|part| (part, false));
    let parts = path.chain(query.split('&').map(|part| (part, true)));
    let known = TOKEN_ATTRIBUTES.into_iter().chain(KEY_ATTRIBUTES).chain(QUERY_ATTRIBUTES);
    let mut attributes = Attributes::new();
    for (part, is_in_query) in parts.filter(|(part, _)| !part.is_empty()) {
        let (name, value) = part.split_once('=').ok_or(UriError::Syntax)?;
        let name = known.clone().find(|known| *known == name).ok_or_else(|| {
            let similar = keycore_files::nearest(name, known.clone());
            let advice = similar.map(|name| format!("; did you mean `{name}`?"));
            UriError::Unknown { name: printable(name), advice: advice.unwrap_or_default() }
        })?;
        if QUERY_ATTRIBUTES.contains(&name) != is_in_query {
            return Err(UriError::Misplaced(name, if is_in_query { "before" } else { "after" }));
        }
        let is_escape =
            |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        if !value.split('%').skip(1).all(is_escape) {
            return Err(UriError::Encoding(name));
        }
        if attributes.insert(name, percent_decode_str(value).collect()).is_some() {
            return Err(UriError::Duplicate(name));
        }
    }
    Ok(attributes)
}

fn utf8(name: &'static str, value: Vec<u8>) -> Result<String, UriError> {
    String::from_utf8(value).map_err(|_| UriError::Encoding(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_matches_if_it_has_every_attribute() {
        let uri = "PKCS11:token=My%20token;library-version=2?module-name=x&pin-source=file:///p";
        let uri: TokenUri = uri.parse().unwrap();
        assert_eq!(uri.module, Module::Name("x".into()));
        assert_eq!(uri.pin_source, Some("/p".into()));
        let token = |label: &str| [("token", label.into()), ("library-version", "2.0".into())];
        assert!(uri.token.matches(&token("My token")));
        assert!(!uri.token.matches(&token("My token 2")));
        assert!(!uri.token.matches(&token("My token")[..1]));
    }

    #[test]
    fn key_uris_round_trip() {
        let key = KeyReference { id: vec![0, b';', 0xff], label: "a;b?c=%ä".into() };
        let uri: KeyUri = key_uri(&key).parse().unwrap();
        assert_eq!((uri.id, uri.label), (Some(key.id), Some(key.label)));
    }

    #[test]
    fn invalid_device_uris_are_explained() {
        let unknown = |name: &str, advice: &str| UriError::Unknown {
            name: name.into(),
            advice: advice.into(),
        };
        for (text, error) in [
            ("tpm", UriError::Scheme),
            ("aws-kms:", UriError::Region),
            ("aws-kms:x.example/", UriError::Region),
            ("pkcs11:token=a", UriError::Module),
            ("pkcs11:?module-path=lib.so", UriError::Module),
            ("pkcs11:?module-name=../x", UriError::Module),
            ("pkcs11:?module-name=x&module-path=/x", UriError::Module),
            ("pkcs11:?module-name=x&pin-value=1234", UriError::PinValue),
            ("pkcs11:?module-path=/x;pin-value=1234", UriError::PinValue),
            ("pkcs11:?module-name=x&pin-source=|/bin/ask", UriError::PinSource),
            ("pkcs11:module-name=x", UriError::Misplaced("module-name", "after")),
            ("pkcs11:tokn=a", unknown("tokn", "; did you mean `token`?")),
            ("pkcs11:token=a;token=b", UriError::Duplicate("token")),
            ("pkcs11:token=%4", UriError::Encoding("token")),
            ("pkcs11:token=%ff?module-name=x", UriError::Encoding("token")),
            ("pkcs11:token", UriError::Syntax),
            ("pkcs11:object=k?module-name=x", UriError::KeyInDevice("object")),
        ] {
            assert_eq!(text.parse::<DeviceUri>(), Err(error), "{text}");
        }
    }

    #[test]
    fn a_key_uri_chooses_no_library_or_file() {
        for name in QUERY_ATTRIBUTES {
            let uri = format!("pkcs11:object=k?{name}=/x");
            assert_eq!(uri.parse::<KeyUri>(), Err(UriError::DeviceInKey(name)));
        }
        assert_eq!("pkcs11:type=cert".parse::<KeyUri>(), Err(UriError::NotPrivate));
    }
}
