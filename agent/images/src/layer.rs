//! Downloads and unpacks one layer. A layer is fetched only once, even if many jobs wait for it.
//!
//! ```text
//! source --> blob on disk --> digest, decompress --> unpack
//!                 `--> other nodes of the gang
//! ```
//!
//! All these steps run concurrently. A partial download from a registry is kept if the registry
//! fails or the job is stopped, and the next pull of the layer resumes it.

use crate::compression::decompressing_reader;
use crate::manifest::Blob;
use crate::source::{BlobRole, RetryBudget, Source};
use crate::store::LockedEntry;
use crate::unpack::unpack;
use crate::{Blame, ImageFailure, ImageManager, run_blocking};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Weak};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use yard_agent_base::disk;
use yard_agent_base::download::{DownloadProgress, SharedDownload};
use yard_common::image::Digest;
use yard_common::limits::CONCURRENT_IMAGE_LAYERS_MAX;
use yard_runtime::digest::Sha256;

/// The size of a chunk that the decompressor passes to the unpacker.
const CHUNK_BYTES: usize = 256 * 1024;
/// How many chunks may be queued between the decompressor's and the unpacker's threads.
const QUEUED_CHUNKS_MAX: usize = 16;

/// The state of all blobs that pulls are currently fetching or waiting for.
#[derive(Debug, Default)]
pub(crate) struct FetchStates {
    states_by_key: Mutex<BTreeMap<String, Weak<FetchState>>>,
    /// Limits concurrent downloads per source, so that a slow source delays no other.
    semaphores_by_source: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

/// The state that concurrent pulls of one blob share.
#[derive(Debug, Default)]
pub(crate) struct FetchState {
    /// The holder of this lock fetches the blob. The other pulls then find it in the store.
    pub(crate) fetch_lock: tokio::sync::Mutex<()>,
    /// For a squashfs image file: its digest, once a pull has hashed the file.
    pub(crate) digest: tokio::sync::OnceCell<Digest>,
    /// How many bytes of the blob have been read for unpacking.
    consumed_bytes: AtomicU64,
    /// The blob while it is being downloaded.
    download: Mutex<Option<SharedDownload>>,
}

impl FetchStates {
    pub(crate) fn get_or_create(&self, key: &str) -> Arc<FetchState> {
        get_or_create_shared(&self.states_by_key, key, FetchState::default)
    }
}

/// Returns the value that concurrent users of `key` share, or creates it. The value is dropped with
/// its last user.
fn get_or_create_shared<T>(
    values: &Mutex<BTreeMap<String, Weak<T>>>,
    key: &str,
    create: fn() -> T,
) -> Arc<T> {
    let mut values = values.lock();
    values.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
        let created = Arc::new(create());
        values.retain(|_, value| value.strong_count() > 0);
        values.insert(key.into(), Arc::downgrade(&created));
        created
    })
}

/// How many bytes of an image a pull has completed.
#[derive(Debug, Default)]
pub(crate) struct PullProgress {
    layers: Mutex<TrackedLayers>,
}

#[derive(Debug, Default)]
struct TrackedLayers {
    total_bytes: u64,
    /// The part of `total_bytes` that was already on the node.
    cached_bytes: u64,
    /// The layers that are being fetched.
    missing_layers: Vec<Arc<FetchState>>,
}

impl PullProgress {
    /// Starts tracking the `missing_layers`. `cached_bytes` of the image's `total_bytes` are
    /// already present.
    pub(crate) fn start_tracking(
        &self,
        total_bytes: u64,
        cached_bytes: u64,
        missing_layers: Vec<Arc<FetchState>>,
    ) {
        *self.layers.lock() = TrackedLayers { total_bytes, cached_bytes, missing_layers };
    }

    /// The completed and the total bytes.
    pub(crate) fn completed_and_total_bytes(&self) -> (u64, u64) {
        let TrackedLayers { total_bytes, cached_bytes, missing_layers } = &*self.layers.lock();
        let consumed_bytes =
            missing_layers.iter().map(|layer| layer.consumed_bytes.load(Ordering::Relaxed));
        let completed_bytes = consumed_bytes.fold(*cached_bytes, u64::saturating_add);
        (completed_bytes.min(*total_bytes), *total_bytes)
    }
}

