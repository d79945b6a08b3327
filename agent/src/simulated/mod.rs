//! Simulated agents, for benchmarks: thousands fit into one process.
//!
//! They use the real code for certificates, connections, lease renewal, leader discovery, the
//! automaton and metric uploads. Hardware and processes are fake, and assignments are not
//! persisted. A simulated node has no logs, and accepts no connections from other nodes.

mod data;
mod machine;
mod stream;

use crate::cluster::roster::RosterStore;
use crate::cluster::{Cluster, link};
use crate::session::lease::{LeaseRenewer, lease_times};
use crate::session::metrics::{sample_upload_delay, system::SystemSeries, upload::Uploader};
use crate::session::{certificate, control};
use machine::SimulatedMachine;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use stream::SimulatedStreamHandler;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use yard_agent_base::lease_file::ungranted_lease;
use yard_agent_base::node_files::NodeFiles;
use yard_agent_shim::samples::UsageReport;
use yard_common::id::{LeaseId, NodeId, RequestId};
use yard_convert::wire::Payload;
use yard_core::agent::{Input, LeaseDeadlines};
use yard_core::command::Inventory;
use yard_core::lease::LeaseHolder;
use yard_proto::convert;
use yard_proto::internal::{JoinRequest, PutMetricsRequest};
use yard_runtime::identity::{KeyWithCsr, Token};
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::{ClientTls, connect_pinned};

/// How many times a join is retried. A busy coordinator refuses clients that have no certificate
/// yet.
const JOIN_RETRIES_MAX: u32 = 50;
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often running jobs are sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Why a simulated agent could not join, or has stopped.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// A simulated node with 64 CPUs and 8 GPUs. If a job's name ends with a number, as in
/// `train-5000`, its tasks run for that many milliseconds; otherwise they run until they are
/// stopped.
#[derive(Debug)]
pub struct SimulatedAgent {
    cluster: Arc<Cluster>,
    lease_holder: LeaseHolder,
    inventory: Inventory,
}

impl SimulatedAgent {
    /// Joins a cluster. Agents may share `directory`, which holds the list of coordinators.
    ///
    /// # Errors
    /// If the coordinator is unreachable or refuses the token.
    pub async fn join(
        address: &str,
        token: &Token,
        name: &str,
        directory: &Path,
    ) -> Result<SimulatedAgent, Error> {
        let key = KeyWithCsr::new()?;
        let inventory = machine::fake_inventory(name);
        let request = JoinRequest {
            request_id: convert::request_id_to_bytes(RequestId::from_u128(rand::random())),
            token_id: convert::token_id_to_bytes(token.id),
            token_secret: Some(token.secret.reveal().to_string().into()),
            csr_der: key.der().to_vec().into(),
            name: name.into(),
            inventory: inventory.to_payload()?,
        };
        let mut remaining_retries = 0..JOIN_RETRIES_MAX;
        let (response, pinned_authority) = loop {
            let try_join = async {
                let (channel, pinned_authority) =
                    connect_pinned(address, token.fingerprint).await?;
                let response = link::client_with_limits(channel).join(request.clone()).await?;
                Ok::<_, Error>((response.into_inner(), pinned_authority))
            };
            match try_join.await {
                Err(_) if remaining_retries.next().is_some() => {
                    tokio::time::sleep(JOIN_RETRY_DELAY).await
                }
                result => break result?,
            }
        };
        let trust =
            pinned_authority.pinned_trust().ok_or("the coordinator presented no authority")?;
        let identity =
            certificate::build_identity(key, &response.certificate.unwrap_or_default(), &trust)?;
        let roster_store = RosterStore::load(NodeFiles::create(directory)?, Vec::new())?;
        roster_store.update_if_newer(&response.members.unwrap_or_default()).await?;
        let (_, certificate_generation_rx) = watch::channel(0);
        let cluster = Cluster::new(
            name.into(),
            ClientTls::new(&identity)?,
            roster_store,
            certificate_generation_rx,
        );
        let lease_holder = LeaseHolder::new(
            NodeId(response.node_id),
            LeaseId(response.lease_id),
            lease_times(response.lease_ms),
        );
        Ok(SimulatedAgent { cluster, lease_holder, inventory })
    }

    /// Runs until an error that would stop a real agent.
    pub async fn run(self) -> Error {
        let SimulatedAgent { cluster, lease_holder, inventory } = self;
        let lease_tx = watch::Sender::new(ungranted_lease(lease_holder.lease()));
        let (new_lease_tx, new_lease_rx) = mpsc::channel(1);
        let machine = SimulatedMachine::new(inventory);
        let usage_rx = machine.usage_tx.subscribe();
        let machine = Arc::new(Mutex::new(machine));
        // The stream handler passes the leader's arbiter and fencing settings (the *terms*) to the
        // lease renewer. Neither has any until the leader sends them.
        let (renewer_terms_tx, renewer_terms_rx) = watch::channel(None);
        let mut stream_handler = SimulatedStreamHandler {
            cluster: &cluster,
            machine: &machine,
            renewer_terms_tx,
            lease_rx: lease_tx.subscribe(),
            new_lease_tx,
            arbiter_terms: None,
        };
        let mut tokio_tasks = tokio::task::JoinSet::new();
        tokio_tasks.spawn(apply_lease_deadlines(machine.clone(), lease_tx.subscribe()));
        // A simulated node does not renew its lease through the relay of its control stream.
        let (_, leader_relay) = watch::channel(None);
        let renewer = LeaseRenewer {
            holder: lease_holder,
            cluster: cluster.clone(),
            arbiter_terms: renewer_terms_rx,
            leader_relay,
            new_lease_ids: new_lease_rx,
            deadlines_tx: lease_tx,
        };
        tokio_tasks.spawn(renewer.run(CancellationToken::new()));
        tokio_tasks.spawn(upload_samples(cluster.clone(), usage_rx));
        format!("{:?}", control::maintain_stream(&cluster, &mut stream_handler).await).into()
    }
}

/// Passes each lease renewal to the automaton, as a real agent does even while it has no control
/// stream.
async fn apply_lease_deadlines(
    machine: Arc<Mutex<SimulatedMachine>>,
    mut lease_rx: watch::Receiver<LeaseDeadlines>,
) {
    while lease_rx.changed().await.is_ok() {
        let deadlines = *lease_rx.borrow_and_update();
        machine.lock().step(Input::Lease(deadlines));
    }
}

async fn upload_samples(cluster: Arc<Cluster>, usage_rx: watch::Receiver<Vec<UsageReport>>) {
    let mut series = SystemSeries::default();
    let mut uploader = Uploader::default();
    let mut upload_at: Option<Instant> = None;
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        series.add_samples(&usage_rx.borrow(), yard_agent_sys::wall_ms());
        let upload_deadline = Instant::now() + sample_upload_delay(&cluster);
        upload_at = upload_at.into_iter().chain([upload_deadline]).min();
        // Upload now only if the upload is due before the next sample.
        let next_sample_at = Instant::now() + SAMPLE_INTERVAL;
        if upload_at.take_if(|upload_at| *upload_at < next_sample_at).is_none() {
            continue;
        }
        let mut request = PutMetricsRequest::default();
        series.add_unsent_to(&mut request);
        if !request.batches.is_empty() && uploader.send(&cluster, &request).await.is_ok() {
            series.mark_sent();
        }
    }
}
