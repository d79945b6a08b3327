//! Tests of the demand with the real state machine and scheduler. Machines have 4 CPUs and 2 GPUs.

use super::*;
use crate::support::machines::{configure, provisioning};
use crate::support::{GIB, Lab, array, gang, single, with_gpus};
use proptest::prelude::*;
use yard_common::id::{JobId, NodeId, PoolId, TaskRange};
use yard_common::{ExitCause, PendingReason};
use yard_core::command::{Actor, Command, Holder, HolderLimit, LimitScope, QueueChange};
use yard_core::fit::Unfit;
use yard_core::job::{JobPlan, RequestedAmount, Sizing};
use yard_core::provision::{
    Capacity, CapacityOrder, ErrorKind, Instance, Observation, Order, ProviderError,
    ProvisionCommand, Provisioning, Reason, RunningJobs, ShapeChoice,
};
use yard_core::sharing::QueuePolicy;
use yard_scheduler::{Budget, Cache, Constraint, Policy, WaitCause, explain, lint, plan};

const GPUS_PER_MACHINE: usize = 2;
/// The index of the pool's preferred offering. With two zones, that is the one in zone `a`.
const FIRST_OFFERING: usize = 0;
/// The index of the offering in zone `b`.
const SECOND_OFFERING: usize = 1;

/// A cluster with one managed pool, whose provider is connected.
struct Rig {
    lab: Lab,
    pool: PoolId,
    settings: Provisioning,
}

impl Rig {
    fn new(max: u32) -> Rig {
        Rig::with(|settings| settings.max = max)
    }

    fn with(edit_settings: impl FnOnce(&mut Provisioning)) -> Rig {
        let mut cluster = Lab::new();
        let mut settings = provisioning(cluster.add_provider("cloud"));
        edit_settings(&mut settings);
        let pool = cluster.add_managed_pool("gpu", settings.clone());
        let [host, version, driver, account] = ["h", "1", "fake", "a"].map(Box::from);
        let instance = Some(Instance { host, version, driver, account });
        cluster.provision(ProvisionCommand::SetInstance(settings.provider, instance));
        Rig { lab: cluster, pool, settings }
    }

    fn in_zones(max: u32) -> Rig {
        Rig::with(|settings| {
            settings.max = max;
            settings.zones = vec!["a".into(), "b".into()];
        })
    }

    fn demand(&self) -> Demand {
        demand(&self.lab.state, self.lab.now_ms)
    }

    /// The requests as `COUNT POOL/SHAPE[/ZONE][ for JOB]`, such as `2 gpu/small/a for 1`.
    fn requests(&self) -> Vec<String> {
        let format_request = |Request { pool, offering, count, gang, .. }| {
            let zone = offering.zone.map(|zone| format!("/{zone}")).unwrap_or_default();
            let gang = gang.map(|job: JobId| format!(" for {}", job.0)).unwrap_or_default();
            format!("{count} {}/{}{zone}{gang}", self.lab.state.pools[pool].name, offering.shape)
        };
        self.demand().requests.into_iter().map(format_request).collect()
    }

    fn requested_count(&self) -> u32 {
        self.demand().requests.iter().map(|request| request.count).sum()
    }

    /// Orders the requested machines, checks that they satisfy the demand, and returns them.
    #[track_caller]
    fn order(&mut self) -> Vec<MachineId> {
        let last_machine_before = self.lab.state.machine_last;
        for Request { pool, offering, count, gang, .. } in self.demand().requests {
            let order =
                Order { offering, gang, ..self.lab.order_of(pool, FIRST_OFFERING, count.into()) };
            self.lab.provision(ProvisionCommand::Order(Box::new(order)));
        }
        assert_eq!(self.requests(), [""; 0], "ordered machines count as supply");
        (last_machine_before + 1..=self.lab.state.machine_last).map(MachineId).collect()
    }

    fn boot(&mut self, machines: &[MachineId]) -> Vec<NodeId> {
        machines.iter().map(|machine| self.lab.boot_machine(*machine, GPUS_PER_MACHINE)).collect()
    }

    /// Adds idle machines of the offering with this index in the pool's order of preference.
    fn add_idle(&mut self, offering_index: usize, count: u64) -> Vec<MachineId> {
        let order = self.lab.order_of(self.pool, offering_index, count);
        let MachineId(last_id) = order.after;
        let machines: Vec<_> = (1..=count).map(|offset| MachineId(last_id + offset)).collect();
        self.lab.provision(ProvisionCommand::Order(Box::new(order)));
        self.boot(&machines);
        machines
    }

