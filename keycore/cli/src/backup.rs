//! `hsm backup`: makes, lists, verifies and restores backups.

use std::cell::RefCell;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use keycore_backup::{CustodianShare, Identity};
use keycore_client::Error as ClientError;
use keycore_client::blocking::Client;
use keycore_files::Foreign;
use keycore_wire::{
    BackupChunk, BackupContent, BackupCreate, BackupEnd, BackupEndBy, BackupInfo, BackupList,
    BackupRestore, BackupVerify, ClusterState, MAX_BACKUP_CHUNK, MAX_BACKUP_PAGE, RefusalCode,
    Secret,
};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::cluster::{Method, is_uncertain};
use crate::connection::Connection;
use crate::failure::Failure;
use crate::file;
use crate::machines::NotAsked;
use crate::output::{Answer, shell_path, table, timestamp};
use crate::query::list_users;

mod keygen;

use keygen::Keygen;

#[derive(Subcommand)]
pub(crate) enum BackupCommand {
    /// Create a backup now, in the directory set in the engine's configuration; admins only
    Create,
    /// List the backups that the engine has; admins only
    List,
    /// Check a backup by decrypting all its records; admins only, but without a login at an
    /// uninitialized engine
    Verify {
        /// File with the backup
        file: PathBuf,
        #[command(flatten)]
        identity: IdentityFiles,
    },
    /// Restore a cluster from a backup into an uninitialized engine; only once, without a login
    Restore {
        /// File with the backup
        file: PathBuf,
        #[command(flatten)]
        identity: IdentityFiles,
        #[command(flatten)]
        unseal: Box<Method>,
    },
    /// Generate an identity that decrypts backups, and the recipient for the engine's
    /// configuration; needs no engine
    Keygen(Keygen),
}

/// The identity that opens a backup.
#[derive(Args)]
#[group(required = true, multiple = false)]
pub(crate) struct IdentityFiles {
    /// File with the identity: AGE-SECRET-KEY-1…
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,

    /// File with a custodian's share of the identity; once for each share
    #[arg(long = "share", value_name = "FILE")]
    shares: Vec<PathBuf>,
}

impl BackupCommand {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Answer, Failure> {
        match self {
            Self::Create => connection.as_user(|user| {
                let made = user.call(&BackupCreate)?;
                let text = format!("made and verified {}: {}", made.name, describe(&made.content));
                Ok(Answer::new(text, view(&made)))
            }),
            Self::List => list(connection),
            Self::Verify { file, identity } => verify(connection, file, &identity.read()?),
            Self::Restore { file, identity, unseal } => {
                restore(connection, file, &identity.read()?, unseal)
            }
            Self::Keygen(keygen) => keygen.run(),
        }
    }
}

impl IdentityFiles {
    fn read(&self) -> Result<Identity, Failure> {
        let bad = |path: &Path, problem: String| Failure::Content {
            path: path.to_owned(),
            problem,
            advice: Some("hsm backup keygen generates identities and shares".to_owned()),
        };
        if let Some(path) = &self.identity {
            return Identity::parse(&read_key_text(path)?)
                .map_err(|error| bad(path, error.to_string()));
        }
        let mut shares = Vec::new();
        for path in &self.shares {
            let share = CustodianShare::parse(&keycore_files::line(&read_key_text(path)?));
            shares.push(share.map_err(|error| bad(path, error.to_string()))?);
        }
        CustodianShare::combine(shares).map_err(|error| Failure::Usage(error.to_string()))
    }
}

/// Longest file with an identity or a share, in bytes. It may be in UTF-16, or encrypted.
const LONGEST: usize = 4 * Identity::MAX_TEXT;

/// Reads the text of an identity or of a share. If age has encrypted the file, the error says how
/// to decrypt it, because this happens when a cluster must be restored and time is short.
fn read_key_text(path: &Path) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let text = keycore_files::utf8(&file::read_secret(path, LONGEST)?);
    let is_armored = text.trim_ascii_start().starts_with(b"-----BEGIN AGE ENCRYPTED FILE-----");
    if is_armored || Foreign::of(&text) == Some(Foreign::Age) {
        let path = path.to_owned();
        let advice = format!(
            "decrypt it in memory, not on a disk: (umask 077; age -d -o /dev/shm/identity {}), \
             then name /dev/shm/identity",
            shell_path(&path)
        );
        return Err(Failure::Content {
            path,
            problem: "it is encrypted by age".to_owned(),
            advice: Some(advice),
        });
    }
    Ok(text)
}

