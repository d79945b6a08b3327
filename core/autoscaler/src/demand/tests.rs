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

struct Rig {
    lab: Lab,
    pool: PoolId,
    settings: Provisioning,
}

impl Rig {
    fn new(max: u32) -> Rig {
        Rig::with(|settings| settings.max = max)
    }

    fn with(change: impl FnOnce(&mut Provisioning)) -> Rig {
        let mut lab = Lab::new();
        let mut settings = provisioning(lab.add_provider("cloud"));
        change(&mut settings);
        let pool = lab.add_managed_pool("gpu", settings.clone());
        let [host, version, driver, account] = ["h", "1", "fake", "a"].map(Box::from);
        let instance = Some(Instance { host, version, driver, account });
        lab.provision(ProvisionCommand::SetInstance(settings.provider, instance));
        Rig { lab, pool, settings }
    }

    fn in_zones(max: u32) -> Rig {
        Rig::with(|settings| (settings.max, settings.zones) = (max, vec!["a".into(), "b".into()]))
    }

    fn demand(&self) -> Demand {
        demand(&self.lab.state, self.lab.now_ms)
    }

    /// The requests, such as `2 gpu/small/a for 1`.
    fn requests(&self) -> Vec<String> {
        let text = |Request { pool, offering, count, gang, .. }| {
            let zone = offering.zone.map(|zone| format!("/{zone}")).unwrap_or_default();
            let gang = gang.map(|job: JobId| format!(" for {}", job.0)).unwrap_or_default();
            format!("{count} {}/{}{zone}{gang}", self.lab.state.pools[pool].name, offering.shape)
        };
        self.demand().requests.into_iter().map(text).collect()
    }

    fn requested_count(&self) -> u32 {
        self.demand().requests.iter().map(|request| request.count).sum()
    }

    /// Orders what is requested, and checks that this satisfies the demand.
    #[track_caller]
    fn order(&mut self) -> Vec<MachineId> {
        let before = self.lab.state.machine_last;
        for Request { pool, offering, count, gang, .. } in self.demand().requests {
            let order = Order { offering, gang, ..self.lab.order_of(pool, 0, count.into()) };
            self.lab.provision(ProvisionCommand::Order(Box::new(order)));
        }
        assert_eq!(self.requests(), [""; 0], "ordered machines count as supply");
        (before + 1..=self.lab.state.machine_last).map(MachineId).collect()
    }

    fn boot(&mut self, machines: &[MachineId]) -> Vec<NodeId> {
        machines.iter().map(|machine| self.lab.boot_machine(*machine, 2)).collect()
    }

    /// Adds idle machines of the offering with this index in the pool's order of preference.
    fn add_idle(&mut self, offering: usize, count: u64) -> Vec<MachineId> {
        let order = self.lab.order_of(self.pool, offering, count);
        let machines: Vec<_> = (1..=count).map(|nth| MachineId(order.after.0 + nth)).collect();
        self.lab.provision(ProvisionCommand::Order(Box::new(order)));
        self.boot(&machines);
        machines
    }

    /// Runs the scheduler, and lints its plan.
    #[track_caller]
    fn schedule(&mut self) {
        let state = &self.lab.state;
        let now_ms = self.lab.now_ms;
        let policy = Policy { chain_max: 1, ..Policy::default() };
        let planned = plan(&mut Cache::default(), state, now_ms, &policy, Budget::UNLIMITED);
        assert_eq!(lint(state, now_ms, &policy, &planned), []);
        self.lab.ok(Actor::Leader, Command::Plan(planned.plan));
    }

    fn is_placed(&self, job: JobId) -> bool {
        self.lab.state.jobs[job].allocations > 0
    }

    /// The pending reason of a job, and what `yard why` says about managed pools.
    fn why(&self, job: JobId) -> (Option<PendingReason>, Vec<WaitCause>) {
        let explanation =
            explain(&self.lab.state, self.lab.now_ms, &Policy::default(), job, 0).unwrap();
        let waits = explanation.constraints.iter().flat_map(|constraint| match constraint {
            Constraint::Machines(waits) => waits.clone(),
            _ => Vec::new(),
        });
        (explanation.reason(), waits.map(|wait| wait.cause).collect())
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
        let limit = Holder::SetLimit(LimitScope::Queue(self.lab.queue), Some(limit));
        self.lab.ok(self.lab.user(), Command::Holder(limit));
    }

