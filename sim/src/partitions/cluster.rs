//! The coordinators of the partition simulation: one shared state, three lease grantors, and a
//! failure detector.

use crate::clock::{Clock, Micros};
use crate::machine::Machine;
use crate::workload::Workload;
use std::collections::BTreeMap;
use yard_common::gpu::GpuGrant;
use yard_common::id::{
    ClusterId, FeatureLevel, LeaderId, LeaseId, LogIndex, MemberId, NodeId, PoolId, PrincipalId,
    RequestId, TaskRange, TokenId,
};
use yard_core::command::{
    AccessCommand, Actor, AssignmentChoice, ClusterCommand, Command, ConfigCommand, Envelope,
    FEATURE_LEVEL_MAX, FeatureLevelRaise, JobCommand, NodeCommand, Placement, Plan, PoolConfig,
    Reply, Stamp, TokenScope,
};
use yard_core::job::IsolationPolicy;
use yard_core::lease::{FailureDetector, LeaseGrantor, PromiseResponse};
use yard_core::lease::{LeaseTimes, LeaseVote, NodeLease, PromiseRecord};
use yard_core::state::State;

/// How long `fenced` ranks outlive their node's last renewal: the shortest valid fence time, which
/// keeps runs short.
pub(super) const FENCE_TIME_MS: u64 = yard_common::limits::FENCE_MS_MIN;
pub(super) const MEMBER_COUNT: usize = 3;
const LEADER: LeaderId = LeaderId { term: 1, member: MemberId(1) };
const ADMIN: Actor = Actor::User(PrincipalId(0));

/// One coordinator.
pub(super) struct Member {
    pub(super) clock: Clock,
    /// `None` while the coordinator is down.
    pub(super) grantor: Option<LeaseGrantor>,
    /// The grantor's promises not to renew a lease. They survive a restart, as on a disk.
    promises: Vec<PromiseRecord>,
}

/// The in-memory state of the leader, which its successor does not inherit.
#[derive(Default)]
pub(super) struct Leadership {
    pub(super) member_index: usize,
    pub(super) detector: FailureDetector,
    /// The lease that each node last reported as valid, and when, by the leader's boot clock.
    pub(super) reported_leases: BTreeMap<NodeId, (LeaseId, u64)>,
    /// For each arbiter, the leases for which it must promise not to vouch. An arbiter *vouches*
    /// when a node without a lease polls it, and it replies that it has no lease either. That lets
    /// the node's ranks keep running.
    pub(super) requests_to_arbiters: BTreeMap<NodeId, Vec<NodeLease>>,
}

/// The replicated state and the coordinators that share it.
pub(super) struct Cluster {
    pub(super) state: State,
    pub(super) members: Vec<Member>,
    /// `None` while no majority of the coordinators is up.
    pub(super) leadership: Option<Leadership>,
}

fn member_id(member_index: usize) -> MemberId {
    MemberId(member_index as u64 + 1)
}

impl Cluster {
    /// A cluster without nodes, all of whose coordinators are down.
    pub(super) fn new(clocks: [Clock; MEMBER_COUNT]) -> Cluster {
        let new_member = |clock| Member { clock, grantor: None, promises: Vec::new() };
        let members = clocks.map(new_member).into();
        let mut cluster = Cluster { state: State::default(), members, leadership: None };
        let cluster_id = ClusterId::from_u128(1);
        let admin_name = "ada".into();
        let initialize =
            ClusterCommand::Initialize { cluster: cluster_id, admin_name, unix_login: None };
        let level_raises = (1..=FEATURE_LEVEL_MAX.0).map(FeatureLevel).map(|level| {
            let version = "0.2.0".into();
            let supported_by = [].into();
            ClusterCommand::RaiseFeatureLevel(FeatureLevelRaise { level, version, supported_by })
        });
        let voters = (0..MEMBER_COUNT).map(member_id).collect();
        let set_voters = ClusterCommand::SetVoters { voters, new_voters: None };
        for command in [ClusterCommand::LeaderStarted, initialize].into_iter().chain(level_raises) {
            cluster.commit_or_panic(Actor::Leader, Command::Cluster(command));
        }
        cluster.commit_or_panic(Actor::Leader, Command::Cluster(set_voters));
        let pool_config = PoolConfig { fence_ms: Some(FENCE_TIME_MS), ..PoolConfig::default() };
        cluster.commit_or_panic(
            ADMIN,
            Command::Config(ConfigCommand::SetPool(PoolId(0), pool_config)),
        );
        cluster
    }

    /// Commits and applies a command. Returns `None` if it is rejected.
    pub(super) fn commit(&mut self, actor: Actor, command: &Command) -> Option<Reply> {
        let index = LogIndex(self.state.applied_index.0 + 1);
        let request_id = (actor == ADMIN).then(|| RequestId::from_u128(index.0.into()));
        let envelope = Envelope { actor, leader: LEADER, stamp: Stamp::default(), request_id };
        let reply = self.state.apply(index, &envelope, command).reply.ok();
        for grantor in self.members.iter_mut().filter_map(|member| member.grantor.as_mut()) {
            self.state.nodes.iter().for_each(|(id, node)| grantor.on_lease_applied(id, node.lease));
        }
        reply
    }

