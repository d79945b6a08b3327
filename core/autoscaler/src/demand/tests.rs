//! Tests of the *demand*, the machines that waiting jobs need. They use the real state machine and
//! scheduler. Machines have 4 CPUs and 2 GPUs. The arguments of `gang_of` are the number of nodes,
//! and the CPUs on each.

use super::*;
use crate::support::machines::{configure_pool_command, default_provisioning_settings};
use crate::support::{GIB, TestCluster, array_of, gang_of, job_with_gpus, single_task_job};
use proptest::prelude::*;
use yard_common::id::{JobId, NodeId, PoolId, TaskRange};
use yard_common::{ExitCause, PendingReason};
use yard_core::command::{Actor, Command, ConfigCommand, QueueConfig, QuotaLimits, QuotaScope};
use yard_core::fit::Unfit;
use yard_core::job::{CompiledJob, GangSizing, RequestedAmount};
use yard_core::provision::{
    CapacityOrder, CapacityType, DrainPolicy, Observation, Order, ProviderError,
    ProviderFailureKind, ProvisionCommand, ProvisioningSettings, RebootOrRemovalReason,
    ServiceInstance, ShapeChoice,
};
use yard_core::sharing::QueuePolicy;
use yard_scheduler::{
    Cache, Constraint, SchedulerInputs, WaitCause, WorkBudget, explain, lint, plan,
};

const GPUS_PER_MACHINE: usize = 2;
/// The index of the pool's preferred offering. With two zones, that is the one in zone `a`.
const FIRST_OFFERING: usize = 0;
/// The index of the offering in zone `b`.
const SECOND_OFFERING: usize = 1;

/// A cluster with one managed pool, whose provider is connected.
struct Fixture {
    cluster: TestCluster,
    pool: PoolId,
    settings: ProvisioningSettings,
}

impl Fixture {
    fn with_max_machines(machines_max: u32) -> Fixture {
        Fixture::with_settings(|settings| settings.machines_max = machines_max)
    }

    fn with_settings(edit_settings: impl FnOnce(&mut ProvisioningSettings)) -> Fixture {
        let mut cluster = TestCluster::new();
        let mut settings = default_provisioning_settings(cluster.add_provider("cloud"));
        edit_settings(&mut settings);
        let pool = cluster.add_managed_pool("gpu", settings.clone());
        let [host, version, driver, account] = ["h", "1", "fake", "a"].map(Box::from);
        let instance = Some(ServiceInstance {
            host,
            version,
            driver_or_issuer: driver,
            account_or_url: account,
        });
        cluster.apply_provision_command(ProvisionCommand::SetInstance(settings.provider, instance));
        Fixture { cluster, pool, settings }
    }

    fn with_two_zones(machines_max: u32) -> Fixture {
        Fixture::with_settings(|settings| {
            settings.machines_max = machines_max;
            settings.zones = vec!["a".into(), "b".into()];
        })
    }

    fn demand(&self) -> Demand {
        demand(&self.cluster.state, self.cluster.now_ms)
    }

    /// The requests as `COUNT POOL/SHAPE[/ZONE][ for JOB]`, such as `2 gpu/small/a for 1`.
    fn formatted_requests(&self) -> Vec<String> {
        let format_request = |OrderRequest { pool, offering, count, gang_job, .. }| {
            let zone = offering.zone.map(|zone| format!("/{zone}")).unwrap_or_default();
            let gang_suffix =
                gang_job.map(|job: JobId| format!(" for {}", job.0)).unwrap_or_default();
            format!(
                "{count} {}/{}{zone}{gang_suffix}",
                self.cluster.state.pools[pool].name, offering.shape
            )
        };
        self.demand().order_requests.into_iter().map(format_request).collect()
    }

    fn requested_machine_count(&self) -> u32 {
        self.demand().order_requests.iter().map(|request| request.count).sum()
    }

    /// Orders the requested machines, checks that they satisfy the demand, and returns them.
    #[track_caller]
    fn order_requested_machines(&mut self) -> Vec<MachineId> {
        let last_machine_before = self.cluster.state.last_machine_id;
        for OrderRequest { pool, offering, count, gang_job, .. } in self.demand().order_requests {
            let order = Order {
                offering,
                gang_job,
                ..self.cluster.build_order(pool, FIRST_OFFERING, count.into())
            };
            self.cluster.apply_provision_command(ProvisionCommand::Order(Box::new(order)));
        }
        assert_eq!(
            self.formatted_requests(),
            Vec::<String>::new(),
            "ordered machines count as supply"
        );
        (last_machine_before + 1..=self.cluster.state.last_machine_id).map(MachineId).collect()
    }

