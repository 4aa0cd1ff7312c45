//! `allow` and `deny`, with the networks of their files.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::network_list::NetworkList;
use crate::config::{AddressFilter, Config, Network};
use crate::file_loader::{Effect, FileLoader, Role};
use crate::http::respond::ForwardError;

/// The size limit of a file in bytes, which is enough for 100,000 networks with comments.
const MAX_FILE_SIZE: usize = 16 << 20;

/// The addresses that one table admits.
#[derive(Clone)]
pub(crate) struct Addresses {
    filter: AddressFilter,
    /// The files that have a usable version.
    allowed: Vec<(PathBuf, Arc<NetworkList>)>,
    denied: Vec<(PathBuf, Arc<NetworkList>)>,
}

/// A `deny-file`. The loader tells it from an `allow-file` with the same path by this type.
#[derive(Clone)]
struct Denied(Arc<NetworkList>);

impl Addresses {
    /// Loads the files of `filter`, and passes each unusable one to `refuse`.
    pub(super) fn load(
        filter: AddressFilter,
        files: &FileLoader<'_>,
        refuse: &dyn Fn(&Path, &dyn Display),
    ) -> Self {
        let allowed = filter.allow_files.iter().filter_map(|path| {
            let parse = |text: &str| NetworkList::parse(text, "allow").map(Arc::new);
            let list = load(("allow-file", Role::AllowList), path, files, parse);
            let list = list.inspect_err(|error| refuse(path, error)).ok()?;
            if list.networks.is_empty() {
                let reason = format_args!("allow-file: {} has no networks", path.display());
                files.warn(Effect::SomeRefused, &reason);
            }
            Some((path.clone(), list))
        });
        let denied = filter.deny_files.iter().filter_map(|path| {
            let parse = |text: &str| Ok(Denied(Arc::new(NetworkList::parse(text, "deny")?)));
            let list = load(("deny-file", Role::Restriction), path, files, parse);
            let Denied(list) = list.inspect_err(|error| refuse(path, error)).ok()?;
            Some((path.clone(), list))
        });
        Self { allowed: allowed.collect(), denied: denied.collect(), filter }
    }

    pub(crate) fn filter(&self) -> &AddressFilter {
        &self.filter
    }

    /// See [`AddressFilter::deny_list`].
    pub(super) fn deny_list(&self) -> Option<Self> {
        Some(Self { filter: self.filter.deny_list()?, ..self.clone() })
    }

    /// Whether `other` has these lists, or only their deny list.
    pub(crate) fn implies(&self, other: &Self) -> bool {
        self.filter.implies(&other.filter)
    }

    pub(crate) fn allows(&self, address: IpAddr) -> bool {
        let longest = |lists: &[(PathBuf, Arc<NetworkList>)]| {
            lists.iter().filter_map(|(_, list)| list.networks.longest_match(address)).max()
        };
        // Any client might be in a `deny-file` that has never been usable.
        self.denied.len() == self.filter.deny_files.len()
            && self.filter.allows(address, longest(&self.allowed), longest(&self.denied))
    }

    /// Returns the error for a client that is not allowed.
    pub(crate) fn refusal(&self) -> ForwardError {
        let named = self.filter.allow_files.len() + self.filter.deny_files.len();
        match self.allowed.len() + self.denied.len() < named {
            true => ForwardError::NoAddressFile,
            false => ForwardError::AddressDenied,
        }
    }

    /// Describes the most specific network for `address` in each file that has one.
    pub(crate) fn matches(&self, address: IpAddr) -> impl Iterator<Item = String> {
        self.lists().filter_map(move |(key, path, list)| {
            let network = Network::around(address, list.networks.longest_match(address)?);
            Some(format!("{key}: {} lists {network}", path.display()))
        })
    }

    fn lists(&self) -> impl Iterator<Item = (&str, &PathBuf, &Arc<NetworkList>)> {
        let allowed = self.allowed.iter().map(|(path, list)| ("allow-file", path, list));
        allowed.chain(self.denied.iter().map(|(path, list)| ("deny-file", path, list)))
    }
}

/// Returns warnings about entries that have no effect because of a file's content.
pub(crate) fn address_warnings(config: &Config, files: &FileLoader<'_>) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    for filter in config.address_filters() {
        // The sites report their unusable files.
        let addresses = Addresses::load(filter, files, &|_, _| {});
        for (key, path, list) in addresses.lists() {
            let Some(line) = list.hidden_entry else { continue };
            warnings.insert(format!(
                "{key}: {}:{line}: the second address is in a comment: give it a line of its own",
                path.display()
            ));
        }
        for (path, list) in &addresses.denied {
            if list.is_blank {
                warnings
                    .insert(format!("deny-file: {} is empty: it denies nobody", path.display()));
            }
            for network in addresses.filter.allowed().filter(|it| list.networks.lists(it)) {
                warnings.insert(format!(
                    "allow: {network} is refused, because the deny-file {} lists it too: allow \
                     narrower networks, and for a public site also 0.0.0.0/0 and ::/0",
                    path.display()
                ));
            }
        }
    }
    warnings
}

fn load<T: Clone + Send + Sync + 'static>(
    (key, role): (&str, Role),
    path: &Path,
    files: &FileLoader<'_>,
    parse: impl Fn(&str) -> io::Result<T>,
) -> Result<T, Arc<io::Error>> {
    let parse = |bytes: io::Result<Vec<u8>>| {
        let parsed =
            bytes.and_then(|it| parse(&keycore_files::lossy_text(&it).map_err(io::Error::other)?));
        parsed.map_err(|error| {
            io::Error::new(error.kind(), format!("{key}: {}: {error}", path.display()))
        })
    };
    files.load(role, path, |path| keycore_files::read(path, MAX_FILE_SIZE), parse)
}
