//! The *seal* of an output: a hash of its names, links and contents, taken when its attempt has
//! finished. A node serves an output only while the files still match the seal.
//!
//! Modes and times are not part of the hash, so that a restored or copied data directory still
//! matches. The hash detects damage. It is no defense against the files' owner.

use crate::tree::{TreeEntry, WalkEvent, WalkRoot, stat_at, walk};
use minicbor::{Decode, Encode};
use rustix::fs::{SeekFrom, StatxFlags, readlinkat, seek};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::path::Path;
use xxhash_rust::xxh3::Xxh3;
use yard_common::limits::TRANSFER_DEPTH_MAX;

/// Files are hashed in aligned blocks of this size. Blocks of zeros are omitted, so that holes need
/// not be read.
const BLOCK_BYTES: u64 = 1 << 20;

/// The recorded contents of one output.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OutputSeal {
    /// The name of the output.
    #[n(0)]
    pub name: String,
    /// The result of [`content_hash`].
    #[n(1)]
    #[cbor(with = "minicbor::bytes")]
    pub hash: [u8; 16],
}

/// Hashes the contents of a directory. A missing directory has the hash of an empty one.
///
/// # Errors
/// If a file cannot be read, for another reason than its permissions.
pub fn content_hash(directory: &Path) -> io::Result<[u8; 16]> {
    let mut block = Vec::new();
    hash_tree(directory, &mut |entry, hash| {
        match entry.open_regular_file() {
            Ok(Some(file)) => hash_file(&file, hash, &mut block)?,
            // Any other kind of file than a symlink has no content.
            Ok(None) => hash.update(
                readlinkat(entry.parent, entry.name, Vec::new()).unwrap_or_default().as_bytes(),
            ),
            // An agent that is not root cannot serve such a file either.
            Err(Errno::ACCESS) => {}
            Err(errno) => return Err(errno.into()),
        }
        Ok(())
    })
}

/// A hash that changes whenever a file below a directory changes. No file is read.
///
/// # Errors
/// If the directory cannot be listed.
pub fn fingerprint(directory: &Path) -> io::Result<[u8; 16]> {
    hash_tree(directory, &mut |TreeEntry { parent, name }, hash| {
        let stat = stat_at(parent, name, StatxFlags::SIZE | StatxFlags::CTIME)?;
        hash.update(&stat.stx_size.to_le_bytes());
        hash.update(&stat.stx_ctime.tv_sec.to_le_bytes());
        hash.update(&stat.stx_ctime.tv_nsec.to_le_bytes());
        Ok(())
    })
}

type HashNonDirectory<'a> = dyn FnMut(TreeEntry<'_>, &mut Xxh3) -> io::Result<()> + 'a;

/// Adds up a hash per entry, so that the order of the listings does not matter.
fn hash_tree(directory: &Path, hash_entry: &mut HashNonDirectory<'_>) -> io::Result<[u8; 16]> {
    let root = match WalkRoot::open(directory).and_then(|root| root.entry().open_directory()) {
        Err(Errno::NOENT) => return Ok([0; 16]),
        root => root?,
    };
    let mut sum = 0u128;
    // The hash of each open directory's path.
    let mut path_hashes = vec![0u128];
    let mut result = Ok(());
    let _ = walk(root, TRANSFER_DEPTH_MAX, &mut |entry, event| {
        let mut hash = Xxh3::new();
        hash.update(&path_hashes.last().copied().unwrap_or_default().to_le_bytes());
        hash.update(entry.name.to_bytes_with_nul());
        match event {
            WalkEvent::Directory => {
                path_hashes.push(hash.digest128());
                sum = sum.wrapping_add(hash.digest128());
            }
            WalkEvent::NonDirectory => {
                hash.update(b"/");
                result = hash_entry(entry, &mut hash);
                sum = sum.wrapping_add(hash.digest128());
            }
            // A download reports the directories that cannot be entered.
            WalkEvent::DirectoryEnd
            | WalkEvent::TooDeep
            | WalkEvent::Unreadable(Errno::ACCESS | Errno::XDEV) => drop(path_hashes.pop()),
            WalkEvent::Unreadable(errno) => result = Err(errno.into()),
        }
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    result.map(|()| sum.to_le_bytes())
}

fn hash_file(file: &File, hash: &mut Xxh3, block: &mut Vec<u8>) -> io::Result<()> {
    let len = file.metadata()?.len();
    hash.update(&len.to_le_bytes());
    let mut offset = 0;
    while offset < len {
        offset = match seek(file, SeekFrom::Data(offset)) {
            // Only a hole follows.
            Err(Errno::NXIO) => break,
            data_offset => data_offset? / BLOCK_BYTES * BLOCK_BYTES,
        };
        seek(file, SeekFrom::Start(offset))?;
        block.clear();
        file.take(BLOCK_BYTES).read_to_end(block)?;
        if block.iter().any(|byte| *byte != 0) {
            hash.update(&offset.to_le_bytes());
            hash.update(block);
        }
        offset += BLOCK_BYTES;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::{FileExt, symlink};

    fn model_directory() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("sub")).unwrap();
        fs::write(root.path().join("sub/weights"), "0123456789").unwrap();
        symlink("sub/weights", root.path().join("latest")).unwrap();
        root
    }

    #[test]
    fn every_kind_of_damage_changes_the_hash() {
        let intact = content_hash(model_directory().path()).unwrap();
        assert_eq!(content_hash(model_directory().path()).unwrap(), intact);
        let damages: [fn(&Path) -> io::Result<()>; 8] = [
            |root| fs::write(root.join("sub/weights"), ""),
            |root| fs::write(root.join("sub/weights"), [0; 10]),
            |root| fs::write(root.join("sub/weights"), "0123456780"),
            |root| fs::rename(root.join("sub/weights"), root.join("weights")),
            |root| fs::remove_file(root.join("latest")),
            |root| fs::remove_file(root.join("latest")).and(symlink("x", root.join("latest"))),
            |root| fs::write(root.join("extra"), ""),
            |root| fs::remove_dir_all(root),
        ];
        for (index, damage) in damages.into_iter().enumerate() {
            let root = model_directory();
            damage(root.path()).unwrap();
            assert_ne!(content_hash(root.path()).unwrap(), intact, "damage {index}");
        }
    }

    #[test]
    fn holes_are_not_read_and_count_as_zeros() {
        let hash_of = |len: u64, zeros_len: usize| {
            let root = tempfile::tempdir().unwrap();
            let file = File::create(root.path().join("sparse")).unwrap();
            file.write_all_at(&vec![0; zeros_len], 0).unwrap();
            file.write_all_at(b"data", 3 * BLOCK_BYTES + 5).unwrap();
            file.set_len(len).unwrap();
            content_hash(root.path()).unwrap()
        };
        assert_eq!(hash_of(1 << 40, 0), hash_of(1 << 40, 5 << 20));
        assert_ne!(hash_of(1 << 40, 0), hash_of(1 << 39, 0));
    }
}