    fn boot(&mut self, machines: &[MachineId]) -> Vec<NodeId> {
        machines
            .iter()
            .map(|machine| self.cluster.boot_machine(*machine, GPUS_PER_MACHINE))
            .collect()
    }

    /// Adds idle machines of an offering. `offering_index` is the offering's position in the pool's
    /// order of preference.
    fn add_idle_machines(&mut self, offering_index: usize, count: u64) -> Vec<MachineId> {
        let order = self.cluster.build_order(self.pool, offering_index, count);
        let MachineId(last_id) = order.last_machine_id;
        let machines: Vec<_> = (1..=count).map(|offset| MachineId(last_id + offset)).collect();
        self.cluster.apply_provision_command(ProvisionCommand::Order(Box::new(order)));
        self.boot(&machines);
        machines
    }

    /// Runs the scheduler, lints its plan, and applies it.
    #[track_caller]
    fn schedule(&mut self) {
        let state = &self.cluster.state;
        let now_ms = self.cluster.now_ms;
        let inputs = SchedulerInputs { chain_len_max: 1, ..SchedulerInputs::default() };
        let round_result =
            plan(&mut Cache::default(), state, now_ms, &inputs, WorkBudget::UNLIMITED);
        assert_eq!(lint(state, now_ms, &inputs, &round_result), []);
        self.cluster.apply_ok(Actor::Leader, Command::Plan(round_result.plan));
    }

    fn is_placed(&self, job: JobId) -> bool {
        self.cluster.state.jobs[job].allocation_count > 0
    }

    /// A job's pending reason, and the managed-pool causes that `yard why` reports for it.
    fn explain_wait(&self, job: JobId) -> (Option<PendingReason>, Vec<WaitCause>) {
        let task_index = 0;
        let explanation = explain(
            &self.cluster.state,
            self.cluster.now_ms,
            &SchedulerInputs::default(),
            job,
            task_index,
        )
        .unwrap();
        let waits = explanation.constraints.iter().flat_map(|constraint| match constraint {
            Constraint::ManagedPoolWaits(waits) => waits.clone(),
            _ => Vec::new(),
        });
        (explanation.reason(), waits.map(|wait| wait.cause).collect())
    }

    /// The managed-pool causes that `yard why` reports for a job.
    fn wait_causes(&self, job: JobId) -> Vec<WaitCause> {
        let (_, causes) = self.explain_wait(job);
        causes
    }

    fn fail_creation(&mut self, machines: &[MachineId], kind: ProviderFailureKind) {
        for machine in machines {
            let error = ProviderError { kind, message: "sold out".into() };
            self.cluster
                .report_observation(*machine, |name| Observation::CreateFailed(name, error));
        }
    }

    fn set_queue_cpu_quota(&mut self, cpus: u64) {
        let mut quota = QuotaLimits::default();
        quota.amounts.cpu_milli = cpus * 1_000;
        let set_quota = ConfigCommand::SetQuota(QuotaScope::Queue(self.cluster.queue), Some(quota));
        self.cluster.apply_ok(self.cluster.admin_actor(), Command::Config(set_quota));
    }

    fn edit_queue(&mut self, edit_settings: impl FnOnce(&mut QueueConfig)) {
        let mut settings = self.cluster.state.queues[self.cluster.queue].settings.clone();
        edit_settings(&mut settings);
        self.cluster.apply_ok(
            self.cluster.admin_actor(),
            Command::Config(ConfigCommand::SetQueue(self.cluster.queue, settings)),
        );
    }
}

fn with_memory(mut job: CompiledJob, gib: u64) -> CompiledJob {
    job.shape.groups[0].memory = RequestedAmount::Exactly(gib * GIB);
    job
}

