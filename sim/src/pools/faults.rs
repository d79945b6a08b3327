//! Users, operators, and the faults that strike at random times.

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
        let plan = scenario::job(&mut self.rng, pool);
        self.submit_plan(plan);
    }

    pub(super) fn submit_plan(&mut self, plan: JobPlan) {
        let workspace = WorkspaceId(0);
        let queue = QueueId(0);
        let submit = Submit { workspace, queue, experiment: None, plan, spec: "{}".into() };
        if self.leader.is_up {
            self.count("jobs");
            self.must(ADMIN, &Command::Job(JobCommand::Submit(Box::new(submit))));
        }
    }

    pub(super) fn inject_fault(&mut self) {
        let instance = self.rng.pick(&[0, 1]);
        match self.rng.below(40) {
            0..=13 => self.strike_vm(),
            14..=16 => self.crash_provider(instance),
            17..=19 => {
                self.count("provider_cut");
                let unnoticed_ms = self.fault_ms(SECOND, 2 * MINUTE);
                self.cut_provider(instance, unnoticed_ms);
            }
            20..=22 => self.depose(),
            23..=26 => self.leader.backups.push(self.state.clone()),
            27 | 28 if !self.leader.backups.is_empty() && self.leader.is_up => {
                let nth = self.rng.below(self.leader.backups.len() as u64) as usize;
                self.leader.restoring = Some(self.leader.backups.swap_remove(nth));
                self.count("restore");
                self.depose();
            }
            29 | 30 => {
                self.cloud.throttled_until_ms = self.now_ms + self.fault_ms(SECOND, 10 * MINUTE);
            }
            31 | 32 => {
                let offerings: Vec<_> = self.scenario.pools[0].offerings().collect();
                let offering = offerings[self.rng.below(offerings.len() as u64) as usize].clone();
                let until_ms = self.now_ms + self.fault_ms(5 * MINUTE, 40 * MINUTE);
                self.cloud.exhausted.insert(offering, until_ms);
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

    /// `yard budget set`, with a limit that most schedules reach.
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

    /// Gives a pool its original settings back, if they were changed. After the last fault, this
    /// also removes the budget.
    pub(super) fn reconfigure(&mut self, nth: usize) {
        let budget = self.state.spending.budgets.first().map(|(key, one)| (*key, one.level));
        if let Some((key, level)) = budget.filter(|_| self.now_ms > CALM_MS + MINUTE) {
            if level == BudgetLevel::Exhausted {
                self.count("budget_exhausted");
            }
            self.must(ADMIN, &Command::Provision(ProvisionCommand::SetBudget(key, None)));
        }
        let settings = self.scenario.pools[nth].clone();
        if self.state.managed_pools.get(&self.pools[nth]).is_some_and(|it| it.settings != settings)
        {
            self.configure(nth, settings, None);
        }
    }

    fn strike_vm(&mut self) {
        let all = self.cloud.vms.iter().enumerate();
        let running = all.filter(|(_, vm)| vm.cluster == self.cluster && vm.is_on());
        let running: Vec<usize> = running.map(|(at, _)| at).collect();
        if running.is_empty() {
            return;
        }
        let vm = self.rng.pick(&running);
        self.wake_agents(SECOND);
        if self.cloud.vms[vm].is_spot && self.rng.chance(700) {
            let notice_ms = self.rng.pick(&[0, 0, 30 * SECOND, 2 * MINUTE]);
            self.count(if notice_ms > 0 {
                "reclaim_with_notice"
            } else {
                "reclaim_without_notice"
            });
            if notice_ms > 0 {
                self.cloud.vms[vm].guest.reclaim_ms.get_or_insert(self.now_ms + notice_ms);
            }
            return self.after(notice_ms, Event::Reclaim(vm));
        }
        self.note_harm(vm);
        if self.strikes("stopped_from_outside", 150) {
            self.set_vm_state(vm, VmState::Stopped { reclaimed: false });
        } else if self.strikes("deleted_from_outside", 150) {
            self.start_deletion(vm);
        } else {
            self.count("node_failure");
            let defect = self.rng.pick(&[Defect::Hangs, Defect::Unhealthy]);
            self.cloud.vms[vm].guest.set_defect(defect, self.rng.chance(400));
        }
    }

    /// `yard pool scale`, which is undone later.
    fn resize(&mut self) {
        let nth = self.rng.below(self.pools.len() as u64) as usize;
        let size = self.rng.below(6) as u32;
        let running = [RunningJobs::Requeue, RunningJobs::Wait, RunningJobs::Terminate];
        let running = self.rng.pick(&running);
        self.ledger.may_cancel |= running == RunningJobs::Terminate;
        let old = self.scenario.pools[nth].clone();
        self.count("resize");
        self.configure(nth, Provisioning { min: size, max: size, running, ..old }, None);
        let delay_ms = self.fault_ms(MINUTE, 30 * MINUTE);
        self.after(delay_ms, Event::Reconfigure(nth));
    }

    pub(super) fn configure(
        &mut self,
        nth: usize,
        settings: Provisioning,
        remeasure: Option<bool>,
    ) {
        let pool = format!("pool{nth}");
        let settings = Box::new(settings);
        let configure =
            ProvisionCommand::Configure { pool, create: None, settings, initial: 0, remeasure };
        if self.leader.is_up {
            self.must(ADMIN, &Command::Provision(configure));
        }
    }

    /// `yard machine rm`, which is refused for some machines.
    fn remove_machine(&mut self) {
        let pool = self.rng.pick(&self.pools);
        let Some((machine, record)) = self.state.machines_of(pool).next() else { return };
        let reason = Reason::Operator;
        let command = match record.node {
            Some(_) => ProvisionCommand::Drain { machine, reason, running: RunningJobs::Requeue },
            None => ProvisionCommand::Delete { machine, reason, force: false },
        };
        let _ = self.apply(ADMIN, &Command::Provision(command));
    }

    fn cancel_job(&mut self) {
        let unfinished = self.state.jobs.iter().filter(|(_, job)| job.ended.is_none());
        let Some((job, _)) = unfinished.last() else { return };
        self.ledger.may_cancel = true;
        let cancel = JobCommand::Cancel { job, tasks: None, reason: String::new() };
        let _ = self.apply(ADMIN, &Command::Job(cancel));
    }
}
