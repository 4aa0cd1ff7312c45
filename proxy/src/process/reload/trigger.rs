//! Reloads on request and when files change.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use keycore_sync::Backoff;
use rustix::time::{ClockId, clock_gettime};
use time::OffsetDateTime;
use tokio::signal::unix::Signal;
use tokio::time::sleep;

use super::files::WatchedFiles;
use super::query::{self, Answer};
use super::request::Requests;
use super::sources::Sources;
use super::{Attempt, Reloader};
use crate::certs::health::Problem;
use crate::certs::renewed;
use crate::config::Config;
use crate::file_loader::Effect;
use crate::generation::StartError;
use crate::http::policy::page_files;
use crate::process::notify::notify;
use crate::{acme, files};

/// Reloads on `hangup` (SIGHUP), for `hsm-proxy reload`, and when the configuration file or a file
/// that it refers to changes. Never returns.
///
/// File I/O runs on a blocking thread, so that signals are still handled.
pub(crate) fn watch_config(
    reloader: Reloader,
    watched: WatchedConfig,
    hangup: Option<Signal>,
) -> impl Future<Output = Infallible> {
    // Bound at once, so that a request can follow the notification of readiness.
    let requests = Requests::bind(&watched.name);
    let queries = query::serve(reloader.clone(), &watched.name, watched.answer);
    async move { tokio::join!(follow_triggers(reloader, watched, hangup, requests), queries).0 }
}

async fn follow_triggers(
    reloader: Reloader,
    mut watched: WatchedConfig,
    mut hangup: Option<Signal>,
    mut requests: Requests,
) -> Infallible {
    let mut retry: Option<RetryTimer> = None;
    loop {
        let mut request = None;
        let trigger = tokio::select! {
            Some(()) = async { hangup.as_mut()?.recv().await } => Trigger::Signal,
            received = requests.next() => {
                request = Some(received);
                Trigger::Command
            }
            () = sleep(watched.referenced.interval.max(watched.configuration.interval)) => {
                watched.for_document.replace(reloader.document_files());
                watched.referenced.mark_missing(&reloader.generation().files.missing());
                let polled = tokio::task::spawn_blocking(move || (watched.poll(), watched)).await;
                let Ok((changed, returned)) = polled else { std::future::pending::<!>().await };
                watched = returned;
                let is_due = retry.as_ref().is_some_and(RetryTimer::is_due);
                match (changed, is_due) {
                    (true, _) => Trigger::FileChange,
                    (false, true) => Trigger::Retry,
                    (false, false) => continue,
                }
            }
        };
        if trigger != Trigger::Retry {
            retry = None;
            announce_reload();
        }
        let reloading = reloader.clone();
        let reload = move || {
            let outcome = reload(&reloading, &mut watched, trigger);
            (outcome, watched)
        };
        let Ok((outcome, returned)) = tokio::task::spawn_blocking(reload).await else {
            tracing::error!("a reload panicked, see above: reloading is disabled");
            notify("READY=1\nSTATUS=can't reload any more");
            drop((request, requests));
            std::future::pending::<!>().await;
        };
        watched = returned;
        retry = outcome.is_temporary.then(|| RetryTimer::after(retry));
        if trigger != Trigger::Retry || !outcome.is_temporary {
            notify(&format!("READY=1\nSTATUS={}", outcome.status.replace('\n', " ")));
        }
        if let Some(request) = request {
            request.answer(outcome.failure.as_deref(), &outcome.warnings).await;
        }
    }
}

/// The cause of a reload.
#[derive(Clone, Copy, PartialEq)]
enum Trigger {
    Signal,
    Command,
    FileChange,
    Retry,
}

impl Trigger {
    fn description(self) -> &'static str {
        match self {
            Self::Signal => "SIGHUP",
            Self::Command => "hsm-proxy reload",
            Self::FileChange => "a file has changed",
            Self::Retry => "retrying after a transient failure",
        }
    }
}

