//! Mutants: deliberate bugs that test the invariants. Each is a small change behind
//! `mutant!("name")`, in the product's decision code or in the simulator code that calls it. The
//! simulator must catch every one.

use crate::managed_checkpoints::FIRST_CHECKPOINT_SEED;
use crate::overload::FIRST_OVERLOAD_SEED;
use crate::preemption::FIRST_PREEMPTION_SEED;
use crate::progress::FIRST_SEARCH_SEED;
use crate::watchdog::FIRST_WATCHDOG_SEED;
use crate::{partitions, pools, shared_cluster};
use std::path::{Path, PathBuf};
use std::process::Command;

/// One deliberate bug.
#[derive(Clone, Copy, Debug)]
pub struct Mutant {
    /// The name in `mutant!("..")`.
    pub name: &'static str,
    /// A description of the bug.
    pub description: &'static str,
    /// The invariant that is expected to catch the bug. Another one may catch it first.
    pub caught_by: &'static str,
}

const fn mutant(name: &'static str, description: &'static str, caught_by: &'static str) -> Mutant {
    Mutant { name, description, caught_by }
}

/// All mutants. Subtle bugs in the lease rules would take thousands of seeds here, so the
/// exhaustive model check in `core/tests/suite/lease_model` covers them instead.
pub const MUTANTS: &[Mutant] = &[
    mutant(
        "one_reply_renews_lease",
        "one coordinator's reply renews a node's lease",
        "strict_partition",
    ),
    mutant("arbiter_promise_forgotten", "an arbiter forgets its promise", "fenced_partition"),
    mutant(
        "arbiters_not_asked",
        "a node is marked Lost without its arbiters' promises",
        "fenced_partition",
    ),
    mutant(
        "attempt_reused",
        "a retry reuses the previous attempt number",
        "attempt_numbers_increase",
    ),
    mutant("batches_not_returned", "a lost worker keeps its batches", "state_check"),
    mutant(
        "wall_clock_jump_ignored",
        "start dates ignore jumps of the wall clock",
        "start_dates_respected",
    ),
    mutant("preempting_task_not_placed", "a preempting task waits although it fits", "queue_order"),
    mutant(
        "overload_blamed_on_nodes",
        "an overloaded coordinator counts its own delay as missed heartbeats",
        "losses_explained",
    ),
    mutant("cancel_lost", "cancelling a running task requeues it", "cancel_is_final"),
    mutant(
        "capability_ignored",
        "jobs start where agents cannot run them",
        "capabilities_respected",
    ),
    mutant(
        "resource_change_counts_as_reboot",
        "a change of a node's resources counts as a reboot",
        "shrunk_node_keeps_jobs",
    ),
    mutant(
        "hold_moves_each_round",
        "a waiting gang's hold moves to different nodes in each round",
        "queue_head_not_overtaken",
    ),
    mutant(
        "cluster_time_set_back",
        "a leader can set the cluster time back",
        "cluster_time_monotonic",
    ),
    mutant("cordon_never_rechecked", "a cordoned node is never checked again", "all_jobs_finish"),
    mutant(
        "duplicate_request_applied",
        "a repeated request is applied again",
        "requests_idempotent",
    ),
    // The "connection message" is an agent's hello.
    mutant(
        "delayed_hello_trusted",
        "a delayed connection message is recorded as a reboot",
        "boots_in_order",
    ),
    mutant(
        "failed_dependency_accepted",
        "a failed job satisfies a dependency on its success",
        "waits_respected",
    ),
    mutant(
        "in_doubt_resources_freed",
        "a lost node's resources are freed before its processes are reaped",
        "reaped_before_granted",
    ),
    mutant(
        "drain_keeps_unstarted_tasks",
        "a drain does not withdraw a node's unstarted tasks",
        "waits_respected",
    ),
    mutant(
        "cloud_notice_ignored",
        "jobs stay on a node despite a cloud's notice",
        "cloud_notice_drains_node",
    ),
    mutant("drain_ignored", "drained nodes get new tasks", "waits_respected"),
    mutant(
        "parameters_sampled_twice",
        "a trial's parameters are sampled twice",
        "trial_decisions_final",
    ),
    mutant(
        "rung_score_replaced",
        "a later report replaces a trial's scores",
        "trial_decisions_final",
    ),
    mutant("fence_ignored", "an agent obeys outdated desired sets", "fences_increase"),
    mutant("fence_not_persisted", "a restarted agent forgets its fence", "fences_increase"),
    mutant(
        "freed_before_reaped",
        "an assignment's resources are freed before its processes are reaped",
        "reaped_before_granted",
    ),
    mutant(
        "full_cluster_is_unsatisfiable",
        "a job that does not fit now is reported as unsatisfiable",
        "pending_reason_matches",
    ),
    mutant(
        "gang_released_partly",
        "a failed assignment is removed from its gang's allocation",
        "gang_all_or_nothing",
    ),
    mutant(
        "regrow_delay_ignored",
        "an elastic gang restarts at every checkpoint",
        "gangs_repaired",
    ),
    mutant(
        "hash_differs_by_coordinator",
        "the state's hash differs between coordinators",
        "replicas_agree",
    ),
    mutant(
        "late_checkpoint_published",
        "a replaced attempt publishes a checkpoint",
        "checkpoints_fenced",
    ),
    mutant("user_hold_ignored", "jobs that a user has held start", "waits_respected"),
    mutant(
        "node_fault_uses_user_retry",
        "node faults use up the retries for user faults",
        "retries_within_budget",
    ),
    mutant(
        "job_lease_ignored",
        "a node is marked Lost before a job's longer lease has expired",
        "strict_partition",
    ),
    mutant(
        "next_attempt_ignores_old_writer",
        "an attempt with shared storage ends as soon as its node is marked Lost",
        "one_writer",
    ),
    mutant("partitioned_ranks_not_frozen", "a node without a lease freezes no ranks", "one_writer"),
    mutant(
        "no_grace_after_partition",
        "after a partition, nodes are marked Lost before they can reconnect",
        "outage",
    ),
    mutant("leader_not_fenced", "commands of deposed leaders take effect", "leader_fenced"),
    mutant(
        "maintenance_counts_as_missed_heartbeats",
        "heartbeats missed during an agent's maintenance count afterwards",
        "maintenance_not_penalized",
    ),
    mutant(
        "lowered_quota_ignored",
        "granted tasks start despite a lowered quota",
        "quotas_respected",
    ),
    mutant(
        "quota_not_held",
        "later jobs take the quota that an earlier one waits for",
        "queue_order",
    ),
    mutant("time_limit_not_sent", "nodes do not receive time limits", "time_limits_enforced"),
    mutant("locality_ignored", "placement ignores cached inputs", "queue_order"),
    mutant(
        "lost_attempt_succeeds",
        "an attempt on a lost node counts as successful",
        "exit_status_accurate",
    ),
    mutant(
        "prepares_without_lease",
        "a node with an expired lease prepares an assignment and then kills it",
        "losses_explained",
    ),
    mutant("never_recalled", "unstarted tasks of a chain are never withdrawn", "waits_respected"),
    mutant(
        "lost_attempt_number_reused",
        "an attempt number that a lost node may have used is reused",
        "attempt_numbers_increase",
    ),
    mutant("rolled_back_disk_trusted", "an agent trusts a disk that was rolled back", "start_once"),
    // The ranks are killed at their deadline, although the node's arbiters vouch for it.
    mutant(
        "outage_kills_fenced_ranks",
        "arbiters' confirmation of an outage does not extend the fence time",
        "outage",
    ),
    mutant(
        "idle_time_not_counted",
        "the cluster time stops between log entries",
        "cluster_time_advances",
    ),
    mutant("quota_released_twice", "an allocation's quota is released twice", "no_panic"),
    mutant(
        "arbiter_set_rotated_early",
        "the arbiter set is rotated before all nodes have persisted it",
        "fenced_partition",
    ),
    mutant(
        "shrunk_node_counts_as_free",
        "an overcommitted node counts as entirely free",
        "shrunk_node_keeps_jobs",
    ),
    mutant("shrunk_node_panics", "allocating on a node that has shrunk panics", "no_panic"),
    mutant(
        "stopped_attempt_succeeds",
        "a stopped gang that saves and exits with 0 counts as successful",
        "stopped_attempt_not_successful",
    ),
    mutant(
        "survivors_blamed",
        "ranks that fail after a peer's loss count as a user fault",
        "gangs_repaired",
    ),
    mutant("survivors_not_kept", "surviving nodes are not reserved", "gangs_repaired"),
    mutant(
        "lowered_throttle_ignored",
        "granted array tasks start despite a lowered throttle",
        "quotas_respected",
    ),
    mutant("throttle_ignored", "arrays exceed their throttle", "quotas_respected"),
    mutant("user_error_blames_node", "user errors count against nodes", "cordons_explained"),
    mutant("unknown_exit_succeeds", "an unknown exit counts as a success", "exit_status_accurate"),
    mutant("lost_attempt_not_billed", "lost attempts are not billed", "usage_adds_up"),
    // Managed pools.
    mutant("create_retried_elsewhere", "a create call is retried in another zone", "vm_unique"),
    mutant(
        "delete_unconfirmed",
        "an accepted delete call counts as done",
        "dead_machine_powered_off",
    ),
    mutant("late_create_ignored", "a VM that appears after its deletion stays", "no_vm_leaked"),
    mutant(
        "not_found_trusted",
        "a VM that is not visible yet counts as deleted",
        "dead_machine_powered_off",
    ),
    mutant("unknown_vm_deleted", "a VM without an intent is deleted", "only_own_vms_deleted"),
    mutant("boot_timeout_ignored", "a VM may boot for ever", "every_job_finishes"),
    mutant("deadline_not_awaited", "the leader sleeps through deadlines", "wakes_on_time"),
    // The node should be rebooted instead, so that it can save its results.
    mutant("drained_not_rebooted", "a draining node that is lost is deleted", "results_kept"),
    mutant("idle_machine_kept", "idle machines are never removed", "pool_settles"),
    mutant("partition_ignored", "nodes behind a partition are replaced", "partition_survived"),
    mutant("deleting_not_counted", "a VM is replaced before it is deleted", "max_respected"),
    mutant("reclaim_charged", "a reclaim without notice uses a retry", "reclaim_is_free"),
    mutant("resize_ignored", "a pool stays above a lowered maximum", "max_respected"),
    mutant(
        "unevacuated_node_deleted",
        "a node that could not save results is deleted",
        "results_kept",
    ),
    mutant(
        "unlisted_vm_counts_as_deleted",
        "a VM that is missing from a listing counts as deleted",
        "dead_machine_powered_off",
    ),
    mutant("waste_ignored", "VMs that do no work are replaced without an alarm", "waste_bounded"),
    // Orders resume after every pause: the breaker never waits for an operator's reset.
    mutant("pool_never_stops", "the circuit breaker half-opens for ever", "waste_bounded"),
    mutant("budget_ignored", "an exhausted budget stops no order", "budget_respected"),
    // Managed checkpoints.
    mutant(
        "holder_change_not_announced",
        "nodes do not learn that a holder of their part was lost",
        "checkpoint_work_announced",
    ),
    mutant(
        "replica_not_read",
        "attempts resume only from durable checkpoints",
        "safe_checkpoints_survive",
    ),
    mutant(
        "safe_before_replica",
        "a checkpoint is safe as soon as its replicas are requested",
        "safe_checkpoints_survive",
    ),
    mutant(
        "safe_checkpoint_dropped_early",
        "a safe checkpoint is dropped before a newer one is safe",
        "safe_checkpoints_survive",
    ),
    mutant(
        "unreachable_copy_forgotten",
        "the copies on a lost node are forgotten, although it may return",
        "safe_checkpoints_survive",
    ),
    // Scheduling policies.
    mutant("always_promoted", "aging promotes all jobs of a user", "priority_respected"),
    mutant("anything_preemptible", "any job is a victim", "preemption_allowed"),
    mutant("backfill_overruns", "backfilled jobs outlast the start of a hold", "start_not_delayed"),
    mutant(
        "freed_not_held",
        "any job gets the resources that preemption has freed",
        "freed_resources_held",
    ),
    mutant("guarantee_not_reclaimed", "borrowed GPUs are never reclaimed", "guarantee_kept"),
    mutant("guarantee_preempted", "a guarantee protects no job", "guarantee_kept"),
    mutant(
        "hold_never_extends",
        "a hold waits for a job without a time limit, and never extends to more nodes",
        "no_starvation",
    ),
    mutant("min_run_ignored", "jobs are preempted right after their start", "preemption_allowed"),
    mutant("never_promoted", "aging promotes no job", "no_starvation"),
    mutant("no_holds", "any job that fits starts, regardless of holds", "start_not_delayed"),
    mutant("preempts_any_priority", "jobs preempt jobs of higher priority", "priority_respected"),
    mutant("priority_ignored", "priority only orders one user's jobs", "priority_respected"),
    mutant(
        "reservation_ignored",
        "other workspaces start on reserved nodes",
        "reservation_exclusive",
    ),
    mutant(
        "reservation_not_cleared",
        "jobs keep running after a reservation begins",
        "reservation_exclusive",
    ),
    mutant("usage_ignored", "fair share sorts jobs by submission time", "fair_share_respected"),
    mutant("victims_not_spared", "unnecessary victims are preempted", "victims_needed"),
    mutant(
        "blocked_reclaim_goes_first",
        "a guaranteed job that cannot start blocks all others",
        "guaranteed_start_bounded",
    ),
    mutant("borrower_opts_out", "a borrower may refuse preemption", "guaranteed_start_bounded"),
    mutant("stop_not_limited", "a job chooses its own grace period", "guaranteed_start_bounded"),
    mutant(
        "young_victims_ignored",
        "borrowers take turns within their minimum run time",
        "guaranteed_start_bounded",
    ),
    mutant(
        "estimate_always_firm",
        "a job that can be passed gets a firm estimate",
        "firm_estimate_kept",
    ),
    // In the next four, a "promise" is a promised hold. `idling_hold_kept` requires that a hold
    // which keeps a GPU idle remains until its task starts.
    mutant("extension_delays_promise", "owners extend time limits at will", "idling_hold_kept"),
    mutant("preparation_not_counted", "backfill ignores preparation", "idling_hold_kept"),
    mutant("promise_loses_its_place", "fair share reorders promised tasks", "idling_hold_kept"),
    mutant("unpromised_hold_idles", "a hold idles GPUs without a promise", "idling_hold_kept"),
    // The stop should begin earlier, so that the jobs have exited when the reservation begins.
    mutant(
        "reservation_stops_late",
        "jobs are stopped when a reservation begins",
        "reservation_on_time",
    ),
    // The watchdog and `auto_resume`.
    mutant(
        "any_hung_job_restarted",
        "the watchdog restarts jobs without auto_resume",
        "watchdog_stops_justified",
    ),
    mutant(
        "recovered_attempt_restarted",
        "a late restart stops an attempt that has recovered",
        "watchdog_stops_justified",
    ),
    mutant("any_culprit_blamed", "the node of any culprit gets an incident", "incidents_justified"),
    mutant(
        "program_error_resumed",
        "auto_resume restarts a task after an error of its program",
        "retries_within_budget",
    ),
    mutant(
        "resumed_without_progress",
        "auto_resume restarts a task that never makes progress",
        "retries_within_budget",
    ),
];

