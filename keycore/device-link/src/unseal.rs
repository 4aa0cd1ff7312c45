//! Unseals the engines with a secret that the device has wrapped. See `docs/auto-unseal.md`.
//!
//! The link acts as a custodian: it sends the secret or the shares to each sealed replica with the
//! same request as `hsm cluster unseal`. It keeps them only for the duration of that exchange.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use keycore_files::MAX_STATE_FILE;
use keycore_wire::{ClusterId, MAX_UNSEAL_PART, Secret};
use zeroize::Zeroizing;

use crate::failure::{Failure, printable};
use crate::protocol::WrapMethod;

mod file;
mod key_source;
mod monitor;
mod program;
mod watcher;

pub(crate) use key_source::KeySource;
pub(crate) use watcher::Watcher;

use file::{FormatError, MAX_PARTS, UnsealFile, Wrapping};

/// The longest input of [`wrap`]: a line in hexadecimal for each part.
const MAX_INPUT_LEN: usize = MAX_PARTS * (2 * MAX_UNSEAL_PART + 1);

/// Encrypts the secret or shares in `input`, and returns the content of an unseal file.
pub(crate) fn wrap(
    source: &KeySource,
    cluster: ClusterId,
    key: Option<&str>,
    input: impl Read,
) -> Result<String, UnsealError> {
    let parts = read_parts(input)?;
    let (wrapping, file_key) = source.create(cluster, key)?;
    let text = UnsealFile::seal(cluster, wrapping, &file_key, &parts)?.to_text();
    // Prove that the text opens, by the same steps as after a restart.
    source.open(&UnsealFile::parse(text.as_bytes())?)?;
    Ok(text)
}

/// Decrypts an unseal file, and returns the secret or the shares, each followed by a newline.
pub(crate) fn unwrap(source: &KeySource, path: &Path) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
    let parts = source.open(&read_file(path)?)?;
    let lines: Vec<&[u8]> = parts.iter().flat_map(|part| [part.expose(), b"\n"]).collect();
    Ok(Zeroizing::new(lines.concat()))
}

/// Returns a note if the unseal file's key is no longer recommended.
pub(crate) fn old_key_note(path: &Path) -> Option<String> {
    // An RSA ciphertext is as long as the modulus.
    const RSA_3072_LEN: usize = 384;
    let file = read_file(path).ok()?;
    let Wrapping::Device { key, wrapped } = file.wrapping() else { return None };
    let is_rsa = matches!(wrapped.method, WrapMethod::RsaOaepSha256 | WrapMethod::RsaOaepSha1);
    (is_rsa && wrapped.ciphertext.len() < RSA_3072_LEN).then(|| {
        format!(
            "keys that are no longer recommended: the unsealing key {} (rsa-{}). If the device \
             supports a stronger key, see \"Replace an RSA-2048 unseal key\" in \
             docs/older-data.md",
            printable(key),
            8 * wrapped.ciphertext.len()
        )
    })
}

/// Proves that the unseal file can be opened, if there is one.
pub(crate) fn check(source: &KeySource, path: &Path) -> Result<(), UnsealError> {
    if path.exists() { source.open(&read_file(path)?).map(drop) } else { Ok(()) }
}

fn read_file(path: &Path) -> Result<UnsealFile, UnsealError> {
    let content = keycore_files::read(path, MAX_STATE_FILE);
    let content = content.map_err(|source| UnsealError::Read { path: path.to_owned(), source })?;
    Ok(UnsealFile::parse(&content)?)
}

fn read_parts(input: impl Read) -> Result<Vec<Secret>, UnsealError> {
    // Allocate once, because reallocation would leave copies in memory.
    let mut text = Zeroizing::new(Vec::with_capacity(MAX_INPUT_LEN + 2));
    input.take(MAX_INPUT_LEN as u64 + 1).read_to_end(&mut text).map_err(|_| UnsealError::Input)?;
    let decode = |line| HEXLOWER.decode(line).map(Secret::new).map_err(|_| UnsealError::Input);
    let lines = text.trim_ascii_end().split(|&byte| byte == b'\n');
    let parts = lines.map(decode).collect::<Result<Vec<_>, _>>()?;
    let has_valid_length = |part: &Secret| (1..=MAX_UNSEAL_PART).contains(&part.expose().len());
    if parts.len() > MAX_PARTS || !parts.iter().all(has_valid_length) {
        return Err(UnsealError::Input);
    }
    Ok(parts)
}

/// The reason why a secret can't be wrapped, or a replica can't be unsealed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnsealError {
    #[error(
        "standard input must have 1 to {MAX_PARTS} lines, each a share or the secret in lowercase \
         hexadecimal; hsm device wrap-unseal prepares them"
    )]
    Input,
    #[error("--key can't be combined with unwrap-program, whose output is the key")]
    KeyWithProgram,
    #[error("the system's random number generator failed")]
    NoRandom,
    #[error("can't read {}: {source}", .path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error("the unseal file is for cluster {0}; replace it with hsm device wrap-unseal")]
    OtherCluster(ClusterId),
    #[error("the unseal file needs the unwrap-program that created it, and none is configured")]
    NoProgram,
    #[error("unwrap-program {} {problem}", .program.display())]
    Program { program: PathBuf, problem: String },
    #[error(transparent)]
    Device(#[from] Failure),
    #[error("the socket belongs to uid {0}, which is not the engines' user; see engine-uid")]
    ForeignSocket(u32),
    #[error(transparent)]
    Engine(#[from] keycore_client::Error),
    #[error("the unseal file has too few shares; replace it with hsm device wrap-unseal")]
    TooFewShares,
    #[error(
        "the unseal file is outdated: run hsm device wrap-unseal with the cluster's current shares \
         or secret"
    )]
    Outdated,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_is_one_part_per_line() {
        let parts = read_parts(&b"000a\nff\n"[..]).unwrap();
        assert_eq!(parts.iter().map(Secret::expose).collect::<Vec<_>>(), [&[0, 10][..], &[255]]);
        let too_long = "00".repeat(MAX_UNSEAL_PART + 1);
        for input in ["", "\n", "secret\n", "00\n\n00\n", &too_long, &"00\n".repeat(MAX_PARTS + 1)]
        {
            assert!(matches!(read_parts(input.as_bytes()), Err(UnsealError::Input)), "{input}");
        }
    }
}