    /// Runs the scheduler, lints its plan, and applies it.
    #[track_caller]
    fn schedule(&mut self) {
        let state = &self.lab.state;
        let now_ms = self.lab.now_ms;
        let policy = Policy { chain_max: 1, ..Policy::default() };
        let outcome = plan(&mut Cache::default(), state, now_ms, &policy, Budget::UNLIMITED);
        assert_eq!(lint(state, now_ms, &policy, &outcome), []);
        self.lab.ok(Actor::Leader, Command::Plan(outcome.plan));
    }

    fn is_placed(&self, job: JobId) -> bool {
        self.lab.state.jobs[job].allocations > 0
    }

    /// The pending reason of a job, and the causes in managed pools that `yard why` reports for it.
    fn why(&self, job: JobId) -> (Option<PendingReason>, Vec<WaitCause>) {
        let task_index = 0;
        let explanation =
            explain(&self.lab.state, self.lab.now_ms, &Policy::default(), job, task_index).unwrap();
        let waits = explanation.constraints.iter().flat_map(|constraint| match constraint {
            Constraint::Machines(waits) => waits.clone(),
            _ => Vec::new(),
        });
        (explanation.reason(), waits.map(|wait| wait.cause).collect())
    }

    /// The causes in managed pools that `yard why` reports for a job.
    fn wait_causes(&self, job: JobId) -> Vec<WaitCause> {
        let (_, causes) = self.why(job);
        causes
    }

    fn fail(&mut self, machines: &[MachineId], kind: ErrorKind) {
        for machine in machines {
            let error = ProviderError { kind, message: "sold out".into() };
            self.lab.observe(*machine, |name| Observation::CreateFailed(name, error));
        }
    }

    fn limit_cpus(&mut self, cpus: u64) {
        let mut limit = HolderLimit::default();
        limit.amounts.cpu_milli = cpus * 1_000;
        let set_limit = Holder::SetLimit(LimitScope::Queue(self.lab.queue), Some(limit));
        self.lab.ok(self.lab.user(), Command::Holder(set_limit));
    }

    fn set_queue(&mut self, edit_settings: impl FnOnce(&mut QueueChange)) {
        let mut settings = self.lab.state.queues[self.lab.queue].set.clone();
        edit_settings(&mut settings);
        self.lab.ok(self.lab.user(), Command::Holder(Holder::SetQueue(self.lab.queue, settings)));
    }
}

fn with_memory(mut job: JobPlan, gib: u64) -> JobPlan {
    job.shape.groups[0].memory = RequestedAmount::Exactly(gib * GIB);
    job
}

#[test]
fn small_tasks_are_packed_up_to_the_maximum() {
    let mut fixture = Rig::new(8);
    fixture.lab.submit(array(9));
    fixture.lab.submit(single());
    assert_eq!(fixture.requests(), ["3 gpu/small"]);
    fixture.order();
    let large_array = fixture.lab.submit(array(1_000_000));
    assert_eq!(fixture.requests(), ["5 gpu/small"]);
    fixture.order();
    let later_job = fixture.lab.submit(single());
    assert!(matches!(
        fixture.wait_causes(large_array)[..],
        [WaitCause::Machines { count: 6, .. }, WaitCause::AtMax]
    ));
    assert_eq!(fixture.why(later_job), (Some(PendingReason::Resources), vec![WaitCause::AtMax]));
}

#[test]
fn jobs_that_could_not_start_anyway_get_no_machine() {
    let mut fixture = Rig::new(8);
    let held_job = fixture.lab.submit(JobPlan { hold: true, ..single() });
    let mut dependent_job = single();
    dependent_job.after.ok.push(held_job);
    fixture.lab.submit(dependent_job);
    assert_eq!(fixture.requested_count(), 0);
    let mut throttled_array = array(100);
    throttled_array.array.as_mut().unwrap().running_max = Some(4);
    fixture.lab.submit(throttled_array);
    assert_eq!(fixture.requested_count(), 1);
    // The array and the first gang will use the quota that the second gang needs.
    fixture.limit_cpus(16);
    fixture.lab.submit(gang(2, 4));
    fixture.lab.submit(gang(2, 4));
    assert_eq!(fixture.requested_count(), 3);
    fixture.set_queue(|queue| queue.starts = false);
    assert_eq!(fixture.requested_count(), 0);
}

