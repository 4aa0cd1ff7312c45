//! Writes to the Application event log.

use core::ptr::{null, null_mut};
use std::io;

use windows_sys::Win32::System::EventLog::{
    DeregisterEventSource, EVENTLOG_ERROR_TYPE, EVENTLOG_INFORMATION_TYPE, EVENTLOG_WARNING_TYPE,
    RegisterEventSourceW, ReportEventW,
};

use crate::wide::wide;

/// The level of an event.
#[derive(Debug, Clone, Copy)]
pub enum Severity {
    /// Error.
    Error,
    /// Warning.
    Warning,
    /// Information.
    Information,
}

/// Writes an event with id 1 and one string.
///
/// # Errors
///
/// Fails if `ReportEventW` does, for example when the log is full.
pub fn report_event(source: &str, severity: Severity, text: &str) -> io::Result<()> {
    let kind = match severity {
        Severity::Error => EVENTLOG_ERROR_TYPE,
        Severity::Warning => EVENTLOG_WARNING_TYPE,
        Severity::Information => EVENTLOG_INFORMATION_TYPE,
    };
    // Event Viewer expands placeholders such as %1, and the text may contain key names that callers
    // choose.
    let text = wide(&text.replace('%', "% "));
    // SAFETY: the name is zero-terminated, and null selects the local machine.
    let log = unsafe { RegisterEventSourceW(null(), wide(source).as_ptr()) };
    if log.is_null() {
        return Err(io::Error::last_os_error());
    }
    let texts = [text.as_ptr()];
    // SAFETY: the log is open, and `texts` has one zero-terminated string.
    let status = unsafe { ReportEventW(log, kind, 0, 1, null_mut(), 1, 0, texts.as_ptr(), null()) };
    let outcome = if status == 0 { Err(io::Error::last_os_error()) } else { Ok(()) };
    // SAFETY: the log is open, and is not used again.
    unsafe { DeregisterEventSource(log) };
    outcome
}
