//! `hsm cert crl` and `import-crl`.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions, TryLockError};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use data_encoding::HEXLOWER;
use hsm_certs::{Certificate, Days, Issuer, RevocationList, Validity};
use keycore_wire::{Attribute, ClusterInfo, MAX_UPLOADED_MESSAGE};
use serde_json::json;
use time::{Duration, OffsetDateTime};

use super::registry::{Entries, Entry, ListState, Registry, date_time, millis};
use super::revocation::Authority;
use super::signing::sign;
use crate::connection::{Connection, UserClient};
use crate::error::CliError;
use crate::file::{self, OutputFile};
use crate::output::Output;

/// How long a revoked certificate stays in the lists after it has expired (RFC 5280, section 3.3).
const LISTED_AFTER_EXPIRY: Duration = Duration::days(400);

/// The maximum length of a file with lists, in bytes: enough for the longest message in PEM.
const MAX_FILE_LEN: usize = 2 * MAX_UPLOADED_MESSAGE;

#[derive(Args)]
pub(crate) struct Crl {
    #[command(flatten)]
    authority: Authority,
    /// Lifetime of the list. Once it has expired, the proxy refuses all clients of this CA
    #[arg(long, default_value = "30")]
    days: Days,
    #[command(flatten)]
    out: OutputFile,
}

#[derive(Args)]
pub(crate) struct ImportCrl {
    /// A revocation list that the CA has signed, in PEM or DER; it may have expired
    #[arg(long, value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    authority: Authority,
}

impl Crl {
    pub(super) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        self.out.check()?;
        connection.as_user(|engine| self.publish(engine))
    }

    fn publish(&self, engine: &UserClient) -> Result<Output, CliError> {
        let ca = self.authority.certificate(engine)?;
        let replaced = self.replaced(&ca)?;
        let Merged { entries, imported, mut state } = Merged::new(engine, &ca, &replaced)?;
        let gap = self.note_gap(engine, &mut state)?;
        if gap.is_some() {
            state.unrecorded_until = state.unrecorded_until.max(Entry::new(&ca)?.not_after);
        }
        let (pem, list) =
            sign(engine, &self.authority.issuer_key, Some(self.days), &|key, now| {
                let validity = Validity::starting(now, self.days);
                let list = next_list(&entries, &state, now, validity)?;
                let issuer = Issuer::new(ca.chain_pem().as_bytes(), key)?;
                Ok((issuer.sign_list(&list, validity.not_after())?, list))
            })?;
        state.observe(&list);
        let old = serials(&replaced);
        let new = serials(core::slice::from_ref(&list));
        let lock = self.out.file().and_then(lock_directory);
        if serials(&self.replaced(&ca)?).iter().any(|it| !old.contains(it) && !new.contains(it)) {
            return Err(CliError::NotPerformed {
                problem: "another command has just added revocations to the file",
                advice: Some("run this command again"),
            });
        }

        let added = new.difference(&old).count();
        let removed = old.difference(&new).count();
        let data = json!({
            "crl": pem,
            "revoked": new.len(),
            "added": added,
            "removed": removed,
            "imported": imported,
            "may_be_incomplete": gap.is_some(),
        });
        let counts = format!("{} revoked, {added} added, {removed} removed", new.len());
        let output = self.out.write(&format!("the revocation list ({counts})"), &pem, data)?;
        drop(lock);
        let warnings = [
            self.make_readable(&pem).err().map(|error| format!("can't set mode 0644: {error}")),
            state
                .save(engine)
                .err()
                .map(|error| format!("can't record the list's number: {error}")),
            (imported > 0).then(|| {
                format!("the CA's records lacked {imported} of the file's entries, which were kept")
            }),
            gap.map(|cause| {
                format!(
                    "this list may be incomplete, because {cause}. If the CA's last list was \
                     neither imported nor replaced, run hsm cert import-crl. Repeat any later \
                     revocations, and then this command."
                )
            }),
        ];
        let warnings = warnings.into_iter().flatten();
        Ok(warnings.fold(output, |output, text| output.note(format!("hsm: warning: {text}"))))
    }

    /// Reads the lists in the output file. Refuses if replacing it could lose a revocation.
    fn replaced(&self, ca: &Certificate) -> Result<Vec<RevocationList>, CliError> {
        const ADVICE: &str = "replacing it could drop revocations. Use one file for each CA. If \
                              this one is damaged, import a good copy with hsm cert import-crl, \
                              and write to a new file";
        let has_content =
            |path: &&Path| path.metadata().is_ok_and(|it| it.is_file() && it.len() > 0);
        let Some(path) = self.out.file().filter(has_content) else { return Ok(Vec::new()) };
        let lists: Option<_> = read_lists(path, ca, ADVICE)?.into_iter().collect();
        lists.ok_or_else(|| invalid(path, "it has a list with another name or signature", ADVICE))
    }

    /// Returns why the records may lack revocations, and updates `state` so that it is said once.
    fn note_gap(
        &self,
        engine: &UserClient,
        state: &mut ListState,
    ) -> Result<Option<&'static str>, CliError> {
        let key = engine.find(&self.authority.issuer_key)?;
        let restored_at = engine.call(&ClusterInfo)?.restored.map(|backup| backup.restored_at);
        let may_predate_restore = state.has_signed || restored_at >= Some(key.created_at);
        let gap = if restored_at != state.restored_at && may_predate_restore {
            Some("the cluster was restored from a backup")
        } else if !state.has_signed && !key.attributes.has(Attribute::Local) {
            Some("the CA's key was not generated in the engines")
        } else {
            None
        };
        state.has_signed = true;
        state.restored_at = restored_at;
        Ok(gap)
    }

    /// A list is public. With a strict umask, the proxy would keep using the previous one.
    fn make_readable(&self, pem: &str) -> std::io::Result<()> {
        let is_written =
            |path: &&Path| path.is_file() && fs::read(path).is_ok_and(|it| it == pem.as_bytes());
        let written = self.out.file().filter(is_written);
        written.map_or(Ok(()), |path| fs::set_permissions(path, Permissions::from_mode(0o644)))
    }
}

