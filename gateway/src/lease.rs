//! Elects the replica that writes to the API server and the engines.
//!
//! As in client-go, a Lease expires when it has not changed for its duration on the observer's own
//! clock, so the replicas' clocks need not agree.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::PostParams;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::api_server::ApiError;
use crate::health::SharedHealth;
use crate::manifests::short_hash;

const LEASE_SECONDS: i32 = 15;

/// A leader that can't renew for this long stops writing, well before another can take over.
const RENEW_TIMEOUT: Duration = Duration::from_secs(10);

const ATTEMPT_INTERVAL: Duration = Duration::from_secs(2);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) enum Role {
    /// The first attempt to acquire the Lease has not finished.
    #[default]
    Undecided,
    Follower,
    Leader,
}

pub(crate) struct Election {
    api: Api<Lease>,
    name: String,
    identity: String,
    /// The Lease's last content, and when this replica first read it.
    observed: Option<(LeaseSpec, Instant)>,
}

impl Election {
    pub(crate) fn new(client: kube::Client, namespace: &str, controller_name: &str) -> Self {
        let host = std::env::var("HOSTNAME").unwrap_or_default();
        let process = short_hash(format!("{} {}", std::process::id(), Timestamp::now()));
        Self {
            api: Api::namespaced(client, namespace),
            name: format!("hsm-gateway-{}", short_hash(controller_name)),
            identity: format!("{host}_{process}"),
            observed: None,
        }
    }

    /// Keeps acquiring or renewing the Lease, and publishes the outcome. Never returns.
    pub(crate) async fn run(&mut self, roles: &watch::Sender<Role>, health: &SharedHealth) {
        let mut deadline: Option<Instant> = None;
        let mut delay = Duration::ZERO;
        loop {
            let started = Instant::now() + delay;
            let limit = started + ATTEMPT_TIMEOUT;
            let attempt = timeout_at(deadline.map_or(limit, |it| it.min(limit)), async {
                sleep(delay).await;
                self.acquire().await
            });
            let result = attempt.await.unwrap_or(Err(ApiError::Timeout));
            if let Ok(is_held) = result {
                deadline = is_held.then_some(started + RENEW_TIMEOUT);
            }
            deadline = deadline.filter(|deadline| Instant::now() < *deadline);
            delay = ATTEMPT_INTERVAL;

            let role = if deadline.is_some() { Role::Leader } else { Role::Follower };
            if roles.send_if_modified(|old| std::mem::replace(old, role) != role) {
                tracing::info!(?role, lease = self.name, "this replica's role has changed");
            }
            // A conflict only means that another replica was faster.
            let error = result.err().filter(|error| error.code() != Some(409));
            let mut health = health.borrow_mut();
            health.is_leader = role == Role::Leader;
            health.is_disconnected = error.as_ref().is_some_and(|error| error.code().is_none());
            let message = error.map(|error| self.explain(&error));
            if let Some(message) = message.as_ref().filter(|_| message != health.lease_error) {
                tracing::warn!("{message}");
            }
            health.lease_error = message;
        }
    }

    /// Returns whether this replica now holds the Lease.
    async fn acquire(&mut self) -> Result<bool, ApiError> {
        let lease = self.api.get_opt(&self.name).await?.unwrap_or_default();
        // The holder of a deleted Lease still leads, so its last content remains in force.
        if let Some(spec) = &lease.spec
            && self.observed.as_ref().is_none_or(|(old, _)| old != spec)
        {
            self.observed = Some((spec.clone(), Instant::now()));
        }
        if let Some((spec, since)) = &self.observed
            && spec.holder_identity.as_ref().is_some_and(|it| *it != self.identity)
            && since.elapsed().as_secs_f64() < f64::from(spec.lease_duration_seconds.unwrap_or(0))
        {
            return Ok(false);
        }
        self.write(lease, Some(LEASE_SECONDS), &PostParams::default()).await.map(|()| true)
    }

    /// Lets another replica take over at once. This one must have stopped writing.
    pub(crate) async fn release(&self) {
        let release = async {
            let lease = self.api.get(&self.name).await?;
            let holder = lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_ref());
            if holder != Some(&self.identity) {
                return Ok(());
            }
            self.write(lease, None, &PostParams::default()).await
        };
        let result = timeout(ATTEMPT_INTERVAL, release).await.unwrap_or(Err(ApiError::Timeout));
        if let Err(error) = result {
            tracing::warn!(%error, "can't release the Lease; it will expire");
        }
    }

    /// Takes the Lease from its holder for a minute, and waits for that replica to notice.
    pub(crate) async fn seize(&self) -> Result<(), ApiError> {
        self.overwrite(Some(60), &PostParams::default()).await?;
        sleep(2 * ATTEMPT_INTERVAL).await;
        Ok(())
    }

    /// Writes the Lease in a dry run.
    pub(crate) async fn check(&self) -> Result<(), ApiError> {
        self.overwrite(None, &PostParams { dry_run: true, field_manager: None }).await
    }

    async fn overwrite(&self, seconds: Option<i32>, params: &PostParams) -> Result<(), ApiError> {
        let attempts = async {
            loop {
                let lease = self.api.get_opt(&self.name).await?.unwrap_or_default();
                match self.write(lease, seconds, params).await {
                    Err(error) if error.code() == Some(409) => {}
                    result => return result,
                }
            }
        };
        timeout(RENEW_TIMEOUT, attempts).await.unwrap_or(Err(ApiError::Timeout))
    }

    pub(crate) fn explain(&self, error: &ApiError) -> String {
        let advice = match error.code() {
            Some(403) => "; allow the controller's service account to get, create and update it",
            _ => "",
        };
        format!("can't use the Lease {}: {error}{advice}", self.name)
    }

    /// Holds the Lease for `seconds`, or frees it. Fails if it has changed since `lease` was read.
    async fn write(
        &self,
        mut lease: Lease,
        seconds: Option<i32>,
        params: &PostParams,
    ) -> Result<(), ApiError> {
        lease.metadata.name = Some(self.name.clone());
        lease.spec = Some(LeaseSpec {
            holder_identity: seconds.map(|_| self.identity.clone()),
            lease_duration_seconds: seconds,
            renew_time: Some(MicroTime(Timestamp::now())),
            ..LeaseSpec::default()
        });
        match lease.metadata.resource_version {
            Some(_) => self.api.replace(&self.name, params, &lease).await?,
            None => self.api.create(params, &lease).await?,
        };
        Ok(())
    }
}

/// Runs `job` for the current role, and cancels and restarts it at each change. Returns if it does.
pub(crate) async fn for_each_role(
    mut roles: watch::Receiver<Role>,
    mut job: impl AsyncFnMut(Role),
) {
    loop {
        let role = *roles.borrow_and_update();
        tokio::select! {
            biased;
            result = roles.changed() => if result.is_err() {
                return;
            },
            () = job(role), if role != Role::Undecided => return,
        }
    }
}
