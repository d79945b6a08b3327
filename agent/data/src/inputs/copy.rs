//! The program that copies inputs to the disk of the node: `yard copy-inputs`, as the job's user.
//!
//! The name of a copy counts size and time of each file of the source. So each use looks at all of
//! them, and what has changed is another copy; the one before stays with whoever reads it. What
//! cannot be copied, or not in time, is no failure: the job reads the source, and people are told.

use super::tree::{Visit, each};
use super::{Input, Order, THERE, name_of};
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use yard_agent_base::cache::{Answer, Entry, key, take_order};
use yard_agent_base::disk;
use yard_common::limits::CACHE_SPARED_PERCENT;
use yard_runtime::digest::Sha256;

/// Between two words on how far it is.
const TOLD: Duration = Duration::from_secs(10);
/// Bytes of a file between two looks at the time.
const PIECE_BYTES: u64 = 64 << 20;
/// How long others have a copy that is there, until they have said that they use it.
const BRIEF: Duration = Duration::from_secs(2);
/// What is no bound.
const LONG: Duration = Duration::from_secs(365 * 24 * 3_600);
const LATE: &str =
    "copying takes more than half of the job's prepare_timeout; raise prepare_timeout";

/// Runs it.
#[must_use]
pub fn main() -> ExitCode {
    let done = take_order().and_then(|(order, mut answer): (Order, Answer)| {
        let until = time_limit(&order);
        order.inputs.iter().try_for_each(|input| one(&order, input, until, &mut answer))
    });
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("inputs: {error}");
            ExitCode::FAILURE
        }
    }
}

/// When all copies have to be there.
pub(super) fn time_limit(order: &Order) -> Instant {
    Instant::now() + order.copy_ms.map_or(LONG, Duration::from_millis).min(LONG)
}

/// Says why an input is not copied. The job reads its source.
pub(super) fn say_why(order: &Order, input: &Input, why: &str) {
    let (id, path) = (&input.spec.id, &input.path);
    eprintln!(
        "inputs.{id}: not cached on node {}, reading directly from {path}: {why}",
        order.node
    );
}

/// Why there is no copy.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) why: String,
    /// Whether something of it is not there for whoever copies, or may not be read.
    pub(super) is_closed: bool,
}

impl From<io::Error> for Problem {
    fn from(error: io::Error) -> Problem {
        let closed = [io::ErrorKind::PermissionDenied, io::ErrorKind::NotFound];
        Problem { why: error.to_string(), is_closed: closed.contains(&error.kind()) }
    }
}

impl From<&str> for Problem {
    fn from(why: &str) -> Problem {
        Problem { why: why.into(), is_closed: false }
    }
}

fn one(order: &Order, input: &Input, until: Instant, answer: &mut Answer) -> io::Result<()> {
    if !input.spec.cached {
        return answer.add(THERE);
    }
    // Held until it is written down that it is used.
    let mut held = None;
    match copy(order, input, until, &mut held) {
        Ok(key) => answer.add(&key),
        Err(Problem { why, .. }) => {
            say_why(order, input, &why);
            answer.add(THERE)
        }
    }
}

