//! The download of one tree.

use super::buffer::{SegmentBuffer, SegmentData};
use super::coordinators::Slots;
use super::peer::PeerChoice;
use super::{CallError, Coordinators, NodeTrees, Pause, name_in_scope};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::{JoinError, JoinSet, spawn_blocking};
use tonic::Code;
use yard_proto::internal::{InputLocation, LocateTreeResponse};
use yard_runtime::archive::{ContentId, Manifest, Segment};
use yard_runtime::digest::Hash;

/// How many segments a reader requests in advance.
const READ_AHEAD_SEGMENTS: usize = 16;
/// How many segments a download may hold in memory even if slow ones use up the node's limit.
const OWN_BUFFERS: usize = 2;

/// A tree that a job on this node may read. Other nodes can read it while this value exists.
pub(crate) struct Tree {
    pub(super) node: Arc<NodeTrees>,
    pub(super) coordinators: Arc<Coordinators>,
    /// The root of the tree.
    pub(super) location: InputLocation,
    /// The path in the tree that the job needs.
    pub(super) needed_path: String,
    pub(super) hash: Hash,
    pub(super) stored: LocateTreeResponse,
    pub(super) peer: tokio::sync::Mutex<PeerChoice>,
    pub(super) bucket_pause: Pause,
    slots: Slots,
    buffer_permits: Arc<Semaphore>,
    index: OnceCell<TreeIndex>,
    /// `None` if all segments stay in the cache.
    window: Mutex<Option<Window>>,
}

/// A tree's manifest, and the layout of its archive.
pub(crate) struct TreeIndex {
    pub(crate) encoded_manifest: Bytes,
    pub(crate) manifest: Manifest,
    /// Their offsets count from the start of the archive.
    pub(crate) segments: Vec<Arc<Segment>>,
    offsets: HashMap<ContentId, u64>,
}

/// The segments that a download keeps in the cache, oldest first.
#[derive(Default)]
struct Window {
    names_and_lens: VecDeque<(Hash, u64)>,
    bytes: u64,
    bytes_max: u64,
}

impl Tree {
    /// Asks a coordinator for the tree at `location`. Returns `None` if it is not stored.
    pub(crate) async fn locate(
        node: &Arc<NodeTrees>,
        coordinators: &Arc<Coordinators>,
        location: InputLocation,
        needed_path: &str,
    ) -> Result<Option<Arc<Tree>>, CallError> {
        let call = coordinators.client.call(location.clone(), |mut client, location| async move {
            client.locate_tree(location).await
        });
        let stored = call.await?;
        let Ok(hash) = Hash::try_from(&*stored.manifest_hash) else { return Ok(None) };
        let tree = Arc::new(Tree {
            node: Arc::clone(node),
            coordinators: Arc::clone(coordinators),
            location,
            needed_path: needed_path.into(),
            hash,
            stored,
            peer: Default::default(),
            bucket_pause: Pause::default(),
            slots: Slots::default(),
            buffer_permits: Arc::new(Semaphore::new(OWN_BUFFERS)),
            index: OnceCell::new(),
            window: Mutex::default(),
        });
        tree.run_blocking(|tree| tree.node.cache.mark_used(&tree.hash)).await?;
        let mut downloads = node.downloads.lock();
        downloads.retain(|download| download.strong_count() > 0);
        downloads.push(Arc::downgrade(&tree));
        Ok(Some(tree))
    }

    /// Prepares the disk for a job's copy of `needed_bytes` from `trees`. Blocks.
    pub(crate) fn make_space(trees: &[&Arc<Tree>], needed_bytes: u64) {
        let Some(bytes) = trees.first().map(|it| it.node.cache.make_space(needed_bytes)) else {
            return;
        };
        for tree in trees.iter().filter(|_| bytes < needed_bytes) {
            let bytes_max = bytes / trees.len() as u64;
            *tree.window.lock() = Some(Window { bytes_max, ..Window::default() });
        }
    }

    /// The index, for which the first call downloads the manifest.
    pub(crate) async fn index(self: &Arc<Self>) -> Result<&TreeIndex, CallError> {
        let download = || async {
            let data = self.get(&self.manifest_segment()).await?;
            let start = self.stored.manifest_end;
            self.run_blocking(move |_| TreeIndex::parse(data.bytes(0..data.len()), start)).await?
        };
        self.index.get_or_try_init(download).await
    }

