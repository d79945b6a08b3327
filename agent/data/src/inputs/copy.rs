//! `yard copy-inputs`: copies inputs to the node's disk, as the job's user.
//!
//! The cache key of a copy covers the size and modification time of every source file. So each use
//! scans the whole source, and a changed source gets a new copy, while running jobs keep reading
//! the old one. If an input cannot be copied, or not in time, the job does not fail: it reads the
//! source directly, and a warning is printed.

use super::tree::{VisitFn, walk_tree};
use super::{Input, InputsRequest, RESPONSE_READ_AT_SOURCE, cached_file_name};
use parking_lot::Mutex;
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use yard_agent_base::cache::{LockedEntry, ResponseWriter, compute_key, read_request};
use yard_agent_base::disk;
use yard_common::limits::CACHE_FREE_DISK_PERCENT_MIN;
use yard_runtime::digest::Sha256;

/// The time between two progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How many bytes of a file are copied before they are added to the [`CopyProgress`].
const CHUNK_BYTES: u64 = 64 << 20;
/// How long to wait for the lock of a *public* copy, one that the jobs of all users share. Other
/// jobs hold the lock of a complete copy only until they have recorded that they use it.
const PUBLIC_LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// A timeout that is long enough to mean "none".
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3_600);
/// The reason that is printed if a copy misses its deadline.
const TIMEOUT_REASON: &str =
    "copying takes more than half of the job's prepare_timeout; raise prepare_timeout";

