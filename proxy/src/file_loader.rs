//! Loads the files that a configuration names, so that each affects only what uses it.
//!
//! A file that becomes unusable keeps its last good version. Without one, the caller substitutes
//! something that fails closed. An edited configuration needs every file of its restrictions, so
//! no last good version of those ever meets settings for which it was not written.
//!
//! A list of who is admitted keeps no version once it is gone: deleting it must end their access.

use std::any::{Any, TypeId};
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::{self, Display};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::io::Errno;

use crate::config::{Config, Document};
use crate::file_io;

const LAST_GOOD_NOTE: &str = "its last good version is used until the proxy restarts";

/// Loads the files of one configuration, each only once.
#[derive(Default)]
pub(crate) struct FileLoader<'a> {
    previous: Option<&'a LoadedFiles>,
    /// Whether the files with [`Role::Grant`] or [`Role::AllowList`] keep their previous versions.
    keeps_grants: bool,
    document: Option<&'a Document>,
    loaded: RefCell<LoadedFiles>,
    problems: RefCell<Vec<FileProblem>>,
    /// The same problems, to skip duplicates.
    reported: RefCell<HashSet<FileProblem>>,
}

/// The files of one configuration.
#[derive(Default, Clone)]
pub(crate) struct LoadedFiles {
    /// Each [`Version`], by path and type, because one file may have several uses.
    versions: HashMap<(PathBuf, TypeId), Arc<dyn Any + Send + Sync>>,
    read_errors: HashMap<PathBuf, Arc<io::Error>>,
    /// The unusable files of restrictions.
    unusable: BTreeMap<PathBuf, Unusable>,
}

/// The state of an unusable file of a restriction.
#[derive(Clone)]
pub(crate) struct Unusable {
    /// The path and the cause.
    pub(crate) reason: String,
    pub(crate) has_last_good: bool,
}

/// The purpose of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// A restriction whose new contents may be meant only for an edit, like `client-ca`.
    Grant,
    /// An `allow-file`. It is like a grant, but admits nobody once it is gone.
    AllowList,
    /// A password file. Its changes never wait, and it admits nobody once it is gone.
    Passwords,
    /// Any other restriction. Bans and revocations must never wait.
    Restriction,
    /// No restriction, like error pages.
    Other,
}

/// The result of loading a file.
enum Version<T, E> {
    Current(T),
    LastGood(T, Arc<E>),
    Unusable(Arc<E>),
}

/// A file or directory that can't be used.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FileProblem {
    pub(crate) effect: Effect,
    /// The path and the cause.
    pub(crate) reason: Arc<str>,
    /// The result for clients, if `reason` does not state it.
    pub(crate) consequence: Option<&'static str>,
    /// Whether it fails `hsm-proxy check --for-reload`.
    pub(crate) is_error: bool,
}

/// The effect of an unusable file on clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Effect {
    /// The last good version, or a default, is used instead.
    Substituted,
    /// A root is missing. That is an error for a site, but a route's may be created later.
    NothingToServe,
    /// The clients or requests that need the file are refused.
    SomeRefused,
    /// All handshakes of the site fail.
    AllRefused,
}

impl<'a> FileLoader<'a> {
    pub(crate) fn new(previous: Option<&'a LoadedFiles>) -> Self {
        Self { previous, ..Self::default() }
    }

    /// Returns a loader that ignores new contents with [`Role::Grant`] or [`Role::AllowList`].
    pub(crate) fn keeping_grants(previous: &'a LoadedFiles) -> Self {
        Self { keeps_grants: true, ..Self::new(Some(previous)) }
    }

    /// Returns a loader that gives the same results as the one that has loaded `files`.
    pub(crate) fn repeating(files: &'a LoadedFiles) -> Self {
        Self { loaded: RefCell::new(files.clone()), ..Self::new(Some(files)) }
    }

    /// Adds the files of the controller's document, if `config` has one.
    pub(crate) fn with_document(self, config: &'a Config) -> Self {
        Self { document: config.document().map(Arc::as_ref), ..self }
    }

    /// Like [`Self::load`], for a file of CAs. One of a controller is never half written, so it has
    /// no last good version: the controller can withdraw all trust.
    pub(crate) fn load_anchors<T, E>(
        &self,
        role: Role,
        path: &Path,
        parse: impl FnOnce(io::Result<Vec<u8>>) -> Result<T, E>,
    ) -> Result<T, Arc<E>>
    where
        T: Clone + Send + Sync + 'static,
        E: Display + Send + Sync + 'static,
    {
        let Some(pem) = self.document.and_then(|document| document.certificate(path)) else {
            let read = |path: &Path| keycore_files::read(path, keycore_files::MAX_CERTIFICATE_FILE);
            return self.load(role, path, read, parse);
        };
        let version = self.once(path, || {
            Arc::new(match parse(Ok(pem.into())) {
                Ok(content) => Version::Current(content),
                Err(error) => Version::Unusable(Arc::new(error)),
            })
        });
        version.result()
    }

