use core::fmt;

use data_encoding::BASE64;
use memchr::memmem;
use zeroize::Zeroizing;

use crate::foreign::Foreign;
use crate::text::{utf8, utf8_throughout};

/// The type of a block of PEM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// A certificate, also as `X509 CERTIFICATE` and as OpenSSL's `TRUSTED CERTIFICATE`.
    Certificate,
    /// A request for a certificate, also as `NEW CERTIFICATE REQUEST` (RFC 7468, section 7).
    Request,
    /// A list of revoked certificates.
    Crl,
    /// A private key of any form, encrypted or not.
    PrivateKey,
    /// A public key.
    PublicKey,
    /// Anything else: parameters, PKCS#7, signatures.
    Other,
}

/// One block of PEM, as it stands in the file.
pub struct PemBlock {
    label: String,
    line: usize,
    body: Zeroizing<Vec<u8>>,
}

/// Why nothing could be read from a file that should be PEM.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PemError {
    /// Another program changed the hyphens, or some were lost in copying.
    #[error(
        "line {line}: `{label}` needs exactly five hyphens on each side, as in -----{label}-----"
    )]
    Boundary {
        /// The line, counted from 1.
        line: usize,
        /// `BEGIN` or `END`, and the label.
        label: String,
    },
    /// The block has no end.
    #[error("line {line}: the block has no line -----END {label}-----; the file may be truncated")]
    NoEnd {
        /// The line on which the block begins, counted from 1.
        line: usize,
        /// The label of the block.
        label: String,
    },
    /// There is an end without a beginning.
    #[error(
        "line {line}: -----END {label}----- ends nothing; the line -----BEGIN {label}----- is \
         missing"
    )]
    NoBegin {
        /// The line on which the block ends, counted from 1.
        line: usize,
        /// The label of the block.
        label: String,
    },
    /// The content of the block is not Base64.
    #[error("line {line}: the block {label} is damaged: {}", not_base64(*found))]
    NotBase64 {
        /// The line, counted from 1.
        line: usize,
        /// The label of the block.
        label: String,
        /// The first character that does not belong there; `None` if some are missing.
        found: Option<char>,
    },
    /// Lines are missing between beginning and end.
    #[error(
        "line {line}: the block {label} is damaged: only {length} of its {expected} bytes are there"
    )]
    Short {
        /// The line on which the block begins, counted from 1.
        line: usize,
        /// The label of the block.
        label: String,
        /// How many bytes there are.
        length: usize,
        /// How many bytes there should be, according to the header of the DER.
        expected: usize,
    },
    /// The file is PEM, but has no block of the wanted type.
    #[error("it holds no {wanted}, but {found}{}", advice_on_blocks(found))]
    Others {
        /// The wanted type.
        wanted: Kind,
        /// The labels of its blocks.
        found: String,
    },
    /// It is another kind of file.
    #[error("it holds no {wanted}: it is {found}{}", advice(*found))]
    Foreign {
        /// The wanted type.
        wanted: Kind,
        /// What it is.
        found: Foreign,
    },
    /// The file has no block of PEM, and is of no known type.
    #[error("it holds no {wanted}: no line begins with -----BEGIN")]
    NotPem {
        /// The wanted type.
        wanted: Kind,
    },
}

fn not_base64(found: Option<char>) -> String {
    found.map_or_else(|| "it is not Base64".to_owned(), |found| format!("{found:?} is not Base64"))
}

fn advice(found: Foreign) -> String {
    found.advice().map(|command| format!("; make PEM of it: {command}")).unwrap_or_default()
}

/// Returns the advice for PKCS#7, which contains certificates.
fn advice_on_blocks(found: &str) -> &'static str {
    match found {
        "PKCS7" | "CMS" => "; extract them: openssl pkcs7 -print_certs -in FILE -out new.pem",
        _ => "",
    }
}

