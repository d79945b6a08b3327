//! Tests that cloud failures cannot make a pool spend without limit. Each test simulates the leader
//! and the cloud. A pool's *waste* is its failures and spending since one of its new machines last
//! did work.
//!
//! Too much waste *opens* the pool's circuit breaker, which pauses its orders. When the pause
//! expires, orders resume, but the breaker is not yet *closed*: the waste must be cleared first.
//! The breaker is *tripped* during the whole time from opening to closing.

use crate::support::machines::{configure_pool_command, default_provisioning_settings};
use crate::support::{TestCluster, gang_of};
use crate::{OrderRequest, decide};
use yard_common::ExitCause;
use yard_common::id::{JobId, MachineId, PoolId};
use yard_core::command::{Actor, ClusterCommand, Command, NodeCommand};
use yard_core::job::CompiledJob;
use yard_core::limits::BREAKER_PAUSES_MAX;
use yard_core::notice::{NoticeKind, NoticeReport};
use yard_core::provision::{
    BreakerTripCause, BudgetKey, BudgetPeriod, BudgetScope, BudgetSettings, CapacityType, Machine,
    MachinePhase, ManagedPool, Observation, Order, ProviderError, ProviderFailureKind,
    ProvisionCommand, ProvisioningSettings, RebootOrRemovalReason, ServiceInstance, ShapeChoice,
};
use yard_scheduler::{Cache, SchedulerInputs, WorkBudget, plan};

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
const GPUS_PER_MACHINE: usize = 2;

/// The simulated behavior of a new VM.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VmBehavior {
    Healthy,
    NeverJoins,
    /// The VM joins, and gets a notice that the cloud may reclaim it.
    AtRisk,
    /// The VM joins, and is powered off three seconds later.
    PoweredOff {
        is_reclaimed: bool,
    },
    /// The cloud refuses to create the VM.
    OverQuota,
}

/// A power-off that the simulated cloud has scheduled.
struct Shutdown {
    at_ms: u64,
    machine: MachineId,
    is_reclaimed: bool,
}

/// A cluster with one managed pool, and a simulated cloud.
struct Simulation {
    cluster: TestCluster,
    pool: PoolId,
    shutdowns: Vec<Shutdown>,
}

impl Simulation {
    /// A pool with the default settings for tests (up to 8 machines), and a boot timeout of 10
    /// seconds.
    fn new(edit_settings: impl FnOnce(&mut ProvisioningSettings)) -> Simulation {
        let mut cluster = TestCluster::new();
        let provider = cluster.add_provider("cloud");
        let mut settings = ProvisioningSettings {
            boot_timeout_ms: 10 * SECOND_MS,
            ..default_provisioning_settings(provider)
        };
        edit_settings(&mut settings);
        let pool = cluster.add_managed_pool("gpu", settings);
        let [host, version, driver, account] = ["h", "1", "fake", "a"].map(Box::from);
        let instance =
            ServiceInstance { host, version, driver_or_issuer: driver, account_or_url: account };
        cluster.apply_provision_command(ProvisionCommand::SetInstance(provider, Some(instance)));
        Simulation { cluster, pool, shutdowns: Vec::new() }
    }

    /// A pool of spot machines of two shapes in two zones, which falls back to on-demand
    /// (`Dedicated`) machines.
    fn with_spot_offerings_and_fallback() -> Simulation {
        Simulation::new(|settings| {
            settings
                .shapes
                .push(ShapeChoice { name: "large".into(), ..settings.shapes[0].clone() });
            settings.zones = vec!["a".into(), "b".into()];
            settings.capacity_type = CapacityType::Spot;
            settings.fallback_capacity_type = Some(CapacityType::Dedicated);
        })
    }

    fn submit_gang(&mut self, node_count: u32) -> JobId {
        let cpus_per_node = 4;
        self.cluster.submit(CompiledJob {
            prepare_timeout_ms: 30 * DAY_MS,
            ..gang_of(node_count, cpus_per_node)
        })
    }