#[test]
fn small_tasks_share_machines_and_orders_stop_at_the_pool_maximum() {
    let mut fixture = Fixture::with_max_machines(8);
    fixture.cluster.submit(array_of(9));
    fixture.cluster.submit(single_task_job());
    assert_eq!(fixture.formatted_requests(), ["3 gpu/small"]);
    fixture.order_requested_machines();
    let large_array = fixture.cluster.submit(array_of(1_000_000));
    assert_eq!(fixture.formatted_requests(), ["5 gpu/small"]);
    fixture.order_requested_machines();
    let later_job = fixture.cluster.submit(single_task_job());
    assert!(matches!(
        fixture.wait_causes(large_array)[..],
        [WaitCause::AwaitingMachines { count: 6, .. }, WaitCause::PoolAtMax]
    ));
    assert_eq!(
        fixture.explain_wait(later_job),
        (Some(PendingReason::Resources), vec![WaitCause::PoolAtMax])
    );
}

#[test]
fn jobs_on_hold_or_blocked_by_dependencies_or_limits_get_no_machine() {
    let mut fixture = Fixture::with_max_machines(8);
    let held_job = fixture.cluster.submit(CompiledJob { starts_held: true, ..single_task_job() });
    let mut dependent_job = single_task_job();
    dependent_job.dependencies.on_success.push(held_job);
    fixture.cluster.submit(dependent_job);
    assert_eq!(fixture.requested_machine_count(), 0);
    let mut throttled_array = array_of(100);
    throttled_array.array.as_mut().unwrap().running_max = Some(4);
    fixture.cluster.submit(throttled_array);
    assert_eq!(fixture.requested_machine_count(), 1);
    // The array and the first gang will use the quota that the second gang needs.
    fixture.set_queue_cpu_quota(16);
    fixture.cluster.submit(gang_of(2, 4));
    fixture.cluster.submit(gang_of(2, 4));
    assert_eq!(fixture.requested_machine_count(), 3);
    fixture.edit_queue(|queue| queue.starts_tasks = false);
    assert_eq!(fixture.requested_machine_count(), 0);
}

#[test]
fn a_gang_holds_free_nodes_while_its_new_machines_boot() {
    let mut fixture = Fixture::with_two_zones(8);
    let idle_machines = fixture.add_idle_machines(SECOND_OFFERING, 2);
    let job = fixture.cluster.submit(gang_of(3, 4));
    assert_eq!(fixture.formatted_requests(), [format!("1 gpu/small/b for {}", job.0)]);
    let new_machines = fixture.order_requested_machines();
    let requested_at_ms = Some(fixture.cluster.now_ms);
    let causes =
        vec![WaitCause::AwaitingMachines { count: 1, requested_at_ms, retried_error: None }];
    assert_eq!(fixture.explain_wait(job), (Some(PendingReason::Resources), causes));
    assert!(idle_machines.iter().all(|machine| fixture.demand().needed_machines.contains(machine)));
    let small_job = fixture.cluster.submit(single_task_job());
    fixture.schedule();
    assert!(!fixture.is_placed(small_job));
    assert_eq!(fixture.formatted_requests(), ["1 gpu/small/a"]);
    fixture.boot(&new_machines);
    fixture.schedule();
    assert!(fixture.is_placed(job));
}

#[test]
fn a_gang_spans_zones_only_if_it_cannot_fit_in_one() {
    for (machines_max, expected_new_machines) in [(8, 1), (4, 0)] {
        let mut fixture = Fixture::with_two_zones(machines_max);
        fixture.add_idle_machines(FIRST_OFFERING, 2);
        fixture.add_idle_machines(SECOND_OFFERING, 2);
        let job = fixture.cluster.submit(gang_of(3, 4));
        fixture.schedule();
        assert_eq!(
            (fixture.is_placed(job), fixture.requested_machine_count()),
            (expected_new_machines == 0, expected_new_machines),
            "max {machines_max}"
        );
    }
}

#[test]
fn a_gang_blocked_by_the_pool_maximum_orders_nothing_and_is_not_overtaken() {
    let mut fixture = Fixture::with_max_machines(3);
    fixture.add_idle_machines(FIRST_OFFERING, 1);
    fixture.cluster.submit(gang_of(1, 2));
    fixture.schedule();
    let job = fixture.cluster.submit(gang_of(3, 4));
    let small_job = fixture.cluster.submit(single_task_job());
    fixture.schedule();
    assert!(!fixture.is_placed(small_job));
    assert_eq!(
        (fixture.requested_machine_count(), fixture.wait_causes(job)),
        (0, vec![WaitCause::PoolAtMax])
    );
    let oversized_job = fixture.cluster.submit(gang_of(4, 4));
    let expected = (Some(PendingReason::Unsatisfiable), vec![WaitCause::GangTooLarge(4)]);
    assert_eq!(fixture.explain_wait(oversized_job), expected);
    // A larger pool would not help a gang that does not fit the machines.
    let unfit_job = fixture.cluster.submit(gang_of(4, 64));
    let causes = fixture.wait_causes(unfit_job);
    assert!(matches!(causes[..], [WaitCause::ShapeMismatch(_)]), "{causes:?}");
}

