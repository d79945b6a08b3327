//! The list of what a directory holds.

use super::{HEAD_BYTES, MAGIC};
use crate::digest::{Hash, Sha256};
use minicbor::{Decode, Encode};
use std::collections::{HashMap, HashSet};

/// A path that no file system has longer.
const PATH_BYTES_MAX: usize = 4_095;

/// What a directory holds, sorted by path. Its hash names the whole of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Manifest {
    #[n(0)]
    entries: Vec<Entry>,
}

/// One file, directory or link.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Entry {
    /// Relative to the directory.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub path: Vec<u8>,
    /// What is there.
    #[n(1)]
    pub kind: Kind,
}

/// What is at a path.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Kind {
    /// A directory.
    #[n(0)]
    Directory,
    /// A file.
    #[n(1)]
    File {
        /// Its bytes.
        #[n(0)]
        content: Content,
        /// Whether it can be executed.
        #[n(1)]
        executable: bool,
    },
    /// A symbolic link, and where it leads.
    #[n(2)]
    Link(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
}

/// The bytes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Content {
    /// Their hash.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub sha256: Hash,
    /// How many they are.
    #[n(1)]
    pub len: u64,
}

/// Why a list is no list of a directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// It cannot be read.
    #[error("cannot read the archive's manifest: {0}")]
    Form(String),
    /// A path leaves the directory, or is none.
    #[error("{0:?} is not a relative path inside the directory")]
    Path(String),
    /// Something stands twice, or before what it should follow.
    #[error("{0:?} is out of order in the archive's manifest")]
    Order(String),
    /// Something lies below what is no directory.
    #[error("the parent of {0:?} is not a directory in the archive's manifest")]
    Parent(String),
    /// One hash has two lengths.
    #[error("{0:?} has the same hash as a file with a different length")]
    Len(String),
}

impl Manifest {
    /// A list of these, in any order.
    ///
    /// # Errors
    /// If they are not the content of a directory.
    pub fn new(mut entries: Vec<Entry>) -> Result<Manifest, ManifestError> {
        entries.sort_unstable_by(|a, b| a.path.cmp(&b.path));
        let manifest = Manifest { entries };
        manifest.check()?;
        Ok(manifest)
    }

    /// Reads one that somebody sent.
    ///
    /// # Errors
    /// If it is none, or would lead out of the directory that it is unpacked to.
    pub fn from_bytes(bytes: &[u8]) -> Result<Manifest, ManifestError> {
        let manifest: Manifest =
            minicbor::decode(bytes).map_err(|error| ManifestError::Form(error.to_string()))?;
        manifest.check()?;
        Ok(manifest)
    }

    /// As bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        minicbor::to_vec(self).expect("writing to memory does not fail")
    }

    /// Names a list by its bytes.
    #[must_use]
    pub fn hash_of(bytes: &[u8]) -> Hash {
        let mut hash = Sha256::default();
        hash.update(bytes);
        hash.finish()
    }

    /// What stands before the contents in a stream.
    #[must_use]
    pub fn head_of(bytes: &[u8]) -> Vec<u8> {
        let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        let mut head = Vec::with_capacity(HEAD_BYTES + bytes.len());
        head.extend_from_slice(&MAGIC);
        head.extend_from_slice(&len.to_le_bytes());
        head.extend_from_slice(bytes);
        head
    }

    /// All that is in it, sorted by path.
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The files, with their contents.
    pub fn files(&self) -> impl Iterator<Item = (&Entry, Content)> {
        self.entries.iter().filter_map(|entry| match entry.kind {
            Kind::File { content, .. } => Some((entry, content)),
            Kind::Directory | Kind::Link(_) => None,
        })
    }

    /// Each content once, in the order of a stream.
    #[must_use]
    pub fn contents(&self) -> Vec<Content> {
        let mut seen = HashSet::new();
        let contents = self.files().map(|(_, content)| content);
        contents.filter(|content| seen.insert(content.sha256)).collect()
    }

    /// Bytes of all files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files().fold(0, |sum: u64, (_, content)| sum.saturating_add(content.len))
    }

    fn check(&self) -> Result<(), ManifestError> {
        let mut directories: HashSet<&[u8]> = HashSet::new();
        let mut lens: HashMap<Hash, u64> = HashMap::new();
        let mut last: Option<&[u8]> = None;
        for Entry { path, kind } in &self.entries {
            let told = || String::from_utf8_lossy(path).into_owned();
            let is_part = |part: &[u8]| !part.is_empty() && part != b"." && part != b"..";
            let is_path = !path.contains(&0) && path.len() <= PATH_BYTES_MAX;
            if !is_path || !path.split(|byte| *byte == b'/').all(is_part) {
                return Err(ManifestError::Path(told()));
            }
            if last.is_some_and(|last| last >= path.as_slice()) {
                return Err(ManifestError::Order(told()));
            }
            last = Some(path);
            // What a path is in stands before it, since it is shorter.
            let parent = path.iter().rposition(|byte| *byte == b'/').map(|at| &path[..at]);
            if parent.is_some_and(|parent| !directories.contains(parent)) {
                return Err(ManifestError::Parent(told()));
            }
            match kind {
                Kind::Directory => drop(directories.insert(path)),
                Kind::File { content, .. } => {
                    if *lens.entry(content.sha256).or_insert(content.len) != content.len {
                        return Err(ManifestError::Len(told()));
                    }
                }
                Kind::Link(to) if to.is_empty() || to.contains(&0) => {
                    return Err(ManifestError::Path(told()));
                }
                Kind::Link(_) => {}
            }
        }
        Ok(())
    }
}
