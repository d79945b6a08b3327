//! Random commands of the feature level `GUARANTEES`, for the property tests.

use super::*;

/// Ids that do not exist, for a state without nodes or without jobs.
const UNKNOWN_NODE: NodeId = NodeId(404);
const UNKNOWN_JOB: JobId = JobId(404);

/// Adds the workspace for which [`sharing_command`] reserves nodes.
pub(crate) fn add_reserving_workspace(cluster: &mut TestCluster) {
    add_workspace(cluster, "course");
}

/// A command that the seeds select, with its actor. The state may refuse it.
pub(crate) fn sharing_command(cluster: &TestCluster, seeds: [u8; 4]) -> (Actor, Command) {
    let [kind_seed, object_seed, amount_seed, variant_seed] = seeds;
    let workspace = cluster.workspace;
    let model = ["h100", "a100", ""][usize::from(variant_seed % 8 / 3)];
    let gpu_count = u64::from(amount_seed % 5);
    let amount_ms = u64::from(amount_seed) * 1_000;
    let nodes = cluster.state.nodes.iter().map(|(id, _)| id);
    let node = nodes.take(usize::from(object_seed % 5) + 1).last().unwrap_or(UNKNOWN_NODE);
    let command = match kind_seed % 10 {
        0 => Command::Sharing(SharingCommand::EnableRecommendedRules),
        1 | 2 => queue_change(cluster, |config| {
            config.rules = Some(rules_from(amount_ms, variant_seed).into());
        }),
        3 => Command::Sharing(model_guarantee(workspace, model, gpu_count)),
        4 => Command::Sharing(model_quota(workspace, model, gpu_count.checked_sub(1))),
        5 => {
            let course = cluster.state.workspaces.find("course").unwrap();
            let mut request =
                reservation_request(cluster, course, amount_ms, /* weekly_repeat_count */ 0);
            let gap_ms = u64::from(variant_seed) * 2_000;
            request.duration_ms = MINUTE_MS;
            request.later_starts_wall_ms = Some(vec![request.start_wall_ms + gap_ms]);
            Command::Sharing(SharingCommand::Reserve(request.into()))
        }
        6 => Command::Node(NodeCommand::KillStoppingAttempts(node)),
        _ => {
            let jobs = cluster.state.jobs.iter().map(|(id, _)| id);
            let job = jobs.take(usize::from(variant_seed % 16) + 1).last().unwrap_or(UNKNOWN_JOB);
            let starts_at_ms = (amount_seed < 200).then_some(cluster.now_ms + amount_ms);
            return (Actor::Leader, plan_with_promise(promise_on(job, node, starts_at_ms)));
        }
    };
    (cluster.admin_actor(), command)
}

fn rules_from(limit_ms: u64, seed: u8) -> QueueRules {
    let forced_preemptions =
        [ForcedPreemption::Never, ForcedPreemption::BeyondGuarantee, ForcedPreemption::Always];
    QueueRules {
        stop_ms_max: seed.is_multiple_of(2).then_some(limit_ms),
        prepare_ms_max: seed.is_multiple_of(5).then_some(limit_ms),
        forced_preemption: forced_preemptions[usize::from(seed % 3)],
        restricts_owners: seed > 64,
        charges_largest_share: seed < 192,
        ..QueueRules::NONE
    }
}