#[test]
fn no_machine_is_ordered_for_jobs_behind_a_gang_blocked_by_the_pool_maximum() {
    let mut fixture = Fixture::with_max_machines(3);
    for job in [gang_of(1, 4), gang_of(3, 4), gang_of(1, 4)] {
        fixture.cluster.submit(job);
    }
    assert_eq!(fixture.order_requested_machines().len(), 1);
}

#[test]
fn create_errors_fall_through_to_the_next_zone_shape_and_pool() {
    let mut fixture = Fixture::with_settings(|settings| {
        settings.zones = vec!["a".into(), "b".into()];
        settings.shapes.push(ShapeChoice { name: "other".into(), ..settings.shapes[0].clone() });
    });
    let spot_settings = ProvisioningSettings {
        capacity_type: CapacityType::Spot,
        ..default_provisioning_settings(fixture.settings.provider)
    };
    fixture.cluster.add_managed_pool("cheap", spot_settings);
    let job = fixture.cluster.submit(single_task_job());
    // A capacity error affects one zone. A quota error affects all zones, so `gpu/other/b` is
    // skipped.
    for (expected_request, error_kind) in [
        ("1 gpu/small/a", ProviderFailureKind::Capacity),
        ("1 gpu/small/b", ProviderFailureKind::Capacity),
        ("1 gpu/other/a", ProviderFailureKind::Quota),
        ("1 cheap/small", ProviderFailureKind::Capacity),
    ] {
        assert_eq!(fixture.formatted_requests(), [expected_request]);
        let machines = fixture.order_requested_machines();
        fixture.fail_creation(&machines, error_kind);
    }
    assert!(matches!(fixture.wait_causes(job)[0], WaitCause::Backoff(_)));
    assert_eq!(fixture.requested_machine_count(), 0);
    fixture.cluster.advance_time(fixture.demand().recheck_at_ms.unwrap() - fixture.cluster.now_ms);
    assert_eq!(fixture.formatted_requests(), ["1 gpu/small/a"]);
    fixture
        .cluster
        .apply_provision_command(ProvisionCommand::SetInstance(fixture.settings.provider, None));
    assert_eq!(
        (fixture.requested_machine_count(), &fixture.wait_causes(job)[0]),
        (0, &WaitCause::NoProvider)
    );
}

#[test]
fn on_demand_machines_are_ordered_only_while_no_spot_shape_is_available() {
    let mut fixture = Fixture::with_settings(|settings| {
        settings.capacity_type = CapacityType::Spot;
        // `Dedicated` means on-demand.
        settings.fallback_capacity_type = Some(CapacityType::Dedicated);
        settings.shapes[0].fallback_price_micros = Some(9);
        settings.shapes.push(ShapeChoice { name: "other".into(), ..settings.shapes[0].clone() });
    });
    let mut spot_only_job = single_task_job();
    spot_only_job.shape.selector.spot = Some(true);
    fixture.cluster.submit(spot_only_job);
    fixture.cluster.submit(single_task_job());
    for kind in [ProviderFailureKind::Quota, ProviderFailureKind::Capacity] {
        let machines = fixture.order_requested_machines();
        assert_eq!(fixture.cluster.state.machines[machines[0]].capacity_type, CapacityType::Spot);
        fixture.cluster.advance_time(120_000);
        fixture.fail_creation(&machines, kind);
    }
    assert_eq!(fixture.formatted_requests(), ["1 gpu/small"]);
    let id = fixture.order_requested_machines()[0];
    let machine = &fixture.cluster.state.machines[id];
    assert_eq!(
        (machine.capacity_type, machine.hourly_price_micros),
        (CapacityType::Dedicated, Some(9))
    );
    fixture.boot(&[id]);
    fixture.cluster.advance_time(600_000);
    assert_eq!(fixture.demand().order_requests[0].offering.fallback_capacity_type, None);
}

