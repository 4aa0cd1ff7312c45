//! Loads the files that a configuration names, so that each affects only what uses it.
//!
//! A file that can't be read or parsed keeps its last good version. If there is none, the caller
//! substitutes something that fails closed. Either way, the problem is reported for the site or
//! upstream that is being built.

use std::any::{Any, TypeId};
use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::config::{Config, Document};
use crate::file_io;

pub(crate) const LAST_GOOD_NOTE: &str = "its last good version is used until the proxy restarts";

/// Loads the files of one configuration, each only once.
#[derive(Default)]
pub(crate) struct FileLoader<'a> {
    previous: Option<&'a LoadedFiles>,
    document: Option<&'a Document>,
    loaded: RefCell<LoadedFiles>,
    problems: RefCell<Vec<FileProblem>>,
    /// The same problems, to skip duplicates.
    reported: RefCell<HashSet<FileProblem>>,
}

/// The files of one configuration.
#[derive(Default)]
pub(crate) struct LoadedFiles {
    /// By path and type, because one file may have several uses.
    versions: HashMap<(PathBuf, TypeId), Version>,
    read_errors: HashMap<PathBuf, io::Error>,
    /// The files that have no version that works, each with the reason.
    unusable: HashMap<PathBuf, String>,
}

/// The last good version of a file.
#[derive(Clone)]
struct Version {
    content: Arc<dyn Any + Send + Sync>,
    /// Why the file on disk is not used, if it is another version.
    rejected: Option<Arc<str>>,
}

/// A file or directory that can't be used.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FileProblem {
    pub(crate) effect: Effect,
    /// The path and the cause.
    pub(crate) reason: Arc<str>,
    /// Whether it fails `hsm-proxy check`.
    pub(crate) is_error: bool,
}

/// The effect of an unusable file on clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Effect {
    /// The last good version, or a default, is used instead.
    Substituted,
    /// The clients or requests that need the file are refused.
    SomeRefused,
    /// All handshakes of the site fail.
    AllRefused,
}

impl<'a> FileLoader<'a> {
    pub(crate) fn new(previous: Option<&'a LoadedFiles>) -> Self {
        Self { previous, ..Self::default() }
    }

    /// Adds the files of the controller's document, if `config` has one.
    pub(crate) fn with_document(self, config: &'a Config) -> Self {
        Self { document: config.document().map(Arc::as_ref), ..self }
    }

