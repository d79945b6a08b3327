//! The thread that collects XID errors, the numbered errors of NVIDIA's driver. NVIDIA's management
//! library, NVML, delivers only the errors that occur while a listener is registered. The kernel
//! log has all of them, but may not be readable.

use super::kmsg::{KmsgCursor, KmsgReader, LoggedXid, is_same_device};
use super::{NvmlUnloadFlag, Options};
use crate::inventory::gpu;
use crate::limits::XID_QUEUE_LEN_MAX;
use nvml_wrapper::Nvml;
use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::enums::event::XidError;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::struct_wrappers::event::EventData;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use yard_agent_base::node_files::NodeFiles;
use yard_common::id::BootId;

/// The timeout of one wait for an NVML event.
const EVENT_TIMEOUT_MS: u32 = 500;
/// How often the kernel log is polled.
const KMSG_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often NVML is reloaded, since it lists only the GPUs present at load time.
const RELOAD_INTERVAL: Duration = Duration::from_secs(300);
/// The delay before another attempt to load NVML.
const LOAD_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Identical errors within this time may be duplicates, because both NVML and the kernel log report
/// each error.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(5);

/// An error that the driver reported for a GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct XidEvent {
    /// The UUID of the physical GPU, even in MIG mode.
    pub(crate) gpu_uuid: String,
    pub(crate) number: u32,
    /// Whether the kernel log calls the error nonfatal. NVML does not report that.
    pub(crate) is_nonfatal: bool,
}

/// A stream of XID errors.
#[derive(Debug)]
pub(crate) struct XidStream {
    xid_rx: mpsc::Receiver<XidEvent>,
    stop_flag: Arc<AtomicBool>,
}

impl XidStream {
    /// An empty stream, for a node without real GPUs.
    pub(crate) fn empty() -> XidStream {
        let (_, xid_rx) = mpsc::channel(1);
        XidStream { xid_rx, stop_flag: Arc::default() }
    }

    /// Starts the thread. While `nvml_unload_flag` is set, the thread unloads NVML and reads only
    /// the kernel log. It saves its position in that log to `node_files`, together with `boot_id`.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub(crate) fn start(
        options: &Options,
        nvml_unload_flag: NvmlUnloadFlag,
        node_files: NodeFiles,
        boot_id: BootId,
    ) -> std::io::Result<XidStream> {
        let (xid_tx, xid_rx) = mpsc::channel(XID_QUEUE_LEN_MAX);
        let stop_flag = Arc::new(AtomicBool::new(false));
        let listener = XidListener {
            options: options.clone(),
            nvml_unload_flag,
            node_files,
            boot_id,
            xid_tx,
            stop_flag: stop_flag.clone(),
        };
        // The thread may hang in the GPU driver, so it is never joined.
        std::thread::Builder::new().name("yard-xids".into()).spawn(move || listener.run())?;
        Ok(XidStream { xid_rx, stop_flag })
    }

    /// Waits for the next error, or forever if the stream is closed. Cancel-safe.
    pub(crate) async fn next(&mut self) -> XidEvent {
        match self.xid_rx.recv().await {
            Some(xid) => xid,
            None => std::future::pending().await,
        }
    }
}

impl Drop for XidStream {
    fn drop(&mut self) {
        self.stop_flag.store(true, Ordering::Relaxed);
    }
}

/// The thread's side of an [`XidStream`].
struct XidListener {
    options: Options,
    nvml_unload_flag: NvmlUnloadFlag,
    /// Where the kernel log position is saved.
    node_files: NodeFiles,
    boot_id: BootId,
    xid_tx: mpsc::Sender<XidEvent>,
    stop_flag: Arc<AtomicBool>,
}

/// The listener's state that survives reloads of NVML.
struct ListenerState {
    /// `None` if the kernel log is not readable.
    kmsg: Option<KmsgReader>,
    /// The UUIDs of the GPUs, by PCI address. They are cached because a lost GPU no longer reports
    /// its UUID.
    uuids_by_address: BTreeMap<String, String>,
    deduplicator: Deduplicator,
}

