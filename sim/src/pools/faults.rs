//! The actions of users and operators, and the faults that are injected at random times.

use super::agents::Defect;
use super::scenario::{self, FAULTS_END_AT_MS, HOURLY_PRICE_MICROS, MINUTE_MS, SECOND_MS};
use super::world::{ADMIN, Event, World};
use yard_common::id::{QueueId, WorkspaceId};
use yard_core::command::{Command, JobCommand, JobSubmission};
use yard_core::job::CompiledJob;
use yard_core::provision::{
    BudgetKey, BudgetLevel, BudgetPeriod, BudgetScope, BudgetSettings, DrainPolicy,
    ProvisionCommand, ProvisioningSettings, RebootOrRemovalReason, VmState,
};

impl World {
    pub(super) fn submit_random_job(&mut self) {
        let pool = self.rng.pick(&self.pool_ids);
        let compiled = scenario::random_job(&mut self.rng, pool);
        self.submit_job(compiled);
    }

    pub(super) fn submit_job(&mut self, compiled: CompiledJob) {
        let workspace = WorkspaceId(0);
        let queue = QueueId(0);
        let submission =
            JobSubmission { workspace, queue, experiment: None, compiled, spec: "{}".into() };
        if self.leader.is_up {
            self.count_coverage("jobs");
            self.apply_expecting_success(
                ADMIN,
                &Command::Job(JobCommand::Submit(Box::new(submission))),
            );
        }
    }

    pub(super) fn inject_fault(&mut self) {
        let instance_index = self.rng.pick(&[0, 1]);
        // The width of each range is the weight of its fault.
        match self.rng.below(40) {
            0..=13 => self.inject_vm_fault(),
            14..=16 => self.crash_provider(instance_index),
            17..=19 => {
                self.count_coverage("provider_cut");
                let detection_delay_ms = self.draw_fault_duration_ms(SECOND_MS, 2 * MINUTE_MS);
                self.disconnect_provider(instance_index, detection_delay_ms);
            }
            20..=22 => self.crash_leader(),
            // Take a backup.
            23..=26 => self.leader.backups.push(self.state.clone()),
            // Restore a random backup.
            27 | 28 if !self.leader.backups.is_empty() && self.leader.is_up => {
                let backup_index = self.rng.below(self.leader.backups.len() as u64) as usize;
                self.leader.pending_restore = Some(self.leader.backups.swap_remove(backup_index));
                self.count_coverage("restore");
                self.crash_leader();
            }
            29 | 30 => {
                self.cloud.throttling_ends_at_ms =
                    self.now_ms + self.draw_fault_duration_ms(SECOND_MS, 10 * MINUTE_MS);
            }
            31 | 32 => {
                let offerings: Vec<_> = self.scenario.pools[0].offerings().collect();
                let offering = offerings[self.rng.below(offerings.len() as u64) as usize].clone();
                let ends_at_ms =
                    self.now_ms + self.draw_fault_duration_ms(5 * MINUTE_MS, 40 * MINUTE_MS);
                self.cloud.shortage_ends_at_ms.insert(offering, ends_at_ms);
            }
            // The coordinators have no disk space for evacuated outputs.
            33 | 34 => {
                self.disk_full_ends_at_ms =
                    self.now_ms + self.draw_fault_duration_ms(5 * MINUTE_MS, 40 * MINUTE_MS)
            }
            35 => {
                self.count_coverage("partition");
                self.partition_ends_at_ms =
                    self.now_ms + self.draw_fault_duration_ms(2 * MINUTE_MS, 50 * MINUTE_MS);
                self.wake_agents(SECOND_MS);
            }
            36 | 37 => self.resize_pool(),
            38 => self.remove_machine(),
            39 => self.cancel_newest_job(),
            _ => (),
        }
    }

    /// Simulates `yard budget set`, with a limit that most runs reach.
    pub(super) fn set_budget(&mut self) {
        let scopes = [BudgetScope::Pool(self.pool_ids[0]), BudgetScope::Workspace(WorkspaceId(0))];
        let key = BudgetKey { scope: self.rng.pick(&scopes), period: BudgetPeriod::Day };
        let settings = BudgetSettings {
            limit_micros: self.rng.between(0, HOURLY_PRICE_MICROS),
            warn_percent: 80,
            stops_jobs: self.rng.chance_permille(500),
            webhook: None,
        };
        self.apply_expecting_success(
            ADMIN,
            &Command::Provision(ProvisionCommand::SetBudget(key, Some(settings))),
        );
    }

    /// Restores a pool's original settings, if they were changed. Also removes the budget, if the
    /// injection of faults stopped more than a minute ago.
    pub(super) fn reset_pool_settings_and_budget(&mut self, pool_index: usize) {
        let budget = self.state.spending.budgets.first().map(|(key, budget)| (*key, budget.level));
        if let Some((key, level)) = budget.filter(|_| self.now_ms > FAULTS_END_AT_MS + MINUTE_MS) {
            if level == BudgetLevel::Exhausted {
                self.count_coverage("budget_exhausted");
            }
            self.apply_expecting_success(
                ADMIN,
                &Command::Provision(ProvisionCommand::SetBudget(key, None)),
            );
        }
        let settings = self.scenario.pools[pool_index].clone();
        if self
            .state
            .managed_pools
            .get(&self.pool_ids[pool_index])
            .is_some_and(|pool| pool.settings != settings)
        {
            let should_remeasure = None;
            self.configure_pool(pool_index, settings, should_remeasure);
        }
    }

