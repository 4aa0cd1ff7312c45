//! Remembers the served chains and the operator's acceptances in `served` below `acme.state-dir`,
//! so that a restart does not bring in a refused replacement.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};
use std::{fmt, fs, io, thread};

use rustls::sign::CertifiedKey;

use crate::atomic_file::{self, Access, Durability};
use crate::certs::chain::Chain;
use crate::config::HostPattern;
use crate::file_io;
use crate::throttle::Throttle;

/// Starts the name of the empty file in `acme.state-dir` that marks a certificate as revoked.
pub(crate) const REVOKED_PREFIX: &str = "revoked+";

/// How long an acceptance applies to the sites that make the same change.
const ACCEPTANCE_PERIOD: Duration = Duration::from_hours(24);

/// No copy is added below this free space, in bytes, because orders and audit logs need it.
const MIN_FREE_SPACE: u64 = 32 << 20;

/// The minimum age of a file that is pruned.
const RETENTION: Duration = Duration::from_hours(30 * 24);

static PRUNING: LazyLock<Throttle> =
    LazyLock::new(|| Throttle::with_burst(1, Duration::from_hours(24)));
static ERROR_LOG: LazyLock<Throttle> = LazyLock::new(Throttle::new);

/// The stored history. The default one remembers nothing. All methods block.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct History {
    directory: Option<Arc<Path>>,
    is_read_only: bool,
}

impl History {
    /// Uses the directory as it is.
    pub(crate) fn new(state_dir: &Path) -> Self {
        Self { directory: Some(state_dir.join("served").into()), is_read_only: false }
    }

    /// For commands that predict the proxy's decisions.
    pub(crate) fn read_only(state_dir: &Path) -> Self {
        Self { is_read_only: true, ..Self::new(state_dir) }
    }

    /// Creates the directory if that is possible.
    pub(crate) fn open(state_dir: &Path) -> Self {
        let history = Self::new(state_dir);
        let created = history.call(|directory| {
            let state_dir = directory.parent().unwrap_or(directory);
            let mut existing = state_dir.ancestors().take(2).filter_map(|it| it.metadata().ok());
            let owner = existing.next().ok_or(io::ErrorKind::NotFound)?.uid();
            // Files of root would lock the service's user out of its own directory.
            if rustix::process::geteuid().is_root() && owner != 0 {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            fs::create_dir_all(directory)?;
            rustix::fs::access(directory, rustix::fs::Access::WRITE_OK).map_err(io::Error::from)
        });
        created.map(|()| history).unwrap_or_default()
    }

    pub(crate) fn is_stored(&self) -> bool {
        self.directory.is_some()
    }

    /// Returns the chain that was last recorded under this name.
    pub(crate) fn last_served(&self, name: &str) -> Option<Chain> {
        let file = file_name(name);
        self.call(move |directory| Ok(Chain::load(&directory.join(file)).ok())).ok()?
    }

    /// Records served chains, each under its name. Also prunes the directory, at most once a day.
    pub(crate) fn record(&self, chains: Vec<(String, Arc<CertifiedKey>)>) {
        if self.is_read_only {
            return;
        }
        let written = self.call(move |directory| {
            chains.iter().try_for_each(|(name, chain)| {
                let pem: String =
                    chain.cert.iter().map(|der| hsm_certs::to_pem("CERTIFICATE", der)).collect();
                let path = directory.join(file_name(name));
                let space = rustix::fs::statvfs(directory).map_err(io::Error::from)?;
                if space.f_bavail.saturating_mul(space.f_frsize) < MIN_FREE_SPACE && !path.exists()
                {
                    return Err(io::Error::from(io::ErrorKind::StorageFull));
                }
                write(&path, &pem)
            })
        });
        if let (Err(error), Some(directory)) = (written, &self.directory)
            && ERROR_LOG.admit().is_some()
        {
            tracing::warn!(%error, ?directory, "can't store a certificate for use after a restart");
        }
        if let Some(directory) = self.directory.clone()
            && PRUNING.admit().is_some()
        {
            // Reading many files takes longer than `file_io` allows.
            let thread = thread::Builder::new().name("prune".to_owned());
            let _is_retried_later = thread.spawn(move || prune(&directory, SystemTime::now()));
        }
    }

    /// Stores the names that the proxy of the file `config` has now, and forgets those that it no
    /// longer has. They may have been removed while it was stopped.
    pub(crate) fn retain(&self, config: &Path, names: BTreeSet<String>) {
        if self.is_read_only {
            return;
        }
        // Several proxies may share the directory.
        let list = format!("{}.names", fingerprint(config.as_os_str().as_encoded_bytes()));
        let _is_retried_at_the_next_reload = self.call(move |directory| {
            let list = directory.join(list);
            let before = keycore_files::read_to_string(&list, keycore_files::MAX_CONFIG_FILE);
            for name in before.unwrap_or_default().lines().filter(|it| !names.contains(*it)) {
                let _may_be_missing = fs::remove_file(directory.join(file_name(name)));
            }
            write(&list, &names.into_iter().map(|name| name + "\n").collect::<String>())
        });
    }

    pub(crate) fn forget(&self, name: &str) {
        let file = file_name(name);
        if !self.is_read_only {
            let _may_be_missing = self.call(move |it| fs::remove_file(it.join(file)));
        }
    }

    /// Whether `hsm-proxy acme revoke` has revoked this certificate.
    pub(crate) fn is_revoked(&self, leaf: &[u8]) -> bool {
        let marker = revocation_marker(leaf);
        self.call(move |directory| directory.with_file_name(marker).metadata()).is_ok()
    }

    /// Returns the message for a refused change, or `None` if the operator has accepted it.
    pub(crate) fn refuse(&self, change: ChangeId, reason: &str) -> Option<String> {
        let text = reason.to_owned();
        let is_read_only = self.is_read_only;
        let is_accepted = self.call(move |directory| {
            let since = change.file(directory, "accepted").metadata().and_then(|it| it.modified());
            if since.is_ok_and(|it| it.elapsed().unwrap_or_default() < ACCEPTANCE_PERIOD) {
                return Ok(true);
            }
            if !is_read_only {
                write(&change.file(directory, "refused"), &text)?;
            }
            Ok(false)
        });
        match is_accepted {
            Ok(true) => None,
            Ok(false) => Some(format!(
                "{reason}; if your clients accept it, run `hsm-proxy accept {change}`"
            )),
            Err(_) => Some(format!(
                "{reason}; if your clients accept it, restart the proxy: `hsm-proxy accept` needs \
                 a writable acme.state-dir"
            )),
        }
    }

    /// Accepts a change, and returns why it was refused. The error is `NotFound` if it never was.
    pub(crate) fn accept(&self, change: ChangeId) -> io::Result<String> {
        self.call(move |directory| {
            let refused = change.file(directory, "refused");
            let reason = keycore_files::read_to_string(refused, keycore_files::MAX_STATE_FILE)?;
            replace(&change.file(directory, "accepted"), "").map(|()| reason)
        })
    }

    fn call<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        file_io::call(self.directory.as_deref().ok_or(io::ErrorKind::NotFound)?, operation)
    }
}

