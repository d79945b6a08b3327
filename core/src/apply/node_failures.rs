//! Detects faulty nodes from how attempts end on them. A faulty node is cordoned (it gets no new
//! work) before it harms many jobs, but never because of a fault of users or coordinators
//! (docs/adr/failures.md).

use super::Context;
use crate::agent::{Chain, ChainLink};
use crate::command::{Condition, Inventory, Object};
use crate::detail::cordon;
use crate::feature;
use crate::incidents::IncidentKind;
use crate::limits::{
    FAILED_JOBS_TO_CORDON, NODE_FAILURE_WINDOW_MS, NODE_LOSSES_MAX, WIDESPREAD_PROBLEM_ONE_IN,
};
use crate::mutant;
use crate::state::{Allocation, Cordon, FailureOnNode, Node, State};
use yard_common::ExitCause;
use yard_common::cause::{Fault, LostReason, PrepareStep};
use yard_common::condition::ConditionKind;
use yard_common::id::{FeatureLevel, JobId, NodeId, TaskRange};

/// The time that a node has to report a full disk, counted from the first attempt that failed
/// there.
const DISK_REPORT_TIMEOUT_MS: u64 = 10_000;

impl State {
    /// Records how an attempt exited on a node, and cordons any node that this shows to be faulty.
    /// `link` is a part of a chain: consecutive tasks that ran in turn, each with the same attempt
    /// number.
    pub(super) fn record_exit_on_node(
        &mut self,
        context: &mut Context,
        node: NodeId,
        job: JobId,
        link: &ChainLink,
        cause: ExitCause,
    ) {
        if self.feature_level >= feature::replay::NODE_FAULTS {
            if cause.is_success() {
                self.nodes[node].failure_streak_first_and_last_ms = None;
                self.record_job_success(context, node, job, link);
            } else if is_local_failure(cause) {
                let failure_streak = self.nodes[node].failure_streak_first_and_last_ms;
                let first_failure_at_ms =
                    failure_streak.map_or(context.now_ms, |(first_at_ms, _)| first_at_ms);
                let last_failure_at_ms = context.now_ms;
                self.nodes[node].failure_streak_first_and_last_ms =
                    Some((first_failure_at_ms, last_failure_at_ms));
                self.record_job_failure(context.now_ms, node, job, link, cause);
            }
        }
        if matches!(cause, ExitCause::GpuFault(_)) {
            self.record_incident(context, node, IncidentKind::Hardware, Some(job));
        }
        self.update_recent_faults(context, node, job, cause);
    }

    /// Adds a failure on `node` to the job's list of failures.
    fn record_job_failure(
        &mut self,
        failed_at_ms: u64,
        node: NodeId,
        job: JobId,
        link: &ChainLink,
        cause: ExitCause,
    ) {
        let task = link.tasks.first;
        let attempt = link.attempt;
        // The tasks of a link ran one after another on this node, and all of them failed.
        let consecutive_failure_count = link.tasks.len;
        let failure = FailureOnNode {
            node,
            task,
            attempt,
            cause,
            failed_at_ms,
            consecutive_failure_count,
            has_succeeded_elsewhere: false,
            is_blamed_on_node: false,
        };
        self.jobs[job].failures_by_node.get_or_insert_default().record_failure(failure);
    }

    /// Records a job's success on `node`. The job's earlier failures on other nodes may now count
    /// against those nodes.
    fn record_job_success(
        &mut self,
        context: &mut Context,
        node: NodeId,
        job_id: JobId,
        link: &ChainLink,
    ) {
        let job = &self.jobs[job_id];
        let Some(mut failures) = job.failures_by_node.clone() else { return };
        let is_unfinished = |task| {
            let status = job.tasks.get(task);
            status.is_some_and(|status| !status.phase.state().is_terminal())
        };
        let node_specific_failures =
            failures.record_success(context.now_ms, node, link.tasks, is_unfinished);
        self.jobs[job_id].failures_by_node =
            Some(failures).filter(|failures| !failures.records().is_empty());
        let feature_level = self.feature_level;
        for failure in node_specific_failures
            .iter()
            .filter(|failure| !is_cause_that_nodes_handle(feature_level, failure.cause))
        {
            self.count_against_node(context, job_id, failure);
        }
    }