#[test]
fn a_gang_keeps_its_free_nodes_while_the_rest_boots() {
    let mut fixture = Rig::in_zones(8);
    let idle_machines = fixture.add_idle(SECOND_OFFERING, 2);
    let job = fixture.lab.submit(gang(3, 4));
    assert_eq!(fixture.requests(), [format!("1 gpu/small/b for {}", job.0)]);
    let new_machines = fixture.order();
    let requested_at_ms = Some(fixture.lab.now_ms);
    let causes =
        vec![WaitCause::Machines { count: 1, requested_ms: requested_at_ms, retrying: None }];
    assert_eq!(fixture.why(job), (Some(PendingReason::Resources), causes));
    assert!(idle_machines.iter().all(|machine| fixture.demand().needed.contains(machine)));
    let small_job = fixture.lab.submit(single());
    fixture.schedule();
    assert!(!fixture.is_placed(small_job));
    assert_eq!(fixture.requests(), ["1 gpu/small/a"]);
    fixture.boot(&new_machines);
    fixture.schedule();
    assert!(fixture.is_placed(job));
}

#[test]
fn a_gang_spans_zones_only_if_no_zone_can_hold_it() {
    for (max, expected_count) in [(8, 1), (4, 0)] {
        let mut fixture = Rig::in_zones(max);
        fixture.add_idle(FIRST_OFFERING, 2);
        fixture.add_idle(SECOND_OFFERING, 2);
        let job = fixture.lab.submit(gang(3, 4));
        fixture.schedule();
        assert_eq!(
            (fixture.is_placed(job), fixture.requested_count()),
            (expected_count == 0, expected_count),
            "max {max}"
        );
    }
}

#[test]
fn a_gang_at_the_maximum_orders_nothing_and_is_not_overtaken() {
    let mut fixture = Rig::new(3);
    fixture.add_idle(FIRST_OFFERING, 1);
    fixture.lab.submit(gang(1, 2));
    fixture.schedule();
    let job = fixture.lab.submit(gang(3, 4));
    let small_job = fixture.lab.submit(single());
    fixture.schedule();
    assert!(!fixture.is_placed(small_job));
    assert_eq!((fixture.requested_count(), fixture.wait_causes(job)), (0, vec![WaitCause::AtMax]));
    let oversized_job = fixture.lab.submit(gang(4, 4));
    let expected = (Some(PendingReason::Unsatisfiable), vec![WaitCause::TooLarge(4)]);
    assert_eq!(fixture.why(oversized_job), expected);
}

#[test]
fn no_machine_is_ordered_that_a_gang_at_the_maximum_would_claim() {
    let mut fixture = Rig::new(3);
    for job in [gang(1, 4), gang(3, 4), gang(1, 4)] {
        fixture.lab.submit(job);
    }
    assert_eq!(fixture.order().len(), 1);
}

#[test]
fn errors_move_on_to_the_next_zone_shape_and_pool() {
    let mut fixture = Rig::with(|settings| {
        settings.zones = vec!["a".into(), "b".into()];
        settings.shapes.push(ShapeChoice { name: "other".into(), ..settings.shapes[0].clone() });
    });
    let spot_settings =
        Provisioning { capacity: Capacity::Spot, ..provisioning(fixture.settings.provider) };
    fixture.lab.add_managed_pool("cheap", spot_settings);
    let job = fixture.lab.submit(single());
    for (expected_request, error_kind) in [
        ("1 gpu/small/a", ErrorKind::Capacity),
        ("1 gpu/small/b", ErrorKind::Capacity),
        ("1 gpu/other/a", ErrorKind::Quota),
        ("1 cheap/small", ErrorKind::Capacity),
    ] {
        assert_eq!(fixture.requests(), [expected_request]);
        let machines = fixture.order();
        fixture.fail(&machines, error_kind);
    }
    assert!(matches!(fixture.wait_causes(job)[0], WaitCause::Backoff(_)));
    assert_eq!(fixture.requested_count(), 0);
    fixture.lab.wait(fixture.demand().next_ms.unwrap() - fixture.lab.now_ms);
    assert_eq!(fixture.requests(), ["1 gpu/small/a"]);
    fixture.lab.provision(ProvisionCommand::SetInstance(fixture.settings.provider, None));
    assert_eq!(
        (fixture.requested_count(), &fixture.wait_causes(job)[0]),
        (0, &WaitCause::NoProvider)
    );
}

