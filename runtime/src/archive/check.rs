//! Checking a stream while it comes.

use super::manifest::{Content, Manifest};
use super::read::list_range;
use super::{ArchiveError, HEAD_BYTES};
use crate::digest::{Hash, Sha256};

/// Checks the stream of a tree as it arrives, in pieces of any length.
#[derive(Debug)]
pub struct StreamChecker {
    tree: Hash,
    manifest_bytes_max: usize,
    /// What there is of head and list, until the list is read.
    begin: Vec<u8>,
    /// What is still to come, the present content first; none: the list is not read yet.
    contents: Option<std::vec::IntoIter<Content>>,
    /// Of the present content: its hash and its bytes so far.
    hash: Sha256,
    len: u64,
}

impl StreamChecker {
    /// For the stream of this tree, with a list of at most so many bytes.
    #[must_use]
    pub fn new(tree: Hash, manifest_bytes_max: usize) -> StreamChecker {
        let (begin, contents, hash, len) = Default::default();
        StreamChecker { tree, manifest_bytes_max, begin, contents, hash, len }
    }

    /// Whether all has come, and is right.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.contents.as_ref().is_some_and(|contents| contents.as_slice().is_empty())
    }

    /// Takes the next bytes.
    ///
    /// # Errors
    /// If they are not those of the tree. It is of no use then.
    pub fn take(&mut self, piece: &[u8]) -> Result<(), ArchiveError> {
        let mut rest = self.take_list(piece)?;
        let Some(contents) = &mut self.contents else { return Ok(()) };
        loop {
            // Empty ones end where they begin.
            while let Some(content) = contents.as_slice().first()
                && content.len == self.len
            {
                if std::mem::take(&mut self.hash).finish() != content.sha256 {
                    return Err(ArchiveError::Damaged(content.sha256));
                }
                (self.len, _) = (0, contents.next());
            }
            if rest.is_empty() {
                return Ok(());
            }
            let Some(content) = contents.as_slice().first() else {
                return Err(ArchiveError::TooMuch(
                    "the archive has more data than its manifest lists".into(),
                ));
            };
            let left = usize::try_from(content.len - self.len).unwrap_or(usize::MAX);
            let (part, more) = rest.split_at(left.min(rest.len()));
            self.hash.update(part);
            self.len += part.len() as u64;
            rest = more;
        }
    }

    /// Takes what is missing of head and list. Returns what follows them.
    fn take_list<'a>(&mut self, mut piece: &'a [u8]) -> Result<&'a [u8], ArchiveError> {
        while self.contents.is_none() {
            let list = list_range(&self.begin, self.manifest_bytes_max)?;
            let end = list.as_ref().map_or(HEAD_BYTES, |list| list.end);
            if let Some(list) = list.filter(|_| self.begin.len() == end) {
                let bytes = &self.begin[list];
                if Manifest::hash_of(bytes) != self.tree {
                    return Err(ArchiveError::Damaged(self.tree));
                }
                self.contents = Some(Manifest::from_bytes(bytes)?.contents().into_iter());
                self.begin = Vec::new();
            } else if piece.is_empty() {
                break;
            } else {
                let (part, rest) = piece.split_at(piece.len().min(end - self.begin.len()));
                self.begin.extend_from_slice(part);
                piece = rest;
            }
        }
        Ok(piece)
    }
}
