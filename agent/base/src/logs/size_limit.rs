//! Limits the size of log files: the head and the tail are kept, and a hole is punched in the
//! middle. Offsets do not change, and the writer is unaffected.

use super::stream_layout::StreamLayout;
use super::{AttemptLogs, Stream, open_plain};
use crate::limits::{LOG_EXPORT_LAG_BYTES_MAX, LOG_LIMIT_BYTES_MIN};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::OpenOptions;
use std::io;
use std::path::Path;

/// The alignment of holes, since file systems deallocate only whole blocks.
const BLOCK: u64 = 4_096;

/// Punches a hole in a file that exceeds its size limit. Returns whether it did.
///
/// # Errors
/// If a file operation fails; `Unsupported` if the file system has no holes. The file is then
/// unchanged.
pub fn enforce_limit(stream: &Path, bytes_max: u64) -> io::Result<bool> {
    punch_hole(stream, bytes_max, u64::MAX)
}

/// Like `enforce_limit`, but keeps the bytes after stream offset `exported`, unless the file then
/// exceeds its limit by more than `LOG_EXPORT_LAG_BYTES_MAX`.
///
/// # Errors
/// As for `enforce_limit`.
pub fn enforce_limit_after_export(
    stream: &Path,
    bytes_max: u64,
    exported: u64,
) -> io::Result<bool> {
    let punched = punch_hole(stream, bytes_max, exported)?;
    let hard_limit = bytes_max.max(LOG_LIMIT_BYTES_MIN).saturating_add(LOG_EXPORT_LAG_BYTES_MAX);
    Ok(punch_hole(stream, hard_limit, u64::MAX)? || punched)
}

fn punch_hole(stream: &Path, bytes_max: u64, exported: u64) -> io::Result<bool> {
    let file = open_plain(stream, OpenOptions::new().read(true).write(true))?;
    let size = file.metadata()?.len();
    let layout = StreamLayout::read(stream)?;
    let Some(hole) = plan_hole(layout, size, bytes_max.max(LOG_LIMIT_BYTES_MIN), exported) else {
        return Ok(false);
    };
    // Record the hole first, so that a concurrent reader does not mistake its zeros for log data.
    let recorded = StreamLayout::change(stream, |before| (before == layout).then_some(hole))?;
    if recorded != hole {
        return Ok(false);
    }
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    let offset = |position: u64| i64::try_from(position).map_err(io::Error::other);
    let punched = fallocate(&file, flags, offset(hole.from)?, offset(hole.upto - hole.from)?);
    if let Err(errno) = punched {
        StreamLayout::change(stream, |current| (current == hole).then_some(layout))?;
        let is_unsupported = errno == Errno::EOPNOTSUPP || errno == Errno::ENOSYS;
        return Err(if is_unsupported { io::ErrorKind::Unsupported.into() } else { errno.into() });
    }
    Ok(true)
}

/// The size limit of `streams[index]`. A rank's two streams, which are adjacent in the sorted list,
/// share the per-rank limit `bytes_max`.
pub fn stream_limit(streams: &[Stream], index: usize, bytes_max: u64) -> u64 {
    let neighbours = [index.checked_sub(1), index.checked_add(1)];
    let neighbours = neighbours.iter().flatten().filter_map(|index| streams.get(*index));
    let writer = streams.get(index).map(|stream| stream.writer);
    let other =
        neighbours.filter(|other| Some(other.writer) == writer).map(|other| other.size).max();
    bytes_max - other.unwrap_or(0).min(bytes_max / 2)
}

/// Applies the size limit to all streams of an attempt, and ignores errors.
pub fn enforce_limits(logs: &AttemptLogs, bytes_max: u64) {
    let streams = logs.streams().unwrap_or_default();
    for (index, stream) in streams.iter().enumerate() {
        let stream_limit = stream_limit(&streams, index, bytes_max);
        if stream.size > stream_limit {
            let _ = enforce_limit(&logs.path(stream.writer, stream.kind), stream_limit);
        }
    }
}

