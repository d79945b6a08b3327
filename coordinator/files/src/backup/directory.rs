//! The stored files in the data directory of another coordinator.
//!
//! **Invariant.** The directory is only read, so it may be on a read-only disk or in use.

use super::item::{Key, PackHead};
use super::receive::{DAMAGED, Receiver};
use crate::env::File;
use crate::limits::{EVACUATED_LIST_BYTES_MAX, LOG_READ_BYTES_MAX};
use crate::log_replicas::{Replica, StreamId, read_replica};
use crate::packs::{Label, PackTable, TreeId};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::{fs, io};
use yard_common::id::{JobId, PrincipalId};
use yard_runtime::archive::{Content, Manifest};
use yard_runtime::digest::Hash;

/// The code, output copies and log replicas of a data directory.
#[derive(Default)]
pub struct Directory {
    code_files: Vec<PathBuf>,
    /// The position of each content of code: an index into `code_files`, an offset and a length.
    code: BTreeMap<(PrincipalId, Hash), (usize, u64, u64)>,
    pub(super) copies: Vec<(Label, PathBuf, PackTable)>,
    pub(super) logs: Vec<(StreamId, PathBuf)>,
    /// The files and directories that cannot be read or identified, each with the cause.
    pub unreadable: Vec<String>,
}

impl Directory {
    /// Lists these three subdirectories; one that does not exist is empty. Blocks.
    #[must_use]
    pub fn scan(code: &Path, outputs: &Path, logs: &Path) -> Directory {
        let mut all = Directory::default();
        for (path, pack) in all.packs_in(code) {
            let index = all.code_files.len();
            let places = pack.places.iter();
            all.code.extend(places.map(|(it, at)| ((pack.owner, it.sha256), (index, *at, it.len))));
            all.code_files.push(path);
        }
        for (path, pack) in all.packs_in(outputs) {
            all.copies.extend(pack.label.clone().map(|label| (label, path, pack)));
        }
        // If space runs out, the only copies and the latest jobs come first.
        all.copies.sort_by_key(|(of, _, pack)| (pack.pin.is_none(), u64::MAX - of.job.0));
        for path in all.files_in(logs) {
            let stream = path.file_name().and_then(|name| name.to_str()?.parse().ok());
            all.logs.extend(stream.map(|stream| (stream, path)));
        }
        all
    }

    /// The jobs that have output copies or logs here.
    #[must_use]
    pub fn jobs(&self) -> BTreeSet<JobId> {
        let of_logs = self.logs.iter().map(|(stream, _)| stream.job);
        self.copies.iter().map(|(label, ..)| label.job).chain(of_logs).collect()
    }

    /// Passes these trees to a receiver that lacks them.
    pub async fn send_code(&self, receiver: &mut Receiver, trees: &[TreeId]) {
        for (owner, tree) in trees.iter().copied() {
            let key = Key::Code(owner, tree);
            if !receiver.found.items.contains(&key)
                && let Err(error) = self.send_tree(receiver, (owner, tree)).await
            {
                receiver.found.failed.insert(key, error.to_string());
            }
        }
    }

    /// Passes the output copies and logs of the wanted jobs to a receiver that lacks them.
    pub async fn send_copies(&self, receiver: &mut Receiver, is_wanted: impl Fn(JobId) -> bool) {
        receiver.found.unreadable.extend_from_slice(&self.unreadable);
        for (label, path, pack) in self.copies.iter().filter(|(of, ..)| is_wanted(of.job)) {
            let key = Key::Copy(label.clone());
            // An evacuated copy replaces an ordinary one.
            let is_new = !receiver.found.items.contains(&key);
            if !is_new && (pack.pin.is_none() || receiver.has_evacuated(label)) {
                continue;
            }
            let contents = pack.places.iter().map(|(content, _)| *content).collect();
            let label = Some(label.clone());
            let pin = pack.pin.clone();
            receiver.begin(PackHead { owner: pack.owner, contents, label, pin });
            let ranges = pack.places.iter().map(|(content, at)| (&**path, *at, content.len));
            if let Err(error) = send_ranges(receiver, ranges.collect()).await {
                receiver.found.failed.insert(key, error.to_string());
            }
        }
        for (stream, path) in self.logs.iter().filter(|(stream, _)| is_wanted(stream.job)) {
            // The store merges the pieces with those that it has.
            match replica(path) {
                Ok(replica) => receiver.log(*stream, replica).await,
                Err(error) => {
                    let key = Key::Log(stream.job, stream.to_string());
                    receiver.found.failed.insert(key, error.to_string());
                }
            }
        }
    }