#[test]
fn on_demand_machines_are_ordered_only_while_no_spot_shape_is_available() {
    let mut fixture = Rig::with(|settings| {
        settings.capacity = Capacity::Spot;
        settings.fallback = Some(Capacity::Dedicated);
        settings.shapes[0].fallback_price_micros = Some(9);
        settings.shapes.push(ShapeChoice { name: "other".into(), ..settings.shapes[0].clone() });
    });
    let mut spot_only_job = single();
    spot_only_job.shape.place.spot = Some(true);
    fixture.lab.submit(spot_only_job);
    fixture.lab.submit(single());
    for kind in [ErrorKind::Quota, ErrorKind::Capacity] {
        let machines = fixture.order();
        assert_eq!(fixture.lab.state.machines[machines[0]].capacity, Capacity::Spot);
        fixture.lab.wait(120_000);
        fixture.fail(&machines, kind);
    }
    assert_eq!(fixture.requests(), ["1 gpu/small"]);
    let id = fixture.order()[0];
    let machine = &fixture.lab.state.machines[id];
    assert_eq!((machine.capacity, machine.price_micros), (Capacity::Dedicated, Some(9)));
    fixture.boot(&[id]);
    fixture.lab.wait(600_000);
    assert_eq!(fixture.demand().requests[0].offering.fallback, None);
}

#[test]
fn a_job_that_does_not_fit_its_first_machine_orders_no_second() {
    let mut fixture = Rig::with(|settings| {
        // The shape is described with 18 GiB of memory, but its machines turn out to have 16 GiB.
        settings.shapes[0].resources.as_mut().unwrap().amounts.memory_bytes = 18 * GIB;
    });
    let job = fixture.lab.submit(with_memory(gang(4, 1), 17));
    assert_eq!(fixture.requests(), ["1 gpu/small"]);
    let first_machines = fixture.order();
    assert_eq!(fixture.wait_causes(job), [WaitCause::Measuring("small".into())]);
    fixture.boot(&first_machines);
    assert_eq!(fixture.demand(), Demand::default());
    let (reason, causes) = fixture.why(job);
    assert_eq!(reason, Some(PendingReason::Unsatisfiable));
    let [WaitCause::Unfit(misfit)] = &causes[..] else { panic!("{causes:?}") };
    assert_eq!((misfit.why, misfit.offers.memory_bytes), (Unfit::MemoryEver, 16 * GIB));
    // A job that fits the measured resources gets its whole gang.
    let fitting_job = fixture.lab.submit(with_memory(gang(4, 1), 16));
    assert_eq!(fixture.requests(), [format!("3 gpu/small for {}", fitting_job.0)]);
}

#[test]
fn labels_and_capabilities_are_tried_on_one_machine() {
    let mut fixture = Rig::new(8);
    let mut job_needing_label = array(100);
    let mut job_needing_capability = array(100);
    job_needing_label.shape.place.labels = vec![("rack".into(), "r2".into())];
    job_needing_capability.shape.place.needs = Some(vec!["mount.nfs".into()]);
    fixture.lab.submit(job_needing_label);
    fixture.lab.submit(job_needing_capability);
    assert_eq!(fixture.requested_count(), 1);
    let first_machines = fixture.order();
    fixture.boot(&first_machines);
    assert_eq!(fixture.demand(), Demand::default());
}

#[test]
fn a_draining_machine_is_kept_instead_of_ordering_one() {
    let mut fixture = Rig::new(8);
    let machines = fixture.add_idle(FIRST_OFFERING, 2);
    for machine in machines.iter().copied() {
        let reason = Reason::Idle;
        let running_jobs_policy = RunningJobs::Wait;
        fixture.lab.provision(ProvisionCommand::Drain {
            machine,
            reason,
            running: running_jobs_policy,
        });
    }
    fixture.lab.submit(single());
    assert_eq!((fixture.requested_count(), fixture.demand().keep), (0, vec![machines[0]]));
}

