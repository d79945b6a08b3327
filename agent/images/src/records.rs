//! Records of which image each reference resolved to on this node: one file per reference and
//! login. With a record, a cached image starts without reading its documents, and even while its
//! registry is unreachable.

use crate::limits::IMAGE_RECORDS_MAX;
use crate::pulled::Pulled;
use minicbor::{Decode, Encode};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use yard_agent_base::paths::Paths;
use yard_runtime::digest::{Sha256, hex};

/// The directory of records.
#[derive(Clone, Debug)]
pub(crate) struct Records(PathBuf);

/// The image that one reference resolved to, for one login.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Record {
    /// The fully qualified reference.
    #[n(0)]
    pub(crate) reference: String,
    /// The name of the login, or of the account that read the file. Never the credentials
    /// themselves.
    #[n(1)]
    pub(crate) allowed: String,
    /// For an image file: its size, inode and timestamps. Empty for an image from a registry.
    #[n(2)]
    pub(crate) stamp: String,
    #[n(3)]
    pub(crate) image: Pulled,
}

impl Records {
    pub(crate) fn new(paths: &Paths) -> Records {
        Records(paths.images().join("records"))
    }

    fn path(&self, reference: &str, allowed: &str) -> PathBuf {
        let mut hash = Sha256::default();
        hash.update(format!("{reference}\n{allowed}").as_bytes());
        self.0.join(hex(&hash.finish()))
    }

    pub(crate) fn get(&self, reference: &str, allowed: &str) -> Option<Record> {
        read(&self.path(reference, allowed))
    }

    pub(crate) fn all(&self) -> Vec<Record> {
        self.files().filter_map(|path| read(&path)).collect()
    }

    fn files(&self) -> impl Iterator<Item = PathBuf> {
        fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path())
    }

    /// Stores a record, and removes the oldest ones if there are too many.
    pub(crate) fn put(&self, record: &Record) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let body = minicbor::to_vec(record).map_err(io::Error::other)?;
        let path = self.path(&record.reference, &record.allowed);
        // Use a unique temporary file, since two jobs may write the same record concurrently.
        let temporary = path.with_extension(format!("{:08x}", rand::random::<u32>()));
        fs::write(&temporary, [&crc32fast::hash(&body).to_le_bytes()[..], &body].concat())?;
        fs::rename(temporary, path)?;
        let dated = |path: PathBuf| Some((path.metadata().ok()?.modified().ok()?, path));
        let mut by_age: Vec<_> = self.files().filter_map(dated).collect();
        by_age.sort();
        for (_, old) in by_age.iter().rev().skip(IMAGE_RECORDS_MAX) {
            let _ = fs::remove_file(old);
        }
        Ok(())
    }

    pub(crate) fn remove(&self, reference: &str, allowed: &str) {
        // The record may not exist.
        let _ = fs::remove_file(self.path(reference, allowed));
    }
}

/// Reads a record and verifies its checksum. Records are not flushed, so a power loss may corrupt
/// them.
fn read(path: &Path) -> Option<Record> {
    let bytes = fs::read(path).ok()?;
    let (checksum, body) = bytes.split_first_chunk::<4>()?;
    (u32::from_le_bytes(*checksum) == crc32fast::hash(body)).then(|| minicbor::decode(body).ok())?
}
