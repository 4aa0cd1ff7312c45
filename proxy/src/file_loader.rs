//! Loads the files that a configuration names, so that each affects only what uses it.
//!
//! Without a usable file, the caller substitutes something that fails closed. Only a site or
//! upstream that a reload keeps as it was gets the file's last good version instead, because that
//! version was written for those settings. Either way, the problem is reported for the *owner*: the
//! site or upstream that is being built.

use std::any::{Any, TypeId};
use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::fmt::{self, Display};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sha2::{Digest, Sha256};

use crate::config::{Config, Document};
use crate::file_io;

const LAST_GOOD_NOTE: &str = "its last good version is used until the proxy restarts";

/// The owners that are kept as they were, each with the files that it has had to do without.
pub(crate) type KeptOwners = HashMap<Box<str>, Vec<PathBuf>>;

/// The SHA-256 hash of each file that an owner uses.
pub(crate) type Contents = Vec<(PathBuf, [u8; 32])>;

/// Loads the files of one configuration, each only once.
#[derive(Default)]
pub(crate) struct FileLoader<'a> {
    previous: Option<&'a LoadedFiles>,
    document: Option<&'a Document>,
    owner: RefCell<Option<Box<str>>>,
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
    /// The files that each owner has to do without.
    unusable: HashMap<Box<str>, Vec<Unusable>>,
    /// The files on which each owner's requests depend.
    contents: HashMap<Box<str>, Contents>,
    kept: KeptOwners,
    /// The `deny-file`s that are unusable while they are blank.
    expected_lists: HashSet<PathBuf>,
}

/// A file or directory that its owner has to do without.
#[derive(Debug, Clone)]
pub(crate) struct Unusable {
    pub(crate) path: PathBuf,
    /// The path and the cause.
    pub(crate) reason: String,
    pub(crate) flaw: Flaw,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// It can't be loaded, so the requests that depend on it are refused.
    Unloadable,
    /// It is used as it is, but no request succeeds: a list without entries, or a root without
    /// files.
    ServesNobody,
    /// It can't be loaded, but every request is served without it.
    Dispensable,
}

/// The purpose of a file, which decides who gets its last good version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Requests depend on it. Only for kept owners.
    Required,
    /// Like error pages. Only for kept owners.
    Optional,
    /// It belongs to a certificate or to the system, and not to the settings. For all owners.
    Independent,
}

/// The last good version of a file.
#[derive(Clone)]
struct Version {
    content: Arc<dyn Any + Send + Sync>,
    digest: Option<[u8; 32]>,
    /// Why the file on disk is not used, if it is another version.
    rejected: Option<Arc<str>>,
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

    /// Makes these `deny-file`s unusable while they are blank.
    pub(crate) fn expecting(mut self, lists: HashSet<PathBuf>) -> Self {
        self.loaded.get_mut().expected_lists = lists;
        self
    }

    pub(crate) fn expects_list(&self, path: &Path) -> bool {
        self.loaded.borrow().expected_lists.contains(path)
    }

    /// Lets the `kept` owners use last good versions. What `first_pass` has read is not read again,
    /// so that a file can't become unusable after the decision.
    pub(crate) fn keeping(self, kept: KeptOwners, first_pass: &LoadedFiles) -> Self {
        let errors = first_pass.read_errors.iter();
        let loaded = LoadedFiles {
            versions: first_pass.versions.clone(),
            read_errors: errors.map(|(path, error)| (path.clone(), copy(error))).collect(),
            unusable: HashMap::new(),
            contents: HashMap::new(),
            kept,
            expected_lists: first_pass.expected_lists.clone(),
        };
        Self { loaded: RefCell::new(loaded), ..self }
    }

    /// Returns a loader that gives each owner the same versions as in `files`.
    pub(crate) fn repeating(files: &'a LoadedFiles) -> Self {
        Self::new(Some(files)).keeping(files.kept.clone(), files)
    }

    /// Sets the owner of the files that are loaded next.
    pub(crate) fn set_owner(&self, owner: Option<&str>) {
        self.owner.replace(owner.map(Box::from));
    }

    /// Whether the owner is kept, and has had a version of this file.
    pub(crate) fn may_reuse(&self, path: &Path) -> bool {
        let Some(owner) = &*self.owner.borrow() else { return false };
        match self.loaded.borrow().kept.get(owner) {
            Some(lacked) => !lacked.iter().any(|it| it == path),
            None => false,
        }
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
        if let Some(content) = self.loaded.borrow().content(path) {
            return Ok(content);
        }
        parse(Ok(pem.into())).inspect(|content| self.keep(path, content.clone(), None, None))
    }