#[test]
fn spot_settings_and_the_capacity_order_choose_the_pool() {
    let mut fixture = Rig::new(8);
    let spot_settings = Provisioning { capacity: Capacity::Spot, ..fixture.settings.clone() };
    let spot_pool = fixture.lab.add_managed_pool("cheap", spot_settings);
    let submit = |fixture: &mut Rig, spot_requirement| {
        let mut job = gang(1, 4);
        job.shape.place.spot = spot_requirement;
        fixture.lab.submit(job)
    };
    let spot_only_job = submit(&mut fixture, Some(true));
    let on_demand_job = submit(&mut fixture, Some(false));
    let flexible_job = submit(&mut fixture, None);
    assert_eq!(fixture.requests(), ["1 cheap/small", "2 gpu/small"]);
    fixture.set_queue(|queue| queue.capacity_order = Some(CapacityOrder::SpotFirst));
    assert_eq!(fixture.requests(), ["2 cheap/small", "1 gpu/small"]);
    let machines = fixture.order();
    fixture.boot(&machines);
    fixture.add_idle(FIRST_OFFERING, 1);
    fixture.schedule();
    let state = &fixture.lab.state;
    let job_pools = state
        .allocations
        .iter()
        .map(|(_, allocation)| (allocation.job, state.nodes[allocation.shares[0].node].pool));
    let expected =
        [(spot_only_job, spot_pool), (on_demand_job, fixture.pool), (flexible_job, spot_pool)];
    assert_eq!(job_pools.collect::<Vec<_>>(), expected);
}

#[test]
fn a_job_without_gpus_prefers_a_pool_without_them() {
    let mut fixture = Rig::new(8);
    let mut settings = fixture.settings.clone();
    let resources = settings.shapes[0].resources.as_mut().unwrap();
    resources.gpus = 0;
    resources.gpu_model = "".into();
    fixture.lab.add_managed_pool("cpu", settings);
    fixture.lab.submit(single());
    fixture.lab.submit(with_gpus(2));
    assert_eq!(fixture.requests(), ["1 cpu/small", "1 gpu/small"]);
}

#[test]
fn an_undescribed_shape_is_awaited() {
    let mut fixture = Rig::new(8);
    let mut settings = fixture.settings.clone();
    let resources = settings.shapes[0].resources.take().unwrap();
    let should_create = false;
    let initial_size = 0;
    fixture.lab.ok(fixture.lab.user(), configure("gpu", should_create, settings, initial_size));
    let job = fixture.lab.submit(with_gpus(1));
    let causes = vec![WaitCause::Undescribed("small".into(), None)];
    assert_eq!(
        (fixture.requested_count(), fixture.why(job)),
        (0, (Some(PendingReason::Resources), causes))
    );
    let describe_shape =
        ProvisionCommand::Observe(vec![Observation::Shape("small".into(), Ok(resources))]);
    fixture.lab.ok(Actor::User(fixture.settings.provider), Command::Provision(describe_shape));
    assert_eq!(fixture.requested_count(), 1);
}

#[test]
fn a_repair_replaces_only_the_lost_node_in_its_zone() {
    let mut fixture = Rig::in_zones(8);
    fixture.limit_cpus(12);
    let machines = fixture.add_idle(SECOND_OFFERING, 3);
    let job = fixture.lab.submit(gang(3, 4));
    fixture.schedule();
    let (allocation, _) = fixture.lab.state.allocations.iter().next().unwrap();
    let nodes: Vec<_> =
        machines.iter().map(|id| fixture.lab.state.machines[*id].node.unwrap()).collect();
    for node in &nodes {
        fixture.lab.report(*node, allocation, yard_core::agent::ReportKind::Ready);
    }
    nodes.iter().for_each(|node| fixture.lab.start(*node, allocation, 1));
    fixture.lab.observe(machines[0], |machine| Observation::Stopped { machine, reclaimed: true });
    nodes[1..].iter().for_each(|node| fixture.lab.exit(*node, allocation, ExitCause::Signaled(15)));
    assert_eq!(fixture.lab.state.repairs.len(), 1);
    assert_eq!(fixture.requests(), [format!("1 gpu/small/b for {}", job.0)]);
    fixture.order();
    assert!(machines[1..].iter().all(|machine| fixture.demand().needed.contains(machine)));
}