    fn set_queue(&mut self, change: impl FnOnce(&mut QueueChange)) {
        let mut set = self.lab.state.queues[self.lab.queue].set.clone();
        change(&mut set);
        self.lab.ok(self.lab.user(), Command::Holder(Holder::SetQueue(self.lab.queue, set)));
    }
}

fn with_memory(mut plan: JobPlan, gib: u64) -> JobPlan {
    plan.shape.groups[0].memory = RequestedAmount::Exactly(gib * GIB);
    plan
}

#[test]
fn small_tasks_are_packed_up_to_the_maximum() {
    let mut rig = Rig::new(8);
    rig.lab.submit(array(9));
    rig.lab.submit(single());
    assert_eq!(rig.requests(), ["3 gpu/small"]);
    rig.order();
    let large = rig.lab.submit(array(1_000_000));
    assert_eq!(rig.requests(), ["5 gpu/small"]);
    rig.order();
    let behind = rig.lab.submit(single());
    assert!(matches!(
        rig.why(large).1[..],
        [WaitCause::Machines { count: 6, .. }, WaitCause::AtMax]
    ));
    assert_eq!(rig.why(behind), (Some(PendingReason::Resources), vec![WaitCause::AtMax]));
}

#[test]
fn jobs_that_could_not_start_anyway_get_no_machine() {
    let mut rig = Rig::new(8);
    let held = rig.lab.submit(JobPlan { hold: true, ..single() });
    let mut dependent = single();
    dependent.after.ok.push(held);
    rig.lab.submit(dependent);
    assert_eq!(rig.requested_count(), 0);
    let mut throttled = array(100);
    throttled.array.as_mut().unwrap().running_max = Some(4);
    rig.lab.submit(throttled);
    assert_eq!(rig.requested_count(), 1);
    // The array and the first gang will use the quota that the second gang needs.
    rig.limit_cpus(16);
    rig.lab.submit(gang(2, 4));
    rig.lab.submit(gang(2, 4));
    assert_eq!(rig.requested_count(), 3);
    rig.set_queue(|queue| queue.starts = false);
    assert_eq!(rig.requested_count(), 0);
}

#[test]
fn a_gang_keeps_its_free_nodes_while_the_rest_boots() {
    let mut rig = Rig::in_zones(8);
    let idle = rig.add_idle(1, 2);
    let job = rig.lab.submit(gang(3, 4));
    assert_eq!(rig.requests(), [format!("1 gpu/small/b for {}", job.0)]);
    let new = rig.order();
    let requested_ms = Some(rig.lab.now_ms);
    let waits = vec![WaitCause::Machines { count: 1, requested_ms, retrying: None }];
    assert_eq!(rig.why(job), (Some(PendingReason::Resources), waits));
    assert!(idle.iter().all(|machine| rig.demand().needed.contains(machine)));
    let small = rig.lab.submit(single());
    rig.schedule();
    assert!(!rig.is_placed(small));
    assert_eq!(rig.requests(), ["1 gpu/small/a"]);
    rig.boot(&new);
    rig.schedule();
    assert!(rig.is_placed(job));
}

#[test]
fn a_gang_spans_zones_only_if_no_zone_can_hold_it() {
    for (max, expected) in [(8, 1), (4, 0)] {
        let mut rig = Rig::in_zones(max);
        rig.add_idle(0, 2);
        rig.add_idle(1, 2);
        let job = rig.lab.submit(gang(3, 4));
        rig.schedule();
        assert_eq!(
            (rig.is_placed(job), rig.requested_count()),
            (expected == 0, expected),
            "max {max}"
        );
    }
}

#[test]
fn a_gang_at_the_maximum_orders_nothing_and_is_not_overtaken() {
    let mut rig = Rig::new(3);
    rig.add_idle(0, 1);
    rig.lab.submit(gang(1, 2));
    rig.schedule();
    let job = rig.lab.submit(gang(3, 4));
    let small = rig.lab.submit(single());
    rig.schedule();
    assert!(!rig.is_placed(small));
    assert_eq!((rig.requested_count(), rig.why(job).1), (0, vec![WaitCause::AtMax]));
    let too_large = rig.lab.submit(gang(4, 4));
    let expected = (Some(PendingReason::Unsatisfiable), vec![WaitCause::TooLarge(4)]);
    assert_eq!(rig.why(too_large), expected);
}

#[test]
fn no_machine_is_ordered_that_a_gang_at_the_maximum_would_claim() {
    let mut rig = Rig::new(3);
    for plan in [gang(1, 4), gang(3, 4), gang(1, 4)] {
        rig.lab.submit(plan);
    }
    assert_eq!(rig.order().len(), 1);
}

