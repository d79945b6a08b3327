//! Scheduler settings, fair-share accounts, alternatives and idle GPUs.

mod preemption;
mod reservation;

use super::Context;
use super::validation::{between, duration_between};
use crate::command::{Object, Rejection, Reply};
use crate::limits::{
    BACKFILL_DEPTH_MAX, DURATION_MS_MAX, LABEL_BYTES_MAX, TOPOLOGY_LEVELS_MAX, WEIGHT_MAX,
};
use crate::sharing::{Account, Entitlement, QueuePolicy, SchedulerSettings, SharingCommand, cost};
use crate::state::{Holding, Payers, State};
use crate::{feature, mutant};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, WorkspaceId};

/// The reason of the hold on an idle job. Coordinators hash it, so it cannot be reworded.
const IDLE_REASON: &str = "its GPUs were idle for longer than its queue allows";

/// Checks a queue's scheduling settings.
pub(super) fn check_policy(policy: &QueuePolicy) -> Result<(), Rejection> {
    between("backfill_depth", policy.backfill_depth, 1, BACKFILL_DEPTH_MAX)?;
    duration_between("aging_ms", policy.aging_ms.unwrap_or(0), 0, DURATION_MS_MAX)?;
    duration_between("min_run_ms", policy.min_run_ms, 0, DURATION_MS_MAX)?;
    let idle = policy.idle_gpus;
    between("idle_gpu_below_percent", idle.below_percent, 1, 100)?;
    duration_between("idle_gpu_stop_ms", idle.stop_ms, 0, DURATION_MS_MAX)?;
    duration_between("idle_gpu_warn_ms", idle.warn_ms, 0, DURATION_MS_MAX)?;
    if idle.stop_ms > 0 && idle.warn_ms >= idle.stop_ms {
        return Err(Rejection::invalid("idle_gpu_warn", crate::detail::warning_after_stop()));
    }
    Ok(())
}

