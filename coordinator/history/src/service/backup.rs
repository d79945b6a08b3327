//! Exports the history database to a backup, and imports it in a restore, as pages of records.

use super::History;
use crate::{Database, HistoryError, Quotas};
use prost::Message;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_coordinator_files::backup::{DatabasePage, DatabasePages, DatabaseSink};
use yard_coordinator_storage::env::Env;
use yard_present::text::count;
use yard_proto::internal::{HistoryCursor, HistoryPage};

/// The pages of a running coordinator's database. The iterator does blocking I/O.
pub fn database_pages(history: &History) -> DatabasePages {
    let store = Arc::clone(&history.store);
    paginate(move |cursor| store.database()?.read(|transaction| transaction.changes(cursor)))
}

/// The pages of a stopped coordinator's database.
pub fn offline_database_pages(directory: &Path) -> DatabasePages {
    match Database::open_read_only(directory) {
        Ok(Some(database)) => {
            paginate(move |cursor| database.read(|transaction| transaction.changes(cursor)))
        }
        Ok(None) => Box::new(std::iter::empty()),
        Err(error) => Box::new(std::iter::once(DatabasePage::Unreadable(error.to_string()))),
    }
}

fn paginate(
    read_page: impl Fn(HistoryCursor) -> Result<HistoryPage, HistoryError> + Send + Sync + 'static,
) -> DatabasePages {
    let mut next_cursor = Some(HistoryCursor::default());
    let mut damaged_count = 0;
    Box::new(std::iter::from_fn(move || {
        // After the last page, one more item reports the damaged records, if there were any.
        let Some(cursor) = next_cursor.take() else {
            let skipped_count = std::mem::take(&mut damaged_count);
            let describe = || format!("skipped {}", count(skipped_count, "damaged record"));
            return (skipped_count > 0).then(describe).map(DatabasePage::Skipped);
        };
        Some(match read_page(cursor) {
            Ok(page) => {
                next_cursor = page.next.filter(|_| page.has_more);
                damaged_count += u64::from(page.damaged_count);
                DatabasePage::Records(page.encode_to_vec())
            }
            Err(error) => DatabasePage::Unreadable(error.to_string()),
        })
    }))
}

/// Returns a function that stores pages in the database of a new data directory.
pub fn database_sink(directory: PathBuf, env: &dyn Env) -> DatabaseSink {
    // No per-user quota during the restore: the coordinator applies its configured one later.
    let quotas = Quotas { user_bytes: u64::MAX, ..Quotas::default() };
    // On a simulated file system, the database is kept in memory.
    let open_database =
        |_| Database::open(env.has_real_files().then_some(&directory), env.random(), quotas);
    let database =
        env.open_directory(&directory).map_err(HistoryError::from).and_then(open_database);
    Box::new(move |bytes| {
        let page = HistoryPage::decode(bytes).map_err(|error| error.to_string())?;
        let database = database.as_ref().map_err(ToString::to_string)?;
        database
            .write(|transaction| transaction.put(&page.records))
            .map_err(|error| error.to_string())
    })
}