#[test]
fn a_job_that_does_not_fit_its_first_machine_orders_no_second() {
    let mut fixture = Fixture::with_settings(|settings| {
        // The shape is described with 18 GiB of memory, but its machines turn out to have 16 GiB.
        settings.shapes[0].resources.as_mut().unwrap().amounts.memory_bytes = 18 * GIB;
    });
    let job = fixture.cluster.submit(with_memory(gang_of(4, 1), 17));
    assert_eq!(fixture.formatted_requests(), ["1 gpu/small"]);
    let first_machines = fixture.order_requested_machines();
    assert_eq!(fixture.wait_causes(job), [WaitCause::MeasuringShape("small".into())]);
    fixture.boot(&first_machines);
    assert_eq!(fixture.demand(), Demand::default());
    let (reason, causes) = fixture.explain_wait(job);
    assert_eq!(reason, Some(PendingReason::Unsatisfiable));
    let [WaitCause::ShapeMismatch(mismatch)] = &causes[..] else { panic!("{causes:?}") };
    assert_eq!(
        (mismatch.failed_check, mismatch.machine_amounts.memory_bytes),
        (Unfit::MemoryCapacity, 16 * GIB)
    );
    // A job that fits the measured resources gets its whole gang.
    let fitting_job = fixture.cluster.submit(with_memory(gang_of(4, 1), 16));
    assert_eq!(fixture.formatted_requests(), [format!("3 gpu/small for {}", fitting_job.0)]);
}

#[test]
fn one_machine_is_ordered_to_measure_unknown_labels_and_capabilities() {
    let mut fixture = Fixture::with_max_machines(8);
    let mut job_needing_label = array_of(100);
    let mut job_needing_capability = array_of(100);
    job_needing_label.shape.selector.labels = vec![("rack".into(), "r2".into())];
    job_needing_capability.shape.selector.required_capabilities = Some(vec!["mount.nfs".into()]);
    fixture.cluster.submit(job_needing_label);
    fixture.cluster.submit(job_needing_capability);
    assert_eq!(fixture.requested_machine_count(), 1);
    let first_machines = fixture.order_requested_machines();
    fixture.boot(&first_machines);
    assert_eq!(fixture.demand(), Demand::default());
}

#[test]
fn a_drain_is_cancelled_instead_of_ordering_a_machine() {
    let mut fixture = Fixture::with_max_machines(8);
    let machines = fixture.add_idle_machines(FIRST_OFFERING, 2);
    for machine in machines.iter().copied() {
        let reason = RebootOrRemovalReason::Idle;
        let drain_policy = DrainPolicy::Wait;
        fixture.cluster.apply_provision_command(ProvisionCommand::Drain {
            machine,
            reason,
            drain_policy,
        });
    }
    fixture.cluster.submit(single_task_job());
    assert_eq!(
        (fixture.requested_machine_count(), fixture.demand().machines_to_undrain),
        (0, vec![machines[0]])
    );
}

#[test]
fn the_jobs_spot_setting_and_the_queues_capacity_preference_choose_the_pool() {
    let mut fixture = Fixture::with_max_machines(8);
    let spot_settings =
        ProvisioningSettings { capacity_type: CapacityType::Spot, ..fixture.settings.clone() };
    let spot_pool = fixture.cluster.add_managed_pool("cheap", spot_settings);
    let submit = |fixture: &mut Fixture, spot_requirement| {
        let mut job = gang_of(1, 4);
        job.shape.selector.spot = spot_requirement;
        fixture.cluster.submit(job)
    };
    let spot_only_job = submit(&mut fixture, Some(true));
    let on_demand_job = submit(&mut fixture, Some(false));
    let flexible_job = submit(&mut fixture, None);
    assert_eq!(fixture.formatted_requests(), ["1 cheap/small", "2 gpu/small"]);
    fixture.edit_queue(|queue| queue.capacity_order = Some(CapacityOrder::SpotFirst));
    assert_eq!(fixture.formatted_requests(), ["2 cheap/small", "1 gpu/small"]);
    let machines = fixture.order_requested_machines();
    fixture.boot(&machines);
    fixture.add_idle_machines(FIRST_OFFERING, 1);
    fixture.schedule();
    let state = &fixture.cluster.state;
    let job_pools = state
        .allocations
        .iter()
        .map(|(_, allocation)| (allocation.job, state.nodes[allocation.assignments[0].node].pool));
    let expected =
        [(spot_only_job, spot_pool), (on_demand_job, fixture.pool), (flexible_job, spot_pool)];
    assert_eq!(job_pools.collect::<Vec<_>>(), expected);
}

