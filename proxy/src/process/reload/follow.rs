//! Reloads on SIGHUP and when files change.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::signal::unix::Signal;
use tokio::time::sleep;

use super::Reloader;
use super::files::Files;
use crate::config::Config;
use crate::http::policy::page_files;
use crate::process::notify::notify;

/// Reloads the configuration when `hangup` (SIGHUP) comes, and when its file or one that it names
/// has changed. Never ends.
///
/// Files are read on another thread, so that signals are still heard.
pub(crate) async fn follow(
    reloader: Reloader,
    mut watched: Watched,
    mut hangup: Signal,
) -> Infallible {
    let mut waiting: Option<Waiting> = None;
    loop {
        let why = tokio::select! {
            Some(()) = hangup.recv() => "SIGHUP",
            () = sleep(watched.named.interval) => {
                let looked = tokio::task::spawn_blocking(move || (watched.look(), watched)).await;
                let Ok((changed, back)) = looked else { return std::future::pending().await };
                watched = back;
                let is_due = waiting.as_ref().is_some_and(Waiting::is_due);
                match (changed, is_due) {
                    (true, _) => "a file has changed",
                    (false, true) => AGAIN,
                    (false, false) => continue,
                }
            }
        };
        if why != AGAIN {
            waiting = None;
            announce_reload();
        }
        let reloading = reloader.clone();
        let reload = move || {
            let outcome = reload(&reloading, &mut watched, why);
            (outcome, watched)
        };
        let Ok((outcome, back)) = tokio::task::spawn_blocking(reload).await else {
            tracing::error!("a reload panicked, see above: there will be no further one");
            notify("READY=1\nSTATUS=can't reload any more");
            return std::future::pending().await;
        };
        watched = back;
        let before = waiting.take();
        waiting = outcome.is_temporary.then(|| before.map_or_else(Waiting::new, Waiting::longer));
        if why != AGAIN || !outcome.is_temporary {
            notify(&format!("READY=1\nSTATUS={}", outcome.status.replace('\n', " ")));
        }
    }
}

/// The reason in the log for trying a configuration again.
const AGAIN: &str = "what was in the way may be gone";

/// The first pause after a failure that may pass by itself, and the longest one.
const SOON: Duration = Duration::from_secs(2);
const LATE: Duration = Duration::from_secs(60);

/// A configuration that can't be served yet because of the system's state: another program may
/// still have the port.
struct Waiting {
    since: Instant,
    pause: Duration,
}

impl Waiting {
    fn new() -> Self {
        Self { since: Instant::now(), pause: SOON }
    }

    fn longer(self) -> Self {
        Self { since: Instant::now(), pause: (self.pause * 2).min(LATE) }
    }

    fn is_due(&self) -> bool {
        self.since.elapsed() >= self.pause
    }
}

/// The result of a reload.
struct Outcome {
    /// For the service manager.
    status: String,
    /// Whether it may succeed later without a change of a file.
    is_temporary: bool,
}

/// The configuration file and the files that it names, in the state in which they were read.
pub(crate) struct Watched {
    path: PathBuf,
    configuration: Files,
    /// The files that the last good configuration names.
    named: Files,
}

impl Watched {
    /// Watches this configuration file. To be called before it is read, so that no change is
    /// missed.
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { configuration: Files::new(vec![path.clone()]), path, named: Files::new(Vec::new()) }
    }

    /// Watches the files that `config` names as well. To be called before they are read.
    pub(crate) fn named_by(self, config: &Config) -> Self {
        Self { named: named(config), ..self }
    }

    fn look(&mut self) -> bool {
        // Not `||`: both have to update their state.
        self.configuration.look() | self.named.look()
    }
}

