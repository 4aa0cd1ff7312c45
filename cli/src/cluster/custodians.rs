//! Switches a cluster to custodian unsealing, in two steps.
//!
//! First the engine generates the shares, and they are stored. They only take effect once they are
//! sent back to the engine. After a failure in between, the previous method still works and the
//! command can be repeated.

use std::path::{Path, PathBuf};

use keycore_backup::Share;
use keycore_client::Error;
use keycore_wire::{
    ClusterStatus, ConfirmCustodians, PrepareCustodians, PreparedCustodians, Secret,
};
use serde_json::json;

use super::unseal::{SHARE_FILE_LEN, is_outcome_unknown, parse_share, write};
use super::{display_name, to_json};
use crate::connection::Connection;
use crate::error::CliError;
use crate::file::ReservedFile;
use crate::output::{Output, timestamp};
use crate::password;
use crate::split::Split;

/// With `files`, runs both steps, or only the second if the files exist. Without `files`, prints
/// the shares and leaves the second step to `--confirm`.
pub(super) fn change(
    connection: &Connection,
    split: Split,
    files: &[PathBuf],
) -> Result<Output, CliError> {
    if files.is_empty() {
        let prepared = prepare(connection, split)?;
        return Ok(print_shares(&prepared, split));
    }
    let all_exist = files.iter().all(|path| path.symlink_metadata().is_ok());
    if !all_exist {
        let reserved: Vec<_> = files
            .iter()
            .map(|path| ReservedFile::new(path, SHARE_FILE_LEN))
            .collect::<Result<_, _>>()?;
        let prepared = prepare(connection, split)?;
        write_shares(reserved, &prepared).inspect_err(|_| {
            // These shares are useless, and the next attempt would try to confirm them.
            files.iter().for_each(|path| drop(std::fs::remove_file(path)));
        })?;
    }
    // Confirm the shares from disk, to prove that they can be read back.
    let shares = read(files, split)?;
    let status = send_shares(connection, shares, RUN_AGAIN_ADVICE)?;
    let written: Vec<_> = files.iter().map(|path| path.display().to_string()).collect();
    let text = format!(
        "{}\nthe shares are in {}: give each custodian one; any {} of the {} shares unseal an \
         engine: hsm cluster unseal",
        confirmed(&status),
        written.join(", "),
        split.threshold,
        split.count
    );
    Ok(Output::new(
        text,
        json!({ "status": to_json(&status), "files": written, "confirmed": true }),
    ))
}

fn prepare(connection: &Connection, split: Split) -> Result<PreparedCustodians, CliError> {
    let Split { threshold: needed, count: of } = split;
    connection.as_user(|user| user.call(&PrepareCustodians { needed, of })).map_err(|failure| {
        match failure {
            CliError::Engine(error) if is_outcome_unknown(&error) => {
                CliError::Advised { error, advice: NOTHING_CHANGED_ADVICE.into() }
            }
            other => other,
        }
    })
}

/// Prints the shares. They have no effect until they are confirmed.
fn print_shares(prepared: &PreparedCustodians, split: Split) -> Output {
    let shares: Vec<_> =
        prepared.shares.iter().map(|share| String::from_utf8_lossy(share.expose())).collect();
    let mut text = String::new();
    for (index, share) in shares.iter().enumerate() {
        text.push_str(&format!("share {}: {share}\n", index + 1));
    }
    let until = timestamp(prepared.expires_at);
    text.push_str(&format!(
        "Nothing is changed yet. Give each custodian one; they are shown only once. Then confirm \
         {} of the {} before {until}: hsm cluster change-unseal --confirm",
        split.threshold, split.count
    ));
    let data = json!({ "shares": shares, "expires_at": until, "confirmed": false });
    Output::new(text, data).shown_once(NOTHING_CHANGED_ADVICE)
}

/// Writes each share to its file.
fn write_shares(files: Vec<ReservedFile>, prepared: &PreparedCustodians) -> Result<(), CliError> {
    let mut files = files.into_iter();
    prepared.shares.iter().try_for_each(|share| {
        let file = files
            .next()
            .ok_or_else(|| CliError::Usage("the engine made too many shares".to_owned()))?;
        write(file, &String::from_utf8_lossy(share.expose()))
    })
}