    /// Streams `segments` in their order, and downloads several at a time.
    pub(crate) fn read_segments(
        self: &Arc<Self>,
        segments: Vec<Arc<Segment>>,
    ) -> BoxStream<'static, Result<(Arc<Segment>, SegmentData), CallError>> {
        let tree = Arc::clone(self);
        let start = move |(segment, permit): (Arc<Segment>, _)| {
            let tree = Arc::clone(&tree);
            // A Tokio task advances while the reader writes, and is aborted with its set.
            let mut task = JoinSet::new();
            task.spawn(async move { tree.get(&segment).await.map(|data| (segment, data)) });
            async move { (task.join_next().await.expect("the set has a task"), permit) }
        };
        // Permits are taken in order, so that later segments cannot exclude the next one.
        let permits = [&self.buffer_permits, &self.node.buffer_permits].map(Arc::clone);
        let acquire = move |segment| {
            let [own, shared] = permits.clone().map(Semaphore::acquire_owned);
            async move {
                tokio::select! {
                    biased;
                    permit = own => (segment, permit),
                    permit = shared => (segment, permit),
                }
            }
        };
        let results = stream::iter(segments).then(acquire).map(start).buffered(READ_AHEAD_SEGMENTS);
        results.map(|(result, _permit)| result.map_err(interrupted)?).boxed()
    }

    /// Streams a range of the archive that is after the manifest.
    pub(crate) fn read(
        self: &Arc<Self>,
        index: &TreeIndex,
        range: Range<u64>,
    ) -> BoxStream<'static, Result<Bytes, CallError>> {
        let Range { start, end } = range;
        let segments = index.segments_from(start).iter();
        let segments = segments.take_while(|segment| segment.offset.max(start) < end);
        let to_slices = move |(segment, data): (Arc<Segment>, SegmentData)| {
            let range = start.saturating_sub(segment.offset)..end - segment.offset;
            stream::iter(data.slices(range)).map(Ok)
        };
        self.read_segments(segments.cloned().collect()).map_ok(to_slices).try_flatten().boxed()
    }

    /// The manifest is downloaded like a segment, whose id is the hash of the tree.
    pub(super) fn manifest_segment(&self) -> Arc<Segment> {
        let offset = self.stored.manifest_start;
        let len = self.stored.manifest_end.saturating_sub(offset);
        let parts = vec![ContentId { sha256: self.hash, len }];
        Arc::new(Segment { id: self.hash, offset, len, parts })
    }

    pub(super) fn buffer_of(&self, segment: &Segment) -> Arc<SegmentBuffer> {
        self.node.buffers.get_or_default((self.hash, self.name_of(segment)))
    }

    /// Returns a verified segment.
    pub(super) async fn get(
        self: &Arc<Self>,
        segment: &Arc<Segment>,
    ) -> Result<SegmentData, CallError> {
        let buffer = self.buffer_of(segment);
        buffer.verified.get_or_try_init(|| self.fill(segment, &buffer)).await?;
        Ok(buffer.data.borrow().clone())
    }

    async fn fill(
        self: &Arc<Self>,
        segment: &Arc<Segment>,
        buffer: &SegmentBuffer,
    ) -> Result<(), CallError> {
        let wanted = Arc::clone(segment);
        if let Some(data) = self.run_blocking(move |tree| tree.read_cached(&wanted)).await? {
            buffer.data.send_replace(data);
            return Ok(());
        }
        let slot = self.coordinators.acquire_slot(&self.slots, buffer).await;
        // Damaged data may have come from several sources, so each try uses fewer of them.
        for try_index in 0..3 {
            let peer =
                if try_index == 0 { self.read_from_peers(segment, buffer).await } else { None };
            if peer.is_none() {
                let range = segment.offset..segment.offset + segment.len;
                self.read_from_origin(&slot.client, range, buffer, try_index < 2).await?;
            }
            let (wanted, data) = (Arc::clone(segment), buffer.data.borrow().clone());
            if self.run_blocking(move |tree| tree.store_if_intact(&wanted, &data)).await? {
                slot.finish(segment.len);
                return Ok(());
            }
            tracing::warn!(job = self.location.job_id, "a downloaded segment is damaged");
            peer.inspect(|peer| peer.leave("its data is damaged"));
            buffer.data.send_replace(SegmentData::default());
        }
        Err(CallError::new(Code::DataLoss, "the stored copy is damaged"))
    }

    fn name_of(&self, segment: &Segment) -> Hash {
        name_in_scope(self.stored.scope.as_bytes(), &segment.id)
    }

    fn read_cached(&self, segment: &Segment) -> Option<SegmentData> {
        let data = self.node.cache.read_from_any_tree(&self.hash, &self.name_of(segment))?;
        data.verify(segment).then_some(data)
    }

    fn store_if_intact(&self, segment: &Segment, data: &SegmentData) -> bool {
        if !data.verify(segment) {
            return false;
        }
        let (cache, name) = (&self.node.cache, self.name_of(segment));
        cache.write(&self.hash, &name, data);
        if let Some(window) = &mut *self.window.lock() {
            window.names_and_lens.push_back((name, segment.len));
            window.bytes += segment.len;
            while window.bytes > window.bytes_max
                && let Some((name, len)) = window.names_and_lens.pop_front()
            {
                cache.remove(&self.hash, &name);
                window.bytes -= len;
            }
        }
        true
    }

    async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Tree) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let tree = Arc::clone(self);
        spawn_blocking(move || work(&tree)).await.map_err(interrupted)
    }
}

impl TreeIndex {
    /// The contents begin at `start` in the archive.
    fn parse(encoded_manifest: Bytes, start: u64) -> Result<TreeIndex, CallError> {
        let manifest = Manifest::from_bytes(&encoded_manifest)
            .map_err(|error| CallError::new(Code::DataLoss, &error.to_string()))?;
        let shift = |it: Segment| Segment { offset: it.offset.saturating_add(start), ..it };
        let segments = manifest.segments().into_iter().map(shift).map(Arc::new).collect();
        let (mut offsets, mut offset) = (HashMap::new(), start);
        for content in manifest.contents() {
            offsets.insert(content, offset);
            let too_large = || CallError::new(Code::DataLoss, "the files are too large");
            offset = offset.checked_add(content.len).ok_or_else(too_large)?;
        }
        Ok(TreeIndex { encoded_manifest, manifest, segments, offsets })
    }

    /// The range of a content in the archive.
    pub(crate) fn range_of(&self, content: &ContentId) -> Option<Range<u64>> {
        self.offsets.get(content).map(|start| *start..start + content.len)
    }

    /// The segment that contains `offset`, and all later ones.
    pub(crate) fn segments_from(&self, offset: u64) -> &[Arc<Segment>] {
        &self.segments[self.segments.partition_point(|it| it.offset + it.len <= offset)..]
    }
}

fn interrupted(_: JoinError) -> CallError {
    CallError::new(Code::Aborted, "the download was interrupted")
}