/// Finds or makes the copy of an input. Returns its key.
pub(super) fn copy(
    order: &Order,
    input: &Input,
    until: Instant,
    held: &mut Option<Entry>,
) -> Result<String, Problem> {
    let (source, cache) = (Path::new(&input.path), Path::new(&order.cache));
    let (before, is_public) = (Sum::default(), input.public.is_some());
    each(source, &|path, found| match is_public && !is_open(found) {
        true => Err(io::ErrorKind::PermissionDenied.into()),
        false => before.add(path, found),
    })?;
    let (bytes, hash) = before.finish();
    let key = key([input.origin.as_bytes(), &hash]);
    let id = &input.spec.id;
    // A job of somebody else may take its time, or be stopped.
    let (until_free, late) = match is_public {
        true => (until.min(Instant::now() + BRIEF), "another user's job is copying the input"),
        false => (until, LATE),
    };
    let waits = || println!("inputs.{id}: waiting for another job that is copying the same input");
    let entry = Entry::take_until(cache, &key, until_free, waits).map_err(|error| {
        if error.kind() == io::ErrorKind::TimedOut { late.into() } else { Problem::from(error) }
    })?;
    if entry.is_whole() {
        entry.touch()?;
        println!("inputs.{id}: already cached on node {}", order.node);
        *held = Some(entry);
        return Ok(key);
    }
    let free = disk::free_beyond(cache, CACHE_SPARED_PERCENT);
    let room = order.bytes_max.min(free);
    if bytes > room {
        let why = format!(
            "the input needs {} MiB, but only {} MiB of cache space is available",
            bytes >> 20,
            room >> 20
        );
        return Err(why.as_str().into());
    }
    entry.clear()?;
    let target = entry.path().join(name_of(source));
    let progress = Progress::new(id, &target, bytes, until);
    let copied = fill(source, &target, &progress).and_then(|after| {
        // Whoever changes it meanwhile makes another one.
        if after != hash {
            Err(io::Error::other("the input changed while it was being copied"))
        } else {
            Ok(())
        }
    });
    if let Err(error) = copied.and_then(|()| entry.finish()) {
        let _ = entry.clear();
        let gave_up = progress.gave_up.load(Ordering::Relaxed);
        return Err(if gave_up { LATE.into() } else { error.into() });
    }
    *held = Some(entry);
    Ok(key)
}

/// Whether everybody may read it.
fn is_open(found: &Metadata) -> bool {
    let wanted = if found.is_dir() { 0o005 } else { 0o004 };
    found.mode() & wanted == wanted
}

/// Copies a tree. Returns what its files came to as they were copied.
fn fill(source: &Path, target: &Path, progress: &Progress<'_>) -> io::Result<[u8; 16]> {
    let sum = Sum::default();
    let visit: &Visit<'_> = &|path, found| {
        // Joined with nothing, a file would be a directory.
        let target = if path.as_os_str().is_empty() { target.into() } else { target.join(path) };
        if found.is_dir() {
            DirBuilder::new().mode(0o700).create(&target)?;
            return sum.add(path, found);
        }
        let from = if path.as_os_str().is_empty() { source.into() } else { source.join(path) };
        sum.add(path, &copy_file(&from, &target, found, progress)?)
    };
    each(source, visit)?;
    // Nobody changes it by mistake: it is that of other jobs too.
    let close = |path: &Path, found: &Metadata| match found.is_dir() {
        true => fs::set_permissions(target.join(path), Permissions::from_mode(0o555)),
        false => Ok(()),
    };
    each(target, &close)?;
    Ok(sum.finish().1)
}

/// Copies one file. Returns what it was like after that.
fn copy_file(
    from: &Path,
    to: &Path,
    found: &Metadata,
    progress: &Progress<'_>,
) -> io::Result<Metadata> {
    let mut source = File::open(from)?;
    let mode = found.mode() & 0o555 | 0o400;
    let mut target = OpenOptions::new().write(true).create_new(true).mode(mode).open(to)?;
    while let bytes @ 1.. = io::copy(&mut source.by_ref().take(PIECE_BYTES), &mut target)? {
        progress.add(bytes)?;
    }
    target.set_modified(found.modified()?)?;
    source.metadata()
}

/// How far a copy is.
struct Progress<'a> {
    id: &'a str,
    target: &'a Path,
    bytes: u64,
    since: Instant,
    until: Instant,
    copied: AtomicU64,
    told: Mutex<Instant>,
    gave_up: AtomicBool,
}

