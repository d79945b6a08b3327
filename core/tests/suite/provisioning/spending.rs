//! The costs of machines, and budgets.

use super::*;
use yard_common::ExitCause;
use yard_common::state::TaskState;
use yard_core::feature;
use yard_core::limits::*;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
/// The cost of one machine of the test's shape for one minute, in millionths of the currency.
const PER_MINUTE: u64 = 60_000;

/// The minutes of machine time in each row of the cost table, as `pool/workspace
/// total=busy+idle+boot`.
fn rows(cloud: &Cloud) -> Vec<String> {
    let state = &cloud.lab.state;
    let render_row = |(key, cost): (&CostKey, &Cost)| {
        let time = cost.time;
        let [total, busy, idle, boot] = [time.total_ms, time.busy_ms, time.idle_ms(), time.boot_ms]
            .map(|duration_ms| duration_ms / MINUTE);
        format!("{}/{} {total}={busy}+{idle}+{boot}", key.pool, key.workspace)
    };
    state.costs_at(state.clock).since(UNDATED).map(render_row).collect()
}

fn total_micros(cloud: &Cloud) -> u64 {
    let state = &cloud.lab.state;
    state.costs_at(state.clock).since(UNDATED).map(|(_, cost)| cost.time.cost_micros).sum()
}

/// Whether an exhausted budget stops the running jobs.
const STOPS_JOBS: bool = true;
const KEEPS_JOBS: bool = false;

/// Sets a daily budget that pays for `machine_minutes`, and warns at 80%.
fn set_budget(
    cloud: &mut Cloud,
    scope: BudgetScope,
    machine_minutes: u64,
    stops_jobs: bool,
) -> BudgetKey {
    let key = BudgetKey { scope, period: BudgetPeriod::Day };
    let settings = BudgetSettings {
        limit_micros: machine_minutes * PER_MINUTE,
        warn_percent: 80,
        stops_jobs,
        webhook: Some("ops".into()),
    };
    let command = ProvisionCommand::SetBudget(key, Some(settings));
    cloud.lab.ok(cloud.lab.user(), Command::Provision(command));
    key
}

impl Cloud {
    fn run_job(&mut self, node: NodeId) -> AllocationId {
        let job = self.lab.submit(single());
        let allocation = self.lab.place(job, TaskRange::one(0), &[node]);
        self.lab.start(node, allocation, 1);
        allocation
    }

    fn finish(&mut self, node: NodeId, allocation: AllocationId) {
        self.lab.exit(node, allocation, ExitCause::Exited(0));
        self.lab.reap(node, allocation);
    }
}

/// Waits until midnight UTC.
fn start_new_day(cloud: &mut Cloud) {
    // Apply a tick first, so that the state's clock is current.
    cloud.lab.wait(0);
    cloud.lab.wait(DAY_MS - cloud.lab.state.clock.wall_ms % DAY_MS);
}

/// Starts a new leader after `outage_ms` in which no coordinator ran. Only the wall clock advances
/// during an outage.
fn restart_after(cloud: &mut Cloud, outage_ms: u64) {
    cloud.lab.wall_offset_ms += outage_ms;
    cloud.lab.leader.term += 1;
    cloud.lab.ok(Actor::Leader, Command::Cluster(Cluster::LeaderStarted));
}

#[test]
fn a_workspace_pays_for_the_boot_and_the_idle_time_that_it_causes() {
    let mut cloud = Cloud::new();
    start_new_day(&mut cloud);
    let workspace = Some(cloud.lab.workspace);
    let order = Order { workspace, ..cloud.lab.order_of(cloud.pool, 0, 1) };
    cloud.lab.provision(ProvisionCommand::Order(Box::new(order)));
    let id = MachineId(1);
    cloud.lab.observe(id, Observation::Created);
    cloud.lab.wait(3 * MINUTE);
    let node = cloud.lab.boot_machine(id, 2);
    let allocation = cloud.run_job(node);
    cloud.lab.wait(20 * MINUTE);
    cloud.finish(node, allocation);
    // After the pool's idle timeout, further idle time is charged to the pool.
    cloud.lab.wait(10 * MINUTE);
    cloud.lab.wait(7 * MINUTE);
    assert_eq!(rows(&cloud), ["gpu/ 7=0+7+0", "gpu/default 33=20+10+3"]);
    assert_eq!(total_micros(&cloud), 40 * PER_MINUTE);
}

