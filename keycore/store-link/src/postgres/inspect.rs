//! Whether the servers are set up so that no commit is lost.

use super::error::Failure;
use super::host::Host;
use super::session::Session;
use super::{PATIENCE, Postgres, rows, statements};
use crate::credentials::{Tls, expiry_warning};
use crate::printable::printable;
use crate::shared::{Look, Survey, Surveyed};

const SETTINGS: &str = "
    SELECT current_setting('fsync')::bool, current_setting('synchronous_commit'),
           current_setting('synchronous_standby_names') <> ''";

/// Whether all tables exist, and whether the user may make them and change them.
const RIGHTS: &str = "
    SELECT count(to_regclass(name)) = count(*),
           coalesce(has_schema_privilege(current_schema(), 'CREATE'), false),
           coalesce(bool_and(has_table_privilege(to_regclass(name), privilege)), true)
    FROM unnest(ARRAY['hsm_head', 'hsm_commits', 'hsm_records', 'hsm_machines']) AS name,
         unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege";

/// When the user's password expires, in seconds since 1970. Gives no row if it never does.
const PASSWORD_EXPIRY: &str = "
    SELECT extract(epoch FROM rolvaliduntil)::bigint FROM pg_roles
    WHERE rolname = session_user AND isfinite(rolvaliduntil)";

impl Surveyed for Postgres {
    const NAME: &str = "PostgreSQL";

    /// Asks each host what it is, and the primary how it is set up.
    async fn survey(&self) -> Survey {
        let mut survey = Survey::default();
        let (servers, mut others) = self.primary.servers(true).await;
        let mut primaries = Vec::new();
        for server in &servers {
            let (host, login) = (&server.host, &self.primary.login);
            let mut probed = Session::is_multiplexed(server, login).await;
            if let Err(Failure::Silent(took)) = probed {
                // Once more, with longer timeouts.
                login.slowdown.record(false, took);
                probed = Session::is_multiplexed(server, login).await;
            }
            match probed {
                Ok(true) => survey.problems.push(format!(
                    "{host} is a pooler in transaction mode, where the link's settings reach \
                     other clients: connect directly, or use session mode"
                )),
                Ok(false) => match Session::open(server, login).await {
                    Ok(session) => primaries.push(session),
                    Err(failure) => others.push(format!("{host}: {failure}")),
                },
                Err(failure) => others.push(format!("{host}: {failure}")),
            }
        }
        if primaries.is_empty() && !survey.problems.is_empty() {
            return survey;
        }
        let Some(primary) = primaries.first() else {
            survey.problems.push(format!("no PostgreSQL primary responds: {}", others.join("; ")));
            return survey;
        };
        // Two addresses of one server have the same timeline.
        if let Some(other) = primaries.iter().find(|other| other.timeline != primary.timeline) {
            survey.problems.push(format!(
                "both {} and {} accept writes, so machines may diverge: stop the old primary",
                primary.host, other.host
            ));
        }
        survey.remarks.push(format!("{}: it is the primary", primary.host));
        survey.remarks.append(&mut others);
        let has_network = self.primary.hosts.iter().any(|host| matches!(host, Host::Tcp { .. }));
        if has_network && self.primary.login.tls.is_none() {
            let risk = "without TLS, anyone on the network can delete the cluster: set ca";
            survey.risks.push(risk.to_owned());
        }
        if let Err(failure) = self.survey_primary(primary, &mut survey).await {
            survey.problems.push(format!("{}: {failure}", primary.host));
        }
        survey
    }

    async fn expiring(&self) -> Vec<String> {
        let login = &self.primary.login;
        let mut warnings = login.tls.as_ref().map(Tls::warnings).unwrap_or_default();
        let Some(password) = &login.password else { return warnings };
        warnings.extend(password.warning());
        let end = self.call(async |session| {
            let rows = session.rows(PASSWORD_EXPIRY, &[], PATIENCE).await?;
            Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
        });
        if let Ok(Some(end)) = end.await {
            warnings.extend(expiry_warning(&format!("the password of {}", login.user), end));
        }
        warnings
    }
}

impl Postgres {
    async fn survey_primary(&self, primary: &Session, survey: &mut Survey) -> Result<(), Failure> {
        let user = &self.primary.login.user;
        let settings = primary.row(SETTINGS, &[], PATIENCE).await?;
        let mut lost = |when: &str| survey.risks.push(format!("commits can be lost {when}"));
        if !settings.try_get::<_, bool>(0)? {
            lost("in a power cut, because fsync is off: turn it on");
        }
        let level: &str = settings.try_get(1)?;
        if !matches!(level, "on" | "remote_apply") {
            lost(&format!(
                "in a crash or failover, because synchronous_commit is {}: ALTER ROLE \"{user}\" \
                 SET synchronous_commit = on",
                printable(level)
            ));
        }
        if !settings.try_get::<_, bool>(2)? {
            lost(
                "with the primary, because it has no synchronous standby: set \
                 synchronous_standby_names, unless its storage is replicated",
            );
        }
        let rights = primary.row(RIGHTS, &[], PATIENCE).await?;
        match (rights.try_get(0)?, rights.try_get(1)?, rights.try_get(2)?) {
            (_, _, false) => survey.problems.push(format!(
                "the user may not change the tables: GRANT SELECT, INSERT, UPDATE, DELETE ON \
                 hsm_head, hsm_commits, hsm_records, hsm_machines TO \"{user}\""
            )),
            (false, false, _) => survey.problems.push(format!(
                "the user may not create the tables: CREATE SCHEMA AUTHORIZATION \"{user}\""
            )),
            (false, true, _) => {
                primary.run(statements::WRITE, PATIENCE).await?;
                survey.look = Some(Look { head: None, machines: Vec::new() });
            }
            (true, _, _) => {
                let row = primary.row(statements::LOOK, &[self.cluster()], PATIENCE).await?;
                survey.look = Some(rows::look(&row)?);
            }
        }
        Ok(())
    }
}
