//! `hsm session`: lists and ends sessions. Each engine only knows the sessions that are connected
//! to it, so all engines are queried.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clap::Subcommand;
use data_encoding::HEXLOWER;
use keycore_client::blocking::Client;
use keycore_client::{Endpoint, Error, Identity};
use keycore_wire::{
    Blame, MAX_SESSION_PAGE, RefusalCode, SessionEnd, SessionFilter, SessionHandle, SessionInfo,
    SessionList, SessionPeer, UserName,
};
use serde_json::{Value, json};

use crate::connection::{Connection, UserClient, query_all};
use crate::error::CliError;
use crate::machines::{SkippedMachines, all_engines};
use crate::output::{Output, table, timestamp};
use crate::wait::Wait;

#[derive(Subcommand)]
pub(crate) enum SessionCommand {
    /// List the sessions that are connected to the engines: your own, or those of others as an
    /// admin
    List {
        /// Sessions of all users (admins only)
        #[arg(long, conflicts_with = "of")]
        all: bool,
        /// Sessions of this user (admins only)
        #[arg(long, value_name = "NAME")]
        of: Option<UserName>,
    },
    /// End a session on all replicas: your own, or any as an admin
    End {
        /// Id of the session, as shown by hsm session list and in the audit log
        handle: SessionHandle,
        #[command(flatten)]
        wait: Wait,
    },
}

impl SessionCommand {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        let timeout = connection.timeout();
        connection.as_user(|engine| match self {
            Self::List { all, of } => {
                let filter = match of {
                    Some(name) => SessionFilter::User(name.clone()),
                    None if *all => SessionFilter::All,
                    None => SessionFilter::Own,
                };
                let (endpoints, skipped) = all_engines(connection, engine)?;
                Ok(skipped
                    .add_to(list(&endpoints, timeout, &engine.identity, &filter)?, "sessions"))
            }
            Self::End { handle, wait } => {
                let (endpoints, skipped) = all_engines(connection, engine)?;
                let mut waiter = wait.prepare(connection, engine)?;
                let ended = end(engine, &endpoints, timeout, *handle);
                waiter.changed_by =
                    Some(ended.map_err(|failure| with_skipped_machines(failure, &skipped))?);
                waiter.finish(Output::new(
                    format!("ended session {handle}"),
                    json!({ "session": handle.to_string() }),
                ))
            }
        })
    }
}

/// The reports of all engines, grouped by session.
type Merged<'a> = BTreeMap<SessionHandle, Vec<(&'a Endpoint, SessionInfo)>>;

fn list(
    endpoints: &[Endpoint],
    timeout: Duration,
    identity: &Arc<Identity>,
    filter: &SessionFilter,
) -> Result<Output, CliError> {
    let replies = query_all(endpoints, |endpoint| sessions_at(endpoint, timeout, identity, filter));
    let mut merged = Merged::new();
    let mut errors = Vec::new();
    let mut replied = BTreeSet::new();
    for (endpoint, reply) in endpoints.iter().zip(replies) {
        match reply {
            // An engine may have two addresses.
            Ok((replica, _)) if !replied.insert(replica) => {}
            Ok((_, sessions)) => {
                for session in sessions {
                    merged.entry(session.handle).or_default().push((endpoint, session));
                }
            }
            // If one engine refuses the request, the others do as well.
            Err(Error::Refused(refusal)) if refusal.code.blame() != Blame::Engine => {
                return Err(Error::Refused(refusal).into());
            }
            Err(error) => errors.push((endpoint, error)),
        }
    }
    // If no engine has replied, that is an error rather than an empty list.
    if replied.is_empty()
        && let Some((_, error)) = errors.pop()
    {
        return Err(error.into());
    }
    let rows: Vec<_> = merged.values().filter_map(|reports| row(reports)).collect();
    let sessions: Vec<_> = merged.values().filter_map(|reports| to_json(reports)).collect();
    let headers = ["SESSION", "USER", "ROLE", "BEGAN", "ENDS", "LAST USED", "CONNECTIONS", "PEERS"];
    let unreachable: Vec<_> = errors
        .iter()
        .map(|(endpoint, error)| {
            json!({
                "engine": endpoint.to_string(),
                "error": error.to_string(),
            })
        })
        .collect();
    let output = Output::new(
        table(headers, &rows),
        json!({ "sessions": sessions, "unreachable": unreachable }),
    );
    Ok(errors.iter().fold(output, |output, (endpoint, error)| {
        output.note(format!("not queried, so its sessions are missing: {endpoint}: {error}"))
    }))
}

/// Returns an engine's replica number and all its sessions.
fn sessions_at(
    endpoint: &Endpoint,
    timeout: Duration,
    identity: &Arc<Identity>,
    filter: &SessionFilter,
) -> Result<(u16, Vec<SessionInfo>), Error> {
    let mut client = connect_and_log_in(endpoint, timeout, identity)?;
    let mut sessions = Vec::new();
    let mut after = None;
    loop {
        let page =
            client.call(&SessionList { of: filter.clone(), after, limit: MAX_SESSION_PAGE })?;
        after = page.sessions.last().map(|last| last.handle);
        sessions.extend(page.sessions);
        // Also stop at an empty page, which would otherwise loop forever.
        if !page.more || after.is_none() {
            return Ok((client.hello().replica, sessions));
        }
    }
}