/// Reads and loads the configuration. The state of all files is taken before they are read, so no
/// change is missed.
fn reload(reloader: &Reloader, watched: &mut Watched, why: &str) -> Outcome {
    watched.configuration.read_again();
    let (mut is_temporary, mut others) = (false, BTreeSet::new());
    let outcome = match Config::load(&watched.path) {
        Ok(config) => {
            watched.named = named(&config);
            let reloaded =
                if why == AGAIN { reloader.try_again(&config) } else { reloader.reload(&config) };
            reloaded.map_err(|error| {
                is_temporary = !error.is_configuration();
                others = &paths(&reloader.configuration()) - &paths(&config);
                error.to_string()
            })
        }
        Err(error) => {
            watched.named.read_again();
            reloader.is_unusable();
            Err(error.to_string())
        }
    };
    let status = match outcome {
        Ok(restart) if restart.is_empty() => {
            tracing::info!(why, "reloaded");
            match reloader.generation().health().stale {
                0 => "reloaded".to_owned(),
                1 => "reloaded, except for a certificate: the previous one is served; see the log"
                    .to_owned(),
                many => format!(
                    "reloaded, except for {many} certificates: the previous ones are served; see \
                     the log"
                ),
            }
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
            if why != AGAIN {
                // Renewed certificates must not wait until somebody has corrected the
                // configuration.
                watched.named.add(others);
                if let Err(error) = reloader.renew() {
                    tracing::error!(%error, "the files that the previous configuration names can't \
                        be read again");
                }
            }
            if is_temporary && why != AGAIN {
                tracing::error!(
                    why, %error,
                    "not reloaded yet: keeping the previous configuration and retrying the new \
                     one"
                );
            } else if !is_temporary {
                tracing::error!(why, %error, "not reloaded: keeping the previous configuration");
            }
            format!("the last reload failed: {error}")
        }
    };
    Outcome { status, is_temporary }
}

fn named(config: &Config) -> Files {
    Files::new(paths(config).into_iter().collect())
}

fn paths(config: &Config) -> BTreeSet<PathBuf> {
    // Many sites may have the same directory.
    let pages: BTreeSet<&Path> =
        config.sites.iter().filter_map(|site| site.error_pages.as_deref()).collect();
    let pages = pages.into_iter().flat_map(page_files);
    config.files().chain(pages).collect()
}

/// See `sd_notify(3)`: with the time, the service manager knows which of its requests this answers.
fn announce_reload() {
    let now = clock_gettime(ClockId::Monotonic);
    let microseconds = now.tv_sec * 1_000_000 + now.tv_nsec / 1_000;
    notify(&format!("RELOADING=1\nMONOTONIC_USEC={microseconds}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_changes_while_the_process_starts_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let [file, cert] = ["proxy.toml", "cert.pem"].map(|name| directory.path().join(name));
        let text = format!("[[site]]\nhost = \"a.example\"\ncert = {cert:?}\nto = \"http://b\"\n");
        for changed in [&file, &cert] {
            std::fs::write(&file, &text).unwrap();
            std::fs::write(&cert, "one").unwrap();
            let watched = Watched::new(file.clone());
            let config = Config::load(&file).unwrap();
            let mut watched = watched.named_by(&config);
            std::fs::write(changed, format!("{text}\n# another")).unwrap();
            assert!(watched.look() || watched.look(), "{}", changed.display());
        }
    }

    #[test]
    fn error_pages_that_come_change_or_go_are_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let pages = directory.path().join("pages");
        std::fs::create_dir(&pages).unwrap();
        std::fs::write(pages.join("502.html"), "one").unwrap();
        let site = "[[site]]\nhost = \"a.example\"\ncert = \"/c\"\nto = \"http://b\"\n";
        let config = Config::parse(&format!("{site}error-pages = {pages:?}")).unwrap();
        let changes = |change: &dyn Fn()| {
            let mut named = named(&config);
            change();
            named.look() || named.look()
        };
        assert!(!changes(&|| {}));
        assert!(changes(&|| std::fs::write(pages.join("502.html"), "another").unwrap()), "changed");
        assert!(changes(&|| std::fs::write(pages.join("503.html"), "new").unwrap()), "came");
        assert!(changes(&|| std::fs::remove_file(pages.join("503.html")).unwrap()), "went");
    }
}
