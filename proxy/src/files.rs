//! Serves static files.
//!
//! A request's path is checked in [`relative_path`], and opened by [`root`], which keeps links from
//! leaving the root. Each lookup is first tried with the kernel's caches alone, and repeated on the
//! blocking pool if it needs the disk.

mod body;
mod cache;
mod empty;
mod exposed;
mod internal;
mod lookup;
mod media_type;
mod response;
mod root;
mod validators;
mod zstd;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::header::{ALLOW, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, Response, StatusCode};
use percent_encoding::percent_decode_str;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tracing::warn;

pub(crate) use body::{FileBody, FileStream};
pub(crate) use cache::FileCache;
pub(crate) use empty::{RequiredRoots, is_empty};
use exposed::Blocklist;
pub(crate) use exposed::{ExposedFiles, private_files};
use lookup::{Directory, LookupError, Representation};
use root::IoMode;

use crate::config::{Coding, Config, Destination, Fallback, SiteSettings, Template};
use crate::file_io;
use crate::file_loader::{Effect, FileLoader};
use crate::http::policy::HttpPolicy;
use crate::http::{captures, compression, headers, path, respond};
use crate::throttle::Throttle;
use crate::unix_time;
use crate::upstream::{ServerGroup, ServerGroups};

/// The codings of precompressed files, in order of preference.
const CODINGS: [Coding; 3] = [Coding::Brotli, Coding::Zstd, Coding::Gzip];

/// How many lookups of one destination may wait for the disk at a time. A root that hangs must not
/// use up the blocking pool, which other sites need.
const MAX_BLOCKING_LOOKUPS: usize = 64;

/// The types of file systems on which opening a file waits for a server, even if its path is
/// cached: NFS, FUSE, SMB (two versions), Ceph and 9P. See `statfs(2)`.
const REMOTE_FILE_SYSTEMS: [u32; 6] =
    [0x6969, 0x6573_5546, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0102_1997];

/// A `files:` destination.
pub(crate) struct FileServer {
    directory: Arc<Directory>,
    state: Arc<RootState>,
    precompressed: bool,
    dotfiles: bool,
    /// Empty if only the requested path is tried.
    try_files: Vec<Template>,
    /// Relative to the root.
    fallback_page: Option<Box<str>>,
    fallback_upstream: Option<Arc<ServerGroup>>,
}

/// The state that the servers of one destination share, whatever their settings are.
struct RootState {
    /// Whether workers must leave all lookups to the blocking pool.
    may_hang: bool,
    blocking_lookups: Arc<Semaphore>,
    error_log: Throttle,
}

/// The result of a search for a file.
pub(crate) enum Outcome<'a> {
    Local(Located),
    /// The request must be forwarded to this upstream.
    Forward(&'a Arc<ServerGroup>),
}

/// The answer of a [`FileServer`] itself.
pub(crate) enum Located {
    File(FoundFile),
    /// The request names a directory without its final slash, and is redirected to this target.
    Directory(String),
    Error(StatusCode),
}

pub(crate) struct FoundFile {
    file: Rc<Representation>,
    /// Replaces the type of `file`.
    content_type: Option<HeaderValue>,
}

/// An existing file that would answer a request.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) root: &'a Path,
    /// The decoded path below the root, without a leading slash.
    pub(crate) path: &'a [u8],
    /// Whether it is an index, tried or fallback file, which the request did not name.
    pub(crate) is_page: bool,
    pub(crate) is_tried: bool,
}

impl FoundFile {
    pub(crate) fn path(&self) -> &Path {
        &self.file.path
    }

    /// Gives a page the type that it has at its own URL, which `own` serves.
    pub(crate) fn take_type_from(&mut self, own: &FileServer) {
        let path = match self.file.coding {
            Some(_) => self.path().with_extension(""),
            None => self.path().to_owned(),
        };
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        self.content_type = Some(media_type::for_path(name, &own.directory.media_types));
    }
}

/// The table that names a root.
#[derive(Clone, Copy)]
pub(crate) enum RootOwner {
    Site,
    /// A route's root may be created later, like that of uploads or of certbot's challenges.
    Route,
}