    /// Counts a failure against its node, after the job has succeeded elsewhere. Cordons the node
    /// after enough such failures.
    ///
    /// The success is evidence against the node only if all of these hold:
    ///
    /// - The failure's cause could be the fault of either the node or the job.
    /// - No attempt has succeeded on the node since.
    /// - Few other nodes fail: a network share that hangs briefly makes jobs fail on all nodes.
    fn count_against_node(&mut self, context: &mut Context, job: JobId, failure: &FailureOnNode) {
        let Some(node) = self.nodes.get(failure.node) else { return };
        let is_still_failing = node
            .failure_streak_first_and_last_ms
            .is_some_and(|(since_ms, _)| since_ms <= failure.failed_at_ms);
        // A missing path does not count against the node: only the jobs that need that path avoid
        // it.
        let required_paths = self.jobs[job].compiled.required_paths.as_ref();
        let lacks_path = required_paths
            .is_some_and(|required_paths| required_paths.missing_path(failure.cause).is_some());
        if !is_still_failing || !is_fault_ambiguous(failure.cause) || lacks_path {
            return;
        }
        // Count one failure per job and, if there are several users, per owner: a single user must
        // not be able to take nodes from the others, by mistake or on purpose.
        let owner_of = |id: JobId| self.jobs.get(id).map(|job| job.owner);
        let has_other_users = self.principals.len() - self.services.len() > 1;
        let is_same_job_or_owner = |other_job: JobId| {
            other_job == job || has_other_users && owner_of(other_job) == owner_of(job)
        };
        let mut recent_faults = node.recent_faults.clone();
        recent_faults.retain(|(other_job, at_ms)| {
            !is_same_job_or_owner(*other_job) && is_recent(*at_ms, context.now_ms)
        });
        recent_faults.push((job, context.now_ms));
        let has_enough_failures = recent_faults.len() >= FAILED_JOBS_TO_CORDON;
        let jobs: Vec<JobId> = recent_faults.iter().map(|(job, _)| *job).collect();
        self.nodes[failure.node].recent_faults = recent_faults;
        let has_failed_recently =
            |(_, last_failure_at_ms)| is_recent(last_failure_at_ms, context.now_ms);
        let is_failing =
            |node: &Node| node.failure_streak_first_and_last_ms.is_some_and(has_failed_recently);
        if has_enough_failures && !self.is_widespread(failure.node, is_failing) {
            let reason_key = cordon::jobs_failed_only_here_key(&jobs, failure.cause);
            self.cordon_node(context, failure.node, reason_key);
        }
    }

    /// Records that a node was lost or powered off while it ran the allocations for which
    /// `is_affected` holds. Repeated losses cordon the node.
    pub(super) fn record_node_loss(
        &mut self,
        context: &mut Context,
        id: NodeId,
        is_affected: impl Fn(&State, &Allocation) -> bool,
    ) {
        let now_ms = context.now_ms;
        if self.feature_level >= feature::replay::FLEET_LEASES {
            self.nodes[id].last_loss_at_ms = Some(now_ms);
        }
        let mut lost_attempts = Vec::new();
        for allocation_id in self.allocations_on(id) {
            let allocation = &self.allocations[allocation_id];
            let is_ended_by_loss =
                allocation.stop_cause.is_none() || self.stop_may_be_caused_by_node(allocation, id);
            if is_ended_by_loss && is_affected(self, allocation) {
                // Only the current task has failed, not those that wait behind it in the chain.
                let to_first_task = |link: &ChainLink| ChainLink {
                    tasks: TaskRange::one(link.tasks.first),
                    ..*link
                };
                let Chain(remaining_links) = allocation.remaining_chain();
                lost_attempts.extend(
                    remaining_links.first().map(|link| (allocation.job, to_first_task(link))),
                );
            }
        }
        if self.feature_level < feature::replay::NODE_FAULTS || lost_attempts.is_empty() {
            return;
        }
        for (job, link) in &lost_attempts {
            self.record_job_failure(now_ms, id, *job, link, ExitCause::NodeLost);
            self.record_incident(context, id, IncidentKind::Lost, Some(*job));
        }
        let loss_times_ms = self.nodes[id].loss_times_ms.get_or_insert_default();
        loss_times_ms.retain(|at_ms| is_recent(*at_ms, now_ms));
        loss_times_ms.push(now_ms);
        let loss_count = loss_times_ms.len();
        // Many simultaneous losses indicate a network or power failure, even if most of those nodes
        // were idle.
        let was_lost_recently = |node: &Node| {
            let last_busy_loss_at_ms = node.loss_times_ms.iter().flatten().last().copied();
            let last_loss_at_ms = node.last_loss_at_ms.or(last_busy_loss_at_ms);
            last_loss_at_ms.is_some_and(|at_ms| is_recent(at_ms, now_ms))
        };
        if loss_count >= NODE_LOSSES_MAX && !self.is_widespread(id, was_lost_recently) {
            let window_minutes = NODE_FAILURE_WINDOW_MS / 60_000;
            let reason_key = cordon::lost_repeatedly_key(loss_count, window_minutes);
            self.cordon_node(context, id, reason_key);
        }
    }

