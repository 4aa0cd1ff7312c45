//! Whether the servers are set up so that no commit is lost.

use super::failure::Failure;
use super::host::Host;
use super::session::Session;
use super::{PATIENCE, Postgres, rows, statements};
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

impl Surveyed for Postgres {
    const NAME: &str = "PostgreSQL";

    /// Asks each host what it is, and the primary how it is set up.
    async fn survey(&self) -> Survey {
        let mut survey = Survey::default();
        let (mut primaries, mut others) = (Vec::new(), Vec::new());
        for host in &self.primary.hosts {
            match Session::open(host, &self.primary.login).await {
                Ok(session) => primaries.push(session),
                Err(failure) => others.push(format!("{host}: {failure}")),
            }
        }
        let Some(primary) = primaries.first() else {
            survey
                .problems
                .push(format!("no primary of PostgreSQL answers: {}", others.join("; ")));
            return survey;
        };
        // Two addresses of one server have the same timeline.
        if let Some(other) = primaries.iter().find(|other| other.timeline != primary.timeline) {
            survey.problems.push(format!(
                "both {} and {} take writes, so machines may go different ways: stop the old \
                 primary",
                primary.host, other.host
            ));
        }
        survey.remarks.push(format!("{}: it is the primary", primary.host));
        survey.remarks.append(&mut others);
        let has_network = self.primary.hosts.iter().any(|host| matches!(host, Host::Tcp { .. }));
        if has_network && self.primary.login.tls.is_none() {
            let risk = "without TLS, whoever is in the network can delete the cluster: set ca";
            survey.risks.push(risk.to_owned());
        }
        if let Err(failure) = self.survey_primary(primary, &mut survey).await {
            survey.problems.push(format!("{}: {failure}", primary.host));
        }
        survey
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
                "the user may not make the tables: CREATE SCHEMA AUTHORIZATION \"{user}\""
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