impl<'a> Progress<'a> {
    fn new(id: &'a str, target: &'a Path, bytes: u64, until: Instant) -> Progress<'a> {
        let (since, copied) = (Instant::now(), AtomicU64::new(0));
        let (told, gave_up) = (Mutex::new(since), AtomicBool::new(false));
        Progress { id, target, bytes, since, until, copied, told, gave_up }
    }

    /// So much more is there. Looks now and then if it makes sense to go on.
    fn add(&self, bytes: u64) -> io::Result<()> {
        let copied = self.copied.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let mut last = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        if last.elapsed() < TOLD {
            return Ok(());
        }
        *last = Instant::now();
        println!("inputs.{}: copied {} of {} MiB", self.id, copied >> 20, self.bytes >> 20);
        if disk::shortage(self.target).is_some() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let left = self.until.saturating_duration_since(Instant::now());
        if is_too_slow([copied, self.bytes], self.since.elapsed(), left) {
            self.gave_up.store(true, Ordering::Relaxed);
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

/// Whether a copy will not be there in time: it would hold up each job that wants it, for nothing.
/// The first files may be slow ones, so it has twice the time while there is some.
fn is_too_slow([copied, bytes]: [u64; 2], took: Duration, left: Duration) -> bool {
    let rest = u128::from(bytes.saturating_sub(copied));
    rest * took.as_millis() > u128::from(copied) * left.as_millis() * 2
}

/// What size and time of all files come to, in whichever order they are seen.
#[derive(Default)]
struct Sum(Mutex<(u64, u128)>);

impl Sum {
    fn add(&self, path: &Path, found: &Metadata) -> io::Result<()> {
        let is_file = found.is_file();
        if !is_file && !found.is_dir() {
            return Err(io::Error::other("not a regular file or directory"));
        }
        let mut hash = Sha256::default();
        // Of a directory only its name counts: what is in it is seen by itself.
        let marks =
            if is_file { [found.len() as i64, found.mtime(), found.mtime_nsec()] } else { [-1; 3] };
        marks.iter().for_each(|mark| hash.update(&mark.to_le_bytes()));
        hash.update(path.as_os_str().as_bytes());
        let (half, _) =
            hash.finish().split_first_chunk::<16>().map_or(([0; 16], ()), |(a, _)| (*a, ()));
        let mut sum = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        sum.0 = sum.0.saturating_add(if is_file { found.len() } else { 0 });
        sum.1 = sum.1.wrapping_add(u128::from_le_bytes(half));
        Ok(())
    }

    /// Bytes of all files, and what tells them from others.
    fn finish(self) -> (u64, [u8; 16]) {
        let (bytes, sum) = self.0.into_inner().unwrap_or_else(PoisonError::into_inner);
        (bytes, sum.to_le_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Location;
    use super::*;
    use yard_core::launch::InputSpec;

    #[test]
    fn a_copy_that_takes_too_long_is_given_up_early() {
        let s = Duration::from_secs;
        for (copied, took, left, is_late) in [
            (10, 10, 90, false),
            (10, 10, 50, false),
            (10, 10, 40, true),
            (99, 10, 0, true),
            (100, 10, 0, false),
            (0, 10, 90, true),
        ] {
            assert_eq!(is_too_slow([copied, 100], s(took), s(left)), is_late, "{copied} {left}");
        }
    }

    #[test]
    fn who_waits_for_the_copy_of_another_reads_the_source_in_the_end() {
        let (place, cache) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let source = place.path().join("sets");
        fs::create_dir(&source).unwrap();
        fs::write(source.join("one"), "").unwrap();
        let path = source.display().to_string();
        let spec = InputSpec {
            id: "sets".into(),
            path: (&*path).into(),
            cached: true,
            optional: false,
            job: None,
        };
        let origin = path.clone();
        let input = Input { spec, path, lies: Location::OnNode, other: None, origin, public: None };
        let order = Order {
            node: "n1".into(),
            inputs: Vec::new(),
            cache: cache.path().display().to_string(),
            bytes_max: u64::MAX,
            copy_ms: None,
        };
        let (mut first, mut second) = (None, None);
        let key = copy(&order, &input, Instant::now() + LONG, &mut first).unwrap();
        let copied = cache.path().join(&key).join("sets/one");
        assert!(copied.is_file());
        assert_eq!(copy(&order, &input, Instant::now(), &mut second).unwrap_err().why, LATE);
        drop(first);
        assert_eq!(copy(&order, &input, Instant::now(), &mut second), Ok(key), "it is there");
    }
}
