//! Rebuilds the log's index at startup, by replaying the records of all segments in order.

use super::StorageError;
use super::index::{EntryLocation, Index};
use super::record::{Identity, Record, SegmentHead};
use super::segment::{Segment, check_head, next_crc, take};
use super::writer::{Durable, Full};
use crate::env::Folder;
use std::collections::VecDeque;
use std::sync::Arc;

/// The result of a replay: the log's index, and the initial state of its writer.
pub(super) struct Replayed {
    pub(super) index: Index,
    pub(super) full: VecDeque<Full>,
    pub(super) current: Segment,
    /// The highest entry index in the current segment.
    pub(super) highest: u64,
    pub(super) durable: Durable,
}

/// The state of a replay in progress.
#[derive(Default)]
struct Replay {
    index: Index,
    begun: bool,
    /// The highest entry index in the current segment.
    highest: u64,
    /// Whether the current segment ended with `Record::EndOfSegment`, so that another must follow.
    closed: bool,
}

/// Replays the segments with these numbers, which must be sorted.
pub(super) fn replay(
    directory: &dyn Folder,
    identity: &Identity,
    segment_numbers: &[u64],
    grow_bytes: u64,
) -> Result<Replayed, StorageError> {
    let mut state = Replay::default();
    let mut closed_segments = VecDeque::new();
    let mut current_segment: Option<Segment> = None;
    for (position, number) in segment_numbers.iter().enumerate() {
        let is_last_segment = position + 1 == segment_numbers.len();
        if let Some(previous_segment) = &current_segment
            && previous_segment.number + 1 != *number
        {
            let file = super::segment::name_of(previous_segment.number + 1);
            return Err(StorageError::Missing { file });
        }
        // A crash may have left the previous segment's end frame unwritten or torn. The CRC that
        // this segment chains from proves that no other frame is missing.
        let previous_crc = current_segment
            .as_ref()
            .map(|segment| if state.closed { segment.crc } else { next_crc(segment.crc) });
        let (mut segment, bytes, scan) =
            Segment::open(directory, *number, previous_crc, grow_bytes)?;
        if let Some(previous_segment) = current_segment.take() {
            closed_segments.push_back(Full { name: previous_segment.name, highest: state.highest });
        }
        state.highest = 0;
        state.closed = false;
        for (frame_index, body_range) in scan.bodies.iter().enumerate() {
            state.frame(
                &segment,
                identity,
                frame_index,
                &bytes[body_range.clone()],
                body_range.start,
            )?;
        }
        if scan.bodies.is_empty() {
            let file = segment.name.to_string();
            let problem = "the segment header is missing";
            return Err(StorageError::Damaged { file, offset: 0, what: problem });
        }
        if is_last_segment {
            segment.write_again(bytes, &scan)?;
        }
        current_segment = Some(segment);
    }
    let missing_log_error = || StorageError::Missing { file: "the log".into() };
    let current_segment = current_segment.ok_or_else(missing_log_error)?;
    if state.closed {
        let file = super::segment::name_of(current_segment.number + 1);
        return Err(StorageError::Missing { file });
    }
    let index = state.index;
    if index.has_lost() {
        return Err(StorageError::Missing { file: "the beginning of the log".into() });
    }
    let vote = index.vote();
    let last_purged = index.purged();
    let last_index = index.last_index();
    let durable = Durable { vote, purged: last_purged, last: last_index };
    Ok(Replayed {
        index,
        full: closed_segments,
        current: current_segment,
        highest: state.highest,
        durable,
    })
}

impl Replay {
    /// Applies the records in one frame's body, which starts at `body_offset` in the segment file.
    fn frame(
        &mut self,
        segment: &Segment,
        identity: &Identity,
        frame_index: usize,
        body: &[u8],
        body_offset: usize,
    ) -> Result<(), StorageError> {
        let mut consumed_len = 0;
        while consumed_len < body.len() {
            let offset = (body_offset + consumed_len) as u64;
            let damage_error = |problem| {
                let file = segment.name.to_string();
                StorageError::Damaged { file, offset, what: problem }
            };
            let (record, len) = take(&body[consumed_len..]).map_err(damage_error)?;
            let is_header = matches!(record, Record::Segment(_));
            if self.closed {
                return Err(damage_error("the file has data after its last record"));
            }
            if is_header != (frame_index == 0 && consumed_len == 0) {
                return Err(damage_error("the segment header is missing or repeated"));
            }
            match record {
                Record::Segment(header) => {
                    check_head(&segment.name, header.format, &header.identity, identity)?;
                    segment.is_as_long_as(header.length).map_err(damage_error)?;
                    self.head(segment, &header).map_err(damage_error)?;
                }
                Record::Length(length) => segment.is_as_long_as(length).map_err(damage_error)?,
                Record::Full => self.closed = true,
                Record::Vote(vote) => self.index.set_vote(Some(vote)),
                Record::Entry(entry) => {
                    let index = entry.position.index;
                    let file = Arc::clone(&segment.file);
                    let name = Arc::clone(&segment.name);
                    self.index.push(entry, Some(EntryLocation { file, name, offset, len }))?;
                    self.highest = self.highest.max(index.0);
                }
                Record::Truncate(last_kept) => self.index.truncate(last_kept),
                Record::Purge(last_purged) => self.index.purge(last_purged),
            }
            consumed_len += len;
        }
        Ok(())
    }

    /// Starts from the first segment's header, and checks that each later header matches the
    /// replayed state.
    fn head(&mut self, segment: &Segment, header: &SegmentHead) -> Result<(), &'static str> {
        if header.number != segment.number {
            return Err("the file name does not match the segment header");
        }
        if !self.begun {
            self.begun = true;
            self.index.set_vote(header.vote);
            if let Some(purged) = header.purged {
                self.index.purge(purged);
            }
            self.index.set_gone(header.last);
        }
        let matches_replayed_state = header.vote == self.index.vote()
            && header.purged == self.index.purged()
            && header.last == self.index.last_index();
        if matches_replayed_state {
            Ok(())
        } else {
            Err("the file does not continue the one before it")
        }
    }
}
