//! The costs of machines, and budgets.

use super::*;
use yard_common::ExitCause;
use yard_common::state::TaskState;
use yard_core::feature;
use yard_core::limits::*;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The cost of one machine of the test's shape for one minute, in millionths of the currency.
const MINUTE_COST_MICROS: u64 = 60_000;
/// With this day, `rows_since` returns all rows of the cost table.
const EARLIEST_DAY: u32 = UNDATED_DAY;

/// The minutes of machine time in each row of the cost table, formatted as `pool/workspace
/// total=busy+idle+boot`. The workspace is empty for time that is charged to the pool.
fn cost_rows(cloud: &CloudFixture) -> Vec<String> {
    let state = &cloud.cluster.state;
    let render_row = |(key, cost): (&CostKey, &Cost)| {
        let time = cost.time;
        let [total, busy, idle, boot] = [time.total_ms, time.busy_ms, time.idle_ms(), time.boot_ms]
            .map(|duration_ms| duration_ms / MINUTE_MS);
        format!("{}/{} {total}={busy}+{idle}+{boot}", key.pool, key.workspace)
    };
    state.costs_at(state.clock).rows_since(EARLIEST_DAY).map(render_row).collect()
}

fn total_cost_micros(cloud: &CloudFixture) -> u64 {
    let state = &cloud.cluster.state;
    state
        .costs_at(state.clock)
        .rows_since(EARLIEST_DAY)
        .map(|(_, cost)| cost.time.cost_micros)
        .sum()
}

/// For [`set_budget`]: an exhausted budget stops the running jobs.
const STOPS_JOBS: bool = true;
/// For [`set_budget`]: running jobs continue when the budget is exhausted.
const KEEPS_JOBS_RUNNING: bool = false;

/// Sets a daily budget that pays for `machine_minutes` minutes of one machine, and warns at 80%.
fn set_budget(
    cloud: &mut CloudFixture,
    scope: BudgetScope,
    machine_minutes: u64,
    stops_jobs: bool,
) -> BudgetKey {
    let key = BudgetKey { scope, period: BudgetPeriod::Day };
    let settings = BudgetSettings {
        limit_micros: machine_minutes * MINUTE_COST_MICROS,
        warn_percent: 80,
        stops_jobs,
        webhook: Some("ops".into()),
    };
    let command = ProvisionCommand::SetBudget(key, Some(settings));
    cloud.cluster.apply_ok(cloud.cluster.admin_actor(), Command::Provision(command));
    key
}

impl CloudFixture {
    fn start_job(&mut self, node: NodeId) -> AllocationId {
        let job = self.cluster.submit(single_task_job());
        let allocation = self.cluster.place(job, TaskRange::one(0), &[node]);
        self.cluster.report_started(node, allocation, ONE_TASK);
        allocation
    }

    fn finish_job(&mut self, node: NodeId, allocation: AllocationId) {
        self.cluster.report_exited(node, allocation, ExitCause::Exited(0));
        self.cluster.report_reaped(node, allocation);
    }
}

/// Advances the clock to the next midnight UTC.
fn advance_to_midnight(cloud: &mut CloudFixture) {
    // Apply a tick first, so that the state's clock is current.
    cloud.cluster.advance_time(0);
    cloud.cluster.advance_time(DAY_MS - cloud.cluster.state.clock.wall_ms % DAY_MS);
}

/// Starts a new leader after `outage_ms` in which no coordinator ran. Only the wall clock advances
/// during an outage.
fn restart_after_outage(cloud: &mut CloudFixture, outage_ms: u64) {
    cloud.cluster.wall_offset_ms += outage_ms;
    cloud.cluster.leader.term += 1;
    cloud.cluster.apply_ok(Actor::Leader, Command::Cluster(ClusterCommand::LeaderStarted));
}

#[test]
fn a_workspace_pays_for_the_boot_and_the_idle_time_that_it_causes() {
    let mut cloud = CloudFixture::new();
    advance_to_midnight(&mut cloud);
    let workspace = Some(cloud.cluster.workspace);
    let machine_count = 1;
    let order =
        Order { workspace, ..cloud.cluster.build_order(cloud.pool, FIRST_OFFERING, machine_count) };
    cloud.cluster.apply_provision_command(ProvisionCommand::Order(Box::new(order)));
    let id = MachineId(1);
    cloud.cluster.report_observation(id, Observation::Created);
    cloud.cluster.advance_time(3 * MINUTE_MS);
    let gpu_count = 2;
    let node = cloud.cluster.boot_machine(id, gpu_count);
    let allocation = cloud.start_job(node);
    cloud.cluster.advance_time(20 * MINUTE_MS);
    cloud.finish_job(node, allocation);
    // The workspace pays for the first 10 idle minutes, which is the pool's idle timeout. Further
    // idle time is charged to the pool.
    cloud.cluster.advance_time(10 * MINUTE_MS);
    cloud.cluster.advance_time(7 * MINUTE_MS);
    assert_eq!(cost_rows(&cloud), ["gpu/ 7=0+7+0", "gpu/default 33=20+10+3"]);
    assert_eq!(total_cost_micros(&cloud), 40 * MINUTE_COST_MICROS);
}

