//! Runs one operation for an authenticated caller, with retries and auditing.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::time::Instant;

use crate::authentication::Caller;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::error::{Error, Kind, Result};

mod audit;
mod authorization;
mod crypto;

pub(crate) use authorization::{Access, ConditionValues};
pub(crate) use crypto::SignInput;

/// Delays before retries. The first retry only bypasses the cache. Later ones wait for a replica
/// that has not yet applied a change.
const RETRY_DELAYS_MS: [u64; 7] = [0, 10, 20, 40, 80, 200, 1000];

/// The context of one authenticated API call.
pub(crate) struct Call<'a> {
    pub(crate) cluster: Cluster<'a>,
    pub(crate) caller: Caller,
    principal_arn: String,
    action: &'a str,
    request_id: &'a str,
    /// Maps an error to its name in the audit log.
    error_name: fn(Kind) -> &'static str,
    parameters: RefCell<Map<String, Value>>,
    /// Whether cached key metadata may be used.
    allow_cached: Cell<bool>,
    /// Whether an engine has already audited this attempt as a key use.
    is_audited: Cell<bool>,
    /// The error of a failed input, if this attempt still returns a reply (as a batch does).
    failed_input: Cell<Option<Kind>>,
}

/// The class of an operation, which determines caching, retries and how long its record is kept.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OperationClass {
    /// Uses keys. Relies on cached metadata, and is retried if that was stale.
    Use,
    /// Describes keys. Always reads current metadata, and is not retried.
    Read,
    /// Changes keys. Runs like `Read`, and gets a management record, which key use never evicts.
    Change,
}

impl<'a> Call<'a> {
    pub(crate) fn new(
        cluster: Cluster<'a>,
        caller: Caller,
        action: &'a str,
        request_id: &'a str,
        error_name: fn(Kind) -> &'static str,
    ) -> Self {
        let parameters = [("accessKeyId".to_owned(), caller.access_key().id.as_str().into())];
        Self {
            principal_arn: caller.principal().name.arn(&cluster.gateway.config.account),
            cluster,
            caller,
            action: &action[..action.floor_char_boundary(64)],
            request_id: &request_id[..request_id.floor_char_boundary(256)],
            error_name,
            parameters: RefCell::new(parameters.into_iter().collect()),
            allow_cached: Cell::new(false),
            is_audited: Cell::new(false),
            failed_input: Cell::new(None),
        }
    }

    /// Runs the operation, and ensures that it is audited.
    pub(crate) async fn run<T>(
        &self,
        class: OperationClass,
        operation: impl AsyncFn() -> Result<T>,
    ) -> Result<T> {
        self.allow_cached.set(class == OperationClass::Use);
        if class != OperationClass::Use {
            self.cluster.refresh().await?;
        }
        // Retry only if enough time is left: the original error is more useful than a timeout.
        let mut delays = RETRY_DELAYS_MS.into_iter().map(Duration::from_millis).filter(|&delay| {
            class == OperationClass::Use && Instant::now() + 2 * delay < self.cluster.deadline
        });
        let outcome = loop {
            self.is_audited.set(false);
            self.failed_input.set(None);
            let outcome = operation().await;
            let should_retry = outcome.as_ref().is_err_and(|error| self.is_retryable(error));
            let Some(delay) = should_retry.then(|| delays.next()).flatten() else { break outcome };
            self.bypass_cache();
            tokio::time::sleep(delay).await;
        };
        match (&outcome, self.failed_input.get()) {
            (Err(error), _) if error.is_outage() && class == OperationClass::Use => {}
            (&Err(Error { kind, .. }), _) | (_, Some(kind)) => {
                self.record(class, self.action, (self.error_name)(kind)).await;
            }
            (Ok(_), None) if self.is_audited.get() && class != OperationClass::Change => {}
            (Ok(_), None) => self.record(class, self.action, "").await,
        }
        outcome
    }

    /// Returns the result of a step that precedes [`Call::run`], and audits it if it is an error.
    pub(crate) async fn audit_error<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error) = &result {
            self.record(OperationClass::Read, self.action, (self.error_name)(error.kind)).await;
        }
        result
    }

    /// Audits a change that a key use has caused, under the name `action`.
    pub(crate) async fn audit_change<T>(&self, action: &str, result: Result<T>) -> Result<T> {
        let error = result.as_ref().err().map_or("", |error| (self.error_name)(error.kind));
        self.record(OperationClass::Change, action, error).await;
        result
    }

    /// Marks the call as failed in the audit log, although it returns a reply.
    pub(crate) fn record_failed_input(&self, kind: Kind) {
        self.failed_input.set(Some(kind));
    }

    /// Returns whether current key metadata could change the outcome. An unknown key version may
    /// have been created through another gateway.
    pub(crate) fn is_retryable(&self, error: &Error) -> bool {
        let is_unknown_version = error.kind == Kind::WrongCiphertext && error.refusal().is_none();
        error.is_key_state_mismatch() || is_unknown_version && self.allow_cached()
    }

    /// Makes all further key lookups of this call bypass the cache.
    pub(crate) fn bypass_cache(&self) {
        self.allow_cached.set(false);
    }

    pub(crate) fn allow_cached(&self) -> bool {
        self.allow_cached.get()
    }

    pub(crate) fn config(&self) -> &'a Config {
        &self.cluster.gateway.config
    }
}
