//! Messages that clients upload in parts, to be signed or verified. A connection has at most one.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use keycore_wire::{MAX_UPLOADED_MESSAGE, RefusalCode, UploadMessage, UserId};
use zeroize::Zeroizing;

use crate::crypto::private_key::sha256;
use crate::denial::Denial;
use crate::lock::locked;
use crate::options::Now;

/// Maximum number of bytes that all messages reserve.
const MAX_TOTAL_LEN: usize = 4 * MAX_UPLOADED_MESSAGE;

/// Maximum number of bytes that the messages of one user reserve.
const MAX_USER_LEN: usize = 2 * MAX_UPLOADED_MESSAGE;

/// How long a message is kept after its last part.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// The messages of all connections, by connection number.
#[derive(Default)]
pub(crate) struct UploadedMessages(Mutex<HashMap<u64, Message>>);

struct Message {
    user: UserId,
    /// The announced length. It is allocated up front, because reallocation would leave copies.
    length: usize,
    bytes: Zeroizing<Vec<u8>>,
    updated_at: Duration,
}

impl UploadedMessages {
    /// Stores a part. A repeated part replaces the earlier one and all that followed it.
    pub(crate) fn add(
        &self,
        connection: u64,
        user: UserId,
        request: &UploadMessage<'_>,
        now: Now,
    ) -> Result<(), Denial> {
        let length = request.length as usize;
        let offset = request.offset as usize;
        if length > MAX_UPLOADED_MESSAGE || offset.saturating_add(request.part.len()) > length {
            return Err(Denial::malformed(format!(
                "a message has at most {MAX_UPLOADED_MESSAGE} bytes, and its parts must fit \
                 its length"
            )));
        }
        if offset == 0 {
            self.remove(connection);
            self.begin(connection, user, length, now)?;
        }
        let mut messages = locked(&self.0);
        let message = messages.get_mut(&connection).filter(|message| {
            (message.user, message.length) == (user, length) && offset <= message.bytes.len()
        });
        let message = message.ok_or_else(missing)?;
        message.bytes.truncate(offset);
        message.bytes.extend_from_slice(request.part);
        message.updated_at = now.mono;
        Ok(())
    }

    /// Removes and returns the connection's message, if it has this digest.
    pub(crate) fn take(
        &self,
        connection: u64,
        user: UserId,
        digest: [u8; 32],
    ) -> Result<Zeroizing<Vec<u8>>, Denial> {
        let message = locked(&self.0).remove(&connection);
        let message =
            message.filter(|message| message.user == user && sha256(&message.bytes) == digest);
        message.map(|message| message.bytes).ok_or_else(missing)
    }

    /// Discards the message of a connection.
    pub(crate) fn remove(&self, connection: u64) {
        // Zeroize it after the lock is released.
        let _message = locked(&self.0).remove(&connection);
    }

    /// Discards the messages that their clients have abandoned.
    pub(crate) fn expire(&self, now: Now) {
        let is_idle = |_: &u64, message: &mut Message| {
            now.mono.saturating_sub(message.updated_at) >= IDLE_TIMEOUT
        };
        let _expired: Vec<_> = locked(&self.0).extract_if(is_idle).collect();
    }

    fn begin(&self, connection: u64, user: UserId, length: usize, now: Now) -> Result<(), Denial> {
        let mut messages = locked(&self.0);
        let total: usize = messages.values().map(|message| message.length).sum();
        let own: usize = messages
            .values()
            .filter(|message| message.user == user)
            .map(|message| message.length)
            .sum();
        let mut bytes = Zeroizing::new(Vec::new());
        if total + length > MAX_TOTAL_LEN
            || own + length > MAX_USER_LEN
            || bytes.try_reserve_exact(length).is_err()
        {
            let detail = "the engine has no memory for another long message; try again later";
            return Err(Denial::new(RefusalCode::Overloaded, detail));
        }
        messages.insert(connection, Message { user, length, bytes, updated_at: now.mono });
        Ok(())
    }
}

fn missing() -> Denial {
    Denial::new(
        RefusalCode::ChangedMeanwhile,
        "the engine lacks a part of the message: upload it again",
    )
}
