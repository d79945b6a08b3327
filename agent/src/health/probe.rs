//! The thread that polls NVML, and its latest result. A *round* is one scan of all GPUs.

use super::nvml::{self, GpuScan, ScanCache};
use super::uvm::UvmDevice;
use super::{JobProcessMatcher, NvmlUnloadFlag, Options};
use crate::inventory::gpu::{self, GpuDetection};
use nvml_wrapper::Nvml;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::timeout;
use yard_common::gpu::GpuDevice;
use yard_health::{DriverResponse, GpuReading};

/// The library is reloaded after this many rounds, since it lists only the GPUs that were present
/// at load time.
const ROUNDS_PER_LIBRARY_LOAD: u32 = 30;
/// The factor by which the probe interval grows while a GPU awaits a reset and all GPUs are idle,
/// so that the reset is unlikely to collide with a round.
const PROBE_SLOWDOWN_FOR_GPU_RESET: u32 = 6;
/// How often a Tokio task that waits for a round checks whether the round hangs.
const HANG_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The result of one round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProbeResult {
    /// The number of this round, from 1; 0 before the first round has finished.
    pub(crate) round_number: u64,
    pub(crate) detection: GpuDetection,
    pub(crate) scan: GpuScan,
}

/// Tracks the current operation of the running round, so that a hang can be detected. Holds `None`
/// between rounds.
#[derive(Debug, Default)]
pub(crate) struct OperationTracker(Mutex<Option<Operation>>);

#[derive(Clone, Debug)]
struct Operation {
    started_at: Instant,
    /// The UUID of the GPU being queried, if any.
    gpu_uuid: Option<String>,
}

impl OperationTracker {
    fn set(&self, operation: Option<Operation>) {
        *self.0.lock() = operation;
    }

    /// Starts an operation: the query of one GPU, or other work. The hang timeout restarts with
    /// each operation.
    pub(super) fn begin(&self, gpu_uuid: Option<&String>) {
        self.set(Some(Operation { started_at: Instant::now(), gpu_uuid: gpu_uuid.cloned() }));
    }

    /// Returns `Some` if the current operation hangs. The inner value is the UUID of the GPU that
    /// the operation queries, if any.
    fn hung_operation(&self, hang_timeout: Duration) -> Option<Option<String>> {
        let operation = self.0.lock().clone()?;
        (operation.started_at.elapsed() >= hang_timeout).then_some(operation.gpu_uuid)
    }
}

/// The handle of the probe thread.
#[derive(Debug)]
pub(crate) struct GpuProbe {
    result_rx: watch::Receiver<Arc<ProbeResult>>,
    /// Requests an immediate round. `None` for fake GPUs.
    request_tx: Option<SyncSender<()>>,
    operation_tracker: Arc<OperationTracker>,
    hang_timeout: Duration,
    nvml_unload_flag: NvmlUnloadFlag,
    stop_flag: Arc<AtomicBool>,
}

impl GpuProbe {
    /// A probe of fake GPUs, which are always healthy.
    pub(crate) fn fake(devices: Vec<GpuDevice>) -> GpuProbe {
        let readings = devices
            .iter()
            .map(|device| GpuReading::healthy(&device.uuid, device.memory.0))
            .collect();
        let scan = GpuScan { devices, readings, ..GpuScan::default() };
        let result = ProbeResult { round_number: 1, detection: GpuDetection::Fake, scan };
        let (_, result_rx) = watch::channel(Arc::new(result));
        let operation_tracker = Arc::default();
        let stop_flag = Arc::default();
        let nvml_unload_flag = NvmlUnloadFlag::default();
        GpuProbe {
            result_rx,
            request_tx: None,
            operation_tracker,
            hang_timeout: Duration::MAX,
            nvml_unload_flag,
            stop_flag,
        }
    }

