//! Writes the archives of a snapshot's part, except the shared ones that the node has already.
//!
//! **Invariant.** A file is skipped only if it has the version that an earlier capture has read.

use super::grouping::{Group, choose_groups};
use super::writer::{self, ArchiveWriter, SourceFile};
use crate::checkpoints::files::listing::Version;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self};
use std::io;
use std::path::Path;
use yard_common::image::Digest;
use yard_core::checkpoints::{Archive, SharedArchive};
use yard_runtime::archive::{ContentId, Entry};
use yard_runtime::digest::Hash;

/// The file of the [`CaptureRecord`], in the state's directory.
const RECORD_FILE: &str = "last-capture";

/// Where a capture writes.
#[derive(Clone, Copy)]
pub(crate) struct Destination<'a> {
    pub(crate) writer: ArchiveWriter<'a>,
    /// The shared archives that the node has, and that need not be written again.
    pub(crate) reusable_hashes: &'a [Hash],
}

/// The regular files of a part.
#[derive(Default)]
pub(crate) struct PartFiles {
    pub(crate) files: Vec<SourceFile>,
    /// The version and the name of those that may go into shared archives, by index into `files`.
    pub(crate) shareable: BTreeMap<usize, (Version, String)>,
}

/// The files of an assignment's last capture.
#[derive(Default, Encode, Decode)]
struct CaptureRecord {
    #[n(0)]
    versions: BTreeSet<Version>,
    #[n(1)]
    shared: Vec<(SharedArchive, BTreeMap<Version, ContentId>)>,
}

/// Writes a part, which may have `shared_count_max` shared archives. Fails with `NotFound` if a
/// file changes meanwhile.
pub(crate) fn write_part(
    (other_entries, part): (&[Entry], PartFiles),
    shared_count_max: usize,
    state_directory: &Path,
    destination: Destination<'_>,
) -> io::Result<Archive> {
    let record_path = state_directory.join(RECORD_FILE);
    let bytes = fs::read(&record_path).unwrap_or_default();
    let mut record: CaptureRecord = minicbor::decode(&bytes).unwrap_or_default();
    record.shared.retain(|(archive, _)| destination.reusable_hashes.contains(&archive.hash.0));
    let reusable: Vec<Group> =
        record.shared.iter().map(|(_, contents)| contents.keys().copied().collect()).collect();
    let names_by_version: BTreeMap<Version, &str> =
        part.shareable.values().map(|(version, name)| (*version, name.as_str())).collect();
    let groups = choose_groups(&names_by_version, &reusable, &record.versions, shared_count_max);
    record.versions = names_by_version.into_keys().collect();
    let mut is_reused = reusable.iter().map(|group| groups.contains(group));
    record.shared.retain(|_| is_reused.next() == Some(true));
    let new_groups: Vec<&Group> = groups.iter().filter(|group| !reusable.contains(group)).collect();

    let entry_count = (other_entries.len() + part.files.len()) as u32;
    let Distribution { by_archive, shared_files } =
        distribute(part, &groups, &new_groups, (state_directory, destination.writer))?;
    let [new_files @ .., own_files] = &by_archive[..] else { unreachable!("one is always added") };
    for (files, versions) in new_files.iter().map(|files| (&files.sources, &files.versions)) {
        let (archive, contents) = destination.writer.write_shared(files)?;

        record.shared.push((archive, versions.iter().copied().zip(contents).collect()));
    }
    let contents: BTreeMap<&Version, &ContentId> =
        record.shared.iter().flat_map(|(_, contents)| contents).collect();
    let shared_entries: Vec<Entry> =
        shared_files.iter().map(|(version, file)| file.entry(*contents[version])).collect();
    let own_files = &own_files.sources;
    let SharedArchive { hash, size_bytes } =
        destination.writer.write_part(other_entries, &shared_entries, own_files)?;

    // A truncated record cannot be decoded, which only makes the next capture read all files.
    fs::write(record_path, minicbor::to_vec(&record).map_err(io::Error::other)?)?;
    // Copies of one file have the same archive.
    let shared: BTreeMap<Digest, SharedArchive> =
        record.shared.iter().map(|(archive, _)| (archive.hash, *archive)).collect();
    let shared = (!shared.is_empty()).then(|| shared.into_values().collect());
    Ok(Archive { hash, size_bytes, entry_count, shared, ..Archive::EMPTY })
}

/// The files to write, sorted into their archives.
struct Distribution {
    /// The files of each new group, and then those of the part's own archive.
    by_archive: Vec<ArchiveFiles>,
    /// All files whose contents are in shared archives, whether new or reused.
    shared_files: Vec<(Version, SourceFile)>,
}

#[derive(Default)]
struct ArchiveFiles {
    sources: Vec<SourceFile>,
    /// For a shared archive, the version of each source.
    versions: Vec<Version>,
}

/// Also opens the largest of the files to write, and checks that they fit on the disk.
fn distribute(
    part: PartFiles,
    groups: &[Group],
    new_groups: &[&Group],
    (state_directory, writer): (&Path, ArchiveWriter<'_>),
) -> io::Result<Distribution> {
    let grouped: BTreeSet<&Version> = groups.iter().flatten().collect();
    let mut unwritten: BTreeMap<Version, usize> = (0..)
        .zip(new_groups)
        .flat_map(|(index, group)| group.iter().map(move |version| (*version, index)))
        .collect();
    let (mut sources, mut shared_files) = (Vec::new(), Vec::new());
    let mut places = BTreeMap::new();
    for (index, file) in part.files.into_iter().enumerate() {
        let version = part.shareable.get(&index).map(|(version, _)| *version);
        let Some(version) = version.filter(|version| grouped.contains(version)) else {
            sources.push(file);
            continue;
        };
        if let Some(group_index) = unwritten.remove(&version) {
            places.insert(file.name.clone(), (group_index, version));
            let (name, location) = (file.name.clone(), file.location.clone());
            let mut source = SourceFile::new(name, location, file.metadata.clone());
            source.may_grow = file.may_grow;
            sources.push(source);
        }
        shared_files.push((version, file));
    }
    writer::open_largest(&mut sources);
    writer.check_free_space(state_directory, &sources)?;
    let mut by_archive: Vec<_> = (0..=new_groups.len()).map(|_| ArchiveFiles::default()).collect();
    for source in sources {
        let place = places.get(&source.name);
        let files = &mut by_archive[place.map_or(new_groups.len(), |(index, _)| *index)];
        files.versions.extend(place.map(|(_, version)| *version));
        files.sources.push(source);
    }
    Ok(Distribution { by_archive, shared_files })
}
