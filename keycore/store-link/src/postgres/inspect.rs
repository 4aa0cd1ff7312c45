//! Checks whether the servers are configured so that no commit can be lost.

use keycore_service::expiry::Expiry;

use super::error::CallError;
use super::host::Host;
use super::session::Session;
use super::{Postgres, STATEMENT_TIMEOUT, rows, statements};
use crate::credentials::expiry_warning;
use crate::printable::printable;
use crate::shared::{Inspect, Inspection, PollResult, Unreachable};

const SETTINGS: &str = "
    SELECT current_setting('fsync')::bool, current_setting('synchronous_commit'),
           current_setting('synchronous_standby_names')";

/// Whether all tables exist, and whether the user may create and modify them.
const PRIVILEGES: &str = "
    SELECT count(to_regclass(name)) = count(*),
           coalesce(has_schema_privilege(current_schema(), 'CREATE'), false),
           coalesce(bool_and(has_table_privilege(to_regclass(name), privilege)), true)
    FROM unnest(ARRAY['hsm_head', 'hsm_commits', 'hsm_records', 'hsm_machines']) AS name,
         unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege";

/// When the user's password expires, in seconds since 1970. Returns no row if it never does.
const PASSWORD_EXPIRY: &str = "
    SELECT extract(epoch FROM rolvaliduntil)::bigint FROM pg_roles
    WHERE rolname = session_user AND isfinite(rolvaliduntil)";

impl Inspect for Postgres {
    const NAME: &str = "PostgreSQL";

    /// Determines the role of each host, and checks the primary's settings.
    async fn inspect(&self) -> Inspection {
        let mut inspection = Inspection::default();
        let (servers, mut non_primaries) = self.primary.servers(true).await;
        let mut primaries = Vec::new();
        for server in &servers {
            let host = &server.host;
            let login = &self.primary.login;
            let mut probed = Session::is_multiplexed(server, login).await;
            if let Err(CallError::TimedOut(elapsed)) = probed {
                // Retry with longer timeouts.
                login.timeouts.record(false, elapsed);
                probed = Session::is_multiplexed(server, login).await;
            }
            match probed {
                Ok(true) => inspection.problems.push(format!(
                    "{host} is a pooler in transaction mode, where the link's settings reach \
                     other clients: connect directly, or use session mode"
                )),
                Ok(false) => match Session::open(server, login).await {
                    Ok(session) => primaries.push(session),
                    Err(error) => non_primaries.push(format!("{host}: {error}")),
                },
                Err(error) => non_primaries.push(format!("{host}: {error}")),
            }
        }
        if primaries.is_empty() && !inspection.problems.is_empty() {
            return inspection;
        }
        let Some(primary) = primaries.first() else {
            inspection
                .problems
                .push(format!("no PostgreSQL primary responds: {}", non_primaries.join("; ")));
            return inspection;
        };
        // Two addresses of one server have the same timeline.
        if let Some(other) = primaries.iter().find(|other| other.timeline != primary.timeline) {
            inspection.problems.push(format!(
                "both {} and {} accept writes, so machines may diverge: stop the old primary",
                primary.host, other.host
            ));
        }
        inspection.notes.push(format!("{}: it is the primary", primary.host));
        inspection.notes.append(&mut non_primaries);
        if let Some(tls) = &self.primary.login.tls {
            inspection.notes.extend(tls.old_key_note());
        }
        let has_network = self.primary.hosts.iter().any(|host| matches!(host, Host::Tcp { .. }));
        if has_network && self.primary.login.tls.is_none() {
            let risk = "without TLS, anyone on the network can delete the cluster: set ca";
            inspection.warnings.push(risk.to_owned());
        }
        if let Err(error) = self.inspect_primary(primary, &mut inspection).await {
            inspection.problems.push(format!("{}: {error}", primary.host));
        }
        inspection
    }

    async fn expiry_warnings(&self) -> Vec<String> {
        let login = &self.primary.login;
        let mut warnings = match &login.tls {
            Some(tls) => tls.warnings().await,
            None => Vec::new(),
        };
        let Some(password) = &login.password else { return warnings };
        warnings.extend(password.warning().await);
        let expires_at = self.call(async |session| {
            let rows = session.rows(PASSWORD_EXPIRY, &[], STATEMENT_TIMEOUT).await?;
            Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
        });
        if let Ok(expires_at) = expires_at.await {
            self.password_expiry.set(expires_at);
        }
        if let Some(expires_at) = self.password_expiry.get() {
            let subject = format!("the password of {}", login.user);
            warnings.extend(expiry_warning(&Expiry::new(subject, None, expires_at)));
        }
        warnings
    }

    async fn try_connect(&self) -> Result<(), Unreachable> {
        self.primary.try_connect().await
    }
}

impl Postgres {
    async fn inspect_primary(
        &self,
        primary: &Session,
        inspection: &mut Inspection,
    ) -> Result<(), CallError> {
        let user = &self.primary.login.user;
        let settings = primary.row(SETTINGS, &[], STATEMENT_TIMEOUT).await?;
        let mut warn_of_loss =
            |when: &str| inspection.warnings.push(format!("commits can be lost {when}"));
        if !settings.try_get::<_, bool>(0)? {
            warn_of_loss("in a power cut, because fsync is off: turn it on");
        }
        let level: &str = settings.try_get(1)?;
        if !matches!(level, "on" | "remote_apply") {
            warn_of_loss(&format!(
                "in a crash or failover, because synchronous_commit is {}: ALTER ROLE \"{user}\" \
                 SET synchronous_commit = on",
                printable(level)
            ));
        }
        let standbys: &str = settings.try_get(2)?;
        if standbys.contains('*') {
            warn_of_loss(
                "with the primary, because `*` in synchronous_standby_names also matches clients \
                 that can't be promoted, such as pg_receivewal: list the standbys by name",
            );
        } else if standbys.is_empty() {
            warn_of_loss(
                "with the primary, because it has no synchronous standby: set \
                 synchronous_standby_names, unless its storage is replicated",
            );
        }
        let privileges = primary.row(PRIVILEGES, &[], STATEMENT_TIMEOUT).await?;
        match (privileges.try_get(0)?, privileges.try_get(1)?, privileges.try_get(2)?) {
            (_, _, false) => inspection.problems.push(format!(
                "the user may not change the tables: GRANT SELECT, INSERT, UPDATE, DELETE ON \
                 hsm_head, hsm_commits, hsm_records, hsm_machines TO \"{user}\""
            )),
            (false, false, _) => inspection.problems.push(format!(
                "the user may not create the tables: CREATE SCHEMA AUTHORIZATION \"{user}\""
            )),
            (false, true, _) => {
                primary.run(statements::WRITE, STATEMENT_TIMEOUT).await?;
                inspection.poll = Some(PollResult { head: None, machines: Vec::new() });
            }
            (true, _, _) => {
                let row =
                    primary.row(statements::POLL, &[self.cluster()], STATEMENT_TIMEOUT).await?;
                inspection.poll = Some(rows::poll_result(&row)?);
                let fault = self.probe(primary).await?;
                inspection.problems.extend(fault.map(|fault| fault.to_string()));
            }
        }
        Ok(())
    }
}