impl ImageManager {
    /// Opens the blob with this cache key, to serve it to another node. Returns `None` if the blob
    /// is neither being downloaded nor in the store.
    pub fn open_blob(&self, key: &str) -> Option<SharedDownload> {
        let fetch_state = self.fetch_states.states_by_key.lock().get(key).and_then(Weak::upgrade);
        let download = fetch_state.and_then(|fetch_state| fetch_state.download.lock().clone());
        // A download that has finished or was aborted has dropped its progress sender, so
        // `has_changed` fails. Use the store in that case.
        download.filter(|download| download.progress.has_changed().is_ok()).or_else(|| {
            let file = self.store.open_blob(key)?;
            let size = file.metadata().ok()?.len();
            let (_, progress) =
                watch::channel(DownloadProgress { downloaded_bytes: size, total_bytes: size });
            Some(SharedDownload { file: Arc::new(file), progress })
        })
    }
}

/// The outcome of downloading and unpacking a layer.
enum LayerOutcome {
    Complete,
    /// The bytes do not match the digest.
    DigestMismatch,
}

/// Fetches and unpacks a layer, unless another pull has stored it while this one waited.
pub(crate) async fn fetch_layer(
    source: &Source<'_>,
    blob: &Blob,
    fetch_state: &Arc<FetchState>,
) -> Result<(), ImageFailure> {
    let images = source.images();
    let _fetch_guard = fetch_state.fetch_lock.lock().await;
    let new_semaphore = || Semaphore::new(CONCURRENT_IMAGE_LAYERS_MAX);
    let _permit = get_or_create_shared(
        &images.fetch_states.semaphores_by_source,
        source.cache_scope(),
        new_semaphore,
    )
    .acquire_owned()
    .await;
    let store = images.store.clone();
    let key = source.cache_key(BlobRole::Layer, blob.digest);
    let entry = Arc::new(run_blocking(move || Ok(store.lock_entry(&key)?)).await?);
    if entry.is_complete() {
        return Ok(());
    }
    let should_resume = source.is_registry();
    let mut outcome = download_and_unpack(source, blob, fetch_state, &entry, should_resume).await;
    if source.is_registry() && matches!(outcome, Ok(LayerOutcome::DigestMismatch)) {
        // The partial blob on disk, or the data from a peer, may have been corrupt.
        source.disable_peer("a layer does not match its digest");
        let should_resume = false;
        outcome = download_and_unpack(source, blob, fetch_state, &entry, should_resume).await;
    }
    let blame = if source.is_registry() { Blame::Source } else { Blame::Job };
    let (failure, should_keep_blob) = match outcome {
        Ok(LayerOutcome::Complete) => return Ok(()),
        Ok(LayerOutcome::DigestMismatch) => {
            let message = format!("layer {} does not match its digest", blob.digest);
            let should_keep_blob = false;
            (ImageFailure { blame, message }, should_keep_blob)
        }
        Err(failure) => {
            let is_temporary = matches!(failure.blame, Blame::Source | Blame::Credentials);
            // A later download can resume the partial blob.
            let should_keep_blob = source.is_registry() && is_temporary;
            (failure, should_keep_blob)
        }
    };
    let clean_up = move || {
        if should_keep_blob {
            // Remove everything but the partial blob.
            entry.clear(should_keep_blob)?;
        } else {
            entry.discard();
        }
        Ok(())
    };
    run_blocking(clean_up).await.and(Err(failure))
}

