//! The SQL on the cluster's tables. `$1` is always the name of the cluster.
//!
//! `pg_logical_emit_message` turns a read into a write: it adds a few bytes to the write-ahead log,
//! so the answer waits for the synchronous standby. It locks nothing and leaves nothing to vacuum.

/// Creates the tables. The lock makes this safe for concurrent machines; its number spells
/// `hsm-link`.
pub(super) const CREATE: &str = concat!(
    "SELECT pg_advisory_xact_lock(x'68736d2d6c696e6b'::bigint);\n",
    include_str!("tables.sql")
);

/// A write that changes nothing.
pub(super) const WRITE: &str = "SELECT pg_logical_emit_message(true, 'hsm', '')";

/// Revision and id of the head, the machines, and whether the server has become read-only.
pub(super) const POLL: &str = "
    SELECT revision, id,
           ARRAY(SELECT entry FROM hsm_machines WHERE cluster = $1 ORDER BY number LIMIT 1024),
           current_setting('transaction_read_only')::bool
    FROM pg_logical_emit_message(true, 'hsm', '') LEFT JOIN hsm_head ON cluster = $1";

/// Revision and id of the head, and whether there is a commit with the revision `$2` and id `$3`.
pub(super) const OUTCOME: &str = "
    SELECT revision, id,
           EXISTS (SELECT FROM hsm_commits WHERE cluster = $1 AND revision = $2 AND id = $3)
    FROM pg_logical_emit_message(true, 'hsm', '') LEFT JOIN hsm_head ON cluster = $1";

/// Revision and id of the head, and the number of records. Returns no row if there is no head.
pub(super) const COUNT: &str = "
    SELECT revision, id, (SELECT count(*) FROM hsm_records WHERE cluster = $1)
    FROM hsm_head WHERE cluster = $1 AND revision IS NOT NULL";

/// The record with the key `$2`.
pub(super) const RECORD: &str = "
    SELECT key, version, tags, sealed FROM hsm_records WHERE cluster = $1 AND key = $2";

/// The commits after `$2` up to `$3` that begin within the first 4 MiB.
pub(super) const COMMITS: &str = "
    SELECT content
    FROM (SELECT revision, content, sum(octet_length(content)) OVER (ORDER BY revision) AS bytes
          FROM hsm_commits WHERE cluster = $1 AND revision > $2 AND revision <= $3) AS following
    WHERE bytes - octet_length(content) < 4194304
    ORDER BY revision";

/// Applies a commit. Returns whether it did, and whether only a missing record prevented it.
///
/// It is one statement, so that a machine that freezes or is cut off holds no lock.
///
/// * `$2` to `$5`: revision, id, the id before, content
/// * `$6`: how many commits are kept
/// * `$7`, `$8`: whether all records are deleted, or the keys of those that are
/// * `$9`, `$10`: keys and content of the records that are resealed
/// * `$11` to `$14`: the columns of the records that are written
pub(super) const COMMIT: &str = "
    WITH found AS (
        SELECT count(*) = cardinality($9) AS is_complete
        FROM hsm_records WHERE cardinality($9) > 0 AND cluster = $1 AND key = ANY ($9)
    ), moved AS (
        UPDATE hsm_head SET revision = $2, id = $3
        WHERE cluster = $1 AND revision = $2 - 1 AND id = $4 AND (SELECT is_complete FROM found)
        RETURNING cluster
    ), added AS (
        INSERT INTO hsm_commits SELECT cluster, $2, $3, $5 FROM moved
    ), dropped AS (
        DELETE FROM hsm_commits
        WHERE EXISTS (SELECT FROM moved) AND cluster = $1 AND revision = $2 - $6
    ), deleted AS (
        DELETE FROM hsm_records
        WHERE EXISTS (SELECT FROM moved) AND cluster = $1 AND ($7 OR key = ANY ($8))
    ), resealed AS (
        UPDATE hsm_records SET version = $2, sealed = $10[array_position($9, key)]
        WHERE EXISTS (SELECT FROM moved) AND cluster = $1 AND key = ANY ($9)
    ), written AS (
        INSERT INTO hsm_records SELECT * FROM moved, unnest($11, $12, $13, $14)
        ON CONFLICT (cluster, key) DO UPDATE
        SET version = excluded.version, tags = excluded.tags, sealed = excluded.sealed
    )
    SELECT EXISTS (SELECT FROM moved),
           NOT is_complete
           AND EXISTS (SELECT FROM hsm_head WHERE cluster = $1 AND revision = $2 - 1 AND id = $4)
    FROM found";