    /// Starts the thread.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub(crate) fn start(
        options: &Options,
        mut job_process_matcher: JobProcessMatcher,
    ) -> std::io::Result<GpuProbe> {
        job_process_matcher.desktop_programs.clone_from(&options.desktop_programs);
        // Until the first round has finished, NVML counts as not having answered in time.
        let initial_result = ProbeResult {
            round_number: 0,
            detection: GpuDetection::TimedOut,
            scan: GpuScan::default(),
        };
        let (result_tx, result_rx) = watch::channel(Arc::new(initial_result));
        let (request_tx, request_rx) = mpsc::sync_channel(1);
        let operation_tracker = Arc::new(OperationTracker::default());
        let stop_flag = Arc::new(AtomicBool::new(false));
        let nvml_unload_flag = NvmlUnloadFlag::default();
        let thread_operation_tracker = operation_tracker.clone();
        let thread_stop_flag = stop_flag.clone();
        let thread_options = options.clone();
        let thread_unload_flag = nvml_unload_flag.clone();
        // The thread is never joined: if it hangs in the GPU driver, it cannot be stopped.
        std::thread::Builder::new().name("yard-nvml".into()).spawn(move || {
            run_probe_loop(
                &thread_options,
                &job_process_matcher,
                &thread_operation_tracker,
                &request_rx,
                &result_tx,
                &thread_unload_flag,
                &thread_stop_flag,
            );
        })?;
        let hang_timeout = options.hang_timeout;
        Ok(GpuProbe {
            result_rx,
            request_tx: Some(request_tx),
            operation_tracker,
            hang_timeout,
            nvml_unload_flag,
            stop_flag,
        })
    }

    /// The result of the last round. If the running round hangs, the result shows that hang.
    pub(crate) fn latest_result(&self) -> Arc<ProbeResult> {
        let last_result = self.result_rx.borrow().clone();
        match self.operation_tracker.hung_operation(self.hang_timeout) {
            None => last_result,
            Some(hung_gpu) => Arc::new(with_hang_marked(&last_result, hung_gpu.as_deref())),
        }
    }

    /// Requests an immediate round.
    pub(crate) fn request_round(&self) {
        if let Some(request_tx) = &self.request_tx {
            let _ = request_tx.try_send(());
        }
    }

    /// Sets whether NVML is unloaded between rounds, so that GPUs can be reset.
    pub(crate) fn set_nvml_unloading(&self, should_unload: bool) {
        if self.nvml_unload_flag.set(should_unload) {
            // The next round applies the change: it unloads the library, or leaves it loaded.
            self.request_round();
        }
    }

    /// Returns the flag that asks other users of NVML to unload it.
    pub(crate) fn nvml_unload_flag(&self) -> NvmlUnloadFlag {
        self.nvml_unload_flag.clone()
    }

    /// Waits until a round finishes, or a hang begins or clears. Cancel-safe.
    pub(crate) async fn wait_for_change(&mut self) {
        let initial_hang = self.operation_tracker.hung_operation(self.hang_timeout);
        loop {
            match timeout(HANG_CHECK_INTERVAL, self.result_rx.changed()).await {
                Ok(Ok(())) => return,
                // The GPUs are fake, or the thread has crashed, so the result never changes again.
                Ok(Err(_)) => return std::future::pending().await,
                Err(_)
                    if self.operation_tracker.hung_operation(self.hang_timeout) != initial_hang =>
                {
                    return;
                }
                Err(_) => {}
            }
        }
    }

    /// Returns another handle for requesting and awaiting rounds.
    pub(crate) fn client(&self) -> ProbeClient {
        ProbeClient {
            result_rx: self.result_rx.clone(),
            request_tx: self.request_tx.clone(),
            operation_tracker: self.operation_tracker.clone(),
            hang_timeout: self.hang_timeout,
        }
    }
}

impl Drop for GpuProbe {
    fn drop(&mut self) {
        self.stop_flag.store(true, Ordering::Relaxed);
        self.request_round();
    }
}

/// A handle for requesting and awaiting rounds. See [`GpuProbe::client`].
#[derive(Clone, Debug)]
pub(crate) struct ProbeClient {
    result_rx: watch::Receiver<Arc<ProbeResult>>,
    request_tx: Option<SyncSender<()>>,
    operation_tracker: Arc<OperationTracker>,
    hang_timeout: Duration,
}

impl ProbeClient {
    /// Requests a round and returns its result. The round starts after this call. If the probe
    /// hangs, returns the last result with that hang marked.
    pub(crate) async fn run_fresh_round(&mut self) -> Arc<ProbeResult> {
        let Some(request_tx) = &self.request_tx else { return self.result_rx.borrow().clone() };
        // A round that is already running started before this call, so the one after it is
        // required.
        let required_round_number =
            self.result_rx.borrow().round_number + 1 + u64::from(self.is_round_running());
        loop {
            let _ = request_tx.try_send(());
            let last_result = self.result_rx.borrow_and_update().clone();
            if last_result.round_number >= required_round_number {
                return last_result;
            }
            if let Some(hung_gpu) = self.operation_tracker.hung_operation(self.hang_timeout) {
                return Arc::new(with_hang_marked(&last_result, hung_gpu.as_deref()));
            }
            if let Ok(Err(_)) = timeout(HANG_CHECK_INTERVAL, self.result_rx.changed()).await {
                return last_result;
            }
        }
    }

    fn is_round_running(&self) -> bool {
        // With a zero timeout, every running operation counts as hung.
        self.operation_tracker.hung_operation(Duration::ZERO).is_some()
    }
}

/// Returns the last result with `hung_gpu` marked as hung. If `hung_gpu` is `None`, NVML hangs
/// outside the query of any GPU, and the whole round is marked as timed out.
fn with_hang_marked(last_result: &ProbeResult, hung_gpu: Option<&str>) -> ProbeResult {
    let mut result = last_result.clone();
    match hung_gpu {
        Some(uuid) => {
            result.scan.readings.retain(|reading| reading.uuid != uuid);
            let unknown_memory_bytes = 0;
            let hung_reading = GpuReading {
                response: DriverResponse::Hung,
                ..GpuReading::healthy(uuid, unknown_memory_bytes)
            };
            result.scan.readings.push(hung_reading);
        }
        None => {
            result.scan.readings.clear();
            result.detection = GpuDetection::TimedOut;
        }
    }
    result
}

/// The NVML library while it is loaded.
struct LoadedLibrary {
    nvml: Nvml,
    rounds_since_load: u32,
}