    fn managed_pool(&self) -> &ManagedPool {
        &self.cluster.state.managed_pools[self.pool]
    }

    fn ordered_machine_count(&self) -> u64 {
        self.cluster.state.last_machine_id
    }

    fn is_placed(&self, job: JobId) -> bool {
        self.cluster.state.jobs[job].allocation_count > 0
    }

    /// Runs the scheduler, the autoscaler and the cloud for `duration_ms`. `behavior` decides what
    /// each new VM does.
    fn run(
        &mut self,
        duration_ms: u64,
        behavior: impl Fn(&Simulation, MachineId, &Machine) -> VmBehavior,
    ) {
        let end_at_ms = self.cluster.now_ms + duration_ms;
        while self.cluster.now_ms < end_at_ms {
            let applied_index_before = self.cluster.state.applied_index;
            let decisions = decide(&self.cluster.state, self.cluster.now_ms);
            decisions
                .commands
                .into_iter()
                .for_each(|command| _ = self.cluster.apply_provision_command(command));
            decisions.order_requests.into_iter().for_each(|request| self.commit_order(request));
            self.simulate_cloud(&behavior);
            let state = &self.cluster.state;
            let now_ms = self.cluster.now_ms;
            let outcome = plan(
                &mut Cache::default(),
                state,
                now_ms,
                &SchedulerInputs::default(),
                WorkBudget::UNLIMITED,
            );
            if !outcome.plan.is_empty() {
                self.cluster.apply_ok(Actor::Leader, Command::Plan(outcome.plan));
            }
            // If no command was applied, advance the clock to the next event.
            if self.cluster.state.applied_index == applied_index_before {
                let shutdown_times_ms = self.shutdowns.iter().map(|shutdown| shutdown.at_ms);
                let next_timer_at_ms = self.cluster.state.timers.next_due_at_ms();
                let next_event_at_ms = shutdown_times_ms
                    .chain(decisions.wake_at_ms)
                    .chain(next_timer_at_ms)
                    .fold(end_at_ms, u64::min);
                self.cluster.now_ms = next_event_at_ms.max(self.cluster.now_ms + 1);
                self.cluster.apply_ok(Actor::Leader, Command::Cluster(ClusterCommand::Tick));
            }
        }
    }

    fn commit_order(&mut self, request: OrderRequest) {
        let OrderRequest { pool, offering, count, gang_job, workspace } = request;
        let offering_index = 0;
        let base_order = self.cluster.build_order(pool, offering_index, count.into());
        let order = Order { offering, gang_job, workspace, ..base_order };
        self.cluster.apply_provision_command(ProvisionCommand::Order(Box::new(order)));
    }

    /// Simulates the provider and the agents.
    fn simulate_cloud(
        &mut self,
        behavior: &impl Fn(&Simulation, MachineId, &Machine) -> VmBehavior,
    ) {
        let now_ms = self.cluster.now_ms;
        let due_shutdowns: Vec<_> =
            self.shutdowns.extract_if(.., |shutdown| shutdown.at_ms <= now_ms).collect();
        for shutdown in due_shutdowns {
            let was_reclaimed = shutdown.is_reclaimed;
            self.cluster.report_observation(shutdown.machine, |machine| Observation::Stopped {
                machine,
                was_reclaimed,
            });
        }
        let machines =
            self.cluster.state.machines_of(self.pool).map(|(id, machine)| (id, machine.clone()));
        for (id, machine) in machines.collect::<Vec<_>>() {
            let node = machine.node.map(|node| &self.cluster.state.nodes[node]);
            let evacuation = node.and_then(|node| node.inventory.evacuation.as_ref());
            match machine.phase {
                MachinePhase::Requested => self.create_vm(id, behavior(self, id, &machine)),
                MachinePhase::Draining if evacuation.is_none() => {
                    self.cluster.report_evacuation(id, /* unsaved_data */ None)
                }
                MachinePhase::Deleting => self.cluster.report_observation(id, Observation::Deleted),
                MachinePhase::Booting
                | MachinePhase::Joined
                | MachinePhase::Draining
                | MachinePhase::Deleted => {}
            }
        }
    }

