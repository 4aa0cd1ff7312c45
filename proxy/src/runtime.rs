//! Runtimes that survive a shortage of threads.
//!
//! `spawn_blocking` and name lookups panic if tokio can't start a thread and has none. If it has
//! one, their work waits for it. So each long-lived runtime keeps one blocking thread.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

/// How long an idle blocking thread stays.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(10);

/// The I/O events that one poll returns. An upstream connection whose event is left for the next
/// poll would seem idle, although its server has closed it or sent unrequested bytes.
const MAX_EVENTS: usize = 64 * 1024;

/// The number of tasks that such a runtime always has.
pub(crate) const OWN_TASKS: usize = 1;

/// Creates a single-threaded runtime, whose blocking threads have this name.
pub(crate) fn new(thread_name: &str) -> io::Result<Runtime> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .max_io_events_per_tick(MAX_EVENTS)
        .thread_name(thread_name)
        .thread_keep_alive(THREAD_KEEP_ALIVE)
        .build()?;
    if catch_unwind(AssertUnwindSafe(|| drop(runtime.spawn_blocking(|| ())))).is_err() {
        // The caller may be async, where dropping a runtime panics.
        runtime.shutdown_background();
        return Err(io::Error::other("can't start a thread; raise TasksMax or RLIMIT_NPROC"));
    }
    runtime.spawn(async {
        loop {
            tokio::time::sleep(THREAD_KEEP_ALIVE * 6 / 10).await;
            let _retried = catch_unwind(|| drop(tokio::task::spawn_blocking(|| ())));
        }
    });
    Ok(runtime)
}