/// Downloads and unpacks a layer concurrently. With `should_resume`, continues a partial blob.
async fn download_and_unpack(
    source: &Source<'_>,
    blob: &Blob,
    fetch_state: &Arc<FetchState>,
    entry: &Arc<LockedEntry>,
    should_resume: bool,
) -> Result<LayerOutcome, ImageFailure> {
    let blocking_entry = Arc::clone(entry);
    let prepare = move || {
        let should_keep_blob = should_resume;
        blocking_entry.clear(should_keep_blob)?;
        let file = blocking_entry.open_blob()?;
        Ok((file.metadata()?.len(), Arc::new(file), blocking_entry.create_unpack_directory()?))
    };
    let (existing_bytes, file, unpack_directory) = run_blocking(prepare).await?;
    // A total of 0 means that the size is unknown until the source reports it.
    let total_bytes = blob.size.unwrap_or(0);
    let progress = watch::Sender::new(DownloadProgress {
        downloaded_bytes: existing_bytes.min(total_bytes),
        total_bytes,
    });
    let shared_download =
        SharedDownload { file: Arc::clone(&file), progress: progress.subscribe() };
    *fetch_state.download.lock() = Some(shared_download.clone());
    let blob_reader = GrowingBlobReader {
        download: shared_download,
        offset: 0,
        hash: Sha256::default(),
        fetch_state: Arc::clone(fetch_state),
    };
    let blocking_entry = Arc::clone(entry);
    let destination = unpack_directory.clone();
    let digest = blob.digest;
    // A blob from a registry is kept, so that other nodes can fetch it from this one.
    let should_keep_blob = source.is_registry();
    let mut unpacking = std::pin::pin!(run_blocking(move || {
        let outcome = unpack_and_verify(blob_reader, &destination, digest)?;
        if matches!(outcome, LayerOutcome::Complete) {
            blocking_entry.mark_complete(Some(&destination), should_keep_blob)?;
        }
        Ok(outcome)
    }));
    let failure = tokio::select! {
        outcome = &mut unpacking => return outcome,
        Err(failure) = download(source, blob, &file, &unpack_directory, &progress) => failure,
    };
    // Stop the unpacker and wait for it, so that nothing writes to the entry when it is cleared.
    drop(progress);
    let _ = unpacking.await;
    Err(failure)
}

/// Downloads the rest of a blob to its file. Retries after a failure, unless the source is an image
/// file. Fails if the file system of `directory` is nearly full.
async fn download(
    source: &Source<'_>,
    blob: &Blob,
    file: &Arc<File>,
    directory: &Path,
    progress: &watch::Sender<DownloadProgress>,
) -> Result<(), ImageFailure> {
    let mut retries = RetryBudget::new();
    loop {
        let progress_before_try = *progress.borrow();
        if progress_before_try.total_bytes > 0
            && progress_before_try.downloaded_bytes >= progress_before_try.total_bytes
        {
            return Ok(());
        }
        let failure = match download_once(source, blob, file, directory, progress).await {
            Ok(()) => continue,
            Err(failure) if source.is_registry() => failure,
            Err(failure) => return Err(failure),
        };
        if progress.borrow().downloaded_bytes > progress_before_try.downloaded_bytes {
            retries = RetryBudget::new();
        }
        retries.wait_or_fail(failure).await?;
    }
}

async fn download_once(
    source: &Source<'_>,
    blob: &Blob,
    file: &Arc<File>,
    directory: &Path,
    progress: &watch::Sender<DownloadProgress>,
) -> Result<(), ImageFailure> {
    let DownloadProgress { mut downloaded_bytes, mut total_bytes } = *progress.borrow();
    let mut stream = source.open(blob, BlobRole::Layer, downloaded_bytes).await?;
    while let Some(data) = source.read_next(&mut stream).await? {
        if data.is_empty() {
            continue;
        }
        total_bytes = blob.size.or(stream.total_bytes()).unwrap_or(0);
        let file = Arc::clone(file);
        let directory = directory.to_path_buf();
        let offset = downloaded_bytes;
        downloaded_bytes += data.len() as u64;
        if downloaded_bytes > total_bytes {
            return Err(ImageFailure::job_error(format!(
                "layer {} is larger than its declared size",
                blob.digest
            )));
        }
        let write = move || match disk::detect_shortage(&directory) {
            Some(_) => Err(io::Error::from_raw_os_error(nix::libc::ENOSPC).into()),
            None => Ok(file.write_all_at(&data, offset)?),
        };
        run_blocking(write).await?;
        progress.send_replace(DownloadProgress { downloaded_bytes, total_bytes });
    }
    let truncated_message = || {
        format!("layer {} is truncated: got {downloaded_bytes} of {total_bytes} bytes", blob.digest)
    };
    if total_bytes > 0 && downloaded_bytes == total_bytes {
        Ok(())
    } else if source.is_registry() {
        Err(ImageFailure::source_error(truncated_message()))
    } else {
        Err(ImageFailure::job_error(truncated_message()))
    }
}

