//! Size limits of output files: the beginning and the newest part stay, the middle becomes a hole.
//! Offsets stay what they were, and whoever writes notices nothing.

use super::stream_layout::StreamLayout;
use super::{AttemptLogs, Stream, open_plain};
use crate::limits::{LOG_BOUND_BYTES_LEAST, LOG_EXPORT_LAG_BYTES_MAX};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::OpenOptions;
use std::io;
use std::path::Path;

/// Holes begin and end at such offsets: file systems make none of parts of a block.
const BLOCK: u64 = 4_096;

/// Makes a hole in a file that takes more than it may. Returns whether it did.
///
/// # Errors
/// Those of the file system; `Unsupported` if it makes no holes. The file is then as it was.
pub fn bound(stream: &Path, bytes_max: u64) -> io::Result<bool> {
    make_hole(stream, bytes_max, u64::MAX)
}

/// As `bound`, but what lies behind `delivered` in the stream stays, as long as that is no more
/// than `LOG_EXPORT_LAG_BYTES_MAX` beyond what the file may take.
///
/// # Errors
/// As `bound`.
pub fn bound_behind(stream: &Path, bytes_max: u64, delivered: u64) -> io::Result<bool> {
    let made = make_hole(stream, bytes_max, delivered)?;
    let last = bytes_max.max(LOG_BOUND_BYTES_LEAST).saturating_add(LOG_EXPORT_LAG_BYTES_MAX);
    Ok(make_hole(stream, last, u64::MAX)? || made)
}

fn make_hole(stream: &Path, bytes_max: u64, delivered: u64) -> io::Result<bool> {
    let file = open_plain(stream, OpenOptions::new().read(true).write(true))?;
    let size = file.metadata()?.len();
    let layout = StreamLayout::read(stream)?;
    let Some(hole) = hole(layout, size, bytes_max.max(LOG_BOUND_BYTES_LEAST), delivered) else {
        return Ok(false);
    };
    // Noted first: whoever reads meanwhile takes no zeros for output.
    let noted = StreamLayout::change(stream, |before| (before == layout).then_some(hole))?;
    if noted != hole {
        return Ok(false);
    }
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    let offset = |at: u64| i64::try_from(at).map_err(io::Error::other);
    let made = fallocate(&file, flags, offset(hole.from)?, offset(hole.upto - hole.from)?);
    if let Err(errno) = made {
        StreamLayout::change(stream, |now| (now == hole).then_some(layout))?;
        let is_missing = errno == Errno::EOPNOTSUPP || errno == Errno::ENOSYS;
        return Err(if is_missing { io::ErrorKind::Unsupported.into() } else { errno.into() });
    }
    Ok(true)
}

/// What one stream of a listing may take: both streams of a rank share what the rank may. They are
/// neighbours there.
pub fn share_of(streams: &[Stream], at: usize, bytes_max: u64) -> u64 {
    let neighbours = [at.checked_sub(1), at.checked_add(1)];
    let neighbours = neighbours.iter().flatten().filter_map(|at| streams.get(*at));
    let own = streams.get(at).map(|stream| stream.writer);
    let other = neighbours.filter(|other| Some(other.writer) == own).map(|other| other.size).max();
    bytes_max - other.unwrap_or(0).min(bytes_max / 2)
}

/// Makes holes in the output of an attempt. What fails is left as it is.
pub fn bound_all(logs: &AttemptLogs, bytes_max: u64) {
    let streams = logs.streams().unwrap_or_default();
    for (at, stream) in streams.iter().enumerate() {
        let own_max = share_of(&streams, at, bytes_max);
        if stream.size > own_max {
            let _ = bound(&logs.path(stream.writer, stream.kind), own_max);
        }
    }
}

/// The hole that a file of this size is to have; none: it is as it should be, or nothing more of it
/// is delivered. What is left is well within the bound, so that the next hole is not due at once.
fn hole(layout: StreamLayout, size: u64, bytes_max: u64, delivered: u64) -> Option<StreamLayout> {
    let hollow = layout.upto.saturating_sub(layout.from);
    if size.saturating_sub(hollow) <= bytes_max {
        return None;
    }
    let down = |at: u64| at / BLOCK * BLOCK;
    let from = if hollow > 0 { layout.from } else { down(bytes_max / 4) };
    let upto = size.saturating_sub(bytes_max / 2).min(delivered.saturating_sub(layout.base));
    let upto = down(upto);
    (upto > layout.upto.max(from)).then_some(StreamLayout { base: layout.base, from, upto })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    const MAX: u64 = 1 << 20;

    fn hole(layout: StreamLayout, size: u64, bytes_max: u64) -> Option<StreamLayout> {
        super::hole(layout, size, bytes_max, u64::MAX)
    }

    #[test]
    fn what_is_not_delivered_stays() {
        let none = StreamLayout::default();
        for (base, delivered, upto) in [
            (0, 0, None),
            (0, MAX / 4, None),
            (0, MAX / 2 + 1, Some(MAX / 2)),
            (0, 9 * MAX, Some(7 * MAX / 2)),
            (MAX, MAX + MAX / 2, Some(MAX / 2)),
        ] {
            let layout = StreamLayout { base, ..none };
            let made = super::hole(layout, 4 * MAX, MAX, delivered).map(|layout| layout.upto);
            assert_eq!(made, upto, "{base} {delivered}");
        }
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("0.out");
        let file = std::fs::File::create(&stream).unwrap();
        file.set_len(MAX + LOG_EXPORT_LAG_BYTES_MAX).unwrap();
        assert!(!bound_behind(&stream, MAX, 0).unwrap());
        file.set_len(MAX + LOG_EXPORT_LAG_BYTES_MAX + 1).unwrap();
        assert!(bound_behind(&stream, MAX, 0).unwrap(), "the disk can bear no more");
    }

    #[test]
    fn head_and_tail_stay_and_holes_only_grow() {
        let none = StreamLayout::default();
        assert_eq!(hole(none, MAX, MAX), None);
        let first = hole(none, MAX + 1, MAX).unwrap();
        assert_eq!((first.from, first.upto), (MAX / 4, MAX / 2));
        // A quarter of the bound is free again.
        assert_eq!(hole(first, MAX + MAX / 4, MAX), None);
        let second = hole(first, MAX + MAX / 4 + 1, MAX).unwrap();
        assert_eq!(second.from, first.from);
        assert_eq!(second.upto, (MAX / 4 + MAX / 2 + 1) / BLOCK * BLOCK);
        let held = 100 * MAX - (hole(second, 100 * MAX, MAX).unwrap().upto - second.from);
        assert!(held <= MAX, "{held}");
    }

    #[test]
    fn a_file_that_is_too_long_gives_its_blocks_back() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("0.out");
        std::fs::write(&stream, vec![b'x'; 4 << 20]).unwrap();
        let before = std::fs::metadata(&stream).unwrap();
        assert!(bound(&stream, MAX).unwrap());
        let after = std::fs::metadata(&stream).unwrap();
        assert_eq!(after.len(), before.len(), "offsets stay");
        assert!(after.blocks() * 512 <= MAX, "{} blocks", after.blocks());
        assert!(!bound(&stream, MAX).unwrap());
        let layout = StreamLayout::read(&stream).unwrap();
        let bytes = std::fs::read(&stream).unwrap();
        let (from, upto) = (layout.from as usize, layout.upto as usize);
        assert!(bytes[..from].iter().chain(&bytes[upto..]).all(|byte| *byte == b'x'));
        assert!(bytes[from..upto].iter().all(|byte| *byte == 0));
    }
}
