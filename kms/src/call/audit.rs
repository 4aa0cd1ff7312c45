//! What the audit log has of a call.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use keycore_wire::{AuditContext, RecordEvent};
use serde_json::{Map, Value};
use tokio::time::{Instant, timeout_at};

use super::Call;

/// The engines keep 2,048 bytes of a context together with the name of an error.
const MAX_CONTEXT: usize = 2048 - 40;

/// How long an event waits for the engines.
const DEADLINE: Duration = Duration::from_secs(10);

impl Call<'_> {
    /// Adds a parameter to the audit record. It must be no secret.
    pub(crate) fn note(&self, name: &str, value: impl Into<Value>) {
        self.parameters.borrow_mut().insert(name.to_owned(), value.into());
    }

    /// A change can't be taken back if this fails, and the engines have their own record of it.
    pub(super) async fn record(&self, error: &'static str) {
        let AuditContext { service, action, principal, request_id, .. } = self.context("");
        let texts = [service, action, principal, request_id, &self.parameters()].map(str::to_owned);
        let pool = self.cluster.gateway.pool.clone();
        // It outlives the request: a change that ran out of time may have been made all the same.
        let recording = tokio::task::spawn_local(async move {
            let [service, action, principal, request_id, parameters] = &texts;
            let context = AuditContext { service, action, principal, request_id, parameters };
            let event = RecordEvent { context, error };
            if let Err(problem) = pool.call(&event, Instant::now() + DEADLINE).await {
                let what = "a request is missing in the audit log";
                tracing::error!(action, principal, request = request_id, %problem, "{what}");
            }
        });
        let _ = timeout_at(self.cluster.deadline, recording).await;
    }

    /// The engines would cut the end off, so a caller could hide the key behind a long value. Long
    /// texts become their hashes instead, and whole parameters if that is not enough.
    pub(super) fn parameters(&self) -> String {
        let (all, room) = (self.parameters.borrow(), MAX_CONTEXT - self.context("").size());
        let mut text = serde_json::to_string(&*all).unwrap_or_default();
        for only_texts in [true, false] {
            for most in [1024, 512, 256, 128] {
                if text.len() <= room {
                    return text;
                }
                text = Shortening { most, only_texts }.fields(&all).to_string();
            }
        }
        text
    }

    pub(super) fn context<'c>(&'c self, parameters: &'c str) -> AuditContext<'c> {
        AuditContext {
            service: self.caller.access_key().credential.api(),
            action: self.action,
            principal: &self.principal_arn,
            request_id: self.request_id,
            parameters,
        }
    }
}

#[derive(Clone, Copy)]
struct Shortening {
    /// Bytes of JSON that a value may keep.
    most: usize,
    only_texts: bool,
}

impl Shortening {
    fn fields(self, fields: &Map<String, Value>) -> Value {
        fields.iter().map(|(name, value)| (name, self.value(value))).collect()
    }

    fn value(self, value: &Value) -> Value {
        let json = match value {
            Value::Object(fields) if self.only_texts => return self.fields(fields),
            Value::Array(all) if self.only_texts => {
                return all.iter().map(|item| self.value(item)).collect();
            }
            _ => value.to_string(),
        };
        if json.len() <= self.most {
            return value.clone();
        }
        let hash = digest(&SHA256, value.as_str().unwrap_or(&json).as_bytes());
        format!("sha256:{}", HEXLOWER.encode(hash.as_ref())).into()
    }
}