/// The new layout for a file of this size; `None` if the file is within its limit, or no more of it
/// has been exported. The result is well below the limit, so that the next hole is not needed
/// immediately.
fn plan_hole(
    layout: StreamLayout,
    size: u64,
    bytes_max: u64,
    exported: u64,
) -> Option<StreamLayout> {
    let hole_bytes = layout.upto.saturating_sub(layout.from);
    if size.saturating_sub(hole_bytes) <= bytes_max {
        return None;
    }
    let align_down = |offset: u64| offset / BLOCK * BLOCK;
    let from = if hole_bytes > 0 { layout.from } else { align_down(bytes_max / 4) };
    let upto = size.saturating_sub(bytes_max / 2).min(exported.saturating_sub(layout.base));
    let upto = align_down(upto);
    (upto > layout.upto.max(from)).then_some(StreamLayout { base: layout.base, from, upto })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    const MAX: u64 = 1 << 20;

    fn hole(layout: StreamLayout, size: u64, bytes_max: u64) -> Option<StreamLayout> {
        super::plan_hole(layout, size, bytes_max, u64::MAX)
    }

    #[test]
    fn bytes_that_are_not_exported_yet_are_kept() {
        let no_hole = StreamLayout::default();
        for (base, exported, upto) in [
            (0, 0, None),
            (0, MAX / 4, None),
            (0, MAX / 2 + 1, Some(MAX / 2)),
            (0, 9 * MAX, Some(7 * MAX / 2)),
            (MAX, MAX + MAX / 2, Some(MAX / 2)),
        ] {
            let layout = StreamLayout { base, ..no_hole };
            let hole_end =
                super::plan_hole(layout, 4 * MAX, MAX, exported).map(|layout| layout.upto);
            assert_eq!(hole_end, upto, "{base} {exported}");
        }
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("0.out");
        let file = std::fs::File::create(&stream).unwrap();
        file.set_len(MAX + LOG_EXPORT_LAG_BYTES_MAX).unwrap();
        assert!(!enforce_limit_after_export(&stream, MAX, 0).unwrap());
        file.set_len(MAX + LOG_EXPORT_LAG_BYTES_MAX + 1).unwrap();
        assert!(
            enforce_limit_after_export(&stream, MAX, 0).unwrap(),
            "the export lag exceeds its limit"
        );
    }

    #[test]
    fn head_and_tail_stay_and_holes_only_grow() {
        let no_hole = StreamLayout::default();
        assert_eq!(hole(no_hole, MAX, MAX), None);
        let first = hole(no_hole, MAX + 1, MAX).unwrap();
        assert_eq!((first.from, first.upto), (MAX / 4, MAX / 2));
        // A quarter of the limit is free again.
        assert_eq!(hole(first, MAX + MAX / 4, MAX), None);
        let second = hole(first, MAX + MAX / 4 + 1, MAX).unwrap();
        assert_eq!(second.from, first.from);
        assert_eq!(second.upto, (MAX / 4 + MAX / 2 + 1) / BLOCK * BLOCK);
        let retained = 100 * MAX - (hole(second, 100 * MAX, MAX).unwrap().upto - second.from);
        assert!(retained <= MAX, "{retained}");
    }

    #[test]
    fn punching_a_hole_frees_blocks_and_keeps_offsets() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("0.out");
        std::fs::write(&stream, vec![b'x'; 4 << 20]).unwrap();
        let before = std::fs::metadata(&stream).unwrap();
        assert!(enforce_limit(&stream, MAX).unwrap());
        let after = std::fs::metadata(&stream).unwrap();
        assert_eq!(after.len(), before.len(), "offsets stay");
        assert!(after.blocks() * 512 <= MAX, "{} blocks", after.blocks());
        assert!(!enforce_limit(&stream, MAX).unwrap());
        let layout = StreamLayout::read(&stream).unwrap();
        let bytes = std::fs::read(&stream).unwrap();
        let from = layout.from as usize;
        let upto = layout.upto as usize;
        assert!(bytes[..from].iter().chain(&bytes[upto..]).all(|byte| *byte == b'x'));
        assert!(bytes[from..upto].iter().all(|byte| *byte == 0));
    }
}
