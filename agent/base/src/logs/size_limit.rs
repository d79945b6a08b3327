//! Limits the size of log files: the head and the tail are kept, and a hole is punched in the
//! middle. Offsets do not change, and the writer is unaffected.
//!
//! A file's *layout* records its hole, and the file's position in its log stream. Bytes are
//! *exported* once they have been copied to the user's `logs.dir`.

use super::stream_layout::StreamLayout;
use super::{AttemptLogs, StreamInfo, open_regular_file};
use crate::limits::{LOG_EXPORT_LAG_BYTES_MAX, LOG_LIMIT_BYTES_MIN};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::OpenOptions;
use std::io;
use std::path::Path;

/// The alignment of holes, since file systems deallocate only whole blocks.
const BLOCK_BYTES: u64 = 4_096;
/// An export offset that lets a hole cover any bytes, as if all had been exported.
const ALL_EXPORTED: u64 = u64::MAX;

/// Punches a hole in a file that exceeds its size limit: `bytes_max`, but at least
/// `LOG_LIMIT_BYTES_MIN`. Returns whether it did.
///
/// # Errors
/// If a file operation fails; `Unsupported` if the file system cannot punch holes. The file is then
/// unchanged.
pub fn enforce_size_limit(stream_path: &Path, bytes_max: u64) -> io::Result<bool> {
    punch_hole_if_over_limit(stream_path, bytes_max, ALL_EXPORTED)
}

/// Like [`enforce_size_limit`], but keeps the bytes after the stream offset `exported_offset`,
/// unless the file then exceeds its limit by more than `LOG_EXPORT_LAG_BYTES_MAX`.
///
/// # Errors
/// As for [`enforce_size_limit`].
pub fn enforce_size_limit_sparing_unexported(
    stream_path: &Path,
    bytes_max: u64,
    exported_offset: u64,
) -> io::Result<bool> {
    let has_punched = punch_hole_if_over_limit(stream_path, bytes_max, exported_offset)?;
    let hard_limit_bytes =
        bytes_max.max(LOG_LIMIT_BYTES_MIN).saturating_add(LOG_EXPORT_LAG_BYTES_MAX);
    Ok(punch_hole_if_over_limit(stream_path, hard_limit_bytes, ALL_EXPORTED)? || has_punched)
}

fn punch_hole_if_over_limit(
    stream_path: &Path,
    bytes_max: u64,
    exported_offset: u64,
) -> io::Result<bool> {
    let file = open_regular_file(stream_path, OpenOptions::new().read(true).write(true))?;
    let size = file.metadata()?.len();
    let layout = StreamLayout::read(stream_path)?;
    let Some(new_layout) =
        layout_with_larger_hole(layout, size, bytes_max.max(LOG_LIMIT_BYTES_MIN), exported_offset)
    else {
        return Ok(false);
    };
    // Record the hole first, so that a concurrent reader does not mistake its zeros for log data.
    let recorded_layout =
        StreamLayout::update(stream_path, |current| (current == layout).then_some(new_layout))?;
    if recorded_layout != new_layout {
        return Ok(false);
    }
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    let to_off_t = |position: u64| i64::try_from(position).map_err(io::Error::other);
    let punch_result = fallocate(
        &file,
        flags,
        to_off_t(new_layout.hole_start)?,
        to_off_t(new_layout.hole_end - new_layout.hole_start)?,
    );
    if let Err(errno) = punch_result {
        // Restore the previous layout, since the bytes are still there.
        StreamLayout::update(stream_path, |current| (current == new_layout).then_some(layout))?;
        let is_unsupported = errno == Errno::EOPNOTSUPP || errno == Errno::ENOSYS;
        return Err(if is_unsupported { io::ErrorKind::Unsupported.into() } else { errno.into() });
    }
    Ok(true)
}

/// The size limit of `streams[index]`. `streams` must be sorted by writer, so that a rank's two
/// streams are adjacent. Together they have the per-rank limit `bytes_max`. Each may use all bytes
/// that the other leaves unused, and always at least half of the limit.
pub fn stream_size_limit(streams: &[StreamInfo], index: usize, bytes_max: u64) -> u64 {
    let neighbor_indexes = [index.checked_sub(1), index.checked_add(1)];
    let neighbors = neighbor_indexes.iter().flatten().filter_map(|index| streams.get(*index));
    let writer = streams.get(index).map(|stream| stream.writer);
    let siblings = neighbors.filter(|neighbor| Some(neighbor.writer) == writer);
    let sibling_bytes = siblings.map(|sibling| sibling.size).max().unwrap_or(0);
    bytes_max - sibling_bytes.min(bytes_max / 2)
}

/// Applies the size limit to all streams of an attempt, and ignores errors.
pub fn enforce_attempt_size_limits(logs: &AttemptLogs, bytes_max: u64) {
    let streams = logs.streams().unwrap_or_default();
    for (index, stream) in streams.iter().enumerate() {
        let limit_bytes = stream_size_limit(&streams, index, bytes_max);
        if stream.size > limit_bytes {
            let _ = enforce_size_limit(&logs.path(stream.writer, stream.kind), limit_bytes);
        }
    }
}