    /// Like [`Self::load`], for a file of CAs. One of a controller is never half written, so it has
    /// no last good version: the controller can withdraw all trust.
    pub(crate) fn load_anchors<T: Clone + Send + Sync + 'static, E: Display>(
        &self,
        path: &Path,
        parse: impl FnOnce(io::Result<Vec<u8>>) -> Result<T, E>,
    ) -> Result<T, E> {
        let Some(pem) = self.document.and_then(|document| document.certificate(path)) else {
            let read = |path: &Path| keycore_files::read(path, keycore_files::MAX_CERTIFICATE_FILE);
            return self.load(path, read, parse);
        };
        if let Some((content, _)) = self.loaded.borrow().get(path) {
            return Ok(content);
        }
        parse(Ok(pem.into())).inspect(|content| self.keep(path, content.clone(), None))
    }

    /// Reads and parses a file. If that fails, reports it and returns the last good version.
    ///
    /// # Errors
    ///
    /// That of `parse`, if there is no good version. The caller must [report](Self::fail) it.
    pub(crate) fn load<R: Send + 'static, T: Clone + Send + Sync + 'static, E: Display>(
        &self,
        path: &Path,
        read: impl FnOnce(&Path) -> io::Result<R> + Send + 'static,
        parse: impl FnOnce(io::Result<R>) -> Result<T, E>,
    ) -> Result<T, E> {
        let known = self.loaded.borrow().get::<T>(path);
        let (content, rejected) = match known {
            Some(known) => known,
            None => match parse(self.read(path, read)) {
                Ok(content) => (content, None),
                Err(error) => match self.previous(path) {
                    Some(content) => {
                        let note = format!("{error}; {LAST_GOOD_NOTE}");
                        (content, Some(note.into()))
                    }
                    None => {
                        self.loaded
                            .borrow_mut()
                            .unusable
                            .insert(path.to_owned(), error.to_string());
                        return Err(error);
                    }
                },
            },
        };
        if let Some(reason) = &rejected {
            self.fail(Effect::Substituted, reason);
        }
        self.keep(path, content.clone(), rejected);
        Ok(content)
    }

    fn keep<T: Send + Sync + 'static>(&self, path: &Path, content: T, rejected: Option<Arc<str>>) {
        let version = Version { content: Arc::new(content), rejected };
        self.loaded.borrow_mut().versions.insert((path.to_owned(), TypeId::of::<T>()), version);
    }

    /// Runs an operation on a file, with a timeout. After one has failed, the others fail too.
    pub(crate) fn read<R: Send + 'static>(
        &self,
        path: &Path,
        operation: impl FnOnce(&Path) -> io::Result<R> + Send + 'static,
    ) -> io::Result<R> {
        let copy = |error: &io::Error| io::Error::new(error.kind(), error.to_string());
        if let Some(error) = self.loaded.borrow().read_errors.get(path) {
            return Err(copy(error));
        }
        file_io::call(path, operation).map_err(|error| {
            let returned = copy(&error);
            self.loaded.borrow_mut().read_errors.insert(path.to_owned(), error);
            returned
        })
    }

    /// Returns the version of a file that the previous configuration uses.
    pub(crate) fn previous<T: Clone + 'static>(&self, path: &Path) -> Option<T> {
        Some(self.previous?.get(path)?.0)
    }

    /// Reports a file that can't be used.
    pub(crate) fn fail(&self, effect: Effect, reason: &dyn Display) {
        self.report(FileProblem { effect, reason: reason.to_string().into(), is_error: true });
    }

    /// Like [`Self::fail`], for a problem that may be intended.
    pub(crate) fn warn(&self, effect: Effect, reason: &dyn Display) {
        self.report(FileProblem { effect, reason: reason.to_string().into(), is_error: false });
    }

    /// Reports a file or directory with which no request succeeds, although that may be intended.
    pub(crate) fn serves_nobody(&self, path: &Path, reason: &dyn Display) {
        self.loaded.borrow_mut().unusable.insert(path.to_owned(), reason.to_string());
        self.warn(Effect::SomeRefused, reason);
    }

    fn report(&self, problem: FileProblem) {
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
    fn get<T: Clone + 'static>(&self, path: &Path) -> Option<(T, Option<Arc<str>>)> {
        let version = self.versions.get(&(path.to_owned(), TypeId::of::<T>()))?;
        Some((version.content.downcast_ref::<T>()?.clone(), version.rejected.clone()))
    }

    /// Returns the reason if a file has no version that works.
    pub(crate) fn unusable(&self, path: &Path) -> Option<&str> {
        self.unusable.get(path).map(String::as_str)
    }

    /// Returns the reason if a file's last good version is used in its place. Examines all files.
    pub(crate) fn rejected(&self, path: &Path) -> Option<&str> {
        let mut versions = self.versions.iter().filter(|((other, _), _)| other == path);
        versions.find_map(|(_, version)| version.rejected.as_deref())
    }

    /// Whether a file has become readable after an error that ends without a change to the file,
    /// such as a timeout or a lack of file descriptors. Blocks.
    pub(crate) fn has_recovered(&self) -> bool {
        let mut transient = self.read_errors.iter().filter(|(_, error)| is_transient(error));
        transient.any(|(path, _)| file_io::call(path, file_io::probe).is_ok())
    }
}

fn is_transient(error: &io::Error) -> bool {
    match error.kind() {
        ErrorKind::TimedOut => true,
        ErrorKind::NotFound
        | ErrorKind::PermissionDenied
        | ErrorKind::IsADirectory
        | ErrorKind::NotADirectory => false,
        _ => error.raw_os_error().is_some(),
    }
}
