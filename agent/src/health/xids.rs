//! XID errors of the GPU driver, and the thread that waits for them. NVML hands out those that come
//! while somebody is registered for them; the messages of the kernel have them all, where they may
//! be read.

use super::kmsg::{HeardUntil, Kmsg, same_device};
use super::{Options, Release};
use crate::inventory::gpu;
use crate::limits::GPU_EVENTS_MAX;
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

/// How long one wait for an error lasts.
const WAIT_MS: u32 = 500;
/// How often the kernel's messages are looked at.
const LOOK: Duration = Duration::from_millis(200);
/// How long a library is used until it is loaded anew: it lists the GPUs of that time.
const RELOAD: Duration = Duration::from_secs(300);
/// The wait before the next try to load the library.
const RETRY: Duration = Duration::from_secs(5);
/// For how long the same error may be told again by somebody else.
const ECHO: Duration = Duration::from_secs(5);

/// An error that the driver reported of a GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Xid {
    /// UUID of the GPU; that of the whole one, if it is split.
    pub(crate) gpu: String,
    pub(crate) number: u32,
}

/// Errors of the driver, as they come.
#[derive(Debug)]
pub(crate) struct Xids {
    queue: mpsc::Receiver<Xid>,
    stop: Arc<AtomicBool>,
}

impl Xids {
    /// Without GPUs nothing comes.
    pub(crate) fn none() -> Xids {
        let (_, queue) = mpsc::channel(1);
        Xids { queue, stop: Arc::default() }
    }

    /// Starts the thread. It lets the library go when it is told to, and hears the kernel then.
    ///
    /// # Errors
    /// If there can be no thread.
    pub(crate) fn start(
        options: &Options,
        release: Release,
        node_files: (NodeFiles, BootId),
    ) -> std::io::Result<Xids> {
        let (sender, queue) = mpsc::channel(GPU_EVENTS_MAX);
        let stop = Arc::new(AtomicBool::new(false));
        let (options, stopped) = (options.clone(), stop.clone());
        let listener = Listener { options, release, node_files, sender, stop: stopped };
        // As with the probe: it may hang in the driver, and is never waited for.
        std::thread::Builder::new().name("yard-xids".into()).spawn(move || listener.run())?;
        Ok(Xids { queue, stop })
    }

    /// The next one; never returns where none can come. May be dropped.
    pub(crate) async fn next(&mut self) -> Xid {
        match self.queue.recv().await {
            Some(xid) => xid,
            None => std::future::pending().await,
        }
    }
}

impl Drop for Xids {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

struct Listener {
    options: Options,
    release: Release,
    /// Where it is kept up to where the kernel was heard, in which boot.
    node_files: (NodeFiles, BootId),
    sender: mpsc::Sender<Xid>,
    stop: Arc<AtomicBool>,
}

/// What the listener knows of GPUs and errors, whether or not the library is loaded.
struct XidState {
    /// None: the messages of the kernel may not be read.
    kmsg: Option<Kmsg>,
    /// UUIDs by address on the PCI bus. A GPU that is lost does not tell its name any more.
    gpus: BTreeMap<String, String>,
    echoes: Echoes,
}

impl Listener {
    fn run(&self) {
        // Opened first, so that nothing is missed while the library is tried.
        let kmsg = Kmsg::open(&self.options.kmsg, self.heard_before()).ok();
        let mut heard = XidState { kmsg, gpus: BTreeMap::new(), echoes: Echoes::default() };
        self.remember(&heard);
        while !self.is_over() {
            if self.release.is_set() {
                self.hear_kernel(&mut heard);
                sleep(LOOK);
                continue;
            }
            let listened = match gpu::load(self.options.library.as_deref()) {
                Ok(Some(nvml)) => self.listen(&nvml, &mut heard),
                Ok(None) => Err(NvmlError::LibraryNotFound),
                Err(error) => Err(error),
            };
            if let Err(error) = listened {
                tracing::debug!(%error, "cannot receive XID events from NVML");
                self.listen_to_kernel(&mut heard, Instant::now() + RETRY);
            }
        }
    }

