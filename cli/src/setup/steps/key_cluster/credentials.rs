//! The certificates and the key with which a machine's etcd member and link authenticate.

use std::path::Path;

use hsm_certs::Certificate;
use zeroize::Zeroizing;

use crate::account::Account;
use crate::error::CliError;
use crate::file;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::trust::{Kind, Owners};
use crate::setup::steps::certificates::pem::read_chain;

pub(crate) const CA: &str = "ca.crt";
pub(crate) const CERTIFICATE: &str = "member.crt";
pub(crate) const KEY: &str = "member.key";

const MAX_KEY_LEN: usize = 16 * 1024;

pub(crate) struct Credentials {
    /// While a CA is replaced, its chain has both.
    pub(crate) ca: Certificate,
    pub(crate) certificate: Certificate,
    /// In PEM.
    pub(crate) key: Zeroizing<String>,
}

impl Credentials {
    /// Reads the files that [`Self::install`] has written for `owner`.
    pub(crate) fn read(directory: &Path, owner: &Account) -> Result<Self, CliError> {
        let path = directory.join(KEY);
        owner.owners().check(&path, Kind::Secret)?;
        let bytes = file::read_secret(&path, MAX_KEY_LEN)?;
        Ok(Self {
            ca: read_chain(&directory.join(CA))?,
            certificate: read_chain(&directory.join(CERTIFICATE))?,
            key: keycore_files::text(&bytes).map_err(|error| file::not_text(&path, &error))?,
        })
    }

    /// Writes the files, in place of any others. Only `owner` can read the key.
    pub(crate) fn install(
        &self,
        directory: &Path,
        owner: &Account,
        context: &Context,
    ) -> Result<(), CliError> {
        Owners::operators().check(directory, Kind::Directory)?;
        let certificate = directory.join(CERTIFICATE);
        let key = directory.join(KEY);
        if Self::read(directory, owner).is_ok_and(|installed| installed == *self) {
            context.kept(certificate.display());
            return owner.chown_from_root(&key, Kind::Secret);
        }
        // The certificate is the last file, so it never has another one's key beside it.
        if files::exists(&certificate) {
            std::fs::remove_file(&certificate).map_err(files::unwritable(&certificate))?;
        }
        files::replace(&directory.join(CA), self.ca.chain_pem().as_bytes(), files::PUBLIC)?;
        files::replace(&key, self.key.as_bytes(), files::PRIVATE)?;
        owner.chown_from_root(&key, Kind::Secret)?;
        files::replace(&certificate, self.certificate.pem().as_bytes(), files::PUBLIC)?;
        context.created(format_args!("{}, with its key and CA", certificate.display()));
        Ok(())
    }
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        self.ca.chain().eq(other.ca.chain())
            && self.certificate.der() == other.certificate.der()
            && self.key == other.key
    }
}
