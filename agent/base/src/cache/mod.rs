//! The node's cache of data for later jobs. Python virtual environments and private input copies
//! are cached per Unix account; public input copies and image layers are shared by all accounts.
//!
//! ```text
//! cache/packages/1000/   private to the account with this UID
//!   <key>/               an entry; locked while a process fills it or starts to use it
//!     whole              completion marker; its modification time is the last use
//! cache/public/65533/    input copies for all accounts, created by an unprivileged user
//! cache/images/0/        images for all accounts, owned by root; see `yard_agent_images`
//! cache/libraries/1000/  downloaded models and compiled kernels; see `libraries`
//! cache/trees/0/         code, outputs of jobs and named data, private to the agent; see `trees`
//! ```
//!
//! - `entry`: locking and filling an entry, for programs that run as the job's user.
//! - `request`: the messages between a prepare step and the program that fills the entries. The
//!   program's response lists the entries in use.
//! - `eviction`: the agent's eviction of the least recently used entries.
//! - `locality`: the locality keys, by which the cache contents are reported to the leader.
//!
//! An entry's *key* is the name of its directory: a hash of everything that determines its content.
//! It is not the same as a locality key.
//!
//! **Invariants:** before an assignment uses an entry, it records the key in its shim's directory
//! while holding the entry's lock, so no entry in use is evicted. No incomplete entry is treated as
//! complete. In an account's directory, a process that runs as root opens nothing but the entries,
//! each by its name, and follows no symlinks.

mod entry;
mod eviction;
pub mod libraries;
mod locality;
mod request;
pub mod trees;

pub use entry::{COMPLETE_MARKER, LockedEntry};
pub use eviction::{CacheManager, run_eviction_loop};
pub use locality::record_locality_key;
pub use request::{
    ResponseWriter, keys_in_use, read_request, read_response, write_request, write_request_file,
};

use crate::account::Account;
use crate::own_files::{CACHE_ENTRIES, CACHE_KIND};
use crate::paths::Paths;
use crate::prepare_error::PrepareError;
use crate::task_files::create_directories;
use std::path::PathBuf;
use yard_runtime::digest::Sha256;
use yard_runtime::ownership::own_entries;

/// A category of cached data. Each has a directory in the cache, and a file in a shim's directory
/// that lists the entries in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheKind {
    /// Virtual environments.
    Packages,
    /// Copies of inputs.
    Inputs,
    /// Copies of inputs that all accounts may read.
    PublicInputs,
    /// Image layers and metadata. Root keeps them in its own directory, for the jobs of all
    /// accounts.
    Images,
    /// The caches that the libraries of jobs fill themselves.
    Libraries,
}

impl CacheKind {
    const ALL: [CacheKind; 5] = [
        CacheKind::Packages,
        CacheKind::Inputs,
        CacheKind::PublicInputs,
        CacheKind::Images,
        CacheKind::Libraries,
    ];

    /// The name of this kind's directory in the cache, and of its file in a shim's directory.
    pub fn name(self) -> &'static str {
        match self {
            CacheKind::Packages => "packages",
            CacheKind::Inputs => "inputs",
            CacheKind::PublicInputs => "public",
            CacheKind::Images => "images",
            CacheKind::Libraries => "libraries",
        }
    }

    /// The permissions of an account's directory.
    fn directory_mode(self) -> u32 {
        match self {
            CacheKind::Packages | CacheKind::Inputs | CacheKind::Images => 0o700,
            // Any user who knows an entry's name can reach it.
            CacheKind::PublicInputs | CacheKind::Libraries => 0o711,
        }
    }
}

/// The length of a key, in hex digits.
const KEY_HEX_LEN: usize = 20;
/// The length of a full SHA-256 digest, in hex digits.
const DIGEST_HEX_LEN: usize = 64;

/// Hashes everything that determines an entry's content into the entry's key.
pub fn compute_key<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> String {
    let mut hash = Sha256::default();
    for part in parts {
        // The length prefix makes the boundaries between parts unambiguous.
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    yard_runtime::digest::hex(&hash.finish()[..KEY_HEX_LEN / 2])
}

/// Whether a text has the format of an entry's key.
pub fn is_entry_key(text: &str) -> bool {
    // Image keys are full digests, so that an attacker cannot find two layers with the same key.
    [KEY_HEX_LEN, DIGEST_HEX_LEN].contains(&text.len())
        && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The key of the entry in which an account's package installers keep their downloads.
pub const DOWNLOADS_KEY: &str = "downloads";

/// The entries that other programs fill, without flushing them or marking them as complete.
pub fn unverified_entries(paths: &Paths) -> Vec<PathBuf> {
    let accounts = |kind: CacheKind| own_entries(&paths.cache().join(kind.name()), CACHE_KIND);
    let libraries =
        accounts(CacheKind::Libraries).flat_map(|account| own_entries(&account, CACHE_ENTRIES));
    let downloads = accounts(CacheKind::Packages).map(|account| account.join(DOWNLOADS_KEY));
    libraries.chain(downloads.filter(|path| path.symlink_metadata().is_ok())).collect()
}

/// The complete entry of an account's package cache that has the key `name`, or contains a file
/// with that name.
pub fn find_packages(paths: &Paths, uid: u32, name: &str) -> Option<PathBuf> {
    let directory = paths.cache().join(CacheKind::Packages.name()).join(uid.to_string());
    let mut entries = own_entries(&directory, CACHE_ENTRIES).filter(|_| is_entry_key(name));
    entries.find(|entry| {
        let has = |file: &str| entry.join(file).symlink_metadata().is_ok();
        !entry.is_symlink() && has(COMPLETE_MARKER) && (entry.ends_with(name) || has(name))
    })
}

/// Creates an account's cache directory, which only that account can write to.
pub fn create_account_directory(
    paths: &Paths,
    kind: CacheKind,
    account: &Account,
) -> Result<PathBuf, PrepareError> {
    let parent = paths.cache().join(kind.name());
    create_directories(&parent, 0o711)?;
    let directory = parent.join(account.uid.to_string());
    create_directories(&directory, kind.directory_mode())?;
    account.chown(&directory)?;
    Ok(directory)
}
