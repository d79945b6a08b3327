//! The cluster itself: its start, leaders, time, feature level and members.

use super::Context;
use super::validation::between;
use crate::command::{
    Cluster, FEATURE_LEVEL_MAX, Grant, Object, PoolChange, QueueChange, Raise, Rejection, Reply,
    Role,
};
use crate::detail;
use crate::feature;
use crate::lease::{Membership, MembershipId, Rolls};
use crate::limits::{
    LABEL_BYTES_MAX, RESTORE_ATTEMPT_MAX, RESTORE_ATTEMPTS_LEAST, RESTORE_IDS_LEAST,
    RESTORE_IDS_PER_S, RESTORE_JOBS_LEAST, RESTORE_JOBS_PER_S, RESTORE_NODES_MAX,
    RESTORE_USERS_MAX, VOTERS_MAX,
};
use crate::state::State;
use crate::table::Ordered;
use std::collections::BTreeSet;
use yard_common::id::{
    AllocationId, AttemptNumber, ClusterId, Incarnation, JobId, LeaseId, MemberId, NodeId, PoolId,
    PrincipalId,
};

/// Name of the workspace, pool and queue that every cluster has.
pub(super) const DEFAULT: &str = "default";
/// Where ids of jobs end that a restore skips to: programs that read them as floating point numbers
/// read no further.
const JOB_ID_SKIP_MAX: u64 = 4_000 * 1_000_000_000_000;

impl State {
    pub(super) fn run_cluster(
        &mut self,
        context: &mut Context,
        command: &Cluster,
    ) -> Result<Reply, Rejection> {
        match command {
            Cluster::Initialise { cluster, admin, unix } => {
                self.initialise(context, *cluster, admin, unix.as_deref())
            }
            // The fence was moved before the command got here.
            Cluster::LeaderStarted => {
                self.deactivate_services(context);
                self.charge_outage(context);
                Ok(Reply::Done)
            }
            // What is due fires after every command.
            Cluster::Tick => Ok(Reply::Done),
            Cluster::Restored { incarnation, after_ms } => {
                self.begin_incarnation(context, *incarnation, *after_ms)
            }
            Cluster::RaiseFeatureLevel(raise) => self.raise_feature_level(context, raise),
            Cluster::Members { voters, joint } => self.set_members(context, voters, joint.as_ref()),
            Cluster::AddMember(member) => self.let_vote(context, *member),
            Cluster::RemoveMember(member) => self.remove_member(context, *member),
            Cluster::MemberLeft(member) => self.member_left(context, *member),
            Cluster::CallRoll { after } => self.call_roll(context, *after),
        }
    }

    /// The present roll becomes the one before. Not twice for one proposal: nodes that have not
    /// heard of the first would count by a roll that nobody knows any more.
    fn call_roll(&mut self, context: &mut Context, after: u64) -> Result<Reply, Rejection> {
        if after != self.rolls.number {
            return Err(Rejection::Stale(Object::Cluster));
        }
        let next = self.rolls.followed_by(self.next_roll());
        let old = std::mem::replace(&mut self.rolls, next);
        if !self.machines.is_empty() {
            let left = old.before.iter().filter(|node| !self.rolls.names(**node));
            for machine in left.filter_map(|node| self.nodes.get(*node)?.machine) {
                self.announce_draining(context, machine);
            }
        }
        Ok(Reply::Done)
    }

    /// Makes what every cluster begins with.
    fn initialise(
        &mut self,
        context: &mut Context,
        cluster: ClusterId,
        admin: &str,
        unix: Option<&str>,
    ) -> Result<Reply, Rejection> {
        if self.cluster.is_some() {
            return Err(Rejection::WrongState(Object::Cluster, detail::already_initialized()));
        }
        let grant = Grant { workspace: None, role: Role::Admin };
        // Nothing exists yet, so after the check of the names nothing can fail. They are those of
        // the level that the cluster is about to begin with: whoever makes one has no other member.
        let made = self.add_user(context, FEATURE_LEVEL_MAX, admin, unix, &[grant])?;
        self.cluster = Some(cluster);
        context.changed(Object::Cluster);
        self.add_workspace(context, DEFAULT)?;
        self.add_pool(context, DEFAULT, &PoolChange::default())?;
        self.add_queue(context, DEFAULT, &QueueChange::default())?;
        Ok(made)
    }