impl PemError {
    /// Whether the file seems to hold a private key, though none can be read from it.
    pub fn is_private_key(&self) -> bool {
        match self {
            Self::Boundary { label, .. }
            | Self::NoEnd { label, .. }
            | Self::NoBegin { label, .. }
            | Self::NotBase64 { label, .. }
            | Self::Short { label, .. } => label.ends_with("PRIVATE KEY"),
            Self::Others { found, .. } => found.contains("PRIVATE KEY"),
            Self::Foreign { found, .. } => matches!(
                found,
                Foreign::PrivateKey | Foreign::Pkcs12 | Foreign::JavaKeystore | Foreign::Putty
            ),
            Self::NotPem { .. } => false,
        }
    }
}

impl Kind {
    fn of(label: &str) -> Self {
        match label {
            "CERTIFICATE" | "X509 CERTIFICATE" | "TRUSTED CERTIFICATE" => Self::Certificate,
            "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST" => Self::Request,
            "X509 CRL" | "CRL" => Self::Crl,
            _ if label.ends_with("PRIVATE KEY") => Self::PrivateKey,
            _ if label.ends_with("PUBLIC KEY") => Self::PublicKey,
            _ => Self::Other,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Certificate => "certificate",
            Self::Request => "certificate request",
            Self::Crl => "revocation list",
            Self::PrivateKey => "private key",
            Self::PublicKey => "public key",
            Self::Other => "such block",
        })
    }
}

impl PemBlock {
    /// Returns the label in its first line, such as `EC PRIVATE KEY`.
    pub fn label(&self) -> &str {
        &self.label
    }

    /// Returns the type of the block.
    pub fn kind(&self) -> Kind {
        Kind::of(&self.label)
    }

    /// Returns the line on which it begins, counted from 1.
    pub fn line(&self) -> usize {
        self.line
    }

    /// Whether it is a private key that a password protects.
    pub fn is_encrypted(&self) -> bool {
        self.label == "ENCRYPTED PRIVATE KEY" || memmem::find(&self.body, b"ENCRYPTED").is_some()
    }

    /// Returns its content. Of a `TRUSTED CERTIFICATE`, this is only the certificate.
    ///
    /// # Errors
    ///
    /// [`PemError::NotBase64`] or [`PemError::Short`].
    pub fn der(&self) -> Result<Zeroizing<Vec<u8>>, PemError> {
        let text = base64_of(&self.body);
        let mut der =
            Zeroizing::new(vec![0; BASE64.decode_len(text.len()).map_err(|_| self.not_base64())?]);
        let length = BASE64.decode_mut(&text, &mut der).map_err(|_| self.not_base64())?;
        der.truncate(length);
        if der.is_empty() {
            return Err(self.not_base64());
        }
        // OpenSSH's keys and encrypted keys are not DER.
        let is_der = self.kind() != Kind::Other
            && !self.label.starts_with("OPENSSH")
            && !self.is_encrypted();
        if let Some(expected) = first_sequence(&der).filter(|_| is_der) {
            if expected > length {
                return Err(PemError::Short {
                    line: self.line,
                    label: self.label.clone(),
                    length,
                    expected,
                });
            }
            if self.label == "TRUSTED CERTIFICATE" {
                der.truncate(expected);
            }
        }
        Ok(der)
    }

    fn not_base64(&self) -> PemError {
        let mut rest = without_headers(&self.body);
        let found = loop {
            rest = match rest {
                [b'\\', b'n' | b'r', behind @ ..] => behind,
                [b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'+' | b'/' | b'=', behind @ ..] => {
                    behind
                }
                [byte, behind @ ..] if byte.is_ascii_whitespace() => behind,
                _ => break String::from_utf8_lossy(&rest[..rest.len().min(4)]).chars().next(),
            }
        };
        let before = if found.is_some() { &self.body[..self.body.len() - rest.len()] } else { &[] };
        let line = self.line + memchr::memchr_iter(b'\n', before).count();
        PemError::NotBase64 { line, label: self.label.clone(), found }
    }
}