/// Inserts the entry `$3` of machine `$2`. Returns a row if the machine had no entry, or already
/// had this one.
pub(super) const ADD_MACHINE: &str = "
    INSERT INTO hsm_machines VALUES ($1, $2, $3)
    ON CONFLICT (cluster, number) DO UPDATE SET entry = $3 WHERE hsm_machines.entry = $3
    RETURNING true";

/// Replaces the entry `$4` of machine `$2` with `$3`. Returns a row if the stored entry was either
/// of them.
pub(super) const REPLACE_MACHINE: &str = "
    UPDATE hsm_machines SET entry = $3 WHERE cluster = $1 AND number = $2 AND entry IN ($3, $4)
    RETURNING true";

pub(super) const REMOVE_MACHINE: &str = "
    WITH removed AS (DELETE FROM hsm_machines WHERE cluster = $1 AND number = $2)
    SELECT pg_logical_emit_message(true, 'hsm', '')";

/// Takes a snapshot for a full copy. It locks no row, so it may wait long for a slow engine.
pub(super) const BEGIN_COPY: &str = "
    BEGIN ISOLATION LEVEL REPEATABLE READ;
    SET LOCAL idle_in_transaction_session_timeout = '5min'";

/// Reads the commit at the head. Returns no row if there is no head.
pub(super) const LAST_COMMIT: &str = "
    SELECT content FROM hsm_head LEFT JOIN hsm_commits USING (cluster, revision)
    WHERE cluster = $1 AND revision IS NOT NULL";

pub(super) const OPEN_RECORDS: &str = "
    DECLARE records NO SCROLL CURSOR FOR
    SELECT key, version, tags, sealed FROM hsm_records WHERE cluster = $1 ORDER BY key";

pub(super) const NEXT_RECORDS: &str = "FETCH 1024 FROM records";

/// Makes `$2` the current publication. Returns a row on success, which requires that there is no
/// head.
pub(super) const BEGIN_PUBLICATION: &str = "
    INSERT INTO hsm_head (cluster, publication) VALUES ($1, $2)
    ON CONFLICT (cluster) DO UPDATE SET publication = $2 WHERE hsm_head.revision IS NULL
    RETURNING true";

/// Writes the records in `$3` to `$6` and returns a row, if `$2` is the current publication.
pub(super) const PUBLISH: &str = "
    WITH own AS (
        SELECT cluster FROM hsm_head WHERE cluster = $1 AND publication = $2 FOR UPDATE
    ), written AS (
        INSERT INTO hsm_records SELECT * FROM own, unnest($3, $4, $5, $6)
        ON CONFLICT (cluster, key) DO UPDATE
        SET version = excluded.version, tags = excluded.tags, sealed = excluded.sealed
    )
    SELECT true FROM own";

/// Writes the first commit and returns a row, if `$2` is the current publication. `$3` to `$5` are
/// the commit's revision, id and content.
pub(super) const END_PUBLICATION: &str = "
    WITH moved AS (
        UPDATE hsm_head SET revision = $3, id = $4, publication = NULL
        WHERE cluster = $1 AND publication = $2
        RETURNING cluster
    )
    INSERT INTO hsm_commits SELECT cluster, $3, $4, $5 FROM moved RETURNING true";

/// Deletes the head and the machines and returns a row, if the head has revision `$2` and id `$3`.
pub(super) const REMOVE_HEAD: &str = "
    WITH removed AS (
        DELETE FROM hsm_head WHERE cluster = $1 AND revision = $2 AND id = $3 RETURNING true
    ), machines AS (
        DELETE FROM hsm_machines WHERE EXISTS (SELECT FROM removed) AND cluster = $1
    )
    SELECT true FROM removed";

/// Deletes all commits and records.
pub(super) const DELETE_ALL: &str = "
    WITH commits AS (DELETE FROM hsm_commits WHERE cluster = $1)
    DELETE FROM hsm_records WHERE cluster = $1";
