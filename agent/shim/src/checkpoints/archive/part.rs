//! Writes the archives of a snapshot's part, except the shared ones that the node has already.
//!
//! **Invariant.** A file is skipped only if it has the version that an earlier capture has read.

use super::grouping::{Group, choose_groups};
use super::writer::{self, ArchiveWriter, SourceFile};
use crate::checkpoints::files::listing::Version;
use crate::checkpoints::files::names;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self};
use std::io;
use std::path::Path;
use yard_common::image::Digest;
use yard_core::checkpoints::{Archive, SharedArchive};
use yard_runtime::archive::{ContentId, Entry};

/// The file of the [`CaptureRecord`], in the state's directory.
const RECORD_FILE: &str = "last-capture";

/// The files of an assignment's last capture.
#[derive(Default, Encode, Decode)]
struct CaptureRecord {
    #[n(0)]
    versions: BTreeSet<Version>,
    #[n(1)]
    shared: Vec<(SharedArchive, BTreeMap<Version, ContentId>)>,
}

/// Writes a part, which has regular `files` and `other_entries`. Fails with `NotFound` if a file
/// changes meanwhile.
pub(crate) fn write_part(
    other_entries: &[Entry],
    files: Vec<SourceFile>,
    state_directory: &Path,
    writer: ArchiveWriter<'_>,
) -> io::Result<Archive> {
    let record_path = state_directory.join(RECORD_FILE);
    let bytes = fs::read(&record_path).unwrap_or_default();
    let mut record: CaptureRecord = minicbor::decode(&bytes).unwrap_or_default();
    record.shared.retain(|(archive, _)| writer.reusable_hashes.contains(&archive.hash.0));
    let reusable: Vec<Group> =
        record.shared.iter().map(|(_, contents)| contents.keys().copied().collect()).collect();
    let name_of = |file: &SourceFile| Some((file.version?, names::to_text(file.name.as_os_str())));
    let names_by_version: BTreeMap<Version, String> = files.iter().filter_map(name_of).collect();
    let groups =
        choose_groups(&names_by_version, &reusable, &record.versions, writer.shared_count_max);
    record.versions = names_by_version.into_keys().collect();
    let mut is_reused = reusable.iter().map(|group| groups.contains(group));
    record.shared.retain(|_| is_reused.next() == Some(true));
    let new_groups: Vec<&Group> = groups.iter().filter(|group| !reusable.contains(group)).collect();

    let entry_count = (other_entries.len() + files.len()) as u32;

    let grouped: BTreeSet<&Version> = groups.iter().flatten().collect();
    let is_shared = |file: &SourceFile| file.version.is_some_and(|it| grouped.contains(&it));
    let (shared_files, mut sources): (Vec<_>, Vec<_>) = files.into_iter().partition(is_shared);
    // Of several hard links, only one is written.
    let mut unwritten: Group = new_groups.iter().copied().flatten().copied().collect();
    let is_first = |file: &&SourceFile| file.version.is_some_and(|it| unwritten.remove(&it));
    sources.extend(shared_files.iter().filter(is_first).cloned());
    writer::open_largest(&mut sources);
    writer.check_free_space(state_directory, &sources)?;
    for group in new_groups {
        let is_member = |file: &mut SourceFile| file.version.is_some_and(|it| group.contains(&it));
        let members: Vec<SourceFile> = sources.extract_if(.., is_member).collect();
        let (archive, contents) = writer.write_shared(&members)?;
        let versions = members.iter().filter_map(|file| file.version);
        record.shared.push((archive, versions.zip(contents).collect()));
    }
    let contents: BTreeMap<&Version, &ContentId> =
        record.shared.iter().flat_map(|(_, contents)| contents).collect();
    let to_entry = |file: &SourceFile| Some(file.entry(*contents[&file.version?]));
    let shared_entries: Vec<Entry> = shared_files.iter().filter_map(to_entry).collect();
    let SharedArchive { hash, size_bytes } =
        writer.write_part(other_entries, &shared_entries, &sources)?;

    // A truncated record cannot be decoded, which only makes the next capture read all files.
    fs::write(record_path, minicbor::to_vec(&record).map_err(io::Error::other)?)?;
    // Copies of one file have the same archive.
    let shared: BTreeMap<Digest, SharedArchive> =
        record.shared.iter().map(|(archive, _)| (archive.hash, *archive)).collect();
    let shared = (!shared.is_empty()).then(|| shared.into_values().collect());
    Ok(Archive { hash, size_bytes, entry_count, shared, ..Archive::EMPTY })
}
