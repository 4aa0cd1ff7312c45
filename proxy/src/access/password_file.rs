//! Loads password files, and verifies credentials against them.

#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use keycore_files::NotText;
use keycore_sync::lock;
use lru::LruCache;
use sha2::{Digest, Sha256};

use super::Credentials;
use super::htpasswd::{self, InvalidLine, User};
use super::queue::HashQueue;
use crate::file_loader::{Effect, FileLoader, Role};
use crate::http::respond::ForwardError;
use crate::peers::clients::Client;

/// The size limit of a file in bytes, which is enough for 200,000 users.
const MAX_FILE_SIZE: usize = 16 << 20;

/// How many successful logins are cached for each file.
const CACHE_CAPACITY: usize = 16 * 1024;

/// How many ignored lines of a file are reported.
const MAX_REPORTED_LINES: usize = 20;

/// The password files that are in use. Outlives reloads, so that an unchanged file keeps its cache.
#[derive(Default)]
pub(crate) struct PasswordFiles {
    in_use: Mutex<HashMap<PathBuf, Weak<PasswordFile>>>,
    queue: Arc<HashQueue>,
}

/// Loads the files of one configuration.
pub(crate) struct PasswordLoader<'a> {
    files: &'a PasswordFiles,
    loaded: RefCell<BTreeMap<PathBuf, Arc<PasswordFile>>>,
}

/// One version of a password file.
pub(crate) struct PasswordFile {
    /// Sorted by name.
    users: Vec<User>,
    ignored_lines: Vec<(usize, InvalidLine)>,
    /// The problem with the encoding, because of which some lines are ignored.
    not_text: Option<NotText>,
    /// The SHA-256 hash of the file.
    digest: [u8; 32],
    cache_key: hmac::Key,
    /// Keyed hashes of verified credentials. They count only for the client that sent them, or
    /// anyone could test guesses against the cache without waiting for bcrypt.
    verified: Mutex<LruCache<Login, ()>>,
    queue: Arc<HashQueue>,
}

/// A cache key: the client, and the HMAC of its credentials.
type Login = (Client, Box<[u8]>);

/// A password file that can't be loaded.
#[derive(Debug, thiserror::Error)]
#[error("basic-auth: can't read the htpasswd file {}: {source}", .path.display())]
pub(crate) struct PasswordFileError {
    path: PathBuf,
    source: io::Error,
}

impl PasswordFiles {
    pub(crate) fn loader(&self) -> PasswordLoader<'_> {
        lock(&self.in_use).retain(|_, file| file.strong_count() > 0);
        PasswordLoader { files: self, loaded: RefCell::default() }
    }

    /// Parses a file, or returns the version in use if the content is the same.
    fn parse(&self, path: &Path, bytes: &[u8]) -> io::Result<Arc<PasswordFile>> {
        let digest: [u8; 32] = Sha256::digest(bytes).into();
        let in_use = lock(&self.in_use).get(path).and_then(Weak::upgrade);
        if let Some(unchanged) = in_use.filter(|file| file.digest == digest) {
            return Ok(unchanged);
        }
        let ((users, ignored_lines), not_text) = match keycore_files::text(bytes) {
            Ok(text) => (htpasswd::parse(text.as_bytes()), None),
            // Names are compared as bytes, as in nginx, and some clients send Latin-1.
            Err(NotText::InvalidUtf8 { .. }) => (htpasswd::parse(bytes), None),
            Err(error) => (htpasswd::parse(bytes), Some(error)),
        };
        let cache_key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new())
            .map_err(|_| io::Error::other("the random number generator failed"))?;
        let file = Arc::new(PasswordFile {
            users,
            ignored_lines,
            not_text,
            digest,
            cache_key,
            verified: Mutex::new(LruCache::unbounded()),
            queue: Arc::clone(&self.queue),
        });
        lock(&self.in_use).insert(path.to_owned(), Arc::downgrade(&file));
        Ok(file)
    }
}

