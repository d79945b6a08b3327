//! Cluster-wide commands: initialization, leader changes, restores, feature level and membership.

use super::Context;
use super::validation::check_range;
use crate::command::{
    ClusterCommand, FEATURE_LEVEL_MAX, FeatureLevelRaise, Object, PoolConfig, QueueConfig,
    Rejection, Reply, Role, RoleGrant,
};
use crate::detail;
use crate::feature;
use crate::lease::{ArbiterSets, Membership, MembershipId};
use crate::limits::{
    LABEL_BYTES_MAX, RESTORE_ATTEMPT_NUMBER_MAX, RESTORE_SKIPPED_ATTEMPTS_MIN,
    RESTORE_SKIPPED_IDS_MIN, RESTORE_SKIPPED_IDS_PER_S, RESTORE_SKIPPED_JOBS_MIN,
    RESTORE_SKIPPED_JOBS_PER_S, RESTORE_SKIPPED_NODES_MAX, RESTORE_SKIPPED_USERS_MAX, VOTERS_MAX,
};
use crate::state::State;
use crate::table::OrderedMap;
use std::collections::BTreeSet;
use yard_common::id::{
    AllocationId, AttemptNumber, ClusterId, Incarnation, JobId, LeaseId, MemberId, NodeId, PoolId,
    PrincipalId,
};

/// Name of the workspace, pool and queue that every cluster has.
pub(super) const DEFAULT_NAME: &str = "default";
/// The highest job id that a restore skips to. Programs that parse ids as floating-point numbers
/// cannot represent much larger ones.
const JOB_ID_SKIP_MAX: u64 = 4_000 * 1_000_000_000_000;