/// The maximum number of seeds to try for one mutant, as a command-line argument.
const SEED_COUNT_MAX: &str = "1000";
/// The maximum number of seeds for the subcommands `pools` and `shared`, whose runs are much
/// shorter.
const SHORT_RUN_SEED_COUNT_MAX: &str = "10000";
/// The file of recorded seeds, relative to the repository root.
pub const RECORDED_SEEDS_FILE: &str = "sim/mutant-seeds.txt";
/// Lines of `NAME SEED`: the seed that last caught each mutant. An outdated line only costs time.
const RECORDED_SEEDS: &str = include_str!("../mutant-seeds.txt");

/// The result of running the simulator with one mutant.
#[derive(Debug)]
pub enum Verdict {
    /// The mutant was caught. Holds the output line of the violation.
    Caught(String),
    /// The seed that caught the mutant also fails without it. Holds the output line of that
    /// failure.
    FailsWithoutMutant(String),
    /// No seed caught the mutant.
    Missed,
}

/// Returns the path of a simulator that includes the mutants. That is this program if it includes
/// them; otherwise, such a simulator is built first.
///
/// # Errors
/// If cargo cannot be started, or if the build fails. The error then holds cargo's stderr.
pub fn find_or_build_simulator(root: &Path) -> std::io::Result<PathBuf> {
    if cfg!(feature = "mutants") {
        return std::env::current_exe();
    }
    let build_output = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["build", "--quiet", "--profile", "mutant", "-p", "yard-sim"])
        .args(["--features", "mutants", "--target-dir", "target"])
        .current_dir(root)
        .output()?;
    if !build_output.status.success() {
        let stderr = String::from_utf8_lossy(&build_output.stderr).into_owned();
        return Err(std::io::Error::other(stderr));
    }
    Ok(root.join("target/mutant/yard-sim"))
}

