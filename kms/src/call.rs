//! One operation for an authenticated caller: its attempts, and what the audit log has of it.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use keycore_wire::{AuditContext, MAX_AUDIT_CONTEXT, RecordEvent};
use serde_json::{Map, Value, json};

use crate::authentication::Caller;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::error::{Error, Kind, Result};

mod rights;
mod uses;

pub(crate) use rights::NO_CONTEXT;

/// Pauses before further attempts. The first has fresh facts about the keys. The others wait for a
/// replica that has not yet followed a change.
const PAUSES_MS: [u64; 7] = [0, 10, 20, 40, 80, 200, 1000];

/// Leaves room for the other fields of the audit context.
const MAX_PARAMETERS: usize = MAX_AUDIT_CONTEXT - 2048;

pub(crate) struct Call<'a> {
    pub(crate) cluster: Cluster<'a>,
    pub(crate) caller: Caller,
    principal_arn: String,
    action: &'a str,
    request_id: &'a str,
    parameters: RefCell<Map<String, Value>>,
    /// Whether cached facts about keys will do.
    may_be_cached: Cell<bool>,
    /// Whether an engine has recorded a use of a key for this attempt.
    is_recorded: Cell<bool>,
}

/// What an operation does, which decides how it is run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Uses keys. It relies on caches, and is repeated if they were wrong.
    Use,
    /// Describes or changes keys, as they are now.
    Manage,
}

impl<'a> Call<'a> {
    pub(crate) fn new(
        cluster: Cluster<'a>,
        caller: Caller,
        action: &'a str,
        request_id: &'a str,
    ) -> Self {
        let parameters = [("accessKeyId".to_owned(), caller.access_key().id.as_str().into())];
        Self {
            principal_arn: caller.principal().name.arn(&cluster.gateway.config.account),
            cluster,
            caller,
            action: &action[..action.floor_char_boundary(64)],
            request_id: &request_id[..request_id.floor_char_boundary(256)],
            parameters: RefCell::new(parameters.into_iter().collect()),
            may_be_cached: Cell::new(false),
            is_recorded: Cell::new(false),
        }
    }

    /// Runs the operation, and sees that it is on record. `name_of` names errors as the API does.
    pub(crate) async fn run<T>(
        &self,
        effect: Effect,
        name_of: fn(Kind) -> &'static str,
        operation: impl AsyncFn() -> Result<T>,
    ) -> Result<T> {
        self.may_be_cached.set(effect == Effect::Use);
        if effect == Effect::Manage {
            self.cluster.refresh().await?;
        }
        let mut pauses = PAUSES_MS.into_iter().filter(|_| effect == Effect::Use);
        let outcome = loop {
            self.is_recorded.set(false);
            match (operation().await, pauses.next()) {
                (Err(error), Some(pause)) if self.is_worth_repeating(&error) => {
                    self.bypass_cache();
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                }
                (outcome, _) => break outcome,
            }
        };
        match &outcome {
            Err(error) if error.kind.is_of_cluster() && effect == Effect::Use => {}
            _ if self.is_recorded.get() => {}
            Ok(_) => self.record("").await,
            Err(error) => self.record(name_of(error.kind)).await,
        }
        outcome
    }

    /// Whether fresh facts about the keys could change the outcome. A version that the gateway does
    /// not know may have been made through another one.
    pub(crate) fn is_worth_repeating(&self, error: &Error) -> bool {
        let is_unknown_version = error.kind == Kind::WrongCiphertext && error.refusal().is_none();
        error.is_disagreement() || is_unknown_version && self.may_be_cached()
    }

    /// From now on, keys are looked up anew.
    pub(crate) fn bypass_cache(&self) {
        self.may_be_cached.set(false);
    }

    pub(crate) fn may_be_cached(&self) -> bool {
        self.may_be_cached.get()
    }

    pub(crate) fn config(&self) -> &'a Config {
        &self.cluster.gateway.config
    }

    /// Adds a parameter to the audit record. It must be no secret.
    pub(crate) fn note(&self, name: &str, value: impl Into<Value>) {
        self.parameters.borrow_mut().insert(name.to_owned(), value.into());
    }

    /// A change can't be taken back if this fails, and the engines have their own record of it.
    async fn record(&self, error: &str) {
        let parameters = self.parameters();
        let event = RecordEvent { context: self.context(&parameters), error };
        if let Err(failure) = self.cluster.ask(&event).await {
            tracing::error!(
                action = self.action,
                principal = self.principal_arn,
                request = self.request_id,
                problem = failure.for_operators(),
                "a request is missing in the audit log",
            );
        }
    }

    fn parameters(&self) -> String {
        let text = serde_json::to_string(&*self.parameters.borrow()).unwrap_or_default();
        if text.len() <= MAX_PARAMETERS {
            return text;
        }
        let hash = HEXLOWER.encode(digest(&SHA256, text.as_bytes()).as_ref());
        json!({ "beginning": text[..text.floor_char_boundary(256)], "sha256": hash }).to_string()
    }

    fn context<'c>(&'c self, parameters: &'c str) -> AuditContext<'c> {
        AuditContext {
            service: self.caller.access_key().credential.api(),
            action: self.action,
            principal: &self.principal_arn,
            request_id: self.request_id,
            parameters,
        }
    }
}