#[test]
fn errors_move_on_to_the_next_zone_shape_and_pool() {
    let mut rig = Rig::with(|settings| {
        settings.zones = vec!["a".into(), "b".into()];
        settings.shapes.push(ShapeChoice { name: "other".into(), ..settings.shapes[0].clone() });
    });
    let spot = Provisioning { capacity: Capacity::Spot, ..provisioning(rig.settings.provider) };
    rig.lab.add_managed_pool("cheap", spot);
    let job = rig.lab.submit(single());
    for (expected, kind) in [
        ("1 gpu/small/a", ErrorKind::Capacity),
        ("1 gpu/small/b", ErrorKind::Capacity),
        ("1 gpu/other/a", ErrorKind::Quota),
        ("1 cheap/small", ErrorKind::Capacity),
    ] {
        assert_eq!(rig.requests(), [expected]);
        let machines = rig.order();
        rig.fail(&machines, kind);
    }
    assert!(matches!(rig.why(job).1[0], WaitCause::Backoff(_)));
    assert_eq!(rig.requested_count(), 0);
    rig.lab.wait(rig.demand().next_ms.unwrap() - rig.lab.now_ms);
    assert_eq!(rig.requests(), ["1 gpu/small/a"]);
    rig.lab.provision(ProvisionCommand::SetInstance(rig.settings.provider, None));
    assert_eq!((rig.requested_count(), &rig.why(job).1[0]), (0, &WaitCause::NoProvider));
}

#[test]
fn on_demand_machines_are_ordered_only_while_no_spot_shape_is_available() {
    let mut rig = Rig::with(|settings| {
        (settings.capacity, settings.fallback) = (Capacity::Spot, Some(Capacity::Dedicated));
        settings.shapes[0].fallback_price_micros = Some(9);
        settings.shapes.push(ShapeChoice { name: "other".into(), ..settings.shapes[0].clone() });
    });
    let mut spot_only = single();
    spot_only.shape.place.spot = Some(true);
    rig.lab.submit(spot_only);
    rig.lab.submit(single());
    for kind in [ErrorKind::Quota, ErrorKind::Capacity] {
        let machines = rig.order();
        assert_eq!(rig.lab.state.machines[machines[0]].capacity, Capacity::Spot);
        rig.lab.wait(120_000);
        rig.fail(&machines, kind);
    }
    assert_eq!(rig.requests(), ["1 gpu/small"]);
    let id = rig.order()[0];
    let machine = &rig.lab.state.machines[id];
    assert_eq!((machine.capacity, machine.price_micros), (Capacity::Dedicated, Some(9)));
    rig.boot(&[id]);
    rig.lab.wait(600_000);
    assert_eq!(rig.demand().requests[0].offering.fallback, None);
}

#[test]
fn a_job_that_does_not_fit_its_first_machine_orders_no_second() {
    let mut rig = Rig::with(|settings| {
        settings.shapes[0].resources.as_mut().unwrap().amounts.memory_bytes = 18 * GIB;
    });
    let job = rig.lab.submit(with_memory(gang(4, 1), 17));
    assert_eq!(rig.requests(), ["1 gpu/small"]);
    let first = rig.order();
    assert_eq!(rig.why(job).1, [WaitCause::Measuring("small".into())]);
    rig.boot(&first);
    assert_eq!(rig.demand(), Demand::default());
    let (reason, waits) = rig.why(job);
    assert_eq!(reason, Some(PendingReason::Unsatisfiable));
    let [WaitCause::Unfit(misfit)] = &waits[..] else { panic!("{waits:?}") };
    assert_eq!((misfit.why, misfit.offers.memory_bytes), (Unfit::MemoryEver, 16 * GIB));
    // A job that fits the measured resources gets its whole gang.
    let fits = rig.lab.submit(with_memory(gang(4, 1), 16));
    assert_eq!(rig.requests(), [format!("3 gpu/small for {}", fits.0)]);
}

#[test]
fn labels_and_capabilities_are_tried_on_one_machine() {
    let mut rig = Rig::new(8);
    let mut labelled = array(100);
    let mut capable = array(100);
    labelled.shape.place.labels = vec![("rack".into(), "r2".into())];
    capable.shape.place.needs = Some(vec!["mount.nfs".into()]);
    rig.lab.submit(labelled);
    rig.lab.submit(capable);
    assert_eq!(rig.requested_count(), 1);
    let first = rig.order();
    rig.boot(&first);
    assert_eq!(rig.demand(), Demand::default());
}