/// The loop of the probe thread.
fn run_probe_loop(
    options: &Options,
    job_process_matcher: &JobProcessMatcher,
    operation_tracker: &OperationTracker,
    request_rx: &mpsc::Receiver<()>,
    result_tx: &watch::Sender<Arc<ProbeResult>>,
    nvml_unload_flag: &NvmlUnloadFlag,
    stop_flag: &AtomicBool,
) {
    let mut library: Option<LoadedLibrary> = None;
    let mut scan_cache = ScanCache::default();
    let mut uvm_device = UvmDevice::default();
    let mut round_number = 0;
    while !stop_flag.load(Ordering::Relaxed) {
        operation_tracker.begin(/* gpu_uuid */ None);
        let (detection, mut scan) = run_round(
            options,
            job_process_matcher,
            &mut library,
            &mut scan_cache,
            operation_tracker,
        );
        if !scan.devices.is_empty() {
            operation_tracker.begin(/* gpu_uuid */ None);
            // CUDA needs the device file for unified virtual memory (UVM).
            scan.unusable_reason = uvm_device
                .create_and_diagnose(options)
                .or_else(|| super::fabric::diagnose(&scan.details, options));
            scan.imex_problem = super::fabric::diagnose_imex(&scan.details, options);
            // Jobs that ask for one NVLink domain must not get this node.
            scan.nvlink_domain.take_if(|_| scan.imex_problem.is_some());
        }
        if scan.unusable_reason.is_some() {
            scan.devices.iter_mut().for_each(|device| device.healthy = false);
        }
        let are_gpus_idle = scan.readings.iter().all(|reading| reading.processes.is_empty());
        let interval = if nvml_unload_flag.is_set() {
            library = None;
            if are_gpus_idle {
                options.probe_interval * PROBE_SLOWDOWN_FOR_GPU_RESET
            } else {
                options.probe_interval
            }
        } else {
            options.probe_interval
        };
        operation_tracker.set(None);
        round_number += 1;
        result_tx.send_replace(Arc::new(ProbeResult { round_number, detection, scan }));
        match request_rx.recv_timeout(interval) {
            Ok(()) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Runs one round. Reuses the loaded library until it fails or is due for a reload.
fn run_round(
    options: &Options,
    job_process_matcher: &JobProcessMatcher,
    library: &mut Option<LoadedLibrary>,
    scan_cache: &mut ScanCache,
    operation_tracker: &OperationTracker,
) -> (GpuDetection, GpuScan) {
    if library.as_ref().is_some_and(|loaded| loaded.rounds_since_load >= ROUNDS_PER_LIBRARY_LOAD) {
        *library = None;
    }
    if library.is_none() {
        scan_cache.clear_topology();
        match gpu::load_nvml(options.nvml_path.as_deref()) {
            Ok(Some(nvml)) => *library = Some(LoadedLibrary { nvml, rounds_since_load: 0 }),
            Ok(None) => return (GpuDetection::NoLibrary, GpuScan::default()),
            Err(error) => return (GpuDetection::from_load_error(&error), GpuScan::default()),
        }
    }
    let Some(LoadedLibrary { nvml, rounds_since_load }) = library else {
        return (GpuDetection::NoLibrary, GpuScan::default());
    };
    *rounds_since_load += 1;
    match nvml::scan_gpus(nvml, job_process_matcher, scan_cache, operation_tracker) {
        Ok(scan) => (GpuDetection::Nvml, scan),
        Err(error) => {
            *library = None;
            (GpuDetection::Failed(error.to_string()), GpuScan::default())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result_with_healthy_gpus(uuids: &[&str]) -> ProbeResult {
        let readings = uuids.iter().map(|uuid| GpuReading::healthy(uuid, 1)).collect();
        let scan = GpuScan { readings, ..GpuScan::default() };
        ProbeResult { round_number: 3, detection: GpuDetection::Nvml, scan }
    }

    #[test]
    fn a_hang_is_attributed_to_the_gpu_being_queried() {
        let operation_tracker = OperationTracker::default();
        assert_eq!(operation_tracker.hung_operation(Duration::ZERO), None);
        operation_tracker.begin(Some(&"b".to_string()));
        assert_eq!(operation_tracker.hung_operation(Duration::ZERO), Some(Some("b".into())));
        assert_eq!(operation_tracker.hung_operation(Duration::from_secs(3_600)), None);
        let result = with_hang_marked(&result_with_healthy_gpus(&["a", "b"]), Some("b"));
        let responses: Vec<_> = result
            .scan
            .readings
            .iter()
            .map(|reading| (&*reading.uuid, reading.response.clone()))
            .collect();
        assert_eq!(responses, [("a", DriverResponse::Success), ("b", DriverResponse::Hung)]);
        assert_eq!(result.detection, GpuDetection::Nvml);
    }

    #[test]
    fn a_hang_outside_a_gpu_query_clears_all_readings() {
        let result = with_hang_marked(&result_with_healthy_gpus(&["a", "b"]), None);
        assert_eq!((result.detection, result.scan.readings.len()), (GpuDetection::TimedOut, 0));
    }
}