    /// Up to where an earlier agent has heard the kernel.
    fn heard_before(&self) -> Option<u64> {
        let (node_files, boot) = &self.node_files;
        let path = self.options.kmsg.to_string_lossy();
        let before =
            HeardUntil::load(node_files).ok().flatten().filter(|before| before.path == path)?;
        // Of another boot: nobody has heard anything of this one.
        Some(if before.boot == *boot { before.at } else { 0 })
    }

    fn remember(&self, heard: &XidState) {
        let Some(kmsg) = &heard.kmsg else { return };
        let (node_files, boot) = &self.node_files;
        let path = self.options.kmsg.to_string_lossy().into_owned();
        let until = HeardUntil { boot: *boot, path, at: kmsg.at() };
        if let Err(error) = until.save(node_files) {
            tracing::warn!(
                %error,
                "cannot save the kernel log position; XID errors may be reported twice after a \
                 restart"
            );
        }
    }

    fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed) || self.sender.is_closed()
    }

    /// Listens for as long as the library is good.
    fn listen(&self, nvml: &Nvml, heard: &mut XidState) -> Result<(), NvmlError> {
        let end = Instant::now() + RELOAD;
        heard.gpus.extend(gpus_of(nvml)?);
        let Some(set) = register(nvml)? else {
            self.listen_to_kernel(heard, end);
            return Ok(());
        };
        loop {
            // Also before the first wait: what came between two sets, the kernel alone has told.
            self.hear_kernel(heard);
            if self.is_over() || self.release.is_set() || Instant::now() >= end {
                return Ok(());
            }
            match set.wait(WAIT_MS) {
                Ok(event) => self.hear_event(&event, heard),
                Err(NvmlError::Timeout) => {}
                // Of a GPU that is lost, too: its last error has no event.
                Err(error) => return Err(error),
            }
        }
    }

    fn hear_event(&self, event: &EventData<'_>, heard: &mut XidState) {
        let number = match event.event_data {
            Some(XidError::Value(number)) => u32::try_from(number).ok(),
            Some(XidError::Unknown) | None => None,
        };
        // One that has fallen off the bus does not tell its name; the kernel tells its address.
        let only = || heard.gpus.values().next().filter(|_| heard.gpus.len() == 1).cloned();
        let gpu = event.device.uuid().ok().or_else(only);
        if let (Some(gpu), Some(number)) = (gpu, number) {
            let xid = Xid { gpu, number };
            if heard.echoes.is_news(&xid, Teller::Nvml, Instant::now()) {
                self.report(xid);
            }
        }
    }

    /// Hears what the kernel has said since it was last asked.
    fn hear_kernel(&self, heard: &mut XidState) {
        // A GPU without a name is not known yet, and what is taken does not come again.
        let Some(kmsg) = heard.kmsg.as_mut().filter(|_| !heard.gpus.is_empty()) else { return };
        let told = kmsg.take();
        let is_news = !told.is_empty();
        for (address, number) in told {
            let gpu = heard.gpus.iter().find(|(own, _)| same_device(&address, own));
            let Some((_, gpu)) = gpu else { continue };
            let xid = Xid { gpu: gpu.clone(), number };
            if heard.echoes.is_news(&xid, Teller::Kernel, Instant::now()) {
                self.report(xid);
            }
        }
        if is_news {
            self.remember(heard);
        }
    }

    /// Hears the kernel alone, unless the library is to be let go. Nobody waits for this thread.
    fn listen_to_kernel(&self, heard: &mut XidState, end: Instant) {
        while !self.is_over() && !self.release.is_set() && Instant::now() < end {
            self.hear_kernel(heard);
            // A machine without GPUs has nothing to be woken for.
            sleep(if heard.gpus.is_empty() { RETRY } else { LOOK });
        }
    }

    fn report(&self, xid: Xid) {
        let (gpu, number) = (xid.gpu.clone(), xid.number);
        tracing::warn!(gpu, xid = number, "the GPU driver reported an XID error");
        if self.sender.try_send(xid).is_err() {
            tracing::error!(gpu, xid = number, "dropped an XID error: the queue is full");
        }
    }
}