    /// Reads and parses a file.
    ///
    /// # Errors
    ///
    /// That of `parse`, unless a last good version stands in. The caller must [report](Self::fail)
    /// it.
    pub(crate) fn load<R, T, E>(
        &self,
        role: Role,
        path: &Path,
        read: impl FnOnce(&Path) -> io::Result<R> + Send + 'static,
        parse: impl FnOnce(io::Result<R>) -> Result<T, E>,
    ) -> Result<T, Arc<E>>
    where
        R: Send + 'static,
        T: Clone + Send + Sync + 'static,
        E: Display + Send + Sync + 'static,
    {
        let version = self.once(path, || {
            let contents = match self.kept_grant(role, path) {
                None => self.read(path, read),
                Some(kept) if role == Role::AllowList => match file_io::call(path, read) {
                    Err(error) if !is_transient(&error) => Err(self.note_read_error(path, error)),
                    Ok(_) | Err(_) => return kept,
                },
                Some(kept) => return kept,
            };
            // A transient error says nothing about the file, so it locks nobody out.
            let is_gone = contents.as_ref().is_err_and(|error| !is_transient(error));
            let admits_nobody = is_gone && matches!(role, Role::AllowList | Role::Passwords);
            Arc::new(match parse(contents) {
                Ok(content) => Version::Current(content),
                Err(error) if admits_nobody => Version::Unusable(Arc::new(error)),
                Err(error) => match self.previous::<T, E>(path) {
                    Some(content) => Version::LastGood(content, Arc::new(error)),
                    None => Version::Unusable(Arc::new(error)),
                },
            })
        });
        match (&*version, role) {
            (Version::Current(_), _) | (Version::Unusable(_), Role::Other) => {}
            (Version::LastGood(_, error), Role::Other) => {
                self.warn(Effect::Substituted, &format!("{error}; {LAST_GOOD_NOTE}"));
            }
            (Version::LastGood(_, error), _) => {
                self.record(path, Unusable { reason: error.to_string(), has_last_good: true });
                self.fail(Effect::Substituted, &format!("{error}; {LAST_GOOD_NOTE}"));
            }
            (Version::Unusable(error), _) => {
                self.record(path, Unusable { reason: error.to_string(), has_last_good: false });
            }
        }
        version.result()
    }

    /// Returns the previous version of a file whose new contents have to wait for an edit.
    fn kept_grant<V: Send + Sync + 'static>(&self, role: Role, path: &Path) -> Option<Arc<V>> {
        let previous = self.previous?;
        let waits = self.keeps_grants && matches!(role, Role::Grant | Role::AllowList);
        let is_retried = previous.read_errors.get(path).is_some_and(|error| is_transient(error));
        if waits && !is_retried { previous.get(path) } else { None }
    }

    /// Returns this configuration's version of a file. Only the first call runs `load`, even if the
    /// file is unusable: thousands of routes may name the same large list.
    fn once<V: Send + Sync + 'static>(&self, path: &Path, load: impl FnOnce() -> Arc<V>) -> Arc<V> {
        if let Some(version) = self.loaded.borrow().get(path) {
            return version;
        }
        let version = load();
        let key = (path.to_owned(), TypeId::of::<V>());
        self.loaded.borrow_mut().versions.insert(key, Arc::<V>::clone(&version));
        version
    }

    /// Runs an operation on a file, with a timeout. After one has failed, the others fail too.
    pub(crate) fn read<R: Send + 'static>(
        &self,
        path: &Path,
        operation: impl FnOnce(&Path) -> io::Result<R> + Send + 'static,
    ) -> io::Result<R> {
        if let Some(error) = self.loaded.borrow().read_errors.get(path) {
            return Err(copy(error));
        }
        file_io::call(path, operation).map_err(|error| self.note_read_error(path, error))
    }

    fn note_read_error(&self, path: &Path, error: io::Error) -> io::Error {
        let returned = copy(&error);
        self.loaded.borrow_mut().read_errors.insert(path.to_owned(), Arc::new(error));
        returned
    }

    /// Returns the version of a file that the previous configuration uses. The types are those with
    /// which it was loaded.
    pub(crate) fn previous<T, E>(&self, path: &Path) -> Option<T>
    where
        T: Clone + Send + Sync + 'static,
        E: Send + Sync + 'static,
    {
        self.previous?.get::<Version<T, E>>(path)?.result().ok()
    }

    /// Reports a file that can't be used.
    pub(crate) fn fail(&self, effect: Effect, reason: &dyn Display) {
        self.report(FileProblem::error(effect, reason));
    }

    /// Like [`Self::fail`], for a problem that may be intended.
    pub(crate) fn warn(&self, effect: Effect, reason: &dyn Display) {
        self.report(FileProblem { is_error: false, ..FileProblem::error(effect, reason) });
    }

    /// Records an unusable file of a restriction. The caller must also report it. A controller's
    /// file does not count, because one tenant must not block an edit.
    pub(crate) fn record(&self, path: &Path, file: Unusable) {
        if self.document.and_then(|document| document.certificate(path)).is_none() {
            self.loaded.borrow_mut().unusable.insert(path.to_owned(), file);
        }
    }

    /// Returns the reason for each unusable file of a restriction that was loaded so far.
    pub(crate) fn unusable(&self) -> Vec<String> {
        self.loaded.borrow().unusable.values().map(|file| file.reason.clone()).collect()
    }

    pub(crate) fn report(&self, problem: FileProblem) {
        if self.reported.borrow_mut().insert(problem.clone()) {
            self.problems.borrow_mut().push(problem);
        }
    }

    /// Returns the problems that were reported since the last call.
    pub(crate) fn take_problems(&self) -> Vec<FileProblem> {
        self.reported.take();
        self.problems.take()
    }

    pub(crate) fn finish(self) -> LoadedFiles {
        self.loaded.into_inner()
    }
}