/// The delays between retries after a transient failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));

/// The retry timer for a reload that failed transiently, for example because a port was in use.
pub(crate) struct RetryTimer {
    backoff: Backoff,
    due: Instant,
}

impl RetryTimer {
    /// Starts the timer after a failure. `previous` is that of the failure before it, if any.
    pub(crate) fn after(previous: Option<Self>) -> Self {
        let mut backoff = previous.map_or(BACKOFF, |previous| previous.backoff);
        let due = Instant::now() + backoff.next_delay();
        Self { backoff, due }
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.due.saturating_duration_since(Instant::now())
    }

    fn is_due(&self) -> bool {
        self.remaining().is_zero()
    }
}

/// The most warnings that `hsm-proxy reload` prints.
const MAX_WARNINGS: usize = 100;

const RETRY_NOTE: &str =
    "; the previous configuration is served, and the edit applies by itself after the repair";

/// The result of a reload.
struct Outcome {
    /// The status text for the service manager.
    status: String,
    /// The settings that were not applied, and the sites that can't be served.
    failure: Option<String>,
    /// The warnings of what was loaded, for `hsm-proxy reload`.
    warnings: Vec<String>,
    /// Whether the reload failed but may succeed later without any file changing.
    is_temporary: bool,
}

/// A replacement for [`Config::load`].
type Loader = Box<dyn FnMut() -> Result<Config, Box<dyn Error>> + Send + Sync>;

/// The configuration file and the files that it refers to.
pub(crate) struct WatchedConfig {
    /// The path by which `hsm-proxy reload` finds this proxy.
    name: PathBuf,
    loader: Option<Loader>,
    answer: Option<Answer>,
    sources: Sources,
    /// The main file and the included ones.
    configuration: WatchedFiles,
    /// The files that the last valid configuration refers to.
    referenced: WatchedFiles,
    /// The further files that the controller's sites use.
    for_document: WatchedFiles,
}

impl WatchedConfig {
    /// Starts watching a configuration file. Call this before reading it, so that no change is
    /// missed.
    pub(crate) fn new(path: PathBuf) -> Self {
        let mut sources = Sources::new(path.clone());
        let configuration = WatchedFiles::new(sources.list());
        let none = || WatchedFiles::new(Vec::new());
        Self {
            name: path,
            loader: None,
            answer: None,
            sources,
            configuration,
            referenced: none(),
            for_document: none(),
        }
    }

    /// Reloads with `loader`, and receives requests under `name`. This is for `hsm-proxy dev`.
    pub(crate) fn with_loader(
        self,
        name: PathBuf,
        loader: impl FnMut() -> Result<Config, Box<dyn Error>> + Send + Sync + 'static,
    ) -> Self {
        Self { name, loader: Some(Box::new(loader)), ..self }
    }

    /// Answers the queries of `hsm-proxy explain` and `certificates` with this function.
    pub(crate) fn with_answer(self, answer: Answer) -> Self {
        Self { answer: Some(answer), ..self }
    }

    /// Whether SIGHUP reloads and SIGUSR2 upgrades. `hsm-proxy dev` must exit with its terminal,
    /// and can't hand over its engines.
    pub(crate) fn uses_signals(&self) -> bool {
        self.loader.is_none()
    }

    /// Also watches the files that `config` refers to. Call this before reading them.
    pub(crate) fn with_referenced_files(self, config: &Config) -> Self {
        Self { referenced: referenced(config), ..self }
    }

    /// Follows the files that were added to the configuration, or removed from it.
    fn list_sources(&mut self) {
        self.configuration.replace(self.sources.list());
    }

    /// Returns an included file of the running configuration that is empty in `config`.
    fn emptied_file(&self, config: &Config, reloader: &Reloader) -> Option<PathBuf> {
        let with_text: BTreeSet<_> = config.included_files.iter().collect();
        let included = self.configuration.paths().iter().skip(1);
        let empty: BTreeSet<_> = included.filter(|file| !with_text.contains(file)).collect();
        if empty.is_empty() {
            return None;
        }
        reloader.configuration().included_files.into_iter().find(|file| empty.contains(file))
    }

