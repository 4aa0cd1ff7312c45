//! One operation for an authenticated caller: its attempts, and its outcome.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::time::Instant;

use crate::authentication::Caller;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::error::{Error, Kind, Result};

mod audit;
mod rights;
mod uses;

pub(crate) use rights::NO_CONTEXT;

/// Pauses before further attempts. The first has fresh facts about the keys. The others wait for a
/// replica that has not yet followed a change.
const PAUSES_MS: [u64; 7] = [0, 10, 20, 40, 80, 200, 1000];

pub(crate) struct Call<'a> {
    pub(crate) cluster: Cluster<'a>,
    pub(crate) caller: Caller,
    principal_arn: String,
    action: &'a str,
    request_id: &'a str,
    /// Names errors for the audit log.
    name_of: fn(Kind) -> &'static str,
    parameters: RefCell<Map<String, Value>>,
    /// Whether cached facts about keys will do.
    may_be_cached: Cell<bool>,
    /// Whether an engine has recorded a use of a key for this attempt.
    is_recorded: Cell<bool>,
    /// What was wrong with an input of this attempt, which has a reply all the same.
    failed_input: Cell<Option<Kind>>,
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
        name_of: fn(Kind) -> &'static str,
    ) -> Self {
        let parameters = [("accessKeyId".to_owned(), caller.access_key().id.as_str().into())];
        Self {
            principal_arn: caller.principal().name.arn(&cluster.gateway.config.account),
            cluster,
            caller,
            action: &action[..action.floor_char_boundary(64)],
            request_id: &request_id[..request_id.floor_char_boundary(256)],
            name_of,
            parameters: RefCell::new(parameters.into_iter().collect()),
            may_be_cached: Cell::new(false),
            is_recorded: Cell::new(false),
            failed_input: Cell::new(None),
        }
    }

    /// Runs the operation, and sees that it is on record.
    pub(crate) async fn run<T>(
        &self,
        effect: Effect,
        operation: impl AsyncFn() -> Result<T>,
    ) -> Result<T> {
        self.may_be_cached.set(effect == Effect::Use);
        if effect == Effect::Manage {
            self.cluster.refresh().await?;
        }
        // A refusal is a better answer than a timeout, so an attempt must have time left.
        let mut pauses = PAUSES_MS.into_iter().map(Duration::from_millis).filter(|&pause| {
            effect == Effect::Use && Instant::now() + 2 * pause < self.cluster.deadline
        });
        let outcome = loop {
            self.is_recorded.set(false);
            self.failed_input.set(None);
            let outcome = operation().await;
            let is_worth_it = outcome.as_ref().is_err_and(|error| self.is_worth_repeating(error));
            let Some(pause) = is_worth_it.then(|| pauses.next()).flatten() else { break outcome };
            self.bypass_cache();
            tokio::time::sleep(pause).await;
        };
        match (&outcome, self.failed_input.get()) {
            (Err(error), _) if error.is_outage() && effect == Effect::Use => {}
            (&Err(Error { kind, .. }), _) | (_, Some(kind)) => {
                self.record((self.name_of)(kind)).await;
            }
            (Ok(_), None) if self.is_recorded.get() => {}
            (Ok(_), None) => self.record("").await,
        }
        outcome
    }

    /// Passes on the result of a step before [`Call::run`], and sees that a refusal is on record.
    pub(crate) async fn check<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error) = &result {
            self.record((self.name_of)(error.kind)).await;
        }
        result
    }

    /// Has the call recorded as refused, although it has a reply.
    pub(crate) fn fail_input(&self, kind: Kind) {
        self.failed_input.set(Some(kind));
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
}
