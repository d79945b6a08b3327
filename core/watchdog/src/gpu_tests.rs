//! Tests with the stacks of GPU jobs. CUDA is asynchronous, so a rank waits for its own kernels and
//! for other ranks in the same place: the driver.

use crate::fixtures::*;
use crate::fold::{Observation, evidence};
use crate::probe::{NodeProbeAnswer, Progress};
use crate::rank::{RankSummary, Status};
use crate::restart_timeout::{self, RestartTimeout};
use crate::stack::ThreadState::{Lock, Running};
use crate::stack::{Process, RankStacks, SampledStack};
use crate::straggler;
use crate::verdict::{Attempt, Verdict, Watch};

/// A stack at `line` of an installed trainer, which the job calls from one line.
fn in_trainer(line: u32) -> SampledStack {
    let trainer = "/env/lib/python3.11/site-packages/trainer/loop.py";
    python(&[("evaluate", trainer, line), ("main", "/job/train.py", 200)], Running)
}

fn in_driver(function: &str, stack: SampledStack) -> SampledStack {
    SampledStack { native_frames: vec![native(function, "/usr/lib/libcuda.so.1")], ..stack }
}

fn waiting_in_trainer(line: u32) -> SampledStack {
    in_driver("cuStreamSynchronize", in_trainer(line))
}

fn summary_of(processes: Vec<Process>) -> RankSummary {
    RankSummary::new("n0", &RankStacks { processes, ..RankStacks::default() })
}

fn culprit_rank(probes: &[NodeProbeAnswer]) -> Option<u32> {
    Some(evidence(probes).culprit?.rank)
}

#[test]
fn a_gpu_wait_that_returns_is_work_but_polling_the_gpu_is_not() {
    let shows_work = |stacks: [_; 2]| summary_of(sampled(stacks)).stacks_show_work;
    assert!(shows_work([(9, waiting_in_trainer(10)), (1, waiting_in_trainer(20))]));
    assert!(shows_work([(9, waiting_in_trainer(10)), (1, in_trainer(20))]));
    assert!(!shows_work([(9, waiting_in_trainer(10)), (1, in_trainer(10))]));
    assert!(!shows_work([(5, in_driver("cuEventQuery", in_trainer(10))), (5, in_trainer(11))]));
}

#[test]
fn a_rank_whose_autograd_thread_compiles_does_not_communicate() {
    let graph = format!("{TORCH}/autograd/graph.py");
    let backward = python(&[("_engine_run_backward", &graph, 9), ("main", "/job/a.py", 7)], Lock);
    let compiler = format!("{TORCH}/_inductor/compile_fx.py");
    let mut compiling = frozen(backward.clone());
    compiling[0].threads.append(&mut frozen(python(&[("run", &compiler, 9)], Running))[0].threads);
    let summary = summary_of(compiling.clone());
    assert_eq!((summary.status, summary.location.line), (Status::NotCommunicating, 7));
    let observation = Observation::of(&answers([compiling, frozen(backward)]));
    assert_eq!(restart_timeout::choose(&observation, /* has_rhythm */ true), RestartTimeout::Long);
}

#[test]
fn generated_code_is_not_the_jobs_own() {
    let hashed = format!("/tmp/torchinductor_ann/xy/cxy{}.py", "a2".repeat(24) + "b");
    for generated in [&*hashed, "<eval_with_key>.3"] {
        let stack = python(&[("call", generated, 9), ("main", "/job/train.py", 200)], Running);
        assert_eq!(summary_of(frozen(stack)).location.file, "train.py", "{generated}");
    }
}