    fn create_vm(&mut self, id: MachineId, behavior: VmBehavior) {
        match behavior {
            VmBehavior::Healthy => _ = self.cluster.boot_machine(id, GPUS_PER_MACHINE),
            VmBehavior::NeverJoins => self.cluster.report_observation(id, Observation::Created),
            VmBehavior::AtRisk => {
                let node = self.cluster.boot_machine(id, GPUS_PER_MACHINE);
                let name = "rebalance recommendation".into();
                let notice = Some(NoticeReport {
                    kind: NoticeKind::AtRisk,
                    name,
                    starts_in_ms: 0,
                    drain_lead_ms: 0,
                });
                let command = NodeCommand::SetNotice { node, notice };
                self.cluster.apply_ok(Actor::Node(node), Command::Node(command));
            }
            VmBehavior::PoweredOff { is_reclaimed } => {
                self.cluster.boot_machine(id, GPUS_PER_MACHINE);
                let at_ms = self.cluster.now_ms + 3 * SECOND_MS;
                self.shutdowns.push(Shutdown { at_ms, machine: id, is_reclaimed });
            }
            VmBehavior::OverQuota => {
                let error =
                    ProviderError { kind: ProviderFailureKind::Quota, message: "3 at most".into() };
                self.cluster.report_observation(id, |name| Observation::CreateFailed(name, error));
            }
        }
    }

    /// Runs each placed job to a successful exit.
    fn finish_jobs(&mut self) {
        let allocations = self.cluster.state.allocations.iter();
        let placements: Vec<_> =
            allocations.map(|(id, allocation)| (id, allocation.assignments[0].node)).collect();
        for (allocation, node) in placements {
            self.cluster.run_to_end(node, allocation, ExitCause::Exited(0));
        }
    }

    /// The number of VMs that have joined and are neither draining nor being deleted.
    fn joined_machine_count(&self) -> usize {
        let machines = self.cluster.state.machines_of(self.pool);
        machines.filter(|(_, machine)| machine.phase == MachinePhase::Joined).count()
    }

    /// The shape, zone and capacity type of each machine that was ordered, oldest first.
    fn ordered_offerings(&self) -> Vec<String> {
        let format_offering = |machine: &Machine| {
            let zone = machine.offering.zone.as_deref().unwrap_or_default();
            format!("{} {zone} {:?}", machine.offering.shape, machine.capacity_type)
        };
        self.cluster.state.machines.iter().map(|(_, machine)| format_offering(machine)).collect()
    }
}

#[test]
fn only_the_bad_vm_of_a_gang_is_replaced() {
    let mut simulation = Simulation::new(|settings| {
        settings.machines_max = 4;
        settings.idle_timeout_ms = 0;
    });
    let job = simulation.submit_gang(4);
    simulation.run(2 * MINUTE_MS, |_, MachineId(number), _| {
        if number % 4 == 0 { VmBehavior::NeverJoins } else { VmBehavior::Healthy }
    });
    assert!(simulation.is_placed(job));
    assert_eq!(simulation.ordered_machine_count(), 5);
}