impl PasswordLoader<'_> {
    /// Loads a file. Whatever can be read is used: an empty or truncated file admits fewer users,
    /// whereas its previous version might admit one who was locked out.
    pub(crate) fn load(
        &self,
        path: &Path,
        files: &FileLoader<'_>,
    ) -> Result<Arc<PasswordFile>, Arc<PasswordFileError>> {
        let parse = |bytes: io::Result<Vec<u8>>| {
            let file = bytes.and_then(|bytes| self.files.parse(path, &bytes));
            file.map_err(|source| PasswordFileError { path: path.to_owned(), source })
        };
        let read = |path: &Path| keycore_files::read(path, MAX_FILE_SIZE);
        let file = files.load(Role::Passwords, path, read, parse)?;
        if file.users.is_empty() {
            files.warn(Effect::SomeRefused, &no_users(&path.display()));
        }
        self.loaded.borrow_mut().insert(path.to_owned(), Arc::clone(&file));
        Ok(file)
    }

    /// Returns warnings about the files that were loaded.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (path, file) in &*self.loaded.borrow() {
            let path = path.display();
            if let Some(reason) = &file.not_text {
                warnings.push(format!("basic-auth: {path}: {reason}"));
            }
            for (line, reason) in file.ignored_lines.iter().take(MAX_REPORTED_LINES) {
                warnings.push(format!("basic-auth: {path}:{line} is ignored: {reason}"));
            }
            if let Some(more @ 1..) = file.ignored_lines.len().checked_sub(MAX_REPORTED_LINES) {
                warnings.push(format!("basic-auth: {more} more lines of {path} are ignored"));
            }
            if file.users.is_empty() {
                warnings.push(no_users(&path));
            }
        }
        warnings
    }
}

impl PasswordFile {
    /// Returns the user's name if the credentials are correct.
    ///
    /// # Errors
    ///
    /// [`ForwardError::PasswordQueueFull`] if they are not cached, and can't be checked now.
    pub(crate) async fn verify(
        self: &Arc<Self>,
        credentials: Credentials,
        address: IpAddr,
    ) -> Result<Option<Arc<[u8]>>, ForwardError> {
        let Some((user, is_known)) = self.user_or_decoy(credentials.user()) else {
            return Ok(None);
        };
        let client = Client::from_ip(address);
        let login: Login =
            (client, hmac::sign(&self.cache_key, credentials.as_bytes()).as_ref().into());
        let is_cached = || lock(&self.verified).get(&login).is_some();
        if !is_cached() {
            let permit = self.queue.acquire(client).await?;
            // An earlier request of the client may have had the same credentials.
            if !is_cached() {
                let file = Arc::clone(self);
                let hash = user.hash.clone();
                let check = move || {
                    let is_correct = hash.matches(credentials.password()) & is_known;
                    if is_correct {
                        file.cache(login);
                    }
                    is_correct
                };
                if !permit.run(check).await {
                    return Ok(None);
                }
            }
        }
        Ok(Some(Arc::clone(&user.name)))
    }

    /// Returns the user with this name and `true`, or else another user and `false`. Checking that
    /// user's hash makes an unknown name as slow as a known one. The choice is stable but
    /// unpredictable, because users may have hashes of different cost.
    fn user_or_decoy(&self, name: &[u8]) -> Option<(&User, bool)> {
        let hash = Sha256::new().chain_update(self.digest).chain_update(name).finalize();
        let number = hash[..4].iter().fold(0, |number, &byte| (number << 8) | usize::from(byte));
        let decoy = number.checked_rem(self.users.len())?;
        let found = self.users.binary_search_by(|user| (*user.name).cmp(name));
        Some((&self.users[found.unwrap_or(decoy)], found.is_ok()))
    }

    fn cache(&self, login: Login) {
        let mut verified = lock(&self.verified);
        if verified.len() >= CACHE_CAPACITY {
            verified.pop_lru();
        }
        verified.put(login, ());
    }
}

fn no_users(path: &dyn Display) -> String {
    format!("basic-auth: {path} has no users, so nobody can log in")
}
