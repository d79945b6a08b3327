//! Layer gaps: the parts of a layer that depend on the layers below it.
//!
//! Layers are unpacked in parallel and shared between images, so these parts are only recorded, in
//! a file next to the layer's directory. The module `patch` resolves them for each image.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The name of the file that stores a layer's gaps. Each gap has three NUL-terminated fields: its
/// kind, a path, and a link target. The kinds are `i` (implicit directory), `w` (directory with
/// whiteouts) and `l` (hard link).
const GAPS_FILE: &str = "gaps";

/// The gaps of one layer. All paths are relative to the layer's root.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LayerGaps {
    /// Directories that have no entry in the archive, and exist only as parents of other entries.
    pub(super) implicit_directories: BTreeSet<PathBuf>,
    /// Directories that contain *whiteouts*: entries that delete files of lower layers. overlayfs
    /// lists the whiteouts as files unless another layer has the same directory.
    pub(super) whiteout_directories: BTreeSet<PathBuf>,
    /// Hard links whose target is not in the layer: a map from the link's path to its target.
    pub(super) hard_links: BTreeMap<PathBuf, PathBuf>,
}

impl LayerGaps {
    pub(super) fn is_empty(&self) -> bool {
        self.implicit_directories.is_empty()
            && self.whiteout_directories.is_empty()
            && self.hard_links.is_empty()
    }

    /// Stores the gaps next to the directory `layer`.
    pub(super) fn save(&self, layer: &Path) -> io::Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let mut bytes = Vec::new();
        let mut append_gap = |kind: &[u8], path: &Path, target: &Path| {
            for field in [kind, path.as_os_str().as_bytes(), target.as_os_str().as_bytes()] {
                bytes.extend_from_slice(field);
                bytes.push(0);
            }
        };
        let no_target = Path::new("");
        self.implicit_directories.iter().for_each(|path| append_gap(b"i", path, no_target));
        self.whiteout_directories.iter().for_each(|path| append_gap(b"w", path, no_target));
        self.hard_links.iter().for_each(|(path, target)| append_gap(b"l", path, target));
        fs::write(layer.with_file_name(GAPS_FILE), bytes)
    }

    /// Loads the gaps of the layer in the directory `layer`.
    pub(super) fn load(layer: &Path) -> io::Result<LayerGaps> {
        let mut gaps = LayerGaps::default();
        let bytes = match fs::read(layer.with_file_name(GAPS_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(gaps),
            bytes => bytes?,
        };
        let mut fields = bytes.split(|byte| *byte == 0);
        let path_of = |bytes: &[u8]| PathBuf::from(OsStr::from_bytes(bytes));
        while let (Some(kind), Some(path), Some(target)) =
            (fields.next(), fields.next(), fields.next())
        {
            match kind {
                b"i" => gaps.implicit_directories.extend([path_of(path)]),
                b"w" => gaps.whiteout_directories.extend([path_of(path)]),
                b"l" => gaps.hard_links.extend([(path_of(path), path_of(target))]),
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
        Ok(gaps)
    }
}