/// Runs `yard copy-inputs`.
#[must_use]
pub fn main() -> ExitCode {
    let result =
        read_request().and_then(|(request, mut response): (InputsRequest, ResponseWriter)| {
            let deadline = copy_deadline(&request);
            request
                .inputs
                .iter()
                .try_for_each(|input| copy_and_respond(&request, input, deadline, &mut response))
        });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("inputs: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The deadline for copying all inputs of the request.
pub(super) fn copy_deadline(request: &InputsRequest) -> Instant {
    Instant::now()
        + request.copy_timeout_ms.map_or(NO_TIMEOUT, Duration::from_millis).min(NO_TIMEOUT)
}

/// Prints why an input is not cached, and that the job reads its source instead.
pub(super) fn report_not_cached(request: &InputsRequest, input: &Input, reason: &str) {
    let id = &input.spec.id;
    let path = &input.path;
    eprintln!(
        "inputs.{id}: not cached on node {}, reading directly from {path}: {reason}",
        request.node
    );
}

/// Why an input could not be copied.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CopyError {
    pub(super) reason: String,
    /// Whether part of the input is missing or unreadable for the copying user.
    pub(super) is_inaccessible: bool,
}

impl From<io::Error> for CopyError {
    fn from(error: io::Error) -> CopyError {
        let inaccessible_kinds = [io::ErrorKind::PermissionDenied, io::ErrorKind::NotFound];
        CopyError {
            reason: error.to_string(),
            is_inaccessible: inaccessible_kinds.contains(&error.kind()),
        }
    }
}

impl From<&str> for CopyError {
    fn from(reason: &str) -> CopyError {
        CopyError { reason: reason.into(), is_inaccessible: false }
    }
}

/// Copies an input if the job asks for caching, and adds its line to the response.
fn copy_and_respond(
    request: &InputsRequest,
    input: &Input,
    deadline: Instant,
    response: &mut ResponseWriter,
) -> io::Result<()> {
    if !input.spec.should_cache {
        return response.write_line(RESPONSE_READ_AT_SOURCE);
    }
    // The lock protects the entry from eviction until its key is in the response. From then on, the
    // response protects it.
    let mut locked_entry = None;
    match find_or_create_copy(request, input, deadline, &mut locked_entry) {
        Ok(key) => response.write_line(&key),
        Err(CopyError { reason, .. }) => {
            report_not_cached(request, input, &reason);
            response.write_line(RESPONSE_READ_AT_SOURCE)
        }
    }
}

/// Finds or creates the cached copy of an input. Returns its key, and leaves its locked cache entry
/// in `locked_entry`.
pub(super) fn find_or_create_copy(
    request: &InputsRequest,
    input: &Input,
    deadline: Instant,
    locked_entry: &mut Option<LockedEntry>,
) -> Result<String, CopyError> {
    let source = Path::new(&input.path);
    let cache_directory = Path::new(&request.cache_directory);
    let fingerprint = Fingerprint::default();
    let is_public = input.public_volume_location.is_some();
    walk_tree(source, &|path, metadata| {
        if is_public && !is_world_readable(metadata) {
            Err(io::ErrorKind::PermissionDenied.into())
        } else {
            fingerprint.add(path, metadata)
        }
    })?;
    let (total_bytes, source_hash_before_copy) = fingerprint.finish();
    let key = compute_key([input.source_id.as_bytes(), &source_hash_before_copy]);
    let id = &input.spec.id;
    // The lock of a public copy may be held by another user's job that is slow or suspended, so do
    // not wait long for it.
    let (lock_deadline, timeout_reason) = if is_public {
        (
            deadline.min(Instant::now() + PUBLIC_LOCK_TIMEOUT),
            "another user's job is copying the input",
        )
    } else {
        (deadline, TIMEOUT_REASON)
    };
    let on_wait =
        || println!("inputs.{id}: waiting for another job that is copying the same input");
    let entry = LockedEntry::lock_until(cache_directory, &key, lock_deadline, on_wait).map_err(
        |error| {
            if error.kind() == io::ErrorKind::TimedOut {
                timeout_reason.into()
            } else {
                CopyError::from(error)
            }
        },
    )?;
    if entry.is_complete() {
        entry.mark_used_and_complete()?;
        println!("inputs.{id}: already cached on node {}", request.node);
        *locked_entry = Some(entry);
        return Ok(key);
    }
    let free_bytes = disk::free_bytes_above_reserve(cache_directory, CACHE_FREE_DISK_PERCENT_MIN);
    let available_bytes = request.copy_bytes_max.min(free_bytes);
    if total_bytes > available_bytes {
        let reason = format!(
            "the input needs {} MiB, but only {} MiB of cache space is available",
            total_bytes >> 20,
            available_bytes >> 20
        );
        return Err(reason.as_str().into());
    }
    entry.clear()?;
    let target = entry.path().join(cached_file_name(source));
    let progress = CopyProgress::new(id, &target, total_bytes, deadline);
    let copy_result = copy_tree(source, &target, &progress).and_then(|source_hash_after_copy| {
        // A source that changed during the copy no longer matches the key.
        if source_hash_after_copy != source_hash_before_copy {
            Err(io::Error::other("the input changed while it was being copied"))
        } else {
            Ok(())
        }
    });
    if let Err(error) = copy_result.and_then(|()| entry.mark_complete()) {
        let _ = entry.clear();
        let has_timed_out = progress.has_timed_out.load(Ordering::Relaxed);
        return Err(if has_timed_out { TIMEOUT_REASON.into() } else { error.into() });
    }
    *locked_entry = Some(entry);
    Ok(key)
}

/// Whether the mode bits let all users read the file or directory.
fn is_world_readable(metadata: &Metadata) -> bool {
    let required_bits = if metadata.is_dir() { 0o005 } else { 0o004 };
    metadata.mode() & required_bits == required_bits
}

/// Copies a tree. Returns the hash of the source's [`Fingerprint`], to which each file is added
/// after it was copied.
fn copy_tree(source: &Path, target: &Path, progress: &CopyProgress<'_>) -> io::Result<[u8; 16]> {
    let fingerprint = Fingerprint::default();
    let visit: &VisitFn<'_> = &|path, metadata| {
        // Joining an empty path would append a slash, which names a directory.
        let target = if path.as_os_str().is_empty() { target.into() } else { target.join(path) };
        if metadata.is_dir() {
            DirBuilder::new().mode(0o700).create(&target)?;
            return fingerprint.add(path, metadata);
        }
        let source_file =
            if path.as_os_str().is_empty() { source.into() } else { source.join(path) };
        fingerprint.add(path, &copy_file(&source_file, &target, metadata, progress)?)
    };
    walk_tree(source, visit)?;
    // Other jobs share the copy, so protect it from accidental changes.
    let make_read_only = |path: &Path, metadata: &Metadata| {
        if metadata.is_dir() {
            fs::set_permissions(target.join(path), Permissions::from_mode(0o555))
        } else {
            Ok(())
        }
    };
    walk_tree(target, &make_read_only)?;
    let (_total_bytes, hash) = fingerprint.finish();
    Ok(hash)
}

