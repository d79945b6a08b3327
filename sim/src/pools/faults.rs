//! The actions of users and operators, and the faults that are injected at random times.

use super::agents::Defect;
use super::scenario::{self, CALM_MS, MINUTE, PRICE_MICROS, SECOND};
use super::world::{ADMIN, Event, World};
use yard_common::id::{QueueId, WorkspaceId};
use yard_core::command::{Command, JobCommand, Submit};
use yard_core::job::JobPlan;
use yard_core::provision::{
    BudgetKey, BudgetLevel, BudgetPeriod, BudgetScope, BudgetSettings, ProvisionCommand,
    Provisioning, Reason, RunningJobs, VmState,
};

impl World {
    pub(super) fn submit(&mut self) {
        let pool = self.rng.pick(&self.pools);
        let compiled = scenario::job(&mut self.rng, pool);
        self.submit_plan(compiled);
    }

    pub(super) fn submit_plan(&mut self, compiled: JobPlan) {
        let workspace = WorkspaceId(0);
        let queue = QueueId(0);
        let submission =
            Submit { workspace, queue, experiment: None, plan: compiled, spec: "{}".into() };
        if self.leader.is_up {
            self.count("jobs");
            self.must(ADMIN, &Command::Job(JobCommand::Submit(Box::new(submission))));
        }
    }

    pub(super) fn inject_fault(&mut self) {
        let instance_index = self.rng.pick(&[0, 1]);
        // The width of each range is the weight of its fault.
        match self.rng.below(40) {
            0..=13 => self.strike_vm(),
            14..=16 => self.crash_provider(instance_index),
            17..=19 => {
                self.count("provider_cut");
                let detection_delay_ms = self.fault_ms(SECOND, 2 * MINUTE);
                self.cut_provider(instance_index, detection_delay_ms);
            }
            20..=22 => self.depose(),
            // Takes a backup. The next arm restores one.
            23..=26 => self.leader.backups.push(self.state.clone()),
            27 | 28 if !self.leader.backups.is_empty() && self.leader.is_up => {
                let backup_index = self.rng.below(self.leader.backups.len() as u64) as usize;
                self.leader.restoring = Some(self.leader.backups.swap_remove(backup_index));
                self.count("restore");
                self.depose();
            }
            29 | 30 => {
                self.cloud.throttled_until_ms = self.now_ms + self.fault_ms(SECOND, 10 * MINUTE);
            }
            31 | 32 => {
                let offerings: Vec<_> = self.scenario.pools[0].offerings().collect();
                let offering = offerings[self.rng.below(offerings.len() as u64) as usize].clone();
                let ends_at_ms = self.now_ms + self.fault_ms(5 * MINUTE, 40 * MINUTE);
                self.cloud.exhausted.insert(offering, ends_at_ms);
            }
            33 | 34 => self.full_until_ms = self.now_ms + self.fault_ms(5 * MINUTE, 40 * MINUTE),
            35 => {
                self.count("partition");
                self.partition_until_ms = self.now_ms + self.fault_ms(2 * MINUTE, 50 * MINUTE);
                self.wake_agents(SECOND);
            }
            36 | 37 => self.resize(),
            38 => self.remove_machine(),
            39 => self.cancel_job(),
            _ => (),
        }
    }

    /// Simulates `yard budget set`, with a limit that most runs reach.
    pub(super) fn set_budget(&mut self) {
        let scopes = [BudgetScope::Pool(self.pools[0]), BudgetScope::Workspace(WorkspaceId(0))];
        let key = BudgetKey { scope: self.rng.pick(&scopes), period: BudgetPeriod::Day };
        let settings = BudgetSettings {
            limit_micros: self.rng.between(0, PRICE_MICROS),
            warn_percent: 80,
            stops_jobs: self.rng.chance(500),
            webhook: None,
        };
        self.must(ADMIN, &Command::Provision(ProvisionCommand::SetBudget(key, Some(settings))));
    }

    /// Restores a pool's original settings, if they were changed. After the last fault, this also
    /// removes the budget.
    pub(super) fn reconfigure(&mut self, pool_index: usize) {
        let budget = self.state.spending.budgets.first().map(|(key, budget)| (*key, budget.level));
        if let Some((key, level)) = budget.filter(|_| self.now_ms > CALM_MS + MINUTE) {
            if level == BudgetLevel::Exhausted {
                self.count("budget_exhausted");
            }
            self.must(ADMIN, &Command::Provision(ProvisionCommand::SetBudget(key, None)));
        }
        let settings = self.scenario.pools[pool_index].clone();
        if self
            .state
            .managed_pools
            .get(&self.pools[pool_index])
            .is_some_and(|pool| pool.settings != settings)
        {
            self.configure(pool_index, settings, None);
        }
    }