/// Identifies a refused change of certificates to the operator.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChangeId(u64);

impl ChangeId {
    pub(super) fn new(description: &[u8]) -> Self {
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, description);
        Self(hash.as_ref().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes)))
    }

    fn file(self, directory: &Path, state: &str) -> PathBuf {
        directory.join(format!("{self}.{state}"))
    }
}

impl std::str::FromStr for ChangeId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(text, 16).map(Self).map_err(
            |_| "expected the 16 hexadecimal digits from the message about the certificate",
        )
    }
}

impl fmt::Display for ChangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Returns the name of a host's entry, which all sources of certificates share. On other
/// listeners, the host may have other clients and another CA.
pub(crate) fn host_entry(host: &HostPattern, listeners: &[SocketAddr]) -> String {
    format!("{host} on {listeners:?}")
}

/// Removes old refusals, acceptances and expired chains.
pub(super) fn prune(directory: &Path, now: SystemTime) {
    for path in directory.read_dir().into_iter().flatten().flatten().map(|it| it.path()) {
        let is_obsolete = || match path.extension().and_then(|it| it.to_str()) {
            Some("crt") => Chain::load(&path).is_ok_and(|it| it.not_after() < now),
            other => matches!(other, Some("refused" | "accepted")),
        };
        let modified = path.metadata().and_then(|it| it.modified());
        if modified.is_ok_and(|it| it < now - RETENTION) && is_obsolete() {
            let _is_retried_later = fs::remove_file(path);
        }
    }
}

pub(crate) fn revocation_marker(leaf: &[u8]) -> String {
    format!("{REVOKED_PREFIX}{}", fingerprint(leaf))
}

/// Returns 128 bits of the SHA-256 of `data`, in hexadecimal.
pub(crate) fn fingerprint(data: &[u8]) -> String {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, data);
    data_encoding::HEXLOWER.encode(&hash.as_ref()[..16])
}

fn file_name(name: &str) -> String {
    format!("{}.crt", fingerprint(name.as_bytes()))
}

/// Replaces a file, unless it has this content.
fn write(path: &Path, content: &str) -> io::Result<()> {
    if keycore_files::read(path, content.len()).is_ok_and(|it| it == content.as_bytes()) {
        return Ok(());
    }
    replace(path, content)
}

fn replace(path: &Path, content: &str) -> io::Result<()> {
    atomic_file::replace(path, content.as_bytes(), Access::Private, Durability::Unsynced).map(drop)
}
