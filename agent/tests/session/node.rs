//! Helpers that join a node to the fake cluster, start its agent, and build the messages that give
//! it jobs.

use crate::session::cluster::FakeCluster;
use crate::session::fake_coordinator::FIRST_NODE_ID;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;
use yard_agent::join::{self, JoinedNode};
use yard_agent::service::{AgentDaemon, Options, RunningAgent};
use yard_common::Amounts;
use yard_common::id::{AllocationId, AttemptNumber, Generation, Incarnation, JobId, LeaseId};
use yard_common::spec::JobSpec;
use yard_convert::wire::Payload;
use yard_core::agent::{
    AssignmentId, Chain, DesiredAssignment, DesiredPhase, DesiredSet, Fence, Isolation,
};
use yard_core::launch;
use yard_proto::internal::coordinator_message::Payload as ToAgent;
use yard_proto::internal::{
    self, AssignmentDetailsMessage, AssignmentRef, ChainTaskRange, GangNode,
};
use yard_proto::v1;
use yard_runtime::identity::Token;

/// The executable that runs as the shim.
const TEST_YARD_EXECUTABLE: &str = env!("CARGO_BIN_EXE_yard-agent-host");
pub(crate) const NODE_NAME: &str = "n1";
pub(crate) const JOB_ID: u64 = 812;
/// The allocation id of a test's first job. It also serves as that job's task index. So the
/// assignment's directories are named `57-0` (`ALLOCATION-GROUP`), and its logs are in
/// `logs/812/57.1` (`logs/JOB/TASK.ATTEMPT`).
pub(crate) const ALLOCATION: u64 = 57;

/// An agent's data directory. Dropping it kills the test's remaining processes.
pub(crate) struct DataDirectory(TempDir);

impl DataDirectory {
    pub(crate) fn new() -> DataDirectory {
        DataDirectory(tempfile::tempdir().unwrap())
    }

