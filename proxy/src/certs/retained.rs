//! Hands retained certificates to the new process during an upgrade. A certificate is retained when
//! the replacement in its file is unusable; without the handover, that site would go down.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use rustix::fs::{MemfdFlags, memfd_create};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

/// A chain that is served instead of the one in the file at `path`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetainedChain {
    pub(crate) path: PathBuf,
    /// In DER, leaf first.
    chain: Vec<Vec<u8>>,
}

impl RetainedChain {
    pub(crate) fn new(path: PathBuf, chain: &[CertificateDer<'_>]) -> Self {
        Self { path, chain: chain.iter().map(|certificate| certificate.to_vec()).collect() }
    }

    /// The chain; `None` if it is empty.
    pub(crate) fn certificates(&self) -> Option<Vec<CertificateDer<'static>>> {
        let all = self.chain.iter().map(|der| CertificateDer::from(der.clone()));
        (!self.chain.is_empty()).then(|| all.collect())
    }
}

/// Writes the chains to a memfd, which can be passed to another process.
pub(crate) fn write(retained: &[RetainedChain]) -> io::Result<OwnedFd> {
    let mut file = File::from(memfd_create("kept-certificates", MemfdFlags::CLOEXEC)?);
    serde_json::to_writer(&mut file, retained)?;
    file.flush()?;
    file.rewind()?;
    Ok(file.into())
}

pub(crate) fn read(file: OwnedFd) -> io::Result<Vec<RetainedChain>> {
    Ok(serde_json::from_reader(io::BufReader::new(File::from(file)))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chains_round_trip() {
        let retained =
            [RetainedChain::new("/etc/a.pem".into(), &[CertificateDer::from(vec![1, 2, 3])])];
        assert_eq!(read(write(&retained).unwrap()).unwrap(), retained);
    }
}
