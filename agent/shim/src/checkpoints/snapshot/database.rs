//! SQLite databases as saves. A program that commits its progress to one may never close it.
//!
//! SQLite recovers from a crash at any moment, so a database and its journal need only be copied as
//! they were at one time.

use super::super::integrity;
use super::listing::{Kind, Listing};
use minicbor::{Decode, Encode};
use std::io::Read;

const SIGNATURE: &[u8; 16] = b"SQLite format 3\0";
/// SQLite appends this to a database's name for the index of its journal, which it can rebuild.
const INDEX_SUFFIX: &str = "-shm";

/// The changes of a job's databases.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(super) struct Commits {
    /// The files up to this modification time have been examined.
    #[n(0)]
    pub(super) examined_ns: i64,
    /// The database that changed last, and when that was found.
    #[n(1)]
    pub(super) last: Option<(String, u64)>,
}

impl Commits {
    /// Returns whether a database has changed since the last call.
    pub(super) fn update(&mut self, listing: &Listing, now_ms: u64) -> bool {
        let changed = || {
            listing.files().filter(|(name, entry)| {
                entry.version.modified_ns > self.examined_ns && !entry.is_output && !is_index(name)
            })
        };
        let name =
            changed().map(|(name, _)| main_file(name)).find(|name| is_database(listing, name));
        let newest_ns = changed().map(|(_, entry)| entry.version.modified_ns).max();
        // A file may be dated in the future.
        let now_ns = (yard_agent_sys::wall_ms() as i64).saturating_mul(1_000_000);
        self.examined_ns = newest_ns.unwrap_or(self.examined_ns).min(now_ns);
        self.last = name.map(|name| (name.into(), now_ms)).or(self.last.take());
        name.is_some()
    }
}

/// The name of the database to which a file would belong.
pub(super) fn main_file(name: &str) -> &str {
    let mut suffixes = ["-journal", "-wal", INDEX_SUFFIX].into_iter();
    suffixes.find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name)
}

pub(super) fn is_index(name: &str) -> bool {
    name.ends_with(INDEX_SUFFIX)
}

pub(super) fn is_database(listing: &Listing, name: &str) -> bool {
    let mut start = [0; SIGNATURE.len()];
    let entry = listing.entries.get(name).filter(|entry| entry.kind == Kind::File);
    let file = entry.and_then(|entry| integrity::open_nonblocking(&entry.path()).ok());
    file.is_some_and(|mut file| file.read_exact(&mut start).is_ok()) && start == *SIGNATURE
}
