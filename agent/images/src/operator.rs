//! What operators want of the images of a node: `yard image`, and those that the pool has it keep.

use super::records::Record;
use super::{Asker, Failure, Images, Pull, blocking, lock, of_cluster};
use crate::cache;
use crate::session::Shared;
use crate::staging::Waiting;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::{interval, sleep};
use yard_common::image::{Digest, Reference};
use yard_core::launch::Pull as Policy;
use yard_core::locality::LocalityKey;
use yard_proto::v1;
use yard_runtime::backoff::Backoff;
use yard_runtime::shutdown::CancellationToken;

/// Between two words of how far a pull is.
const TELL: Duration = Duration::from_millis(250);
/// Between two looks whether the tags of the pool have moved.
const AGAIN: Duration = Duration::from_secs(600);
/// Digits of a digest by which people may name an image.
const DIGITS_MIN: usize = 6;

/// Brings an image with the cluster's login, for all jobs. `tell` hears how far it is.
pub(crate) async fn pull_for_all(
    shared: &Arc<Shared>,
    reference: &str,
    tell: impl Fn(u64, u64),
) -> Result<Digest, Failure> {
    let Ok(Reference::Registry(remote)) = reference.parse() else {
        return Err(Failure::of_job("it is no image of a registry"));
    };
    let login = of_cluster(shared, &remote.host).await?;
    let name = Pull::OF_ALL[usize::from(login.is_some())].to_string();
    let login = move || -> Waiting<'_, _> { Box::pin(std::future::ready(Ok(login.clone()))) };
    let (login, reference) = (Box::new(login), Reference::Registry(remote));
    let asker =
        Asker { name, login, identity: None, volume: None, pull: Policy::Always, parent: None };
    let mut pull = Pull::new(shared, reference.clone(), asker).of_node();
    let (tally, mut ticks) = (Arc::clone(&pull.tally), interval(TELL));
    let mut pulled = std::pin::pin!(async {
        let digest = pull.resolve().await?;
        pull.fetch(digest).await
    });
    let image = loop {
        tokio::select! {
            pulled = &mut pulled => break pulled?,
            _ = ticks.tick() => {
                let (done, total) = tally.so_far();
                tell(done, total);
            }
        }
    };
    let entry = shared.images.store.path(&image.largest);
    cache::note(&shared.paths, LocalityKey::of_image(&reference, ""), &entry)?;
    Ok(image.digest)
}

/// Keeps the images of the pool on the node, until it is stopped.
pub(crate) async fn preload(shared: Arc<Shared>, stop: CancellationToken) {
    let mut wanted = shared.images.wanted.watch();
    let mut pause = Backoff::new(5_000, AGAIN.as_secs() * 1_000);
    loop {
        let references = wanted.borrow_and_update().clone().unwrap_or_default();
        let round = async {
            let mut is_well = true;
            for image in &references {
                if let Err(Failure { why, .. }) = pull_for_all(&shared, image, |_, _| {}).await {
                    tracing::warn!(image, why, "an image of the pool is not preloaded");
                    is_well = false;
                }
            }
            if is_well {
                pause.reset();
            }
            sleep(if is_well { AGAIN } else { pause.next(rand::random()) }).await;
        };
        tokio::select! {
            () = stop.cancelled() => return,
            _ = wanted.changed() => {}
            () = round => {}
        }
    }
}

impl Images {
    /// The records of images that are whole.
    fn whole(&self) -> Vec<Record> {
        let mut all = self.records.all();
        all.retain(|record| record.image.keys().iter().all(|key| self.store.has(key)));
        all
    }

