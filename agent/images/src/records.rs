//! Image records, which store the image that each reference (such as `ubuntu:24.04`) resolved to on
//! this node. There is one file per reference and grantee (the party that was granted access to the
//! image). With a record, a job can use a cached image without reading its manifest and
//! configuration, and even while its registry is unreachable.

use crate::limits::IMAGE_RECORDS_MAX;
use crate::pulled::PulledImage;
use minicbor::{Decode, Encode};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use yard_agent_base::checksummed;
use yard_agent_base::own_files::IMAGE_RECORDS;
use yard_agent_base::paths::Paths;
use yard_runtime::digest::{Sha256, hex};
use yard_runtime::ownership::own_entries;

/// The directory of image records.
#[derive(Clone, Debug)]
pub(crate) struct ImageRecords {
    directory: PathBuf,
}

/// The image that one reference resolved to, for one grantee.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ImageRecord {
    /// The fully qualified reference.
    #[n(0)]
    pub(crate) reference: String,
    /// The name of the party that was granted access to the image: a set of registry credentials,
    /// the job's workspace, or the account that read the image file. The record never contains the
    /// credentials themselves.
    #[n(1)]
    pub(crate) grantee: String,
    /// For an image file: its size, inode and timestamps. Empty for an image from a registry.
    #[n(2)]
    pub(crate) file_fingerprint: String,
    #[n(3)]
    pub(crate) image: PulledImage,
}

impl ImageRecords {
    pub(crate) fn new(paths: &Paths) -> ImageRecords {
        ImageRecords { directory: paths.images().join("records") }
    }

    fn record_path(&self, reference: &str, grantee: &str) -> PathBuf {
        let mut hash = Sha256::default();
        hash.update(format!("{reference}\n{grantee}").as_bytes());
        self.directory.join(hex(&hash.finish()))
    }

    pub(crate) fn get(&self, reference: &str, grantee: &str) -> Option<ImageRecord> {
        read_record(&self.record_path(reference, grantee))
    }

    pub(crate) fn read_all(&self) -> Vec<ImageRecord> {
        self.record_paths().filter_map(|path| read_record(&path)).collect()
    }

    fn record_paths(&self) -> impl Iterator<Item = PathBuf> {
        own_entries(&self.directory, IMAGE_RECORDS)
    }

    /// Stores a record, and removes the oldest ones if there are too many.
    pub(crate) fn put(&self, record: &ImageRecord) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        let path = self.record_path(&record.reference, &record.grantee);
        // Use a unique temporary file, since two jobs may write the same record concurrently.
        let temporary_path = path.with_extension(format!("{:08x}", rand::random::<u32>()));
        fs::write(&temporary_path, checksummed::encode(record))?;
        fs::rename(temporary_path, path)?;
        let with_mtime = |path: PathBuf| Some((path.metadata().ok()?.modified().ok()?, path));
        let mut oldest_first: Vec<_> = self.record_paths().filter_map(with_mtime).collect();
        oldest_first.sort();
        for (_, excess_path) in oldest_first.iter().rev().skip(IMAGE_RECORDS_MAX) {
            let _ = fs::remove_file(excess_path);
        }
        Ok(())
    }

    pub(crate) fn remove(&self, reference: &str, grantee: &str) {
        // The record may not exist.
        let _ = fs::remove_file(self.record_path(reference, grantee));
    }
}

/// Reads a record and verifies its checksum. Records are not flushed, so a power loss may corrupt
/// them.
fn read_record(path: &Path) -> Option<ImageRecord> {
    checksummed::decode(&fs::read(path).ok()?).ok()
}
