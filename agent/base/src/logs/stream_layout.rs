//! The layout of a stream's file: which bytes are missing, and how file offsets map to stream
//! offsets.
//!
//! A log file may hold only part of its stream: a hole may have been punched in the middle to limit
//! disk use, and the job may have truncated the file. A sidecar file records both. It has one
//! record, and is locked during changes; jobs cannot write it.
//!
//! **Invariant:** a hole is recorded before it is punched. So if the sidecar did not change during
//! a read, the bytes that were read are those that the rank wrote.

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Three `u64` values and their checksum.
const RECORD_BYTES: usize = 28;
/// How often a read that overlaps a write is tried.
const READ_TRIES: u32 = 100;

/// The missing ranges of one log file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamLayout {
    /// The offset in the stream of the first byte of the file.
    pub(crate) base: u64,
    /// The file offset at which the hole starts.
    pub(crate) from: u64,
    /// The file offset at which the hole ends; equal to `from` if there is no hole.
    pub(crate) upto: u64,
}

impl StreamLayout {
    /// Reads the sidecar of a stream. If a power loss has damaged it, the hole is recovered from
    /// the log file itself, and only `base` is lost.
    ///
    /// # Errors
    /// If the sidecar cannot be read. A missing sidecar is not an error.
    pub(crate) fn read(stream: &Path) -> io::Result<StreamLayout> {
        let file = match File::open(sidecar_path(stream)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(StreamLayout::default());
            }
            Err(error) => return Err(error),
        };
        for _ in 0..READ_TRIES {
            if let Some(layout) = read_record(&file)? {
                return Ok(layout);
            }
            std::thread::yield_now();
        }
        StreamLayout::recover_from_file(stream)
    }

    /// Derives the layout from the first hole in the log file.
    fn recover_from_file(stream: &Path) -> io::Result<StreamLayout> {
        let file = super::open_plain(stream, OpenOptions::new().read(true))?;
        let size = i64::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        let from = match lseek(&file, 0, Whence::SeekHole) {
            Ok(from) if from < size => from,
            // `SEEK_HOLE` treats the end of a file as a hole, and fails with `ENXIO` on an empty
            // file.
            Ok(_) | Err(Errno::ENXIO) => return Ok(StreamLayout::default()),
            Err(errno) => return Err(errno.into()),
        };
        let upto = match lseek(&file, from, Whence::SeekData) {
            Ok(upto) => upto,
            Err(Errno::ENXIO) => size,
            Err(errno) => return Err(errno.into()),
        };
        Ok(StreamLayout { base: 0, from: from.cast_unsigned(), upto: upto.cast_unsigned() })
    }

    /// Updates the sidecar under its lock, unless `change` returns `None`. Returns the resulting
    /// layout.
    ///
    /// # Errors
    /// If the sidecar cannot be read or written.
    pub(crate) fn change(
        stream: &Path,
        change: impl FnOnce(StreamLayout) -> Option<StreamLayout>,
    ) -> io::Result<StreamLayout> {
        let mut options = OpenOptions::new();
        // World-readable: it holds only offsets, which the job's metrics reader needs.
        options.read(true).write(true).create(true).truncate(false).mode(0o644);
        let file = options.custom_flags(nix::libc::O_NOFOLLOW).open(sidecar_path(stream))?;
        // The lock is released when the file is closed.
        file.lock()?;
        let before = match read_record(&file)? {
            Some(before) => before,
            None if file.metadata()?.len() == 0 => StreamLayout::default(),
            // The lock excludes other writers, so the record is damaged.
            None => StreamLayout::recover_from_file(stream)?,
        };
        let Some(after) = change(before) else { return Ok(before) };
        file.write_all_at(&after.bytes(), 0)?;
        Ok(after)
    }

    fn bytes(self) -> [u8; RECORD_BYTES] {
        let mut bytes = [0; RECORD_BYTES];
        for (index, number) in [self.base, self.from, self.upto].into_iter().enumerate() {
            bytes[8 * index..8 * (index + 1)].copy_from_slice(&number.to_le_bytes());
        }
        let checksum = crc32fast::hash(&bytes[..24]);
        bytes[24..].copy_from_slice(&checksum.to_le_bytes());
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
        Some(StreamLayout { base: number(0)?, from: number(1)?, upto: number(2)? })
    }
}

/// Reads the record of a sidecar; `None` if it is incomplete or its checksum is wrong.
fn read_record(file: &File) -> io::Result<Option<StreamLayout>> {
    let mut bytes = [0; RECORD_BYTES];
    let mut len = 0;
    while len < RECORD_BYTES {
        match file.read_at(&mut bytes[len..], len as u64) {
            Ok(0) => return Ok(None),
            Ok(count) => len += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(StreamLayout::decode(&bytes))
}

fn sidecar_path(stream: &Path) -> PathBuf {
    let mut name = stream.as_os_str().to_os_string();
    name.push(".cut");
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_is_stored_in_a_sidecar() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("0.out");
        assert_eq!(StreamLayout::read(&stream).unwrap(), StreamLayout::default());
        let first = StreamLayout { base: 7, from: 4_096, upto: 8_192 };
        assert_eq!(StreamLayout::change(&stream, |_| Some(first)).unwrap(), first);
        assert_eq!(
            StreamLayout::change(&stream, |before| (before != first).then_some(first)).unwrap(),
            first
        );
        assert_eq!(StreamLayout::read(&stream).unwrap(), first);
    }

    #[test]
    fn a_damaged_sidecar_is_recovered_from_the_log_file() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("0.out");
        std::fs::write(&stream, vec![b'x'; 4 << 20]).unwrap();
        super::super::enforce_limit(&stream, 1 << 20).unwrap();
        let layout = StreamLayout::read(&stream).unwrap();
        assert!(layout.upto > layout.from, "{layout:?}");
        let mut bytes = std::fs::read(sidecar_path(&stream)).unwrap();
        bytes[9] ^= 1;
        std::fs::write(sidecar_path(&stream), bytes).unwrap();
        assert_eq!(StreamLayout::read(&stream).unwrap(), layout);
        assert_eq!(StreamLayout::change(&stream, Some).unwrap(), layout);
        assert_eq!(std::fs::read(sidecar_path(&stream)).unwrap(), layout.bytes(), "repaired");
        // A sidecar that was created but not yet written means that there is no hole.
        std::fs::write(sidecar_path(&stream), "").unwrap();
        assert_eq!(StreamLayout::change(&stream, |_| None).unwrap(), StreamLayout::default());
    }
}
