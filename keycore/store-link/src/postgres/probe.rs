//! Tests whether PostgreSQL would accept a commit, without changing anything.

use tokio_postgres::error::SqlState;

use super::error::CallError;
use super::session::Session;
use super::{Postgres, STATEMENT_TIMEOUT};
use crate::shared::WriteFault;

/// Writes a temporary file of about 50 kB to the tablespace of the records. A rolled-back insert
/// would leave dead rows, and fail only until the next vacuum.
const WRITE_FILE: &str = "
    SET LOCAL work_mem = '64kB';
    SELECT set_config('temp_tablespaces', coalesce(min(quote_ident(spcname)), ''), true)
    FROM pg_class JOIN pg_tablespace ON pg_tablespace.oid = reltablespace
    WHERE pg_class.oid = 'hsm_records'::regclass AND has_tablespace_privilege(spcname, 'CREATE');
    SELECT count(*) FROM generate_series(1, 4096)";

impl Postgres {
    /// Takes the locks, and uses the privileges and the disk, that a commit needs. Each table has
    /// its own transaction, so that the probe can't deadlock with an administrator's.
    pub(super) async fn probe(&self, session: &Session) -> Result<Option<WriteFault>, CallError> {
        // A `ClusterName` has no character that needs quoting.
        let head = format!(
            "UPDATE hsm_head SET revision = revision, id = id WHERE false;
             SELECT FROM hsm_head WHERE cluster = '{}' FOR NO KEY UPDATE",
            self.cluster
        );
        let commits = "
            INSERT INTO hsm_commits SELECT * FROM hsm_commits WHERE false;
            DELETE FROM hsm_commits WHERE false";
        let records = "
            INSERT INTO hsm_records SELECT * FROM hsm_records WHERE false;
            UPDATE hsm_records SET version = version, tags = tags, sealed = sealed WHERE false;
            DELETE FROM hsm_records WHERE false";
        let machines = "UPDATE hsm_machines SET entry = entry WHERE false";
        for (table, statements) in [
            ("hsm_head", head.as_str()),
            ("hsm_commits", commits),
            ("hsm_records", records),
            ("hsm_machines", machines),
            ("hsm_records", WRITE_FILE),
        ] {
            match rehearse(session, statements).await {
                Err(error) if error.is(&SqlState::LOCK_NOT_AVAILABLE) => {
                    let reason = format!(
                        "lock timeout in PostgreSQL: another session locks {table}; see pg_locks"
                    );
                    // Only the heartbeats wait for that table.
                    return Ok(Some(if statements == machines {
                        WriteFault::Failed(reason)
                    } else {
                        WriteFault::Locked(reason)
                    }));
                }
                // `temp_file_limit` does not apply to commits.
                Err(error) if error.is(&SqlState::CONFIGURATION_LIMIT_EXCEEDED) => {}
                Err(error) if error.is_refusal() => {
                    return Ok(Some(WriteFault::Failed(format!("PostgreSQL refuses: {error}"))));
                }
                outcome => outcome?,
            }
        }
        Ok(None)
    }
}

/// Runs statements and rolls them back. They are one message, so a frozen machine holds no lock.
async fn rehearse(session: &Session, statements: &str) -> Result<(), CallError> {
    // Well above `lock_timeout`, so that a slow server still reports the lock.
    let time_limit = 2 * STATEMENT_TIMEOUT;
    let outcome = session.run(&format!("BEGIN; {statements}; ROLLBACK"), time_limit).await;
    if let Err(CallError::RolledBack { .. }) = outcome {
        session.run("ROLLBACK", time_limit).await?;
    }
    outcome
}
