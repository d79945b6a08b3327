//! Files of an attempt: lists of directories, and their bytes.

use super::attempt_ref::{AttemptRef, Progress};
use super::file_access::{Order, Place, Task};
use super::safe_open::{Maker, Root, path_of};
use super::volume_visits::{run, visit};
use super::{Answers, Cut, DataError, Said, blocking};
use crate::limits::{FILE_ENTRIES_MAX, FILE_ENTRIES_SCAN_MAX, LOG_READ_BYTES_MAX};
use crate::session::Shared;
use rustix::fs::{FileType, StatxFlags, readlinkat};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tonic::Streaming;
use yard_agent_base::account::identity_of;
use yard_agent_base::paths::OUTPUTS;
use yard_agent_base::tree::stat_at;
use yard_agent_volumes::mounts::ROOT as MOUNTS;
use yard_proto::internal::{FileData, FileList, FileListWant, FileWant, FileWriteWant, MemberData};
use yard_proto::v1::{FileEntry, FileKind, FileRoot};
use yard_runtime::download::relative_to_link;

/// Between two looks at a file that is followed.
const LOOK: Duration = Duration::from_millis(250);
/// Bytes of link targets after which a page of a listing ends, so that it fits in one message.
const LINK_BYTES_MAX: usize = 256 * 1024;

/// The directory that a root stands for with the beginning of a path, who makes its entries, and
/// the rest of the path.
fn root(
    attempt_ref: &AttemptRef,
    root: FileRoot,
    path: &str,
) -> Result<(PathBuf, Maker, String), DataError> {
    let first = Path::new(path).components().find(|part| *part != Component::CurDir);
    match root {
        // Its entries are the job's: they are read as those of outputs, or not at all.
        FileRoot::Logs if first.is_some_and(|part| part.as_os_str() == OUTPUTS) => {
            Err(DataError::not_allowed(
                "outputs cannot be read through the log directory; use the output's name",
            ))
        }
        FileRoot::Logs => Ok((attempt_ref.logs(), Maker::Agent, path.into())),
        FileRoot::Temp => Ok((attempt_ref.scratch(), Maker::Job, path.into())),
        // Each is a directory of the job's user, in one of root's.
        FileRoot::Output => match path.trim_matches('/').split_once('/') {
            _ if path.trim_matches('/').is_empty() => {
                Ok((attempt_ref.outputs(), Maker::Agent, String::new()))
            }
            found => {
                let (name, rest) = found.unwrap_or((path.trim_matches('/'), ""));
                if matches!(name, "." | "..") {
                    return Err(DataError::not_allowed("the path escapes its directory"));
                }
                Ok((attempt_ref.outputs().join(name), Maker::Job, rest.into()))
            }
        },
        FileRoot::Code => Err(DataError::not_allowed(
            "the uploaded code cannot be changed; the copy of a running job is in scratch/code",
        )),
        // It is where the job says. An agent that is root must not open what a job names.
        FileRoot::Unspecified => Err(DataError::not_allowed(
            "this agent version can read only an attempt's logs, outputs and temporary \
             directory",
        )),
    }
}

/// Lists a directory in the order of names.
pub(super) async fn list(
    shared: &Arc<Shared>,
    want: FileListWant,
    answers: &Answers,
) -> Result<(), Cut> {
    if let Some(volume) = want.volume {
        let (path, after, count_max) = (want.path, want.after_name, want.entries_max);
        let task = Task::List { path, after, count_max };
        return visit(shared, volume, task, answers, None).await;
    }
    let attempt = AttemptRef::new(shared, want.assignment)?;
    let (at, maker, path) = root(&attempt, want.root(), &want.path)?;
    let listed = blocking(move || {
        let directory = Root::open(&at, maker)?.directory(&path)?;
        let mut list = entries(&directory, &want.after_name, want.entries_max as usize)?;
        for entry in &mut list.entries {
            // Jobs know their directories by absolute paths, and write such links.
            if let Some(target) = relative_to_link(&at, path.as_ref(), entry.link_target.as_ref()) {
                entry.link_target = target.to_string_lossy().into_owned();
            }
        }
        Ok(list)
    });
    let listed = listed.await?;
    Ok(answers.send(Said::Files(listed)).await?)
}