    /// Injects a fault into a random running VM of the cluster.
    fn inject_vm_fault(&mut self) {
        let indexed_vms = self.cloud.vms.iter().enumerate();
        let running_vms =
            indexed_vms.filter(|(_, vm)| vm.cluster == self.cluster_id && vm.is_running());
        let running_indexes: Vec<usize> = running_vms.map(|(index, _)| index).collect();
        if running_indexes.is_empty() {
            return;
        }
        let vm_index = self.rng.pick(&running_indexes);
        self.wake_agents(SECOND_MS);
        if self.cloud.vms[vm_index].is_spot && self.rng.chance_permille(700) {
            let notice_period_ms = self.rng.pick(&[0, 0, 30 * SECOND_MS, 2 * MINUTE_MS]);
            self.count_coverage(if notice_period_ms > 0 {
                "reclaim_with_notice"
            } else {
                "reclaim_without_notice"
            });
            if notice_period_ms > 0 {
                self.cloud.vms[vm_index]
                    .guest
                    .reclaim_at_ms
                    .get_or_insert(self.now_ms + notice_period_ms);
            }
            return self.schedule_after(notice_period_ms, Event::ReclaimVm(vm_index));
        }
        self.record_vm_fault(vm_index);
        let external_change_permille = 150;
        if self.draw_fault("stopped_from_outside", external_change_permille) {
            self.set_vm_state(vm_index, VmState::Stopped { was_reclaimed: false });
        } else if self.draw_fault("deleted_from_outside", external_change_permille) {
            self.start_deletion(vm_index);
        } else {
            self.count_coverage("node_failure");
            let defect = self.rng.pick(&[Defect::Hangs, Defect::Unhealthy]);
            let survives_reboot = self.rng.chance_permille(400);
            self.cloud.vms[vm_index].guest.set_defect(defect, survives_reboot);
        }
    }

    /// Simulates `yard pool scale`, and schedules the return to the original settings.
    fn resize_pool(&mut self) {
        let pool_index = self.rng.below(self.pool_ids.len() as u64) as usize;
        let size = self.rng.below(6) as u32;
        let drain_policies = [DrainPolicy::Requeue, DrainPolicy::Wait, DrainPolicy::Terminate];
        let drain_policy = self.rng.pick(&drain_policies);
        self.run_facts.allows_cancelled_jobs |= drain_policy == DrainPolicy::Terminate;
        let original_settings = self.scenario.pools[pool_index].clone();
        self.count_coverage("resize");
        let should_remeasure = None;
        self.configure_pool(
            pool_index,
            ProvisioningSettings {
                machines_min: size,
                machines_max: size,
                drain_policy,
                ..original_settings
            },
            should_remeasure,
        );
        let delay_ms = self.draw_fault_duration_ms(MINUTE_MS, 30 * MINUTE_MS);
        self.schedule_after(delay_ms, Event::ResetPoolSettings(pool_index));
    }

    /// Commits new settings for a pool, unless there is no leader. If `should_remeasure` is
    /// `Some(true)`, the cluster discards the resources that it has measured on the pool's shapes.
    /// `None` does not request that.
    pub(super) fn configure_pool(
        &mut self,
        pool_index: usize,
        settings: ProvisioningSettings,
        should_remeasure: Option<bool>,
    ) {
        let pool = format!("pool{pool_index}");
        let settings = Box::new(settings);
        let configure = ProvisionCommand::ConfigurePool {
            pool,
            new_pool_config: None,
            settings,
            initial_count: 0,
            should_remeasure,
        };
        if self.leader.is_up {
            self.apply_expecting_success(ADMIN, &Command::Provision(configure));
        }
    }

    /// Simulates `yard machine rm`. The state machine refuses it for some machines.
    fn remove_machine(&mut self) {
        let pool = self.rng.pick(&self.pool_ids);
        let Some((machine_id, machine)) = self.state.machines_of(pool).next() else { return };
        let reason = RebootOrRemovalReason::Operator;
        let command = match machine.node {
            Some(_) => ProvisionCommand::Drain {
                machine: machine_id,
                reason,
                drain_policy: DrainPolicy::Requeue,
            },
            None => ProvisionCommand::Delete { machine: machine_id, reason, force: false },
        };
        let _ = self.apply(ADMIN, &Command::Provision(command));
    }

    fn cancel_newest_job(&mut self) {
        let unfinished_jobs = self.state.jobs.iter().filter(|(_, job)| job.finished_at.is_none());
        let Some((job, _)) = unfinished_jobs.last() else { return };
        self.run_facts.allows_cancelled_jobs = true;
        let cancel = JobCommand::Cancel { job, tasks: None, reason: String::new() };
        let _ = self.apply(ADMIN, &Command::Job(cancel));
    }
}
