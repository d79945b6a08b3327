//! Connections and transactions. One write transaction and any number of read transactions can run
//! concurrently.

use crate::damage::DamagedRows;
use crate::limits::{DEFAULT_USER_METRIC_BYTES_MAX, IDLE_READERS_MAX, JOB_METRIC_BYTES_MAX};
use parking_lot::Mutex;
use rusqlite::types::FromSql;
use rusqlite::{Connection, OpenFlags, OptionalExtension, Params, Row, TransactionBehavior};
use std::fs::File;
use std::io;
use std::ops::Deref;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "history.db";
const SCHEMA_VERSION: i64 = 1;

pub(crate) type Result<T> = std::result::Result<T, HistoryError>;

/// Why the database cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// SQLite reported an error.
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    /// A file system operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A later version of the coordinator wrote the database. The number is the database's schema
    /// version.
    #[error("its schema is {0}, and this version supports only {SCHEMA_VERSION}")]
    UnsupportedSchema(i64),
}

impl HistoryError {
    /// Whether the structure of the file is damaged, and not only a record in it.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase};
        let HistoryError::Sqlite(error) = self else { return false };
        matches!(error.sqlite_error_code(), Some(DatabaseCorrupt | NotADatabase))
    }
}

/// The disk quotas for metrics.
#[derive(Clone, Copy, Debug)]
pub struct Quotas {
    /// The quota of one job.
    pub job_bytes: u64,
    /// The quota of all jobs of one user together.
    pub user_bytes: u64,
}

impl Default for Quotas {
    fn default() -> Quotas {
        Quotas { job_bytes: JOB_METRIC_BYTES_MAX, user_bytes: DEFAULT_USER_METRIC_BYTES_MAX }
    }
}

/// An open database.
pub struct Database {
    /// The file that readers open. `None` if the database is in memory or read-only; the writer's
    /// connection then also serves reads.
    path: Option<PathBuf>,
    writer_connection: Mutex<Connection>,
    idle_read_connections: Mutex<Vec<Connection>>,
    quotas: Quotas,
    /// The rows of the records that were found to be damaged.
    damaged_rows: DamagedRows,
}

/// A read transaction, which sees a consistent snapshot of the database.
pub struct ReadTransaction<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) damaged_rows: &'a DamagedRows,
}

/// A transaction that can also write.
pub struct WriteTransaction<'a> {
    read_transaction: ReadTransaction<'a>,
    pub(crate) quotas: Quotas,
}

impl<'a> Deref for WriteTransaction<'a> {
    type Target = ReadTransaction<'a>;

    fn deref(&self) -> &ReadTransaction<'a> {
        &self.read_transaction
    }
}

