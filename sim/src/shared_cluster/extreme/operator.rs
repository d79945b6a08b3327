//! The operator of a run: sets up the nodes, queues and guarantees, and makes reservations.

use super::users::Users;
use super::{HOUR_MS, MINUTE_MS, SECOND_MS};
use crate::instant_cluster::{CLUSTER_START_WALL_MS, InstantCluster};
use crate::rng::Rng;
use crate::shared_cluster::oracle::{GPUS_PER_NODE, PARTS_PER_GPU, node_resources};
use yard_common::id::{PoolId, QueueId};
use yard_core::command::{Command, ConfigCommand, QueueConfig, capability};
use yard_core::sharing::{
    Backfill, Entitlement, ForcedPreemption, NewReservation, QueuePolicy, QueueRules,
    SchedulerSettings, SharingCommand,
};
use yard_core::state::State;

/// Joins the nodes, and returns the commands that configure the cluster.
pub(super) fn set_up_cluster(
    cluster: &mut InstantCluster,
    rng: &mut Rng,
    users: &Users,
) -> Vec<Command> {
    let node_count = rng.between(3, 6);
    for node_index in 0..node_count {
        cluster.join_node_with(&node_resources(node_index), &[capability::CHECKPOINT]);
    }
    let half_life_ms = rng.pick(&[MINUTE_MS, HOUR_MS]);
    let settings = SchedulerSettings { half_life_ms, ..SchedulerSettings::default() };
    let mut commands = vec![Command::Sharing(SharingCommand::Configure(settings))];
    commands.extend(draw_queues(rng).into_iter().map(Command::Config));
    // A quarter of the runs have no guarantees, since more start estimates are then *firm*: only an
    // operator or a failure may delay the task beyond such an estimate.
    if rng.chance_permille(750) {
        let mut unguaranteed_gpus = node_count * GPUS_PER_NODE;
        for workspace in users.workspaces() {
            let gpus = if workspace == users.modest_workspace() {
                rng.pick(&[2, 4, 8])
            } else {
                rng.pick(&[0, 2, 4, 8]).min(unguaranteed_gpus)
            };
            unguaranteed_gpus -= gpus;
            let weight = rng.pick(&[1, 1, 3]);
            let entitlement = Entitlement { weight, gpu_parts: gpus * PARTS_PER_GPU, cpu_milli: 0 };
            commands.push(Command::Sharing(SharingCommand::SetEntitlement(workspace, entitlement)));
        }
    }
    commands
}

/// The default queue, a low-priority queue whose jobs are always preemptible, and sometimes a queue
/// with a higher priority.
fn draw_queues(rng: &mut Rng) -> Vec<ConfigCommand> {
    let policy = QueuePolicy {
        backfill: rng.pick(&[
            Backfill::Easy,
            Backfill::Easy,
            Backfill::ShortestFirst,
            Backfill::Off,
        ]),
        backfill_depth: rng.pick(&[1, 2, 16]),
        uses_fair_share: true,
        aging_ms: Some(rng.pick(&[0, 30 * MINUTE_MS])),
        may_preempt: true,
        min_run_ms: rng.pick(&[SECOND_MS, MINUTE_MS, 5 * MINUTE_MS]),
        ..QueuePolicy::DEFAULT
    };
    let rules = QueueRules {
        stop_ms_max: Some(rng.pick(&[30 * SECOND_MS, 3 * MINUTE_MS, 15 * MINUTE_MS])),
        prepare_ms_max: Some(rng.pick(&[5 * MINUTE_MS, 2 * HOUR_MS])),
        ..QueueRules::NONE.with_recommended_values()
    };
    let time_limit_max_ms = rng.pick(&[None, Some(20 * MINUTE_MS)]);
    let default_queue = QueueConfig {
        policy: Some(policy),
        rules: Some(rules.clone().into()),
        preemptible: rng.chance_permille(500),
        time_limit_default_ms: time_limit_max_ms,
        time_limit_max_ms,
        ..QueueConfig::default()
    };
    let low_priority_rules = QueueRules { forced_preemption: ForcedPreemption::Always, ..rules };
    let low_priority_queue = QueueConfig {
        priority: -10,
        rules: Some(low_priority_rules.into()),
        ..default_queue.clone()
    };
    let urgent_queue = QueueConfig { priority: 5, ..default_queue.clone() };
    let mut commands = vec![
        ConfigCommand::SetQueue(QueueId(0), default_queue),
        ConfigCommand::AddQueue("spare".into(), low_priority_queue),
    ];
    if rng.chance_permille(300) {
        commands.push(ConfigCommand::AddQueue("urgent".into(), urgent_queue));
    }
    commands
}

/// A reservation that starts now or within half an hour, and sometimes repeats.
pub(super) fn draw_reservation(state: &State, rng: &mut Rng, users: &Users) -> Command {
    let now_ms = state.now_ms();
    let start_wall_ms = CLUSTER_START_WALL_MS + now_ms + rng.pick(&[0, MINUTE_MS, HOUR_MS / 2]);
    let workspaces: Vec<_> = users.workspaces().collect();
    let request = NewReservation {
        name: format!("r{now_ms}").into(),
        workspace: rng.pick(&workspaces),
        pool: PoolId(0),
        labels: Vec::new(),
        node_count: rng.pick(&[1, 2]),
        start_wall_ms,
        duration_ms: rng.between(MINUTE_MS, 20 * MINUTE_MS),
        later_starts_wall_ms: rng.chance_permille(200).then(|| vec![start_wall_ms + HOUR_MS]),
    };
    Command::Sharing(SharingCommand::Reserve(request.into()))
}