    fn poll(&mut self) -> bool {
        self.list_sources();
        // Not `||`: all have to update their state.
        (self.configuration.poll() | self.referenced.poll() | self.for_document.poll())
            || self.referenced.is_overdue()
            || self.for_document.is_overdue()
    }
}

/// Reloads the configuration file. File states are recorded before reading, so that no change is
/// missed.
fn reload(reloader: &Reloader, watched: &mut WatchedConfig, trigger: Trigger) -> Outcome {
    let why = trigger.description();
    let is_requested = matches!(trigger, Trigger::Signal | Trigger::Command);
    // A retry that fails must not hide a change to a file of the running configuration.
    if trigger != Trigger::Retry {
        watched.for_document.mark_loaded();
    }
    if trigger == Trigger::Command {
        let generation = reloader.generation();
        let mut seen = BTreeSet::new();
        let directories = generation.directories().filter(|(_, it)| seen.insert(it.path()));
        directories.for_each(|(_, directory)| directory.accept_removals());
    }
    if is_requested {
        watched.list_sources();
        watched.configuration.mark_loaded();
    }
    let mut invalid = None;
    let loaded = match &mut watched.loader {
        Some(load) => load().map_err(|error| error.to_string()),
        None => Config::load(&watched.sources.main).map_err(|error| {
            invalid = error.file().cloned();
            error.to_string()
        }),
    };
    let force = if watched.uses_signals() { "send SIGHUP" } else { "run `hsm-proxy reload`" };
    if !is_requested {
        watched.list_sources();
    }
    let loaded = loaded.and_then(|config| {
        // A shell empties the file before it runs a command whose output is redirected there.
        if config.serves_nothing() && !is_requested && !reloader.configuration().serves_nothing() {
            let path = watched.sources.main.display();
            return Err(format!("{path} has no [[site]]; {force} to remove all sites"));
        }
        if !is_requested && let Some(file) = watched.emptied_file(&config, reloader) {
            return Err(format!("{} is empty; remove it, or {force}", file.display()));
        }
        Ok(config)
    });
    let mut is_temporary = false;
    let outcome = match loaded {
        // Half of a configuration may be valid, and lack a site's access control.
        _ if !is_requested && !watched.configuration.mark_loaded_if_stable() => {
            watched.referenced.mark_loaded();
            reloader.reload_files().map(|()| Vec::new()).map_err(|error| error.to_string())
        }
        Ok(config) => {
            let reloaded = match trigger {
                Trigger::Retry => reloader.follow(config, Attempt::Retry),
                _ => apply(reloader, watched, config),
            };
            reloaded.map_err(|error| {
                is_temporary = !error.is_configuration();
                error.to_string()
            })
        }
        Err(error) => {
            watched.referenced.mark_loaded();
            reloader.reject(invalid);
            Err(error)
        }
    };
    if outcome.is_ok() && !reloader.generation().kept_sources.is_empty() {
        // A repair may change no file, or may have come before the file was watched.
        is_temporary = true;
        if trigger == Trigger::Retry {
            let status = String::new();
            return Outcome { status, failure: None, warnings: Vec::new(), is_temporary };
        }
    }
    let warnings = if outcome.is_ok() { warnings(reloader) } else { Vec::new() };
    let is_applied = outcome.as_ref().is_ok_and(Vec::is_empty);
    let status = match outcome {
        Ok(restart) if restart.is_empty() => {
            tracing::info!(why, "reloaded");
            let generation = reloader.generation();
            let has_unusable = generation.health().stale > 0
                || generation.all_certificates().any(|(_, site)| !site.file_problems.is_empty());
            let exception = "reloaded, except for files that can't be used; see the log";
            if has_unusable { exception } else { "reloaded" }.to_owned()
        }
        Ok(restart) => {
            let keys = restart.join(", ");
            tracing::warn!(
                why,
                keys,
                "reloaded, except for these keys: changing them requires a restart"
            );
            format!("reloaded; the change of {keys} requires a restart")
        }
        Err(error) => {
            if is_temporary && trigger != Trigger::Retry {
                tracing::error!(
                    why, %error,
                    "not reloaded yet: keeping the previous configuration and retrying the new \
                     one"
                );
            } else if !is_temporary {
                tracing::error!(why, %error, "not reloaded: keeping the previous configuration");
            }
            let note = if is_temporary { RETRY_NOTE } else { "" };
            format!("the last reload failed: {error}{note}")
        }
    };
    let failure = if is_applied { site_errors(reloader) } else { Some(status.clone()) };
    Outcome { status, failure, warnings, is_temporary }
}

