//! Installs the saved configuration of another machine from a tar archive.

use std::fs;
use std::path::{Path, PathBuf};

use super::engines::settings::Settings;
use super::engines::{link, network};
use super::key_machine::client_directory;
use crate::account::Account;
use crate::error::CliError;
use crate::file;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::{ENGINE_CONFIGURATION, PROXY_STATE_DIRECTORY, SAVED_KEY_ANSWERS};
use crate::setup::host::program::{RETRY_ADVICE, command, run};
use crate::setup::host::scratch::{Scratch, remove};
use crate::setup::host::trust::{Kind, Owners};

/// The archive is extracted below this private directory.
const STAGING: &str = "/var/lib/hsm-setup-saved";

/// A private directory beside the destination, in which a copy is completed.
const PARTIAL: &str = ".hsm-setup-partial";

const ARCHIVE_ADVICE: &str = "see \"What to save\" in docs/backup.md";

/// An archive whose paths are relative to `/`.
pub(crate) struct Archive {
    path: PathBuf,
    members: Vec<PathBuf>,
}

impl Archive {
    /// Checks that the archive has the `required` files.
    pub(crate) fn open(path: &Path, required: &[&str]) -> Result<Self, CliError> {
        let unreadable = |source| CliError::Read { path: path.to_owned(), source };
        let resolved = Owners::operators().check(path, Kind::File)?;
        let resolved = resolved.ok_or_else(|| unreadable(rustix::io::Errno::NOENT.into()))?;
        let listing = run(command("tar").arg("-tf").arg(&resolved), ARCHIVE_ADVICE)?;
        let members = listing.lines().map(|line| Path::new("/").join(line)).collect();
        let archive = Self { path: resolved, members };
        if let Some(missing) = required.iter().find(|file| !archive.contains(file)) {
            let problem = format!("it does not contain {missing}");
            let advice = Some(match archive.contains(SAVED_KEY_ANSWERS) {
                true => "to restore a key machine, add --engines-only".to_owned(),
                false => ARCHIVE_ADVICE.to_owned(),
            });
            return Err(CliError::Content { path: path.to_owned(), problem, advice });
        }
        Ok(archive)
    }

    fn contains(&self, path: &str) -> bool {
        self.members.iter().any(|member| member.starts_with(path))
    }

    /// Installs the files that this machine lacks, and creates the users of the other services. A
    /// key machine has no `proxy`.
    pub(crate) fn install(
        &self,
        engine: &Account,
        proxy: Option<&Account>,
        context: &Context,
    ) -> Result<(), CliError> {
        // tar gives the files of an unknown user its old uid, which may be another user's here.
        let ensure_user = |name| {
            let is_saved = self.contains(&format!("/etc/{name}"));
            is_saved.then(|| Account::ensure(name, Some(engine), context)).transpose()
        };
        let device_link = ensure_user(link::PROGRAM)?;
        let store_link = ensure_user("hsm-store-link")?;
        ensure_user("hsm-kms")?;

        let staging = Scratch::create(STAGING.into())?;
        // One level down, because the archive may set the mode of its top directory.
        let root = staging.0.join("root");
        fs::create_dir(&root).map_err(files::unwritable(&root))?;
        run(command("tar").arg("-xpf").arg(&self.path).arg("-C").arg(&root), ARCHIVE_ADVICE)?;
        let real_root = root.canonicalize().map_err(files::unwritable(&root))?;
        let staged = |path: &Path| root.join(path.strip_prefix("/").unwrap_or(path));

        let configuration = staged(ENGINE_CONFIGURATION.as_ref());
        if !configuration.canonicalize().is_ok_and(|real| real.starts_with(&real_root)) {
            let problem = format!("its {ENGINE_CONFIGURATION} is a link to a file that it lacks");
            let advice = Some("create it with tar --dereference".to_owned());
            return Err(CliError::Content { path: self.path.clone(), problem, advice });
        }
        let saved = files::read_text(&configuration)?;
        let settings: Settings = files::parse_toml(&configuration, &saved)?;
        let mut text = with_local_uids(
            &saved,
            &settings,
            proxy,
            device_link.as_ref(),
            store_link.as_ref(),
            context,
        );
        // The archive of a single machine lacks these.
        if proxy.is_none() && settings.listen_tcp.is_empty() {
            text.insert_str(0, &network::missing_lines(&settings));
        }
        file::write(&configuration, text.as_bytes(), files::PUBLIC, true)?;
        // Never change anything through a link in the archive, which may lead out of it.
        let is_staged =
            |path: &Path| path.canonicalize().is_ok_and(|it| it.starts_with(&real_root));
        let state = Path::new(PROXY_STATE_DIRECTORY);
        let mut unwanted = settings.replaced_by_restore();
        if proxy.is_none() {
            unwanted.push(state.to_owned());
        }
        for path in unwanted.iter().map(|path| staged(path)) {
            if files::exists(&path) && path.parent().is_some_and(is_staged) {
                remove(&path)?;
            }
        }
        if let Some(directory) = settings.allow_clients.as_deref().map(staged)
            && is_staged(&directory)
            && self.contains(SAVED_KEY_ANSWERS)
        {
            client_directory::suspend(&directory)?;
        }

        if let Some(proxy) = proxy.filter(|_| files::exists(&staged(state))) {
            let owner = format!("{}:", proxy.name);
            run(command("chown").args(["-hR", &owner]).arg(staged(state)), RETRY_ADVICE)?;
        }
        for directory in [state, Path::new(link::STATE_DIRECTORY)] {
            // An empty directory would hide the saved one. Others are not removed.
            if files::exists(&staged(directory)) {
                let _ = fs::remove_dir(directory);
            }
        }
        merge(&root, Path::new("/"), context)
    }
}

