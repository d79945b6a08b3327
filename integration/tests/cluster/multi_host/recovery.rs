//! Recovery of running jobs when hosts die, reboot, freeze or are partitioned. The ranks run
//! `yard-witness`, which records when each of them ran.
//!
//! These tests assert order and outcome; `scripts/bench resume` measures durations. The ignored
//! tests combine each host fault with each simultaneous failure, for `strict` and `fenced` jobs.

use super::trials::fault::{Also, Fault, Old, Outcome, Trial};
use super::trials::stop::{Stop, steps_lost};
use super::trials::{FENCE_S, Fleet, calm};
use std::time::Duration;

const DEATHS: [Also; 5] = [Also::Nothing, Also::Agent, Also::Shim, Also::Leader, Also::LeaderOff];
/// The time that the cluster allows for killing a rank after its fence time has expired.
const KILL_MS: f64 = 200.0;

/// Runs a trial, and asserts the properties that every trial must have.
fn run(fleet: &mut Fleet, trial: Trial) -> Vec<Outcome> {
    eprintln!("{trial:?}");
    let outcomes = trial.run(fleet);
    for outcome in &outcomes {
        eprintln!("    runs again after {:.0} ms", outcome.resumed_ms);
        assert!(outcome.wrongs.is_empty(), "{trial:?}: {outcome:#?}");
        let rank_counts = [&outcome.old, &outcome.new].map(Vec::len);
        let (node_count, _) = trial.gang;
        assert_eq!(rank_counts, [node_count; 2], "no rank starts twice: {trial:?}: {outcome:#?}");
        // After a freeze, a host's ranks run briefly before it can kill them, even if they are
        // strict.
        let is_strictly_isolated = trial.isolation == "strict" && trial.fault != Fault::Freeze;
        let have_all_ranks_died =
            matches!(trial.fault, Fault::Off | Fault::Reboot) && trial.gang == (1, 1);
        if is_strictly_isolated || have_all_ranks_died {
            assert_eq!(outcome.overlap_ms, 0.0, "{trial:?}: {outcome:#?}");
        }
    }
    outcomes
}

fn strict(fault: Fault, extra_failure: Also) -> Trial {
    Trial { isolation: "strict", ..Trial::of(fault, extra_failure) }
}

#[test]
fn a_job_goes_on_when_its_host_and_the_leader_die_together_and_when_its_host_boots() {
    let mut fleet = Fleet::start(3);
    let outcome = run(&mut fleet, Trial::of(Fault::Off, Also::Leader)).remove(0);
    assert_ne!(outcome.new[0].host, outcome.old[0].host);
    run(&mut fleet, Trial::of(Fault::Reboot, Also::Nothing));
}

#[test]
fn a_strict_job_never_runs_twice_at_once() {
    let mut fleet = Fleet::start(5);
    run(&mut fleet, Trial { jobs: 2, ..strict(Fault::Mute, Also::Agent) });
}

#[test]
fn a_fenced_job_that_was_replaced_has_no_effect() {
    let mut fleet = Fleet::start(3);
    let trial = Trial { old: Old::Exits, ..Trial::of(Fault::Cut, Also::Nothing) };
    let outcome = run(&mut fleet, trial).remove(0);
    assert!(outcome.overlap_ms > 0.0, "the attempts overlap: {outcome:#?}");
    run(&mut fleet, Trial::of(Fault::Freeze, Also::Nothing));
}

#[test]
fn a_gang_that_loses_two_of_four_hosts_goes_on_with_the_others_and_two_more() {
    let trial = Trial { gang: (4, 2), ..Trial::of(Fault::Off, Also::Nothing) };
    let outcome = run(&mut Fleet::start(7), trial).remove(0);
    assert_eq!(outcome.survivors_kept(), 2, "{outcome:#?}");
}

#[test]
fn a_job_that_is_drained_or_out_of_time_loses_no_step() {
    let fleet = Fleet::start(2);
    for stop in [Stop::Drain, Stop::TimeLimit] {
        assert_eq!(steps_lost(&fleet, stop, Duration::ZERO), 0, "{stop:?}");
    }
}

#[test]
fn no_rank_notices_that_all_coordinators_are_away_for_longer_than_its_fence() {
    let mut fleet = Fleet::start_with_short_fence(3);
    let report = calm::outage(&mut fleet, Duration::from_secs(u64::from(FENCE_S) + 1));
    assert_eq!((report.ranks, report.disturbed, report.lost), (3, 0, 0), "{report:?}");
}

#[test]
#[ignore = "slow: needs minutes"]
fn no_machine_is_given_up_for_lost_packets_and_short_freezes() {
    let job_count = 4;
    let minutes = 1;
    let (report, freezes_ms) = calm::noise(&Fleet::start(8), job_count, minutes);
    assert_eq!(
        (report.disturbed, report.lost),
        (0, 0),
        "{report:?} after freezes of {freezes_ms:?} ms"
    );
    assert!(
        report.pause_ms > 1_000.0 && report.suspected > 0,
        "the freezes had an effect: {report:?}"
    );
}

/// Combines the partition `fault` with each extra failure, for two jobs at the same time.
fn with_each_death(fault: Fault) {
    let mut fleet = Fleet::start_with_short_fence(5);
    for extra_failure in DEATHS {
        run(&mut fleet, Trial { jobs: 2, ..strict(fault, extra_failure) });
        for outcome in run(&mut fleet, Trial { jobs: 2, ..Trial::of(fault, extra_failure) }) {
            let linger_ms_max = f64::from(FENCE_S) * 1e3 + KILL_MS;
            assert!(outcome.lingered_ms <= linger_ms_max, "{extra_failure:?}: {outcome:#?}");
        }
    }
    run(&mut fleet, Trial { old: Old::Returns, ..Trial::of(fault, Also::Nothing) });
}

#[test]
#[ignore = "slow: needs minutes"]
fn whatever_else_dies_when_hosts_are_cut_off() {
    with_each_death(Fault::Cut);
}

#[test]
#[ignore = "slow: needs minutes"]
fn whatever_else_dies_when_hosts_hear_nothing() {
    with_each_death(Fault::Deaf);
}

#[test]
#[ignore = "slow: needs minutes"]
fn whatever_else_dies_when_hosts_are_not_heard() {
    with_each_death(Fault::Mute);
}

#[test]
#[ignore = "slow: needs minutes"]
fn whatever_else_dies_when_hosts_reach_no_coordinator() {
    with_each_death(Fault::Unled);
}

#[test]
#[ignore = "slow: needs minutes"]
fn whatever_else_dies_when_hosts_stop() {
    let mut fleet = Fleet::start(5);
    for fault in [Fault::Off, Fault::Reboot, Fault::Freeze] {
        for extra_failure in [Also::Nothing, Also::Leader, Also::LeaderOff] {
            run(&mut fleet, Trial { jobs: 2, ..Trial::of(fault, extra_failure) });
            run(&mut fleet, strict(fault, extra_failure));
        }
    }
}