impl LoadedFiles {
    fn get<V: Send + Sync + 'static>(&self, path: &Path) -> Option<Arc<V>> {
        let version = self.versions.get(&(path.to_owned(), TypeId::of::<V>()))?;
        Arc::clone(version).downcast().ok()
    }

    /// Returns the files of restrictions that have no usable version, each with the reason.
    pub(crate) fn lacking(&self) -> impl Iterator<Item = (&Path, &str)> {
        let all = self.unusable.iter().filter(|(_, file)| !file.has_last_good);
        all.map(|(path, file)| (&**path, &*file.reason))
    }

    /// Returns those of the [lacking](Self::lacking) files that did not exist.
    pub(crate) fn missing(&self) -> HashSet<PathBuf> {
        let is_missing = |path: &&Path| {
            self.read_errors.get(*path).is_some_and(|error| error.kind() == ErrorKind::NotFound)
        };
        self.lacking().map(|(path, _)| path).filter(is_missing).map(Path::to_owned).collect()
    }

    /// Whether a file has become readable after an error that ends without a change to the file,
    /// such as a timeout or a lack of file descriptors. Blocks.
    pub(crate) fn has_recovered(&self) -> bool {
        let mut transient = self.read_errors.iter().filter(|(_, error)| is_transient(error));
        transient.any(|(path, _)| file_io::call(path, file_io::probe).is_ok())
    }
}

impl<T: Clone, E> Version<T, E> {
    fn result(&self) -> Result<T, Arc<E>> {
        match self {
            Self::Current(content) | Self::LastGood(content, _) => Ok(content.clone()),
            Self::Unusable(error) => Err(Arc::clone(error)),
        }
    }
}

impl FileProblem {
    pub(crate) fn error(effect: Effect, reason: &dyn Display) -> Self {
        Self { effect, reason: reason.to_string().into(), consequence: None, is_error: true }
    }
}

impl Display for FileProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.consequence {
            Some(consequence) => write!(f, "{}; {consequence}", self.reason),
            None => f.write_str(&self.reason),
        }
    }
}

impl std::error::Error for FileProblem {}

fn copy(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::new(error.kind(), error.to_string()),
    }
}

fn is_transient(error: &io::Error) -> bool {
    match error.kind() {
        ErrorKind::TimedOut => true,
        ErrorKind::NotFound
        | ErrorKind::PermissionDenied
        | ErrorKind::IsADirectory
        | ErrorKind::NotADirectory => false,
        _ => Errno::from_io_error(error).is_some_and(|errno| errno != Errno::LOOP),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_damaged_file_is_parsed_once_however_many_sites_name_it() {
        let calls = Cell::new(0);
        let load = |files: &FileLoader<'_>, result: Result<u8, &'static str>| {
            let parse = |_| {
                calls.set(calls.get() + 1);
                result
            };
            files.load(Role::Restriction, Path::new("list"), |_| Ok(()), parse).ok()
        };
        let first = FileLoader::default();
        assert_eq!(load(&first, Ok(1)), Some(1));
        let first = first.finish();
        for (previous, expected) in [(None, None), (Some(&first), Some(1))] {
            calls.set(0);
            let files = FileLoader::new(previous);
            assert_eq!([(); 3].map(|()| load(&files, Err("damaged"))), [expected; 3]);
            assert_eq!((calls.get(), files.unusable()), (1, vec!["damaged".to_owned()]));
        }
    }

    #[test]
    fn only_a_lasting_error_ends_the_access_that_a_list_gives() {
        let load = |files: &FileLoader<'_>, role, read: Result<u8, Errno>| {
            files.load(role, Path::new("list"), move |_| Ok(read?), |read| read).ok()
        };
        for (role, when_gone) in [
            (Role::Passwords, None),
            (Role::AllowList, None),
            (Role::Grant, Some(1)),
            (Role::Restriction, Some(1)),
        ] {
            let first = FileLoader::default();
            load(&first, role, Ok(1));
            let first = first.finish();
            for (errno, expected) in [
                (Errno::NOENT, when_gone),
                (Errno::ACCESS, when_gone),
                (Errno::MFILE, Some(1)),
                (Errno::TIMEDOUT, Some(1)),
            ] {
                for files in [FileLoader::new(Some(&first)), FileLoader::keeping_grants(&first)] {
                    assert_eq!(load(&files, role, Err(errno)), expected, "{errno}");
                }
            }
        }
    }
}