/// Returns all blocks of PEM in a file, in their order. Text outside of them is ignored, whatever
/// its encoding is (RFC 7468, section 2). Two blocks may share a line.
///
/// # Errors
///
/// [`PemError`] if a line looks like the beginning or the end of a block, but is damaged or has no
/// counterpart. So no block is skipped silently.
pub fn pem_blocks(bytes: &[u8]) -> Result<Vec<PemBlock>, PemError> {
    let bytes = without_web_blanks(&utf8_throughout(bytes));
    let mut blocks = Vec::new();
    let mut open: Option<Boundary> = None;
    let mut lines = LineCount::default();
    for at in memchr::memchr_iter(b'N', &bytes) {
        let Some(mut boundary) = Boundary::around(&bytes, at) else { continue };
        let line = lines.at(&bytes, boundary.start);
        boundary.line = line;
        if !boundary.whole {
            let word = if boundary.begins { "BEGIN" } else { "END" };
            return Err(PemError::Boundary { line, label: format!("{word} {}", boundary.label) });
        }
        open = match (open, boundary.begins) {
            (None, true) => Some(boundary),
            (Some(begin), false) if begin.label == boundary.label => {
                // If the two lines share their hyphens, the block is empty.
                let body = bytes.get(begin.end..boundary.start).unwrap_or_default();
                let body = Zeroizing::new(body.to_vec());
                blocks.push(PemBlock { label: begin.label, line: begin.line, body });
                None
            }
            (Some(begin), _) => {
                return Err(PemError::NoEnd { line: begin.line, label: begin.label });
            }
            (None, false) => return Err(PemError::NoBegin { line, label: boundary.label }),
        };
    }
    match open {
        Some(begin) => Err(PemError::NoEnd { line: begin.line, label: begin.label }),
        None => Ok(blocks),
    }
}

/// Returns the contents of all blocks of one type, at least one. Skips other blocks.
///
/// # Errors
///
/// [`PemError`] as of [`pem_blocks`], or one that says what the file holds instead.
pub fn pem_of_kind(bytes: &[u8], wanted: Kind) -> Result<Vec<Zeroizing<Vec<u8>>>, PemError> {
    let blocks = pem_blocks(bytes)?;
    let found: Vec<_> = blocks
        .iter()
        .filter(|block| block.kind() == wanted)
        .map(PemBlock::der)
        .collect::<Result<_, _>>()?;
    if !found.is_empty() {
        return Ok(found);
    }
    if blocks.is_empty() {
        return Err(match Foreign::of(&utf8(bytes)) {
            Some(found) => PemError::Foreign { wanted, found },
            None => PemError::NotPem { wanted },
        });
    }
    let mut labels: Vec<_> = blocks.iter().map(PemBlock::label).collect();
    labels.dedup();
    labels.truncate(4);
    Err(PemError::Others { wanted, found: labels.join(", ") })
}

/// The line that a block begins or ends with.
struct Boundary {
    begins: bool,
    label: String,
    /// From its first hyphen to behind its last.
    start: usize,
    end: usize,
    line: usize,
    /// Whether it has the right number of hyphens.
    whole: bool,
}

impl Boundary {
    /// Longest label, in bytes. The longest known one has 23.
    const LABEL: usize = 64;