/// Tries each engine until one knows the session, and returns that engine. The session then ends on
/// all engines.
fn end(
    engine: &UserClient,
    endpoints: &[Endpoint],
    timeout: Duration,
    handle: SessionHandle,
) -> Result<Endpoint, CliError> {
    let mut unreachable = None;
    let mut not_found = None;
    for endpoint in endpoints {
        let result = if engine.proposes {
            // The engine refuses this, because ending a session needs no approval.
            engine.call(&SessionEnd { session: handle }).map(|_| ())
        } else {
            connect_and_log_in(endpoint, timeout, &engine.identity)
                .and_then(|mut client| client.call(&SessionEnd { session: handle }))
                .map(|_| ())
                .map_err(CliError::from)
        };
        match result {
            Ok(()) => return Ok(endpoint.clone()),
            Err(failure) if is_not_found(&failure) => not_found = Some(failure),
            Err(failure) if failure.is_lost_connection() || is_out_of_service(&failure) => {
                unreachable = Some(failure);
            }
            Err(failure) => return Err(failure),
        }
    }
    // The session may be at an engine that did not respond.
    let cause = unreachable.or(not_found);
    Err(cause.unwrap_or_else(|| CliError::Usage("there is no engine to ask".to_owned())))
}

/// Adds the machines that were not queried to a "not found" error.
fn with_skipped_machines(failure: CliError, skipped: &SkippedMachines) -> CliError {
    let machines = skipped.describe().join("; ");
    match (is_not_found(&failure) && !machines.is_empty(), failure) {
        (true, CliError::Engine(error)) => {
            let advice = format!("it may be at a machine that was not queried: {machines}").into();
            CliError::Advised { error, advice }
        }
        (_, failure) => failure,
    }
}

fn is_out_of_service(failure: &CliError) -> bool {
    failure
        .refusal()
        .is_some_and(|refusal| matches!(refusal.code, RefusalCode::CutOff | RefusalCode::Sealed))
}

fn is_not_found(failure: &CliError) -> bool {
    failure.is_refusal(RefusalCode::NotFound)
}

fn connect_and_log_in(
    endpoint: &Endpoint,
    timeout: Duration,
    identity: &Arc<Identity>,
) -> Result<Client, Error> {
    let mut client = Client::connect(core::slice::from_ref(endpoint), timeout)?;
    client.login(identity)?;
    Ok(client)
}

fn row(reports: &[(&Endpoint, SessionInfo)]) -> Option<[String; 8]> {
    let (_, first) = reports.first()?;
    let mut peers: Vec<_> =
        reports.iter().flat_map(|(_, report)| report.peers.iter().map(peer)).collect();
    peers.sort_unstable();
    peers.dedup();
    let current = if is_current(reports) { " (this one)" } else { "" };
    Some([
        format!("{}{current}", first.handle),
        first.user.to_string(),
        first.role.to_string(),
        timestamp(first.issued_at),
        timestamp(first.expires_at),
        timestamp(reports.iter().map(|(_, report)| report.last_used_at).max()?),
        reports.iter().map(|(_, report)| report.connections).sum::<u32>().to_string(),
        peers.join(", "),
    ])
}

fn to_json(reports: &[(&Endpoint, SessionInfo)]) -> Option<Value> {
    let (_, first) = reports.first()?;
    let engines: Vec<_> = reports
        .iter()
        .map(|(endpoint, report)| {
            json!({
                "engine": endpoint.to_string(),
                "connections": report.connections,
                "last_used_at": timestamp(report.last_used_at),
                "peers": report.peers.iter().map(peer_to_json).collect::<Vec<_>>(),
            })
        })
        .collect();
    Some(json!({
        "session": first.handle.to_string(),
        "user": first.user,
        "role": first.role.name(),
        "issued_at": timestamp(first.issued_at),
        "expires_at": timestamp(first.expires_at),
        "last_used_at": timestamp(reports.iter().map(|(_, report)| report.last_used_at).max()?),
        "current": is_current(reports),
        "engines": engines,
    }))
}

fn is_current(reports: &[(&Endpoint, SessionInfo)]) -> bool {
    reports.iter().any(|(_, report)| report.current)
}

fn peer(peer: &SessionPeer) -> String {
    match peer {
        // The process is not visible in the engine's pid namespace, so it runs in another
        // container.
        SessionPeer::Process { uid, gid: _, pid: 0 } => format!("uid {uid}"),
        SessionPeer::Process { uid, gid: _, pid } => format!("uid {uid} pid {pid}"),
        SessionPeer::Remote { address, certificate: _ } => address.to_string(),
    }
}

fn peer_to_json(peer: &SessionPeer) -> Value {
    match peer {
        SessionPeer::Process { uid, gid, pid } => json!({ "uid": uid, "gid": gid, "pid": pid }),
        SessionPeer::Remote { address, certificate } => {
            json!({
                "address": address.to_string(),
                "certificate_sha256": HEXLOWER.encode(certificate),
            })
        }
    }
}
