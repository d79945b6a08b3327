//! Locates the ranges of stored archives, so that a node can download them from the bucket directly
//! (docs/adr/outputs.md).

use crate::api::Api;
use crate::api::shared::refusal::Refusal;
use crate::bundles::CopyLabel;
use std::ops::Range;
use tonic::Code;
use yard_proto::BUCKET_CHUNK_BYTES;
use yard_proto::internal::{BucketRange, ReadTreeRequest, TreePiece};

impl Api {
    /// Refers to a range of the copy with this label in the bucket, if the request and the copy
    /// allow that. Fails if the request needs a local copy, and this coordinator has none.
    pub(crate) async fn refer_to_bucket(
        &self,
        request: &ReadTreeRequest,
        (label, manifest_hash): (CopyLabel, &[u8]),
        range: Range<u64>,
    ) -> Result<Option<TreePiece>, Refusal> {
        let copy = self.output_copies.describe_copy(label).await?;
        if copy.is_none() && request.needs_local_copy {
            return Err(Refusal::without_error_code(Code::Aborted, "this coordinator has no copy"));
        }
        let object = copy.and_then(|(_, retention, _)| retention?.object);
        let Some(object) = object
            .filter(|object| request.accepts_bucket && object.manifest_hash == *manifest_hash)
        else {
            return Ok(None);
        };
        let mut piece = TreePiece::default();
        for (index, range) in bucket_ranges(range) {
            let url = self.output_copies.bucket()?.download_url(&object.name, index).await?;
            piece.bucket_ranges.push(BucketRange { url, start: range.start, end: range.end });
        }
        Ok(Some(piece))
    }
}

/// Splits a range of an object into ranges of the bucket's chunks, each with that chunk's index.
fn bucket_ranges(range: Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> {
    (range.start / BUCKET_CHUNK_BYTES..range.end.div_ceil(BUCKET_CHUNK_BYTES)).map(move |index| {
        let base = index * BUCKET_CHUNK_BYTES;
        (index, range.start.saturating_sub(base)..BUCKET_CHUNK_BYTES.min(range.end - base))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_split_where_a_chunk_of_the_bucket_ends() {
        const END: u64 = BUCKET_CHUNK_BYTES;
        let split = |range| bucket_ranges(range).collect::<Vec<_>>();
        assert_eq!(split(END - 5..END), [(0, END - 5..END)]);
        assert_eq!(split(2 * END - 5..2 * END + 3), [(1, END - 5..END), (2, 0..3)]);
    }
}