/// Offers the configuration on disk, and watches its files as well as those that are in use.
fn apply(
    reloader: &Reloader,
    watched: &mut WatchedConfig,
    config: Config,
) -> Result<Vec<&'static str>, StartError> {
    // The files in use are read again if the configuration is rejected.
    let mut all: BTreeSet<_> = paths(&config).into_iter().collect();
    let own = all.clone();
    all.extend(reloader.files_in_use());
    watched.referenced = WatchedFiles::new(all.into_iter().collect());
    let directories = config.sites.iter().filter_map(|site| site.cert.directory());
    let directories: BTreeSet<_> = directories.map(Path::to_owned).collect();
    let restart = reloader.follow(config, Attempt::First)?;
    if reloader.generation().kept_sources.is_empty() {
        watched.referenced.retain(|path| own.contains(path));
    } else {
        watched.referenced.add(directories);
    }
    Ok(restart)
}

/// Returns the warnings of the running configuration, its certificates and its other files.
fn warnings(reloader: &Reloader) -> Vec<String> {
    let generation = reloader.generation();
    let health = generation.health();
    let problems = health.problems.iter().filter(|it| match &it.problem {
        Problem::File(file) => {
            !file.is_error && !generation.warnings.iter().any(|it| **it == *file.reason)
        }
        other => !other.is_error(),
    });
    let problems = problems.map(|it| format!("{}: {}", it.site, it.problem.finding(&it.site)));
    let mut all = generation.warnings.iter().cloned().chain(problems);
    let mut warnings: Vec<_> = all.by_ref().take(MAX_WARNINGS).collect();
    warnings.extend(all.next().map(|_| "`hsm-proxy check` lists more warnings".to_owned()));
    warnings
}

/// Describes the sites that are not served as configured, unless they only wait for an order.
fn site_errors(reloader: &Reloader) -> Option<String> {
    let generation = reloader.generation();
    let config = reloader.configuration();
    let failure = |name: &str| {
        let site = config.sites.iter().find(|site| site.name() == name)?;
        acme::last_failure(&config.acme, site)
    };
    let has_failed = |name: &str| failure(name).is_some();
    let is_blocked = |name: &str| has_failed(name) || acme::storage_problem(&config.acme).is_some();
    let now = OffsetDateTime::now_utc();
    let mut errors = generation.all_certificates().flat_map(|(name, certificates)| {
        let is_ordered = generation.sites.named(name).is_some_and(|it| it.challenges.is_some());
        let problems = certificates.problems(&generation.known_keys, now);
        let errors = problems.filter(move |problem| match problem {
            Problem::Pending(_) | Problem::NameMismatch(..) => !is_ordered || has_failed(name),
            Problem::Stale { kind: "unreadable", .. } => !is_ordered || is_blocked(name),
            Problem::File(file) => match file.effect {
                Effect::SomeRefused | Effect::AllRefused => true,
                Effect::Substituted => file.is_error,
                Effect::NothingToServe => false,
            },
            other => other.is_error(),
        });
        errors.map(move |error| (name, error))
    });
    let (name, error) = errors.next()?;
    let error = failure(name)
        .map_or_else(|| error.finding(name).to_string(), |it| format!("{error}; {it}"));
    let more = if errors.next().is_some() { "; the log has further errors" } else { "" };
    Some(format!("reloaded, but with an error in {name}: {error}{more}"))
}