#[test]
fn orders_for_an_incomplete_gang_pause_then_stop_and_other_jobs_still_run() {
    let mut simulation = Simulation::new(|_| ());
    let job = simulation.submit_gang(4);
    let behavior = |simulation: &Simulation, _, _: &Machine| {
        if simulation.joined_machine_count() < 3 {
            VmBehavior::Healthy
        } else {
            VmBehavior::NeverJoins
        }
    };
    simulation.run(2 * MINUTE_MS, behavior);
    let failed_gang = &simulation.managed_pool().failed_gangs()[0];
    // The gang's healthy machines were released once, and its orders were paused once.
    assert_eq!(
        (failed_gang.job, failed_gang.machine_release_count, failed_gang.pause_count),
        (job, 1, 1)
    );
    assert!(
        failed_gang.cost_micros > 0 && simulation.ordered_machine_count() <= 10,
        "{failed_gang:?}"
    );
    simulation.run(DAY_MS / 2, behavior);
    let ordered_before = simulation.ordered_machine_count();
    assert!(simulation.managed_pool().failed_gangs()[0].is_paused_until_reset());
    assert!(ordered_before <= 10 * u64::from(BREAKER_PAUSES_MAX), "{ordered_before}");
    let small_job = simulation.submit_gang(1);
    simulation.run(DAY_MS / 2, behavior);
    assert!(simulation.is_placed(small_job));
    assert_eq!(simulation.ordered_machine_count(), ordered_before + 1);
}

#[test]
fn orders_for_a_gang_above_the_clouds_quota_pause_and_then_stop() {
    let mut simulation = Simulation::new(|_| ());
    simulation.submit_gang(4);
    let behavior = |simulation: &Simulation, _, _: &Machine| {
        if simulation.joined_machine_count() < 3 {
            VmBehavior::Healthy
        } else {
            VmBehavior::OverQuota
        }
    };
    simulation.run(4 * MINUTE_MS, behavior);
    assert_eq!(simulation.ordered_machine_count(), 4);
    simulation.run(DAY_MS / 2, behavior);
    assert!(simulation.managed_pool().failed_gangs()[0].is_paused_until_reset());
}

#[test]
fn machines_left_from_a_failed_gang_order_do_not_fail_the_next_order() {
    let mut simulation = Simulation::new(|settings| settings.machines_min = 2);
    let job = simulation.submit_gang(4);
    simulation.run(MINUTE_MS, |_, MachineId(number), _| {
        if number == 4 { VmBehavior::OverQuota } else { VmBehavior::Healthy }
    });
    assert_eq!(simulation.joined_machine_count(), 2);
    simulation.run(DAY_MS / 24, |_, _, _| VmBehavior::Healthy);
    assert!(simulation.is_placed(job));
    assert_eq!(simulation.ordered_machine_count(), 6);
}

#[test]
fn machines_left_from_a_failed_gang_order_do_not_reset_its_failure_count() {
    let mut simulation = Simulation::new(|settings| {
        settings.machines_min = 2;
        settings.boot_timeout_ms = 10 * MINUTE_MS;
    });
    simulation.submit_gang(4);
    let behavior = |simulation: &Simulation, _, _: &Machine| {
        if simulation.joined_machine_count() < 2 {
            VmBehavior::Healthy
        } else {
            VmBehavior::NeverJoins
        }
    };
    simulation.run(DAY_MS, behavior);
    let ordered_before = simulation.ordered_machine_count();
    simulation.run(DAY_MS / 4, behavior);
    assert_eq!(simulation.ordered_machine_count(), ordered_before);
}

#[test]
fn early_reclaims_try_every_spot_offering_and_then_the_fallback() {
    let mut simulation = Simulation::with_spot_offerings_and_fallback();
    let job = simulation.submit_gang(1);
    simulation.run(2 * MINUTE_MS, |_, _, machine| match machine.capacity_type {
        CapacityType::Spot => VmBehavior::PoweredOff { is_reclaimed: true },
        CapacityType::Dedicated | CapacityType::Reserved => VmBehavior::Healthy,
    });
    let spot_offerings = ["small a Spot", "small b Spot", "large a Spot", "large b Spot"];
    assert_eq!(
        simulation.ordered_offerings(),
        [&spot_offerings[..], &["small a Dedicated"]].concat()
    );
    assert!(simulation.is_placed(job) && !simulation.managed_pool().is_breaker_tripped());
}