impl State {
    pub(super) fn run_sharing(
        &mut self,
        context: &mut Context,
        command: &SharingCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            SharingCommand::Configure(settings) => self.configure_scheduler(context, settings)?,
            SharingCommand::Entitle(workspace, entitlement) => {
                self.check_workspace_exists(*workspace)?;
                between("weight", entitlement.weight, 1, WEIGHT_MAX)?;
                if *entitlement == Entitlement::default() {
                    self.sharing.entitlements.remove(workspace);
                } else {
                    self.sharing.entitlements.insert(*workspace, *entitlement);
                }
                context.changed(Object::Workspace(*workspace));
            }
            SharingCommand::Reserve(request) => self.reserve(context, request)?,
            SharingCommand::Unreserve(name) => self.unreserve(context, name)?,
            SharingCommand::MarkIdle(id, since_ms) => {
                if let Some(allocation) = self.allocations.get_mut(*id) {
                    allocation.idle_since_ms = *since_ms;
                    context.changed(Object::Job(allocation.job));
                }
            }
            SharingCommand::StopIdle(id) => self.stop_idle(context, *id)?,
        }
        Ok(Reply::Done)
    }

    fn configure_scheduler(
        &mut self,
        context: &mut Context,
        settings: &SchedulerSettings,
    ) -> Result<(), Rejection> {
        duration_between("half_life_ms", settings.half_life_ms, 1_000, DURATION_MS_MAX)?;
        between("topology levels", settings.topology.len(), 0, TOPOLOGY_LEVELS_MAX)?;
        for level in &settings.topology {
            between("length of a topology level", level.len(), 1, LABEL_BYTES_MAX)?;
        }
        let half_life_ms = self.sharing.settings.half_life_ms;
        for (key, account) in self.sharing.accounts.clone().iter() {
            self.sharing.accounts.insert(*key, account.advanced(context.now_ms, half_life_ms));
        }
        self.sharing.settings = settings.clone();
        context.changed(Object::Definition);
        Ok(())
    }

    /// Stops an attempt whose GPUs are idle. Also holds its job, since the next attempt would be
    /// just as idle.
    fn stop_idle(&mut self, context: &mut Context, id: AllocationId) -> Result<(), Rejection> {
        let running = self.allocations.get(id).filter(|allocation| allocation.cause.is_none());
        if let Some(job) =
            running.and_then(|allocation| allocation.idle_since_ms.and(Some(allocation.job)))
        {
            self.hold(context, job, IDLE_REASON)?;
            self.begin_stop(context, id, ExitCause::Suspended);
        }
        Ok(())
    }

    /// Counts resources toward quotas and fair share.
    pub(super) fn count_running(&mut self, payers: &Payers, added: &Holding) {
        self.holdings.add(payers, added);
        if self.feature_level >= feature::SHARING {
            self.sharing.charge(payers, self.now_ms(), |sum| sum.wrapping_add(cost(added)));
        }
    }

    /// The reverse of [`State::count_running`].
    pub(super) fn count_released(&mut self, payers: &Payers, released: &Holding) {
        self.holdings.take_off(payers, released);
        if self.feature_level >= feature::SHARING {
            self.sharing.charge(payers, self.now_ms(), |sum| sum.wrapping_sub(cost(released)));
        }
    }

    /// Opens accounts for the attempts that were running before the upgrade.
    pub(super) fn begin_fair_share(&mut self) {
        let now_ms = self.now_ms();
        for (_, allocation) in self.allocations.iter() {
            let payers = State::payers(&self.jobs[allocation.job]);
            let held = allocation.holding();
            self.sharing.charge(&payers, now_ms, |sum| sum.wrapping_add(cost(&held)));
        }
    }

    /// Removes the accounts of a workspace.
    pub(super) fn close_accounts(&mut self, workspace: WorkspaceId) {
        self.sharing.entitlements.remove(&workspace);
        let accounts = self.sharing.accounts.clone();
        for (key, _) in
            accounts.range((workspace, None)..).take_while(|(key, _)| key.0 == workspace)
        {
            self.sharing.accounts.remove(key);
        }
    }

    /// Restarts the aging period of a job's owner.
    pub(super) fn note_promotion(&mut self, id: JobId) {
        let job = &self.jobs[id];
        let now_ms = self.now_ms();
        let account = self.sharing.accounts.get_mut(&(job.workspace, Some(job.owner)));
        if let Some(Account { promoted_ms, .. }) = account.filter(|_| !mutant!("always_promoted")) {
            *promoted_ms = now_ms;
        }
    }

    /// Whether a job may switch to another of its shapes: nothing runs or is held for it.
    #[must_use]
    pub fn may_switch_shape(&self, id: JobId) -> bool {
        let job = &self.jobs[id];
        !job.plan.any_of.is_empty()
            && job.plan.sizing.is_none()
            && job.allocations == 0
            && job.ended.is_none()
            && self.feature_level >= feature::SHARING
            && self.repairs_of(id).next().is_none()
            && self.preemptions_for(id).next().is_none()
    }

    /// A copy of the state in which jobs have switched to the chosen shapes.
    #[must_use]
    pub fn with_alternatives(&self, choices: &[(JobId, u8)]) -> State {
        let mut copy = self.clone();
        choices.iter().for_each(|(job, position)| copy.switch_shape(*job, *position));
        copy
    }

    pub(super) fn switch_shape(&mut self, id: JobId, position: u8) {
        let job = self.jobs.get(id).filter(|_| self.may_switch_shape(id));
        let Some(plan) = job.and_then(|job| job.plan.with_alternative(position)) else { return };
        let shape = self.shapes.acquire(&plan.shape);
        let job = &mut self.jobs[id];
        job.plan = plan.into();
        job.revision += 1;
        self.shapes.release(std::mem::replace(&mut job.shape, shape));
    }
}