impl ImportCrl {
    pub(super) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        const ADVICE: &str = "specify a complete list of the CA in --issuer, or revoke each \
                              certificate with hsm cert revoke";
        connection.as_user(|engine| {
            let ca = self.authority.certificate(engine)?;
            let lists: Vec<_> =
                read_lists(&self.file, &ca, ADVICE)?.into_iter().flatten().collect();
            if lists.is_empty() {
                return Err(invalid(
                    &self.file,
                    "no list has this CA's name and signature",
                    ADVICE,
                ));
            }
            let Merged { entries, imported, mut state } = Merged::new(engine, &ca, &lists)?;
            // Even an empty list shows that the CA was in use before its records began.
            if !state.has_signed {
                state.unrecorded_until = state.unrecorded_until.max(Entry::new(&ca)?.not_after);
            }
            state.save(engine)?;
            let listed = serials(&lists);
            let undone = entries.values().filter(|it| it.undone && listed.contains(&it.serial));
            let undone = undone.count();
            let known = listed.len() - imported - undone;
            Ok(Output::new(
                format!("revocations: {imported} imported, {known} known, {undone} left undone"),
                json!({ "imported": imported, "known": known, "undone": undone }),
            ))
        })
    }
}

/// A CA's records, completed from lists that it has signed.
struct Merged {
    entries: Entries,
    /// The number of entries that the records lacked.
    imported: usize,
    state: ListState,
}

impl Merged {
    fn new(
        engine: &UserClient,
        ca: &Certificate,
        lists: &[RevocationList],
    ) -> Result<Self, CliError> {
        let registry = Registry::new(ca)?;
        if !engine.proposes {
            registry.begin_list(engine)?;
        }
        let mut entries = registry.revocations(engine)?;
        let imported = registry.import(engine, lists, &mut entries)?;
        let mut state = registry.state(engine)?;
        if imported > 0 {
            state.unrecorded_until = state.unrecorded_until.max(Entry::new(ca)?.not_after);
        }
        lists.iter().for_each(|list| state.observe(list));
        Ok(Self { entries, imported, state })
    }
}

/// Builds the list that follows all earlier ones. Some verifiers choose a list by its number, and
/// others by its date.
fn next_list(
    entries: &Entries,
    earlier: &ListState,
    now: OffsetDateTime,
    validity: Validity,
) -> Result<RevocationList, CliError> {
    let oldest = millis(now - LISTED_AFTER_EXPIRY);
    let listed = entries.values().filter(|entry| !entry.undone && !entry.expired_before(oldest));
    let listed = listed.map(Entry::to_revocation).collect::<Result<_, _>>()?;
    // The time keeps the number growing after a restore.
    let number = millis(now).0 * 1000 + entries.len() as u64;
    let mut list = RevocationList::new(number, validity.not_before(), listed);
    let mut next = earlier.number;
    if let Some(digit) = next.iter().rposition(|byte| *byte < u8::MAX) {
        next[digit] += 1;
        next[digit + 1..].fill(0);
    }
    list.number = list.number.max(next);
    // A date in the future came from a wrong clock, and no valid list can follow it.
    if let Some(previous) = earlier.this_update.and_then(date_time).filter(|time| *time <= now) {
        list.this_update = list.this_update.max(now.min(previous + Duration::SECOND));
    }
    Ok(list)
}

/// Keeps other commands from replacing `file` between its last check and its replacement. Any
/// reader of the directory can hold this lock, so publishing waits only ten seconds for it.
fn lock_directory(file: &Path) -> Option<File> {
    let directory = File::open(std::path::absolute(file).ok()?.parent()?).ok()?;
    for _ in 0..500 {
        let Err(TryLockError::WouldBlock) = directory.try_lock() else { break };
        std::thread::sleep(core::time::Duration::from_millis(20));
    }
    Some(directory)
}

fn serials(lists: &[RevocationList]) -> BTreeSet<String> {
    lists.iter().flat_map(|list| &list.entries).map(|it| HEXLOWER.encode(&it.serial)).collect()
}

fn read_lists(
    path: &Path,
    ca: &Certificate,
    advice: &str,
) -> Result<Vec<Option<RevocationList>>, CliError> {
    RevocationList::parse_all(&file::read(path, MAX_FILE_LEN)?, ca)
        .map_err(|error| invalid(path, &error.to_string(), advice))
}

fn invalid(path: &Path, problem: &str, advice: &str) -> CliError {
    CliError::Content { path: path.into(), problem: problem.into(), advice: Some(advice.into()) }
}