#[test]
fn costs_are_split_at_midnight_and_outlive_their_pool() {
    let mut cloud = CloudFixture::new();
    advance_to_midnight(&mut cloud);
    cloud.cluster.advance_time(DAY_MS - 5 * MINUTE_MS);
    let (id, _) = cloud.add_ready_machine();
    cloud.cluster.advance_time(12 * MINUTE_MS);
    cloud.force_delete(id, RebootOrRemovalReason::Operator);
    cloud.cluster.apply_ok(
        cloud.cluster.admin_actor(),
        Command::Config(ConfigCommand::RemovePool(cloud.pool)),
    );
    assert_eq!(cost_rows(&cloud), ["gpu/ 5=0+5+0", "gpu/ 7=0+7+0"]);
}

#[test]
fn old_daily_costs_are_merged_into_one_undated_row() {
    let mut cloud = CloudFixture::new();
    advance_to_midnight(&mut cloud);
    cloud.add_ready_machine();
    cloud.cluster.advance_time(u64::from(COST_DAYS_MAX + 10) * DAY_MS);
    assert_eq!(cost_rows(&cloud).len(), COST_DAYS_MAX as usize + 1);
    assert_eq!(
        total_cost_micros(&cloud),
        u64::from(COST_DAYS_MAX + 10) * 24 * 60 * MINUTE_COST_MICROS
    );
}

#[test]
fn machine_time_during_an_outage_is_charged_and_the_order_time_is_unchanged() {
    let mut cloud = CloudFixture::new();
    let (id, _) = cloud.add_ready_machine();
    let ordered_wall_ms = cloud.cluster.state.clock.wall_ms;
    cloud.cluster.advance_time(MINUTE_MS / 2);
    restart_after_outage(&mut cloud, 48 * HOUR_MS);
    cloud.cluster.advance_time(MINUTE_MS / 2);
    let expected_micros = (48 * 60 + 1) * MINUTE_COST_MICROS;
    assert_eq!(total_cost_micros(&cloud), expected_micros);
    assert_eq!(
        cloud.cluster.state.machine_time(cloud.pool, cloud.cluster.now_ms).cost_micros,
        expected_micros
    );
    assert_eq!(cloud.machine(id).meter.as_ref().unwrap().ordered_wall_ms, ordered_wall_ms);
    // A jump of the wall clock under a running leader is not an outage, so it is not charged.
    cloud.cluster.wall_offset_ms += 24 * HOUR_MS;
    cloud.cluster.advance_time(MINUTE_MS);
    restart_after_outage(&mut cloud, 0);
    assert_eq!(total_cost_micros(&cloud), expected_micros + MINUTE_COST_MICROS);
}

#[test]
fn total_cost_includes_machine_time_from_before_the_feature_level_of_budgets() {
    let level_before_budgets = feature::replay::TASK_DEADLINES;
    let mut cluster = TestCluster::at_level(level_before_budgets);
    let provider = cluster.add_provider("cloud");
    let pool = cluster.add_managed_pool("gpu", default_provisioning_settings(provider));
    let mut cloud = CloudFixture { cluster, provider, pool };
    let (machine_to_delete, _) = cloud.add_ready_machine();
    cloud.add_ready_machine();
    cloud.cluster.advance_time(10 * MINUTE_MS);
    cloud.force_delete(machine_to_delete, RebootOrRemovalReason::Operator);
    assert_eq!(cloud.cluster.state.spending, Spending::default());
    let raise = ClusterCommand::RaiseFeatureLevel(feature_level_raise(feature::replay::BUDGETS.0));
    cloud.cluster.apply_ok(Actor::Leader, Command::Cluster(raise));
    cloud.cluster.advance_time(5 * MINUTE_MS);
    assert_eq!(total_cost_micros(&cloud), 25 * MINUTE_COST_MICROS);
    assert_eq!(
        cloud.cluster.state.machine_time(pool, cloud.cluster.now_ms).cost_micros,
        25 * MINUTE_COST_MICROS
    );
}

#[test]
fn a_daily_budget_warns_then_refuses_orders_and_resets_at_midnight() {
    let mut cloud = CloudFixture::new();
    advance_to_midnight(&mut cloud);
    let (id, node) = cloud.add_ready_machine();
    let allocation = cloud.start_job(node);
    let pool_scope = BudgetScope::Pool(cloud.pool);
    let machine_minutes = 10;
    let key = set_budget(&mut cloud, pool_scope, machine_minutes, KEEPS_JOBS_RUNNING);
    let budget_level =
        |cloud: &CloudFixture| cloud.cluster.state.spending.budgets.get(&key).unwrap().level;
    for (minutes, expected_level) in
        [(7, BudgetLevel::Ok), (1, BudgetLevel::Warning), (2, BudgetLevel::Exhausted)]
    {
        cloud.cluster.advance_time(minutes * MINUTE_MS);
        assert_eq!(budget_level(&cloud), expected_level);
    }
    let machine_count = 1;
    let order = ProvisionCommand::Order(Box::new(cloud.cluster.build_order(
        cloud.pool,
        FIRST_OFFERING,
        machine_count,
    )));
    cloud.cluster.apply_refused(Actor::Leader, Command::Provision(order));
    assert_eq!(
        cloud.cluster.state.allocations[allocation].stop_cause, None,
        "running jobs continue"
    );
    let alert_levels =
        cloud.cluster.state.spending.alerts.iter().map(|(_, alert)| alert.change.level);
    assert_eq!(alert_levels.collect::<Vec<_>>(), [BudgetLevel::Warning, BudgetLevel::Exhausted]);
    cloud.finish_job(node, allocation);
    cloud.force_delete(id, RebootOrRemovalReason::Idle);
    advance_to_midnight(&mut cloud);
    assert_eq!(budget_level(&cloud), BudgetLevel::Ok);
    cloud.order_machine();
}