    fn commit_or_panic(&mut self, actor: Actor, command: Command) -> Reply {
        self.commit(actor, &command).unwrap_or_else(|| panic!("{command:?} was rejected"))
    }

    /// Adds a node, and places one job on it for each of `isolations`.
    pub(super) fn join_node(&mut self, isolations: &[IsolationPolicy]) {
        let node_index = self.state.nodes.len();
        let token = TokenId::from_u128(node_index as u128 + 1);
        let secret_sha256 = [7; 32];
        let scope = TokenScope::JoinPool(PoolId(0));
        let add_token =
            AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms: 60_000 };
        self.commit_or_panic(ADMIN, Command::Access(add_token));
        let cpu_count = 8;
        let booted_at_us = 0;
        let drift_ppm = 0;
        let clock = Clock::new(booted_at_us, drift_ppm);
        let machine = Machine::new(node_index, clock, cpu_count, Vec::new());
        let name = machine.name.clone();
        let inventory = machine.inventory();
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        self.commit_or_panic(Actor::TokenBearer, Command::Node(join));
        for isolation in isolations {
            let seed = 0;
            let request_number = 0;
            let (mut submission, _) =
                Workload::new(seed).draw_lowest_priority_submission(request_number);
            submission.compiled.isolation = *isolation;
            submission.compiled.shape.groups[0].gpus = Default::default();
            let submit_command = Command::Job(JobCommand::Submit(submission.into()));
            let Reply::Job(job) = self.commit_or_panic(ADMIN, submit_command) else {
                panic!("the submission created no job")
            };
            let assignment = AssignmentChoice {
                node: NodeId(node_index as u32),
                group_index: 0,
                gpus: GpuGrant::NONE,
            };
            let placement =
                Placement { job, tasks: vec![TaskRange::one(0)], assignments: vec![assignment] };
            let plan = Plan { placements: vec![placement], ..Plan::default() };
            self.commit_or_panic(Actor::Leader, Command::Plan(plan));
        }
        let allocation_count = self.state.nodes[NodeId(node_index as u32)].allocations.len();
        assert_eq!(
            allocation_count,
            isolations.len(),
            "node {node_index} must fit all of its jobs"
        );
    }

    /// Starts a coordinator, which knows only the replicated state and its own promises.
    pub(super) fn start_member(&mut self, member_index: usize, now_us: Micros) {
        let member = &mut self.members[member_index];
        let membership = self.state.membership.clone();
        let now_ms = member.clock.boot_ms(now_us);
        let mut grantor =
            LeaseGrantor::new(member_id(member_index), membership, LeaseTimes::DEFAULT, now_ms);
        grantor.load_promises(member.promises.iter().copied());
        self.state.nodes.iter().for_each(|(id, node)| grantor.on_lease_applied(id, node.lease));
        member.grantor = Some(grantor);
    }

    /// Sends the leader's liveness query to one coordinator, and passes the reply to the failure
    /// detector: the heartbeat age of every node, and a vote on each requested promise.
    pub(super) fn query_liveness(&mut self, member_index: usize, now_us: Micros) {
        let Some(leadership) = &mut self.leadership else { return };
        let leader_now_ms = self.members[leadership.member_index].clock.boot_ms(now_us);
        let member = &mut self.members[member_index];
        let Some(grantor) = &mut member.grantor else { return };
        let now_ms = member.clock.boot_ms(now_us);
        let heartbeat_ages_ms = self
            .state
            .nodes
            .iter()
            .map(|(id, _)| (id, grantor.adjusted_heartbeat_age_ms(id, now_ms)));
        let heartbeat_ages_ms: Vec<(NodeId, u64)> = heartbeat_ages_ms.collect();
        let mut votes = Vec::new();
        for (node, lease) in leadership.detector.promise_requests(member_id(member_index)) {
            match grantor.on_promise_request(node, lease, now_ms) {
                PromiseResponse::MustPersist(pending_promise) => {
                    member.promises.push(pending_promise.record());
                    votes.push(LeaseVote::Promised(grantor.confirm_durable(pending_promise)));
                }
                PromiseResponse::Promised(promise) => votes.push(LeaseVote::Promised(promise)),
                PromiseResponse::Waiting { heartbeat_age_ms, .. } => {
                    votes.push(LeaseVote::NotPromised { node, heartbeat_age_ms })
                }
                PromiseResponse::Persisting | PromiseResponse::OtherLease { .. } => {}
            }
        }
        leadership.detector.record_reply(
            member_id(member_index),
            &heartbeat_ages_ms,
            &votes,
            leader_now_ms,
        );
    }
}
