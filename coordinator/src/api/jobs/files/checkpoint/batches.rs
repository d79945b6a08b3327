//! Answers the calls of `FileService` for a checkpoint. Small files that are neighbors in a part's
//! archive are read together, as one *group*.

use super::CheckpointFiles;
use super::part_reader::PartReader;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::stored_batches::list_manifest;
use crate::checkpoint_tree::{ArchivedFile, CheckpointTree};
use crate::limits::BATCHED_FILE_BYTES_MAX;
use crate::sessions::ResponseStream;
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use std::ops::Range;
use yard_proto::v1::{FileResult, ListTreeResponse, ReadFilesResponse, RequestedFile};
use yard_runtime::archive::ContentHasher;
use yard_runtime::download::join_relative;

/// The size limit of a group's range, and of the sum of its files. A group is sent as one message.
const GROUP_BYTES_MAX: u64 = BATCHED_FILE_BYTES_MAX as u64;

/// Files that one read of an archive covers.
struct FileGroup {
    part_index: usize,
    range: Range<u64>,
    /// The sum of the files' sizes. It can exceed the length of `range`, because the archive stores
    /// files with equal content only once.
    size_bytes: u64,
    /// Each file with its index in the request.
    files: Vec<(u32, ArchivedFile)>,
}

impl CheckpointFiles {
    /// Lists the requested directory recursively.
    pub(crate) fn list_tree(self) -> Result<ResponseStream<ListTreeResponse>, Refusal> {
        list_manifest(self.tree, |tree: &CheckpointTree| &tree.manifest, &self.path)
    }

    /// Reads files below the requested directory.
    pub(crate) fn read_files(self, files: &[RequestedFile]) -> ResponseStream<ReadFilesResponse> {
        let mut results_without_data = Vec::new();
        let mut small_files = Vec::new();
        for (index, requested) in (0..).zip(files) {
            match self.tree.file(&join_relative(&self.path, &requested.path)) {
                Some(file) if file.content.sha256[..] == requested.known_sha256[..] => {
                    results_without_data.push(FileResult::unchanged(index));
                }
                Some(file) if file.content.len <= GROUP_BYTES_MAX => {
                    small_files.push((index, file));
                }
                Some(_) | None => results_without_data.push(FileResult::omitted(index)),
            }
        }
        let read = move |group: FileGroup| {
            let part = self.parts[group.part_index].clone();
            // The range may span several files, but the node can verify only one. So `read_group`
            // does the verification.
            let file_to_verify = None;
            let reader = PartReader::new(
                self.api.clone(),
                self.user,
                part,
                group.range.clone(),
                file_to_verify,
            );
            read_group(reader, group)
        };
        let results_with_data = stream::iter(group_neighbors(small_files)).then(read);
        let results = stream::iter([results_without_data]).chain(results_with_data);
        Box::pin(results.map(|files| Ok(ReadFilesResponse { files })))
    }
}

fn group_neighbors(mut files: Vec<(u32, ArchivedFile)>) -> Vec<FileGroup> {
    files.sort_unstable_by_key(|(_, file)| (file.part_index, file.offset));
    let mut groups: Vec<FileGroup> = Vec::new();
    for (index, file) in files {
        let end = file.offset + file.content.len;
        match groups.last_mut() {
            Some(group)
                if group.part_index == file.part_index
                    && end - group.range.start <= GROUP_BYTES_MAX
                    && group.size_bytes + file.content.len <= GROUP_BYTES_MAX =>
            {
                group.range.end = group.range.end.max(end);
                group.size_bytes += file.content.len;
                group.files.push((index, file));
            }
            Some(_) | None => groups.push(FileGroup {
                part_index: file.part_index,
                range: file.offset..end,
                size_bytes: file.content.len,
                files: vec![(index, file)],
            }),
        }
    }
    groups
}

/// Reads and verifies the files of a group. An unreadable or damaged file is omitted: the client
/// then reads it alone, which tries the other copies and reports the cause.
async fn read_group(mut reader: PartReader, group: FileGroup) -> Vec<FileResult> {
    let mut data = BytesMut::new();
    while let Ok(Some(piece)) = reader.next_piece().await {
        data.extend_from_slice(&piece);
    }
    let data = data.freeze();
    let verified_data = |file: ArchivedFile| -> Option<Bytes> {
        let start = (file.offset - group.range.start) as usize;
        let file_data = data.get(start..start + file.content.len as usize)?;
        let mut hasher = ContentHasher::default();
        hasher.update(&file.content.sha256, file_data);
        hasher.verify(&file.content.sha256).then(|| data.slice_ref(file_data))
    };
    let result_of = |(index, file): &(u32, ArchivedFile)| match verified_data(*file) {
        Some(file_data) => FileResult::read(*index, file_data),
        None => FileResult::omitted(*index),
    };
    group.files.iter().map(result_of).collect()
}
