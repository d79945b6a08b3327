//! Cloud maintenance notices: the agent polls its VM's metadata service for planned events
//! (docs/adr/failures.md).
//!
//! ```text
//!   metadata service <--polls-- azure | ec2 | gcp --events--> relay --notices--> cluster
//! ```
//!
//! - `azure`, `ec2` and `gcp` each read one cloud's events; `metadata` is their HTTP client.
//! - `relay` acts on the events, as `yard_core::notice` decides: it reports notices, and extends
//!   the node's lease to outlast a short pause of the VM.
//!
//! **Invariants:** no request is sent unless the agent's configuration names a `cloud`. Only a
//! valid response changes the known events; a failed request does not. Nothing else in the agent
//! waits for the metadata service.

mod azure;
mod ec2;
mod gcp;
mod metadata;
mod relay;
mod settings;
#[cfg(test)]
mod tests;

pub use settings::{CloudProvider, CloudSettings};

use crate::cluster::Cluster;
use crate::cluster::maintenance::{self, MaintenanceAction};
use crate::driver;
use crate::file_server::FileServer;
use metadata::{MetadataError, MetadataService};
use relay::NoticeRelay;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use yard_agent_sys::boot_clock_ms;
use yard_core::agent::LeaseDeadlines;
use yard_core::notice::{NoticeReport, PlannedEvent, decide_response};
use yard_runtime::shutdown::CancellationToken;

/// The addresses of cloud metadata services, which hand out credentials. They are, respectively:
/// the common one of Azure, AWS and Google Cloud; Azure's host agent; AWS containers; AWS and
/// Google Cloud over IPv6.
pub(crate) const METADATA_ADDRESSES: [&str; 5] =
    ["169.254.169.254", "168.63.129.16", "169.254.170.2", "fd00:ec2::254", "fd20:ce::254"];

/// The polling interval. The shortest notice period is 30 seconds.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of each of the two calls during a system shutdown: to the metadata service, and to
/// the cluster.
const SHUTDOWN_CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The parts of the agent that notices act on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NoticeContext<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) driver: &'a driver::DriverHandle,
    pub(crate) file_server: &'a FileServer,
    /// The current deadlines of the node's lease.
    pub(crate) lease: &'a watch::Receiver<LeaseDeadlines>,
}

/// The result of the last successful poll.
#[derive(Clone, Debug)]
struct EventSnapshot {
    events: Vec<PlannedEvent>,
    /// When the poll finished, on the boot clock.
    polled_at_ms: u64,
}

/// The reader of one cloud's events, with the state that it keeps between polls.
#[derive(Debug)]
enum EventSource {
    Azure(azure::Azure),
    Ec2(ec2::Ec2),
    Gcp(gcp::Gcp),
}

impl EventSource {
    fn new(provider: CloudProvider) -> EventSource {
        match provider {
            CloudProvider::Azure => EventSource::Azure(azure::Azure::default()),
            CloudProvider::Ec2 => EventSource::Ec2(ec2::Ec2::default()),
            CloudProvider::Gcp => EventSource::Gcp(gcp::Gcp::default()),
        }
    }

    /// Fetches all events that are planned for this VM.
    async fn fetch_events(
        &mut self,
        service: MetadataService,
    ) -> Result<Vec<PlannedEvent>, MetadataError> {
        match self {
            EventSource::Azure(azure) => azure.fetch_events(service).await,
            EventSource::Ec2(ec2) => ec2.fetch_events(service).await,
            EventSource::Gcp(gcp) => gcp.fetch_events(service).await,
        }
    }
}

/// Watches for the cloud's notices and acts on them, until `stop` is cancelled.
pub(crate) async fn watch_notices(
    context: NoticeContext<'_>,
    settings: &CloudSettings,
    stop: CancellationToken,
) {
    let (snapshot_tx, snapshot_rx) = watch::channel(None);
    tokio::select! {
        () = stop.cancelled() => {}
        () = poll_events(settings, snapshot_tx) => {}
        () = NoticeRelay::new(context, settings).run(snapshot_rx) => {}
    }
}

/// Polls the cloud's metadata service forever, and publishes each successful result.
async fn poll_events(settings: &CloudSettings, snapshot_tx: watch::Sender<Option<EventSnapshot>>) {
    let mut source = EventSource::new(settings.provider);
    let service = MetadataService(settings.endpoint);
    let cloud = settings.provider;
    let endpoint = settings.endpoint;
    let mut was_last_poll_ok = None;
    loop {
        let poll_result = source.fetch_events(service).await;
        let has_status_changed =
            was_last_poll_ok.replace(poll_result.is_ok()) != Some(poll_result.is_ok());
        match poll_result {
            Ok(events) => {
                if has_status_changed {
                    tracing::info!(%cloud, %endpoint, "watching for cloud maintenance notices");
                }
                snapshot_tx
                    .send_replace(Some(EventSnapshot { events, polled_at_ms: boot_clock_ms() }));
            }
            Err(error) if has_status_changed => {
                tracing::warn!(%cloud, %endpoint, %error, "cannot fetch cloud maintenance notices");
            }
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Polls once more during a system shutdown, and reports the notice to the cluster if the cloud
/// caused the shutdown. Regular polling can miss that notice: Google starts to shut a VM down at
/// the moment that it publishes the notice.
pub(crate) async fn report_shutdown_notice(cluster: &Cluster, settings: &CloudSettings) {
    let mut source = EventSource::new(settings.provider);
    let Ok(Ok(events)) =
        timeout(SHUTDOWN_CALL_TIMEOUT, source.fetch_events(MetadataService(settings.endpoint)))
            .await
    else {
        return;
    };
    let now_ms = boot_clock_ms();
    let polled_at_ms = now_ms;
    let notice = decide_response(&events, polled_at_ms, settings.drain_lead_ms, now_ms).notice;
    if let Some(notice) = notice.filter(NoticeReport::stops_jobs_now)
        && let Err(error) = maintenance::request_maintenance(
            cluster,
            MaintenanceAction::SetNotice(Some(&notice)),
            SHUTDOWN_CALL_TIMEOUT,
        )
        .await
    {
        tracing::warn!(
            %error,
            notice = notice.name,
            "cannot report a cloud notice to the coordinator"
        );
    }
}
