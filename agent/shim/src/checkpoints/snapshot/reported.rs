//! The part of a checkpoint that a job has reported, or that its format has shown. It is written
//! like a snapshot, and so has the job's outputs too.

use super::super::integrity;
use super::archives::Destination;
use super::capture::Selection;
use super::listing::{self, Entry, Kind, Version};
use super::metadata::EntryMetadata;
use super::names;
use super::plan::Plan;
use super::state::{Ranks, Store};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use yard_agent_sys::boot_clock_ms;
use yard_core::checkpoints::Archive;

/// The files of a part.
pub(in crate::checkpoints) struct ReportedPart {
    plan: Plan,
    selection: Selection,
}

impl ReportedPart {
    /// A part with the outputs of the assignment that has this shim directory, if any.
    pub(in crate::checkpoints) fn with_outputs(
        shim_dir: Option<&Path>,
        position: u32,
    ) -> io::Result<ReportedPart> {
        let Some(shim_dir) = shim_dir.filter(|shim_dir| Store::of(shim_dir).exists()) else {
            let plan = Plan { position, ..Plan::default() };
            return Ok(ReportedPart { plan, selection: Selection::default() });
        };
        let (plan, store) = (Plan::read(shim_dir)?, Store::of(shim_dir));
        let selection = store.update(|state| {
            let listing = store.scan(&plan, state, (boot_clock_ms(), Ranks::Running))?;
            Ok(Selection::new(&plan, state, listing))
        })?;
        Ok(ReportedPart { plan, selection })
    }

    /// The location of each file so far.
    pub(in crate::checkpoints) fn files(&self) -> impl Iterator<Item = PathBuf> {
        self.selection.entries.values().filter(|entry| entry.kind == Kind::File).map(Entry::path)
    }

    /// Adds an entry of the checkpoint directory. One of the checkpoint's own must not change.
    pub(in crate::checkpoints) fn add(
        &mut self,
        (name, is_own): (&Path, bool),
        (location, metadata): (&Path, &Metadata),
        link_target: Option<PathBuf>,
    ) {
        let kind = match link_target {
            Some(target) => Kind::Link(names::to_text(target.as_os_str())),
            None if metadata.is_dir() => Kind::Directory,
            None => Kind::File,
        };
        let [name, location] = [name, location].map(|path| names::to_text(path.as_os_str()));
        let (mode, version) = (metadata.mode() & 0o777, Version::of(metadata));
        let stored = EntryMetadata { mode, modified_ns: version.modified_ns, is_binary: false };
        self.selection.metadata.entries.insert(name.clone(), stored);
        let entry = Entry { kind, mode, version, location, is_output: !is_own };
        self.selection.entries.insert(name, entry);
    }

    /// Lets the files that are open for writing be copied as they are, unless they are the
    /// checkpoint's own. Returns one of them that is an unfinished model.
    pub(in crate::checkpoints) fn accept_open_files(&mut self) -> Option<String> {
        let entries = &self.selection.entries;
        let files: Vec<_> = entries.iter().filter(|(_, entry)| entry.is_output).collect();
        let open_names = listing::open_for_writing(&files);
        let is_unfinished = |name: &&String| {
            let path = entries[*name].path();
            integrity::is_model_file(&path) && !integrity::is_complete(&path).unwrap_or(true)
        };
        let unfinished = open_names.iter().find(is_unfinished).cloned();
        self.selection.log_names.extend(open_names);
        unfinished
    }

    /// Writes the archives. Returns `None` if the job has changed a file meanwhile.
    pub(in crate::checkpoints) fn write(
        &self,
        shim_dir: Option<&Path>,
        shared_count_max: usize,
        destination: Destination<'_>,
    ) -> io::Result<Option<Archive>> {
        // An assignment that the last release has started has no directory for the state.
        let directory = shim_dir.map(|shim_dir| Store::of(shim_dir).directory);
        let directory = directory.filter(|directory| directory.is_dir());
        let directory = directory.unwrap_or_else(|| path_of(destination.writer.directory));
        self.selection.write(&self.plan, (&directory, shared_count_max), destination)
    }
}

fn path_of(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}
