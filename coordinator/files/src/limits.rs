//! Limits of the log replicas, attempt journal, job code and output copies on a coordinator.
//!
//! A *bundle* is the file that stores one upload: job code, or the copy of an output.

pub(crate) use yard_common::limits::*;
pub(crate) use yard_coordinator_storage::limits::RAFT_LOG_FLUSH_BYTES_MAX;

// --- Log replicas ----------------------------------------------------------------------------

/// Total bytes of log replicas on a coordinator. Beyond this, replicas are evicted.
pub const LOG_REPLICAS_BYTES_MAX: u64 = 4 << 30;
/// Number of log streams that a coordinator replicates. Beyond this, replicas are evicted.
pub const LOG_REPLICAS_STREAMS_MAX: usize = 50_000;
/// Free disk space below which a coordinator evicts log replicas, and refuses new ones.
pub const LOG_REPLICAS_FREE_BYTES_MIN: u64 = 1 << 30;
/// How long a log replica is kept after its last write, in milliseconds: 14 days.
pub const LOG_REPLICAS_RETENTION_MS: u64 = 14 * 24 * 3_600 * 1_000;

// --- Attempt journal -------------------------------------------------------------------------

/// Number of records in the attempt journal, one per allocation. The oldest are evicted first.
pub const ATTEMPT_RECORDS_MAX: usize = 50_000;
/// Number of checkpoints in the record of one attempt. Beyond this, the first two and the most
/// recent ones are kept.
pub const ATTEMPT_CHECKPOINTS_MAX: usize = 12;
/// Number of hangs in the record of one attempt. The shortest are dropped.
pub const ATTEMPT_HANGS_MAX: usize = 16;
/// Size of the attempt journal's file. When the file is rewritten, the oldest records are dropped
/// to stay within half of this.
pub const ATTEMPT_JOURNAL_BYTES_MAX: u64 = 64 << 20;
/// Bytes in one page of attempt records sent to another coordinator. The last record of a page may
/// exceed this.
pub const ATTEMPTS_PAGE_BYTES: usize = 1 << 20;
/// Size of the watchdog's evidence in all records. Beyond this, the evidence of the oldest records
/// is dropped; their hangs and diagnoses remain.
pub const ATTEMPT_EVIDENCE_BYTES_MAX: usize = 8 << 20;
/// Number of tasks of one allocation for which the watchdog's conclusions are kept. Beyond this,
/// the conclusions about the task with the lowest index are dropped.
pub const ALLOCATION_FINDINGS_MAX: usize = 8;
const _: () = assert!(ATTEMPT_EVIDENCE_BYTES_MAX as u64 <= ATTEMPT_JOURNAL_BYTES_MAX / 8);
/// Free disk space below which the attempt journal is not written.
pub const ATTEMPT_JOURNAL_FREE_BYTES_MIN: u64 = 256 << 20;
/// Number of attempts per node that are reported as lacking a log replica. Beyond this, the oldest
/// attempts are not reported.
pub const UNCOPIED_LOGS_MAX: usize = 10_000;
/// How long after an attempt finishes its logs may still be uploading, in milliseconds. Within this
/// time, a missing replica is not reported.
pub const LOG_ARRIVAL_GRACE_MS: u64 = 60_000;

// --- Code and output copies ------------------------------------------------------------------

/// Number of nodes to which a coordinator sends code concurrently. Further nodes wait.
pub const CODE_READERS_MAX: usize = 8;
/// Total size of the code bundles on a coordinator. Beyond the limit, unused ones are evicted,
/// starting with those of the user who stores the most. If that does not free enough space, uploads
/// are refused.
pub const BUNDLES_BYTES_MAX: u64 = 16 << 30;
/// Total size of one owner's bundles: a quarter of [`BUNDLES_BYTES_MAX`].
pub const BUNDLES_PER_OWNER_BYTES_MAX: u64 = BUNDLES_BYTES_MAX / 4;
/// Number of bundles. Enforced like [`BUNDLES_BYTES_MAX`].
pub const BUNDLES_MAX: usize = 40_000;
/// Number of one owner's bundles: a quarter of [`BUNDLES_MAX`].
pub const BUNDLES_PER_OWNER_MAX: usize = BUNDLES_MAX / 4;
/// Number of files in all bundles, limited because each code file has an index entry in memory.
/// Enforced like [`BUNDLES_BYTES_MAX`].
pub const BUNDLED_FILES_MAX: usize = 4_000_000;
/// Number of files in one owner's bundles: a quarter of [`BUNDLED_FILES_MAX`].
pub const BUNDLED_FILES_PER_OWNER_MAX: usize = BUNDLED_FILES_MAX / 4;
/// Free disk space that eviction aims for if its normal target, such as [`BUNDLES_FREE_BYTES_MIN`],
/// is out of reach. This much still lets the Raft log grow.
pub const FALLBACK_FREE_BYTES_MIN: u64 = 256 << 20;
/// Size up to which a file that has no per-block checksums is hashed as a whole before any part of
/// it is served. A larger one is verified only in the background. Such files exist only in
/// evacuated copies from before data format 13.
pub const HASHED_ON_READ_BYTES_MAX: u64 = CODE_BYTES_MAX;
/// Size up to which a code bundle is verified at every submission. The verification of a larger
/// bundle stays valid for [`VERIFICATION_TTL_MS`], unless its file changes.
pub const ALWAYS_VERIFIED_BYTES_MAX: u64 = 1 << 20;
/// How long the verification of a large code bundle stays valid, in milliseconds.
pub const VERIFICATION_TTL_MS: u64 = 10 * 60 * 1_000;
/// Read rate of each scrub, a background pass that verifies code, output copies or log replicas.
pub const SCRUB_BYTES_PER_SECOND: u64 = 16 << 20;
/// Disk space that bundles leave free for the Raft log and for log replicas.
pub const BUNDLES_FREE_BYTES_MIN: u64 = 2 * LOG_REPLICAS_FREE_BYTES_MIN;
/// How long code is protected from eviction after an upload or a lookup, in milliseconds: one hour.
/// The job that needs the code may not have been submitted yet.
pub const BUNDLE_EVICTION_GRACE_MS: u64 = 3_600 * 1_000;
/// How long an unused bundle is kept, in milliseconds: 14 days.
pub const BUNDLE_RETENTION_MS: u64 = 14 * 24 * 3_600 * 1_000;
/// Bytes of one read from a bundle: the same as from a rank's log.
pub const BUNDLE_READ_BYTES_MAX: usize = LOG_READ_BYTES_MAX;
/// Bytes that are written to a bundle between two flushes: the same as to the Raft log.
pub const BUNDLE_UNFLUSHED_BYTES_MAX: usize = RAFT_LOG_FLUSH_BYTES_MAX;
/// Size of any file list in a backup. Evacuated copies have the longest lists.
pub const BACKUP_MANIFEST_BYTES_MAX: usize = EVACUATED_LIST_BYTES_MAX;

