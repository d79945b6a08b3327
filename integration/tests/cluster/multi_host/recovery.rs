//! Recovery of running jobs when hosts die, reboot, freeze or are partitioned. Most tests run
//! *fault trials*: experiments that inject a fault under running jobs; see [`super::trials`]. The
//! ranks run `yard-witness`, which records when each of them ran.
//!
//! These tests assert order and outcome; `scripts/bench resume` measures durations. A trial may
//! combine a host's fault with an *extra failure*, such as a killed leader, at the same time. The
//! slow, ignored tests at the end of this file try many such combinations, for `strict` and
//! `fenced` jobs.

use super::trials::fault::{ExtraFailure, Fault, FaultTrial, OldAttemptFate, TrialOutcome};
use super::trials::stop::{StopReason, measure_lost_steps};
use super::trials::{Fleet, SHORT_FENCE_S, resilience};
use std::time::Duration;

const EXTRA_FAILURES: [ExtraFailure; 5] = [
    ExtraFailure::Nothing,
    ExtraFailure::AgentKilled,
    ExtraFailure::ShimsKilled,
    ExtraFailure::LeaderKilled,
    ExtraFailure::LeaderPoweredOff,
];
/// The time that the cluster allows for killing a rank after its fence time has expired.
const KILL_ALLOWANCE_MS: f64 = 200.0;

/// Runs a trial, and asserts the properties that every trial must have.
fn run_and_check(fleet: &mut Fleet, trial: FaultTrial) -> Vec<TrialOutcome> {
    eprintln!("{trial:?}");
    let outcomes = trial.run(fleet);
    for outcome in &outcomes {
        eprintln!("    runs again after {:.0} ms", outcome.resume_delay_ms);
        assert!(outcome.violations.is_empty(), "{trial:?}: {outcome:#?}");
        let rank_counts = [&outcome.old_ranks, &outcome.new_ranks].map(Vec::len);
        let (node_count, failed_node_count) = trial.total_and_failed_nodes;
        assert_eq!(
            rank_counts, [node_count; 2],
            "each attempt starts each rank once: {trial:?}: {outcome:#?}"
        );
        // When a frozen host resumes, its ranks run briefly before their shims can kill them, even
        // with `strict` isolation.
        let is_strictly_isolated = trial.isolation == "strict" && trial.fault != Fault::Freeze;
        let have_all_ranks_died = matches!(trial.fault, Fault::PowerOff | Fault::Reboot)
            && node_count == 1
            && failed_node_count == 1;
        if is_strictly_isolated || have_all_ranks_died {
            assert_eq!(outcome.overlap_ms, 0.0, "{trial:?}: {outcome:#?}");
        }
    }
    outcomes
}

fn strict_trial(fault: Fault, extra_failure: ExtraFailure) -> FaultTrial {
    FaultTrial { isolation: "strict", ..FaultTrial::new(fault, extra_failure) }
}

#[test]
fn job_resumes_after_its_host_and_the_leader_die_together_and_after_a_reboot() {
    let mut fleet = Fleet::start(3);
    let outcome =
        run_and_check(&mut fleet, FaultTrial::new(Fault::PowerOff, ExtraFailure::LeaderKilled))
            .remove(0);
    assert_ne!(outcome.new_ranks[0].host, outcome.old_ranks[0].host);
    run_and_check(&mut fleet, FaultTrial::new(Fault::Reboot, ExtraFailure::Nothing));
}

#[test]
fn attempts_of_a_strict_job_never_overlap() {
    let mut fleet = Fleet::start(5);
    run_and_check(
        &mut fleet,
        FaultTrial {
            job_count: 2,
            ..strict_trial(Fault::OutboundPartition, ExtraFailure::AgentKilled)
        },
    );
}

#[test]
fn replaced_attempt_of_a_fenced_job_has_no_effect() {
    let mut fleet = Fleet::start(3);
    let trial = FaultTrial {
        old_attempt_fate: OldAttemptFate::Reconnects,
        ..FaultTrial::new(Fault::FullPartition, ExtraFailure::Nothing)
    };
    let outcome = run_and_check(&mut fleet, trial).remove(0);
    assert_eq!(outcome.overlap_ms, 0.0, "the job has shared storage: {outcome:#?}");
    run_and_check(&mut fleet, FaultTrial::new(Fault::Freeze, ExtraFailure::Nothing));
}