/// The first entries whose names sort after `after`. Names that are not UTF-8 are escaped.
pub(super) fn entries(
    directory: &File,
    after: &str,
    count_max: usize,
) -> Result<FileList, DataError> {
    let count_max = if count_max == 0 { FILE_ENTRIES_MAX } else { count_max.min(FILE_ENTRIES_MAX) };
    let failed =
        |error: std::io::Error| DataError::io(format!("cannot list the directory: {error}"));
    let at = path_of(directory);
    let mut names = BTreeMap::new();
    for (count, entry) in std::fs::read_dir(&at).map_err(failed)?.enumerate() {
        if count >= FILE_ENTRIES_SCAN_MAX {
            return Err(DataError::limit(format!(
                "the directory has more than {FILE_ENTRIES_SCAN_MAX} entries"
            )));
        }
        let raw = entry.map_err(failed)?.file_name();
        let escaped = || raw.as_encoded_bytes().escape_ascii().to_string();
        let name = raw.to_str().map_or_else(escaped, String::from);
        if name.as_str() > after {
            names.insert(name, raw);
            if names.len() > count_max + 1 {
                names.pop_last();
            }
        }
    }
    let is_cut = names.len() > count_max;
    let (mut list, mut link_bytes) = (FileList::default(), 0);
    for (name, raw) in names {
        list.more = list.entries.len() >= count_max || link_bytes > LINK_BYTES_MAX;
        if list.more {
            break;
        }
        // An entry that was removed in the meantime is left out.
        let Some(entry) = entry(directory, name, &raw) else { continue };
        link_bytes += entry.link_target.len();
        list.entries.push(entry);
    }
    // If entries were removed, the page is short, and names beyond it were still dropped.
    list.more |= is_cut;
    Ok(list)
}

fn entry(directory: &File, name: String, raw: &OsStr) -> Option<FileEntry> {
    let found = stat_at(directory.as_fd(), raw, StatxFlags::BASIC_STATS).ok()?;
    let kind = match FileType::from_raw_mode(found.stx_mode.into()) {
        FileType::RegularFile => FileKind::File,
        FileType::Directory => FileKind::Directory,
        FileType::Symlink => FileKind::Link,
        _ => FileKind::Other,
    };
    let seconds = u64::try_from(found.stx_mtime.tv_sec).unwrap_or(0);
    let millis = u64::from(found.stx_mtime.tv_nsec) / 1_000_000;
    let target = match kind {
        FileKind::Link => readlinkat(directory, raw, Vec::new()).ok()?.into_string().ok(),
        _ => Some(String::new()),
    };
    Some(FileEntry {
        name,
        executable: (kind == FileKind::File).then_some(found.stx_mode & 0o111 != 0),
        not_utf8: raw.to_str().is_none() || target.is_none(),
        link_target: target.unwrap_or_default(),
        kind: kind.into(),
        size_bytes: found.stx_size,
        modified_wall_ms: seconds.saturating_mul(1_000).saturating_add(millis),
    })
}

/// A file that is read on, also while it grows.
pub(super) struct Reading {
    root: Root,
    path: String,
    file: File,
    /// Of the next byte.
    pub(super) offset: u64,
}

impl Reading {
    pub(super) fn open(root: Root, path: String, offset: u64) -> Result<Reading, DataError> {
        let file = root.file(&path)?;
        Ok(Reading { root, path, file, offset })
    }

    /// The next bytes, and how many the file has in all. None of them: that is all at present.
    pub(super) fn piece(&mut self, len: usize) -> Result<(Vec<u8>, u64), DataError> {
        let failed =
            |error: std::io::Error| DataError::io(format!("cannot read the file: {error}"));
        let size = self.file.metadata().map_err(failed)?.len();
        let mut bytes = vec![0; len];
        let count = self.file.read_at(&mut bytes, self.offset).map_err(failed)?;
        bytes.truncate(count);
        self.offset += count as u64;
        Ok((bytes, size))
    }

    /// Looks whether the file was cut off, or another one has its name: that begins anew.
    pub(super) fn look_again(&mut self) -> Result<(), DataError> {
        // One that is away may be about to be replaced.
        let Ok(now) = self.root.file(&self.path) else { return Ok(()) };
        let failed =
            |error: std::io::Error| DataError::io(format!("cannot read the file: {error}"));
        let (old, new) = (self.file.metadata().map_err(failed)?, now.metadata().map_err(failed)?);
        if (old.dev(), old.ino()) != (new.dev(), new.ino()) || new.len() < self.offset {
            (self.file, self.offset) = (now, 0);
        }
        Ok(())
    }
}

/// Sends the bytes of a file, and what is appended until the attempt has ended if that is wanted.
pub(super) async fn read(
    shared: &Arc<Shared>,
    want: FileWant,
    answers: &Answers,
) -> Result<(), Cut> {
    let FileWant { offset, len, follow, .. } = want;
    if let Some(volume) = want.volume {
        let task = Task::Read { path: want.path, offset, len, follow };
        return visit(shared, volume, task, answers, None).await;
    }
    let mut attempt = AttemptRef::new(shared, want.assignment)?;
    let (at, maker, path) = root(&attempt, want.root(), &want.path)?;
    let open = move || Reading::open(Root::open(&at, maker)?, path, offset);
    let mut reading = blocking(open).await?;
    let end = if len == 0 { u64::MAX } else { offset.saturating_add(len) };
    let (mut is_first, mut is_over) = (true, false);
    loop {
        let (at, left) = (reading.offset, end.saturating_sub(reading.offset));
        let len = usize::try_from(left).unwrap_or(usize::MAX).min(LOG_READ_BYTES_MAX);
        let read = move || {
            let piece = reading.piece(len)?;
            Ok((reading, piece))
        };
        let (back, (data, size_bytes)) = blocking(read).await?;
        reading = back;
        let is_empty = data.is_empty();
        // An empty file is told too, with its size.
        if !is_empty || is_first {
            let data = data.into();
            answers.send(Said::File(FileData { offset: at, data, size_bytes })).await?;
            is_first = false;
        }
        if !is_empty && reading.offset < end {
            continue;
        }
        // What was written before the end is read after it.
        if !follow || is_over {
            return Ok(());
        }
        is_over = attempt.progress().await? != Progress::Going;
        if !is_over {
            sleep(LOOK).await;
        }
        let look = move || reading.look_again().map(|()| reading);
        reading = blocking(look).await?;
    }
}

