//! Changes a cluster to custodians, in two steps. First the engine makes the shares, and they are
//! stored. Then they are sent back to the engine, and only that makes them unseal the cluster. If
//! something fails in between, the former method still unseals it, and the same command can be run
//! again.

use std::path::{Path, PathBuf};

use keycore_backup::Share;
use keycore_client::Error;
use keycore_wire::{
    ClusterStatus, ConfirmCustodians, PrepareCustodians, PreparedCustodians, Secret,
};
use serde_json::json;

use super::unseal::{SHARE_ROOM, is_uncertain, parse_share, write};
use super::{name_of, view};
use crate::connection::Connection;
use crate::failure::Failure;
use crate::file::Reserved;
use crate::output::{Answer, timestamp};
use crate::password;
use crate::split::Split;

/// If the shares go to files, does both steps, or only the second one if the files exist. Otherwise
/// does only the first one.
pub(super) fn change(
    connection: &Connection,
    split: Split,
    files: &[PathBuf],
) -> Result<Answer, Failure> {
    if files.is_empty() {
        let prepared = prepare(connection, split)?;
        return Ok(print_shares(&prepared, split));
    }
    let are_there = files.iter().all(|path| path.symlink_metadata().is_ok());
    if !are_there {
        let reserved: Vec<_> =
            files.iter().map(|path| Reserved::new(path, SHARE_ROOM)).collect::<Result<_, _>>()?;
        let prepared = prepare(connection, split)?;
        write_shares(reserved, &prepared).inspect_err(|_| {
            // These shares unseal nothing, and the next attempt would take the files for its own.
            files.iter().for_each(|path| drop(std::fs::remove_file(path)));
        })?;
    }
    // Confirms what is on the disk, to make sure that it can be read back.
    let shares = read(files, split)?;
    let status = send_shares(connection, shares, RUN_AGAIN)?;
    let written: Vec<_> = files.iter().map(|path| path.display().to_string()).collect();
    let text = format!(
        "{}\nthe shares are in {}: give each custodian one; {} of the {} unseal an engine: hsm \
         cluster unseal",
        confirmed(&status),
        written.join(", "),
        split.threshold,
        split.count
    );
    Ok(Answer::new(text, json!({ "status": view(&status), "files": written, "confirmed": true })))
}

fn prepare(connection: &Connection, split: Split) -> Result<PreparedCustodians, Failure> {
    let Split { threshold: needed, count: of } = split;
    connection.as_user(|user| user.call(&PrepareCustodians { needed, of })).map_err(|failure| {
        match failure {
            Failure::Engine(error) if is_uncertain(&error) => {
                Failure::Advised { error, advice: NOTHING_CHANGED.into() }
            }
            other => other,
        }
    })
}

/// Prints the shares. They unseal nothing until they are confirmed.
fn print_shares(prepared: &PreparedCustodians, split: Split) -> Answer {
    let shares: Vec<_> =
        prepared.shares.iter().map(|share| String::from_utf8_lossy(share.expose())).collect();
    let mut text = String::new();
    for (at, share) in shares.iter().enumerate() {
        text.push_str(&format!("share {}: {share}\n", at + 1));
    }
    let until = timestamp(prepared.expires_at);
    text.push_str(&format!(
        "Nothing is changed yet. Give each custodian one; they are shown this once. Then, until \
         {until}, with {} of the {}: \
         hsm cluster change-unseal --confirm",
        split.threshold, split.count
    ));
    let data = json!({ "shares": shares, "expires_at": until, "confirmed": false });
    Answer::new(text, data).shown_once(NOTHING_CHANGED)
}

/// Writes each share to its file.
fn write_shares(files: Vec<Reserved>, prepared: &PreparedCustodians) -> Result<(), Failure> {
    let mut files = files.into_iter();
    prepared.shares.iter().try_for_each(|share| {
        let file = files
            .next()
            .ok_or_else(|| Failure::Usage("the engine made too many shares".to_owned()))?;
        write(file, &String::from_utf8_lossy(share.expose()))
    })
}

