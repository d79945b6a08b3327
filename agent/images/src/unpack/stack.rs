//! Path lookup in unpacked layers that are not mounted, by the rules of overlayfs.
//!
//! **Invariant:** the kernel never follows a symlink that is in a layer. This holds because a name
//! is looked up only in those layers in which its parent is a real directory, and because only the
//! agent can change a layer.

use rustix::fs::{XattrFlags, fsetxattr, lgetxattr};
use rustix::io::Errno;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// How many symlinks are followed in one path, as in Linux.
const SYMLINKS_MAX: usize = 40;

/// The directories of layers, the lowest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct LayerStack(pub(crate) Vec<PathBuf>);

/// The file or directory that overlayfs would show at a path.
#[derive(Debug)]
pub(super) struct VisibleFile {
    /// The path on the node, in the highest layer that has the file.
    pub(super) path: PathBuf,
    pub(super) metadata: Metadata,
    /// For a directory: the number of layers whose entries are merged into it.
    pub(super) layer_count: usize,
}

impl LayerStack {
    /// Looks up a relative path without following any symlink.
    pub(super) fn find(&self, path: &Path) -> io::Result<Option<VisibleFile>> {
        let LayerStack(all_layers) = self;
        // The layers that contribute to the directory `prefix`, the highest first.
        let mut layers: Vec<&PathBuf> = all_layers.iter().rev().collect();
        let mut prefix = PathBuf::new();
        let mut visible_file = None;
        for name in path {
            if layers.is_empty() {
                return Ok(None);
            }
            prefix.push(name);
            visible_file = None;
            for layer in std::mem::take(&mut layers) {
                let path_in_layer = layer.join(&prefix);
                let metadata = match path_in_layer.symlink_metadata() {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    metadata => metadata?,
                };
                let hides_lower = !metadata.is_dir() || is_opaque(&path_in_layer);
                layers.extend(metadata.is_dir().then_some(layer));
                // A character device in a layer is always a whiteout: the marker of a deleted file.
                if visible_file.is_none() && !metadata.file_type().is_char_device() {
                    visible_file = Some((path_in_layer, metadata));
                }
                if hides_lower {
                    break;
                }
            }
        }
        Ok(visible_file.map(|(path, metadata)| VisibleFile {
            path,
            metadata,
            layer_count: layers.len(),
        }))
    }

    /// Resolves the symlinks in `path`, and returns a relative path. The result need not exist.
    pub(super) fn resolve_symlinks(&self, path: &Path) -> io::Result<PathBuf> {
        resolve_symlinks_with(path, |prefix| {
            let link = self.find(prefix)?.filter(|file| file.metadata.is_symlink());
            link.map(|file| fs::read_link(file.path)).transpose()
        })
    }

    /// Resolves the symlinks in the parent of `path`. The last component is not followed.
    pub(super) fn resolve_parent(&self, path: &Path) -> io::Result<PathBuf> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        Ok(self.resolve_symlinks(parent)?.join(name))
    }

    /// Reads at most `bytes_max` bytes of a regular file. Returns `None` if there is no such file.
    pub(crate) fn read_text(&self, path: &Path, bytes_max: u64) -> Option<String> {
        let visible = self.find(&self.resolve_symlinks(path).ok()?).ok()?;
        let regular_file = visible.filter(|visible| visible.metadata.is_file())?;
        let file = File::open(regular_file.path).ok()?;
        let mut bytes = Vec::new();
        file.take(bytes_max).read_to_end(&mut bytes).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// Follows the symlinks of a path, with `..` and `/` confined to the root. `read_link` receives
/// relative paths whose parents are not symlinks, and returns `None` if the path is not a symlink.
pub(super) fn resolve_symlinks_with(
    path: &Path,
    read_link: impl Fn(&Path) -> io::Result<Option<PathBuf>>,
) -> io::Result<PathBuf> {
    let reversed_components =
        |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let mut resolved = PathBuf::new();
    let mut pending_components = reversed_components(path);
    let mut symlink_count = 0;
    while let Some(name) = pending_components.pop() {
        match name.as_encoded_bytes() {
            b"/" => resolved.clear(),
            b"." => {}
            b".." => drop(resolved.pop()),
            _ => match read_link(&resolved.join(&name))? {
                Some(_) if symlink_count == SYMLINKS_MAX => return Err(Errno::LOOP.into()),
                Some(target) => {
                    symlink_count += 1;
                    pending_components.extend(reversed_components(&target));
                }
                None => resolved.push(name),
            },
        }
    }
    Ok(resolved)
}

/// The attribute that marks an opaque directory. A non-root agent mounts with `userxattr`.
fn opaque_attribute() -> &'static str {
    if rustix::process::geteuid().is_root() {
        "trusted.overlay.opaque"
    } else {
        "user.overlay.opaque"
    }
}

/// Whether a directory hides the entries that lower layers have in it.
pub(super) fn is_opaque(directory: &Path) -> bool {
    let mut value = [0u8; 1];
    lgetxattr(directory, opaque_attribute(), &mut value).is_ok()
}

pub(super) fn make_opaque(directory: impl AsFd) -> Result<(), Errno> {
    fsetxattr(directory, opaque_attribute(), b"y", XattrFlags::empty())
}
