//! A panic hook that keeps secrets and request data out of the log.

use std::panic::PanicHookInfo;

#[expect(clippy::disallowed_methods, reason = "the one place that sets the hook")]
pub(super) fn set_hook() {
    std::panic::set_hook(Box::new(log_panic));
}

/// Logs a panic. Its message is included only if it is a string literal.
fn log_panic(info: &PanicHookInfo<'_>) {
    let message =
        info.payload().downcast_ref::<&'static str>().copied().unwrap_or("(message withheld)");
    let current = std::thread::current();
    let thread = current.name().unwrap_or("unnamed");
    let at = info.location().map(ToString::to_string).unwrap_or_default();
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!(thread, at, "panic: {message}");
        // The process may be about to exit.
        super::flush();
    } else {
        // A filter such as `hsm_proxy=debug` excludes this crate, but must not hide a panic.
        super::print_error(format_args!("panic: {message} thread={thread:?} at={at:?}"));
    }
}
