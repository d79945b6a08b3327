//! The layout of a stream's file: which bytes are missing, and how file offsets map to stream
//! offsets. A *stream* is the stdout or stderr of one writer, such as a rank.
//!
//! A log file may hold only part of its stream: a hole may have been punched in the middle to limit
//! disk use, and the job may have truncated the file. A sidecar file, `*.cut`, describes both in a
//! single record. The sidecar is locked during changes, and jobs cannot write it.
//!
//! **Invariant:** a hole is recorded before it is punched. So if the sidecar did not change during
//! a read, the bytes that were read are those that the rank wrote.

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The size of the sidecar's record: three `u64` values and their checksum.
const RECORD_BYTES: usize = 28;
const CHECKSUM_OFFSET: usize = RECORD_BYTES - 4;
/// How many times a read is tried while concurrent writes invalidate the checksum.
const READ_TRIES_MAX: u32 = 100;

/// The position of one log file in its stream, and the file's hole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamLayout {
    /// The stream offset of the file's first byte; 0 unless the job has truncated the file.
    pub(crate) base_offset: u64,
    /// The file offset at which the hole starts.
    pub(crate) hole_start: u64,
    /// The file offset at which the hole ends; equal to `hole_start` if there is no hole.
    pub(crate) hole_end: u64,
}

impl StreamLayout {
    /// Reads the sidecar of a stream. If a power loss has damaged the sidecar, the hole is
    /// recovered from the log file itself, and only `base_offset` is lost.
    ///
    /// # Errors
    /// If the sidecar cannot be read. A missing sidecar is not an error.
    pub(crate) fn read(stream_path: &Path) -> io::Result<StreamLayout> {
        let file = match File::open(sidecar_path(stream_path)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(StreamLayout::default());
            }
            Err(error) => return Err(error),
        };
        for _ in 0..READ_TRIES_MAX {
            if let Some(layout) = read_record(&file)? {
                return Ok(layout);
            }
            std::thread::yield_now();
        }
        StreamLayout::recover_from_file(stream_path)
    }

    /// Derives the layout from the first hole in the log file.
    fn recover_from_file(stream_path: &Path) -> io::Result<StreamLayout> {
        let file = super::open_regular_file(stream_path, OpenOptions::new().read(true))?;
        let size = i64::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        let hole_start = match lseek(&file, 0, Whence::SeekHole) {
            Ok(hole_start) if hole_start < size => hole_start,
            // `SEEK_HOLE` treats the end of a file as a hole, and fails with `ENXIO` on an empty
            // file.
            Ok(_) | Err(Errno::ENXIO) => return Ok(StreamLayout::default()),
            Err(errno) => return Err(errno.into()),
        };
        let hole_end = match lseek(&file, hole_start, Whence::SeekData) {
            Ok(hole_end) => hole_end,
            Err(Errno::ENXIO) => size,
            Err(errno) => return Err(errno.into()),
        };
        Ok(StreamLayout {
            base_offset: 0,
            hole_start: hole_start.cast_unsigned(),
            hole_end: hole_end.cast_unsigned(),
        })
    }

    /// Updates the sidecar under its lock, unless `change` returns `None`. Returns the resulting
    /// layout.
    ///
    /// # Errors
    /// If the sidecar cannot be read or written.
    pub(crate) fn update(
        stream_path: &Path,
        change: impl FnOnce(StreamLayout) -> Option<StreamLayout>,
    ) -> io::Result<StreamLayout> {
        let mut options = OpenOptions::new();
        // The sidecar is world-readable: the job's metrics reader needs it, and it holds only
        // offsets.
        options.read(true).write(true).create(true).truncate(false).mode(0o644);
        let file = options.custom_flags(nix::libc::O_NOFOLLOW).open(sidecar_path(stream_path))?;
        // The lock is released when the file is closed.
        file.lock()?;
        let old_layout = match read_record(&file)? {
            Some(old_layout) => old_layout,
            None if file.metadata()?.len() == 0 => StreamLayout::default(),
            // The lock excludes other writers, so the record is damaged.
            None => StreamLayout::recover_from_file(stream_path)?,
        };
        let Some(new_layout) = change(old_layout) else { return Ok(old_layout) };
        file.write_all_at(&new_layout.encode(), 0)?;
        Ok(new_layout)
    }

    fn encode(self) -> [u8; RECORD_BYTES] {
        let mut bytes = [0; RECORD_BYTES];
        for (index, number) in
            [self.base_offset, self.hole_start, self.hole_end].into_iter().enumerate()
        {
            bytes[8 * index..8 * (index + 1)].copy_from_slice(&number.to_le_bytes());
        }
        let checksum = crc32fast::hash(&bytes[..CHECKSUM_OFFSET]);
        bytes[CHECKSUM_OFFSET..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; RECORD_BYTES]) -> Option<StreamLayout> {
        let (numbers, checksum) = bytes.split_last_chunk::<4>()?;
        if u32::from_le_bytes(*checksum) != crc32fast::hash(numbers) {
            return None;
        }
        let number = |index: usize| {
            Some(u64::from_le_bytes(numbers.get(8 * index..8 * (index + 1))?.try_into().ok()?))
        };
        Some(StreamLayout { base_offset: number(0)?, hole_start: number(1)?, hole_end: number(2)? })
    }
}

