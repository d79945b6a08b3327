//! Maps offsets in an exported log to offsets in its stream. The mapping is stored in a sidecar
//! file next to the stream's file.
//!
//! The length of the exported file shows how much has been exported, and the sidecar maps that
//! length to a stream offset. The mapping changes at each gap, where a marker line replaces the
//! missing bytes.

use minicbor::{Decode, Encode};
use std::io;
use std::path::{Path, PathBuf};
use yard_common::limits::LOG_EXPORT_SIDECAR_BYTES_MAX;
use yard_runtime::files;

/// The position from which the export is contiguous: the end of the stream's last gap, or the
/// stream's start if it has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct OffsetMapping {
    /// The position as an offset in the stream.
    #[n(0)]
    pub stream_offset: u64,
    /// The position as an offset in the exported file.
    #[n(1)]
    pub exported_file_offset: u64,
    /// The marker line that precedes the position in the exported file.
    #[n(2)]
    pub gap_marker: String,
}

impl OffsetMapping {
    /// Reads the sidecar of a stream. `None` if nothing has been exported yet, or if the sidecar is
    /// unreadable or damaged.
    pub fn read(stream_path: &Path) -> Option<OffsetMapping> {
        let bytes = files::read(&sidecar_path(stream_path), LOG_EXPORT_SIDECAR_BYTES_MAX).ok()?;
        minicbor::decode(&bytes).ok()
    }

    /// Atomically replaces the sidecar of a stream.
    ///
    /// # Errors
    /// If a file operation fails.
    pub fn save(&self, stream_path: &Path) -> io::Result<()> {
        let bytes = minicbor::to_vec(self).map_err(io::Error::other)?;
        let temporary = sidecar_path(stream_path).with_extension("sent-new");
        std::fs::write(&temporary, bytes)?;
        std::fs::rename(temporary, sidecar_path(stream_path))
    }

    /// The stream offset to export next, given the exported file's length. `None` if that file was
    /// truncated.
    pub fn next_stream_offset(&self, exported_len: u64) -> Option<u64> {
        Some(
            self.stream_offset.saturating_add(exported_len.checked_sub(self.exported_file_offset)?),
        )
    }
}

fn sidecar_path(stream_path: &Path) -> PathBuf {
    let mut name = stream_path.as_os_str().to_os_string();
    name.push(".sent");
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exported_length_determines_the_next_offset() {
        let directory = tempfile::tempdir().unwrap();
        let stream_path = directory.path().join("0.out");
        assert_eq!(OffsetMapping::read(&stream_path), None);
        let mapping = OffsetMapping {
            stream_offset: 1_000,
            exported_file_offset: 30,
            gap_marker: "some are missing".into(),
        };
        mapping.save(&stream_path).unwrap();
        assert_eq!(OffsetMapping::read(&stream_path), Some(mapping.clone()));
        assert_eq!(
            [29, 30, 37].map(|len| mapping.next_stream_offset(len)),
            [None, Some(1_000), Some(1_007)]
        );
    }
}