/// Who tells of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Teller {
    Nvml,
    Kernel,
}

/// What was told of late. NVML and the kernel tell of the same errors, the kernel also of those
/// that NVML had nobody to tell, and of some in several lines.
#[derive(Debug, Default)]
struct Echoes(Vec<ReportedXid>);

#[derive(Debug)]
struct ReportedXid {
    xid: Xid,
    at: Instant,
    /// Whether the kernel was first, and NVML is still to tell of it.
    is_due: bool,
}

impl Echoes {
    /// Whether an error is told for the first time.
    fn is_news(&mut self, xid: &Xid, by: Teller, now: Instant) -> bool {
        self.0.retain(|told| now.saturating_duration_since(told.at) < ECHO);
        let mut same = self.0.iter_mut().filter(|told| told.xid == *xid);
        let is_news = match by {
            Teller::Kernel => same.next().is_none(),
            Teller::Nvml => match same.find(|told| told.is_due) {
                Some(told) => {
                    told.is_due = false;
                    false
                }
                None => true,
            },
        };
        if is_news {
            self.0.push(ReportedXid { xid: xid.clone(), at: now, is_due: by == Teller::Kernel });
        }
        is_news
    }
}

/// Addresses on the PCI bus, and UUIDs.
fn gpus_of(nvml: &Nvml) -> Result<BTreeMap<String, String>, NvmlError> {
    let mut gpus = BTreeMap::new();
    for index in 0..nvml.device_count()? {
        let device = nvml.device_by_index(index);
        if let Ok((pci, uuid)) = device.and_then(|one| Ok((one.pci_info()?, one.uuid()?))) {
            gpus.insert(pci.bus_id, uuid);
        }
    }
    Ok(gpus)
}

/// A set that all GPUs report to; none if no GPU can.
fn register(nvml: &Nvml) -> Result<Option<nvml_wrapper::EventSet<'_>>, NvmlError> {
    let mut able = Vec::new();
    for index in 0..nvml.device_count()? {
        let device = nvml.device_by_index(index);
        let xids = EventTypes::CRITICAL_XID_ERROR;
        match device.and_then(|one| Ok((one.supported_event_types()?, one))) {
            Ok((types, device)) if types.contains(xids) => able.push(device),
            Ok(_) | Err(_) => {}
        }
    }
    if able.is_empty() {
        return Ok(None);
    }
    let mut set = match nvml.create_event_set() {
        Err(NvmlError::FailedToLoadSymbol(_) | NvmlError::NotSupported) => return Ok(None),
        set => set?,
    };
    for device in able {
        set = device
            .register_events(EventTypes::CRITICAL_XID_ERROR, set)
            .map_err(|failed| failed.error)?;
    }
    Ok(Some(set))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_error_counts_once_whoever_tells_of_it_first() {
        let start = Instant::now();
        let mut echoes = Echoes::default();
        let mut is_news = |number, by, after_ms| {
            let xid = Xid { gpu: "a".into(), number };
            echoes.is_news(&xid, by, start + Duration::from_millis(after_ms))
        };
        assert!(is_news(79, Teller::Kernel, 0));
        assert!(!is_news(79, Teller::Nvml, 300));
        assert!(!is_news(79, Teller::Kernel, 400), "it takes several lines");
        assert!(is_news(79, Teller::Nvml, 500), "it is another one");
        assert!(is_news(74, Teller::Nvml, 600));
        assert!(!is_news(74, Teller::Kernel, 700));
        // What NVML had nobody to tell, and a later one.
        assert!(is_news(94, Teller::Kernel, 1_000));
        assert!(is_news(94, Teller::Nvml, 9_000));
    }
}
