//! Patch layers, which make overlayfs show what applying the archives in order would produce
//! (docs/adr/0070).
//!
//! A patch is mounted directly above the layer whose `Gaps` it fills. It contains only directories
//! and hard links, and is cached under a key that names all layers up to that one.
//!
//! **Invariant:** a path in the patch is used only after `Patch::directory` has made each of its
//! parents a real directory, so no symlink of an image leads a write outside.

use super::gaps::Gaps;
use super::stack::{Stack, VisibleFile, is_opaque, make_opaque};
use super::{failure, is_kept_attribute, remove_tree, times};
use crate::Failure;
use crate::store::{self, ROOT, Store};
use rustix::fs::{XattrFlags, fsetxattr, futimens, lgetxattr, llistxattr};
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use yard_common::image::Digest;
use yard_runtime::digest::Sha256;

/// The number of lower directories that overlayfs accepts.
const STACK_LAYERS_MAX: usize = 500;
/// The longest value of an extended attribute, and the longest list of their names, in Linux.
const ATTRIBUTE_BYTES_MAX: usize = 64 * 1024;

/// The cache key of each layer's patch, should it need one. `layers` lists the lowest first.
pub(crate) fn patch_keys(layers: &[String]) -> Vec<String> {
    let mut chain = String::new();
    let next = |layer: &String| {
        let mut hash = Sha256::default();
        hash.update(chain.as_bytes());
        hash.update(layer.as_bytes());
        chain = store::key("patch", Digest(hash.finish()));
        chain.clone()
    };
    layers.iter().map(next).collect()
}

/// Creates the patches that these unpacked layers need. Returns the keys of the entries to mount,
/// the lowest first. Blocks.
pub(crate) fn patch_layers(store: &Store, layers: &[String]) -> Result<Vec<String>, Failure> {
    let root = |key: &String| store.path(key).join(ROOT);
    let mut keys: Vec<String> = Vec::new();
    for (key, patch_key) in layers.iter().zip(patch_keys(layers)) {
        let layer = root(key);
        // overlayfs ignores this mark on the root of a layer.
        if is_opaque(&layer) {
            keys.clear();
        }
        let lower = Stack(keys.iter().map(root).collect());
        keys.push(key.clone());
        let gaps = Gaps::load(&layer)?;
        if gaps.is_empty() {
            continue;
        }
        let entry = store.take(&patch_key)?;
        if !entry.is_complete() {
            let part = entry.clear(false).and_then(|()| entry.part())?;
            let filled = fill(&lower, &layer, &gaps, &part).inspect_err(|_| entry.discard());
            if !filled? {
                entry.discard();
                continue;
            }
            entry.finish(Some(&part), false)?;
        }
        keys.push(patch_key);
    }
    if keys.len() > STACK_LAYERS_MAX {
        return Err(Failure::of_job(format!(
            "the image needs {} overlayfs layers, and the limit is {STACK_LAYERS_MAX}; rebuild \
             it with fewer layers",
            keys.len()
        )));
    }
    Ok(keys)
}

/// Writes the patch of a layer into an empty directory. Returns whether it has any content.
fn fill(lower: &Stack, layer: &Path, gaps: &Gaps, root: &Path) -> Result<bool, Failure> {
    let view = Stack([lower.0.clone(), vec![layer.into(), root.into()]].concat());
    let mut patch = Patch { root, lower, layer, gaps, view, directories: BTreeMap::new() };
    let mut redirected = Vec::new();
    for path in &gaps.implicit {
        if patch.inherit(path).map_err(|error| failure(path, error))? {
            redirected.push(path);
        }
    }
    // After all symlinks are restored, because one may lead to another.
    for path in redirected {
        patch.redirect(path).map_err(|error| failure(path, error))?;
    }
    for (path, target) in &gaps.links {
        patch.link_to_lower(path, target).map_err(|error| failure(path, error))?;
    }
    for path in &gaps.with_whiteouts {
        patch.hide_whiteouts(path).map_err(|error| failure(path, error))?;
    }
    for (path, source) in &patch.directories {
        copy_attributes(source.as_deref(), &root.join(path))?;
    }
    Ok(fs::read_dir(root)?.next().is_some())
}

struct Patch<'a> {
    root: &'a Path,
    /// The layers below `layer`, with their patches.
    lower: &'a Stack,
    layer: &'a Path,
    gaps: &'a Gaps,
    /// `lower`, `layer`, and this patch.
    view: Stack,
    /// The patch's directories, and the directories on the node whose attributes they get.
    directories: BTreeMap<PathBuf, Option<PathBuf>>,
}