impl FileServer {
    pub(crate) fn new(
        (root, owner): (&Path, RootOwner),
        settings: &SiteSettings,
        upstreams: &ServerGroups,
        files: &FileLoader<'_>,
        exposed: &ExposedFiles,
    ) -> Self {
        let fallback = settings.fallback.as_ref();
        let has_upstream = fallback.and_then(Fallback::upstream).is_some();
        let may_hang = files.read(root, is_remote).unwrap_or_else(|error| {
            // With a fallback upstream, a root that does not exist is an empty one.
            if error.kind() != io::ErrorKind::NotFound || !has_upstream {
                let reason = root_warning(root, &error);
                match owner {
                    RootOwner::Site => {
                        let note =
                            format!("the site serves no file until {} is repaired", root.display());
                        files.fail(Effect::NothingToServe, &format_args!("{reason}; {note}"));
                    }
                    RootOwner::Route => files.warn(Effect::NothingToServe, &reason),
                }
            }
            error.kind() == io::ErrorKind::TimedOut
        });
        let state = RootState {
            may_hang,
            blocking_lookups: Arc::new(Semaphore::new(MAX_BLOCKING_LOOKUPS)),
            error_log: Throttle::with_burst(5, Duration::from_secs(10)),
        };
        let fallback = fallback.and_then(Fallback::upstream).map(|to| upstreams.get(to));
        Self::from_parts((root, exposed.blocklist(root)), Arc::new(state), settings, fallback)
    }

    /// Returns a server for the same root. `fallback` is the upstream that the settings name.
    pub(crate) fn with_settings(
        &self,
        settings: &SiteSettings,
        fallback: Option<Arc<ServerGroup>>,
    ) -> Self {
        let root = (self.root(), self.directory.blocklist.clone());
        Self::from_parts(root, Arc::clone(&self.state), settings, fallback)
    }

    fn from_parts(
        (root, blocklist): (&Path, Option<Arc<Blocklist>>),
        state: Arc<RootState>,
        settings: &SiteSettings,
        fallback_upstream: Option<Arc<ServerGroup>>,
    ) -> Self {
        Self {
            directory: Arc::new(Directory {
                root: root.into(),
                index: settings.index.clone(),
                media_types: settings.media_types.clone(),
                blocklist,
            }),
            state,
            precompressed: settings.precompressed,
            dotfiles: settings.dotfiles,
            try_files: settings.try_files.clone(),
            fallback_page: match &settings.fallback {
                Some(Fallback::Page(page)) => Some(page.0.trim_start_matches('/').into()),
                _ => None,
            },
            fallback_upstream,
        }
    }

    pub(crate) fn root(&self) -> &Path {
        &self.directory.root
    }

    /// Returns the link through which the path of a request leaves the root, if it does. Blocks.
    pub(crate) fn escaping_link(&self, target: &str) -> Option<PathBuf> {
        let root = self.root().canonicalize().ok()?;
        let relative = relative_path(target, self.dotfiles)?;
        let mut path = self.root().to_owned();
        for name in Path::new(OsStr::from_bytes(&relative)) {
            path.push(name);
            if !path.canonicalize().ok()?.starts_with(&root) {
                return Some(path);
            }
        }
        None
    }

    /// Finds the answer to a request, whose route may have `rewritten` its target. `is_replaced`
    /// says that the new target is not just the old one with another prefix.
    ///
    /// A file counts as missing unless `may_send` accepts it. The file that is returned is the last
    /// one that was accepted.
    pub(crate) async fn locate(
        &self,
        cache: &FileCache,
        request: &Parts,
        rewritten: Option<&PathAndQuery>,
        is_replaced: bool,
        mut may_send: impl FnMut(Candidate<'_>) -> bool,
    ) -> Outcome<'_> {
        let is_read = request.method == Method::GET || request.method == Method::HEAD;
        if let Some(upstream) = &self.fallback_upstream
            && (!is_read || headers::wants_websocket(&request.headers))
        {
            return Outcome::Forward(upstream);
        }
        if !is_read {
            return Outcome::Local(Located::Error(StatusCode::METHOD_NOT_ALLOWED));
        }
        let codings =
            compression::rank(if self.precompressed { &CODINGS } else { &[] }, &request.headers);
        let target = rewritten.map_or(request.uri.path(), PathAndQuery::path);
        let own = relative_path(target, self.dotfiles);
        let mut accept = |file: Rc<Representation>, path: &[u8], is_page: bool, is_tried| {
            let is_page = is_page || file.index_path.is_some();
            let path = file.index_path.as_deref().unwrap_or(path);
            if may_send(Candidate { root: self.root(), path, is_page, is_tried }) {
                return Ok(file);
            }
            self.log_withheld(path);
            Err(LookupError::NotFound)
        };
        let mut is_tried = false;
        let mut found = Err(LookupError::NotFound);
        if !self.try_files.is_empty() && target.starts_with('/') {
            for template in &self.try_files {
                let expanded = captures::target(template, request.uri.path(), target);
                let Some(path) = expanded.and_then(|(path, _)| relative_path(&path, self.dotfiles))
                else {
                    continue;
                };
                let is_directory = template.as_str().ends_with('/');
                is_tried = !names_same(&path, own.as_deref());
                found = match self.find(cache, &path, &codings).await {
                    Ok(file) if file.index_path.is_some() != is_directory => continue,
                    found => found.and_then(|file| accept(file, &path, is_tried, is_tried)),
                };
                if !matches!(found, Err(LookupError::NotFound)) {
                    break;
                }
            }
        } else if let Some(path) = &own {
            found = self.find(cache, path, &codings).await;
            found = found.and_then(|file| accept(file, path, false, false));
        }
        match (&found, &self.fallback_upstream, &self.fallback_page) {
            (Ok(file), ..) if file.index_path.is_some() && !is_tried => {
                if !(is_replaced && target.ends_with('/'))
                    && let Some(location) = with_final_slash(request)
                {
                    return Outcome::Local(Located::Directory(location));
                }
            }
            (Err(LookupError::NotFound | LookupError::NoRoot(_)), Some(upstream), _) => {
                return Outcome::Forward(upstream);
            }
            (Err(LookupError::NotFound), _, Some(page)) => {
                found = self.find(cache, page.as_bytes(), &codings).await;
                found = found.and_then(|file| accept(file, page.as_bytes(), true, false));
            }
            _ => {}
        }
        Outcome::Local(match found {
            Ok(file) => Located::File(FoundFile { file, content_type: None }),
            Err(error) => Located::Error(error.status()),
        })
    }