fn secret(identity: &Identity) -> Secret {
    Secret::new(identity.to_text().as_bytes().to_vec())
}

fn restore(
    connection: &Connection,
    file: &Path,
    identity: &Identity,
    unseal: &Method,
) -> Result<Answer, Failure> {
    let files = unseal.reserve_files()?;
    let mut client = connection.connect()?;
    client.call(&BackupRestore { identity: secret(identity), rehearse: false }).map_err(
        |error| match error {
            ClientError::Refused(refusal) if refusal.code == RefusalCode::WrongClusterState => {
                Failure::Advised {
                    error: ClientError::Refused(refusal),
                    advice: ANOTHER_STORE.into(),
                }
            }
            other => Failure::Engine(other),
        },
    )?;
    let Some(method) = unseal.chosen() else {
        let content = send_backup(&mut client, file)?;
        let text = format!(
            "restored {}\nSessions from before have ended: hsm login. Anything changed after {} \
             is lost.",
            describe(&content),
            timestamp(content.made_at)
        );
        return Ok(with_peer_logins(Answer::new(text, content_view(&content)), client));
    };
    send_chunks(&mut client, file)?;
    let made = client.call(&BackupEndBy { method }).map_err(|error| {
        if unseal.is_by_custodians() && is_uncertain(&error) {
            Failure::Advised { error, advice: UNCERTAIN.into() }
        } else {
            with_path(file, error)
        }
    })?;
    let head = format!("restored {}\nSessions from before have ended: hsm login.", file.display());
    Ok(with_peer_logins(unseal.answer(head, &made, files, LOST), client))
}

/// Adds the uids that can log in without a password. They come from another machine, where the
/// same number may have belonged to another program.
fn with_peer_logins(answer: Answer, client: Client) -> Answer {
    const ADVICE: &str = "To remove one, as an admin: hsm user set-peer-uid NAME --none";
    let client = RefCell::new(client);
    let users = match list_users(|request| Ok(client.borrow_mut().call(request)?)) {
        Ok(users) => users,
        // The restore has succeeded. An engine that is sealed now can't list its users.
        Err(failure) => {
            return answer.with("peer_logins", Value::Null).note(format!(
                "The backup may let uids of this machine log in without a password. They can't be \
                 listed now ({failure}).\n\
                 Check the column PEER UID of hsm user list as soon as the engine is unsealed. \
                 {ADVICE}"
            ));
        }
    };
    let mut lines = String::new();
    let mut views = Vec::new();
    for user in &users {
        let Some(uid) = user.peer_uid else { continue };
        lines.push_str(&format!("  uid {uid} as {} ({})\n", user.name, user.role));
        views.push(json!({ "user": user.name, "role": user.role.to_string(), "uid": uid }));
    }
    let answer = answer.with("peer_logins", views.into());
    if lines.is_empty() {
        return answer;
    }
    answer.note(format!(
        "On this machine, these uids can now log in without a password:\n{lines}\
         Check that each belongs to the intended program here. {ADVICE}"
    ))
}

/// Advice if the engine already has a cluster.
const ANOTHER_STORE: &str = "a backup is restored into an engine without a cluster, before any hsm \
                             cluster init: stop this one, give it an \
                             empty state-dir, and start it again";

/// What it means if shares of a restored cluster were made but could not be printed or written.
const LOST: &str = "the restored cluster is unsealed by shares, and some of them are lost: stop \
                    its engines, remove the store, and restore again";

/// Advice if the connection was lost during the restore, so that its result is unknown.
const UNCERTAIN: &str = "the cluster may be restored, and need shares that nobody has: see hsm \
                         cluster info; if it is sealed, stop its engines, remove the store, and \
                         restore again";

