//! A cluster without a network, Raft or agents. Each command is applied immediately, and the caller
//! sends the nodes' reports.

use yard_common::ExitCause;
use yard_common::id::{
    AllocationId, BootId, ClusterId, JobId, LeaderId, LogIndex, MemberId, NodeId, PoolId,
    PrincipalId, QueueId, RequestId, Sequence, TokenId, WorkspaceId,
};
use yard_core::agent::{AssignmentId, CheckpointReport, Exit, Report, ReportKind};
use yard_core::command::{
    self, AccessCommand, Actor, Capability, Command, ConfigCommand, Envelope, FeatureLevelRaise,
    Inventory, JobCommand, JobSubmission, NodeCommand, NodeReportBatch, Plan, Rejection, Reply,
    Role, RoleGrant, Stamp, TokenScope,
};
use yard_core::feature;
use yard_core::job::CompiledJob;
use yard_core::provision::MachineResources;
use yard_core::state::State;

pub(crate) const ADMIN: Actor = Actor::User(PrincipalId(0));
/// The hash of every join token's secret.
pub(crate) const SECRET_SHA256: [u8; 32] = [1; 32];
/// The wall clock when the cluster's time is zero.
pub(crate) const CLUSTER_START_WALL_MS: u64 = 1_800_000_000_000;
const LEADER: LeaderId = LeaderId { term: 1, member: MemberId(1) };

/// A user and the workspace that they submit to.
pub(crate) type Tenant = (WorkspaceId, PrincipalId);

/// The replicated state, and a clock that the caller controls.
pub(crate) struct InstantCluster {
    pub(crate) state: State,
    /// The cluster time with which commands are stamped. Callers advance it.
    pub(crate) now_ms: u64,
}

impl InstantCluster {
    /// An empty cluster at the highest feature level.
    pub(crate) fn new() -> InstantCluster {
        let mut cluster = InstantCluster { state: State::default(), now_ms: 1_000 };
        cluster.initialize();
        cluster
    }

    fn initialize(&mut self) {
        let cluster_id = ClusterId::from_u128(1);
        let admin_name = "admin".into();
        let initialize = command::ClusterCommand::Initialize {
            cluster: cluster_id,
            admin_name,
            unix_login: Some("ada".into()),
        };
        let raise_command = |level: &feature::Level| {
            let version = level.version.into();
            let raise = FeatureLevelRaise {
                level: level.number,
                version,
                supported_by: Default::default(),
            };
            command::ClusterCommand::RaiseFeatureLevel(raise)
        };
        let first_commands = [command::ClusterCommand::LeaderStarted, initialize].into_iter();
        let levels = feature::LEVELS[1..].iter();
        for command in first_commands.chain(levels.map(raise_command)) {
            self.apply(Actor::Leader, &Command::Cluster(command));
        }
    }

    pub(crate) fn try_apply(
        &mut self,
        actor: Actor,
        command: &Command,
    ) -> Result<Reply, Rejection> {
        let index = LogIndex(self.state.applied_index.0 + 1);
        let stamp = Stamp { cluster_ms: self.now_ms, wall_ms: CLUSTER_START_WALL_MS + self.now_ms };
        let is_submission = matches!(command, Command::Job(JobCommand::Submit(_)));
        let request_id = is_submission.then(|| RequestId::from_u128(index.0.into()));
        self.state
            .apply(index, &Envelope { actor, leader: LEADER, stamp, request_id }, command)
            .reply
    }

    /// Applies a command, and panics if it is rejected.
    pub(crate) fn apply(&mut self, actor: Actor, command: &Command) -> Reply {
        self.try_apply(actor, command)
            .unwrap_or_else(|rejection| panic!("{command:?} was rejected: {rejection}"))
    }

    /// Adds a node to the default pool.
    pub(crate) fn join_node(&mut self, resources: &MachineResources) {
        self.join_node_with(resources, &[]);
    }

    /// Adds a node whose agent has these capabilities.
    pub(crate) fn join_node_with(&mut self, resources: &MachineResources, capabilities: &[&str]) {
        let node_number = self.state.nodes.next_id().0;
        let token = TokenId::from_u128(node_number.into());
        let name = format!("n{node_number}");
        let add_token = AccessCommand::AddToken {
            token,
            secret_sha256: SECRET_SHA256,
            scope: TokenScope::JoinPool(PoolId(0)),
            lifetime_ms: 60_000,
        };
        self.apply(ADMIN, &Command::Access(add_token));
        let available_capability = |name: &&str| Capability {
            name: (*name).into(),
            details: "".into(),
            unavailable_reason: None,
        };
        let inventory = Inventory {
            capabilities: Some(capabilities.iter().map(available_capability).collect()),
            ..build_inventory(resources, &name, node_number.into())
        };
        let join = NodeCommand::Join { token, secret_sha256: SECRET_SHA256, name, inventory };
        self.apply(Actor::TokenBearer, &Command::Node(join));
    }