    /// Returns the response for the result of [`Self::locate`].
    pub(crate) fn respond(
        &self,
        located: &Located,
        policy: &HttpPolicy,
        request: &Parts,
    ) -> Response<FileBody> {
        match located {
            Located::File(FoundFile { file, content_type }) => {
                let content_type = content_type.as_ref().unwrap_or(&file.content_type);
                response::for_file(file, content_type, request, policy, self.precompressed)
            }
            Located::Directory(location) => {
                respond::redirect(StatusCode::PERMANENT_REDIRECT, location.as_bytes())
                    .map(FileBody::Complete)
            }
            Located::Error(status) => {
                let mut response = response::error(*status, policy);
                if *status == StatusCode::METHOD_NOT_ALLOWED {
                    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
                }
                response
            }
        }
    }

    /// Returns the file for a path below the root, in the first of `codings` that exists.
    async fn find(
        &self,
        cache: &FileCache,
        path: &[u8],
        codings: &[Coding],
    ) -> Result<Rc<Representation>, LookupError> {
        let now = unix_time::now();
        if self.state.may_hang {
            let found = self.find_blocking(path, codings, now).await;
            return found.inspect_err(|error| self.log_error(path, error)).map(Rc::new);
        }
        let key = cache::Key::new(&self.directory, path, codings);
        if let Some(file) = cache.get(&key, now) {
            return Ok(file);
        }
        let found = match self.directory.find(path, codings, IoMode::Cached, now) {
            Err(LookupError::WouldBlock) => self.find_blocking(path, codings, now).await,
            found => found,
        };
        let file = Rc::new(found.inspect_err(|error| self.log_error(path, error))?);
        cache.insert(key, &file, now);
        Ok(file)
    }

    async fn find_blocking(
        &self,
        path: &[u8],
        codings: &[Coding],
        now: u64,
    ) -> Result<Representation, LookupError> {
        file_io::refuse_hanging(&self.directory.root).map_err(LookupError::Io)?;
        let permit = Arc::clone(&self.state.blocking_lookups).acquire_owned().await;
        let directory = Arc::clone(&self.directory);
        let path = path.to_vec();
        let codings = codings.to_vec();
        let find = move || {
            let _permit = permit;
            directory.find(&path, &codings, IoMode::Blocking, now)
        };
        spawn_blocking(find).await.unwrap_or_else(|error| Err(LookupError::Io(error.into())))
    }

    /// Reports a file that is not sent, unless an upstream answers in its place.
    fn log_withheld(&self, path: &[u8]) {
        if self.fallback_upstream.is_none()
            && let Some(suppressed) = self.state.error_log.admit()
        {
            let root = &self.directory.root;
            let path = String::from_utf8_lossy(path);
            warn!(
                ?root,
                ?path,
                suppressed,
                "a file is not sent, because it belongs to an internal route, or another route \
                would answer for its own URL; `hsm-proxy explain URL` shows that route"
            );
        }
    }

    fn log_error(&self, path: &[u8], error: &LookupError) {
        let (LookupError::NoRoot(cause) | LookupError::Io(cause)) = error else { return };
        let Some(suppressed) = self.state.error_log.admit() else { return };
        let root = &self.directory.root;
        if matches!(error, LookupError::NoRoot(_)) {
            warn!(suppressed, "{}", root_warning(root, cause));
        } else {
            let path = String::from_utf8_lossy(path);
            warn!(?root, ?path, %cause, suppressed, "can't read a static file");
        }
    }
}