#[test]
fn a_draining_machine_is_kept_instead_of_ordering_one() {
    let mut rig = Rig::new(8);
    let machines = rig.add_idle(0, 2);
    for machine in machines.iter().copied() {
        let reason = Reason::Idle;
        let running = RunningJobs::Wait;
        rig.lab.provision(ProvisionCommand::Drain { machine, reason, running });
    }
    rig.lab.submit(single());
    assert_eq!((rig.requested_count(), rig.demand().keep), (0, vec![machines[0]]));
}

#[test]
fn spot_settings_and_the_capacity_order_choose_the_pool() {
    let mut rig = Rig::new(8);
    let spot = Provisioning { capacity: Capacity::Spot, ..rig.settings.clone() };
    let cheap = rig.lab.add_managed_pool("cheap", spot);
    let submit = |rig: &mut Rig, spot| {
        let mut plan = gang(1, 4);
        plan.shape.place.spot = spot;
        rig.lab.submit(plan)
    };
    let only_spot = submit(&mut rig, Some(true));
    let never_spot = submit(&mut rig, Some(false));
    let either = submit(&mut rig, None);
    assert_eq!(rig.requests(), ["1 cheap/small", "2 gpu/small"]);
    rig.set_queue(|queue| queue.capacity_order = Some(CapacityOrder::SpotFirst));
    assert_eq!(rig.requests(), ["2 cheap/small", "1 gpu/small"]);
    let machines = rig.order();
    rig.boot(&machines);
    rig.add_idle(0, 1);
    rig.schedule();
    let state = &rig.lab.state;
    let placed = state
        .allocations
        .iter()
        .map(|(_, allocation)| (allocation.job, state.nodes[allocation.shares[0].node].pool));
    let expected = [(only_spot, cheap), (never_spot, rig.pool), (either, cheap)];
    assert_eq!(placed.collect::<Vec<_>>(), expected);
}

#[test]
fn a_job_without_gpus_prefers_a_pool_without_them() {
    let mut rig = Rig::new(8);
    let mut settings = rig.settings.clone();
    let resources = settings.shapes[0].resources.as_mut().unwrap();
    (resources.gpus, resources.gpu_model) = (0, "".into());
    rig.lab.add_managed_pool("cpu", settings);
    rig.lab.submit(single());
    rig.lab.submit(with_gpus(2));
    assert_eq!(rig.requests(), ["1 cpu/small", "1 gpu/small"]);
}

#[test]
fn an_undescribed_shape_is_awaited() {
    let mut rig = Rig::new(8);
    let mut settings = rig.settings.clone();
    let resources = settings.shapes[0].resources.take().unwrap();
    rig.lab.ok(rig.lab.user(), configure("gpu", false, settings, 0));
    let job = rig.lab.submit(with_gpus(1));
    let waits = vec![WaitCause::Undescribed("small".into(), None)];
    assert_eq!((rig.requested_count(), rig.why(job)), (0, (Some(PendingReason::Resources), waits)));
    let shape = ProvisionCommand::Observe(vec![Observation::Shape("small".into(), Ok(resources))]);
    rig.lab.ok(Actor::User(rig.settings.provider), Command::Provision(shape));
    assert_eq!(rig.requested_count(), 1);
}

#[test]
fn a_repair_replaces_only_the_lost_node_in_its_zone() {
    let mut rig = Rig::in_zones(8);
    rig.limit_cpus(12);
    let machines = rig.add_idle(1, 3);
    let job = rig.lab.submit(gang(3, 4));
    rig.schedule();
    let (allocation, _) = rig.lab.state.allocations.iter().next().unwrap();
    let nodes: Vec<_> =
        machines.iter().map(|id| rig.lab.state.machines[*id].node.unwrap()).collect();
    for node in &nodes {
        rig.lab.report(*node, allocation, yard_core::agent::ReportKind::Ready);
    }
    nodes.iter().for_each(|node| rig.lab.start(*node, allocation, 1));
    rig.lab.observe(machines[0], |machine| Observation::Stopped { machine, reclaimed: true });
    nodes[1..].iter().for_each(|node| rig.lab.exit(*node, allocation, ExitCause::Signaled(15)));
    assert_eq!(rig.lab.state.repairs.len(), 1);
    assert_eq!(rig.requests(), [format!("1 gpu/small/b for {}", job.0)]);
    rig.order();
    assert!(machines[1..].iter().all(|machine| rig.demand().needed.contains(machine)));
}