    /// Adds a user with a workspace of their own.
    pub(crate) fn add_tenant(&mut self) -> Tenant {
        let workspace = self.state.workspaces.next_id();
        let user = self.state.principals.next_id();
        let name = format!("tenant{workspace}");
        self.apply(ADMIN, &Command::Config(ConfigCommand::AddWorkspace(name.clone())));
        let grants = vec![RoleGrant { workspace: None, role: Role::User }];
        self.apply(
            ADMIN,
            &Command::Access(AccessCommand::AddUser { name, unix_login: None, grants }),
        );
        (workspace, user)
    }

    pub(crate) fn submit(
        &mut self,
        (workspace, user): Tenant,
        queue: QueueId,
        compiled: CompiledJob,
    ) -> JobId {
        let id = self.state.jobs.next_id();
        let submission =
            JobSubmission { workspace, queue, experiment: None, compiled, spec: "{}".into() };
        self.apply(Actor::User(user), &Command::Job(JobCommand::Submit(Box::new(submission))));
        id
    }

    pub(crate) fn cancel(&mut self, job: JobId) {
        self.apply(
            ADMIN,
            &Command::Job(JobCommand::Cancel { job, tasks: None, reason: String::new() }),
        );
    }

    /// Commits a plan, starts its attempts, and returns their allocations.
    pub(crate) fn commit_plan_and_start(&mut self, plan: Plan) -> Vec<AllocationId> {
        let ids = self.commit_plan(plan);
        ids.iter().for_each(|id| self.report_start(*id));
        ids
    }

    /// Commits a plan, and returns its allocations, which are then preparing.
    pub(crate) fn commit_plan(&mut self, plan: Plan) -> Vec<AllocationId> {
        let reply = self.apply(Actor::Leader, &Command::Plan(plan));
        let Reply::PlanApplied { placements } = reply else { return Vec::new() };
        let ids: Result<_, Rejection> = placements.into_iter().collect();
        ids.expect("a plan is valid for the state that it was computed from")
    }

    pub(crate) fn report_start(&mut self, id: AllocationId) {
        let chain = self.state.allocations[id].chain.clone();
        let nodes = self.nodes_of(id);
        // A task on one node starts without first reporting that it is ready.
        if nodes.len() > 1 {
            self.report_from_nodes(id, &nodes, &ReportKind::Ready);
        }
        self.report_from_nodes(id, &nodes, &ReportKind::Started(chain));
    }

    /// Reports a checkpoint from an attempt's first node.
    pub(crate) fn report_checkpoint(&mut self, id: AllocationId, step: u64) {
        let report =
            CheckpointReport { number: 1, uri: "saved".into(), step, is_for_planned_stop: false };
        let first_node = self.state.allocations[id].assignments[0].node;
        self.report_from_nodes(id, &[first_node], &ReportKind::Checkpoint(report));
    }

    /// Reports that an attempt has exited and is reaped on all nodes. If the attempt is being
    /// stopped, the exit has the cause of that stop. Otherwise it is a success.
    pub(crate) fn report_exit(&mut self, id: AllocationId) {
        let cause = self.state.allocations[id].stop_cause.unwrap_or(ExitCause::Exited(0));
        self.report_exit_with(id, cause);
    }

    pub(crate) fn report_exit_with(&mut self, id: AllocationId, cause: ExitCause) {
        // A link of a chain is a range of its tasks with the same attempt number.
        let first_chain_link = self.state.allocations[id].chain.0[0];
        let nodes = self.nodes_of(id);
        let exit = Exit { link: first_chain_link, cause, actual_status: None, rank: None };
        self.report_from_nodes(id, &nodes, &ReportKind::Exited(vec![exit]));
        self.report_from_nodes(id, &nodes, &ReportKind::Reaped);
    }

    /// The nodes of an attempt, in rank order.
    pub(crate) fn nodes_of(&self, id: AllocationId) -> Vec<NodeId> {
        self.state.allocations[id].assignments.iter().map(|assignment| assignment.node).collect()
    }

    /// Sends the same report about an attempt from each of `nodes`.
    pub(crate) fn report_from_nodes(
        &mut self,
        allocation: AllocationId,
        nodes: &[NodeId],
        kind: &ReportKind,
    ) {
        for &node in nodes {
            let sequence = Sequence(self.state.nodes[node].last_report_sequence.0 + 1);
            let assignment = AssignmentId { allocation, group_index: 0 };
            let reports = vec![Report { sequence, assignment, kind: kind.clone() }];
            self.apply(Actor::Node(node), &Command::Report(NodeReportBatch { node, reports }));
        }
    }
}

/// The inventory of a healthy node with these resources.
pub(crate) fn build_inventory(
    resources: &MachineResources,
    name: &str,
    boot_id: u128,
) -> Inventory {
    Inventory {
        boot_id: BootId::from_u128(boot_id),
        amounts: resources.amounts,
        devices: resources.devices(),
        labels: resources.labels.clone(),
        address: name.into(),
        version: "1".into(),
        conditions: Vec::new(),
        completed_health_check_number: 0,
        setup: None,
        path_results: None,
        capabilities: Some(Box::default()),
        evacuation: None,
    }
}
