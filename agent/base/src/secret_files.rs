//! Secrets on a machine: in memory alone, from when an assignment is brought to its end.
//!
//! ```text
//! /run/yard-secrets-<agent>/57-0/values   the agent's: what the coordinator gave
//!                               files/    the job's user's: one file for each, 0400
//! ```
//!
//! The agent writes `values`, and the shim hands them to a program that writes the files as the
//! job's user. A job with a `/dev/shm` of its own sees no other: there the program makes the same
//! path anew, and it ends with the job's last process.
//!
//! **Invariant.** Nothing is written before the file system has said that it is memory.

use crate::paths::{from_tag, tag};
use crate::tree::{self, Removed};
use minicbor::{Decode, Encode};
use rustix::fs::statfs;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use yard_core::agent::AssignmentId;
use yard_runtime::digest::Sha256;

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::secret_files";

/// Where machines have memory that looks like a disk; the first that is one and can be written to.
const PLACES: [&str; 2] = ["/run", "/dev/shm"];
/// `TMPFS_MAGIC` and `RAMFS_MAGIC` of Linux.
const IN_MEMORY: [u64; 2] = [0x0102_1994, 0x8584_58f6];
/// How often a directory is made whose parent goes meanwhile.
const MAKE_TRIES: u32 = 100;
/// What the agent left.
const VALUES: &str = "values";
/// Where the job finds them.
const FILES: &str = "files";

/// What a job is told in confidence, by name.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct Values(#[n(0)] pub Vec<Value>);

/// One of them.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct Value {
    /// The name of the secret.
    #[n(0)]
    pub name: String,
    /// Its content.
    #[n(1)]
    #[cbor(with = "minicbor::bytes")]
    pub data: Vec<u8>,
}

/// The place of one assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place(PathBuf);

/// What a machine lacks that cannot keep secrets.
pub const LACKS: &str = "no in-memory file system is available for secrets: mount a tmpfs at /run";

/// The directories in which an agent may keep secrets. `root`: its own.
fn homes(root: &Path) -> impl Iterator<Item = PathBuf> {
    let mut hash = Sha256::default();
    hash.update(root.as_os_str().as_bytes());
    let own: String = hash.finish()[..8].iter().map(|byte| format!("{byte:02x}")).collect();
    PLACES.iter().map(move |place| Path::new(place).join(format!("yard-secrets-{own}")))
}

/// Whether what is written below a directory stays in memory.
fn is_memory(path: &Path) -> bool {
    statfs(path).is_ok_and(|found| IN_MEMORY.contains(&(found.f_type as u64)))
}

/// Whether this machine can keep secrets.
pub fn is_possible() -> bool {
    PLACES.iter().any(|place| is_writable(Path::new(place)))
}

fn is_writable(place: &Path) -> bool {
    let access = rustix::fs::access(place, rustix::fs::Access::WRITE_OK);
    is_memory(place) && access.is_ok()
}

impl Place {
    /// That of an assignment; none: the machine has no such memory.
    pub fn of(root: &Path, id: AssignmentId) -> Option<Place> {
        let mut good = homes(root).zip(PLACES).filter(|(_, place)| is_writable(Path::new(place)));
        good.next().map(|(home, _)| Place(home.join(tag(id))))
    }

    /// Where the job finds a secret.
    pub fn file(&self, name: &str) -> PathBuf {
        self.files().join(name)
    }

    /// Where it finds all of them.
    pub fn files(&self) -> PathBuf {
        self.0.join(FILES)
    }

    /// What the agent left, as a file for the program.
    pub fn open(&self) -> io::Result<fs::File> {
        fs::File::open(self.0.join(VALUES))
    }

    /// The same, read.
    pub fn read(&self) -> io::Result<Values> {
        minicbor::decode(&fs::read(self.0.join(VALUES))?).map_err(io::Error::other)
    }

    /// Leaves what a job is told. An agent that died may have left it already.
    pub fn write(&self, values: &Values) -> io::Result<()> {
        self.make()?;
        let path = self.0.join(VALUES);
        let _ = fs::remove_file(&path);
        let bytes = minicbor::to_vec(values).map_err(io::Error::other)?;
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?.write_all(&bytes)
    }
}

impl Place {
    /// Makes the directory. The one above it goes with the last assignment, and so perhaps now.
    fn make(&self) -> io::Result<()> {
        let mut made = Ok(());
        for _ in 0..MAKE_TRIES {
            self.0.parent().map_or(Ok(()), make_own)?;
            made = make_own(&self.0);
            if !made.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
                break;
            }
        }
        made
    }
}