fn referenced(config: &Config) -> WatchedFiles {
    WatchedFiles::new(paths(config))
}

/// Returns the files to watch because `combined`, which is `local` with the controller's document,
/// uses them.
pub(super) fn document_files(local: &Config, combined: Option<&Config>) -> Vec<PathBuf> {
    let Some(combined) = combined else { return Vec::new() };
    let known: BTreeSet<_> = paths(local).into_iter().collect();
    paths(combined).into_iter().filter(|path| !known.contains(path)).collect()
}

pub(super) fn paths(config: &Config) -> Vec<PathBuf> {
    // Many sites may have the same directory.
    let site_pages = config.sites.iter().filter_map(|site| site.error_pages.as_deref());
    let route_pages = config.route_rules.iter().filter_map(|rule| rule.error_pages.as_deref());
    let pages: BTreeSet<&Path> = site_pages.chain(route_pages).collect();
    let pages = pages.into_iter().flat_map(page_files);
    let mut named: BTreeSet<_> = config.files().chain(pages).collect();
    if config.sites.iter().any(|site| !site.cert.files().is_empty()) {
        named.insert(renewed::directory(config));
    }
    // The files in these directories are read on demand.
    let mut directories = files::roots(config);
    directories.extend(config.sites.iter().filter_map(|site| site.cert.directory()));
    named.into_iter().chain(directories.into_iter().map(|path| path.join("."))).collect()
}

/// Notifies the service manager of a reload. The timestamp lets it match this to its request
/// (`sd_notify(3)`).
fn announce_reload() {
    let now = clock_gettime(ClockId::Monotonic);
    let microseconds = now.tv_sec * 1_000_000 + now.tv_nsec / 1_000;
    notify(&format!("RELOADING=1\nMONOTONIC_USEC={microseconds}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_during_start_up_are_detected() {
        let directory = tempfile::tempdir().unwrap();
        let [file, cert] = ["proxy.toml", "cert.pem"].map(|name| directory.path().join(name));
        let text = format!("[[site]]\nhost = \"a.example\"\ncert = {cert:?}\nto = \"http://b\"\n");
        for changed in [&file, &cert] {
            std::fs::write(&file, &text).unwrap();
            std::fs::write(&cert, "one").unwrap();
            let watched = WatchedConfig::new(file.clone());
            let config = Config::load(&file).unwrap();
            let mut watched = watched.with_referenced_files(&config);
            std::fs::write(changed, format!("{text}\n# another")).unwrap();
            assert!(watched.poll() || watched.poll(), "{}", changed.display());
        }
    }

    #[test]
    fn added_changed_and_removed_error_pages_are_detected() {
        let directory = tempfile::tempdir().unwrap();
        let pages = directory.path().join("pages");
        std::fs::create_dir(&pages).unwrap();
        std::fs::write(pages.join("502.html"), "one").unwrap();
        let site = "[[site]]\nhost = \"a.example\"\ncert = \"/c\"\nto = \"http://b\"\n";
        let config = Config::parse(&format!("{site}error-pages = {pages:?}")).unwrap();
        let changes = |change: &dyn Fn()| {
            let mut referenced = referenced(&config);
            change();
            referenced.poll() || referenced.poll()
        };
        assert!(!changes(&|| {}));
        assert!(changes(&|| std::fs::write(pages.join("502.html"), "another").unwrap()), "changed");
        assert!(changes(&|| std::fs::write(pages.join("503.html"), "new").unwrap()), "added");
        assert!(changes(&|| std::fs::remove_file(pages.join("503.html")).unwrap()), "removed");
    }
}