#[test]
fn a_pool_that_loses_every_vm_opens_its_circuit_breaker_until_reset() {
    // In the first case, the cloud reclaims the VMs that are ordered for a job. In the second,
    // the VMs that are ordered for the pool's minimum size stop without being reclaimed.
    for (mut simulation, is_reclaimed) in [
        (Simulation::with_spot_offerings_and_fallback(), true),
        (Simulation::new(|settings| settings.machines_min = 1), false),
    ] {
        if is_reclaimed {
            simulation.submit_gang(1);
        }
        simulation.run(2 * MINUTE_MS, |_, _, _| VmBehavior::PoweredOff { is_reclaimed });
        let reason = if is_reclaimed {
            RebootOrRemovalReason::Reclaimed
        } else {
            RebootOrRemovalReason::Stopped
        };
        let breaker_cause = simulation.managed_pool().waste.as_ref().unwrap().breaker_cause.clone();
        assert_eq!(breaker_cause, Some(BreakerTripCause::EarlyLosses(reason)));
        let ordered_before = simulation.ordered_machine_count();
        assert!(ordered_before <= 10, "{ordered_before}");
        simulation.run(DAY_MS / 2, |_, _, _| VmBehavior::PoweredOff { is_reclaimed });
        assert!(simulation.managed_pool().is_paused_until_reset());
        assert_eq!(
            simulation.ordered_machine_count(),
            ordered_before + u64::from(BREAKER_PAUSES_MAX) - 1
        );
        let settings = simulation.managed_pool().settings.clone();
        // Applying the settings again resets the circuit breaker.
        let should_create = false;
        let initial_size = 0;
        simulation.cluster.apply_ok(
            simulation.cluster.admin_actor(),
            configure_pool_command("gpu", should_create, settings, initial_size),
        );
        simulation.run(MINUTE_MS, |_, _, _| VmBehavior::Healthy);
        assert_eq!(
            (simulation.joined_machine_count(), simulation.managed_pool().is_breaker_tripped()),
            (1, false)
        );
    }
}

#[test]
fn a_machine_that_does_work_closes_the_circuit_breaker() {
    let mut simulation = Simulation::new(|_| ());
    simulation.submit_gang(1);
    simulation.run(2 * MINUTE_MS, |_, _, _| VmBehavior::PoweredOff { is_reclaimed: true });
    simulation.run(10 * MINUTE_MS, |_, _, _| VmBehavior::Healthy);
    assert!(
        simulation.joined_machine_count() == 1 && simulation.managed_pool().is_breaker_tripped(),
        "the machine is on probation"
    );
    // The machine has the job that was submitted above. Ten minutes with a job count as work.
    simulation.run(10 * MINUTE_MS, |_, _, _| VmBehavior::Healthy);
    assert!(!simulation.managed_pool().is_breaker_tripped());
}

#[test]
fn short_tasks_that_finish_do_not_hide_early_losses() {
    let mut simulation = Simulation::new(|_| ());
    for _ in 0..3 {
        assert!(!simulation.managed_pool().is_breaker_tripped());
        simulation.submit_gang(1);
        simulation.run(SECOND_MS, |_, _, _| VmBehavior::PoweredOff { is_reclaimed: false });
        simulation.finish_jobs();
        simulation.run(10 * SECOND_MS, |_, _, _| VmBehavior::Healthy);
    }
    let breaker_cause = simulation.managed_pool().waste.as_ref().unwrap().breaker_cause.clone();
    assert_eq!(breaker_cause, Some(BreakerTripCause::EarlyLosses(RebootOrRemovalReason::Stopped)));
}