#[test]
fn a_budget_that_stops_jobs_requeues_only_those_of_its_workspace() {
    let mut cloud = CloudFixture::new();
    advance_to_midnight(&mut cloud);
    let (_, node) = cloud.add_ready_machine();
    let budgeted_allocation = cloud.start_job(node);
    let job = cloud.cluster.state.allocations[budgeted_allocation].job;
    let budgeted_workspace = cloud.cluster.workspace;
    cloud.cluster.apply_ok(
        cloud.cluster.admin_actor(),
        Command::Config(ConfigCommand::AddWorkspace("other".into())),
    );
    cloud.cluster.workspace = cloud.cluster.state.workspaces.find("other").unwrap();
    let other_allocation = cloud.start_job(node);
    let machine_minutes = 10;
    set_budget(&mut cloud, BudgetScope::Workspace(budgeted_workspace), machine_minutes, STOPS_JOBS);
    // The two workspaces use equal parts of the machine, so a budget of 10 minutes lasts 20.
    cloud.cluster.advance_time(19 * MINUTE_MS);
    assert_eq!(cloud.cluster.state.allocations[budgeted_allocation].stop_cause, None);
    cloud.cluster.advance_time(MINUTE_MS);
    assert_eq!(
        cloud.cluster.state.allocations[budgeted_allocation].stop_cause,
        Some(ExitCause::Requeued)
    );
    assert_eq!(cloud.cluster.state.allocations[other_allocation].stop_cause, None);
    assert_eq!(
        cloud.cluster.state.exhausted_budget(cloud.pool, Some(cloud.cluster.workspace)),
        None
    );
    cloud.cluster.report_exited(node, budgeted_allocation, ExitCause::Requeued);
    assert_eq!(cloud.cluster.state.jobs[job].tasks.counts().in_state(TaskState::Queued), 1);
}

#[test]
fn only_a_managed_pool_has_a_budget_and_it_is_removed_with_the_pool() {
    let mut cloud = CloudFixture::new();
    let pool_scope = BudgetScope::Pool(cloud.pool);
    let machine_minutes = 0;
    let key = set_budget(&mut cloud, pool_scope, machine_minutes, KEEPS_JOBS_RUNNING);
    let settings =
        cloud.cluster.state.spending.budgets.get(&key).map(|budget| budget.settings.clone());
    let unmanaged_key = BudgetKey { scope: BudgetScope::Pool(PoolId(0)), ..key };
    let message = cloud.apply_refused_with_message(Command::Provision(
        ProvisionCommand::SetBudget(unmanaged_key, settings),
    ));
    assert!(message.contains("only managed pools have budgets"), "{message}");
    cloud.cluster.apply_ok(
        cloud.cluster.admin_actor(),
        Command::Config(ConfigCommand::RemovePool(cloud.pool)),
    );
    let spending = &cloud.cluster.state.spending;
    assert!(spending.budgets.is_empty() && spending.alerts.is_empty());
}

#[test]
fn the_rejection_for_removing_a_missing_budget_mentions_the_budget() {
    let mut cloud = CloudFixture::new();
    let key = BudgetKey { scope: BudgetScope::Pool(cloud.pool), period: BudgetPeriod::Day };
    let removal = Command::Provision(ProvisionCommand::SetBudget(key, None));
    let message = cloud.apply_refused_with_message(removal);
    assert!(message.contains("budget does not exist"), "{message}");
}

#[test]
fn a_refused_deletion_counts_as_stuck_immediately_and_a_throttled_one_after_a_timeout() {
    for (kind, is_stuck_immediately) in
        [(ProviderFailureKind::Invalid, true), (ProviderFailureKind::Throttled, false)]
    {
        let mut cloud = CloudFixture::new();
        let machine = cloud.order_machine();
        let reason = RebootOrRemovalReason::Operator;
        cloud.cluster.apply_provision_command(ProvisionCommand::Delete {
            machine,
            reason,
            force: true,
        });
        cloud.cluster.report_observation(machine, |name| {
            Observation::Retrying(name, Some(provider_error(kind)))
        });
        let now_ms = cloud.cluster.now_ms;
        assert_eq!(cloud.machine(machine).is_deletion_stuck(now_ms), is_stuck_immediately);
        assert!(cloud.machine(machine).is_deletion_stuck(now_ms + DELETION_TIMEOUT_MS));
    }
}
