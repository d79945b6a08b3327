//! Tests that run the rounds of a [`Watch`] against a modeled attempt.
//!
//! Most tests use `answers_with_rank_2`, a gang of four ranks. Rank 2 has the given processes,
//! and the others wait for it in an `all_reduce` that is called from line 212. The numbers in
//! `own_code`, `distributed` and `all_reduce` are line numbers. `sampled` takes pairs of a number
//! of samples and the stack that those samples show.

use super::*;
use crate::fixtures::*;
use crate::probe::{NodeProbeAnswer, ProbeAnswer};
use crate::stack::ThreadState::{Debugged, Lock, Running, Sleeping, Socket, Stopped};
use crate::stack::{RankStacks, SampledStack};

/// When the modeled attempt makes its last step, in cluster time.
const LAST_STEP_AT_MS: u64 = 1_000_000;
const ATTEMPT: Attempt = Attempt {
    started_at_ms: LAST_STEP_AT_MS,
    has_several_ranks: true,
    auto_resumes: true,
    stall_warn_ms: 600_000,
    stall_kill_ms: None,
    history: History { pace: None, uncertain_restart: UncertainRestart::First },
    is_suspected: true,
    stalled_since_ms: None,
    is_reachable: true,
};

#[derive(Debug, Default)]
struct Outcome {
    /// When a hang was first reported, in seconds after the last step.
    reported_s: Option<u64>,
    /// When the attempt was restarted, in seconds after the last step.
    restarted_s: Option<u64>,
    /// How often stacks were sampled.
    sampling_count: u32,
}

/// Runs rounds until the attempt is restarted, or until an hour after its last step. `observe`
/// takes the seconds since that step, and returns the nodes' answers to a probe.
fn run(
    mut watch: Watch,
    attempt: &Attempt,
    observe: impl Fn(u64) -> Vec<NodeProbeAnswer>,
) -> Outcome {
    let mut outcome = Outcome::default();
    let mut now_ms = LAST_STEP_AT_MS + 17_000;
    while now_ms < LAST_STEP_AT_MS + 3_600_000 && outcome.restarted_s.is_none() {
        let elapsed_s = |now_ms| (now_ms - LAST_STEP_AT_MS) / 1_000;
        let observation = Observation::of(&observe(elapsed_s(now_ms)));
        if let Triage::Sample(request) = watch.triage(&observation, attempt, now_ms) {
            now_ms += 2_000;
            outcome.sampling_count += 1;
            let mut observation = Observation::of(&observe(elapsed_s(now_ms)));
            let verdict = watch.judge(&mut observation, attempt, now_ms);
            if matches!(verdict, Verdict::Hung(_) | Verdict::Restart(_)) {
                outcome.reported_s.get_or_insert(elapsed_s(now_ms));
            }
            if matches!(verdict, Verdict::Restart(_)) {
                assert!(request.collects_library_state);
                outcome.restarted_s = Some(elapsed_s(now_ms));
            }
        }
        now_ms = watch.next_round_at_ms().max(now_ms + 1_000).next_multiple_of(1_000);
    }
    outcome
}

fn first_probe(probes: &mut [NodeProbeAnswer]) -> &mut ProbeAnswer {
    probes[0].probe.as_mut().unwrap()
}

/// Adds a rhythm of one step per second, which ended `age_s` ago.
fn with_rhythm(mut probes: Vec<NodeProbeAnswer>, age_s: u64) -> Vec<NodeProbeAnswer> {
    let age_ms = age_s * 1_000;
    let probe = first_probe(&mut probes);
    probe.progress =
        Some(Progress { step: Some(20), age_ms, interval_ms: Some(1_000), longest_pause_ms: 0 });
    probe.novel_output_age_ms = probe.novel_output_age_ms.or(Some(age_ms));
    probes
}

/// Like [`run`], with a new watch, for an attempt that made one step per second.
fn run_with_rhythm(attempt: &Attempt, observe: impl Fn(u64) -> Vec<NodeProbeAnswer>) -> Outcome {
    run(Watch::new(attempt, None), attempt, |elapsed_s| with_rhythm(observe(elapsed_s), elapsed_s))
}