impl Database {
    /// Opens the database in an existing directory, or in memory if `directory` is `None`. A new
    /// database is identified by `database_id`, which must be random.
    pub fn open(directory: Option<&Path>, database_id: u64, quotas: Quotas) -> Result<Database> {
        let path = directory.map(|directory| directory.join(FILE_NAME));
        if let Some(path) = path.as_ref().filter(|path| !path.exists()) {
            // Create the file here to restrict its mode. SQLite gives its other files the same
            // mode.
            File::options().append(true).create(true).mode(0o600).open(path)?;
        }
        let writer_connection =
            connect(path.as_deref().unwrap_or(Path::new(":memory:")), OpenFlags::default())?;
        // Sync every commit: a change that another coordinator has already copied must keep its
        // sequence number after a power failure.
        writer_connection.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA foreign_keys = ON;
             PRAGMA cache_size = -16384; PRAGMA journal_size_limit = 16777216",
        )?;
        let database = Database::new(path, writer_connection, quotas);
        // Write only if needed, so that a database locked by another process can still be opened.
        if !database.read_transaction(&database.writer_connection.lock()).is_schema_current()? {
            database.write(|transaction| transaction.migrate(database_id))?;
        }
        let unindexed_days =
            database.read_transaction(&database.writer_connection.lock()).unindexed_usage_days()?;
        if !unindexed_days.is_empty() {
            database.write(|transaction| transaction.index_usage_days(unindexed_days))?;
        }
        Ok(database)
    }

    /// Opens the database of a stopped coordinator read-only. Returns `None` if there is none.
    pub fn open_read_only(directory: &Path) -> Result<Option<Database>> {
        let path = directory.join(FILE_NAME);
        if !path.try_exists()? {
            return Ok(None);
        }
        let connection = connect(&path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        let database = Database::new(None, connection, Quotas::default());
        let has_schema = database.read(|transaction| transaction.schema_version())? > 0;
        Ok(has_schema.then_some(database))
    }

    /// The number of damaged records that were found, and are not known to be repaired.
    pub fn damaged_record_count(&self) -> usize {
        self.damaged_rows.len()
    }

    /// Runs `work` in a write transaction, which is durable when this returns. Rolls it back if
    /// `work` fails.
    pub fn write<T>(&self, work: impl FnOnce(&WriteTransaction<'_>) -> Result<T>) -> Result<T> {
        let mut connection = self.writer_connection.lock();
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let value = work(&WriteTransaction {
            read_transaction: self.read_transaction(&transaction),
            quotas: self.quotas,
        })?;
        transaction.commit()?;
        Ok(value)
    }

    /// Runs `work` in a read transaction.
    pub fn read<T>(&self, work: impl FnOnce(&ReadTransaction<'_>) -> Result<T>) -> Result<T> {
        let Some(path) = &self.path else {
            return work(&self.read_transaction(&self.writer_connection.lock()));
        };
        let idle_connection = self.idle_read_connections.lock().pop();
        let mut connection =
            idle_connection.map_or_else(|| connect(path, OpenFlags::default()), Ok)?;
        let value = work(&self.read_transaction(&*connection.transaction()?))?;
        let mut idle_connections = self.idle_read_connections.lock();
        if idle_connections.len() < IDLE_READERS_MAX {
            idle_connections.push(connection);
        }
        Ok(value)
    }

    fn new(path: Option<PathBuf>, writer_connection: Connection, quotas: Quotas) -> Database {
        let damaged_rows = DamagedRows::default();
        Database {
            path,
            writer_connection: writer_connection.into(),
            idle_read_connections: Mutex::default(),
            quotas,
            damaged_rows,
        }
    }

    fn read_transaction<'a>(&'a self, connection: &'a Connection) -> ReadTransaction<'a> {
        ReadTransaction { connection, damaged_rows: &self.damaged_rows }
    }
}

impl ReadTransaction<'_> {
    /// The size of the data. The file does not shrink, but reuses the space of deleted records.
    pub fn used_bytes(&self) -> Result<u64> {
        let read_pragma = |sql| self.query_value::<u64>(sql, []).map(Option::unwrap_or_default);
        Ok((read_pragma("PRAGMA page_count")? - read_pragma("PRAGMA freelist_count")?)
            * read_pragma("PRAGMA page_size")?)
    }

    /// The size of the file, including the space of deleted records.
    pub fn file_bytes(&self) -> Result<u64> {
        let read_pragma = |sql| self.query_value::<u64>(sql, []).map(Option::unwrap_or_default);
        Ok(read_pragma("PRAGMA page_count")? * read_pragma("PRAGMA page_size")?)
    }

    fn is_schema_current(&self) -> Result<bool> {
        // Check the tables too: the SQL files other than `schema.sql` add tables without raising
        // the schema version.
        Ok(self.schema_version()? > 0
            && self.has_table("gaps")?
            && self.has_table("goodput")?
            && self.has_table("waits")?)
    }

    fn has_table(&self, name: &str) -> Result<bool> {
        let sql = "SELECT 1 FROM sqlite_schema WHERE name = ?";
        Ok(self.query_value::<bool>(sql, [name])?.is_some())
    }

    fn schema_version(&self) -> Result<i64> {
        match self.query_value("PRAGMA user_version", [])?.unwrap_or(0) {
            version @ 0..=SCHEMA_VERSION => Ok(version),
            version => Err(HistoryError::UnsupportedSchema(version)),
        }
    }

    /// The first column of a query's first row. Returns `None` if there is no row, or if the value
    /// is NULL.
    pub(crate) fn query_value<T: FromSql>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>> {
        Ok(self
            .connection
            .prepare_cached(sql)?
            .query_row(params, |row| row.get(0))
            .optional()?
            .flatten())
    }

    pub(crate) fn query_rows<T>(
        &self,
        sql: &str,
        params: impl Params,
        convert: impl FnMut(&Row<'_>) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.connection.prepare_cached(sql)?.query_and_then(params, convert)?.collect()
    }
}

impl WriteTransaction<'_> {
    fn migrate(&self, database_id: u64) -> Result<()> {
        if self.schema_version()? == 0 {
            self.connection.execute_batch(include_str!("schema.sql"))?;
        }
        if !self.has_table("gaps")? {
            self.connection.execute_batch(include_str!("extension.sql"))?;
        }
        self.connection.execute_batch(include_str!("goodput.sql"))?;
        self.connection.execute_batch(include_str!("usage.sql"))?;
        // The table `cursors` stores how far the changes of each other coordinator were copied. The
        // special row with the id 0 stores the id of this database instead.
        self.execute("INSERT OR IGNORE INTO cursors VALUES (0, ?, 0)", [database_id.cast_signed()])
    }

    pub(crate) fn execute(&self, sql: &str, params: impl Params) -> Result<()> {
        self.connection.prepare_cached(sql)?.execute(params)?;
        Ok(())
    }
}

/// Converts a number to an SQLite integer, saturating at `i64::MAX`.
pub(crate) fn saturating_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn connect(path: &Path, flags: OpenFlags) -> Result<Connection> {
    let connection = Connection::open_with_flags(path, flags)?;
    connection.set_prepared_statement_cache_capacity(64);
    connection.execute_batch("PRAGMA temp_store = MEMORY")?;
    Ok(connection)
}
