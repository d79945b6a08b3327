//! The coordinators of a trial: one shared state, three lease grantors, and a failure detector.

use crate::clock::{Clock, Us};
use crate::machine::Machine;
use crate::workload::Workload;
use std::collections::BTreeMap;
use yard_common::gpu::GpuGrant;
use yard_common::id::{
    ClusterId, FeatureLevel, LeaderId, LeaseId, LogIndex, MemberId, NodeId, PoolId, PrincipalId,
    RequestId, TaskRange, TokenId,
};
use yard_core::command::{
    Access, Actor, Cluster as ClusterCommand, Command, Envelope, FEATURE_LEVEL_MAX, Holder,
    JobCommand, NodeCommand, Placement, Plan, PoolChange, Raise, Reply, Scope, ShareChoice, Stamp,
};
use yard_core::job::Isolation;
use yard_core::lease::{FailureDetector, Judgement, LeaseGrantor};
use yard_core::lease::{LeaseTimes, LeaseVote, NodeLease, PromiseRecord};
use yard_core::state::State;

/// The shortest valid fence time, which keeps trials short.
pub(super) const FENCE_MS: u64 = yard_common::limits::FENCE_MS_MIN;
pub(super) const MEMBERS: usize = 3;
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
pub(super) struct Lead {
    pub(super) member: usize,
    pub(super) detector: FailureDetector,
    /// The lease that each node last reported as valid, and when, by the leader's boot clock.
    pub(super) held: BTreeMap<NodeId, (LeaseId, u64)>,
    /// For each arbiter, the leases for which it must promise not to vouch.
    pub(super) given_up: BTreeMap<NodeId, Vec<NodeLease>>,
}

pub(super) struct Cluster {
    pub(super) state: State,
    pub(super) members: Vec<Member>,
    /// `None` while no majority of the coordinators is up.
    pub(super) lead: Option<Lead>,
}

fn member_id(member_index: usize) -> MemberId {
    MemberId(member_index as u64 + 1)
}

impl Cluster {
    /// A cluster without nodes, all of whose coordinators are down.
    pub(super) fn new(clocks: [Clock; MEMBERS]) -> Cluster {
        let new_member = |clock| Member { clock, grantor: None, promises: Vec::new() };
        let members = clocks.map(new_member).into();
        let mut cluster = Cluster { state: State::default(), members, lead: None };
        let id = ClusterId::from_u128(1);
        let admin = "ada".into();
        let initialise = ClusterCommand::Initialise { cluster: id, admin, unix: None };
        let level_raises = (1..=FEATURE_LEVEL_MAX.0).map(FeatureLevel).map(|level| {
            let version = "0.2.0".into();
            let understood_by = [].into();
            ClusterCommand::RaiseFeatureLevel(Raise { level, version, understood_by })
        });
        let voters = (0..MEMBERS).map(member_id).collect();
        let set_members = ClusterCommand::Members { voters, joint: None };
        for command in [ClusterCommand::LeaderStarted, initialise].into_iter().chain(level_raises) {
            cluster.must(Actor::Leader, Command::Cluster(command));
        }
        cluster.must(Actor::Leader, Command::Cluster(set_members));
        let pool_change = PoolChange { fence_ms: Some(FENCE_MS), ..PoolChange::default() };
        cluster.must(ADMIN, Command::Holder(Holder::SetPool(PoolId(0), pool_change)));
        cluster
    }

    /// Commits and applies a command. Returns `None` if it is rejected.
    pub(super) fn commit(&mut self, actor: Actor, command: &Command) -> Option<Reply> {
        let index = LogIndex(self.state.applied.0 + 1);
        let request = (actor == ADMIN).then(|| RequestId::from_u128(index.0.into()));
        let envelope = Envelope { actor, leader: LEADER, stamp: Stamp::default(), request };
        let reply = self.state.apply(index, &envelope, command).reply.ok();
        for grantor in self.members.iter_mut().filter_map(|member| member.grantor.as_mut()) {
            self.state.nodes.iter().for_each(|(id, node)| grantor.lease_applied(id, node.lease));
        }
        reply
    }

