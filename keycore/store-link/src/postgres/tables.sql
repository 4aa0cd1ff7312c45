-- The tables of hsm-store-link, which makes them itself if its user may.

-- One row for each cluster. Each commit updates it first, which gives all commits one order.
CREATE TABLE IF NOT EXISTS hsm_head (
    cluster     text COLLATE "C" PRIMARY KEY,
    revision    bigint, -- of the last commit; null during a publication
    id          bytea,  -- of the last commit
    publication bytea   -- the random id of the publication that is filling the cluster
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
    key     bytea,          -- one byte of kind, 16 of id
    version bigint NOT NULL,
    tags    bytea NOT NULL, -- 1, then unique tags and group in postcard
    sealed  bytea NOT NULL,
    PRIMARY KEY (cluster, key)
);

-- What each machine tells the others.
CREATE TABLE IF NOT EXISTS hsm_machines (
    cluster text COLLATE "C",
    number  integer,
    entry   bytea NOT NULL, -- 1, then postcard
    PRIMARY KEY (cluster, number)
);