#[test]
fn an_idle_vm_is_removed_once_its_workspaces_budget_is_exhausted() {
    let mut simulation = Simulation::new(|settings| settings.idle_timeout_ms = DAY_MS);
    let job = simulation.submit_gang(1);
    simulation.run(MINUTE_MS, |_, _, _| VmBehavior::Healthy);
    simulation.finish_jobs();
    simulation.run(MINUTE_MS, |_, _, _| VmBehavior::Healthy);
    assert_eq!(simulation.joined_machine_count(), 1);
    let scope = BudgetScope::Workspace(simulation.cluster.state.jobs[job].workspace);
    let key = BudgetKey { scope, period: BudgetPeriod::Day };
    let settings =
        BudgetSettings { limit_micros: 0, warn_percent: 80, stops_jobs: false, webhook: None };
    let set_budget = ProvisionCommand::SetBudget(key, Some(settings));
    simulation.cluster.apply_ok(simulation.cluster.admin_actor(), Command::Provision(set_budget));
    simulation.run(SECOND_MS, |_, _, _| VmBehavior::Healthy);
    assert_eq!(simulation.joined_machine_count(), 0);
}

#[test]
fn a_node_at_risk_of_reclaim_runs_jobs_only_if_no_other_has_capacity() {
    let mut simulation = Simulation::with_spot_offerings_and_fallback();
    let job = simulation.submit_gang(1);
    simulation.run(2 * MINUTE_MS, |_, _, _| VmBehavior::AtRisk);
    assert!(simulation.is_placed(job));
    assert_eq!(simulation.ordered_machine_count(), 1);

    let mut simulation = Simulation::new(|settings| settings.machines_min = 2);
    simulation.run(
        MINUTE_MS,
        |_, MachineId(number), _| {
            if number == 1 { VmBehavior::AtRisk } else { VmBehavior::Healthy }
        },
    );
    simulation.submit_gang(1);
    simulation.run(MINUTE_MS, |_, _, _| VmBehavior::Healthy);
    let is_busy = |id| simulation.cluster.state.machines[MachineId(id)].busy_since_ms.is_some();
    assert_eq!([is_busy(1), is_busy(2)], [false, true]);
}

#[test]
fn preparation_that_keeps_failing_opens_the_circuit_breaker() {
    let mut simulation = Simulation::new(|_| ());
    let job = simulation.submit_gang(1);
    simulation.run(60 * MINUTE_MS, |_, _, _| VmBehavior::Healthy);
    for _ in 0..2 {
        assert!(!simulation.managed_pool().is_breaker_tripped());
        let (allocation, _) = simulation.cluster.state.allocations.iter().next().unwrap();
        let cause = yard_common::ExitCause::PrepareFailed(yard_common::cause::PrepareStep::Mount);
        simulation.cluster.end_all_ranks(allocation, cause);
        simulation.run(10 * MINUTE_MS, |_, _, _| VmBehavior::Healthy);
        assert!(simulation.is_placed(job));
    }
    simulation.run(10 * MINUTE_MS, |_, _, _| VmBehavior::Healthy);
    let waste = simulation.managed_pool().waste.as_ref().unwrap();
    assert_eq!(waste.breaker_cause, Some(BreakerTripCause::NoJobs));
}

#[test]
fn a_pool_whose_machines_never_get_a_job_opens_its_circuit_breaker() {
    let mut simulation = Simulation::new(|_| ());
    for _ in 0..3 {
        assert!(!simulation.managed_pool().is_breaker_tripped());
        simulation.cluster.order_machines(simulation.pool, 1);
        simulation.run(10 * MINUTE_MS, |_, _, _| VmBehavior::Healthy);
    }
    assert_eq!(
        simulation.managed_pool().waste.as_ref().unwrap().breaker_cause,
        Some(BreakerTripCause::NoJobs)
    );
    simulation.run(DAY_MS / 4, |_, _, _| VmBehavior::Healthy);
    assert!(!simulation.managed_pool().is_breaker_tripped(), "the waste of an unused pool expires");
}