fn verify(connection: &Connection, file: &Path, identity: &Identity) -> Result<Answer, Failure> {
    let mut client = connection.connect()?;
    let content = if client.hello().state == ClusterState::Uninitialized {
        client.call(&BackupRestore { identity: secret(identity), rehearse: true })?;
        send_backup(&mut client, file)?
    } else {
        drop(client);
        connection.as_user(|user| {
            user.call(&BackupVerify { identity: secret(identity) })?;
            send_backup(&mut user.client.borrow_mut(), file)
        })?
    };
    let text =
        format!("{} is intact, every record decrypts: {}", file.display(), describe(&content));
    Ok(Answer::new(text, content_view(&content)))
}

/// Sends a whole backup and returns its content.
fn send_backup(client: &mut Client, path: &Path) -> Result<BackupContent, Failure> {
    send_chunks(client, path)?;
    client.call(&BackupEnd).map_err(|error| with_path(path, error))
}

/// Sends the file in pieces.
fn send_chunks(client: &mut Client, path: &Path) -> Result<(), Failure> {
    let failed = |source| Failure::Read { path: path.to_owned(), source };
    let mut file = keycore_files::open(path).map_err(failed)?;
    let (mut piece, mut offset) = (vec![0; MAX_BACKUP_CHUNK], 0);
    loop {
        let length = match file.read(&mut piece) {
            Ok(0) => break,
            Ok(length) => length,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(failed(error)),
        };
        client
            .call(&BackupChunk { offset, bytes: &piece[..length] })
            .map_err(|error| with_path(path, error))?;
        offset += length as u64;
    }
    Ok(())
}

/// If the error is about the content of the file, adds the path of the file.
fn with_path(path: &Path, error: ClientError) -> Failure {
    match error {
        ClientError::Refused(refusal)
            if matches!(refusal.code, RefusalCode::BadBackup | RefusalCode::WrongIdentity) =>
        {
            Failure::Content { path: path.to_owned(), problem: refusal.detail, advice: None }
        }
        other => Failure::Engine(other),
    }
}

fn list(connection: &Connection) -> Result<Answer, Failure> {
    connection.as_user(|user| {
        let (mut rows, mut backups, mut damaged) = (Vec::new(), Vec::new(), Vec::new());
        let mut after: Option<String> = None;
        loop {
            let page = user.call(&BackupList { after: after.clone(), limit: MAX_BACKUP_PAGE })?;
            let last = page.backups.last().map(|backup| &backup.name);
            after =
                last.into_iter().chain(page.damaged.last().map(|(name, _)| name)).max().cloned();
            rows.extend(page.backups.iter().map(row));
            backups.extend(page.backups.iter().map(view));
            damaged.extend(page.damaged);
            if !page.more || after.is_none() {
                break;
            }
        }
        let head = ["NAME", "MADE", "REVISION", "USERS", "KEYS", "BYTES", "RECIPIENTS"];
        let mut text = table(head, &rows);
        for (name, problem) in &damaged {
            text.push_str(&format!("damaged: {name}: {problem}\n"));
        }
        let damaged: Vec<_> = damaged
            .iter()
            .map(|(name, problem)| json!({ "name": name, "problem": problem }))
            .collect();
        let answer = Answer::new(text, json!({ "backups": backups, "damaged": damaged }));
        Ok(NotAsked::all_others(user)?.add_to(answer, "backups"))
    })
}

fn row(backup: &BackupInfo) -> [String; 7] {
    let content = &backup.content;
    [
        backup.name.clone(),
        timestamp(content.made_at),
        content.revision.to_string(),
        content.users.to_string(),
        content.keys.to_string(),
        backup.size.to_string(),
        backup.recipients.join(","),
    ]
}

fn describe(content: &BackupContent) -> String {
    format!(
        "cluster {} at revision {}, made {}: {} users, {} keys",
        content.cluster,
        content.revision,
        timestamp(content.made_at),
        content.users,
        content.keys
    )
}

fn view(backup: &BackupInfo) -> Value {
    let mut view = content_view(&backup.content);
    view["name"] = backup.name.as_str().into();
    view["bytes"] = backup.size.into();
    view["recipients"] = backup.recipients.clone().into();
    view["payload_sha256"] = backup.payload_sha256.as_str().into();
    view
}

fn content_view(content: &BackupContent) -> Value {
    json!({
        "cluster": content.cluster.to_string(),
        "revision": content.revision,
        "made_at": timestamp(content.made_at),
        "engine": content.engine,
        "records": content.records,
        "users": content.users,
        "keys": content.keys,
    })
}