#[test]
fn the_place_in_which_a_rank_waits_for_its_gpu_or_its_stage_names_no_culprit() {
    let culprit = |groups: [(usize, SampledStack); 2]| {
        let stacks = groups.into_iter().flat_map(|(count, stack)| vec![stack; count]);
        culprit_rank(&answers(stacks.map(frozen)))
    };
    let receiving = || distributed("recv", 20);
    assert_eq!(culprit([(12, receiving()), (4, gpu_wait())]), None, "the last stage");
    assert_eq!(culprit([(3, receiving()), (1, all_reduce(30))]), None, "the last stage, on CPUs");
    assert_eq!(culprit([(1, gpu_wait()), (7, waiting_in_trainer(10))]), None, "rank 0 logs");
    assert_eq!(culprit([(7, gpu_wait()), (1, all_reduce(30))]), None);
    assert_eq!(culprit([(6, all_reduce(20)), (2, all_reduce(30))]), None, "another group");
    assert_eq!(culprit([(3, all_reduce(20)), (1, receiving())]), Some(3));
}

#[test]
fn nccl_names_a_rank_only_if_no_other_one_lags() {
    let culprit = |lagging_ranks: &[u32], stack: SampledStack| {
        let mut probes = answers(vec![frozen(stack); 8]);
        probes[0].probe.as_mut().unwrap().lagging_nccl_ranks = lagging_ranks.to_vec();
        culprit_rank(&probes)
    };
    assert_eq!(culprit(&[5], gpu_wait()), Some(5));
    // All stages of a pipeline lag behind those of its replica, wherever it has stopped.
    assert_eq!(culprit(&[4, 5, 6, 7], gpu_wait()), None);
    assert_eq!(culprit(&[5], distributed("recv", 20)), None);
}

#[test]
fn equally_slow_ranks_of_one_node_give_a_straggler() {
    let mut probes =
        answers([21, 20, 22, 21, 3, 2, 3, 4].map(|count| {
            sampled([(count, gpu_wait()), (30 - count, own_code("load", 8, Running))])
        }));
    assert_eq!(straggler::find(&probes), None, "each rank has its own node");
    for (rank, answer) in probes.iter_mut().enumerate() {
        answer.node = format!("n{}", rank / 4);
    }
    assert_eq!(straggler::find(&probes).map(|straggler| straggler.node), Some("n1".into()));
}

#[test]
fn ranks_without_peers_do_not_wait_for_each_other() {
    let timeout = |has_no_peers: bool| {
        let mut processes = frozen(gpu_wait());
        processes[0].has_no_peers = has_no_peers;
        let observation = Observation::of(&answers(vec![processes; 2]));
        restart_timeout::choose(&observation, /* has_rhythm */ false)
    };
    assert_eq!([false, true].map(timeout), [RestartTimeout::Long, RestartTimeout::Unlimited]);
}

#[test]
fn the_usage_of_earlier_probes_is_not_the_ranks() {
    let mut processes = frozen(gpu_wait());
    (processes[0].counters.io_bytes, processes[0].probe_usage.io_bytes) = (5_000, 3_000);
    assert_eq!(summary_of(processes).io_bytes, 2_000);
}

#[test]
fn a_gang_that_launches_collectives_is_alive_even_if_its_stacks_do_not_move() {
    let is_reported = |launches_per_s: u64| {
        let attempt = Attempt { has_several_ranks: true, is_reachable: true, ..Attempt::default() };
        let mut watch = Watch::new(&attempt, None);
        (20..90).step_by(10).any(|elapsed_s: u64| {
            let mut probes = answers(vec![frozen(gpu_wait()); 2]);
            let probe = probes[0].probe.as_mut().unwrap();
            let (age_ms, interval_ms) = (elapsed_s * 1_000, Some(1_000));
            probe.progress = Some(Progress { age_ms, interval_ms, ..Progress::default() });
            probe.nccl_launch_count = Some(500 + launches_per_s * elapsed_s);
            let verdict = watch.judge(&mut Observation::of(&probes), &attempt, age_ms);
            matches!(verdict, Verdict::Hung(_))
        })
    };
    assert_eq!([0, 1].map(is_reported), [true, false]);
}