    /// Succeeds without sending anything if the directory does not have all of the tree.
    async fn send_tree(&self, receiver: &mut Receiver, (owner, tree): TreeId) -> io::Result<()> {
        let range = |hash: Hash| {
            let (file, at, len) = *self.code.get(&(owner, hash))?;
            Some((&*self.code_files[file], at, len))
        };
        let Some((path, at, len)) = range(tree) else { return Ok(()) };
        let list = read_list(path, at, Content { sha256: tree, len })?;
        let mut contents = Manifest::from_bytes(&list).map_err(io::Error::other)?.contents();
        contents.retain(|content| !receiver.has_content(owner, content));
        contents.insert(0, Content { sha256: tree, len });
        let stored = contents.iter().filter(|content| content.len > 0);
        let ranges: Option<Vec<_>> = stored.map(|content| range(content.sha256)).collect();
        let Some(ranges) = ranges else { return Ok(()) };
        receiver.begin(PackHead { owner, contents, label: None, pin: None });
        send_ranges(receiver, ranges).await
    }

    fn packs_in(&mut self, directory: &Path) -> Vec<(PathBuf, PackTable)> {
        let mut packs = Vec::new();
        for path in self.files_in(directory) {
            if path.extension().is_none_or(|extension| extension != "pack") {
                continue;
            }
            match ReadOnly::open(&path).and_then(|file| PackTable::read(&file)) {
                Ok(Some(pack)) => packs.push((path, pack)),
                Ok(None) => self.unreadable.push(format!("{} is damaged", path.display())),
                Err(error) => self.unreadable.push(cannot_read(&path, &error).to_string()),
            }
        }
        packs
    }

    /// The regular files of a directory. Symlinks are ignored.
    fn files_in(&mut self, directory: &Path) -> Vec<PathBuf> {
        let list = || -> io::Result<Vec<PathBuf>> {
            let mut paths = Vec::new();
            for entry in fs::read_dir(directory)? {
                let entry = entry?;
                paths.extend(entry.file_type()?.is_file().then(|| entry.path()));
            }
            paths.sort_unstable();
            Ok(paths)
        };
        list().unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                self.unreadable.push(cannot_read(directory, &error).to_string());
            }
            Vec::new()
        })
    }
}

/// Sends ranges of files, each given by its path, offset and length, as the data of one item.
async fn send_ranges(receiver: &mut Receiver, ranges: Vec<(&Path, u64, u64)>) -> io::Result<()> {
    let mut batch = Vec::new();
    for (path, mut at, len) in ranges {
        let failed = |error| cannot_read(path, &error);
        let file = fs::File::open(path).map_err(failed)?;
        let end = at.saturating_add(len);
        while at < end && receiver.is_receiving() {
            let begun = batch.len();
            let len = (end - at).min(LOG_READ_BYTES_MAX as u64);
            batch.resize(begun + len as usize, 0);
            file.read_exact_at(&mut batch[begun..], at).map_err(failed)?;
            at += len;
            if batch.len() >= LOG_READ_BYTES_MAX {
                receiver.data(std::mem::take(&mut batch).into()).await;
            }
        }
    }
    receiver.data(batch.into()).await;
    Ok(())
}

/// A verified file list.
pub(super) fn read_list(path: &Path, at: u64, content: Content) -> io::Result<Vec<u8>> {
    let len = usize::try_from(content.len).ok().filter(|len| *len <= EVACUATED_LIST_BYTES_MAX);
    let mut list = vec![0; len.ok_or_else(|| io::Error::other(DAMAGED))?];
    let read = fs::File::open(path).and_then(|file| file.read_exact_at(&mut list, at));
    read.map_err(|error| cannot_read(path, &error))?;
    if Manifest::hash_of(&list) == content.sha256 {
        Ok(list)
    } else {
        Err(io::Error::other(DAMAGED))
    }
}

/// Reads a log replica.
pub(super) fn replica(path: &Path) -> io::Result<Replica> {
    let found = ReadOnly::open(path).and_then(|file| read_replica(&file));
    found.map_err(|error| cannot_read(path, &error))?.ok_or_else(|| io::Error::other("damaged"))
}

fn cannot_read(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("cannot read {}: {error}", path.display()))
}

/// The files of [`crate::env`] are opened for writing, which fails on a read-only disk.
struct ReadOnly(fs::File);

impl ReadOnly {
    fn open(path: &Path) -> io::Result<ReadOnly> {
        fs::File::open(path).map(ReadOnly)
    }
}

impl File for ReadOnly {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.size()?.saturating_sub(offset)).unwrap_or(usize::MAX);
        let len = left.min(buffer.len());
        self.0.read_exact_at(&mut buffer[..len], offset).map(|()| len)
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
