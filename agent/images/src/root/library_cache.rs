//! Makes the user's cache of downloaded models and compiled kernels available in a container.

use super::tree::{Bind, ImageTree};
use super::{RootFsRequest, accounts};
use rustix::fs::symlinkat;
use std::os::fd::OwnedFd;
use std::path::Path;

/// Where a container has [`RootFsRequest::library_cache`].
pub const LIBRARY_CACHE_MOUNT_POINT: &str = "/run/yard-cache";
/// The subdirectory of that cache for Hugging Face's models, which has the same name in its home.
pub const HUB_CACHE_DIRECTORY: &str = "hub";
/// Hugging Face's default home, below the user's.
const HUGGING_FACE_HOME: &str = ".cache/huggingface";

/// Returns the bind of the cache with its mount point; `None` if the job must run without one.
///
/// Also links Hugging Face's default path to the cache, unless the image has that path. A home
/// directory that the job mounts hides the link. Call this after the job's mount points are
/// created, since the link would redirect one at its path.
pub(super) fn prepare(tree: &ImageTree, request: &RootFsRequest) -> Option<Vec<(Bind, OwnedFd)>> {
    let source = Path::new(request.library_cache.as_ref()?);
    let mount_point = Path::new(LIBRARY_CACHE_MOUNT_POINT);
    let bind = Bind::of_trusted_path(source, mount_point, /* is_read_only */ false).ok()?;
    let binds = tree.create_mount_points(vec![bind]).ok()?;
    let parent = Path::new(accounts::home_directory(request)).join(HUGGING_FACE_HOME);
    if let Ok(directory) = tree.make_directory(&parent) {
        let _ = symlinkat(mount_point.join(HUB_CACHE_DIRECTORY), directory, HUB_CACHE_DIRECTORY);
    }
    Some(binds)
}