impl Patch<'_> {
    /// Restores what an implicit directory hides: the attributes of a lower directory, or a symlink
    /// to a directory. Returns whether it was a symlink.
    fn inherit(&mut self, path: &Path) -> io::Result<bool> {
        let Some(lower) = self.lower.find(path)? else { return Ok(false) };
        let upper = Stack(vec![self.layer.into()]).find(path)?;
        let Some(upper) = upper.filter(|upper| upper.metadata.is_dir()) else { return Ok(false) };
        if path.ancestors().skip(1).any(|parent| is_opaque(&self.layer.join(parent))) {
            return Ok(false);
        }
        if lower.metadata.is_dir() {
            if !has_same_attributes(&upper, &lower) {
                self.directory(path)?;
                self.directories.insert(path.into(), Some(lower.path));
            }
            return Ok(false);
        }
        let target = self.lower.resolve(path).and_then(|real| self.lower.find(&real));
        if !matches!(target, Ok(Some(found)) if found.metadata.is_dir()) {
            return Ok(false);
        }
        self.link(&lower.path, path).map(|()| true)
    }

    /// Moves the contents of an implicit directory to the target of the restored symlink, by hard
    /// links.
    fn redirect(&mut self, path: &Path) -> io::Result<()> {
        let mut remaining = vec![(path.to_path_buf(), path.to_path_buf())];
        while let Some((from, to)) = remaining.pop() {
            let source = self.layer.join(&from);
            let is_implicit = self.gaps.implicit.contains(&from);
            let to = if is_implicit { self.view.resolve(&to)? } else { to };
            let directory = self.directory(&to)?;
            if is_opaque(&source) {
                make_opaque(File::open(directory)?)?;
            }
            for entry in fs::read_dir(&source)? {
                let entry = entry?;
                let name = entry.file_name();
                if entry.file_type()?.is_dir() {
                    remaining.push((from.join(&name), to.join(&name)));
                } else {
                    self.link(&entry.path(), &to.join(&name))?;
                }
            }
            if !is_implicit {
                self.directories.insert(to, Some(source));
            }
        }
        Ok(())
    }

    fn link_to_lower(&mut self, path: &Path, target: &Path) -> io::Result<()> {
        let found = self.lower.find(&self.lower.resolve_parent(target)?)?;
        let file = found.filter(|found| !found.metadata.is_dir());
        let file = file.ok_or(rustix::io::Errno::NOENT)?;
        let path = self.view.resolve_parent(path)?;
        self.link(&file.path, &path)
    }

    /// overlayfs exposes the whiteouts of a directory that only one layer has, so this adds the
    /// directory to the patch too.
    fn hide_whiteouts(&mut self, path: &Path) -> io::Result<()> {
        if self.view.find(path)?.is_some_and(|found| found.layers == 1) {
            self.directory(path)?;
        }
        Ok(())
    }

    /// Creates a directory and its parents, which keep their attributes. Returns its full path.
    fn directory(&mut self, path: &Path) -> io::Result<PathBuf> {
        let mut prefix = PathBuf::new();
        for name in path {
            prefix.push(name);
            if !self.directories.contains_key(&prefix) {
                let source = self.view.find(&prefix)?.filter(|found| found.metadata.is_dir());
                let full = self.root.join(&prefix);
                remove_tree(&full).and_then(|()| fs::create_dir(&full))?;
                self.directories.insert(prefix.clone(), source.map(|found| found.path));
            }
        }
        Ok(self.root.join(path))
    }

    /// Hard-links a file of a layer into the patch.
    fn link(&mut self, source: &Path, path: &Path) -> io::Result<()> {
        self.directory(path.parent().unwrap_or(path))?;
        if self.directories.contains_key(path) {
            self.directories.retain(|directory, _| !directory.starts_with(path));
        }
        let full = self.root.join(path);
        remove_tree(&full).and_then(|()| fs::hard_link(source, &full))
    }
}

fn has_same_attributes(a: &VisibleFile, b: &VisibleFile) -> bool {
    let access = |VisibleFile { metadata, .. }: &VisibleFile| {
        (metadata.mode(), metadata.uid(), metadata.gid())
    };
    access(a) == access(b) && extended_attributes(&a.path) == extended_attributes(&b.path)
}

/// The extended attributes that are preserved; empty on a file system that has none.
fn extended_attributes(path: &Path) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut names = vec![0u8; ATTRIBUTE_BYTES_MAX];
    let len = llistxattr(path, &mut names[..]).unwrap_or(0);
    let with_value = |name: &[u8]| {
        let mut value = vec![0u8; ATTRIBUTE_BYTES_MAX];
        let len = lgetxattr(path, name, &mut value[..]).ok()?;
        Some((name.to_vec(), value[..len].to_vec()))
    };
    let names = names[..len].split(|byte| *byte == 0);
    names.filter(|name| is_kept_attribute(name)).filter_map(with_value).collect()
}

/// Gives a directory the owner, mode, time and extended attributes of another, or the default mode.
fn copy_attributes(source: Option<&Path>, directory: &Path) -> io::Result<()> {
    let directory = File::open(directory)?;
    let Some(source) = source else {
        return directory.set_permissions(Permissions::from_mode(0o755));
    };
    let metadata = source.symlink_metadata()?;
    if rustix::process::geteuid().is_root() {
        fchown(&directory, Some(metadata.uid()), Some(metadata.gid()))?;
    }
    for (name, value) in extended_attributes(source) {
        fsetxattr(&directory, &*name, &value, XattrFlags::empty())?;
    }
    directory.set_permissions(metadata.permissions())?;
    Ok(futimens(&directory, &times(metadata.mtime()))?)
}
