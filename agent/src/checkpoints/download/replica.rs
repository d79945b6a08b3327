//! Stores copies of whole archives on this node.

use super::{Destination, Download, DownloadError, Progress};
use crate::checkpoints::NodeCheckpoints;
use crate::cluster::Cluster;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use yard_core::checkpoints::PartLocation;

/// Stores a verified and flushed copy of a part's archives.
pub(crate) async fn download_archives(
    cluster: &Cluster,
    checkpoints: &NodeCheckpoints,
    part: &PartLocation,
    progress: &Arc<Progress>,
) -> Result<(), DownloadError> {
    let store = &checkpoints.store;
    // All downloads claim archives in the same order, so that none waits for another forever.
    let mut archives: Vec<PartLocation> = part.archives().collect();
    archives.sort_by_key(|archive| archive.hash);
    let (mut missing_archives, mut destinations) = (Vec::new(), Vec::new());
    for archive in archives {
        // The part's own archive is always stored, because its flush also covers the directory.
        if !archive.is_shared || !store.flush_if_intact(&archive.hash.0).await? {
            let partial = store.claim_archive(&archive.hash.0).await?;
            destinations.push(Arc::new(Destination { partial, owner: None }));
            missing_archives.push(archive);
        }
    }
    let download = Download::new(cluster, checkpoints, std::slice::from_ref(part), |_| None);
    let indexes = download.read_indexes(&missing_archives).await?;
    let total_bytes = missing_archives.iter().map(|archive| archive.size_bytes).sum();
    store
        .check_space(total_bytes, &destinations.iter().map(|it| &it.partial).collect::<Vec<_>>())?;
    let mut items = Vec::new();
    for (index, destination) in indexes.iter().zip(&destinations) {
        destination.open_file("")?.write_all_at(&index.prefix, 0)?;
        items.push((index.archive.clone(), index.chunks(), Arc::clone(destination)));
    }
    download.fetch(&mut download.plan(items, progress).await?).await?;
    let mut finished: Vec<_> = missing_archives.iter().zip(&destinations).collect();
    finished.sort_by_key(|(archive, _)| !archive.is_shared);
    for (archive, destination) in finished {
        store.add_download(&destination.partial, archive.hash.0).await?;
    }
    Ok(())
}
