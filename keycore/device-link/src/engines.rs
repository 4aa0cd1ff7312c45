//! Connects to each replica of this machine, and serves its requests. The link is the client,
//! because an engine's sandbox forbids it to create sockets.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use keycore_link::MAX_REPLICAS_PER_MACHINE;
use keycore_link::device::{
    Answer, FromEngine, FromLink, Request, STATUS_INTERVAL, VERSION, socket_path,
};
use keycore_service::Throttle;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;

use crate::channel::{self, Sender};
use crate::config::Config;
use crate::device::{Device, Responder};
use crate::failure::{Failure, printable};
use crate::protocol::{Call, KeyDescription, Reply, SignRequest};

/// How often the directory is searched for new sockets, and the status for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The pause after an engine has rejected the link, or has the wrong user.
const REJECTION_BACKOFF: Duration = Duration::from_secs(1);

/// An engine that reads nothing for this long is disconnected, so that it delays no other.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves all replicas, including those that start later. Never returns.
pub(crate) fn serve(config: &Config, device: &Device) {
    let link = Arc::new(Link {
        config: config.clone(),
        device: device.clone(),
        warnings: Throttle::with_burst(4, Duration::from_mins(1)),
    });
    let mut connections: HashMap<PathBuf, JoinHandle<()>> = HashMap::new();
    loop {
        connections.retain(|_, thread| !thread.is_finished());
        for path in link.sockets() {
            let Entry::Vacant(entry) = connections.entry(path.clone()) else { continue };
            let shared = Arc::clone(&link);
            match thread::Builder::new().spawn(move || shared.connect(&path)) {
                Ok(thread) => _ = entry.insert(thread),
                Err(error) if link.warnings.admit().is_some() => {
                    tracing::warn!(%error, "can't start a thread for an engine; trying again");
                }
                Err(_) => {}
            }
        }
        thread::sleep(POLL_INTERVAL);
    }
}

struct Link {
    config: Config,
    device: Device,
    warnings: Throttle,
}

impl Link {
    fn sockets(&self) -> Vec<PathBuf> {
        let directory = &self.config.socket_dir;
        let socket = |entry: io::Result<std::fs::DirEntry>| {
            let name = entry.ok()?.file_name();
            let index =
                name.to_str()?.strip_prefix("device-")?.strip_suffix(".sock")?.parse().ok()?;
            (index < MAX_REPLICAS_PER_MACHINE).then(|| socket_path(directory, index))
        };
        match std::fs::read_dir(directory) {
            Ok(entries) => entries.filter_map(socket).collect(),
            Err(error) => {
                // The directory exists only while the engines run.
                if error.kind() != io::ErrorKind::NotFound {
                    self.warn(directory, &error);
                }
                Vec::new()
            }
        }
    }

    fn connect(&self, path: &Path) {
        let Err(error) = UnixStream::connect(path).and_then(|stream| self.serve(stream)) else {
            return;
        };
        if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData) {
            self.warn(path, &error);
            thread::sleep(REJECTION_BACKOFF);
        } else {
            tracing::debug!("{}: {error}", path.display());
        }
    }

    fn serve(&self, stream: UnixStream) -> io::Result<()> {
        self.check_peer(&stream)?;
        stream.set_read_timeout(Some(POLL_INTERVAL))?;
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        let (mut receiver, sender) = channel::split(stream)?;
        let sender = Arc::new(sender);
        sender.send(&FromLink::Hello { version: VERSION, device: self.config.name.clone() })?;
        let replica = loop {
            match receiver.receive()? {
                Some(FromEngine::Hello { version: VERSION, replica }) => break replica,
                Some(FromEngine::Rejected(reason)) => {
                    return Err(denied(format!(
                        "the engine rejects the link: {}",
                        printable(&reason)
                    )));
                }
                Some(_) => {
                    return Err(denied("the engine has another version: restart both".into()));
                }
                None => {}
            }
        };
        let mut status = self.device.status();
        sender.send(&FromLink::Status(status.clone()))?;
        tracing::info!(replica, "connected to an engine");
        let mut sent_at = Instant::now();
        let mut checked_at = sent_at;
        loop {
            self.handle(receiver.receive_all()?, &sender)?;
            let now = Instant::now();
            if now >= checked_at + POLL_INTERVAL / 2 {
                checked_at = now;
                let current = self.device.status();
                if current != status || now >= sent_at + STATUS_INTERVAL / 2 {
                    status = current;
                    sent_at = now;
                    sender.send(&FromLink::Status(status.clone()))?;
                }
            }
        }
    }

    /// Checks the listener's user, since that process can sign with every key of the device.
    fn check_peer(&self, stream: &UnixStream) -> io::Result<()> {
        let expected = match self.config.engine_uid {
            Some(uid) => uid,
            None => std::fs::metadata(&self.config.socket_dir)?.uid(),
        };
        let uid = getsockopt(stream, PeerCredentials)?.uid();
        if uid != expected {
            return Err(denied(format!(
                "the socket belongs to uid {uid}, not {expected}: set engine-uid if that is the \
                 engines' user"
            )));
        }
        Ok(())
    }

    fn handle(&self, messages: Vec<FromEngine>, sender: &Arc<Sender>) -> io::Result<()> {
        let mut calls = Vec::new();
        for message in messages {
            match message {
                FromEngine::Request { id, request } => {
                    calls.push((call(request), responder(id, Arc::clone(sender))));
                }
                FromEngine::WrongSignature(key) => self.device.report_wrong_signature(key),
                _ => return Err(denied("the engine sent an unexpected message".into())),
            }
        }
        self.device.submit(calls);
        Ok(())
    }

    fn warn(&self, path: &Path, error: &io::Error) {
        if self.warnings.admit().is_some() {
            tracing::warn!("{}: {error}", path.display());
        }
    }
}

fn call(request: Request) -> Call {
    match request {
        Request::Sign { key, algorithm, mechanism, prehashed, data } => {
            Call::Sign(SignRequest { key, algorithm, mechanism, prehashed, data })
        }
        Request::Generate { key, algorithm } => Call::Generate { key, algorithm },
        Request::Describe { uri } => Call::Describe { key: uri },
        Request::Destroy { key } => Call::Destroy { key },
        Request::Identify => Call::Identify,
        Request::ListTemporaryKeys => Call::ListTemporaryKeys,
    }
}

fn responder(id: u64, engine: Arc<Sender>) -> Responder {
    Box::new(move |result, batch| {
        batch.push(&engine, &FromLink::Answer { id, result: result.and_then(answer) });
    })
}

fn answer(reply: Reply) -> Result<Answer, Failure> {
    match reply {
        Reply::Signature(signature) => Ok(Answer::Signature(signature)),
        Reply::Identity(identity) => Ok(Answer::Identity(identity)),
        Reply::Labels(labels) => Ok(Answer::Labels(labels)),
        Reply::Key(KeyDescription { key, spki, extractable }) => {
            Ok(Answer::Key { key, spki, extractable })
        }
        Reply::Done => Ok(Answer::Done),
        _ => Err(Failure::Refused("the reply is not meant for an engine".into())),
    }
}

fn denied(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}