/// Takes files for an attempt that runs, or for a volume.
pub(super) async fn write(
    shared: &Arc<Shared>,
    want: FileWriteWant,
    answers: &Answers,
    inputs: &mut Streaming<MemberData>,
) -> Result<(), Cut> {
    if let Some(volume) = want.volume {
        return visit(shared, volume, Task::Write(want.path), answers, Some(inputs)).await;
    }
    let attempt = AttemptRef::new(shared, want.assignment)?;
    if want.root() == FileRoot::Logs {
        return Err(
            DataError::not_allowed("only the job's ranks can write to the log directory").into()
        );
    }
    let (at, maker, path) = root(&attempt, want.root(), &want.path)?;
    let first = Path::new(&path).components().find(|part| *part != Component::CurDir);
    if want.root() == FileRoot::Temp && first.is_some_and(|part| part.as_os_str() == MOUNTS) {
        let why = "volumes are mounted there only inside the job: write to mount:NAME/PATH";
        return Err(DataError::not_allowed(why).into());
    }
    if maker == Maker::Agent {
        return Err(DataError::not_allowed("the destination must be an output or scratch").into());
    }
    let Some(orders) = attempt.orders() else {
        return Err(DataError::not_found("cannot write to an attempt that has finished").into());
    };
    let login = orders.assignment.login;
    let dropped_groups = orders.settings.dropped_groups;
    // The name service may take its time.
    let identity = move || {
        let identity = login.map_or(Ok(None), |login| identity_of(&login, &dropped_groups));
        identity.map_err(|error| DataError::not_allowed(error.to_string()))
    };
    let identity = blocking(identity).await?.map(|one| (one.uid, one.gid, one.groups));
    let place = Place::Attempt(at.to_string_lossy().into_owned());
    let order = Order { place, identity, task: Task::Write(path) };
    run(&shared.program, &order, None, answers, Some(inputs)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_replaced_or_cut_off_begins_anew() {
        let place = tempfile::tempdir().unwrap();
        let at = place.path().join("root");
        std::fs::create_dir(&at).unwrap();
        let file = at.join("a");
        std::fs::write(&file, "abc").unwrap();
        let mut reading =
            Reading::open(Root::open(&at, Maker::Job).unwrap(), "a".into(), 1).unwrap();
        let next = |reading: &mut Reading| {
            reading.look_again().unwrap();
            let offset = reading.offset;
            let (bytes, _) = reading.piece(9).unwrap();
            (offset, String::from_utf8(bytes).unwrap())
        };
        assert_eq!(next(&mut reading), (1, "bc".into()));
        assert_eq!(next(&mut reading), (3, String::new()));
        std::fs::write(at.join("b"), "other").unwrap();
        std::fs::remove_file(&file).unwrap();
        assert_eq!(next(&mut reading), (3, String::new()), "it is away for a moment");
        std::fs::rename(at.join("b"), &file).unwrap();
        assert_eq!(next(&mut reading), (0, "other".into()));
        std::fs::write(&file, "x").unwrap();
        assert_eq!(next(&mut reading), (0, "x".into()));
    }

    #[test]
    fn a_directory_is_listed_in_pages() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["b", "a", "d"] {
            std::fs::write(directory.path().join(name), "12").unwrap();
        }
        std::fs::create_dir(directory.path().join("c")).unwrap();
        std::os::unix::fs::symlink("a", directory.path().join("e")).unwrap();
        let open = File::open(directory.path()).unwrap();
        let page = |after: &str| {
            let list = entries(&open, after, 2).unwrap();
            let names: Vec<_> = list.entries.iter().map(|e| (e.name.clone(), e.kind())).collect();
            (names, list.more)
        };
        let (file, folder, link) = (FileKind::File, FileKind::Directory, FileKind::Link);
        assert_eq!(page(""), (vec![("a".into(), file), ("b".into(), file)], true));
        assert_eq!(page("b"), (vec![("c".into(), folder), ("d".into(), file)], true));
        assert_eq!(page("d"), (vec![("e".into(), link)], false));
        assert_eq!(page("e"), (vec![], false));
        assert_eq!(entries(&open, "", 9).unwrap().entries[0].size_bytes, 2);
    }
}
