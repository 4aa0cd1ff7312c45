-- Schema of hsm-store-link, which creates the tables itself if its user has the privilege.

-- One row per cluster. Each commit updates it first, which serializes the commits.
CREATE TABLE IF NOT EXISTS hsm_head (
    cluster     text COLLATE "C" PRIMARY KEY,
    revision    bigint, -- of the last commit; null during a publication
    id          bytea,  -- of the last commit
    publication bytea   -- random id of the publication in progress
);

-- The last 4,096 commits.
CREATE TABLE IF NOT EXISTS hsm_commits (
    cluster  text COLLATE "C",
    revision bigint,
    id       bytea NOT NULL,
    content  bytea NOT NULL,
    PRIMARY KEY (cluster, revision)
);

-- All records, for machines that join.
CREATE TABLE IF NOT EXISTS hsm_records (
    cluster text COLLATE "C",
    key     bytea,          -- kind (1 byte), then id (16 bytes)
    version bigint NOT NULL,
    tags    bytea NOT NULL, -- 1, then unique tags and group in postcard
    sealed  bytea NOT NULL,
    PRIMARY KEY (cluster, key)
);

-- The entry that each machine publishes to the others.
CREATE TABLE IF NOT EXISTS hsm_machines (
    cluster text COLLATE "C",
    number  integer,
    entry   bytea NOT NULL, -- 1, then postcard
    PRIMARY KEY (cluster, number)
);