/// Returns the roots of all `files:` destinations.
pub(crate) fn roots(config: &Config) -> BTreeSet<&Path> {
    let roots = config.destinations().filter_map(|to| match to {
        Destination::Files(root) => Some(root.as_path()),
        _ => None,
    });
    roots.collect()
}

/// Returns a warning for each root that this process can't read. That is no error, because a
/// deployment may create the root later. Also warns about private files below a root.
pub(crate) fn root_warnings(config: &Config, exposed: &ExposedFiles) -> Vec<String> {
    let check = |root: &Path| Some(root_warning(root, &file_io::call(root, is_remote).err()?));
    roots(config).into_iter().filter_map(check).chain(exposed.warnings.iter().cloned()).collect()
}

/// Whether a root is on one of the [`REMOTE_FILE_SYSTEMS`]. Fails if it can't be entered.
fn is_remote(root: &Path) -> io::Result<bool> {
    // Resolving `.` needs the permission to search the directory.
    let file_system = rustix::fs::statfs(root.join("."))?;
    Ok(REMOTE_FILE_SYSTEMS.contains(&(file_system.f_type as u32)))
}

fn root_warning(root: &Path, error: &io::Error) -> String {
    let is_hidden = ["/home", "/root", "/tmp", "/var/tmp"].iter().any(|top| root.starts_with(top));
    let advice = if root.as_os_str().as_encoded_bytes().contains(&b'$') {
        "variables are not expanded in a root"
    } else if is_hidden {
        "the systemd unit hides home and temporary directories, so prefer one below /srv"
    } else {
        "it must be a directory that the proxy's user may enter"
    };
    format!("can't serve files from {}: {error}; {advice}", root.display())
}

/// Returns the decoded path of a request relative to the root, or `None` if it can't name a file.
fn relative_path(target: &str, dotfiles: bool) -> Option<Vec<u8>> {
    let normalized = path::normalize(target);
    let mut relative = Vec::with_capacity(normalized.len());
    for segment in normalized.strip_prefix('/')?.split('/') {
        let start = relative.len();
        relative.extend(percent_decode_str(segment));
        let name = &relative[start..];
        // The route was selected with these characters as part of a name, not as separators.
        let has_separator = name.iter().any(|byte| matches!(byte, b'/' | b'\\' | 0));
        if has_separator || (!dotfiles && is_hidden(name)) || name == b".." {
            return None;
        }
        relative.push(b'/');
    }
    relative.pop();
    Some(relative)
}

/// Whether a tried path is the requested one, apart from a final slash.
fn names_same(tried: &[u8], requested: Option<&[u8]>) -> bool {
    requested
        .and_then(|path| tried.strip_prefix(path))
        .is_some_and(|rest| matches!(rest, [] | [b'/']))
}

/// Whether a name is served only with `dotfiles = true`.
fn is_hidden(name: &[u8]) -> bool {
    name.starts_with(b".") && name != b".well-known"
}

/// Returns the request's target with the final slash that the relative links of an index page
/// need. `None` if it has one.
fn with_final_slash(request: &Parts) -> Option<String> {
    let path = path::normalize(request.uri.path());
    (!path.ends_with('/')).then(|| match request.uri.query() {
        Some(query) => format!("{path}/?{query}"),
        None => format!("{path}/"),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn paths_are_decoded_once_and_never_gain_a_separator() {
        for (target, expected) in [
            ("/", Some("")),
            ("/a%20b//c/", Some("a b/c/")),
            ("/../a/%2e%2E/.%2e/b", Some("b")),
            ("/%252e%252e/a%252Fb", Some("%2e%2e/a%2Fb")),
            ("/.well-known/a", Some(".well-known/a")),
            ("/.well-known/.a", None),
            ("/a/%2Egit/config", None),
            ("/a%2fb", None),
            ("/a\\b", None),
            ("/a%5Cb", None),
            ("/a%00", None),
            ("*", None),
        ] {
            assert_eq!(relative_path(target, false), expected.map(Vec::from), "{target}");
        }
        assert_eq!(relative_path("/.env", true), Some(b".env".to_vec()));
        assert_eq!(relative_path("/..%2fa", true), None);
    }

    #[test]
    fn roots_that_are_not_directories_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("file"), "").unwrap();
        for (name, expected) in
            [("", None), ("missing", Some("No such file")), ("file", Some("Not a directory"))]
        {
            let root = directory.path().join(name);
            let text =
                format!("[[site]]\nhost = 'a'\ncert = '/c'\nto = 'files:{}'", root.display());
            let warnings = root_warnings(&Config::parse(&text).unwrap(), &ExposedFiles::default());
            assert_eq!(warnings.len(), usize::from(expected.is_some()), "{warnings:?}");
            assert!(expected.is_none_or(|cause| warnings[0].contains(cause)), "{warnings:?}");
        }
    }
}