impl XidListener {
    fn run(&self) {
        // Open the log first, so that no error is missed while NVML loads.
        let kmsg = KmsgReader::open(&self.options.kmsg_path, self.saved_position()).ok();
        let mut state = ListenerState {
            kmsg,
            uuids_by_address: BTreeMap::new(),
            deduplicator: Deduplicator::default(),
        };
        self.save_position(&state);
        while !self.should_stop() {
            if self.nvml_unload_flag.is_set() {
                self.poll_kernel_log(&mut state);
                sleep(KMSG_POLL_INTERVAL);
                continue;
            }
            let result = match gpu::load_nvml(self.options.nvml_path.as_deref()) {
                Ok(Some(nvml)) => self.listen_for_nvml_events(&nvml, &mut state),
                Ok(None) => Err(NvmlError::LibraryNotFound),
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                tracing::debug!(%error, "cannot receive XID events from NVML");
                self.poll_kernel_log_until(&mut state, Instant::now() + LOAD_RETRY_DELAY);
            }
        }
    }

    /// The kernel log position that a previous agent saved.
    fn saved_position(&self) -> Option<u64> {
        let path = self.options.kmsg_path.to_string_lossy();
        let cursor = KmsgCursor::load(&self.node_files)
            .ok()
            .flatten()
            .filter(|cursor| cursor.path == path)?;
        // After a reboot, the whole log is new.
        Some(if cursor.boot_id == self.boot_id { cursor.position } else { 0 })
    }

    fn save_position(&self, state: &ListenerState) {
        let Some(kmsg) = &state.kmsg else { return };
        let path = self.options.kmsg_path.to_string_lossy().into_owned();
        let cursor = KmsgCursor { boot_id: self.boot_id, path, position: kmsg.position() };
        if let Err(error) = cursor.save(&self.node_files) {
            tracing::warn!(
                %error,
                "cannot save the kernel log position; XID errors may be reported twice after a \
                 restart"
            );
        }
    }

    fn should_stop(&self) -> bool {
        self.stop_flag.load(Ordering::Relaxed) || self.xid_tx.is_closed()
    }

    /// Listens for NVML events until NVML must be reloaded or unloaded.
    fn listen_for_nvml_events(
        &self,
        nvml: &Nvml,
        state: &mut ListenerState,
    ) -> Result<(), NvmlError> {
        let deadline = Instant::now() + RELOAD_INTERVAL;
        state.uuids_by_address.extend(read_uuids_by_address(nvml)?);
        let Some(event_set) = register_for_xid_events(nvml)? else {
            self.poll_kernel_log_until(state, deadline);
            return Ok(());
        };
        loop {
            // Poll before the first wait too: only the kernel log has the errors that occurred
            // while no event set was registered.
            self.poll_kernel_log(state);
            if self.should_stop() || self.nvml_unload_flag.is_set() || Instant::now() >= deadline {
                return Ok(());
            }
            match event_set.wait(EVENT_TIMEOUT_MS) {
                Ok(event) => {
                    // The log already has the same error, and only the log has its severity.
                    self.poll_kernel_log(state);
                    self.handle_event(&event, state);
                }
                Err(NvmlError::Timeout) => {}
                // A lost GPU may fail the wait instead of causing an event. The caller then polls
                // the kernel log.
                Err(error) => return Err(error),
            }
        }
    }

    fn handle_event(&self, event: &EventData<'_>, state: &mut ListenerState) {
        let number = match event.event_data {
            Some(XidError::Value(number)) => u32::try_from(number).ok(),
            Some(XidError::Unknown) | None => None,
        };
        // A GPU that fell off the bus reports no UUID. If the node has one GPU, the error is
        // attributed to that GPU. With several GPUs, the event is dropped: the kernel log reports
        // the same error with the PCI address.
        let only_gpu_uuid = || {
            state
                .uuids_by_address
                .values()
                .next()
                .filter(|_| state.uuids_by_address.len() == 1)
                .cloned()
        };
        let gpu_uuid = event.device.uuid().ok().or_else(only_gpu_uuid);
        if let (Some(gpu_uuid), Some(number)) = (gpu_uuid, number) {
            let xid = XidEvent { gpu_uuid, number, is_nonfatal: false };
            if state.deduplicator.record_if_new(&xid, XidSource::Nvml, Instant::now()) {
                self.report(xid);
            }
        }
    }