/// Reads and hashes a blob while it is being downloaded.
struct GrowingBlobReader {
    download: SharedDownload,
    offset: u64,
    hash: Sha256,
    fetch_state: Arc<FetchState>,
}

impl GrowingBlobReader {
    fn read(&mut self, runtime: &Handle, buffer: &mut [u8]) -> io::Result<usize> {
        let to_aborted_error = |_| io::Error::from(io::ErrorKind::ConnectionAborted);
        let offset = self.offset;
        let progress = &mut self.download.progress;
        // Fail if the download was aborted, which drops the progress sender.
        progress.has_changed().map_err(to_aborted_error)?;
        let is_readable = |current: &DownloadProgress| {
            current.downloaded_bytes > offset
                || (current.total_bytes > 0 && offset >= current.total_bytes)
        };
        let downloaded_bytes = runtime
            .block_on(progress.wait_for(is_readable))
            .map_err(to_aborted_error)?
            .downloaded_bytes;
        let len =
            usize::try_from(downloaded_bytes - offset).unwrap_or(usize::MAX).min(buffer.len());
        self.download.file.read_exact_at(&mut buffer[..len], offset)?;
        self.hash.update(&buffer[..len]);
        self.offset += len as u64;
        self.fetch_state.consumed_bytes.store(self.offset, Ordering::Relaxed);
        Ok(len)
    }
}

/// Adapts a function to [`Read`].
struct FnReader<F>(F);

impl<F: FnMut(&mut [u8]) -> io::Result<usize>> Read for FnReader<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (self.0)(buffer)
    }
}

/// Unpacks a blob and verifies its digest. One thread decompresses while another writes files.
fn unpack_and_verify(
    mut blob_reader: GrowingBlobReader,
    destination: &Path,
    digest: Digest,
) -> Result<LayerOutcome, ImageFailure> {
    let runtime = Handle::current();
    let (sender, receiver) = sync_channel(QUEUED_CHUNKS_MAX);
    let unpack_result = std::thread::scope(|threads| {
        let reader = FnReader(|buffer: &mut [u8]| blob_reader.read(&runtime, buffer));
        let decompress = move || {
            let reader = decompressing_reader(BufReader::with_capacity(CHUNK_BYTES, reader));
            let decompress_result = reader.and_then(|mut reader| {
                loop {
                    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                    let count = reader.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
                    if count == 0 || sender.send(Ok(chunk)).is_err() {
                        return Ok(());
                    }
                }
            });
            // Sending fails only if the unpacker has already stopped.
            let _ = decompress_result.map_err(|error| sender.send(Err(error)));
        };
        std::thread::Builder::new().name("yard-layer".into()).spawn_scoped(threads, decompress)?;
        unpack(chunk_reader(receiver), destination)
    });
    if let Err(failure @ ImageFailure { blame: Blame::Node, .. }) = unpack_result {
        return Err(failure);
    }
    // Hash the rest of the blob, even if the archive has ended or the unpacking has failed. Only
    // the digest distinguishes a corrupt image from a corrupt transfer.
    io::copy(
        &mut FnReader(|buffer: &mut [u8]| blob_reader.read(&runtime, buffer)),
        &mut io::sink(),
    )?;
    if Digest(blob_reader.hash.finish()) == digest {
        unpack_result.map(|()| LayerOutcome::Complete)
    } else {
        Ok(LayerOutcome::DigestMismatch)
    }
}

/// Adapts a channel of chunks to [`Read`].
fn chunk_reader(receiver: Receiver<io::Result<Vec<u8>>>) -> impl Read {
    let mut chunk = io::Cursor::new(Vec::new());
    FnReader(move |buffer: &mut [u8]| {
        if chunk.position() == chunk.get_ref().len() as u64 {
            chunk = io::Cursor::new(receiver.recv().unwrap_or_else(|_| Ok(Vec::new()))?);
        }
        chunk.read(buffer)
    })
}