/// Copies one file, and makes the copy read-only. Returns the metadata of the source after the
/// copy.
fn copy_file(
    from: &Path,
    to: &Path,
    metadata: &Metadata,
    progress: &CopyProgress<'_>,
) -> io::Result<Metadata> {
    let mut source = File::open(from)?;
    let mode = (metadata.mode() & 0o555) | 0o400;
    let mut target = OpenOptions::new().write(true).create_new(true).mode(mode).open(to)?;
    while let bytes @ 1.. = io::copy(&mut source.by_ref().take(CHUNK_BYTES), &mut target)? {
        progress.add_copied_bytes(bytes)?;
    }
    target.set_modified(metadata.modified()?)?;
    source.metadata()
}

/// The progress of a copy.
struct CopyProgress<'a> {
    input_id: &'a str,
    target: &'a Path,
    total_bytes: u64,
    started_at: Instant,
    deadline: Instant,
    copied_bytes: AtomicU64,
    last_report_at: Mutex<Instant>,
    has_timed_out: AtomicBool,
}

impl<'a> CopyProgress<'a> {
    fn new(
        input_id: &'a str,
        target: &'a Path,
        total_bytes: u64,
        deadline: Instant,
    ) -> CopyProgress<'a> {
        let started_at = Instant::now();
        let copied_bytes = AtomicU64::new(0);
        let last_report_at = Mutex::new(started_at);
        let has_timed_out = AtomicBool::new(false);
        CopyProgress {
            input_id,
            target,
            total_bytes,
            started_at,
            deadline,
            copied_bytes,
            last_report_at,
            has_timed_out,
        }
    }

    /// Counts copied bytes. Periodically reports the progress, and fails if the disk is nearly full
    /// or the copy is far too slow for its deadline.
    fn add_copied_bytes(&self, bytes: u64) -> io::Result<()> {
        let copied_bytes = self.copied_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let mut last_report_at = self.last_report_at.lock();
        if last_report_at.elapsed() < PROGRESS_INTERVAL {
            return Ok(());
        }
        *last_report_at = Instant::now();
        println!(
            "inputs.{}: copied {} of {} MiB",
            self.input_id,
            copied_bytes >> 20,
            self.total_bytes >> 20
        );
        if disk::detect_shortage(self.target).is_some() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let time_to_deadline = self.deadline.saturating_duration_since(Instant::now());
        if is_too_slow(copied_bytes, self.total_bytes, self.started_at.elapsed(), time_to_deadline)
        {
            self.has_timed_out.store(true, Ordering::Relaxed);
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

/// Whether the estimated remaining time of a copy exceeds twice `time_to_deadline`. Continuing such
/// a copy would only delay the jobs that wait for it. The factor of two allows for first files that
/// are unusually slow.
fn is_too_slow(
    copied_bytes: u64,
    total_bytes: u64,
    elapsed: Duration,
    time_to_deadline: Duration,
) -> bool {
    let remaining_bytes = u128::from(total_bytes.saturating_sub(copied_bytes));
    remaining_bytes * elapsed.as_millis()
        > u128::from(copied_bytes) * time_to_deadline.as_millis() * 2
}

/// The total size of a tree, and a hash of its paths, sizes and modification times. Neither depends
/// on the order in which files are added.
#[derive(Default)]
struct Fingerprint {
    sums: Mutex<FingerprintSums>,
}

#[derive(Default)]
struct FingerprintSums {
    total_bytes: u64,
    /// The wrapping sum of the hashes of all entries.
    hash_sum: u128,
}

impl Fingerprint {
    fn add(&self, path: &Path, metadata: &Metadata) -> io::Result<()> {
        let is_file = metadata.is_file();
        if !is_file && !metadata.is_dir() {
            return Err(io::Error::other("not a regular file or directory"));
        }
        let mut hash = Sha256::default();
        // For a directory, the size and the time are replaced by -1, so only its path counts. Its
        // entries are added separately.
        let size_and_mtime = if is_file {
            [metadata.len() as i64, metadata.mtime(), metadata.mtime_nsec()]
        } else {
            [-1; 3]
        };
        size_and_mtime.iter().for_each(|field| hash.update(&field.to_le_bytes()));
        hash.update(path.as_os_str().as_bytes());
        let truncated_hash = hash.finish().first_chunk::<16>().copied().unwrap_or([0; 16]);
        let file_bytes = if is_file { metadata.len() } else { 0 };
        let mut sums = self.sums.lock();
        sums.total_bytes = sums.total_bytes.saturating_add(file_bytes);
        sums.hash_sum = sums.hash_sum.wrapping_add(u128::from_le_bytes(truncated_hash));
        Ok(())
    }

    /// Returns the total size in bytes, and the hash.
    fn finish(self) -> (u64, [u8; 16]) {
        let sums = self.sums.into_inner();
        (sums.total_bytes, sums.hash_sum.to_le_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Location;
    use super::*;
    use yard_core::launch::InputSpec;

    #[test]
    fn a_copy_that_would_miss_its_deadline_is_aborted_early() {
        let seconds = Duration::from_secs;
        let total_bytes = 100;
        for (copied_bytes, elapsed_s, time_left_s, should_abort) in [
            (10, 10, 90, false),
            (10, 10, 50, false),
            (10, 10, 40, true),
            (99, 10, 0, true),
            (100, 10, 0, false),
            (0, 10, 90, true),
        ] {
            assert_eq!(
                is_too_slow(copied_bytes, total_bytes, seconds(elapsed_s), seconds(time_left_s)),
                should_abort,
                "{copied_bytes} {time_left_s}"
            );
        }
    }

    #[test]
    fn waiting_for_another_jobs_copy_times_out() {
        let directory = tempfile::tempdir().unwrap();
        let cache_directory = tempfile::tempdir().unwrap();
        let source = directory.path().join("sets");
        fs::create_dir(&source).unwrap();
        fs::write(source.join("one"), "").unwrap();
        let path = source.display().to_string();
        let spec = InputSpec {
            id: "sets".into(),
            path: (&*path).into(),
            should_cache: true,
            is_optional: false,
            producer_job: None,
            data_version: None,
        };
        let source_id = path.clone();
        let input = Input {
            spec,
            path,
            location: Location::OnNode,
            alternative_path: None,
            source_id,
            public_volume_location: None,
        };
        let request = InputsRequest {
            node: "n1".into(),
            inputs: Vec::new(),
            cache_directory: cache_directory.path().display().to_string(),
            copy_bytes_max: u64::MAX,
            copy_timeout_ms: None,
        };
        let mut first_lock = None;
        let mut second_lock = None;
        let key =
            find_or_create_copy(&request, &input, Instant::now() + NO_TIMEOUT, &mut first_lock)
                .unwrap();
        let copied_file = cache_directory.path().join(&key).join("sets/one");
        assert!(copied_file.is_file());
        assert_eq!(
            find_or_create_copy(&request, &input, Instant::now(), &mut second_lock)
                .unwrap_err()
                .reason,
            TIMEOUT_REASON
        );
        drop(first_lock);
        assert_eq!(
            find_or_create_copy(&request, &input, Instant::now(), &mut second_lock),
            Ok(key),
            "the copy is reused"
        );
    }
}