    /// Injects a fault into a random running VM of the cluster.
    fn strike_vm(&mut self) {
        let indexed_vms = self.cloud.vms.iter().enumerate();
        let running_vms = indexed_vms.filter(|(_, vm)| vm.cluster == self.cluster && vm.is_on());
        let running_indexes: Vec<usize> = running_vms.map(|(index, _)| index).collect();
        if running_indexes.is_empty() {
            return;
        }
        let vm_index = self.rng.pick(&running_indexes);
        self.wake_agents(SECOND);
        if self.cloud.vms[vm_index].is_spot && self.rng.chance(700) {
            let notice_period_ms = self.rng.pick(&[0, 0, 30 * SECOND, 2 * MINUTE]);
            self.count(if notice_period_ms > 0 {
                "reclaim_with_notice"
            } else {
                "reclaim_without_notice"
            });
            if notice_period_ms > 0 {
                self.cloud.vms[vm_index]
                    .guest
                    .reclaim_ms
                    .get_or_insert(self.now_ms + notice_period_ms);
            }
            return self.after(notice_period_ms, Event::Reclaim(vm_index));
        }
        self.note_harm(vm_index);
        if self.strikes("stopped_from_outside", 150) {
            self.set_vm_state(vm_index, VmState::Stopped { reclaimed: false });
        } else if self.strikes("deleted_from_outside", 150) {
            self.start_deletion(vm_index);
        } else {
            self.count("node_failure");
            let defect = self.rng.pick(&[Defect::Hangs, Defect::Unhealthy]);
            let survives_reboot = self.rng.chance(400);
            self.cloud.vms[vm_index].guest.set_defect(defect, survives_reboot);
        }
    }

    /// Simulates `yard pool scale`, and schedules the return to the original settings.
    fn resize(&mut self) {
        let pool_index = self.rng.below(self.pools.len() as u64) as usize;
        let size = self.rng.below(6) as u32;
        let policies = [RunningJobs::Requeue, RunningJobs::Wait, RunningJobs::Terminate];
        let running_jobs = self.rng.pick(&policies);
        self.ledger.may_cancel |= running_jobs == RunningJobs::Terminate;
        let original = self.scenario.pools[pool_index].clone();
        self.count("resize");
        self.configure(
            pool_index,
            Provisioning { min: size, max: size, running: running_jobs, ..original },
            None,
        );
        let delay_ms = self.fault_ms(MINUTE, 30 * MINUTE);
        self.after(delay_ms, Event::Reconfigure(pool_index));
    }

    /// Commits new settings for a pool, unless there is no leader. `remeasure` discards the
    /// measured resources of the pool's shapes.
    pub(super) fn configure(
        &mut self,
        pool_index: usize,
        settings: Provisioning,
        remeasure: Option<bool>,
    ) {
        let pool = format!("pool{pool_index}");
        let settings = Box::new(settings);
        let configure =
            ProvisionCommand::Configure { pool, create: None, settings, initial: 0, remeasure };
        if self.leader.is_up {
            self.must(ADMIN, &Command::Provision(configure));
        }
    }

    /// Simulates `yard machine rm`. The state machine refuses it for some machines.
    fn remove_machine(&mut self) {
        let pool = self.rng.pick(&self.pools);
        let Some((machine_id, machine)) = self.state.machines_of(pool).next() else { return };
        let reason = Reason::Operator;
        let command = match machine.node {
            Some(_) => ProvisionCommand::Drain {
                machine: machine_id,
                reason,
                running: RunningJobs::Requeue,
            },
            None => ProvisionCommand::Delete { machine: machine_id, reason, force: false },
        };
        let _ = self.apply(ADMIN, &Command::Provision(command));
    }

    fn cancel_job(&mut self) {
        let unfinished_jobs = self.state.jobs.iter().filter(|(_, job)| job.ended.is_none());
        let Some((job, _)) = unfinished_jobs.last() else { return };
        self.ledger.may_cancel = true;
        let cancel = JobCommand::Cancel { job, tasks: None, reason: String::new() };
        let _ = self.apply(ADMIN, &Command::Job(cancel));
    }
}