#[test]
fn a_job_without_gpus_prefers_a_pool_without_them() {
    let mut fixture = Fixture::with_max_machines(8);
    let mut settings = fixture.settings.clone();
    let resources = settings.shapes[0].resources.as_mut().unwrap();
    resources.gpu_count = 0;
    resources.gpu_model = "".into();
    fixture.cluster.add_managed_pool("cpu", settings);
    fixture.cluster.submit(single_task_job());
    fixture.cluster.submit(job_with_gpus(2));
    assert_eq!(fixture.formatted_requests(), ["1 cpu/small", "1 gpu/small"]);
}

#[test]
fn no_machine_is_ordered_until_the_provider_describes_its_shape() {
    let mut fixture = Fixture::with_max_machines(8);
    let mut settings = fixture.settings.clone();
    let resources = settings.shapes[0].resources.take().unwrap();
    let should_create = false;
    let initial_count = 0;
    fixture.cluster.apply_ok(
        fixture.cluster.admin_actor(),
        configure_pool_command("gpu", should_create, settings, initial_count),
    );
    let job = fixture.cluster.submit(job_with_gpus(1));
    let causes = vec![WaitCause::UnknownResources("small".into(), None)];
    assert_eq!(
        (fixture.requested_machine_count(), fixture.explain_wait(job)),
        (0, (Some(PendingReason::Resources), causes))
    );
    let describe_shape = ProvisionCommand::RecordObservations(vec![Observation::ShapeDescribed(
        "small".into(),
        Ok(resources),
    )]);
    fixture
        .cluster
        .apply_ok(Actor::User(fixture.settings.provider), Command::Provision(describe_shape));
    assert_eq!(fixture.requested_machine_count(), 1);
}

#[test]
fn a_gang_repair_orders_one_replacement_in_the_zone_of_the_lost_node() {
    let mut fixture = Fixture::with_two_zones(8);
    fixture.set_queue_cpu_quota(12);
    let machines = fixture.add_idle_machines(SECOND_OFFERING, 3);
    let job = fixture.cluster.submit(gang_of(3, 4));
    fixture.schedule();
    let (allocation, _) = fixture.cluster.state.allocations.iter().next().unwrap();
    let nodes: Vec<_> =
        machines.iter().map(|id| fixture.cluster.state.machines[*id].node.unwrap()).collect();
    for node in &nodes {
        fixture.cluster.report(*node, allocation, yard_core::agent::ReportKind::Ready);
    }
    let task_count = 1;
    nodes.iter().for_each(|node| fixture.cluster.report_started(*node, allocation, task_count));
    fixture.cluster.report_observation(machines[0], |machine| Observation::Stopped {
        machine,
        was_reclaimed: true,
    });
    nodes[1..]
        .iter()
        .for_each(|node| fixture.cluster.report_exited(*node, allocation, ExitCause::Signaled(15)));
    assert_eq!(fixture.cluster.state.repairs.len(), 1);
    assert_eq!(fixture.formatted_requests(), [format!("1 gpu/small/b for {}", job.0)]);
    fixture.order_requested_machines();
    assert!(machines[1..].iter().all(|machine| fixture.demand().needed_machines.contains(machine)));
}

#[test]
fn an_elastic_gang_gets_its_minimum_and_a_lost_spare_is_replaced() {
    let mut fixture = Fixture::with_max_machines(8);
    let sizing = Some(GangSizing { spare_count: 1, ..GangSizing::default() });
    let mut job = CompiledJob { sizing, ..gang_of(3, 4) };
    job.shape.groups[0].nodes_max = 6;
    fixture.cluster.submit(job);
    let machines = fixture.order_requested_machines();
    // The minimum of three nodes includes the spare.
    assert_eq!(machines.len(), 3);
    fixture.boot(&machines);
    fixture.schedule();
    assert_eq!(fixture.requested_machine_count(), 0);
    let (_, allocation) = fixture.cluster.state.allocations.iter().next().unwrap();
    let spare_machine = fixture.cluster.state.nodes[allocation.spares()[0].node].machine.unwrap();
    fixture.cluster.report_observation(spare_machine, |machine| Observation::Stopped {
        machine,
        was_reclaimed: true,
    });
    assert_eq!(fixture.order_requested_machines().len(), 1);
}

