//! Log timestamps, accurate to about a second. The agent polls the file sizes and records marks in
//! a sidecar file, so ranks are not slowed down.
//!
//! A *mark* gives the time by which the stream had reached a length. When there are more than
//! `LOG_TIMESTAMPS_MAX`, every other mark of the older half is dropped. So the last half hour of a
//! busy stream is accurate to the second, and data that is weeks old is accurate to minutes.

use super::{StreamKind, WriteOrder, WriterId};
use crate::limits::LOG_TIMESTAMPS_MAX;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use yard_runtime::files;

/// The size of an encoded mark: two `u64` values.
const MARK_BYTES: usize = 16;

/// The length of a stream at a point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The length of the stream in bytes.
    pub stream_len: u64,
    /// When it had that length, in milliseconds since 1970.
    pub wall_ms: u64,
}

/// The marks of one stream, sorted by both length and time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamTimestamps(Vec<Mark>);

impl StreamTimestamps {
    /// Reads the sidecar of a stream; empty if it cannot be read.
    pub fn read(stream_path: &Path) -> StreamTimestamps {
        let bytes = files::read(&sidecar_path(stream_path), 2 * LOG_TIMESTAMPS_MAX * MARK_BYTES)
            .unwrap_or_default();
        let mut marks: Vec<Mark> = Vec::new();
        for record in bytes.chunks_exact(MARK_BYTES) {
            let Some((len_bytes, time_bytes)) = record.split_first_chunk::<8>() else { continue };
            let Some(time_bytes) = time_bytes.first_chunk::<8>() else { continue };
            let mark = Mark {
                stream_len: u64::from_le_bytes(*len_bytes),
                wall_ms: u64::from_le_bytes(*time_bytes),
            };
            // Skip out-of-order marks, which an interrupted write may leave.
            if marks.last().is_none_or(|last_mark| is_in_order(last_mark, &mark)) {
                marks.push(mark);
            }
        }
        StreamTimestamps(marks)
    }

    /// Adds finer marks from `write_order`, the record of when the attempt's writes switched from
    /// one stream to another.
    pub(super) fn refined_by_write_order(
        self,
        write_order: &WriteOrder,
        stream: (WriterId, StreamKind),
    ) -> StreamTimestamps {
        StreamTimestamps(write_order.refine_marks(stream, self.0))
    }

    /// Records the stream's current length, if it has grown.
    ///
    /// # Errors
    /// If a file operation fails.
    pub fn record_stream_len(
        &mut self,
        stream_path: &Path,
        stream_len: u64,
        wall_ms: u64,
    ) -> io::Result<()> {
        let last_mark = self.0.last();
        if stream_len <= last_mark.map_or(0, |last_mark| last_mark.stream_len) {
            return Ok(());
        }
        // Keep the times monotonic even if the clock is set back.
        let mark = Mark {
            stream_len,
            wall_ms: last_mark.map_or(wall_ms, |last_mark| last_mark.wall_ms.max(wall_ms)),
        };
        self.0.push(mark);
        let options = || {
            let mut options = OpenOptions::new();
            options.create(true).mode(0o600).custom_flags(nix::libc::O_NOFOLLOW);
            options
        };
        let mut file = options().append(true).open(sidecar_path(stream_path))?;
        // Append if possible. Rewrite the file after an interrupted write, or if there are too many
        // marks.
        let is_intact = file.metadata()?.len() == ((self.0.len() - 1) * MARK_BYTES) as u64;
        if is_intact && self.0.len() <= LOG_TIMESTAMPS_MAX {
            return file.write_all(&encode_marks(&[mark]));
        }
        if self.0.len() > LOG_TIMESTAMPS_MAX {
            self.thin_out();
        }
        let temporary = sidecar_path(stream_path).with_extension("times-new");
        let mut file = options().write(true).truncate(true).open(&temporary)?;
        file.write_all(&encode_marks(&self.0))?;
        std::fs::rename(temporary, sidecar_path(stream_path))
    }

    /// Drops every other mark of the older half.
    fn thin_out(&mut self) {
        let older_count = self.0.len() / 2;
        let mut position = 0;
        self.0.retain(|_| {
            position += 1;
            // Keep the later mark of each pair, since it covers the bytes of both.
            position > older_count || position % 2 == 0
        });
    }

    /// The offset of the first byte that may have been written at or after `wall_ms`; `None` if
    /// there are no marks.
    pub fn first_offset_written_since(&self, wall_ms: u64) -> Option<u64> {
        let earlier_count = self.0.partition_point(|mark| mark.wall_ms < wall_ms);
        match earlier_count {
            0 if self.0.is_empty() => None,
            0 => Some(0),
            earlier_count => Some(self.0[earlier_count - 1].stream_len),
        }
    }