#[test]
fn costs_are_split_at_midnight_and_outlive_their_pool() {
    let mut cloud = Cloud::new();
    start_new_day(&mut cloud);
    cloud.lab.wait(DAY_MS - 5 * MINUTE);
    let (id, _) = cloud.ready();
    cloud.lab.wait(12 * MINUTE);
    cloud.destroy(id, Reason::Operator);
    cloud.lab.ok(cloud.lab.user(), Command::Holder(Holder::RemovePool(cloud.pool)));
    assert_eq!(rows(&cloud), ["gpu/ 5=0+5+0", "gpu/ 7=0+7+0"]);
}

#[test]
fn old_costs_lose_their_date_and_keep_their_sum() {
    let mut cloud = Cloud::new();
    start_new_day(&mut cloud);
    cloud.ready();
    cloud.lab.wait(u64::from(COST_DAYS_MAX + 10) * DAY_MS);
    assert_eq!(rows(&cloud).len(), COST_DAYS_MAX as usize + 1);
    assert_eq!(total_micros(&cloud), u64::from(COST_DAYS_MAX + 10) * 24 * 60 * PER_MINUTE);
}

#[test]
fn the_time_in_which_no_coordinator_runs_is_charged_and_moves_no_date() {
    let mut cloud = Cloud::new();
    let (id, _) = cloud.ready();
    let ordered_wall_ms = cloud.lab.state.clock.wall_ms;
    cloud.lab.wait(MINUTE / 2);
    restart_after(&mut cloud, 48 * HOUR);
    cloud.lab.wait(MINUTE / 2);
    let expected_micros = (48 * 60 + 1) * PER_MINUTE;
    assert_eq!(total_micros(&cloud), expected_micros);
    assert_eq!(
        cloud.lab.state.machine_time(cloud.pool, cloud.lab.now_ms).cost_micros,
        expected_micros
    );
    assert_eq!(cloud.machine(id).meter.as_ref().unwrap().ordered_wall_ms, ordered_wall_ms);
    // A step of the wall clock under a running leader is not an outage.
    cloud.lab.wall_offset_ms += 24 * HOUR;
    cloud.lab.wait(MINUTE);
    restart_after(&mut cloud, 0);
    assert_eq!(total_micros(&cloud), expected_micros + PER_MINUTE);
}

#[test]
fn raising_the_feature_level_keeps_the_earlier_cost() {
    // The last level before `BUDGETS`.
    let mut cluster = Lab::at_level(feature::TASK_DEADLINES);
    let provider = cluster.add_provider("cloud");
    let pool = cluster.add_managed_pool("gpu", provisioning(provider));
    let mut cloud = Cloud { lab: cluster, provider, pool };
    let (deleted_machine, _) = cloud.ready();
    cloud.ready();
    cloud.lab.wait(10 * MINUTE);
    cloud.destroy(deleted_machine, Reason::Operator);
    assert_eq!(cloud.lab.state.spending, Spending::default());
    let raise = Cluster::RaiseFeatureLevel(raise_to(feature::BUDGETS.0));
    cloud.lab.ok(Actor::Leader, Command::Cluster(raise));
    cloud.lab.wait(5 * MINUTE);
    assert_eq!(total_micros(&cloud), 25 * PER_MINUTE);
    assert_eq!(cloud.lab.state.machine_time(pool, cloud.lab.now_ms).cost_micros, 25 * PER_MINUTE);
}

