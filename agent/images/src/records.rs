//! What references have named on this node, and for whom: a file for each reference and login. By
//! them an image that is here starts without a look at its documents, and also while its registry
//! does not answer.

use crate::limits::IMAGE_RECORDS_MAX;
use crate::pulled::Pulled;
use minicbor::{Decode, Encode};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use yard_agent_base::paths::Paths;
use yard_runtime::digest::{Sha256, hex};

/// All of them.
#[derive(Clone, Debug)]
pub(crate) struct Records(PathBuf);

/// One reference, as one login has got it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Record {
    /// In full.
    #[n(0)]
    pub(crate) reference: String,
    /// The name of the login, or the account that has read the file. Never the login itself.
    #[n(1)]
    pub(crate) allowed: String,
    /// What changes with the file; empty: it is of a registry.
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

    /// Keeps one, in place of the oldest if there are too many.
    pub(crate) fn put(&self, record: &Record) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let body = minicbor::to_vec(record).map_err(io::Error::other)?;
        let path = self.path(&record.reference, &record.allowed);
        // Two jobs may write the same at a time.
        let new = path.with_extension(format!("{:08x}", rand::random::<u32>()));
        fs::write(&new, [&crc32fast::hash(&body).to_le_bytes()[..], &body].concat())?;
        fs::rename(new, path)?;
        let dated = |path: PathBuf| Some((path.metadata().ok()?.modified().ok()?, path));
        let mut all: Vec<_> = self.files().filter_map(dated).collect();
        all.sort();
        for (_, old) in all.iter().rev().skip(IMAGE_RECORDS_MAX) {
            let _ = fs::remove_file(old);
        }
        Ok(())
    }

    pub(crate) fn remove(&self, reference: &str, allowed: &str) {
        // It may be gone already.
        let _ = fs::remove_file(self.path(reference, allowed));
    }
}

/// It is not flushed: a loss of power may leave anything there.
fn read(path: &Path) -> Option<Record> {
    let bytes = fs::read(path).ok()?;
    let (sum, body) = bytes.split_first_chunk::<4>()?;
    (u32::from_le_bytes(*sum) == crc32fast::hash(body)).then(|| minicbor::decode(body).ok())?
}