/// Copies the entries of `from` that `to` lacks, and warns about files that differ. A missing
/// directory appears at once with all its content, so an interrupted run can be repeated.
fn merge(from: &Path, to: &Path, context: &Context) -> Result<(), CliError> {
    let unreadable = |source| CliError::Read { path: from.to_owned(), source };
    let mut entries: Vec<_> = fs::read_dir(from).and_then(Iterator::collect).map_err(unreadable)?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let source = entry.path();
        let target = to.join(entry.file_name());
        if !files::exists(&target) {
            copy(&source, &target)?;
            context.created(target.display());
        } else if !entry.file_type().map_err(unreadable)?.is_dir() {
            if !is_same(&source, &target) {
                let target = target.display();
                context.warn(format_args!("{target} differs from the saved file, and was kept"));
            }
        } else if Owners::operators().check(&target.join(PARTIAL), Kind::Directory).is_ok() {
            merge(&source, &target, context)?;
        } else {
            // Its owner could redirect what root writes there.
            context.kept(format_args!("{} (no saved files were added)", target.display()));
        }
    }
    Ok(())
}

fn is_same(saved: &Path, existing: &Path) -> bool {
    if let Ok(link) = fs::read_link(saved) {
        return fs::read_link(existing).is_ok_and(|other| other == link);
    }
    let read = |path| keycore_files::read_secret(path, keycore_files::MAX_CONFIG_FILE).ok();
    read(saved).is_some_and(|content| read(existing) == Some(content))
}

/// Copies a file or tree with its owners and modes, without following links.
fn copy(source: &Path, target: &Path) -> Result<(), CliError> {
    let partial = Scratch::create(target.with_file_name(PARTIAL))?;
    let copy = partial.0.join("copy");
    run(command("cp").arg("-RPp").arg(source).arg(&copy), RETRY_ADVICE)?;
    let synced = fs::File::open(&partial.0).and_then(|file| Ok(rustix::fs::syncfs(file)?));
    synced.map_err(files::unwritable(target))?;
    files::rename(&copy, target)
}

/// Returns the engines' configuration with this machine's uids. The saved ones may belong to other
/// programs here.
fn with_local_uids(
    saved: &str,
    settings: &Settings,
    proxy: Option<&Account>,
    device_link: Option<&Account>,
    store_link: Option<&Account>,
    context: &Context,
) -> String {
    let mut text = saved.to_owned();
    let mut edits = Vec::new();
    if let Some(allowed) = &settings.allow_uids {
        if allowed.get_ref().len() > 1 {
            context.warn(format_args!(
                "the saved `allow-uids` was {:?}, and setup allows only the proxy: add this \
                 machine's uids of the other programs to {ENGINE_CONFIGURATION}",
                allowed.get_ref()
            ));
        }
        edits.push(match proxy {
            Some(proxy) => (allowed.span(), format!("[{}]", proxy.uid), proxy.name),
            None => (allowed.span(), "[]".to_owned(), "no local proxy"),
        });
    }
    let devices = settings.device.iter().map(|device| (device_link, &device.link_uid));
    let cluster = settings.cluster.iter().map(|cluster| (store_link, &cluster.link_uid));
    for (link, uid) in devices.chain(cluster) {
        if let (Some(link), Some(uid)) = (link, uid) {
            edits.push((uid.span(), link.uid.to_string(), link.name));
        }
    }
    // From the end, so that the remaining positions stay valid.
    edits.sort_by_key(|(span, ..)| core::cmp::Reverse(span.start));
    for (mut span, mut value, user) in edits {
        // A comment after the value may name the old uid.
        let rest = text[span.end..].lines().next().unwrap_or_default();
        if rest.trim_start().starts_with('#') {
            span.end += rest.len();
            value += &format!(" # {user}");
        }
        text.replace_range(span, &value);
    }
    text
}