impl State {
    pub(super) fn apply_cluster_command(
        &mut self,
        context: &mut Context,
        command: &ClusterCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            ClusterCommand::Initialize { cluster, admin_name, unix_login } => {
                self.initialize_cluster(context, *cluster, admin_name, unix_login.as_deref())
            }
            // `admit_command` has already recorded the new leader.
            ClusterCommand::LeaderStarted => {
                self.deactivate_services(context);
                self.meter_machines_for_outage(context);
                Ok(Reply::Done)
            }
            // A tick only advances the cluster's time. Due timers fire after every command.
            ClusterCommand::Tick => Ok(Reply::Done),
            ClusterCommand::Restored { incarnation, backup_age_ms } => {
                self.begin_incarnation(context, *incarnation, *backup_age_ms)
            }
            ClusterCommand::RaiseFeatureLevel(raise) => self.raise_feature_level(context, raise),
            ClusterCommand::SetVoters { voters, new_voters } => {
                self.set_membership(context, voters, new_voters.as_ref())
            }
            ClusterCommand::PromoteToVoter(member) => {
                self.request_voter_promotion(context, *member)
            }
            ClusterCommand::RemoveCoordinator(member) => {
                self.mark_coordinator_leaving(context, *member)
            }
            ClusterCommand::CoordinatorLeft(member) => {
                self.finish_coordinator_removal(context, *member)
            }
            ClusterCommand::RotateArbiters { persisted_set_number } => {
                self.rotate_arbiters(context, *persisted_set_number)
            }
            ClusterCommand::AdoptCheckpoint(survivor) => {
                Ok(self.adopt_checkpoint(context, survivor))
            }
            ClusterCommand::FinishSurvivorSearch => Ok(self.finish_survivor_search(context)),
        }
    }

    /// Replaces the current arbiter set (the nodes that serve as arbiters), which becomes the
    /// previous one. `persisted_set_number` is the sequence number of the set that all nodes have
    /// persisted, and must be that of the current set. This check prevents a repeated proposal from
    /// rotating twice. After two rotations, nodes that missed the first one would rely on a set
    /// that the cluster has forgotten.
    fn rotate_arbiters(
        &mut self,
        context: &mut Context,
        persisted_set_number: u64,
    ) -> Result<Reply, Rejection> {
        if persisted_set_number != self.arbiter_sets.number {
            return Err(Rejection::Stale(Object::Cluster));
        }
        let new_sets = self.arbiter_sets.followed_by(self.next_arbiter_set());
        let old_sets = std::mem::replace(&mut self.arbiter_sets, new_sets);
        if !self.machines.is_empty() {
            // A draining machine can be deleted once its node has left both arbiter sets.
            let former_arbiters =
                old_sets.previous.iter().filter(|node| !self.arbiter_sets.includes(**node));
            for machine in former_arbiters.filter_map(|node| self.nodes.get(*node)?.machine) {
                self.emit_changed_if_draining(context, machine);
            }
        }
        Ok(Reply::Done)
    }

    /// Creates the first admin, and the default workspace, pool and queue.
    fn initialize_cluster(
        &mut self,
        context: &mut Context,
        cluster: ClusterId,
        admin_name: &str,
        unix_login: Option<&str>,
    ) -> Result<Reply, Rejection> {
        if self.cluster.is_some() {
            return Err(Rejection::WrongState(Object::Cluster, detail::already_initialized()));
        }
        let grant = RoleGrant { workspace: None, role: Role::Admin };
        // The state is empty, so only the validation of the names can fail. Validate them at the
        // highest feature level: a new cluster has no other coordinator, so the cluster is about to
        // be raised to that level.
        let reply = self.add_user(context, FEATURE_LEVEL_MAX, admin_name, unix_login, &[grant])?;
        self.cluster = Some(cluster);
        context.emit_changed(Object::Cluster);
        self.add_workspace(context, DEFAULT_NAME)?;
        self.add_pool(context, DEFAULT_NAME, &PoolConfig::default())?;
        self.add_queue(context, DEFAULT_NAME, &QueueConfig::default())?;
        Ok(reply)
    }

    /// Starts a new incarnation after a restore. Agents may be ahead of the backup, so all of their
    /// assignments and leases become void.
    fn begin_incarnation(
        &mut self,
        context: &mut Context,
        incarnation: Incarnation,
        backup_age_ms: u64,
    ) -> Result<Reply, Rejection> {
        if incarnation <= self.incarnation {
            let problem = detail::incarnation_not_newer(incarnation, self.incarnation);
            return Err(Rejection::invalid("incarnation", problem));
        }
        // Each incarnation has its own range of allocation ids and lease ids, which begins here.
        let first_id = incarnation.first_number();
        let next_allocation_id = self.allocations.next_id();
        if next_allocation_id.0 > first_id {
            let problem = detail::incarnation_behind_allocations(incarnation, next_allocation_id);
            return Err(Rejection::invalid("incarnation", problem));
        }
        self.incarnation = incarnation;
        self.skip_issued_ids(first_id, backup_age_ms);
        // Drop all tokens: one that was used after the backup would be valid again.
        self.drop_tokens(context, |_| true);
        // Coordinators that joined belong to the old cluster, and must join again. Their ids are
        // not reused.
        self.members = OrderedMap::default();
        self.arbiter_sets = ArbiterSets::default();
        self.deactivate_services(context);
        self.skip_evacuation_numbers();
        let node_ids: Vec<_> = self.nodes.iter().map(|(id, _)| id).collect();
        for id in node_ids {
            let node = &mut self.nodes[id];
            // The new lease id must exceed any that the node received after the backup, or the node
            // would keep that lease.
            node.lease = LeaseId(first_id.max(node.lease.0 + 1));
            // The node has already discarded reports that the backup lacks. Accept a gap in the
            // sequence numbers before its next report.
            node.accepts_report_sequence_gap = true;
            self.bump_generation(context, id);
        }
        if self.feature_level >= feature::replay::RESTORE_AND_ACCESS {
            self.skip_attempt_numbers(backup_age_ms);
        }
        if self.feature_level >= feature::replay::SURVIVING_CHECKPOINTS {
            self.begin_survivor_search();
        }
        self.abandon_all_attempts(context);
        context.emit_changed(Object::Cluster);
        Ok(Reply::NewIncarnation(self.incarnation))
    }

    /// Skips the ids that may have been issued after the backup. Agents identify assignments by id,
    /// certificates identify users and nodes by id, and people refer to jobs by id.
    fn skip_issued_ids(&mut self, first_allocation_id: u64, backup_age_ms: u64) {
        let backup_age_s = backup_age_ms / 1_000;
        self.allocations.skip_to(AllocationId(first_allocation_id));
        let skipped_job_count = RESTORE_SKIPPED_JOBS_MIN
            .saturating_add(backup_age_s.saturating_mul(RESTORE_SKIPPED_JOBS_PER_S));
        let next_job_id =
            self.jobs.next_id().0.saturating_add(skipped_job_count).min(JOB_ID_SKIP_MAX);
        // Round up, so that a new incarnation's job ids are easy to recognize: they begin at a
        // round number that differs from that of every earlier incarnation.
        // `RESTORE_SKIPPED_JOBS_PER_S` also serves as the rounding unit.
        self.jobs.skip_to(JobId(next_job_id.next_multiple_of(RESTORE_SKIPPED_JOBS_PER_S)));
        let skipped_id_count = RESTORE_SKIPPED_IDS_MIN
            .saturating_add(backup_age_s.saturating_mul(RESTORE_SKIPPED_IDS_PER_S));
        let skip_ahead = |next_id: u32, skip_max: u64| {
            next_id
                .saturating_add(u32::try_from(skipped_id_count.min(skip_max)).unwrap_or(u32::MAX))
        };
        self.nodes.skip_to(NodeId(skip_ahead(self.nodes.next_id().0, RESTORE_SKIPPED_NODES_MAX)));
        self.principals.skip_to(PrincipalId(skip_ahead(
            self.principals.next_id().0,
            RESTORE_SKIPPED_USERS_MAX,
        )));
    }

    /// Skips the attempt numbers that may have been used after the backup. Any unfinished task may
    /// have had further attempts, even a queued one, and their logs, outputs and checkpoints are
    /// stored under their numbers.
    fn skip_attempt_numbers(&mut self, backup_age_ms: u64) {
        let backup_age_s = u32::try_from(backup_age_ms / 1_000).unwrap_or(u32::MAX);
        let skip_count = RESTORE_SKIPPED_ATTEMPTS_MIN.saturating_add(backup_age_s);
        let unfinished_jobs = self.jobs.iter().filter(|(_, job)| !job.state.is_terminal());
        for id in unfinished_jobs.map(|(id, _)| id).collect::<Vec<_>>() {
            let job = &mut self.jobs[id];
            let used_attempts =
                job.tasks.iter().map(|(_, status)| status.attempt).chain(job.attempt_floor);
            let highest_attempt = used_attempts.map(|attempt| attempt.0).max().unwrap_or(0);
            let attempt_floor =
                highest_attempt.saturating_add(skip_count).min(RESTORE_ATTEMPT_NUMBER_MAX);
            job.attempt_floor = Some(AttemptNumber(attempt_floor));
        }
    }

    /// Raises the feature level, if all coordinators have confirmed that they support the new one.
    /// The command's preconditions have already checked that no level is skipped.
    fn raise_feature_level(
        &mut self,
        context: &mut Context,
        raise: &FeatureLevelRaise,
    ) -> Result<Reply, Rejection> {
        let FeatureLevelRaise { level, version, supported_by } = raise;
        let old_level = self.feature_level;
        if *level <= old_level {
            let problem = detail::level_not_higher(old_level);
            return Err(Rejection::WrongState(Object::Cluster, problem));
        }
        check_range("version", version.len(), 1, LABEL_BYTES_MAX)?;
        // A coordinator that joined after the proposal has not confirmed the level.
        if let Some(id) = self.coordinators_required_for_level().difference(supported_by).next() {
            let problem = detail::level_unconfirmed(level);
            return Err(Rejection::WrongState(Object::Member(*id), problem));
        }
        self.feature_level = *level;
        self.feature_level_version = version.as_str().into();
        if old_level < feature::replay::SHARING && feature::replay::SHARING <= *level {
            self.begin_fair_share();
        }
        if old_level < feature::replay::USER_QUOTAS && feature::replay::USER_QUOTAS <= *level {
            self.begin_user_quotas();
        }
        if old_level < feature::replay::BUDGETS && feature::replay::BUDGETS <= *level {
            self.begin_metering(context);
        }
        if old_level < feature::replay::GUARANTEES && feature::replay::GUARANTEES <= *level {
            self.pause_waiting_time_of_blocked_jobs();
        }
        if old_level < feature::VERIFIED_RESULTS && feature::VERIFIED_RESULTS <= *level {
            self.index_finished_jobs();
        }
        let pool_ids: Vec<PoolId> = self.pools.iter().map(|(id, _)| id).collect();
        for pool in pool_ids {
            self.recompute_pool_node_sizes(pool);
        }
        context.emit_changed(Object::Cluster);
        Ok(Reply::Done)
    }

    /// Records the Raft membership. During a joint-consensus change, `voters` are the old voters;
    /// at other times, `new_voters` is `None`.
    fn set_membership(
        &mut self,
        context: &mut Context,
        voters: &BTreeSet<MemberId>,
        new_voters: Option<&BTreeSet<MemberId>>,
    ) -> Result<Reply, Rejection> {
        check_range("voters", voters.len(), 1, VOTERS_MAX)?;
        // "joint" is the name of `new_voters` in rejections.
        check_range("joint", new_voters.map_or(1, BTreeSet::len), 1, VOTERS_MAX)?;
        let id = MembershipId(context.log_index);
        self.membership =
            Membership { id, voters: voters.clone(), new_voters: new_voters.cloned() };
        self.last_member_id = self.last_member_id.max(self.highest_voter_id());
        context.emit_changed(Object::Cluster);
        Ok(Reply::Done)
    }
}