/// Like [`run_with_rhythm`], for a gang that waits for rank 2. `stack` takes the seconds since the
/// last step, and returns the stack of that rank.
fn run_with_awaited_rank(attempt: &Attempt, stack: impl Fn(u64) -> SampledStack) -> Outcome {
    run_with_rhythm(attempt, |elapsed_s| answers_with_rank_2(frozen(stack(elapsed_s))))
}

/// A stack that sleeps at `line` of the job's own code, and wakes up in `remaining_s`.
fn sleep(line: u32, remaining_s: u64) -> SampledStack {
    own_code("load", line, Sleeping { remaining_ms: Some(remaining_s * 1_000) })
}

/// Asserts that the hang was reported within 40 s of the last step, and that the attempt was
/// restarted between `earliest_s` and `earliest_s + 15` seconds after that step.
#[track_caller]
fn assert_restarted(outcome: &Outcome, earliest_s: u64) {
    assert!(outcome.reported_s.is_some_and(|reported_s| reported_s <= 40), "{outcome:?}");
    let expected_s = earliest_s..earliest_s + 15;
    assert!(outcome.restarted_s.is_some_and(|at_s| expected_s.contains(&at_s)), "{outcome:?}");
}

#[test]
fn certain_hangs_are_restarted_as_soon_as_they_are_reported() {
    for stack in [own_code("load", 8, Stopped), sleep(8, 3_600)] {
        assert_restarted(&run_with_awaited_rank(&ATTEMPT, |_| stack.clone()), 30);
    }
    // A rank without processes has exited.
    assert_restarted(&run_with_rhythm(&ATTEMPT, |_| answers_with_rank_2(Vec::new())), 30);
}

#[test]
fn idle_and_spinning_ranks_get_three_minutes() {
    for stack in [own_code("load", 8, Lock), sleep(8, 1), all_reduce(212), all_reduce(9)] {
        assert_restarted(&run_with_awaited_rank(&ATTEMPT, |_| stack.clone()), 180);
    }
    assert_restarted(
        &run_with_awaited_rank(&ATTEMPT, |elapsed_s| own_code("spin", elapsed_s as u32, Running)),
        180,
    );
}

#[test]
fn different_collectives_may_only_be_slow() {
    assert_restarted(&run_with_awaited_rank(&ATTEMPT, |_| distributed("gather_object", 9)), 180);
}

#[test]
fn a_repeated_hang_gets_half_an_hour_and_a_further_one_only_a_report() {
    for stack in [own_code("load", 8, Lock), sleep(8, 9_000)] {
        let run_as = |uncertain_restart| {
            let attempt = Attempt { history: History { pace: None, uncertain_restart }, ..ATTEMPT };
            run_with_awaited_rank(&attempt, |_| stack.clone())
        };
        assert_restarted(&run_as(UncertainRestart::Repeated), 1_800);
        let outcome = run_as(UncertainRestart::Never);
        assert!(outcome.reported_s.is_some() && outcome.restarted_s.is_none(), "{outcome:?}");
    }
}

#[test]
fn a_pool_that_completes_tasks_is_not_restarted() {
    let pool = format!("{STDLIB}/multiprocessing/pool.py");
    let run_pool = |bytes_per_s: u64| {
        run_with_rhythm(&ATTEMPT, |elapsed_s| {
            let parent = python(&[("wait", &pool, 9), ("main", "/job/a.py", 9)], Lock);
            let mut processes = [frozen(parent), frozen(own_code("score", 8, Running))].concat();
            processes.iter_mut().for_each(|it| it.counters.io_bytes = bytes_per_s * elapsed_s);
            answers_with_rank_2(processes)
        })
    };
    assert_eq!(run_pool(5).restarted_s, None);
    assert_restarted(&run_pool(0), 600);
}

#[test]
fn a_resumed_single_rank_that_never_makes_a_step_is_restarted() {
    for (startup_ms, restarted_s) in [(5_000, 600), (400_000, 1_200)] {
        let pace = Some(Pace { interval_ms: 1_000, longest_pause_ms: 0, startup_ms });
        let history = History { pace, ..History::default() };
        let attempt = Attempt { has_several_ranks: false, history, ..ATTEMPT };
        let loads = |_| answers([frozen(own_code("load", 8, Lock))]);
        let outcome = run(Watch::new(&attempt, None), &attempt, loads);
        let expected_s = restarted_s..restarted_s + 30;
        assert!(outcome.restarted_s.is_some_and(|at_s| expected_s.contains(&at_s)), "{outcome:?}");
    }
}