    /// The offset up to which the stream had been written at `wall_ms`, but at least
    /// `start_offset`.
    pub fn end_offset_written_until(&self, start_offset: u64, wall_ms: u64) -> u64 {
        let first_index = self.0.partition_point(|mark| mark.stream_len <= start_offset);
        let marks = self.0.iter().skip(first_index).take_while(|mark| mark.wall_ms <= wall_ms);
        marks.last().map_or(start_offset, |mark| mark.stream_len)
    }

    /// The mark that covers the byte at `offset`.
    pub fn mark_covering(&self, offset: u64) -> Option<Mark> {
        self.0.get(self.0.partition_point(|mark| mark.stream_len <= offset)).copied()
    }
}

fn is_in_order(earlier: &Mark, later: &Mark) -> bool {
    later.stream_len > earlier.stream_len && later.wall_ms >= earlier.wall_ms
}

fn encode_marks(marks: &[Mark]) -> Vec<u8> {
    let encode = |mark: &Mark| [mark.stream_len.to_le_bytes(), mark.wall_ms.to_le_bytes()].concat();
    marks.iter().flat_map(encode).collect()
}

fn sidecar_path(stream_path: &Path) -> PathBuf {
    let mut name = stream_path.as_os_str().to_os_string();
    name.push(".times");
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_map_to_offsets_and_offsets_to_times() {
        let directory = tempfile::tempdir().unwrap();
        let stream_path = directory.path().join("0.out");
        let mut timestamps = StreamTimestamps::read(&stream_path);
        assert_eq!(
            (timestamps.first_offset_written_since(5), timestamps.mark_covering(0)),
            (None, None)
        );
        // No mark is added if the stream has not grown, and times never decrease.
        for (stream_len, wall_ms) in [(10, 1_000), (10, 2_000), (30, 3_000), (40, 2_500)] {
            timestamps.record_stream_len(&stream_path, stream_len, wall_ms).unwrap();
        }
        assert_eq!(StreamTimestamps::read(&stream_path), timestamps);
        for (wall_ms, offset) in [(0, 0), (1_000, 0), (1_001, 10), (3_000, 10), (3_001, 40)] {
            assert_eq!(timestamps.first_offset_written_since(wall_ms), Some(offset), "{wall_ms}");
        }
        for (offset, expected_mark) in
            [(0, Some((10, 1_000))), (10, Some((30, 3_000))), (39, Some((40, 3_000))), (40, None)]
        {
            assert_eq!(
                timestamps.mark_covering(offset).map(|mark| (mark.stream_len, mark.wall_ms)),
                expected_mark,
                "{offset}"
            );
        }
    }

    #[test]
    fn marks_are_limited_and_the_newest_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let stream_path = directory.path().join("0.out");
        let count = 3 * LOG_TIMESTAMPS_MAX as u64;
        let mut timestamps = StreamTimestamps::default();
        for stream_len in 1..=count {
            timestamps.record_stream_len(&stream_path, stream_len, 1_000 * stream_len).unwrap();
            assert!(timestamps.0.len() <= LOG_TIMESTAMPS_MAX);
        }
        assert_eq!(StreamTimestamps::read(&stream_path), timestamps);
        let newest_lens: Vec<u64> = timestamps
            .0
            .iter()
            .rev()
            .take(LOG_TIMESTAMPS_MAX / 4)
            .map(|mark| mark.stream_len)
            .collect();
        let expected_lens = (0..newest_lens.len() as u64).map(|age_index| count - age_index);
        assert!(newest_lens.into_iter().eq(expected_lens), "none of the newest marks is dropped");
        assert!(
            timestamps.mark_covering(0).is_some_and(|mark| mark.stream_len < count / 2),
            "old bytes have a mark too"
        );
    }

    #[test]
    fn a_partial_mark_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let stream_path = directory.path().join("0.out");
        let mut timestamps = StreamTimestamps::default();
        timestamps.record_stream_len(&stream_path, 10, 1_000).unwrap();
        let mut bytes = std::fs::read(sidecar_path(&stream_path)).unwrap();
        bytes.extend_from_slice(&[1; 7]);
        std::fs::write(sidecar_path(&stream_path), bytes).unwrap();
        assert_eq!(StreamTimestamps::read(&stream_path), timestamps);
        // The partial mark must not misalign the next one.
        timestamps.record_stream_len(&stream_path, 20, 2_000).unwrap();
        assert_eq!(StreamTimestamps::read(&stream_path), timestamps);
    }
}
