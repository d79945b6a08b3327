//! Rebuilds the in-memory index of the log (`Index`) at startup, by replaying the records of all
//! segments in order.
//!
//! A *segment* is one file of the log. It is a sequence of *frames*, which hold the records. The
//! CRC of each frame also covers the CRC of the frame before it.

use super::StorageError;
use super::index::{EntryLocation, Index};
use super::record::{Record, SegmentHeader, StorageIdentity};
use super::segment::{Segment, check_format_and_identity, decode_record, end_frame_crc};
use super::writer::{ClosedSegment, DurableState};
use crate::env::DirectoryHandle;
use std::collections::VecDeque;
use std::sync::Arc;

/// The result of a replay: the log's index, and the initial state of its writer.
pub(super) struct ReplayedLog {
    pub(super) index: Index,
    pub(super) closed_segments: VecDeque<ClosedSegment>,
    pub(super) current_segment: Segment,
    /// The highest Raft log index in the current segment.
    pub(super) highest_entry_index: u64,
    pub(super) durable_state: DurableState,
}

/// The state of a replay in progress.
#[derive(Default)]
struct ReplayState {
    index: Index,
    /// Whether the header of the oldest segment has been applied.
    has_seen_header: bool,
    /// The highest Raft log index in the current segment.
    highest_entry_index: u64,
    /// Whether the current segment ended with `Record::EndOfSegment`, so that another must follow.
    is_segment_closed: bool,
}

/// Replays the segments with these numbers, which must be sorted.
pub(super) fn replay(
    directory: &dyn DirectoryHandle,
    identity: &StorageIdentity,
    segment_numbers: &[u64],
    growth_step_bytes: u64,
) -> Result<ReplayedLog, StorageError> {
    let mut state = ReplayState::default();
    let mut closed_segments = VecDeque::new();
    let mut current_segment: Option<Segment> = None;
    for (segment_position, segment_number) in segment_numbers.iter().enumerate() {
        let is_last_segment = segment_position + 1 == segment_numbers.len();
        if let Some(previous_segment) = &current_segment
            && previous_segment.number + 1 != *segment_number
        {
            let file = super::segment::segment_file_name(previous_segment.number + 1);
            return Err(StorageError::Missing { file });
        }
        // The CRC of this segment's first frame covers the CRC of the previous segment's end frame.
        // If a crash left that end frame unwritten or torn, compute the CRC that it would have had.
        // A first frame that matches the computed CRC still proves that no other frame is missing.
        let previous_crc = current_segment.as_ref().map(|segment| {
            if state.is_segment_closed { segment.last_crc } else { end_frame_crc(segment.last_crc) }
        });
        let (mut segment, bytes, scan) =
            Segment::open(directory, *segment_number, previous_crc, growth_step_bytes)?;
        if let Some(previous_segment) = current_segment.take() {
            closed_segments.push_back(ClosedSegment {
                name: previous_segment.name,
                highest_entry_index: state.highest_entry_index,
            });
        }
        state.highest_entry_index = 0;
        state.is_segment_closed = false;
        for (frame_index, body_range) in scan.body_ranges.iter().enumerate() {
            state.apply_frame(
                &segment,
                identity,
                frame_index,
                &bytes[body_range.clone()],
                body_range.start,
            )?;
        }
        if scan.body_ranges.is_empty() {
            let file = segment.name.to_string();
            let problem = "the segment header is missing";
            return Err(StorageError::Damaged { file, offset: 0, problem });
        }
        if is_last_segment {
            // Write the segment again, so that all of it is durable before the log appends to it.
            segment.rewrite(bytes, &scan)?;
        }
        current_segment = Some(segment);
    }
    let missing_log_error = || StorageError::Missing { file: "the log".into() };
    let current_segment = current_segment.ok_or_else(missing_log_error)?;
    if state.is_segment_closed {
        let file = super::segment::segment_file_name(current_segment.number + 1);
        return Err(StorageError::Missing { file });
    }
    let index = state.index;
    if index.has_lost_entries() {
        return Err(StorageError::Missing { file: "the beginning of the log".into() });
    }
    let vote = index.vote();
    let last_purged = index.last_purged();
    let last_index = index.last_index();
    let durable_state = DurableState { vote, last_purged, last_index };
    Ok(ReplayedLog {
        index,
        closed_segments,
        current_segment,
        highest_entry_index: state.highest_entry_index,
        durable_state,
    })
}

impl ReplayState {
    /// Applies the records in one frame's body, which starts at `body_offset` in the segment file.
    fn apply_frame(
        &mut self,
        segment: &Segment,
        identity: &StorageIdentity,
        frame_index: usize,
        body: &[u8],
        body_offset: usize,
    ) -> Result<(), StorageError> {
        let mut consumed_len = 0;
        while consumed_len < body.len() {
            let offset = (body_offset + consumed_len) as u64;
            let damage_error = |problem| {
                let file = segment.name.to_string();
                StorageError::Damaged { file, offset, problem }
            };
            let (record, len) = decode_record(&body[consumed_len..]).map_err(damage_error)?;
            let is_header = matches!(record, Record::SegmentHeader(_));
            if self.is_segment_closed {
                return Err(damage_error("the file has data after its last record"));
            }
            if is_header != (frame_index == 0 && consumed_len == 0) {
                return Err(damage_error("the segment header is missing or repeated"));
            }
            match record {
                Record::SegmentHeader(header) => {
                    check_format_and_identity(
                        &segment.name,
                        header.format_version,
                        &header.identity,
                        identity,
                    )?;
                    segment.check_recorded_length(header.length_bytes).map_err(damage_error)?;
                    self.apply_segment_header(segment, &header).map_err(damage_error)?;
                }
                Record::FileLength(length) => {
                    segment.check_recorded_length(length).map_err(damage_error)?
                }
                Record::EndOfSegment => self.is_segment_closed = true,
                Record::Vote(vote) => self.index.set_vote(Some(vote)),
                Record::Entry(entry) => {
                    let log_index = entry.position.index;
                    let file = Arc::clone(&segment.file);
                    let file_name = Arc::clone(&segment.name);
                    let location = EntryLocation { file, file_name, offset, len };
                    self.index.push(entry, Some(location))?;
                    self.highest_entry_index = self.highest_entry_index.max(log_index.0);
                }
                Record::Truncate(last_kept) => self.index.truncate(last_kept),
                Record::Purge(last_purged) => self.index.purge(last_purged),
            }
            consumed_len += len;
        }
        Ok(())
    }

    /// Initializes the state from the header of the oldest segment. For a later segment, checks
    /// that its header matches the state that was replayed so far.
    fn apply_segment_header(
        &mut self,
        segment: &Segment,
        header: &SegmentHeader,
    ) -> Result<(), &'static str> {
        if header.number != segment.number {
            return Err("the file name does not match the segment header");
        }
        if !self.has_seen_header {
            self.has_seen_header = true;
            self.index.set_vote(header.vote);
            if let Some(last_purged) = header.last_purged {
                self.index.purge(last_purged);
            }
            // The entries that precede the oldest segment were in segments that are now deleted.
            self.index.set_last_deleted_index(header.last_index);
        }
        let matches_replayed_state = header.vote == self.index.vote()
            && header.last_purged == self.index.last_purged()
            && header.last_index == self.index.last_index();
        if matches_replayed_state {
            Ok(())
        } else {
            Err("the file does not continue the one before it")
        }
    }
}