/// Makes a directory that everybody may pass and only this account may change. One that somebody
/// else made is refused: `/dev/shm` is everybody's.
fn make_own(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o711).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        made => made?,
    }
    match is_own(path)? {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "{} is not a private directory of the agent: remove it",
            path.display()
        ))),
    }
}

/// Whether a path is a directory that only this account may change.
fn is_own(path: &Path) -> io::Result<bool> {
    let found = fs::symlink_metadata(path)?;
    let is_ours = found.is_dir() && found.uid() == rustix::process::geteuid().as_raw();
    Ok(is_ours && found.mode() & 0o022 == 0)
}

/// Removes what there is of an assignment.
pub fn remove(root: &Path, id: AssignmentId) {
    sweep(root, |other| other != id);
}

/// Removes what there is of assignments, but for those that `stay`. A job may have left a tree of
/// any depth, and a link in the place of all may lead anywhere.
pub fn sweep(root: &Path, stay: impl Fn(AssignmentId) -> bool) {
    for home in homes(root).filter(|home| is_own(home).unwrap_or(false)) {
        for entry in fs::read_dir(&home).into_iter().flatten().flatten() {
            let id = entry.file_name().to_str().and_then(from_tag);
            if id.is_some_and(&stay) {
                continue;
            }
            if let Removed::Refused(why) = tree::remove(&entry.path(), &mut || true) {
                let place = entry.path();
                tracing::warn!(
                    target: LOG_TARGET,
                    place = %place.display(),
                    why,
                    "cannot remove a job's secrets"
                );
            }
        }
        // Unless there are others.
        let _ = fs::remove_dir(&home);
    }
}

/// Writes the secrets that the arguments name into the directory before them, as whoever it runs
/// as. Their values come by standard input.
#[must_use]
pub fn main(arguments: impl Iterator<Item = String>) -> ExitCode {
    let words: Vec<String> = arguments.collect();
    let Some((directory, names)) = words.split_first() else {
        eprintln!("usage: secret-files DIRECTORY NAME...");
        return ExitCode::from(64);
    };
    match write_files(Path::new(directory), names) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("secrets: cannot write to {directory}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn write_files(directory: &Path, names: &[String]) -> io::Result<()> {
    let mut bytes = Vec::new();
    io::stdin().lock().read_to_end(&mut bytes)?;
    let Values(values) = minicbor::decode(&bytes).map_err(io::Error::other)?;
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    if !is_memory(directory) {
        return Err(io::Error::other(LACKS));
    }
    for Value { name, data } in values.iter().filter(|value| names.contains(&value.name)) {
        let path = directory.join(Path::new(name).file_name().unwrap_or_default());
        let _ = fs::remove_file(&path);
        OpenOptions::new().write(true).create_new(true).mode(0o400).open(path)?.write_all(data)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{Mode, OFlags, mkdirat, openat};
    use yard_common::id::AllocationId;

    #[test]
    fn secrets_are_in_memory_and_go_with_their_assignment() {
        let root = tempfile::tempdir().unwrap();
        let id = AssignmentId { allocation: AllocationId(57), group: 0 };
        // A machine without such memory says so, and gets no such job.
        let Some(place) = Place::of(root.path(), id) else { return assert!(!is_possible()) };
        let values = Values(vec![Value { name: "hub".into(), data: vec![0, 255] }]);
        place.write(&values).unwrap();
        place.write(&values).unwrap();
        assert!(place.read().unwrap() == values);
        let mode = place.open().unwrap().metadata().unwrap().mode();
        assert_eq!(mode & 0o777, 0o600);
        // Its user may fill the directory.
        fs::create_dir(place.files()).unwrap();
        let mut at = fs::File::open(place.files()).unwrap();
        for _ in 0..5_000 {
            mkdirat(&at, "d", Mode::RWXU).unwrap();
            at = openat(&at, "d", OFlags::DIRECTORY, Mode::empty()).unwrap().into();
        }
        let other = AssignmentId { group: 1, ..id };
        Place::of(root.path(), other).unwrap().write(&values).unwrap();
        remove(root.path(), id);
        assert!(!place.0.exists() && place.0.parent().unwrap().exists());
        sweep(root.path(), |_| false);
        assert!(!place.0.parent().unwrap().exists());
    }
}