    fn must(&mut self, actor: Actor, command: Command) -> Reply {
        self.commit(actor, &command).unwrap_or_else(|| panic!("{command:?} is refused"))
    }

    /// Adds a node, and places one job on it for each of `isolations`.
    pub(super) fn join(&mut self, isolations: &[Isolation]) {
        let node_index = self.state.nodes.len();
        let token = TokenId::from_u128(node_index as u128 + 1);
        let secret_sha256 = [7; 32];
        let scope = Scope::Join(PoolId(0));
        let add_token = Access::AddToken { token, secret_sha256, scope, life_ms: 60_000 };
        self.must(ADMIN, Command::Access(add_token));
        let cpu_count = 8;
        let machine = Machine::new(node_index, Clock::new(0, 0), cpu_count, Vec::new());
        let name = machine.name.clone();
        let inventory = machine.inventory();
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        self.must(Actor::Bearer, Command::Node(join));
        for isolation in isolations {
            let (mut submit, _) = Workload::new(0).submit_behind(0);
            submit.plan.isolation = *isolation;
            submit.plan.shape.groups[0].gpus = Default::default();
            let submit = Command::Job(JobCommand::Submit(submit.into()));
            let Reply::Job(job) = self.must(ADMIN, submit) else { panic!("there is no job") };
            let assignment =
                ShareChoice { node: NodeId(node_index as u32), group: 0, gpus: GpuGrant::NONE };
            let placement =
                Placement { job, tasks: vec![TaskRange::one(0)], shares: vec![assignment] };
            let plan = Plan { placements: vec![placement], ..Plan::default() };
            self.must(Actor::Leader, Command::Plan(plan));
        }
        let allocation_count = self.state.nodes[NodeId(node_index as u32)].allocations.len();
        assert_eq!(allocation_count, isolations.len(), "node {node_index} has room for its work");
    }

    /// Starts a coordinator, which knows only the replicated state and its own promises.
    pub(super) fn start_member(&mut self, member_index: usize, now_us: Us) {
        let member = &mut self.members[member_index];
        let membership = self.state.membership.clone();
        let now_ms = member.clock.now_ms(now_us);
        let mut grantor =
            LeaseGrantor::new(member_id(member_index), membership, LeaseTimes::DEFAULT, now_ms);
        grantor.restore(member.promises.iter().copied());
        self.state.nodes.iter().for_each(|(id, node)| grantor.lease_applied(id, node.lease));
        member.grantor = Some(grantor);
    }

    /// Lets the leader query one coordinator for the heartbeat age of every node, and request its
    /// promises.
    pub(super) fn sweep(&mut self, member_index: usize, now_us: Us) {
        let Some(leadership) = &mut self.lead else { return };
        let leader_now_ms = self.members[leadership.member].clock.now_ms(now_us);
        let member = &mut self.members[member_index];
        let Some(grantor) = &mut member.grantor else { return };
        let now_ms = member.clock.now_ms(now_us);
        let heartbeat_ages_ms =
            self.state.nodes.iter().map(|(id, _)| (id, grantor.silent_ms(id, now_ms)));
        let heartbeat_ages_ms: Vec<(NodeId, u64)> = heartbeat_ages_ms.collect();
        let mut votes = Vec::new();
        for (node, lease) in leadership.detector.asks(member_id(member_index)) {
            match grantor.ask(node, lease, now_ms) {
                Judgement::Persist(intent) => {
                    member.promises.push(intent.record());
                    votes.push(LeaseVote::Promised(grantor.confirm(intent)));
                }
                Judgement::Promised(promise) => votes.push(LeaseVote::Promised(promise)),
                Judgement::Heard { silent_ms: heartbeat_age_ms, .. } => {
                    votes.push(LeaseVote::Heard { node, silent_ms: heartbeat_age_ms })
                }
                Judgement::Pending | Judgement::OtherLease { .. } => {}
            }
        }
        leadership.detector.count(
            member_id(member_index),
            &heartbeat_ages_ms,
            &votes,
            leader_now_ms,
        );
    }
}