    /// Records a node's previous boot, and cordons the node if it is cloned. One machine never
    /// returns to an earlier boot id. So if the node reports the ids A, B and then A again, a
    /// machine was copied together with its agent's directory. Each copy's inventory then appears
    /// to be a reboot of the node, which ends the other copy's attempts.
    pub(super) fn record_boot(&mut self, context: &mut Context, id: NodeId, inventory: &Inventory) {
        let node = &mut self.nodes[id];
        let old_inventory = &node.inventory;
        if self.feature_level < feature::replay::NODE_FAULTS
            || old_inventory.boot_id.is_same_boot(inventory.boot_id)
        {
            return;
        }
        let boot_before_last = node
            .previous_boot
            .replace((old_inventory.boot_id, old_inventory.address.as_str().into()));
        if boot_before_last.is_none_or(|(boot, _)| !boot.is_same_boot(inventory.boot_id)) {
            return;
        }
        let addresses: [Box<str>; 2] =
            [inventory.address.as_str().into(), old_inventory.address.as_str().into()];
        let [new_address, old_address] = &addresses;
        let reason_key = cordon::cloned_identity_key(new_address, old_address);
        self.cordon_node(context, id, reason_key.clone());
        // Even if the node was already cordoned for another reason, show the cloning as the reason,
        // and postpone the health check: the cordon must last as long as the two machines keep
        // alternating.
        if let Some(cordon) = &mut self.nodes[id].cordon_details {
            cordon.reason_key = reason_key.into();
            cordon.duplicate_addresses = Some(addresses);
        }
        self.schedule_cordon_health_check(context, id);
    }

    /// Whether a problem affects so many other nodes that the node `id` is not its cause.
    pub(super) fn is_widespread(&self, id: NodeId, is_affected: impl Fn(&Node) -> bool) -> bool {
        let affected_others =
            self.nodes.iter().filter(|(other_id, node)| *other_id != id && is_affected(node));
        let affected_other_count = affected_others.count();
        let node_count = self.nodes.len();
        // If no other node is affected, the problem is specific to this one. The exception is a
        // single-node cluster, where any problem counts as widespread.
        let is_only_affected_node = affected_other_count == 0 && node_count > 1;
        !is_only_affected_node
            && (affected_other_count + 1) * WIDESPREAD_PROBLEM_ONE_IN > node_count
    }

    /// Adds a failure that is the node's fault to its `recent_faults`. A success clears that list.
    /// Cordons a node that has caused consecutive failures of several jobs, so that it cannot use
    /// up the retries of all other jobs.
    fn update_recent_faults(
        &mut self,
        context: &mut Context,
        id: NodeId,
        job: JobId,
        cause: ExitCause,
    ) {
        let now_ms = context.now_ms;
        if cause.is_success() {
            let node = &self.nodes[id];
            if !node.recent_faults.is_empty() || node.cordon_count > 0 && !node.is_cordoned {
                let node = &mut self.nodes[id];
                node.recent_faults.clear();
                node.cordon_count = 0;
            }
            return;
        }
        let is_below_node_faults_level = self.feature_level < feature::replay::NODE_FAULTS;
        let blames_node = if is_below_node_faults_level {
            legacy_blames_node(cause)
        } else {
            cause.blames_node()
        };
        let is_explained_by_disk_pressure = is_cause_that_nodes_handle(self.feature_level, cause)
            && self.nodes[id].has_reported_or_may_report_disk_pressure(now_ms);
        // The mutant also counts users' errors, such as a misspelled program name, against the
        // node.
        if (!blames_node || is_explained_by_disk_pressure) && !mutant!("user_error_blames_node") {
            return;
        }
        let node = &mut self.nodes[id];
        node.recent_faults
            .retain(|(other_job, at_ms)| *other_job != job && is_recent(*at_ms, now_ms));
        node.recent_faults.push((job, now_ms));
        if node.recent_faults.len() < FAILED_JOBS_TO_CORDON {
            return;
        }
        let jobs: Vec<JobId> = node.recent_faults.iter().map(|(job, _)| *job).collect();
        let reason_key = cordon::jobs_failed_key(&jobs, cause);
        self.cordon_node(context, id, reason_key);
    }