#[test]
fn an_elastic_gang_gets_its_minimum_and_its_spares() {
    let mut rig = Rig::new(8);
    let sizing = Some(Sizing { group: 0, spares: 1, regrow_after_ms: 0 });
    let mut plan = JobPlan { sizing, ..gang(3, 4) };
    plan.shape.groups[0].nodes_max = 6;
    rig.lab.submit(plan);
    let machines = rig.order();
    assert_eq!(machines.len(), 3);
    rig.boot(&machines);
    rig.schedule();
    assert_eq!(rig.requested_count(), 0);
    let (_, allocation) = rig.lab.state.allocations.iter().next().unwrap();
    let spare = rig.lab.state.nodes[allocation.spares()[0].node].machine.unwrap();
    rig.lab.observe(spare, |machine| Observation::Stopped { machine, reclaimed: true });
    assert_eq!(rig.order().len(), 1);
}

#[test]
fn a_node_that_is_about_to_be_free_is_not_replaced() {
    let mut rig = Rig::new(8);
    let machine = rig.add_idle(0, 1)[0];
    let node = rig.lab.state.machines[machine].node.unwrap();
    let first = rig.lab.submit(gang(1, 4));
    let allocation = rig.lab.place(first, TaskRange::one(0), &[node]);
    rig.lab.start(node, allocation, 1);
    rig.lab.submit(gang(1, 4));
    assert_eq!(rig.requested_count(), 1);
    rig.lab.exit(node, allocation, ExitCause::Exited(0));
    assert!(!rig.lab.state.nodes[node].leftovers.is_empty());
    assert_eq!(rig.requested_count(), 0);
}

fn any_job() -> impl Strategy<Value = JobPlan> {
    let parts = (1..=3u32, 1..=4u64, 0..=2u16, 1..=3u32, 0..=1i32, prop::bool::weighted(0.15));
    parts.prop_map(|(nodes, cpus, gpus, tasks, priority, exclusive)| {
        // A whole machine counts for the quota, whatever the job requests.
        let cpus = if exclusive { 4 } else { cpus };
        let mut plan =
            JobPlan { priority: -priority, array: array(tasks).array, ..gang(nodes, cpus) };
        if gpus > 0 {
            plan.shape.groups[0].gpus = with_gpus(gpus).shape.groups[0].gpus.clone();
        }
        plan.shape.exclusive = exclusive;
        plan
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn the_scheduler_uses_every_ordered_machine(
        idle in 0..=3u64,
        running in prop::collection::vec(any_job(), 0..3),
        waiting in prop::collection::vec(any_job(), 1..6),
        max in prop::option::of(3..=8u32),
        quota in prop::option::of(4..=40u64),
    ) {
        let mut rig = Rig::new(max.unwrap_or(100));
        rig.lab.audit = false;
        if idle > 0 {
            rig.add_idle(0, idle);
        }
        if let Some(cpus) = quota {
            rig.limit_cpus(cpus);
        }
        running.into_iter().for_each(|plan| _ = rig.lab.submit(plan));
        rig.schedule();
        waiting.into_iter().for_each(|plan| _ = rig.lab.submit(plan));
        let machines = rig.order();
        let nodes = rig.boot(&machines);
        rig.schedule();
        for node in nodes {
            prop_assert!(!rig.lab.state.nodes[node].is_idle(), "node {node} is unused");
        }
        if max.is_none() && quota.is_none() {
            prop_assert!(rig.lab.state.pending.is_empty(), "jobs still wait");
        }
    }
}

#[test]
fn jobs_preempt_only_if_future_machines_have_no_capacity_for_them() {
    let mut rig = Rig::new(3);
    let policy = QueuePolicy { preempts: true, min_run_ms: 0, ..QueuePolicy::DEFAULT };
    rig.set_queue(|queue| queue.policy = Some(policy));
    for _ in rig.add_idle(0, 2) {
        rig.lab.submit(JobPlan { preemptible: Some(true), ..gang(1, 4) });
    }
    rig.schedule();
    for jobs in 1..=5 {
        rig.lab.submit(JobPlan { priority: 5, ..single() });
        rig.schedule();
        assert_eq!(rig.lab.state.sharing.preemptions.len(), usize::from(jobs > 4), "{jobs} jobs");
    }
}