    /// Reports the errors that the kernel has logged since the last poll.
    fn poll_kernel_log(&self, state: &mut ListenerState) {
        // Reading consumes the messages, so read none until the GPUs' PCI addresses are known.
        let Some(kmsg) = state.kmsg.as_mut().filter(|_| !state.uuids_by_address.is_empty()) else {
            return;
        };
        let logged_xids = kmsg.read_new_xids();
        let has_new_xids = !logged_xids.is_empty();
        for LoggedXid { pci_address: address, number, is_nonfatal } in logged_xids {
            let entry = state
                .uuids_by_address
                .iter()
                .find(|(nvml_address, _)| is_same_device(&address, nvml_address));
            let Some((_, gpu_uuid)) = entry else { continue };
            let xid = XidEvent { gpu_uuid: gpu_uuid.clone(), number, is_nonfatal };
            if state.deduplicator.record_if_new(&xid, XidSource::KernelLog, Instant::now()) {
                self.report(xid);
            }
        }
        if has_new_xids {
            self.save_position(state);
        }
    }

    /// Polls only the kernel log, until `deadline`, or until the stop flag or the unload flag is
    /// set. Blocks.
    fn poll_kernel_log_until(&self, state: &mut ListenerState, deadline: Instant) {
        while !self.should_stop() && !self.nvml_unload_flag.is_set() && Instant::now() < deadline {
            self.poll_kernel_log(state);
            // Wake up rarely on a node without GPUs.
            sleep(if state.uuids_by_address.is_empty() {
                LOAD_RETRY_DELAY
            } else {
                KMSG_POLL_INTERVAL
            });
        }
    }

    fn report(&self, xid: XidEvent) {
        let gpu = xid.gpu_uuid.clone();
        let number = xid.number;
        tracing::warn!(
            gpu,
            xid = number,
            nonfatal = xid.is_nonfatal,
            "the GPU driver reported an XID error"
        );
        if self.xid_tx.try_send(xid).is_err() {
            tracing::error!(gpu, xid = number, "dropped an XID error: the queue is full");
        }
    }
}

/// The source that reported an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum XidSource {
    Nvml,
    KernelLog,
}

/// The recently reported errors. NVML and the kernel log report the same errors; the log also has
/// those that NVML missed, and uses several lines for some.
#[derive(Debug, Default)]
struct Deduplicator(Vec<ReportedXid>);

#[derive(Debug)]
struct ReportedXid {
    xid: XidEvent,
    reported_at: Instant,
    /// Whether the kernel log reported the error first, and NVML's duplicate is still expected.
    is_nvml_duplicate_expected: bool,
}

impl Deduplicator {
    /// Records an error, unless it is a duplicate. Returns whether it is new.
    fn record_if_new(&mut self, xid: &XidEvent, source: XidSource, now: Instant) -> bool {
        self.0.retain(|reported| {
            now.saturating_duration_since(reported.reported_at) < DUPLICATE_WINDOW
        });
        // NVML repeats nonfatal errors without their severity. If a fatal one is among them, the
        // kernel log reports it.
        let nonfatal_xid = XidEvent { is_nonfatal: true, ..xid.clone() };
        if let Some(reported) = self.0.iter_mut().find(|reported| reported.xid == nonfatal_xid) {
            if xid.is_nonfatal {
                reported.reported_at = now;
            }
            if xid.is_nonfatal || source == XidSource::Nvml {
                return false;
            }
        }
        let mut duplicates = self.0.iter_mut().filter(|reported| reported.xid == *xid);
        let is_new = match source {
            // The log may have several lines for one error, so any repetition is a duplicate.
            XidSource::KernelLog => duplicates.next().is_none(),
            // NVML reports each error once, so its event is a duplicate only of an error that the
            // kernel log has reported and NVML has not.
            XidSource::Nvml => {
                match duplicates.find(|reported| reported.is_nvml_duplicate_expected) {
                    Some(reported) => {
                        reported.is_nvml_duplicate_expected = false;
                        false
                    }
                    None => true,
                }
            }
        };
        if is_new {
            self.0.push(ReportedXid {
                xid: xid.clone(),
                reported_at: now,
                is_nvml_duplicate_expected: source == XidSource::KernelLog,
            });
        }
        is_new
    }
}