    /// Cordons a node until it passes a health check. Does nothing if it is already cordoned.
    /// `reason_key` encodes the reason in a form that is the same in every version.
    pub(super) fn cordon_node(&mut self, context: &mut Context, id: NodeId, reason_key: String) {
        let node = &mut self.nodes[id];
        if node.is_cordoned {
            return;
        }
        let since_wall_ms = context.wall_ms;
        node.is_cordoned = true;
        node.cordon_count = node.cordon_count.saturating_add(1);
        node.cordon_details = Some(Cordon {
            reason_key: reason_key.into(),
            since_wall_ms,
            // `schedule_cordon_health_check` sets this time below.
            check_at_ms: 0,
            duplicate_addresses: None,
        });
        self.schedule_cordon_health_check(context, id);
        context.emit_changed(Object::Node(id));
        self.recall_unstarted_tasks_on_node(context, id);
    }
}

impl Node {
    /// Whether the node reports disk pressure, or still has time to report it. If attempts run out
    /// of space and the node reports nothing in time, the cause is one that the node cannot detect,
    /// such as a disk quota. Such a node must be cordoned, or it would keep receiving work.
    fn has_reported_or_may_report_disk_pressure(&self, now_ms: u64) -> bool {
        let is_disk_pressure =
            |condition: &Condition| condition.kind == ConditionKind::DiskPressure;
        let failing_since_ms = self
            .failure_streak_first_and_last_ms
            .map_or(now_ms, |(first_failure_at_ms, _)| first_failure_at_ms);
        self.inventory.conditions.iter().any(is_disk_pressure)
            || now_ms < failing_since_ms + DISK_REPORT_TIMEOUT_MS
    }
}

/// Whether `at_ms` is within the last `NODE_FAILURE_WINDOW_MS`.
fn is_recent(at_ms: u64, now_ms: u64) -> bool {
    at_ms.saturating_add(NODE_FAILURE_WINDOW_MS) > now_ms
}

/// Whether a failure originated on the node, by the fault of either the node or the job. That
/// excludes attempts that were stopped by request or with their gang, and failures that the
/// coordinators caused, which affect all nodes alike.
fn is_local_failure(cause: ExitCause) -> bool {
    let lease_expired = ExitCause::Lost(LostReason::LeaseExpired);
    let code_lost = ExitCause::PrepareFailed(PrepareStep::CodeLost);
    let cluster_causes = [
        ExitCause::StoppedWithGang,
        lease_expired,
        code_lost,
        crate::retry::IMAGE_CREDENTIALS_EXPIRED,
        crate::retry::SECRET_KEY_LOST,
    ];
    matches!(cause.fault(), Fault::User | Fault::Infra) && !cluster_causes.contains(&cause)
}

/// Whether the node handles this cause of failure itself: it reports a health condition, refuses
/// new work, and reports its recovery. Attempts that failed just before that report are no reason
/// to cordon it.
fn is_cause_that_nodes_handle(feature_level: FeatureLevel, cause: ExitCause) -> bool {
    feature_level >= feature::replay::REQUIRED_PATHS
        && cause == ExitCause::PrepareFailed(PrepareStep::Disk)
}

/// Whether the cause could be the fault of either the node or the job, so that only a success
/// elsewhere can decide. This excludes the stop of an agent or a node, which is the fault of
/// neither, and the loss of a node, which `record_node_loss` counts.
fn is_fault_ambiguous(cause: ExitCause) -> bool {
    cause.fault() == Fault::User || matches!(cause, ExitCause::PrepareFailed(_))
}

/// Whether a cause counts against its node below the feature level `NODE_FAULTS`. This includes
/// some causes that are reported as the user's fault.
fn legacy_blames_node(cause: ExitCause) -> bool {
    match cause {
        ExitCause::GpuFault(_)
        | ExitCause::NodeOutOfMemory
        | ExitCause::DiskFull
        | ExitCause::StartFailed(_)
        | ExitCause::Lost(_) => true,
        ExitCause::PrepareFailed(step) => step.fault() == Fault::Infra,
        ExitCause::Exited(_)
        | ExitCause::Signaled(_)
        | ExitCause::OutOfMemory
        | ExitCause::TimedOut
        | ExitCause::Preempted
        | ExitCause::Drained
        | ExitCause::Suspended
        | ExitCause::PlannedEvent
        | ExitCause::Resized
        | ExitCause::Requeued
        | ExitCause::Cancelled
        | ExitCause::DependencyFailed
        | ExitCause::NodeLost
        | ExitCause::InputMissing(_)
        | ExitCause::WritesLost
        | ExitCause::Stalled
        | ExitCause::StoppedWithGang => false,
    }
}
