//! *Databases*: files that a program updates in place and may never close, such as those of SQLite
//! and memory maps. Their changes count as saves in a job that makes no others.
//!
//! Such a program recovers from a crash at any moment, so its files need only be copied as they
//! were at one time.

use crate::checkpoints::files::listing::{Kind, Listing};
use crate::checkpoints::files::{integrity, names};
use minicbor::{Decode, Encode};
use std::io::Read;

const SQLITE_SIGNATURE: &[u8; 16] = b"SQLite format 3\0";

/// The time between two snapshots grows with the size of the database, since each stops the job
/// during a local copy. At 1 GB/s, the job is stopped for a twentieth of the time.
const BYTES_PER_INTERVAL_MS: u64 = 50_000;

/// The changes of a job's databases.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct Commits {
    /// The files up to this modification time have been examined.
    #[n(0)]
    pub(crate) examined_ns: i64,
    /// The database that changed last, and when that was found.
    #[n(1)]
    pub(crate) last: Option<(String, u64)>,
}

impl Commits {
    /// Returns whether a database has changed since the last call. `stays_open` is true for the
    /// databases that are not SQLite's.
    pub(crate) fn update(
        &mut self,
        listing: &Listing,
        stays_open: impl Fn(&str) -> bool,
        now_ms: u64,
    ) -> bool {
        if let Some((name, at_ms)) = &self.last
            && let Some(entry) = listing.entries.get(name)
            && now_ms < at_ms + entry.version.len / BYTES_PER_INTERVAL_MS
        {
            return false;
        }
        let changed = || {
            listing.files().filter(|(name, entry)| {
                entry.version.modified_ns > self.examined_ns
                    && !entry.is_companion
                    && !is_index(name)
            })
        };
        let mut candidates = changed().map(|(name, _)| names::database_of(name));
        let name = candidates.find(|name| stays_open(name) || is_sqlite(listing, name));
        let newest_ns = changed().map(|(_, entry)| entry.version.modified_ns).max();
        // A file may be dated in the future.
        let now_ns = (yard_agent_sys::wall_ms() as i64).saturating_mul(1_000_000);
        self.examined_ns = newest_ns.unwrap_or(self.examined_ns).min(now_ns);
        self.last = name.map(|name| (name.into(), now_ms)).or(self.last.take());
        name.is_some()
    }
}

/// Whether a file is the index of an SQLite journal, which SQLite can rebuild.
pub(crate) fn is_index(name: &str) -> bool {
    name.ends_with("-shm")
}

fn is_sqlite(listing: &Listing, name: &str) -> bool {
    let mut start = [0; SQLITE_SIGNATURE.len()];
    let entry = listing.entries.get(name).filter(|entry| entry.kind == Kind::File);
    let file = entry.and_then(|entry| integrity::open_nonblocking(&entry.path()).ok());
    file.is_some_and(|mut file| file.read_exact(&mut start).is_ok()) && start == *SQLITE_SIGNATURE
}