#[test]
fn a_stopped_rank_without_a_rhythm_is_restarted_as_soon_as_it_is_reported() {
    let started_at_ms = LAST_STEP_AT_MS - 600_000;
    let stalled_since_ms = Some(started_at_ms);
    let attempt = Attempt { started_at_ms, has_several_ranks: false, stalled_since_ms, ..ATTEMPT };
    let stopped = |_| answers([frozen(own_code("train", 8, Stopped))]);
    let outcome = run(Watch::new(&attempt, None), &attempt, stopped);
    assert!(outcome.restarted_s.is_some_and(|at_s| at_s < 60), "{outcome:?}");
}

#[test]
fn doubtful_hangs_get_ten_minutes() {
    assert_restarted(&run_with_awaited_rank(&ATTEMPT, |_| own_code("upload", 8, Socket)), 600);
    assert_restarted(&run_with_awaited_rank(&ATTEMPT, |_| python(&[], Lock)), 600);
    assert_restarted(&run_with_rhythm(&ATTEMPT, |_| answers([frozen(sleep(8, 3_600))])), 600);
    let repeats_a_line = |_| {
        let mut probes = answers_with_rank_2(frozen(own_code("load", 8, Lock)));
        first_probe(&mut probes).output_age_ms = Some(0);
        probes
    };
    assert_restarted(&run_with_rhythm(&ATTEMPT, repeats_a_line), 600);
}

#[test]
fn work_in_other_threads_or_in_subprocesses_delays_the_restart() {
    let native_frames = vec![native("gomp_barrier_wait", &format!("{TORCH}/lib/libgomp.so.1"))];
    let mut solver = frozen(SampledStack { native_frames, ..own_code("solve", 8, Lock) });
    solver[0].threads.append(&mut frozen(python(&[], Running))[0].threads);
    assert_restarted(&run_with_rhythm(&ATTEMPT, |_| answers_with_rank_2(solver.clone())), 600);

    let timer = python(&[], Sleeping { remaining_ms: Some(3_600_000) });
    let rank_and_child_stacks =
        [own_code("pack", 8, ThreadState::Child), python(&[], Running), timer];
    let processes: Vec<_> = rank_and_child_stacks.into_iter().flat_map(frozen).collect();
    assert_restarted(&run_with_rhythm(&ATTEMPT, |_| answers_with_rank_2(processes.clone())), 600);

    let future = format!("{STDLIB}/concurrent/futures/_base.py");
    let mut threads = frozen(python(&[("result", &future, 9), ("main", "/job/a.py", 9)], Lock));
    threads[0].threads.append(&mut frozen(sleep(8, 3_600))[0].threads);
    assert_restarted(&run_with_rhythm(&ATTEMPT, |_| answers_with_rank_2(threads.clone())), 180);
}

#[test]
fn restart_is_delayed_by_a_sleep_by_each_new_stack_location_and_by_stall_kill() {
    assert_restarted(
        &run_with_awaited_rank(&ATTEMPT, |elapsed_s| sleep(8, 400 - elapsed_s.min(400))),
        460,
    );
    let outcome = run_with_awaited_rank(&ATTEMPT, |elapsed_s| {
        own_code("load", elapsed_s.min(450) as u32 / 150, Lock)
    });
    assert!(outcome.restarted_s.is_some_and(|at_s| at_s >= 450 + 180), "{outcome:?}");
    let with_kill = Attempt { stall_kill_ms: Some(900_000), ..ATTEMPT };
    assert_restarted(&run_with_awaited_rank(&with_kill, |_| sleep(8, 9_000)), 900);
}

#[test]
fn some_hangs_are_reported_but_never_restarted() {
    let stopped = |_| own_code("load", 8, Stopped);
    let has_unanswered_node = |_| {
        let mut probes = answers_with_rank_2(frozen(own_code("load", 8, Stopped)));
        probes[3].probe = Err("the node does not answer".into());
        probes
    };
    let solver = format!("{TORCH}/linalg.py");
    for outcome in [
        run_with_awaited_rank(&Attempt { auto_resumes: false, ..ATTEMPT }, stopped),
        run_with_awaited_rank(&Attempt { is_reachable: false, ..ATTEMPT }, stopped),
        run_with_rhythm(&ATTEMPT, has_unanswered_node),
        run_with_rhythm(&ATTEMPT, |_| answers([frozen(python(&[("svd", &solver, 9)], Running))])),
    ] {
        assert!(outcome.reported_s.is_some() && outcome.restarted_s.is_none(), "{outcome:?}");
        assert!(outcome.sampling_count < 20, "{outcome:?}");
    }
}