/// Runs `program` with one mutant until a seed catches it, beginning with its recorded seed.
///
/// # Errors
/// If the program cannot be started.
pub fn try_mutant(program: &Path, mutant: &Mutant, threads: usize) -> std::io::Result<Verdict> {
    let find_violation = |arguments: &[&str], mutant_name: Option<&str>| {
        let mutant_arguments = mutant_name.into_iter().flat_map(|name| ["--mutant", name]);
        let output = Command::new(program).args(arguments).args(mutant_arguments).output()?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        std::io::Result::Ok(
            stdout.lines().find(|line| line.starts_with("broken ")).map(String::from),
        )
    };
    let needs_partition_simulation = partitions::RULES.contains(&mutant.caught_by);
    if needs_partition_simulation {
        // No control run (one without the mutant) is needed, since `scripts/test` does one.
        let partitions_subcommand = "cuts";
        let violation = find_violation(&[partitions_subcommand], Some(mutant.name))?;
        return Ok(violation.map_or(Verdict::Missed, Verdict::Caught));
    }
    let threads = threads.to_string();
    let (subcommand, seed_count) = if pools::INVARIANTS.contains(&mutant.caught_by) {
        ("pools", SHORT_RUN_SEED_COUNT_MAX)
    } else if shared_cluster::INVARIANTS.contains(&mutant.caught_by) {
        ("shared", SHORT_RUN_SEED_COUNT_MAX)
    } else {
        ("run", SEED_COUNT_MAX)
    };
    let last_catching_seed = recorded_seed(mutant.name);
    let replay_arguments = last_catching_seed.map(|seed| vec![subcommand, "--seed", seed]);
    // Some mutants need searches, batch scoring jobs, managed checkpoints, the watchdog, preemption
    // or overload, which only high seeds generate. So scan from the start of the seed range that
    // last caught the mutant.
    let last_seed_number = last_catching_seed.and_then(|seed| seed.parse().ok());
    let mut first_seeds = [
        FIRST_OVERLOAD_SEED,
        FIRST_PREEMPTION_SEED,
        FIRST_WATCHDOG_SEED,
        FIRST_CHECKPOINT_SEED,
        FIRST_SEARCH_SEED,
    ]
    .into_iter();
    let first_seed = first_seeds.find(|seed| last_seed_number >= Some(*seed)).unwrap_or(1);
    let first_seed = first_seed.to_string();
    let scan_arguments =
        vec![subcommand, "--from", &first_seed, "--seeds", seed_count, "--threads", &threads];
    for arguments in replay_arguments.into_iter().chain([scan_arguments]) {
        let Some(violation_line) = find_violation(&arguments, Some(mutant.name))? else { continue };
        let control_violation =
            find_violation(&[subcommand, "--seed", seed_of(&violation_line)], None)?;
        return Ok(
            control_violation.map_or(Verdict::Caught(violation_line), Verdict::FailsWithoutMutant)
        );
    }
    Ok(Verdict::Missed)
}

fn recorded_seed(name: &str) -> Option<&'static str> {
    RECORDED_SEEDS.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
}

/// The seed in a line of the form `broken INVARIANT seed SEED: ...`.
#[must_use]
pub fn seed_of(line: &str) -> &str {
    line.split(' ').nth(3).unwrap_or_default().trim_end_matches(':')
}

/// Activates a mutant in this process.
///
/// # Errors
/// If there is no mutant of that name, or if this build does not include the mutants.
pub fn activate(name: &str) -> Result<(), String> {
    if !MUTANTS.iter().any(|mutant| mutant.name == name) {
        return Err(format!("--mutant: there is no '{name}'; sim/src/mutants.rs lists them"));
    }
    #[cfg(feature = "mutants")]
    yard_core::mutant::choose(name);
    let has_mutants = cfg!(feature = "mutants");
    has_mutants.then_some(()).ok_or_else(|| "--mutant: build with --features mutants".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutant_names_are_unique() {
        let mut names: Vec<_> = MUTANTS.iter().map(|mutant| mutant.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), MUTANTS.len());
        assert!(names.len() >= 20);
    }
}