// --- Evacuated outputs and logs ------------------------------------------------------------

/// Number of copies and of their segments. On each of its nodes, an attempt has one copy per output
/// and one for its evacuated logs. Further copies are refused.
pub const EVACUATED_COPIES_MAX: usize = 2_000_000;
/// Size up to which a copy has its data in its own bundle, which takes only one flush.
pub const UNSHARED_COPY_BYTES_MAX: u64 = 1 << 20;
/// How long the data of an interrupted upload is kept for it to resume, in milliseconds: one day.
pub const UNFINISHED_UPLOAD_RETENTION_MS: u64 = 24 * 3_600 * 1_000;
/// Number of items that a coordinator lists of one user or attempt.
pub const CATALOG_ITEMS_MAX: usize = 10_000;
/// Disk space that evacuated copies leave free, so that code can still be uploaded.
pub const EVACUATED_FREE_BYTES_MIN: u64 = 2 * BUNDLES_FREE_BYTES_MIN;
/// Bytes in one page when a coordinator lists its evacuated copies for another coordinator.
pub const EVACUATED_PAGE_BYTES: usize = 1 << 20;
/// Number of uploads that write to one store concurrently. Further uploads wait.
pub const EVACUATED_WRITERS_MAX: usize = 2;
/// Size of an attempt's output listing, which has the name and size of each output. A longer
/// listing is refused.
pub const OUTPUT_LISTING_BYTES_MAX: usize = 256 << 10;
/// Number of entries in each of two in-memory caches: of parsed file lists, and of the locations of
/// files in bundles. An entry is for one *tree*: a file list with the contents that it names. The
/// oldest entry is dropped first.
pub const CACHED_TREES_MAX: usize = 8;

// --- The cluster's bucket --------------------------------------------------------------------

/// Number of blocks that a coordinator caches when it reads objects. A block has 4 MiB.
pub const BUCKET_CACHED_BLOCKS_MAX: usize = 32;
/// Blocks that are fetched ahead of one sequential reader.
pub const BUCKET_READ_AHEAD_BLOCKS_MAX: usize = 8;
/// Indexes that are read from the bucket concurrently.
pub const BUCKET_CONCURRENT_INDEX_READS_MAX: usize = 16;
/// Chunks that an extraction downloads concurrently.
pub const BUCKET_EXTRACTED_CHUNKS_MAX: usize = 4;
/// Bytes of the description of a failed request. A longer one is truncated.
pub const BUCKET_ERROR_BYTES_MAX: usize = 300;
/// Bytes of a response with credentials. A longer one is an error.
pub const BUCKET_CREDENTIALS_BYTES_MAX: usize = 64 << 10;
/// URLs that are signed concurrently; further requests wait. Without a key, each signature is a
/// call to Google, which counts against a quota.
pub const BUCKET_CONCURRENT_SIGNATURES_MAX: usize = 32;
/// The newest pins that are kept in addition to the last one of each day. The limit applies to
/// scheduled and to manual backups separately.
pub const BUCKET_NEWEST_PINS_MAX: usize = 2;
/// Bytes of a scheduled backup that one request uploads or downloads.
pub const BUCKET_BACKUP_PART_BYTES: usize = 16 << 20;
/// Bytes of one backup in the bucket: S3 accepts 10,000 parts. A larger backup is made again
/// without the copies of outputs and logs.
pub const BUCKET_BACKUP_BYTES_MAX: u64 = 10_000 * BUCKET_BACKUP_PART_BYTES as u64;
/// How long the objects and scheduled backups that predate a restore are kept after that restore,
/// in milliseconds: 30 days.
pub const BUCKET_RESTORE_GRACE_MS: u64 = 30 * 24 * 3_600 * 1_000;

// --- Scheduled backups -----------------------------------------------------------------------

/// The newest backups that are kept.
pub const BACKUPS_KEPT_NEWEST_MAX: usize = 6;
/// Days whose last backup is kept, including the current one.
pub const BACKUPS_KEPT_DAYS_MAX: usize = 8;
/// Weeks whose last backup is kept, including the current one.
pub const BACKUPS_KEPT_WEEKS_MAX: usize = 5;
