-- Added to schema 1 by version 0.17.0. An earlier version ignores it.

-- The days on which a usage or goodput record has lines.
CREATE TABLE IF NOT EXISTS usage_days (
  day INTEGER, seq INTEGER REFERENCES records ON DELETE CASCADE, PRIMARY KEY (day, seq)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS usage_days_seq ON usage_days (seq);

-- The waiting times of the rows of `usage`. The maximum stays until all of a row's waits expire.
CREATE TABLE IF NOT EXISTS waits (
  grouping INTEGER, day INTEGER, scope TEXT, name TEXT, model TEXT,
  count INTEGER, total_ms INTEGER, max_ms INTEGER,
  PRIMARY KEY (grouping, day, scope, name, model)
) WITHOUT ROWID;
