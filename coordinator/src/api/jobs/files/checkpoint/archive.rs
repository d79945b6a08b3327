//! Serves a checkpoint as one archive, so that nodes download it like any other tree.

use super::CheckpointFiles;
use super::part_reader::label_of;
use crate::api::shared::refusal::Refusal;
use crate::checkpoint_tree::{ArchivedFile, CheckpointTree};
use crate::sessions::ResponseStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::ops::Range;
use yard_common::limits::LOG_READ_BYTES_MAX;
use yard_proto::internal::{ReadTreeRequest, TreePiece};

/// A range of one part.
struct PartRange {
    part_index: usize,
    range: Range<u64>,
    /// The file that contains the range, unless the range has several.
    file: Option<ArchivedFile>,
}

impl CheckpointFiles {
    /// Streams a range of the archive. The stream may continue past the end of the range.
    pub(crate) async fn read_archive(
        self,
        request: &ReadTreeRequest,
    ) -> Result<ResponseStream<TreePiece>, Refusal> {
        let prefix = self.tree.prefix.slice(self.tree.prefix.len().min(request.start as usize)..);
        let ranges = part_ranges(&self.tree, request.start..request.end);
        if let [PartRange { part_index, range, .. }] = &ranges[..]
            && let part = &self.parts[*part_index]
            && part.is_durable
            && prefix.is_empty()
            && let copy = (label_of(part), &part.hash.0[..])
            && let Some(piece) = self.api.refer_to_bucket(request, copy, range.clone()).await?
        {
            return Ok(Box::pin(stream::iter([Ok(piece)])));
        }
        let to_piece = |data| TreePiece { data, ..TreePiece::default() };
        let prefix_pieces = prefix.chunks(LOG_READ_BYTES_MAX).map(|data| prefix.slice_ref(data));
        let prefix_pieces: Vec<_> = prefix_pieces.map(to_piece).collect();
        let read_range = move |it: PartRange| self.read_part(it.part_index, it.range, it.file);
        let content_pieces = stream::iter(ranges).flat_map(read_range).map_ok(to_piece);
        Ok(Box::pin(stream::iter(prefix_pieces).map(Ok).chain(content_pieces)))
    }
}

/// Where the contents in a range of `archive` are stored. Adjacent ranges are joined.
fn part_ranges(archive: &CheckpointTree, range: Range<u64>) -> Vec<PartRange> {
    let contents = &archive.contents;
    let first = contents.partition_point(|(start, file)| start + file.content.len <= range.start);
    let mut ranges: Vec<PartRange> = Vec::new();
    for (start, file) in contents[first..].iter().take_while(|(start, _)| *start < range.end) {
        let from = file.offset + range.start.saturating_sub(*start);
        let to = file.offset + file.content.len.min(range.end - start);
        let part_index = file.part_index;
        match ranges.last_mut() {
            Some(last) if last.part_index == part_index && last.range.end == from => {
                (last.range.end, last.file) = (to, None);
            }
            _ => ranges.push(PartRange { part_index, range: from..to, file: Some(*file) }),
        }
    }
    ranges
}