#[test]
fn an_elastic_gang_gets_its_minimum_and_its_spares() {
    let mut fixture = Rig::new(8);
    let sizing = Some(Sizing { group: 0, spares: 1, regrow_after_ms: 0 });
    let mut job = JobPlan { sizing, ..gang(3, 4) };
    job.shape.groups[0].nodes_max = 6;
    fixture.lab.submit(job);
    let machines = fixture.order();
    assert_eq!(machines.len(), 3);
    fixture.boot(&machines);
    fixture.schedule();
    assert_eq!(fixture.requested_count(), 0);
    let (_, allocation) = fixture.lab.state.allocations.iter().next().unwrap();
    let spare_machine = fixture.lab.state.nodes[allocation.spares()[0].node].machine.unwrap();
    fixture.lab.observe(spare_machine, |machine| Observation::Stopped { machine, reclaimed: true });
    assert_eq!(fixture.order().len(), 1);
}

#[test]
fn a_node_that_is_about_to_be_free_is_not_replaced() {
    let mut fixture = Rig::new(8);
    let machine = fixture.add_idle(FIRST_OFFERING, 1)[0];
    let node = fixture.lab.state.machines[machine].node.unwrap();
    let running_job = fixture.lab.submit(gang(1, 4));
    let allocation = fixture.lab.place(running_job, TaskRange::one(0), &[node]);
    fixture.lab.start(node, allocation, 1);
    fixture.lab.submit(gang(1, 4));
    assert_eq!(fixture.requested_count(), 1);
    fixture.lab.exit(node, allocation, ExitCause::Exited(0));
    assert!(!fixture.lab.state.nodes[node].leftovers.is_empty());
    assert_eq!(fixture.requested_count(), 0);
}

fn any_job() -> impl Strategy<Value = JobPlan> {
    let parameters = (1..=3u32, 1..=4u64, 0..=2u16, 1..=3u32, 0..=1i32, prop::bool::weighted(0.15));
    parameters.prop_map(|(nodes, cpus, gpus, tasks, priority, is_exclusive)| {
        // An exclusive job counts as a whole machine against the quota, whatever it requests.
        let cpus = if is_exclusive { 4 } else { cpus };
        let mut job =
            JobPlan { priority: -priority, array: array(tasks).array, ..gang(nodes, cpus) };
        if gpus > 0 {
            job.shape.groups[0].gpus = with_gpus(gpus).shape.groups[0].gpus.clone();
        }
        job.shape.exclusive = is_exclusive;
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
        max in prop::option::of(3..=8u32),
        cpu_quota in prop::option::of(4..=40u64),
    ) {
        let mut fixture = Rig::new(max.unwrap_or(100));
        fixture.lab.audit = false;
        if idle_count > 0 {
            fixture.add_idle(FIRST_OFFERING, idle_count);
        }
        if let Some(cpus) = cpu_quota {
            fixture.limit_cpus(cpus);
        }
        running_jobs.into_iter().for_each(|job| _ = fixture.lab.submit(job));
        fixture.schedule();
        waiting_jobs.into_iter().for_each(|job| _ = fixture.lab.submit(job));
        let machines = fixture.order();
        let nodes = fixture.boot(&machines);
        fixture.schedule();
        for node in nodes {
            prop_assert!(!fixture.lab.state.nodes[node].is_idle(), "node {node} is unused");
        }
        if max.is_none() && cpu_quota.is_none() {
            prop_assert!(fixture.lab.state.pending.is_empty(), "jobs still wait");
        }
    }
}

#[test]
fn jobs_preempt_only_if_future_machines_have_no_capacity_for_them() {
    let mut fixture = Rig::new(3);
    let policy = QueuePolicy { preempts: true, min_run_ms: 0, ..QueuePolicy::DEFAULT };
    fixture.set_queue(|queue| queue.policy = Some(policy));
    for _ in fixture.add_idle(FIRST_OFFERING, 2) {
        fixture.lab.submit(JobPlan { preemptible: Some(true), ..gang(1, 4) });
    }
    fixture.schedule();
    for job_count in 1..=5 {
        fixture.lab.submit(JobPlan { priority: 5, ..single() });
        fixture.schedule();
        assert_eq!(
            fixture.lab.state.sharing.preemptions.len(),
            usize::from(job_count > 4),
            "{job_count} jobs"
        );
    }
}