    /// Returns the boundary whose `BEGIN` or `END` has its N at `at`.
    fn around(bytes: &[u8], at: usize) -> Option<Self> {
        let (before, behind) = bytes.split_at(at);
        let (begins, before) = if let Some(before) = before.strip_suffix(b"BEGI") {
            (true, before)
        } else {
            (false, before.strip_suffix(b"E")?)
        };
        let behind = behind.strip_prefix(if begins { b"N ".as_slice() } else { b"ND " })?;
        // Some programs put a blank between the hyphens and the word.
        let before = before.strip_suffix(b" ").unwrap_or(before);
        let hyphens = count(before.iter().rev());
        if hyphens == 0 && !ends_with_dash(before) {
            return None;
        }
        let label = behind.iter().take(Self::LABEL);
        let length =
            label.take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b' ').count();
        let label = core::str::from_utf8(&behind[..length]).ok()?.trim_end();
        let known =
            ["CERTIFICATE", "KEY", "REQUEST", "CRL"].iter().any(|word| label.ends_with(word));
        let closing = count(behind[length..].iter());
        // On the side of the block's content there are exactly five. On the other side, the hyphens
        // of another block may follow.
        let inner = if begins { closing } else { hyphens };
        let whole = hyphens >= 5 && closing >= 5 && inner == 5;
        // SSH's own public keys have four hyphens on each side (RFC 4716).
        if !whole && (!known || label.starts_with("SSH2 ")) {
            return None;
        }
        let start = before.len() - hyphens.min(5);
        let end = bytes.len() - behind.len() + length + closing.min(5);
        Some(Self { begins, label: label.to_owned(), start, end, line: 0, whole })
    }
}

fn count<'a>(bytes: impl Iterator<Item = &'a u8>) -> usize {
    bytes.take_while(|byte| **byte == b'-').count()
}

/// Whether a dash of a word processor is the last character: U+2010 to U+2015, or the minus sign.
fn ends_with_dash(bytes: &[u8]) -> bool {
    matches!(bytes, [.., 0xe2, 0x80, 0x90..=0x95] | [.., 0xe2, 0x88, 0x92])
}

/// Counts lines once for all blocks.
#[derive(Default)]
struct LineCount {
    counted: usize,
    ends: usize,
}

impl LineCount {
    fn at(&mut self, bytes: &[u8], at: usize) -> usize {
        self.ends +=
            memchr::memchr_iter(b'\n', bytes.get(self.counted..at).unwrap_or_default()).count();
        self.counted = self.counted.max(at);
        self.ends + 1
    }
}

/// Returns the text with ordinary blanks in place of the no-break ones that web pages have, and
/// without the invisible characters between their lines.
fn without_web_blanks(text: &[u8]) -> Zeroizing<Vec<u8>> {
    let mut plain = Zeroizing::new(Vec::with_capacity(text.len()));
    let mut rest = text;
    while let [byte, behind @ ..] = rest {
        rest = match rest {
            [0xc2, 0xa0, behind @ ..] => {
                plain.push(b' ');
                behind
            }
            [0xe2, 0x80, 0x8b, behind @ ..] | [0xef, 0xbb, 0xbf, behind @ ..] => behind,
            _ => {
                plain.push(*byte);
                behind
            }
        };
    }
    plain
}

/// Returns the Base64 in a block's body: without headers (RFC 1421) and white space, and without
/// the `\n` of two characters that JSON has between the lines.
fn base64_of(body: &[u8]) -> Zeroizing<Vec<u8>> {
    let mut text = Zeroizing::new(Vec::with_capacity(body.len()));
    let mut rest = without_headers(body);
    while let [byte, behind @ ..] = rest {
        rest = match rest {
            [b'\\', b'n' | b'r', behind @ ..] => behind,
            _ => {
                if !byte.is_ascii_whitespace() {
                    text.push(*byte);
                }
                behind
            }
        };
    }
    text
}

fn without_headers(body: &[u8]) -> &[u8] {
    let Some(colon) = memchr::memrchr(b':', body) else { return body };
    memchr::memchr(b'\n', &body[colon..]).map_or(&[], |end| &body[colon + end..])
}

/// Returns the length of the sequence at the beginning of DER, including its header, as the header
/// states it.
fn first_sequence(der: &[u8]) -> Option<usize> {
    let (head, length) = match *der {
        [0x30, length @ ..=0x7f, ..] => (2, usize::from(length)),
        [0x30, 0x81, length, ..] => (3, usize::from(length)),
        [0x30, 0x82, high, low, ..] => (4, usize::from(u16::from_be_bytes([high, low]))),
        _ => return None,
    };
    Some(head + length)
}

#[cfg(test)]
mod tests;