    /// The entries of what the pool wants, and of what is on its way for no job: removed, they
    /// would be fetched again at once. Blocks.
    pub(crate) fn spared(&self) -> Vec<PathBuf> {
        // These first: a pull that ends meanwhile has left its record.
        let held: Vec<_> = lock(&self.held).iter().filter_map(Weak::upgrade).collect();
        let mut keys: Vec<String> = held.iter().flat_map(|keys| lock(keys).clone()).collect();
        let wanted = self.wanted.references();
        if !wanted.is_empty() {
            let records = self.records.all().into_iter();
            let records = records.filter(|record| wanted.contains(&record.reference));
            keys.extend(records.flat_map(|record| record.image.keys()));
        }
        keys.iter().map(|key| self.store.path(key)).collect()
    }

    fn is_preloaded(&self, record: &Record) -> bool {
        self.wanted.references().contains(&record.reference)
    }
}

/// The images that the node has.
pub(crate) async fn list(shared: &Arc<Shared>) -> Result<Vec<v1::NodeImage>, Failure> {
    let shared = Arc::clone(shared);
    blocking(move || {
        let (images, in_use) = (&shared.images, cache::in_use(&shared.paths)?);
        let bytes = |key: &String| shared.cache.bytes_of(&images.store.path(key));
        let told = |record: Record| {
            let keys = record.image.keys();
            // Its first entry is its own; layers may be those of others too.
            let used =
                images.store.used(&keys[0]).and_then(|at| at.duration_since(UNIX_EPOCH).ok());
            let image = v1::NodeImage {
                digest: record.image.digest.to_string(),
                layers: u32::try_from(record.image.layers.len()).unwrap_or(u32::MAX),
                size_bytes: keys.iter().map(bytes).sum(),
                used_wall_ms: used.map_or(0, |since| since.as_secs() * 1_000),
                in_use: in_use.contains(&keys[0]),
                preloaded: images.is_preloaded(&record),
                reference: record.reference,
            };
            ((image.reference.clone(), image.digest.clone()), image)
        };
        let all: BTreeMap<_, _> = images.whole().into_iter().map(told).collect();
        Ok(all.into_values().collect())
    })
    .await
}

/// Takes an image from the node. Returns the bytes that are free by it.
pub(crate) async fn remove(shared: &Arc<Shared>, name: String) -> Result<u64, Failure> {
    let shared = Arc::clone(shared);
    blocking(move || {
        let (images, node) = (&shared.images, &shared.name);
        let whole = name.parse::<Reference>().ok().map(|reference| reference.to_string());
        let digits = Some(name.trim_start_matches("sha256:")).filter(|it| it.len() >= DIGITS_MIN);
        let is_named = |record: &Record| {
            whole.as_ref() == Some(&record.reference)
                || digits.is_some_and(|digits| record.image.digest.hex().starts_with(digits))
        };
        let (named, others): (Vec<_>, Vec<_>) = images.whole().into_iter().partition(is_named);
        let in_use = cache::in_use(&shared.paths)?;
        let refusal = match () {
            () if named.is_empty() => {
                let why = format!("not on {node}; see yard image ls --node {node}");
                return Err(Failure::of_job(why));
            }
            () if named.iter().any(|one| in_use.contains(&one.image.keys()[0])) => {
                Some(format!("a job on {node} runs in it; wait for its end"))
            }
            () if named.iter().any(|one| images.is_preloaded(one)) => {
                Some(format!("the pool of {node} wants it there; change --preload of the pool"))
            }
            () => None,
        };
        refusal.map_or(Ok(()), |why| Err(Failure::of_node(why)))?;
        let keys = |all: &[Record]| -> BTreeSet<String> {
            all.iter().flat_map(|record| record.image.keys()).collect()
        };
        named.iter().for_each(|one| images.records.remove(&one.reference, &one.allowed));
        let (mut freed, _marking) = (0, images.store.marking());
        for key in keys(&named).difference(&keys(&others)) {
            let path = images.store.path(key);
            let bytes = shared.cache.bytes_of(&path);
            freed += if shared.cache.evict(&path, &|| true)? { bytes } else { 0 };
        }
        Ok(freed)
    })
    .await
}
