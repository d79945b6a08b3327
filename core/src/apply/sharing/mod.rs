//! Applies the commands that divide a cluster among workspaces: scheduler settings, entitlements (a
//! workspace's fair-share weight and guarantee) and reservations. Further commands mark and stop
//! attempts with idle GPUs.
//!
//! Also keeps the fair-share accounts, and switches a job among its alternative task shapes
//! (`any_of` in a job file).

mod gpu_models;
mod operator_locks;
mod preemption;
mod promise;
mod queue_rules;
mod reservation;
mod reservation_nodes;
mod waiting;

pub(super) use queue_rules::check_queue_rules;

use super::Context;
use super::validation::{check_duration_range, check_range};
use crate::command::{Object, Rejection, Reply};
use crate::limits::{
    BACKFILL_DEPTH_MAX, DURATION_MS_MAX, FAIR_SHARE_WEIGHT_MAX, LABEL_BYTES_MAX,
    TOPOLOGY_LEVELS_MAX,
};
use crate::sharing::{
    Entitlement, QueuePolicy, SchedulerSettings, SharingCommand, UsageAccount, fair_share_cost,
};
use crate::state::{QuotaSubjects, QuotaUsage, State};
use crate::{feature, mutant};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, WorkspaceId};

/// The reason that is stored when a job is held (as by `yard hold`) for its idle GPUs. Coordinators
/// hash it, so it cannot be reworded.
const IDLE_HOLD_REASON: &str = "its GPUs were idle for longer than its queue allows";

/// Validates a queue's scheduling settings.
pub(super) fn check_queue_policy(policy: &QueuePolicy) -> Result<(), Rejection> {
    check_range("backfill_depth", policy.backfill_depth, 1, BACKFILL_DEPTH_MAX)?;
    check_duration_range("aging_ms", policy.aging_ms.unwrap_or(0), 0, DURATION_MS_MAX)?;
    check_duration_range("min_run_ms", policy.min_run_ms, 0, DURATION_MS_MAX)?;
    let idle_gpus = policy.idle_gpus;
    check_range("idle_gpu_below_percent", idle_gpus.threshold_percent, 1, 100)?;
    check_duration_range("idle_gpu_stop_ms", idle_gpus.stop_timeout_ms, 0, DURATION_MS_MAX)?;
    check_duration_range("idle_gpu_warn_ms", idle_gpus.warn_timeout_ms, 0, DURATION_MS_MAX)?;
    if idle_gpus.stop_timeout_ms > 0 && idle_gpus.warn_timeout_ms >= idle_gpus.stop_timeout_ms {
        return Err(Rejection::invalid("idle_gpu_warn", crate::detail::warning_after_stop()));
    }
    Ok(())
}

