-- Schema 1. Additions that earlier versions can ignore go in extension.sql. Any other change needs a
-- new `user_version`, and a migration in database.rs.

-- `body` is a HistoryRecord and its CRC-32. A batch of metrics has only `recording` besides.
CREATE TABLE records (
  seq INTEGER PRIMARY KEY AUTOINCREMENT,
  key TEXT,
  version INTEGER,
  cluster_ms INTEGER,
  recording INTEGER REFERENCES recordings ON DELETE CASCADE,
  body BLOB NOT NULL
);
CREATE UNIQUE INDEX records_key ON records (key) WHERE key IS NOT NULL;
CREATE INDEX records_age ON records (cluster_ms) WHERE cluster_ms IS NOT NULL;
CREATE INDEX records_recording ON records (recording) WHERE recording IS NOT NULL;

-- How far the changes of each other coordinator were copied. Member 0 has this database's id.
-- Member -1 has an incarnation, and the entry of its Raft log up to which all records are stored.
CREATE TABLE cursors (member INTEGER PRIMARY KEY, database_id INTEGER, seq INTEGER);

CREATE TABLE jobs (
  id INTEGER PRIMARY KEY,
  seq INTEGER NOT NULL UNIQUE REFERENCES records ON DELETE CASCADE,
  scope TEXT, owner TEXT, queue TEXT, experiment TEXT, name TEXT, state INTEGER, ended_ms INTEGER
);
CREATE INDEX jobs_name ON jobs (name);
CREATE INDEX jobs_experiment ON jobs (experiment);
CREATE INDEX jobs_owner ON jobs (owner);
CREATE INDEX jobs_state ON jobs (state);
CREATE INDEX jobs_queue ON jobs (queue);
CREATE INDEX jobs_scope ON jobs (scope);
CREATE TABLE labels (
  label TEXT, job INTEGER REFERENCES jobs ON DELETE CASCADE, PRIMARY KEY (label, job)
) WITHOUT ROWID;
CREATE INDEX labels_job ON labels (job);
-- Turns a period into a range of ids, which every index above can search.
CREATE TABLE job_days (day INTEGER PRIMARY KEY, first_job INTEGER, last_job INTEGER);

CREATE TABLE audit (
  seq INTEGER PRIMARY KEY REFERENCES records ON DELETE CASCADE,
  position TEXT, user TEXT, object TEXT
);
CREATE INDEX audit_position ON audit (position);
CREATE INDEX audit_user ON audit (user, position);
CREATE INDEX audit_object ON audit (object, position);

-- Daily sums for each way of grouping. `lines` counts the terms of a sum.
CREATE TABLE usage (
  grouping INTEGER, day INTEGER, scope TEXT, name TEXT, model TEXT, lines INTEGER,
  gpu REAL, cpu REAL, lost_gpu REAL, lost_cpu REAL, idle_gpu REAL, cost REAL, priced_cpu REAL,
  PRIMARY KEY (grouping, day, scope, name, model)
) WITHOUT ROWID;

-- The metrics of one attempt on one node. `latest` has the last point of each series. `level`
-- rises when a quota downsamples it. `tail_*` count the batches since the last compaction.
CREATE TABLE recordings (
  id INTEGER PRIMARY KEY,
  job INTEGER, task INTEGER, attempt INTEGER, rank INTEGER, is_system INTEGER, owner TEXT,
  cluster_ms INTEGER, level INTEGER DEFAULT 0, bytes INTEGER DEFAULT 0,
  tail_batches INTEGER DEFAULT 0, tail_bytes INTEGER DEFAULT 0, latest BLOB,
  UNIQUE (job, task, attempt, rank, is_system)
);
CREATE INDEX recordings_job ON recordings (job, level);
CREATE INDEX recordings_owner ON recordings (owner, level);
CREATE INDEX recordings_age ON recordings (cluster_ms);

-- The bytes of metrics of each job (an integer) and of each owner (a text).
CREATE TABLE quotas (
  holder PRIMARY KEY, bytes INTEGER DEFAULT 0, has_dropped INTEGER DEFAULT 0
) WITHOUT ROWID;
CREATE TRIGGER recording_resized AFTER UPDATE OF bytes ON recordings BEGIN
  UPDATE quotas SET bytes = bytes + new.bytes - old.bytes WHERE holder = +new.job;
  UPDATE quotas SET bytes = bytes + new.bytes - old.bytes WHERE holder = +new.owner;
END;
CREATE TRIGGER recording_deleted AFTER DELETE ON recordings BEGIN
  UPDATE quotas SET bytes = bytes - old.bytes WHERE holder = +old.owner;
END;

PRAGMA user_version = 1;
