//! Notices of clouds: the agent asks the metadata service of its machine what is planned for it
//! (docs/adr/0049).
//!
//! ```text
//!   metadata service <--asks-- azure | ec2 | gcp --events--> relay --notice, lease--> cluster
//! ```
//!
//! - `azure`, `ec2` and `gcp` know one provider each; `metadata` speaks HTTP for them.
//! - `relay` carries out what `yard_core::notice` decides.
//!
//! **Invariants:** nothing is asked unless `cloud` is set. No answer is no news: only an answer
//! that was understood changes what is believed. Nothing else waits for the service.

mod azure;
mod ec2;
mod gcp;
mod metadata;
mod relay;
mod settings;
#[cfg(test)]
mod tests;

pub use settings::{Provider, Settings};

use crate::cluster::Cluster;
use crate::cluster::maintenance::{self, Ask};
use crate::driver;
use crate::file_server::FileServer;
use metadata::{Metadata, MetadataError};
use relay::Relay;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use yard_agent_sys::boot_ms;
use yard_core::agent::Lease;
use yard_core::notice::{NoticePlan, PlannedEvent, respond};
use yard_runtime::shutdown::CancellationToken;

/// Between two questions: the shortest notice is 30 seconds.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// How long the service, and then the cluster, may hold up a machine that goes down.
const LAST_LOOK: Duration = Duration::from_secs(1);

/// The parts of the agent that notices act on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Node<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) driver: &'a driver::Handle,
    pub(crate) file_server: &'a FileServer,
    /// The current deadlines of the node's lease.
    pub(crate) held: &'a watch::Receiver<Lease>,
}

/// What the provider said last.
#[derive(Clone, Debug)]
struct EventSnapshot {
    events: Vec<PlannedEvent>,
    /// When, by the boot clock.
    at_ms: u64,
}

/// A provider, with what is kept from one question to the next.
#[derive(Debug)]
enum Plugin {
    Azure(azure::Azure),
    Ec2(ec2::Ec2),
    Gcp(gcp::Gcp),
}

impl Plugin {
    fn of(provider: Provider) -> Plugin {
        match provider {
            Provider::Azure => Plugin::Azure(azure::Azure::default()),
            Provider::Ec2 => Plugin::Ec2(ec2::Ec2::default()),
            Provider::Gcp => Plugin::Gcp(gcp::Gcp::default()),
        }
    }

    /// All that is planned for this machine.
    async fn events(&mut self, service: Metadata) -> Result<Vec<PlannedEvent>, MetadataError> {
        match self {
            Plugin::Azure(azure) => azure.events(service).await,
            Plugin::Ec2(ec2) => ec2.events(service).await,
            Plugin::Gcp(gcp) => gcp.events(service).await,
        }
    }
}

/// Follows the notices of the machine's cloud until it is stopped.
pub(crate) async fn follow(node: Node<'_>, settings: &Settings, stop: CancellationToken) {
    let (told, heard) = watch::channel(None);
    tokio::select! {
        () = stop.cancelled() => {}
        () = listen(settings, told) => {}
        () = Relay::new(node, settings).run(heard) => {}
    }
}

/// Asks the provider again and again.
async fn listen(settings: &Settings, told: watch::Sender<Option<EventSnapshot>>) {
    let (mut plugin, service) = (Plugin::of(settings.provider), Metadata(settings.endpoint));
    let (cloud, endpoint) = (settings.provider, settings.endpoint);
    let mut answered = None;
    loop {
        let events = plugin.events(service).await;
        let is_news = answered.replace(events.is_ok()) != Some(events.is_ok());
        match events {
            Ok(events) => {
                if is_news {
                    tracing::info!(%cloud, %endpoint, "watching for cloud maintenance notices");
                }
                told.send_replace(Some(EventSnapshot { events, at_ms: boot_ms() }));
            }
            Err(error) if is_news => {
                tracing::warn!(%cloud, %endpoint, %error, "cannot fetch cloud maintenance notices");
            }
            Err(_) => {}
        }
        sleep(ASK_EVERY).await;
    }
}

/// The machine goes down: tells the cluster if its provider is why. Google begins to shut a machine
/// down at the moment at which it announces that.
pub(crate) async fn report_shutdown_notice(cluster: &Cluster, settings: &Settings) {
    let mut plugin = Plugin::of(settings.provider);
    let Ok(Ok(events)) = timeout(LAST_LOOK, plugin.events(Metadata(settings.endpoint))).await
    else {
        return;
    };
    let now_ms = boot_ms();
    let notice = respond(&events, now_ms, settings.lead_ms, now_ms).notice;
    if let Some(notice) = notice.filter(NoticePlan::stops_now)
        && let Err(error) = maintenance::ask(cluster, Ask::Notice(Some(&notice)), LAST_LOOK).await
    {
        tracing::warn!(
            %error,
            notice = notice.name,
            "cannot report a cloud notice to the coordinator"
        );
    }
}
