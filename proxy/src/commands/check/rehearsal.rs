//! Asks the running proxy which edits it would hold back, because only it has the previous version.

use std::path::Path;

use super::{Entry, Outcome};
use crate::commands::DEFAULT_CONFIG;
use crate::commands::service::read_configuration;
use crate::config::Config;
use crate::file_loader::LoadedFiles;
use crate::finding::{Kind, Severity};
use crate::generation::Rehearsal;
use crate::process::reload::rehearse_reload;
use crate::{acme, spool};

/// Fails the check for each such edit. `files` are those of `config` as a start would load them.
pub(super) fn add_held_edits(
    config: &Config,
    draft: Option<&str>,
    files: &LoadedFiles,
    outcome: &mut Outcome,
) {
    let kinds = [Kind::UnusableFile.into(), Kind::RenewalFailing.into()];
    // The proxy has to load all files again, so it is not asked without a reason.
    if files.all_unusable().next().is_none()
        && config.empty_includes.is_empty()
        && !outcome.entries().any(|it| kinds.contains(&it.kind))
        && spool::directory_warning(config).is_none()
        && acme::storage_problem(&config.acme).is_none()
    {
        return;
    }
    // A pipe can be read only once.
    let Some(file) = config.file.as_ref().filter(|it| draft.is_some() || it.is_file()) else {
        return;
    };
    let Some(Rehearsal { kept, held }) = rehearse(file, draft) else { return };
    for entry in outcome.sections.iter_mut().flat_map(|it| &mut it.entries) {
        let site = entry.site.as_ref().unwrap_or(&entry.subject);
        if entry.kind == Kind::UnusableFile.into() && kept.contains(site) {
            entry.message =
                format!("served as before for now, but after a restart: {}", entry.message);
        }
    }
    let entries = held.into_iter().map(|(subject, message)| {
        let message = message.replace(keycore_files::is_unprintable, " ");
        Entry { severity: Severity::Warning, ..Entry::error(Kind::StaleFile, &subject, message) }
    });
    outcome.fail("a reload would hold back", entries);
}

fn rehearse(file: &Path, draft: Option<&str>) -> Option<Rehearsal> {
    let text = match draft {
        Some(text) => text.to_owned().into(),
        None => read_configuration(file)?,
    };
    // The file may be a draft for one of the others. A proxy with other listeners does not answer.
    let running = [file, &file.with_file_name("hsm-proxy.toml"), Path::new(DEFAULT_CONFIG)];
    running.into_iter().find_map(|path| rehearse_reload(path, &text))
}