    /// A data directory that other users can traverse, outside the jobs' private temporary
    /// directories.
    pub(crate) fn new_traversable() -> DataDirectory {
        let directory = tempfile::tempdir_in("/var/lib").unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o711);
        std::fs::set_permissions(directory.path(), mode).unwrap();
        DataDirectory(directory)
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for DataDirectory {
    fn drop(&mut self) {
        crate::leftovers::kill_processes_working_in(self.path());
    }
}

pub(crate) fn join_options(
    data_dir: &DataDirectory,
    token: Token,
    addresses: Vec<String>,
) -> join::Options {
    join::Options {
        data_dir: data_dir.path().into(),
        token,
        coordinator_addresses: addresses,
        node_name: NODE_NAME.into(),
        node_address: Some("127.0.0.1".into()),
        labels: Vec::new(),
        fake_gpu_count: Some(2),
        resource_overrides: yard_agent::inventory::ResourceOverrides::default(),
        health: yard_agent::health::Options::default(),
        retry_timeout: Duration::from_secs(30),
    }
}

/// Joins through the first coordinator.
pub(crate) async fn join_cluster(data_dir: &DataDirectory, cluster: &FakeCluster) -> JoinedNode {
    let options = join_options(data_dir, cluster.create_join_token(), vec![cluster.address(1)]);
    join::join(options).await.unwrap()
}

pub(crate) fn agent_options(data_dir: &DataDirectory) -> Options {
    let mut options = Options::new(data_dir.path().into(), TEST_YARD_EXECUTABLE.into());
    options.fake_gpu_count = Some(2);
    options.address = Some("127.0.0.1".into());
    // The name `none` disables cgroups.
    options.cgroup_name_override = Some("none".into());
    options.listen_address = None;
    // Jobs run as the user who runs the tests. That may be root, so allow jobs to run as root.
    options.root_logins = vec!["root".into()];
    options
}

pub(crate) async fn start_agent(data_dir: &DataDirectory) -> RunningAgent {
    AgentDaemon::start(agent_options(data_dir)).await.unwrap()
}

pub(crate) fn assignment_id(allocation: u64) -> AssignmentId {
    AssignmentId { allocation: AllocationId(allocation), group_index: 0 }
}

/// A desired set of running assignments, each with one task.
pub(crate) fn desired_set(generation: Generation, allocations: &[u64]) -> DesiredSet {
    let fence = Fence { incarnation: Incarnation(1), generation };
    let to_assignment = |allocation: &u64| DesiredAssignment {
        id: assignment_id(*allocation),
        job: JobId(JOB_ID),
        // Use a different task for each allocation, since only a task's highest attempt runs.
        chain: Chain::of_one_task(*allocation as u32, AttemptNumber(1)),
        startable_task_count: 1,
        phase: DesiredPhase::Run,
        isolation: Isolation::Fenced,
        time_limit_ms: None,
        lease_excess_ms: None,
        checkpoint_timeout_ms: None,
        permit: None,
    };
    let assignments = allocations.iter().map(to_assignment).collect();
    DesiredSet { fence, lease: LeaseId(1), assignments, health_check_number: 0 }
}

/// The details that the leader sends for the assignment of a single-node job with this command.
pub(crate) fn assignment_detail(allocation: u64, command: &str) -> AssignmentDetailsMessage {
    gang_detail(allocation, &format!("name: j\ncommand: {command:?}\n"), 1, 0)
}

/// The details for one group of a job whose groups each have one rank on this node.
pub(crate) fn gang_detail(
    allocation: u64,
    yaml: &str,
    group_count: u8,
    group: u8,
) -> AssignmentDetailsMessage {
    let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}"));
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid()).unwrap().unwrap();
    let address = "127.0.0.1";
    let node = |index: u8| GangNode {
        group_index: index.into(),
        group_name: "main".into(),
        node_id: FIRST_NODE_ID,
        node_name: NODE_NAME.into(),
        address: address.into(),
        rank_count: 1,
        first_rank: index.into(),
        gpu_count: 0,
        peer_port: 0,
        agent_address: String::new(),
    };
    let packed_gang = internal::PackedGang { nodes: (0..group_count).map(node).collect() };
    let launch_node = |group_index| launch::GangNode { group_index, address, rank_count: 1 };
    let launch_nodes: Vec<_> = (0..group_count).map(launch_node).collect();
    let amounts = Amounts { cpu_milli: 1_000, memory_bytes: 0, disk_bytes: 0 };
    let gang = launch::Gang::new(&launch_nodes, group.into(), amounts);
    let launch = launch::compile(&spec, &gang, &launch::DataSources::NONE).unwrap();
    AssignmentDetailsMessage {
        allocation_id: allocation,
        job_id: JOB_ID,
        job_name: "j".into(),
        workspace: "default".into(),
        owner: "ann".into(),
        unix_login: user.name,
        job_file_json: spec.to_json(),
        group_name: "main".into(),
        launch_spec: launch.to_payload().unwrap(),
        group_index: group.into(),
        node_rank: group.into(),
        packed_gang: prost::Message::encode_to_vec(&packed_gang).into(),
        amounts: Some(v1::ResourceAmounts { cpu_milli: 1_000, ..Default::default() }),
        task_count: 1_000,
        tasks: vec![ChainTaskRange {
            tasks: Some(v1::TaskRange { first: allocation as u32, len: 1 }),
            ..Default::default()
        }],
        ..Default::default()
    }
}

/// The message in which the leader sends a desired set.
pub(crate) fn desired_message(
    desired: &DesiredSet,
    details: Vec<AssignmentDetailsMessage>,
) -> ToAgent {
    ToAgent::Desired(internal::DesiredSetUpdate { payload: desired.to_payload().unwrap(), details })
}

/// Sends the first desired set after the join, which runs `command` as [`ALLOCATION`].
pub(crate) async fn start_job(cluster: &FakeCluster, leader_id: u64, command: &str) {
    let desired = desired_set(Generation(2), &[ALLOCATION]);
    cluster
        .send_to_agent(
            leader_id,
            desired_message(&desired, vec![assignment_detail(ALLOCATION, command)]),
        )
        .await;
}

/// Removes the job that [`start_job`] started, by sending an empty desired set.
pub(crate) async fn remove_job(cluster: &FakeCluster, leader_id: u64) {
    cluster
        .send_to_agent(leader_id, desired_message(&desired_set(Generation(3), &[]), Vec::new()))
        .await;
}

/// A reference to the only task of an assignment.
pub(crate) fn assignment_ref(allocation: u64) -> Option<AssignmentRef> {
    Some(AssignmentRef {
        allocation_id: allocation,
        group_index: 0,
        job_id: JOB_ID,
        task_index: allocation as u32,
        attempt: 1,
    })
}