#[test]
fn gang_that_loses_two_of_four_hosts_resumes_on_the_survivors_and_two_new_hosts() {
    let trial = FaultTrial {
        total_and_failed_nodes: (4, 2),
        ..FaultTrial::new(Fault::PowerOff, ExtraFailure::Nothing)
    };
    let outcome = run_and_check(&mut Fleet::start(7), trial).remove(0);
    assert_eq!(outcome.reused_survivor_count(), 2, "{outcome:#?}");
}

#[test]
fn drain_and_time_limit_lose_no_training_step() {
    let fleet = Fleet::start(2);
    for stop_reason in [StopReason::Drain, StopReason::TimeLimit] {
        assert_eq!(measure_lost_steps(&fleet, stop_reason, Duration::ZERO), 0, "{stop_reason:?}");
    }
}

#[test]
fn ranks_survive_a_coordinator_outage_longer_than_the_fence_time() {
    let mut fleet = Fleet::start_with_short_fence(3);
    let report = resilience::run_coordinator_outage(
        &mut fleet,
        Duration::from_secs(u64::from(SHORT_FENCE_S) + 1),
    );
    assert_eq!(
        (report.rank_count, report.disturbed_rank_count, report.marked_lost_count),
        (3, 0, 0),
        "{report:?}"
    );
}

#[test]
#[ignore = "slow: needs minutes"]
fn packet_loss_and_short_freezes_mark_no_node_lost() {
    let job_count = 4;
    let minutes = 1;
    let (report, freeze_durations_ms) =
        resilience::run_packet_loss_and_freezes(&Fleet::start(8), job_count, minutes);
    assert_eq!(
        (report.disturbed_rank_count, report.marked_lost_count),
        (0, 0),
        "{report:?} after freezes of {freeze_durations_ms:?} ms"
    );
    assert!(
        report.pause_ms_max > 1_000.0 && report.marked_suspect_count > 0,
        "the freezes must have an effect: {report:?}"
    );
}

/// Combines the partition `fault` with each extra failure, for two jobs at the same time. A last
/// trial heals the partition while the old attempt still runs.
fn run_with_each_extra_failure(fault: Fault) {
    let mut fleet = Fleet::start_with_short_fence(5);
    for extra_failure in EXTRA_FAILURES {
        run_and_check(
            &mut fleet,
            FaultTrial { job_count: 2, ..strict_trial(fault, extra_failure) },
        );
        for outcome in run_and_check(
            &mut fleet,
            FaultTrial { job_count: 2, ..FaultTrial::new(fault, extra_failure) },
        ) {
            let linger_ms_max = f64::from(SHORT_FENCE_S) * 1e3 + KILL_ALLOWANCE_MS;
            assert!(
                outcome.old_attempt_linger_ms <= linger_ms_max,
                "{extra_failure:?}: {outcome:#?}"
            );
        }
    }
    run_and_check(
        &mut fleet,
        FaultTrial {
            old_attempt_fate: OldAttemptFate::Reconnects,
            ..FaultTrial::new(fault, ExtraFailure::Nothing)
        },
    );
}

#[test]
#[ignore = "slow: needs minutes"]
fn jobs_recover_from_a_full_partition_with_any_extra_failure() {
    run_with_each_extra_failure(Fault::FullPartition);
}

#[test]
#[ignore = "slow: needs minutes"]
fn jobs_recover_from_an_inbound_partition_with_any_extra_failure() {
    run_with_each_extra_failure(Fault::InboundPartition);
}

#[test]
#[ignore = "slow: needs minutes"]
fn jobs_recover_from_an_outbound_partition_with_any_extra_failure() {
    run_with_each_extra_failure(Fault::OutboundPartition);
}

#[test]
#[ignore = "slow: needs minutes"]
fn jobs_recover_from_a_coordinator_partition_with_any_extra_failure() {
    run_with_each_extra_failure(Fault::CoordinatorPartition);
}

#[test]
#[ignore = "slow: needs minutes"]
fn jobs_recover_from_a_power_off_reboot_or_freeze_even_if_the_leader_dies_too() {
    let mut fleet = Fleet::start(5);
    for fault in [Fault::PowerOff, Fault::Reboot, Fault::Freeze] {
        for extra_failure in
            [ExtraFailure::Nothing, ExtraFailure::LeaderKilled, ExtraFailure::LeaderPoweredOff]
        {
            run_and_check(
                &mut fleet,
                FaultTrial { job_count: 2, ..FaultTrial::new(fault, extra_failure) },
            );
            run_and_check(&mut fleet, strict_trial(fault, extra_failure));
        }
    }
}