/// The layout with a larger hole, for a file of `file_bytes` bytes. `None` if the file is within
/// its limit, or if the hole cannot grow without covering bytes that are not exported yet. The head
/// keeps a quarter of the limit, and the tail keeps half of the limit, so that the hole need not
/// grow again immediately.
fn layout_with_larger_hole(
    layout: StreamLayout,
    file_bytes: u64,
    bytes_max: u64,
    exported_offset: u64,
) -> Option<StreamLayout> {
    let hole_bytes = layout.hole_end.saturating_sub(layout.hole_start);
    if file_bytes.saturating_sub(hole_bytes) <= bytes_max {
        return None;
    }
    let align_down = |offset: u64| offset / BLOCK_BYTES * BLOCK_BYTES;
    let hole_start = if hole_bytes > 0 { layout.hole_start } else { align_down(bytes_max / 4) };
    // The file starts at `base_offset` in the stream, which is 0 unless the job has truncated it.
    let exported_file_offset = exported_offset.saturating_sub(layout.base_offset);
    let hole_end = file_bytes.saturating_sub(bytes_max / 2).min(exported_file_offset);
    let hole_end = align_down(hole_end);
    (hole_end > layout.hole_end.max(hole_start)).then_some(StreamLayout {
        base_offset: layout.base_offset,
        hole_start,
        hole_end,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    const LIMIT_BYTES: u64 = 1 << 20;

    fn larger_hole_if_all_exported(
        layout: StreamLayout,
        size: u64,
        bytes_max: u64,
    ) -> Option<StreamLayout> {
        super::layout_with_larger_hole(layout, size, bytes_max, ALL_EXPORTED)
    }

    #[test]
    fn bytes_that_are_not_exported_yet_are_kept() {
        let no_hole = StreamLayout::default();
        for (base_offset, exported_offset, expected_hole_end) in [
            (0, 0, None),
            (0, LIMIT_BYTES / 4, None),
            (0, LIMIT_BYTES / 2 + 1, Some(LIMIT_BYTES / 2)),
            (0, 9 * LIMIT_BYTES, Some(7 * LIMIT_BYTES / 2)),
            (LIMIT_BYTES, LIMIT_BYTES + LIMIT_BYTES / 2, Some(LIMIT_BYTES / 2)),
        ] {
            let layout = StreamLayout { base_offset, ..no_hole };
            let hole_end = super::layout_with_larger_hole(
                layout,
                4 * LIMIT_BYTES,
                LIMIT_BYTES,
                exported_offset,
            )
            .map(|layout| layout.hole_end);
            assert_eq!(hole_end, expected_hole_end, "{base_offset} {exported_offset}");
        }
        let directory = tempfile::tempdir().unwrap();
        let stream_path = directory.path().join("0.out");
        let file = std::fs::File::create(&stream_path).unwrap();
        file.set_len(LIMIT_BYTES + LOG_EXPORT_LAG_BYTES_MAX).unwrap();
        let exported_offset = 0;
        let punch_hole = || {
            enforce_size_limit_sparing_unexported(&stream_path, LIMIT_BYTES, exported_offset)
                .unwrap()
        };
        assert!(!punch_hole());
        file.set_len(LIMIT_BYTES + LOG_EXPORT_LAG_BYTES_MAX + 1).unwrap();
        assert!(punch_hole(), "the export lag exceeds its limit");
    }

    #[test]
    fn head_and_tail_are_kept_and_holes_only_grow() {
        let no_hole = StreamLayout::default();
        assert_eq!(larger_hole_if_all_exported(no_hole, LIMIT_BYTES, LIMIT_BYTES), None);
        let first_layout =
            larger_hole_if_all_exported(no_hole, LIMIT_BYTES + 1, LIMIT_BYTES).unwrap();
        assert_eq!(
            (first_layout.hole_start, first_layout.hole_end),
            (LIMIT_BYTES / 4, LIMIT_BYTES / 2)
        );
        // A quarter of the limit is free again.
        assert_eq!(
            larger_hole_if_all_exported(first_layout, LIMIT_BYTES + LIMIT_BYTES / 4, LIMIT_BYTES),
            None
        );
        let second_layout = larger_hole_if_all_exported(
            first_layout,
            LIMIT_BYTES + LIMIT_BYTES / 4 + 1,
            LIMIT_BYTES,
        )
        .unwrap();
        assert_eq!(second_layout.hole_start, first_layout.hole_start);
        assert_eq!(
            second_layout.hole_end,
            (LIMIT_BYTES / 4 + LIMIT_BYTES / 2 + 1) / BLOCK_BYTES * BLOCK_BYTES
        );
        let file_bytes = 100 * LIMIT_BYTES;
        let third_layout =
            larger_hole_if_all_exported(second_layout, file_bytes, LIMIT_BYTES).unwrap();
        let retained_bytes = file_bytes - (third_layout.hole_end - second_layout.hole_start);
        assert!(retained_bytes <= LIMIT_BYTES, "{retained_bytes}");
    }

    #[test]
    fn punching_a_hole_frees_blocks_and_keeps_offsets() {
        let directory = tempfile::tempdir().unwrap();
        let stream_path = directory.path().join("0.out");
        std::fs::write(&stream_path, vec![b'x'; 4 << 20]).unwrap();
        let metadata_before = std::fs::metadata(&stream_path).unwrap();
        assert!(enforce_size_limit(&stream_path, LIMIT_BYTES).unwrap());
        let metadata_after = std::fs::metadata(&stream_path).unwrap();
        assert_eq!(metadata_after.len(), metadata_before.len(), "the length is unchanged");
        assert!(metadata_after.blocks() * 512 <= LIMIT_BYTES, "{} blocks", metadata_after.blocks());
        assert!(!enforce_size_limit(&stream_path, LIMIT_BYTES).unwrap());
        let layout = StreamLayout::read(&stream_path).unwrap();
        let bytes = std::fs::read(&stream_path).unwrap();
        let hole_start = layout.hole_start as usize;
        let hole_end = layout.hole_end as usize;
        assert!(bytes[..hole_start].iter().chain(&bytes[hole_end..]).all(|byte| *byte == b'x'));
        assert!(bytes[hole_start..hole_end].iter().all(|byte| *byte == 0));
    }
}