#[test]
fn work_during_a_pause_is_not_a_hang() {
    let layer = python(&[("forward", &format!("{TORCH}/nn/modules/linear.py"), 9)], Running);
    let functions = ["parse", "lower", "fuse", "emit"];
    let saves = |elapsed_s: u64| {
        let mut processes = frozen(own_code("save", 8, Running));
        processes[0].counters.io_bytes = elapsed_s << 20;
        answers_with_rank_2(processes)
    };
    for outcome in [
        run_with_rhythm(&ATTEMPT, |_| {
            answers_with_rank_2(sampled(functions.map(|name| (2, own_code(name, 8, Running)))))
        }),
        run_with_rhythm(&ATTEMPT, |_| {
            answers_with_rank_2(sampled([(9, sleep(8, 0)), (1, layer.clone())]))
        }),
        run_with_rhythm(&ATTEMPT, |_| {
            answers_with_rank_2(sampled([(9, sleep(8, 0)), (1, all_reduce(9))]))
        }),
        run_with_rhythm(&ATTEMPT, saves),
        run_with_awaited_rank(&ATTEMPT, |_| own_code("load", 8, Debugged)),
    ] {
        assert!(outcome.reported_s.is_none() && outcome.sampling_count < 40, "{outcome:?}");
    }
}

#[test]
fn new_output_excuses_a_pause_for_five_minutes_or_until_stall_kill() {
    for (stall_kill_ms, excuse_s) in [(None, 300), (Some(120_000), 120)] {
        let outcome = run_with_rhythm(&Attempt { stall_kill_ms, ..ATTEMPT }, |_| {
            let mut probes = answers_with_rank_2(frozen(own_code("generate", 8, Running)));
            first_probe(&mut probes).novel_output_age_ms = Some(4_000);
            first_probe(&mut probes).output_age_ms = Some(4_000);
            probes
        });
        let is_soon_after = |at_s: u64, due_s: u64| (due_s..due_s + 130).contains(&at_s);
        assert!(outcome.reported_s.is_some_and(|at| is_soon_after(at, excuse_s)), "{outcome:?}");
        let due_s = excuse_s + 600;
        assert!(outcome.restarted_s.is_some_and(|at| is_soon_after(at, due_s)), "{outcome:?}");
    }
}

#[test]
fn polling_loops_and_output_while_a_rank_is_stopped_do_not_hide_a_hang() {
    let polls = ["poll", "exists", "backoff"].map(|name| (3, own_code(name, 8, Running)));
    assert_restarted(
        &run_with_rhythm(&ATTEMPT, |_| answers_with_rank_2(sampled(polls.clone()))),
        180,
    );
    let prints_while_stopped = |_| {
        let mut probes = answers_with_rank_2(frozen(own_code("load", 8, Stopped)));
        first_probe(&mut probes).novel_output_age_ms = Some(0);
        probes
    };
    assert_restarted(&run_with_rhythm(&ATTEMPT, prints_while_stopped), 30);
}

#[test]
fn rank_of_another_job_step_with_the_same_number_does_not_hide_a_hang() {
    let with_server = |culprit_stack: SampledStack, io_bytes: u64| {
        let mut processes = frozen(own_code("serve", 8, Lock));
        processes[0].counters.io_bytes = io_bytes;
        let server = RankStacks { rank: 2, processes, step: Some("1 (server)".into()) };
        let mut probes = answers_with_rank_2(frozen(culprit_stack));
        first_probe(&mut probes).ranks.push(server);
        probes
    };
    let has_idle_server = |_| with_server(own_code("load", 8, Lock), 8 << 30);
    assert_restarted(&run_with_rhythm(&ATTEMPT, has_idle_server), 180);
    let has_busy_server = |elapsed_s: u64| with_server(sleep(8, 3_600), elapsed_s << 20);
    assert_restarted(&run_with_rhythm(&ATTEMPT, has_busy_server), 30);
}