#[test]
fn a_budget_warns_then_refuses_orders_and_starts_again_at_midnight() {
    let mut cloud = Cloud::new();
    start_new_day(&mut cloud);
    let (id, node) = cloud.ready();
    let allocation = cloud.run_job(node);
    let pool_scope = BudgetScope::Pool(cloud.pool);
    let key = set_budget(&mut cloud, pool_scope, 10, KEEPS_JOBS);
    let budget_level = |cloud: &Cloud| cloud.lab.state.spending.budgets.get(&key).unwrap().level;
    for (minutes, expected) in
        [(7, BudgetLevel::Ok), (1, BudgetLevel::Warning), (2, BudgetLevel::Exhausted)]
    {
        cloud.lab.wait(minutes * MINUTE);
        assert_eq!(budget_level(&cloud), expected);
    }
    let order = ProvisionCommand::Order(Box::new(cloud.lab.order_of(cloud.pool, 0, 1)));
    cloud.lab.refused(Actor::Leader, Command::Provision(order));
    assert_eq!(cloud.lab.state.allocations[allocation].cause, None, "running jobs continue");
    let alert_levels = cloud.lab.state.spending.alerts.iter().map(|(_, alert)| alert.change.level);
    assert_eq!(alert_levels.collect::<Vec<_>>(), [BudgetLevel::Warning, BudgetLevel::Exhausted]);
    cloud.finish(node, allocation);
    cloud.destroy(id, Reason::Idle);
    start_new_day(&mut cloud);
    assert_eq!(budget_level(&cloud), BudgetLevel::Ok);
    cloud.order();
}

#[test]
fn a_budget_that_stops_jobs_requeues_only_those_of_its_workspace() {
    let mut cloud = Cloud::new();
    start_new_day(&mut cloud);
    let (_, node) = cloud.ready();
    let budgeted_allocation = cloud.run_job(node);
    let job = cloud.lab.state.allocations[budgeted_allocation].job;
    let budgeted_workspace = cloud.lab.workspace;
    cloud.lab.ok(cloud.lab.user(), Command::Holder(Holder::AddWorkspace("other".into())));
    cloud.lab.workspace = cloud.lab.state.workspaces.find("other").unwrap();
    let other_allocation = cloud.run_job(node);
    set_budget(&mut cloud, BudgetScope::Workspace(budgeted_workspace), 10, STOPS_JOBS);
    // The two workspaces use equal parts of the machine, so a budget of 10 minutes lasts 20.
    cloud.lab.wait(19 * MINUTE);
    assert_eq!(cloud.lab.state.allocations[budgeted_allocation].cause, None);
    cloud.lab.wait(MINUTE);
    assert_eq!(cloud.lab.state.allocations[budgeted_allocation].cause, Some(ExitCause::Requeued));
    assert_eq!(cloud.lab.state.allocations[other_allocation].cause, None);
    assert_eq!(cloud.lab.state.exhausted_budget(cloud.pool, Some(cloud.lab.workspace)), None);
    cloud.lab.exit(node, budgeted_allocation, ExitCause::Requeued);
    assert_eq!(cloud.lab.state.jobs[job].tasks.counts().of(TaskState::Queued), 1);
}

#[test]
fn only_a_managed_pool_has_a_budget_and_it_is_removed_with_the_pool() {
    let mut cloud = Cloud::new();
    let pool_scope = BudgetScope::Pool(cloud.pool);
    let key = set_budget(&mut cloud, pool_scope, 0, KEEPS_JOBS);
    let settings = cloud.lab.state.spending.budgets.get(&key).map(|budget| budget.settings.clone());
    let unmanaged_key = BudgetKey { scope: BudgetScope::Pool(PoolId(0)), ..key };
    let message =
        cloud.refusal(Command::Provision(ProvisionCommand::SetBudget(unmanaged_key, settings)));
    assert!(message.contains("only managed pools have budgets"), "{message}");
    cloud.lab.ok(cloud.lab.user(), Command::Holder(Holder::RemovePool(cloud.pool)));
    let spending = &cloud.lab.state.spending;
    assert!(spending.budgets.is_empty() && spending.alerts.is_empty());
}

#[test]
fn a_refused_deletion_is_an_alarm_immediately_and_a_slow_one_later() {
    for (kind, is_stuck_immediately) in [(ErrorKind::Invalid, true), (ErrorKind::Throttled, false)]
    {
        let mut cloud = Cloud::new();
        let machine = cloud.order();
        let reason = Reason::Operator;
        cloud.lab.provision(ProvisionCommand::Delete { machine, reason, force: true });
        cloud.lab.observe(machine, |name| Observation::Retrying(name, Some(error(kind))));
        let now_ms = cloud.lab.now_ms;
        assert_eq!(cloud.machine(machine).is_undeleted(now_ms), is_stuck_immediately);
        assert!(cloud.machine(machine).is_undeleted(now_ms + DELETION_MS_MAX));
    }
}