    /// The state is as of a backup, and agents may be ahead of it: nothing that they hold counts.
    fn begin_incarnation(
        &mut self,
        context: &mut Context,
        incarnation: Incarnation,
        after_ms: u64,
    ) -> Result<Reply, Rejection> {
        if incarnation <= self.incarnation {
            let problem = detail::incarnation_not_newer(incarnation, self.incarnation);
            return Err(Rejection::invalid("incarnation", problem));
        }
        let first = incarnation.first_number();
        let next = self.allocations.next_id();
        if next.0 > first {
            let problem = detail::incarnation_behind_allocations(incarnation, next);
            return Err(Rejection::invalid("incarnation", problem));
        }
        self.incarnation = incarnation;
        self.leave_out(first, after_ms);
        // A token that was used after the backup would be good again.
        self.drop_tokens(context, |_| true);
        // Whoever joined is part of the cluster that was, and joins anew; no number is used again.
        self.members = Ordered::default();
        self.rolls = Rolls::default();
        self.deactivate_services(context);
        self.skip_drain_numbers();
        let nodes: Vec<_> = self.nodes.iter().map(|(id, _)| id).collect();
        for id in nodes {
            let node = &mut self.nodes[id];
            // Above any lease that the node got after the backup: it would keep that one.
            node.lease = LeaseId(first.max(node.lease.0 + 1));
            node.resync = true;
            self.bump(context, id);
        }
        if self.feature_level >= feature::OPERATIONS {
            self.skip_attempt_numbers(after_ms);
        }
        self.void_all_attempts(context);
        context.changed(Object::Cluster);
        Ok(Reply::Incarnation(self.incarnation))
    }

    /// What was given out after the backup is not given out again: an agent tells its assignments
    /// apart by their ids, certificates name users and nodes by theirs, and people jobs.
    fn leave_out(&mut self, first: u64, after_ms: u64) {
        let after_s = after_ms / 1_000;
        self.allocations.skip_to(AllocationId(first));
        let jobs = RESTORE_JOBS_LEAST.saturating_add(after_s.saturating_mul(RESTORE_JOBS_PER_S));
        let jobs = self.jobs.next_id().0.saturating_add(jobs).min(JOB_ID_SKIP_MAX);
        // A round number shows that it is one of a new life, and two lives do not share one.
        self.jobs.skip_to(JobId(jobs.next_multiple_of(RESTORE_JOBS_PER_S)));
        let ids = RESTORE_IDS_LEAST.saturating_add(after_s.saturating_mul(RESTORE_IDS_PER_S));
        let after = |next: u32, most: u64| {
            next.saturating_add(u32::try_from(ids.min(most)).unwrap_or(u32::MAX))
        };
        self.nodes.skip_to(NodeId(after(self.nodes.next_id().0, RESTORE_NODES_MAX)));
        self.principals.skip_to(PrincipalId(after(self.principals.next_id().0, RESTORE_USERS_MAX)));
    }

    /// Any unfinished task may have had further attempts after the backup, even a queued one.
    /// Their logs, outputs and checkpoints are stored under their numbers.
    fn skip_attempt_numbers(&mut self, after_ms: u64) {
        let after_s = u32::try_from(after_ms / 1_000).unwrap_or(u32::MAX);
        let skipped = RESTORE_ATTEMPTS_LEAST.saturating_add(after_s);
        let unfinished = self.jobs.iter().filter(|(_, job)| !job.state.is_terminal());
        for id in unfinished.map(|(id, _)| id).collect::<Vec<_>>() {
            let job = &mut self.jobs[id];
            let used = job.tasks.iter().map(|(_, status)| status.attempt).chain(job.attempt_floor);
            let highest = used.map(|attempt| attempt.0).max().unwrap_or(0);
            let floor = highest.saturating_add(skipped).min(RESTORE_ATTEMPT_MAX);
            job.attempt_floor = Some(AttemptNumber(floor));
        }
    }

    /// Raises the level. That it rises by one only is seen to where all levels are.
    fn raise_feature_level(
        &mut self,
        context: &mut Context,
        raise: &Raise,
    ) -> Result<Reply, Rejection> {
        let Raise { level, version, understood_by } = raise;
        let have = self.feature_level;
        if *level <= have {
            let state = detail::level_not_higher(have);
            return Err(Rejection::WrongState(Object::Cluster, state));
        }
        between("version", version.len(), 1, LABEL_BYTES_MAX)?;
        // One that joined since it was asked for has not been asked.
        if let Some(id) = self.must_understand().difference(understood_by).next() {
            let state = detail::level_unconfirmed(level);
            return Err(Rejection::WrongState(Object::Member(*id), state));
        }
        self.feature_level = *level;
        self.level_version = version.as_str().into();
        if have < feature::SHARING && feature::SHARING <= *level {
            self.begin_fair_share();
        }
        if have < feature::USER_QUOTAS && feature::USER_QUOTAS <= *level {
            self.begin_user_quotas();
        }
        if have < feature::BUDGETS && feature::BUDGETS <= *level {
            self.begin_metering(context);
        }
        let pools: Vec<PoolId> = self.pools.iter().map(|(id, _)| id).collect();
        for pool in pools {
            self.measure_pool(pool);
        }
        context.changed(Object::Cluster);
        Ok(Reply::Done)
    }

    fn set_members(
        &mut self,
        context: &mut Context,
        voters: &BTreeSet<MemberId>,
        joint: Option<&BTreeSet<MemberId>>,
    ) -> Result<Reply, Rejection> {
        between("voters", voters.len(), 1, VOTERS_MAX)?;
        between("joint", joint.map_or(1, BTreeSet::len), 1, VOTERS_MAX)?;
        let id = MembershipId(context.index);
        self.membership = Membership { id, voters: voters.clone(), joint: joint.cloned() };
        self.member_last = self.member_last.max(self.highest_voter());
        context.changed(Object::Cluster);
        Ok(Reply::Done)
    }
}