/// Reads the shares in these files. All must belong to one split.
fn read(files: &[PathBuf], split: Split) -> Result<Vec<Secret>, Failure> {
    let mut of = None;
    let read_one = |path: &PathBuf| {
        let content = |problem: String| Failure::Content {
            path: path.clone(),
            problem,
            advice: Some(format!(
                "{} already exists, and would be confirmed: choose another --share-out, or \
                 remove the files",
                path.display()
            )),
        };
        let text = password::share_file(path)?;
        let share =
            parse_share(&text, Some(path)).map_err(|failure| content(problem_of(&failure)))?;
        if share.threshold() != split.threshold || *of.get_or_insert(share.of()) != share.of() {
            return Err(content("a share of another set".to_owned()));
        }
        Ok(text)
    };
    files.iter().map(read_one).collect()
}

fn problem_of(failure: &Failure) -> String {
    match failure {
        Failure::Content { problem, .. } => problem.clone(),
        other => other.to_string(),
    }
}

/// Does the second step, with shares from files or from the terminal.
pub(super) fn confirm(connection: &Connection, files: &[PathBuf]) -> Result<Answer, Failure> {
    let shares = if files.is_empty() { ask()? } else { read_files(files)? };
    let status = send_shares(connection, shares, CONFIRM_AGAIN)?;
    Ok(Answer::new(confirmed(&status), json!({ "status": view(&status), "confirmed": true })))
}

fn read_files(files: &[PathBuf]) -> Result<Vec<Secret>, Failure> {
    let share = |path: &PathBuf| {
        let text = password::share_file(path)?;
        parse_share(&text, Some(path)).map(|_| text)
    };
    files.iter().map(share).collect()
}

/// Asks for shares on the terminal until there are enough.
fn ask() -> Result<Vec<Secret>, Failure> {
    let mut shares: Vec<(Share, Secret)> = Vec::new();
    loop {
        let needed =
            shares.first().map_or(String::new(), |(share, _)| format!(" of {}", share.threshold()));
        let text =
            password::ask(&format!("Share {}{needed}: ", shares.len() + 1)).map_err(|failure| {
                match failure {
                    Failure::NotLoggedIn { .. } => Failure::Usage(
                        "there is no terminal to prompt for the shares: give --share-file"
                            .to_owned(),
                    ),
                    other => other,
                }
            })?;
        let share = parse_share(&text, None::<&Path>)?;
        // A share that is given twice counts once.
        shares.retain(|(other, _)| other.index() != share.index());
        let enough = shares.len() + 1 >= usize::from(share.threshold());
        shares.push((share, text));
        if enough {
            return Ok(shares.into_iter().map(|(_, text)| text).collect());
        }
    }
}

/// Sends the shares to the engine. From then on they unseal the cluster.
fn send_shares(
    connection: &Connection,
    shares: Vec<Secret>,
    again: &'static str,
) -> Result<ClusterStatus, Failure> {
    connection.as_user(|user| user.call(&ConfirmCustodians { shares })).map_err(|failure| {
        match failure {
            Failure::Engine(error)
                if is_uncertain(&error) || matches!(error, Error::NoEngine { .. }) =>
            {
                Failure::Advised { error, advice: again.into() }
            }
            other => other,
        }
    })
}

fn confirmed(status: &ClusterStatus) -> String {
    format!(
        "custodians unseal {}; set unseal = \"custodians\" in every engine's configuration. \
         Running engines keep running. Without enough of the shares every key is lost.",
        name_of(status)
    )
}

/// Advice if the first step had no result.
const NOTHING_CHANGED: &str =
    "nothing was changed, and the lost shares are worthless: run the command again";

const RUN_AGAIN: &str = "the shares are in the files. Either they unseal the cluster now, or the \
                         former method still does: run the same command again";

const CONFIRM_AGAIN: &str = "either the shares unseal the cluster now, or the former method still \
                             does: run the same command again";