#[test]
fn gang_without_a_rhythm_is_reported_only_if_a_rank_is_awaited_or_all_are_inactive() {
    let spinning = || frozen(own_code("load", 8, Running));
    let outcome = run(Watch::new(&ATTEMPT, None), &ATTEMPT, |_| answers_with_rank_2(spinning()));
    assert!(
        outcome.reported_s.is_some_and(|reported_s| (600..620).contains(&reported_s)),
        "{outcome:?}"
    );
    assert!(outcome.restarted_s.is_some_and(|at_s| at_s >= 720), "{outcome:?}");
    let outcome = run(Watch::new(&ATTEMPT, None), &ATTEMPT, |_| answers([spinning(), spinning()]));
    assert_eq!(outcome.reported_s, None);

    let idle = Attempt { stalled_since_ms: Some(LAST_STEP_AT_MS), ..ATTEMPT };
    let outcome = run(Watch::new(&idle, None), &idle, |_| answers([frozen(sleep(8, 9_000))]));
    assert_eq!((outcome.reported_s, outcome.restarted_s), (Some(19), None));
}

#[test]
fn new_leader_keeps_the_reported_deadline_and_notices_progress() {
    let restart_at_ms = Some(LAST_STEP_AT_MS + 400_000);
    let reported =
        Some(Hang { since_ms: LAST_STEP_AT_MS, step: Some(20), restart_at_ms, is_certain: false });
    let observe =
        |age_s| with_rhythm(answers_with_rank_2(frozen(own_code("load", 8, Lock))), age_s);
    assert_restarted(&run(Watch::new(&ATTEMPT, reported), &ATTEMPT, observe), 400);
    let mut watch = Watch::new(&ATTEMPT, reported);
    let triage = watch.triage(&Observation::of(&observe(1)), &ATTEMPT, LAST_STEP_AT_MS + 90_000);
    assert_eq!(triage, Triage::Decided(Verdict::Alive));
}

#[test]
fn pause_is_not_judged_while_the_node_with_the_progress_does_not_answer() {
    let observe = |elapsed_s| {
        let mut probes =
            with_rhythm(answers_with_rank_2(frozen(own_code("load", 8, Lock))), elapsed_s);
        if elapsed_s > 25 {
            probes[0].probe = Err("the node does not answer".into());
        }
        probes
    };
    assert_eq!(run(Watch::new(&ATTEMPT, None), &ATTEMPT, observe).reported_s, None);
}

#[test]
fn probe_that_a_busy_node_refused_is_repeated() {
    let mut watch = Watch::new(&ATTEMPT, None);
    for (elapsed_s, is_refused) in [(30, false), (35, true), (40, false)] {
        let now_ms = LAST_STEP_AT_MS + elapsed_s * 1_000;
        let mut probes =
            with_rhythm(answers_with_rank_2(frozen(own_code("load", 8, Lock))), elapsed_s);
        let _ = watch.triage(&Observation::of(&probes), &ATTEMPT, now_ms);
        if is_refused {
            probes[2].probe = Err("try again".into());
        }
        let verdict = watch.judge(&mut Observation::of(&probes), &ATTEMPT, now_ms);
        assert_eq!(matches!(verdict, Verdict::Hung(_)), elapsed_s == 40, "{elapsed_s}");
    }
}

#[test]
fn recurring_pause_is_reported_only_a_few_times() {
    let mut watch = Watch::new(&ATTEMPT, None);
    let mut reported_pauses = std::collections::BTreeSet::new();
    for elapsed_s in (0..2_000).step_by(5) {
        let now_ms = LAST_STEP_AT_MS + elapsed_s * 1_000;
        // The attempt makes steps for 100 s, and then pauses for 100 s.
        let age_s = (elapsed_s % 200).saturating_sub(100);
        let probes = with_rhythm(answers_with_rank_2(frozen(own_code("load", 8, Lock))), age_s);
        let mut observation = Observation::of(&probes);
        if matches!(watch.triage(&observation, &ATTEMPT, now_ms), Triage::Sample(_))
            && matches!(watch.judge(&mut observation, &ATTEMPT, now_ms), Verdict::Hung(_))
        {
            reported_pauses.insert(elapsed_s / 200);
        }
    }
    assert_eq!(reported_pauses.len(), 3);
}