/// Reads the record of a sidecar; `None` if it is incomplete or its checksum is wrong.
fn read_record(file: &File) -> io::Result<Option<StreamLayout>> {
    let mut bytes = [0; RECORD_BYTES];
    let mut filled_len = 0;
    while filled_len < RECORD_BYTES {
        match file.read_at(&mut bytes[filled_len..], filled_len as u64) {
            Ok(0) => return Ok(None),
            Ok(count) => filled_len += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(StreamLayout::decode(&bytes))
}

fn sidecar_path(stream_path: &Path) -> PathBuf {
    let mut name = stream_path.as_os_str().to_os_string();
    name.push(".cut");
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_is_stored_in_a_sidecar() {
        let directory = tempfile::tempdir().unwrap();
        let stream_path = directory.path().join("0.out");
        assert_eq!(StreamLayout::read(&stream_path).unwrap(), StreamLayout::default());
        let layout = StreamLayout { base_offset: 7, hole_start: 4_096, hole_end: 8_192 };
        assert_eq!(StreamLayout::update(&stream_path, |_| Some(layout)).unwrap(), layout);
        assert_eq!(
            StreamLayout::update(&stream_path, |current| (current != layout).then_some(layout))
                .unwrap(),
            layout
        );
        assert_eq!(StreamLayout::read(&stream_path).unwrap(), layout);
    }

    #[test]
    fn a_damaged_sidecar_is_recovered_from_the_log_file() {
        let directory = tempfile::tempdir().unwrap();
        let stream_path = directory.path().join("0.out");
        std::fs::write(&stream_path, vec![b'x'; 4 << 20]).unwrap();
        super::super::enforce_size_limit(&stream_path, 1 << 20).unwrap();
        let layout = StreamLayout::read(&stream_path).unwrap();
        assert!(layout.hole_end > layout.hole_start, "{layout:?}");
        let mut bytes = std::fs::read(sidecar_path(&stream_path)).unwrap();
        bytes[9] ^= 1;
        std::fs::write(sidecar_path(&stream_path), bytes).unwrap();
        assert_eq!(StreamLayout::read(&stream_path).unwrap(), layout);
        assert_eq!(StreamLayout::update(&stream_path, Some).unwrap(), layout);
        assert_eq!(
            std::fs::read(sidecar_path(&stream_path)).unwrap(),
            layout.encode(),
            "the update repairs the sidecar"
        );
        // A sidecar that was created but not yet written means that there is no hole.
        std::fs::write(sidecar_path(&stream_path), "").unwrap();
        assert_eq!(StreamLayout::update(&stream_path, |_| None).unwrap(), StreamLayout::default());
    }
}