#[test]
fn no_machine_is_ordered_if_a_node_is_about_to_be_free() {
    let mut fixture = Fixture::with_max_machines(8);
    let machine = fixture.add_idle_machines(FIRST_OFFERING, 1)[0];
    let node = fixture.cluster.state.machines[machine].node.unwrap();
    let running_job = fixture.cluster.submit(gang_of(1, 4));
    let allocation = fixture.cluster.place(running_job, TaskRange::one(0), &[node]);
    let task_count = 1;
    fixture.cluster.report_started(node, allocation, task_count);
    fixture.cluster.submit(gang_of(1, 4));
    assert_eq!(fixture.requested_machine_count(), 1);
    fixture.cluster.report_exited(node, allocation, ExitCause::Exited(0));
    // The attempt has ended, but still holds its resources until its processes are reaped.
    assert!(!fixture.cluster.state.nodes[node].leftover_assignments.is_empty());
    assert_eq!(fixture.requested_machine_count(), 0);
}

fn any_job() -> impl Strategy<Value = CompiledJob> {
    let parameters = (1..=3u32, 1..=4u64, 0..=2u16, 1..=3u32, 0..=1i32, prop::bool::weighted(0.15));
    parameters.prop_map(|(node_count, cpus, gpus, task_count, priority, is_exclusive)| {
        // An exclusive job counts as a whole machine against the quota, whatever it requests.
        let cpus = if is_exclusive { 4 } else { cpus };
        let mut job = CompiledJob {
            priority: -priority,
            array: array_of(task_count).array,
            ..gang_of(node_count, cpus)
        };
        if gpus > 0 {
            job.shape.groups[0].gpus = job_with_gpus(gpus).shape.groups[0].gpus.clone();
        }
        job.shape.is_exclusive = is_exclusive;
        job
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn the_scheduler_uses_every_ordered_machine(
        idle_count in 0..=3u64,
        running_jobs in prop::collection::vec(any_job(), 0..3),
        waiting_jobs in prop::collection::vec(any_job(), 1..6),
        machines_max in prop::option::of(3..=8u32),
        cpu_quota in prop::option::of(4..=40u64),
    ) {
        let mut fixture = Fixture::with_max_machines(machines_max.unwrap_or(100));
        fixture.cluster.should_check_invariants = false;
        if idle_count > 0 {
            fixture.add_idle_machines(FIRST_OFFERING, idle_count);
        }
        if let Some(cpus) = cpu_quota {
            fixture.set_queue_cpu_quota(cpus);
        }
        running_jobs.into_iter().for_each(|job| _ = fixture.cluster.submit(job));
        fixture.schedule();
        waiting_jobs.into_iter().for_each(|job| _ = fixture.cluster.submit(job));
        let machines = fixture.order_requested_machines();
        let nodes = fixture.boot(&machines);
        fixture.schedule();
        for node in nodes {
            prop_assert!(!fixture.cluster.state.nodes[node].is_idle(), "node {node} is unused");
        }
        if machines_max.is_none() && cpu_quota.is_none() {
            prop_assert!(fixture.cluster.state.pending_jobs.is_empty(), "jobs still wait");
        }
    }
}

#[test]
fn jobs_preempt_only_if_future_machines_have_no_capacity_for_them() {
    let mut fixture = Fixture::with_max_machines(3);
    let policy = QueuePolicy { may_preempt: true, min_run_ms: 0, ..QueuePolicy::DEFAULT };
    fixture.edit_queue(|queue| queue.policy = Some(policy));
    for _ in fixture.add_idle_machines(FIRST_OFFERING, 2) {
        fixture.cluster.submit(CompiledJob { preemptible: Some(true), ..gang_of(1, 4) });
    }
    fixture.schedule();
    // The pool can order one more machine, which has capacity for four of these jobs.
    for job_count in 1..=5 {
        fixture.cluster.submit(CompiledJob { priority: 5, ..single_task_job() });
        fixture.schedule();
        assert_eq!(
            fixture.cluster.state.sharing.preemptions.len(),
            usize::from(job_count > 4),
            "{job_count} jobs"
        );
    }
}
