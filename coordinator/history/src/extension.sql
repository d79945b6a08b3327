-- Added to schema 1 by version 0.11.0. `user_version` stays 1, so an earlier version can still use
-- the database after a rollback. The triggers then keep `job_bytes` current.

-- The entries of a Raft log, after `after` and up to `through`, whose records may be missing. The
-- times are those of the last entry.
CREATE TABLE gaps (
  incarnation INTEGER, after INTEGER, through INTEGER, cluster_ms INTEGER, wall_ms INTEGER
);

-- The bytes of each owner's job records.
CREATE TABLE job_bytes (owner TEXT PRIMARY KEY, bytes INTEGER) WITHOUT ROWID;
INSERT INTO job_bytes
  SELECT owner, sum(length(body)) FROM jobs CROSS JOIN records USING (seq) GROUP BY owner;
CREATE TRIGGER job_added AFTER INSERT ON jobs BEGIN
  INSERT INTO job_bytes SELECT new.owner, length(body) FROM records WHERE seq = new.seq
    ON CONFLICT DO UPDATE SET bytes = bytes + excluded.bytes;
END;
CREATE TRIGGER job_deleted BEFORE DELETE ON records WHEN old.key IS NOT NULL BEGIN
  UPDATE job_bytes SET bytes = bytes - length(old.body)
    WHERE owner = (SELECT owner FROM jobs WHERE seq = old.seq);
END;

-- When the evicted jobs of an owner finished, and the cluster time of the last eviction.
CREATE TABLE evicted_periods (
  scope TEXT, owner TEXT, first_ended_ms INTEGER, last_ended_ms INTEGER, cluster_ms INTEGER,
  PRIMARY KEY (scope, owner)
) WITHOUT ROWID;

-- One row: what this database has evicted, and the time and size limit of its last eviction.
CREATE TABLE evictions (jobs INTEGER, metrics INTEGER, cluster_ms INTEGER, bytes_max INTEGER);
INSERT INTO evictions VALUES (0, 0, 0, 0);

-- Member -2 in `cursors` marks a checkpoint that an earlier version has left.
INSERT INTO cursors SELECT -2, 0, 0 FROM cursors WHERE member = 0;
