//! Checks `[control]`: the stored documents, their directory, and the connection to the controller.

use std::path::Path;

use rustix::fs::{Access, access};

use super::Section;
use crate::config::Config;
use crate::file_io;
use crate::finding::Kind;
use crate::process::control::{Client, ControlError, Store};

/// Returns the report for `[control]`. The proxy serves despite the problems that are warnings.
pub(super) fn report(config: &Config) -> Option<Section> {
    let settings = config.control.as_ref()?;
    let mut report = Section::new("[control]");
    if let Some(error) = conflict(config) {
        report.fail(Kind::ConfigBehind, error);
    }
    let store = Store::new(settings, String::new());
    let is_writable = |path: &Path| {
        // The proxy creates missing directories.
        let existing = path.ancestors().skip(1).find(|directory| directory.exists());
        Ok(access(existing.unwrap_or(Path::new(".")), Access::WRITE_OK | Access::EXEC_OK)?)
    };
    if let Err(error) = store.read_any().and_then(|_| file_io::call(store.path(), is_writable)) {
        let file = store.path().display();
        report.warn(
            Kind::ConfigBehind,
            format!("can't use {file}, so a start needs the controller: {error}"),
        );
    }
    let mut client = Client::new(settings, &config.hsm);
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            match runtime.block_on(client.probe()) {
                Ok(()) => {}
                Err(error @ ControlError::Connection { .. }) => {
                    report.warn(
                        Kind::ConfigBehind,
                        format!("the controller can't be reached: {error}"),
                    );
                }
                Err(error) => report.fail(Kind::ConfigBehind, error),
            }
            // A DNS lookup may still be blocked.
            runtime.shutdown_background();
        }
        Err(error) => {
            report.warn(Kind::ConfigBehind, format!("the controller was not contacted: {error}"));
        }
    }
    Some(report)
}

/// Returns the error if the file can't be combined with the stored configuration.
pub(super) fn conflict(config: &Config) -> Option<String> {
    let error = Store::combine(config)?.err()?;
    Some(format!("the file conflicts with the controller's last configuration: {error}"))
}