    /// Reads and parses a file on which requests depend.
    ///
    /// # Errors
    ///
    /// That of `parse`, unless a last good version stands in. The caller must [report](Self::fail)
    /// it.
    pub(crate) fn load<T: Clone + Send + Sync + 'static, E: Display>(
        &self,
        path: &Path,
        read: impl FnOnce(&Path) -> io::Result<Vec<u8>> + Send + 'static,
        parse: impl FnOnce(io::Result<Vec<u8>>) -> Result<T, E>,
    ) -> Result<T, E> {
        self.load_hashed(Role::Required, path, read, |it| Some(Sha256::digest(it).into()), parse)
    }

    /// Like [`Self::load`], for a file with another role.
    pub(crate) fn load_as<R: Send + 'static, T: Clone + Send + Sync + 'static, E: Display>(
        &self,
        role: Role,
        path: &Path,
        read: impl FnOnce(&Path) -> io::Result<R> + Send + 'static,
        parse: impl FnOnce(io::Result<R>) -> Result<T, E>,
    ) -> Result<T, E> {
        self.load_hashed(role, path, read, |_| None, parse)
    }

    /// Loads a file, and adds it to the owner's [`Contents`] if `hash` returns a value.
    fn load_hashed<R: Send + 'static, T: Clone + Send + Sync + 'static, E: Display>(
        &self,
        role: Role,
        path: &Path,
        read: impl FnOnce(&Path) -> io::Result<R> + Send + 'static,
        hash: impl FnOnce(&R) -> Option<[u8; 32]>,
        parse: impl FnOnce(io::Result<R>) -> Result<T, E>,
    ) -> Result<T, E> {
        let may_reuse = role == Role::Independent || self.may_reuse(path);
        let known = self.loaded.borrow().get::<T>(path);
        let load = || {
            let bytes = self.read(path, read);
            let digest = bytes.as_ref().ok().and_then(hash);
            parse(bytes).map(|content| (content, digest))
        };
        let (content, digest, rejected) = match known {
            Some((content, version)) if version.rejected.is_none() || may_reuse => {
                (content, version.digest, version.rejected)
            }
            _ => match (load(), self.previous.and_then(|it| it.get::<T>(path))) {
                (Ok((content, digest)), _) => (content, digest, None),
                (Err(error), Some((content, version))) if may_reuse => {
                    (content, version.digest, Some(error.to_string().into()))
                }
                (Err(error), _) => {
                    match role {
                        Role::Required => self.record(path, &error, Flaw::Unloadable),
                        Role::Optional => self.record(path, &error, Flaw::Dispensable),
                        Role::Independent => {}
                    }
                    return Err(error);
                }
            },
        };
        match &rejected {
            Some(reason) if role == Role::Required => {
                let note = format!("{reason}; clients are served as before: {LAST_GOOD_NOTE}");
                self.fail(Effect::Substituted, &note);
            }
            Some(reason) => self.warn(Effect::Substituted, &format!("{reason}; {LAST_GOOD_NOTE}")),
            None => {}
        }
        if let Some(digest) = digest
            && let Some(owner) = self.owner.borrow().clone()
        {
            let mut loaded = self.loaded.borrow_mut();
            let all = loaded.contents.entry(owner).or_default();
            if !all.iter().any(|it| it.0 == path) {
                all.push((path.to_owned(), digest));
            }
        }
        self.keep(path, content.clone(), digest, rejected);
        Ok(content)
    }

    fn keep<T: Send + Sync + 'static>(
        &self,
        path: &Path,
        content: T,
        digest: Option<[u8; 32]>,
        rejected: Option<Arc<str>>,
    ) {
        let version = Version { content: Arc::new(content), digest, rejected };
        self.loaded.borrow_mut().versions.insert((path.to_owned(), TypeId::of::<T>()), version);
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
        file_io::call(path, operation).map_err(|error| {
            let returned = copy(&error);
            self.loaded.borrow_mut().read_errors.insert(path.to_owned(), error);
            returned
        })
    }

    /// Returns the version of a file that the previous configuration uses.
    pub(crate) fn previous<T: Clone + 'static>(&self, path: &Path) -> Option<T> {
        self.previous?.content(path)
    }

    /// Reports a file that can't be used.
    pub(crate) fn fail(&self, effect: Effect, reason: &dyn Display) {
        self.report(FileProblem::error(effect, reason));
    }

    /// Like [`Self::fail`], for a problem that may be intended.
    pub(crate) fn warn(&self, effect: Effect, reason: &dyn Display) {
        self.report(FileProblem { is_error: false, ..FileProblem::error(effect, reason) });
    }

    /// Reports a list with which no request succeeds, although that may be intended.
    pub(crate) fn serves_nobody(&self, path: &Path, reason: &dyn Display) {
        self.record(path, reason, Flaw::ServesNobody);
        self.warn(Effect::SomeRefused, reason);
    }

    /// Records that the owner has to do without a file. The caller must also report it.
    pub(crate) fn record(&self, path: &Path, reason: &dyn Display, flaw: Flaw) {
        let Some(owner) = self.owner.borrow().clone() else { return };
        let mut loaded = self.loaded.borrow_mut();
        let all = loaded.unusable.entry(owner).or_default();
        if !all.iter().any(|it| it.path == path && it.flaw == flaw) {
            all.push(Unusable { path: path.to_owned(), reason: reason.to_string(), flaw });
        }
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
    fn get<T: Clone + 'static>(&self, path: &Path) -> Option<(T, Version)> {
        let version = self.versions.get(&(path.to_owned(), TypeId::of::<T>()))?;
        Some((version.content.downcast_ref::<T>()?.clone(), version.clone()))
    }

    /// Returns the version of a file that is in use.
    pub(crate) fn content<T: Clone + 'static>(&self, path: &Path) -> Option<T> {
        Some(self.get(path)?.0)
    }

    pub(crate) fn contents(&self, owner: &str) -> Contents {
        self.contents.get(owner).cloned().unwrap_or_default()
    }

    /// Returns the files that a site or upstream has to do without.
    pub(crate) fn unusable(&self, owner: &str) -> &[Unusable] {
        self.unusable.get(owner).map_or(&[], Vec::as_slice)
    }

    /// Returns each such file with its owner.
    pub(crate) fn all_unusable(&self) -> impl Iterator<Item = (&str, &Unusable)> {
        self.unusable.iter().flat_map(|(owner, all)| all.iter().map(move |it| (&**owner, it)))
    }

    /// Whether a file has become readable after an error that ends without a change to the file,
    /// such as a timeout or a lack of file descriptors. Blocks.
    pub(crate) fn has_recovered(&self) -> bool {
        let mut transient = self.read_errors.iter().filter(|(_, error)| is_transient(error));
        transient.any(|(path, _)| file_io::call(path, file_io::probe).is_ok())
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
        _ => error.raw_os_error().is_some(),
    }
}
