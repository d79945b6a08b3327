//! The agent's session with its cluster: the node's side of the protocol with the coordinators.
//!
//! ```text
//!   module   sends           to                 how
//!   lease    renewals    --> every coordinator  on the persistent connections
//!   control  reports     --> the leader         one stream, which also delivers desired sets;
//!                                               relayed if the leader is unreachable
//!   data     logs, files --> the requester      the agent connects back for each request
//!   output   replicas    --> two coordinators   on dedicated connections
//! ```
//!
//! Requests for a new certificate or a maintenance window go to any coordinator. Health conditions
//! are reported with the inventory. `checkpoints` captures and copies managed checkpoints.
//!
//! `yard_core::agent` decides what to do next, and [`crate::driver`] (the **driver**) carries that
//! out. `yard_core::lease` decides how long ranks may run. This module only carries messages
//! between them and the coordinators.
//!
//! **Invariants:** no Tokio task waits for another one's connection. External input is validated on
//! arrival, and never causes a panic. A broken stream loses nothing: unacknowledged reports are
//! sent again, in order.

pub(crate) mod certificate;
pub(crate) mod checkpoints;
pub(crate) mod control;
mod data;
mod detail;
pub(crate) mod disk_space;
pub(crate) mod gpus;
pub(crate) mod health;
pub(crate) mod inventory_report;
pub(crate) mod leader_timeout;
pub(crate) mod lease;
mod lease_connection;
pub(crate) mod metrics;
pub(crate) mod node_details;
pub(crate) mod output;
mod relay_fallback;
mod renewal_client;
mod report_queue;
pub(crate) mod stream;

pub(crate) use data::TemporaryMounts;
pub(crate) use data::file_access_main;

use crate::accounts::AccountCreator;
use crate::checkpoints::NodeCheckpoints;
use crate::cluster::{Cluster, link};
use crate::file_server::FileServer;
use crate::peers::Arbiter;
use crate::setup::SetupTarget;
use crate::volume_health::VolumeMounter;
use crate::{cloud, driver};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, watch};
use yard_agent_base::cache;
use yard_agent_base::node_files::NodeFiles;
use yard_agent_base::paths::Paths;
use yard_agent_images::ImageManager;
use yard_agent_shim::launch::AssignmentDetails;
use yard_agent_shim::samples::UsageSampler;
use yard_common::id::LeaseId;
use yard_core::agent::{AssignmentId, Fence, LeaseDeadlines};
use yard_core::command::{Inventory, PathCheck};
use yard_proto::v1;

/// The assignments that this node, as a spare, would run if it replaced a lost node.
pub(crate) type SpareAssignmentMap = BTreeMap<AssignmentId, AssignmentDetails>;

/// The reasons why assignments are slow to start, to make progress or to finish.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct AssignmentDelays {
    /// Processes that were killed but have not exited.
    pub(crate) stuck_processes: Vec<v1::StuckProcesses>,
    /// Prepare steps that are taking long.
    pub(crate) slow_prepare_steps: Vec<v1::PreparingStep>,
    /// Running attempts whose progress is overdue.
    pub(crate) suspects: Vec<v1::SuspectAssignment>,
}

/// The state that the Tokio tasks of a session share.
#[derive(Debug)]
pub(crate) struct SessionState {
    pub(crate) node_name: String,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) driver: Arc<driver::DriverHandle>,
    pub(crate) paths: Paths,
    pub(crate) outputs: crate::output_verifier::OutputVerifier,
    /// The path of the agent's own executable.
    pub(crate) agent_executable: PathBuf,
    /// How the node names the GPUs of jobs, and finds the CPUs near them.
    pub(crate) gpus: gpus::GpuSettings,
    /// Samples the resource usage of assignments.
    pub(crate) usage_sampler: UsageSampler,
    /// Limits the number of probes that sample stacks concurrently.
    pub(crate) stack_collections: Arc<Semaphore>,
    /// The node's store of container images.
    pub(crate) images: Arc<ImageManager>,
    /// The node's cache, which keeps an account's packages and inputs for its later jobs.
    pub(crate) cache: Arc<cache::CacheManager>,
    /// Temporary volume mounts for users' file requests.
    pub(crate) temporary_mounts: TemporaryMounts,
    /// Creates the accounts of jobs; `None` if this node creates no accounts.
    pub(crate) accounts: Option<Arc<AccountCreator>>,
    /// The files in the agent's `identity` directory.
    pub(crate) node_files: NodeFiles,
    /// The node's resources and health conditions.
    pub(crate) inventory: watch::Receiver<Inventory>,
    /// Details of the node that are only displayed, and do not affect placement.
    pub(crate) node_details: watch::Receiver<v1::NodeFacts>,
    /// The current lease and its deadlines.
    pub(crate) lease: watch::Receiver<LeaseDeadlines>,
    /// Passes each new lease id from the leader to the Tokio task that renews leases.
    pub(crate) new_leases: mpsc::Sender<LeaseId>,
    /// This node's role as an arbiter for other nodes, with the promises that it has made.
    pub(crate) arbiter: Arbiter,
    /// The relay to the leader, while the leader is not directly reachable.
    pub(crate) leader_relay: watch::Sender<Option<link::LeaderRelay>>,
    /// Incremented with each new certificate.
    pub(crate) certificate_generation: watch::Receiver<u64>,
    /// The fence of the last desired set that was applied.
    pub(crate) fence: watch::Sender<Fence>,
    /// The health problems that parts of the agent have found.
    pub(crate) health_problems: watch::Sender<health::HealthProblems>,
    /// Why assignments are slow to start, to make progress or to finish.
    pub(crate) assignment_delays: watch::Sender<AssignmentDelays>,
    /// The logs that cannot be written to their jobs' `logs.dir` now (`LateOutput` in the API).
    pub(crate) log_export_problems: watch::Sender<Vec<v1::LateOutput>>,
    /// The node's work for managed checkpoints, and their archives.
    pub(crate) checkpoints: Arc<NodeCheckpoints>,
    /// The downloads and the cache of code and inputs.
    pub(crate) trees: Arc<crate::trees::NodeTrees>,
    /// The assignments whose data the node prefetches as a spare.
    pub(crate) spare_assignments: watch::Sender<SpareAssignmentMap>,
    /// The leader's request to copy outputs and logs to the coordinators, and the node's answer.
    pub(crate) evacuation: output::EvacuationState,
    /// The finished attempts whose logs must be replicated again, because the coordinators have
    /// lost their replicas.
    pub(crate) lost_logs: output::LostLogs,
    /// The setup that the pool requires before the node takes work.
    pub(crate) setup_target: watch::Sender<SetupTarget>,
    /// The sequence number of the last health check that the leader requested.
    pub(crate) requested_check_number: watch::Sender<u32>,
    /// How many times operators have reset the baseline of the node's network links, which accepts
    /// their current state as normal. `None` if they never have, or until the leader has sent the
    /// number.
    pub(crate) link_reset_number: watch::Sender<Option<u32>>,
    /// The paths to check; `None` until the leader has sent the list.
    pub(crate) path_checks: watch::Sender<Option<Vec<PathCheck>>>,
    /// Mounts volumes for jobs, and tracks the health of each volume.
    pub(crate) volume_mounter: Arc<VolumeMounter>,
    /// Exports this node's directories to other nodes.
    pub(crate) file_server: Arc<FileServer>,
    /// The cloud whose notices the agent polls, if any.
    pub(crate) cloud: Option<cloud::CloudSettings>,
    /// Announces each new assignment whose shim must communicate with those of other nodes.
    pub(crate) new_gang_assignments: mpsc::Sender<AssignmentId>,
}
