//! One connection of `hsm-device-link`: matches its answers to the threads that wait for them.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

use keycore_link::device::{Answer, Failure, FromEngine, Request};

use super::lock;
use crate::link_stream::Writer;

/// The maximum length in bytes of a text from the link. It leaves room for a prefix in a refusal.
const MAX_TEXT: usize = 208;

/// The sending half of a connection, with its unanswered requests.
pub(super) struct Connection {
    writer: Writer,
    calls: Mutex<Calls>,
}

#[derive(Default)]
struct Calls {
    next_id: u64,
    waiting: HashMap<u64, SyncSender<Result<Answer, Failure>>>,
}

impl Connection {
    pub(super) fn new(writer: Writer) -> Self {
        Self { writer, calls: Mutex::default() }
    }

    /// Sends a message. Returns `false` if the connection is lost.
    pub(super) fn send(&self, message: &FromEngine) -> bool {
        self.writer.send(message)
    }

    /// Sends a request, and waits at most `timeout` for its answer.
    pub(super) fn call(&self, request: Request, timeout: Duration) -> Result<Answer, Failure> {
        let (sender, answer) = mpsc::sync_channel(1);
        let mut calls = lock(&self.calls);
        let id = calls.next_id;
        calls.next_id += 1;
        calls.waiting.insert(id, sender);
        drop(calls);
        let received = match self.send(&FromEngine::Request { id, request }) {
            true => answer.recv_timeout(timeout),
            false => Err(RecvTimeoutError::Disconnected),
        };
        received.unwrap_or_else(|error| {
            lock(&self.calls).waiting.remove(&id);
            Err(Failure::Unavailable(match error {
                RecvTimeoutError::Timeout => {
                    format!("hsm-device-link did not answer within {} s", timeout.as_secs())
                }
                RecvTimeoutError::Disconnected => "hsm-device-link has disconnected".to_owned(),
            }))
        })
    }

    /// Delivers an answer, unless its request has timed out.
    pub(super) fn deliver(&self, id: u64, result: Result<Answer, Failure>) {
        let result = result.map_err(|failure| match failure {
            Failure::Busy(reason) => Failure::Busy(one_line(&reason)),
            Failure::NotFound(reason) => Failure::NotFound(one_line(&reason)),
            Failure::Refused(reason) => Failure::Refused(one_line(&reason)),
            other => Failure::Unavailable(one_line(&other.to_string())),
        });
        let caller = lock(&self.calls).waiting.remove(&id);
        if let Some(caller) = caller {
            let _timed_out = caller.try_send(result);
        }
    }

    /// Closes the connection, and fails its requests. Later ones fail when they are sent.
    pub(super) fn close(&self) {
        self.writer.close();
        lock(&self.calls).waiting.clear();
    }
}

/// Makes a text from a vendor's library safe for logs and terminals, and limits its length.
pub(super) fn one_line(text: &str) -> String {
    let text = &text[..text.floor_char_boundary(MAX_TEXT)];
    text.replace(char::is_control, " ")
}