impl State {
    pub(super) fn apply_sharing_command(
        &mut self,
        context: &mut Context,
        command: &SharingCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            SharingCommand::Configure(settings) => self.configure_scheduler(context, settings)?,
            SharingCommand::SetEntitlement(workspace, entitlement) => {
                self.check_workspace_exists(*workspace)?;
                check_range("weight", entitlement.weight, 1, FAIR_SHARE_WEIGHT_MAX)?;
                if *entitlement == Entitlement::default() {
                    self.sharing.entitlements.remove(workspace);
                } else {
                    self.sharing.entitlements.insert(*workspace, *entitlement);
                }
                context.emit_changed(Object::Workspace(*workspace));
            }
            SharingCommand::Reserve(request) => self.add_reservation(context, request)?,
            SharingCommand::Unreserve(name) => self.remove_reservation(context, name)?,
            SharingCommand::MarkIdle(id, idle_since_ms) => {
                if let Some(allocation) = self.allocations.get_mut(*id) {
                    allocation.gpus_idle_since_ms = *idle_since_ms;
                    context.emit_changed(Object::Job(allocation.job));
                }
            }
            SharingCommand::StopIdle(id) => self.stop_idle_attempt(context, *id)?,
            SharingCommand::EnableRecommendedRules => self.enable_recommended_rules(context),
            SharingCommand::SetModelGuarantee { workspace, gpu_model, gpu_parts } => {
                self.set_model_guarantee(context, *workspace, gpu_model, *gpu_parts)?
            }
            SharingCommand::SetModelQuota { scope, gpu_model, gpu_parts } => {
                self.set_model_quota(context, *scope, gpu_model, *gpu_parts)?
            }
        }
        Ok(Reply::Done)
    }

    fn configure_scheduler(
        &mut self,
        context: &mut Context,
        settings: &SchedulerSettings,
    ) -> Result<(), Rejection> {
        let half_life_ms_min = 1_000;
        check_duration_range(
            "half_life_ms",
            settings.half_life_ms,
            half_life_ms_min,
            DURATION_MS_MAX,
        )?;
        check_range("topology levels", settings.topology_labels.len(), 0, TOPOLOGY_LEVELS_MAX)?;
        for topology_label in &settings.topology_labels {
            check_range("length of a topology level", topology_label.len(), 1, LABEL_BYTES_MAX)?;
        }
        // Usage until now must decay at the old rate, so bring all accounts up to date before the
        // change.
        let old_half_life_ms = self.sharing.settings.half_life_ms;
        for (key, account) in self.sharing.accounts.clone().iter() {
            self.sharing
                .accounts
                .insert(*key, account.advanced_to(context.now_ms, old_half_life_ms));
        }
        self.sharing.settings = settings.clone();
        context.emit_changed(Object::ConfigEntry);
        Ok(())
    }

    /// Stops an attempt whose GPUs are marked idle. Also holds its job, since the next attempt
    /// would be just as idle.
    fn stop_idle_attempt(
        &mut self,
        context: &mut Context,
        id: AllocationId,
    ) -> Result<(), Rejection> {
        let Some(allocation) = self.allocations.get(id) else { return Ok(()) };
        let is_stopping = allocation.stop_cause.is_some();
        if !is_stopping && allocation.gpus_idle_since_ms.is_some() {
            let job_id = allocation.job;
            self.hold_job(context, job_id, IDLE_HOLD_REASON)?;
            self.begin_stop(context, id, ExitCause::Suspended);
        }
        Ok(())
    }

    /// Adds newly allocated resources to the quota totals of a job's queue, workspace and owner,
    /// and to the fair-share accounts of its workspace and owner.
    pub(super) fn charge_resources(
        &mut self,
        quota_subjects: &QuotaSubjects,
        added_usage: &QuotaUsage,
    ) {
        self.quota_table.add(quota_subjects, added_usage);
        if self.feature_level >= feature::replay::SHARING {
            self.sharing.update_cost_rate(quota_subjects, self.now_ms(), |cost_rate| {
                cost_rate.wrapping_add(fair_share_cost(added_usage))
            });
        }
    }

    /// Stops charging released resources: the reverse of [`State::charge_resources`].
    pub(super) fn stop_charging_resources(
        &mut self,
        quota_subjects: &QuotaSubjects,
        released_usage: &QuotaUsage,
    ) {
        self.quota_table.subtract(quota_subjects, released_usage);
        if self.feature_level >= feature::replay::SHARING {
            self.sharing.update_cost_rate(quota_subjects, self.now_ms(), |cost_rate| {
                cost_rate.wrapping_sub(fair_share_cost(released_usage))
            });
        }
    }

    /// Opens fair-share accounts for the running attempts, when the feature level is raised to
    /// `SHARING`.
    pub(super) fn begin_fair_share(&mut self) {
        let now_ms = self.now_ms();
        for (_, allocation) in self.allocations.iter() {
            let quota_subjects = State::quota_subjects(&self.jobs[allocation.job]);
            let quota_usage = allocation.quota_usage();
            self.sharing.update_cost_rate(&quota_subjects, now_ms, |cost_rate| {
                cost_rate.wrapping_add(fair_share_cost(&quota_usage))
            });
        }
    }

    /// Removes a workspace's entitlement, guarantees per GPU model, and fair-share accounts.
    pub(super) fn remove_fair_share_records(&mut self, workspace: WorkspaceId) {
        self.sharing.entitlements.remove(&workspace);
        self.sharing.model_guarantees.remove(&workspace);
        let accounts = self.sharing.accounts.clone();
        let workspace_accounts = accounts
            .range((workspace, None)..)
            .take_while(|((account_workspace, _), _)| *account_workspace == workspace);
        for (key, _) in workspace_accounts {
            self.sharing.accounts.remove(key);
        }
    }

    /// Records that a promoted job has just been placed. A job is *promoted* when its long wait
    /// moves it ahead of other jobs (aging). The placement restarts the aging period of its owner.
    pub(super) fn record_aging_promotion(&mut self, id: JobId) {
        let job = &self.jobs[id];
        let now_ms = self.now_ms();
        let account = self.sharing.accounts.get_mut(&(job.workspace, Some(job.owner)));
        if let Some(UsageAccount { promoted_at_ms, .. }) =
            account.filter(|_| !mutant!("always_promoted"))
        {
            *promoted_at_ms = now_ms;
        }
    }

    /// Whether a job may switch to another of its alternative shapes. It must be unfinished, have
    /// no spares or elastic size, and have no allocation, repair or preemption in progress.
    #[must_use]
    pub fn may_switch_shape(&self, id: JobId) -> bool {
        let job = &self.jobs[id];
        let has_spares_or_elastic_size = job.compiled.sizing.is_some();
        !job.compiled.other_shapes.is_empty()
            && !has_spares_or_elastic_size
            && job.allocation_count == 0
            && job.finished_at.is_none()
            && self.feature_level >= feature::replay::SHARING
            && self.repairs_of(id).next().is_none()
            && self.preemptions_for(id).next().is_none()
    }

    /// A copy of the state in which jobs have switched shapes. Each choice is a job, and the index
    /// of its new shape among its alternatives.
    #[must_use]
    pub fn copy_with_switched_shapes(&self, choices: &[(JobId, u8)]) -> State {
        let mut copy = self.clone();
        for &(job, shape_index) in choices {
            copy.switch_shape(job, shape_index);
        }
        copy
    }

    /// Switches a job to its alternative at `shape_index`, if the job may switch. Index 0 is the
    /// job's first choice, and the entries of `any_of` have the indices from 1 on.
    pub(super) fn switch_shape(&mut self, id: JobId, shape_index: u8) {
        let job = self.jobs.get(id).filter(|_| self.may_switch_shape(id));
        let Some(compiled) = job.and_then(|job| job.compiled.with_alternative(shape_index)) else {
            return;
        };
        let shape_id = self.task_shapes.intern(&compiled.shape);
        let job = &mut self.jobs[id];
        job.compiled = compiled.into();
        job.revision += 1;
        self.task_shapes.release(std::mem::replace(&mut job.task_shape_id, shape_id));
    }
}
