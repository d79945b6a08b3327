//! The agent's side of the protocol between a node and the coordinators.
//!
//! ```text
//!   lease    renewals    --> every member       the standing connections
//!   control  reports     --> the leader         one stream; desired sets come back. Through
//!                                               another member if the leader is not reached
//!   data     logs, files --> whoever asked      a connection for each question, dialled back
//!   output   copies      --> two members        its own connection each
//!   certificate, maintenance --> any member
//!   health   what is wrong with the machine: told with what it has
//! ```
//!
//! What to do next is decided by `yard_core::agent`, behind [`crate::driver`]; until when ranks may
//! run by `yard_core::lease`. Here is only what carries their words.
//!
//! **Invariants:** no task waits for another one's connection. What comes from outside is checked
//! where it comes in, and never panics. A stream loses nothing: what is not acknowledged comes
//! again, in order.

pub(crate) mod certificate;
pub(crate) mod control;
mod data;
mod detail;
pub(crate) mod disk_space;
pub(crate) mod health;
pub(crate) mod inventory_report;
pub(crate) mod lease;
mod lease_connection;
pub(crate) mod metrics;
pub(crate) mod node_facts;
pub(crate) mod output;
mod renewal_call;
mod report_queue;
pub(crate) mod stream;

pub(crate) use data::Visits;
pub(crate) use data::file_access_main;

use crate::accounts::Accounts;
use crate::cluster::{Cluster, link};
use crate::file_server::FileServer;
use crate::peers::Arbiter;
use crate::setup::SetupRequest;
use crate::volume_health::Volumes;
use crate::{cloud, driver};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use yard_agent_base::cache;
use yard_agent_base::node_files::NodeFiles;
use yard_agent_base::paths::Paths;
use yard_agent_images::Images;
use yard_agent_shim::samples::Samples;
use yard_common::id::LeaseId;
use yard_core::agent::{AssignmentId, Fence, Lease};
use yard_core::command::{Inventory, PathCheck};
use yard_proto::v1;

/// What assignments wait for.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Delays {
    /// Processes that were killed and do not end.
    pub(crate) stuck: Vec<v1::StuckProcesses>,
    /// Steps of preparing that take their time.
    pub(crate) preparing: Vec<v1::PreparingStep>,
}

/// What the tasks of a session have in common.
#[derive(Debug)]
pub(crate) struct Shared {
    /// The node's name.
    pub(crate) name: String,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) driver: Arc<driver::Handle>,
    pub(crate) paths: Paths,
    /// Our own program.
    pub(crate) program: PathBuf,
    /// What assignments use.
    pub(crate) samples: Samples,
    /// Images of jobs.
    pub(crate) images: Arc<Images>,
    /// What stays for the next jobs of an account.
    pub(crate) cache: Arc<cache::Keeper>,
    /// Volumes that people look at.
    pub(crate) visits: Visits,
    /// Creates the accounts of jobs; none: this node creates none.
    pub(crate) accounts: Option<Arc<Accounts>>,
    pub(crate) node_files: NodeFiles,
    /// What the machine has.
    pub(crate) inventory: watch::Receiver<Inventory>,
    /// What it is like now.
    pub(crate) facts: watch::Receiver<v1::NodeFacts>,
    /// What the holder of the lease has reached.
    pub(crate) held: watch::Receiver<Lease>,
    pub(crate) new_leases: mpsc::Sender<LeaseId>,
    /// What it has promised about the leases of others.
    pub(crate) arbiter: Arbiter,
    /// The way to the leader, while that is not reached directly.
    pub(crate) leader_relay: watch::Sender<Option<link::LeaderRelay>>,
    /// Raised with each new certificate.
    pub(crate) certificate: watch::Receiver<u64>,
    /// The set that is obeyed.
    pub(crate) fence: watch::Sender<Fence>,
    /// What parts of the agent find wrong with the machine.
    pub(crate) findings: watch::Sender<health::Findings>,
    /// What assignments wait for.
    pub(crate) delays: watch::Sender<Delays>,
    /// Output that does not arrive in the directory of its job.
    pub(crate) late_output: watch::Sender<Vec<v1::LateOutput>>,
    /// The leader's request to copy outputs and logs to the coordinators, and the answer.
    pub(crate) evacuation: output::Evacuations,
    /// The logs that the coordinators have requested again.
    pub(crate) lost_logs: output::LostLogs,
    /// What the pool wants of the machine before it takes work.
    pub(crate) setup: watch::Sender<SetupRequest>,
    /// The last check of itself that the node is asked for.
    pub(crate) self_check: watch::Sender<u32>,
    /// What it is to look for; none: nobody has said so yet.
    pub(crate) path_checks: watch::Sender<Option<Vec<PathCheck>>>,
    /// Volumes of jobs.
    pub(crate) volumes: Arc<Volumes>,
    /// What this node serves to others.
    pub(crate) file_server: Arc<FileServer>,
    /// Whose notices it follows.
    pub(crate) cloud: Option<cloud::Settings>,
    /// New assignments whose shims speak to those of other nodes.
    pub(crate) linked: mpsc::Sender<AssignmentId>,
}