/// Reads the shares in these files, which must all belong to the same set.
fn read(files: &[PathBuf], split: Split) -> Result<Vec<Secret>, CliError> {
    let mut split_id = None;
    let read_one = |path: &PathBuf| {
        let invalid = |problem: String| CliError::Content {
            path: path.clone(),
            problem,
            advice: Some(format!(
                "{} already exists, and would be confirmed: choose another --share-out, or \
                 remove the files",
                path.display()
            )),
        };
        let text = password::share_file(path)?;
        let share = parse_share(&text, Some(path))
            .map_err(|failure| invalid(describe_problem(&failure)))?;
        if share.threshold() != split.threshold
            || *split_id.get_or_insert(share.split_id()) != share.split_id()
        {
            return Err(invalid("a share of another set".to_owned()));
        }
        Ok(text)
    };
    files.iter().map(read_one).collect()
}

fn describe_problem(failure: &CliError) -> String {
    match failure {
        CliError::Content { problem, .. } => problem.clone(),
        other => other.to_string(),
    }
}

/// Runs the second step, with shares from files or from the terminal.
pub(super) fn confirm(connection: &Connection, files: &[PathBuf]) -> Result<Output, CliError> {
    let shares = if files.is_empty() { prompt_shares()? } else { read_files(files)? };
    let status = send_shares(connection, shares, CONFIRM_AGAIN_ADVICE)?;
    Ok(Output::new(confirmed(&status), json!({ "status": to_json(&status), "confirmed": true })))
}

/// Reads `needed` different shares of one set, from files or from the terminal.
pub(crate) fn read_shares(files: &[PathBuf], needed: u8) -> Result<Vec<Secret>, CliError> {
    let texts = if files.is_empty() { prompt_shares()? } else { read_files(files)? };
    let shares = texts.iter().map(|text| parse_share(text, None));
    let shares = shares.collect::<Result<Vec<_>, _>>()?;
    if shares.len() != usize::from(needed) || shares[0].threshold() != needed {
        return Err(CliError::Usage(format!("give exactly {needed} of the cluster's shares")));
    }
    // This rejects repeated shares, and shares of different sets.
    Share::combine(&shares).map_err(|error| CliError::Usage(error.to_string()))?;
    Ok(texts)
}

fn read_files(files: &[PathBuf]) -> Result<Vec<Secret>, CliError> {
    let share = |path: &PathBuf| {
        let text = password::share_file(path)?;
        parse_share(&text, Some(path)).map(|_| text)
    };
    files.iter().map(share).collect()
}

/// Prompts for shares until the threshold is reached.
fn prompt_shares() -> Result<Vec<Secret>, CliError> {
    let mut shares: Vec<(Share, Secret)> = Vec::new();
    loop {
        let total_suffix =
            shares.first().map_or(String::new(), |(share, _)| format!(" of {}", share.threshold()));
        let text = password::prompt(&format!("Share {}{total_suffix}: ", shares.len() + 1))
            .map_err(|failure| match failure {
                CliError::NotLoggedIn { .. } => CliError::Usage(
                    "there is no terminal to prompt for the shares: give --share-file".to_owned(),
                ),
                other => other,
            })?;
        let share = parse_share(&text, None::<&Path>)?;
        // A share that is given twice counts once.
        shares.retain(|(other, _)| other.index() != share.index());
        let has_threshold = shares.len() + 1 >= usize::from(share.threshold());
        shares.push((share, text));
        if has_threshold {
            return Ok(shares.into_iter().map(|(_, text)| text).collect());
        }
    }
}

/// Confirms the shares to the engine, which makes them take effect.
fn send_shares(
    connection: &Connection,
    shares: Vec<Secret>,
    advice: &'static str,
) -> Result<ClusterStatus, CliError> {
    connection.as_user(|user| user.call(&ConfirmCustodians { shares })).map_err(|failure| {
        match failure {
            CliError::Engine(error)
                if is_outcome_unknown(&error) || matches!(error, Error::NoEngine { .. }) =>
            {
                CliError::Advised { error, advice: advice.into() }
            }
            other => other,
        }
    })
}

fn confirmed(status: &ClusterStatus) -> String {
    format!(
        "custodians now unseal {}. Running engines keep running, but before their next start:\n\
         - with unseal = \"device\", keep it, run hsm device wrap-unseal with the new shares on \
         each machine, and reload hsm-engine\n\
         - otherwise, set unseal = \"custodians\" in every engine's configuration\n\
         Without enough of the shares every key is lost.",
        display_name(status)
    )
}

/// Advice if the first step failed.
const NOTHING_CHANGED_ADVICE: &str =
    "nothing was changed, and the lost shares are worthless: run the command again";

const RUN_AGAIN_ADVICE: &str = "the shares are in the files. Either they unseal the cluster now, \
                                or the former method still does: run the same command again";

const CONFIRM_AGAIN_ADVICE: &str = "either the shares unseal the cluster now, or the former \
                                    method still does: run the same command again";
