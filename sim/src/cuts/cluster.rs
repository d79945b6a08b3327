//! The coordinators of a trial: one state, three grantors, and a failure detector.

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

/// The shortest fence, so that trials are short.
pub(super) const FENCE_MS: u64 = yard_common::limits::FENCE_MS_MIN;
pub(super) const MEMBERS: usize = 3;
const LEADER: LeaderId = LeaderId { term: 1, member: MemberId(1) };
const ADMIN: Actor = Actor::User(PrincipalId(0));

/// One coordinator.
pub(super) struct Member {
    pub(super) clock: Clock,
    /// None while it is down.
    pub(super) grantor: Option<LeaseGrantor>,
    promises: Vec<PromiseRecord>,
}

/// What a leader knows, and the next one does not.
#[derive(Default)]
pub(super) struct Lead {
    pub(super) member: usize,
    pub(super) detector: FailureDetector,
    pub(super) held: BTreeMap<NodeId, (LeaseId, u64)>,
    pub(super) given_up: BTreeMap<NodeId, Vec<NodeLease>>,
}

pub(super) struct Cluster {
    pub(super) state: State,
    pub(super) members: Vec<Member>,
    pub(super) lead: Option<Lead>,
}

fn member_id(at: usize) -> MemberId {
    MemberId(at as u64 + 1)
}

impl Cluster {
    /// A cluster without nodes, all of whose members are down.
    pub(super) fn new(clocks: [Clock; MEMBERS]) -> Cluster {
        let member = |clock| Member { clock, grantor: None, promises: Vec::new() };
        let members = clocks.map(member).into();
        let mut cluster = Cluster { state: State::default(), members, lead: None };
        let id = ClusterId::from_u128(1);
        let admin = "ada".into();
        let first = ClusterCommand::Initialise { cluster: id, admin, unix: None };
        let raises = (1..=FEATURE_LEVEL_MAX.0).map(FeatureLevel).map(|level| {
            let version = "0.2.0".into();
            let understood_by = [].into();
            ClusterCommand::RaiseFeatureLevel(Raise { level, version, understood_by })
        });
        let voters = (0..MEMBERS).map(member_id).collect();
        let members = ClusterCommand::Members { voters, joint: None };
        for command in [ClusterCommand::LeaderStarted, first].into_iter().chain(raises) {
            cluster.must(Actor::Leader, Command::Cluster(command));
        }
        cluster.must(Actor::Leader, Command::Cluster(members));
        let set = PoolChange { fence_ms: Some(FENCE_MS), ..PoolChange::default() };
        cluster.must(ADMIN, Command::Holder(Holder::SetPool(PoolId(0), set)));
        cluster
    }

    /// Commits a command; none: it is refused.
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

    /// A machine joins, and gets a job of each of these isolations.
    pub(super) fn join(&mut self, work: &[Isolation]) {
        let at = self.state.nodes.len();
        let token = TokenId::from_u128(at as u128 + 1);
        let secret_sha256 = [7; 32];
        let scope = Scope::Join(PoolId(0));
        let add = Access::AddToken { token, secret_sha256, scope, life_ms: 60_000 };
        self.must(ADMIN, Command::Access(add));
        let machine = Machine::new(at, Clock::new(0, 0), 8, Vec::new());
        let name = machine.name.clone();
        let inventory = machine.inventory();
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        self.must(Actor::Bearer, Command::Node(join));
        for isolation in work {
            let (mut submit, _) = Workload::new(0).submit_behind(0);
            submit.plan.isolation = *isolation;
            submit.plan.shape.groups[0].gpus = Default::default();
            let submit = Command::Job(JobCommand::Submit(submit.into()));
            let Reply::Job(job) = self.must(ADMIN, submit) else { panic!("there is no job") };
            let share = ShareChoice { node: NodeId(at as u32), group: 0, gpus: GpuGrant::NONE };
            let placement = Placement { job, tasks: vec![TaskRange::one(0)], shares: vec![share] };
            let plan = Plan { placements: vec![placement], ..Plan::default() };
            self.must(Actor::Leader, Command::Plan(plan));
        }
        let placed = self.state.nodes[NodeId(at as u32)].allocations.len();
        assert_eq!(placed, work.len(), "node {at} has room for its work");
    }

    /// A member starts, and knows nothing but the state and its promises.
    pub(super) fn start_member(&mut self, at: usize, now_us: Us) {
        let member = &mut self.members[at];
        let membership = self.state.membership.clone();
        let now_ms = member.clock.now_ms(now_us);
        let mut grantor = LeaseGrantor::new(member_id(at), membership, LeaseTimes::DEFAULT, now_ms);
        grantor.restore(member.promises.iter().copied());
        self.state.nodes.iter().for_each(|(id, node)| grantor.lease_applied(id, node.lease));
        member.grantor = Some(grantor);
    }

    /// The leader asks a member about all nodes.
    pub(super) fn sweep(&mut self, at: usize, now_us: Us) {
        let Some(lead) = &mut self.lead else { return };
        let leader_ms = self.members[lead.member].clock.now_ms(now_us);
        let member = &mut self.members[at];
        let Some(grantor) = &mut member.grantor else { return };
        let now_ms = member.clock.now_ms(now_us);
        let silent = self.state.nodes.iter().map(|(id, _)| (id, grantor.silent_ms(id, now_ms)));
        let silent: Vec<(NodeId, u64)> = silent.collect();
        let mut said = Vec::new();
        for (node, lease) in lead.detector.asks(member_id(at)) {
            match grantor.ask(node, lease, now_ms) {
                Judgement::Persist(intent) => {
                    member.promises.push(intent.record());
                    said.push(LeaseVote::Promised(grantor.confirm(intent)));
                }
                Judgement::Promised(promise) => said.push(LeaseVote::Promised(promise)),
                Judgement::Heard { silent_ms, .. } => {
                    said.push(LeaseVote::Heard { node, silent_ms })
                }
                Judgement::Pending | Judgement::OtherLease { .. } => {}
            }
        }
        lead.detector.count(member_id(at), &silent, &said, leader_ms);
    }
}