fn read_uuids_by_address(nvml: &Nvml) -> Result<BTreeMap<String, String>, NvmlError> {
    let mut uuids = BTreeMap::new();
    for index in 0..nvml.device_count()? {
        let device = nvml.device_by_index(index);
        if let Ok((pci, uuid)) = device.and_then(|device| Ok((device.pci_info()?, device.uuid()?)))
        {
            uuids.insert(pci.bus_id, uuid);
        }
    }
    Ok(uuids)
}

/// Registers an event set for the XID errors of all GPUs that support it; `None` if none does.
fn register_for_xid_events(nvml: &Nvml) -> Result<Option<nvml_wrapper::EventSet<'_>>, NvmlError> {
    let mut supported_devices = Vec::new();
    for index in 0..nvml.device_count()? {
        let device = nvml.device_by_index(index);
        let xid_event_type = EventTypes::CRITICAL_XID_ERROR;
        match device.and_then(|device| Ok((device.supported_event_types()?, device))) {
            Ok((types, device)) if types.contains(xid_event_type) => supported_devices.push(device),
            Ok(_) | Err(_) => {}
        }
    }
    if supported_devices.is_empty() {
        return Ok(None);
    }
    let mut event_set = match nvml.create_event_set() {
        Err(NvmlError::FailedToLoadSymbol(_) | NvmlError::NotSupported) => return Ok(None),
        event_set => event_set?,
    };
    for device in supported_devices {
        event_set = device
            .register_events(EventTypes::CRITICAL_XID_ERROR, event_set)
            .map_err(|failure| failure.error)?;
    }
    Ok(Some(event_set))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_counts_once_whichever_source_reports_it_first() {
        let started_at = Instant::now();
        let mut deduplicator = Deduplicator::default();
        let mut is_new = |number, source, after_ms| {
            let xid = XidEvent { gpu_uuid: "a".into(), number, is_nonfatal: false };
            deduplicator.record_if_new(&xid, source, started_at + Duration::from_millis(after_ms))
        };
        assert!(is_new(79, XidSource::KernelLog, 0));
        assert!(!is_new(79, XidSource::Nvml, 300));
        assert!(!is_new(79, XidSource::KernelLog, 400), "another line of the same error");
        assert!(is_new(79, XidSource::Nvml, 500), "a second error");
        assert!(is_new(74, XidSource::Nvml, 600));
        assert!(!is_new(74, XidSource::KernelLog, 700));
        // An error that NVML missed, and a separate one later.
        assert!(is_new(94, XidSource::KernelLog, 1_000));
        assert!(is_new(94, XidSource::Nvml, 9_000));
    }

    #[test]
    fn a_nonfatal_error_hides_its_events_in_nvml_but_not_a_fatal_error() {
        let started_at = Instant::now();
        let mut deduplicator = Deduplicator::default();
        let mut is_new = |source, is_nonfatal, after_s| {
            let xid = XidEvent { gpu_uuid: "a".into(), number: 145, is_nonfatal };
            deduplicator.record_if_new(&xid, source, started_at + Duration::from_secs(after_s))
        };
        for after_s in [0, 4, 8] {
            assert_eq!(is_new(XidSource::KernelLog, true, after_s), after_s == 0);
            assert!(!is_new(XidSource::Nvml, false, after_s + 2));
        }
        assert!(is_new(XidSource::KernelLog, false, 11));
    }
}
