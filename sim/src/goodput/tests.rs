//! Tests of the goodput model, with small clusters and a generated trace.

use super::faults::{Fault, FaultKind, Symptom, Target};
use super::program::Activity;
use super::*;
use clap::{Args as _, Command, FromArgMatches as _};
use serde_json::json;

const MS_PER_HOUR: u64 = 3_600_000;
const TIMING: ProgramTiming =
    ProgramTiming { start_ms: 50_000, save_ms: 2_000, interval_ms: 598_000 };

fn parse_options(arguments: &str) -> Options {
    let command = Options::augment_args(Command::new("goodput"));
    let words = std::iter::once("goodput").chain(arguments.split_whitespace());
    Options::from_arg_matches(&command.try_get_matches_from(words).unwrap()).unwrap()
}

fn simulate_with(arguments: &str) -> Report {
    simulate(&parse_options(arguments), &mut |_| {}).unwrap()
}

/// Runs a job on 4 of 6 nodes for ten hours. Every two hours, the next fault in `kinds` hits it.
/// The mechanisms up to and including `last_mechanism` are enabled.
fn run_with_faults(arguments: &str, last_mechanism: Mechanism, kinds: &[FaultKind]) -> Outcome {
    let options = parse_options(&format!("--spares 1 {arguments}"));
    let scenario = Scenario { last_mechanism, ..options.scenario(4, 6, TIMING) };
    let to_fault = |(fault_number, kind): (u64, &FaultKind)| Fault {
        at_ms: fault_number * 2 * MS_PER_HOUR,
        // The number selects one of the job's nodes.
        target: Target::NodeOfJob(fault_number),
        kind: *kind,
    };
    let faults = (1..).zip(kinds).map(to_fault).collect();
    let schedule = FaultSchedule { faults, duration_ms: 10 * MS_PER_HOUR };
    let seed = 1;
    let outcome = run::run(&scenario, &schedule, seed);
    assert_eq!(outcome.activity_durations_ms.values().sum::<u64>(), outcome.duration_ms);
    assert_eq!(outcome.activity_durations_ms[&Activity::Training], outcome.saved_work_ms);
    assert_eq!(outcome.interruption_count, kinds.len() as u64);
    outcome
}

fn seconds_of<const N: usize>(outcome: &Outcome, activities: [Activity; N]) -> [u64; N] {
    activities.map(|activity| outcome.activity_durations_ms[&activity] / 1_000)
}

fn outage(symptom: Symptom) -> FaultKind {
    FaultKind::Outage { symptom, repair_ms: 3 * MS_PER_HOUR }
}

#[test]
fn a_hang_costs_less_with_each_mechanism() {
    let costs_s = |last_mechanism| {
        let outcome = run_with_faults("", last_mechanism, &[FaultKind::Hang]);
        seconds_of(&outcome, [Activity::Hung, Activity::Waiting, Activity::Failed])
    };
    assert_eq!(costs_s(Mechanism::NodeIncidents), [630, 0, 1_800]);
    assert_eq!(costs_s(Mechanism::AutoResume), [630, 5, 0]);
    assert_eq!(costs_s(Mechanism::HangDetection), [210, 0, 0]);
}

#[test]
fn a_gpu_fault_has_a_backoff_and_a_lost_node_has_none() {
    let costs_s = |symptom| {
        let outcome = run_with_faults("", Mechanism::HangDetection, &[outage(symptom)]);
        seconds_of(&outcome, [Activity::Stopping, Activity::Waiting, Activity::Starting])
    };
    assert_eq!(costs_s(Symptom::NodeLost), [5, 0, 100]);
    assert_eq!(costs_s(Symptom::GpuError), [5, 10, 100]);
}

#[test]
fn a_spare_saves_the_wait_for_a_node_only_in_a_full_cluster() {
    let wait_s = |arguments, last_mechanism| {
        let outcome = run_with_faults(arguments, last_mechanism, &[outage(Symptom::NodeLost)]);
        seconds_of(&outcome, [Activity::Waiting])[0]
    };
    assert_eq!(wait_s("", Mechanism::Repair), 0);
    assert!(wait_s("--other-jobs", Mechanism::Repair) >= 2 * 3_600 - 5);
    assert_eq!(wait_s("--other-jobs", Mechanism::Spares), 0);
}

#[test]
fn a_small_job_matches_the_exact_formula() {
    let case = ReferenceCase {
        node_count: 4,
        restart_ms: 3_600_000,
        save_ms: 600_000,
        interval_ms: 7_200_000,
    };
    let options = parse_options("--failure-rate 100 --failures 200 --runs 2");
    let row = Runner { options: &options, on_progress: &mut |_| {} }.reference_row(&case);
    assert_eq!(row.formula.map(|goodput| (goodput * 1e4).round()), Some(8_915.0));
    let mut report = Report::new(vec![row]);
    assert_eq!(report.formula_mismatches(), Vec::<String>::new());
    report.rows[0].goodput.mean += 0.005;
    assert_eq!(report.formula_mismatches().len(), 1);
}

#[test]
fn the_formula_gives_the_known_values() {
    let options = parse_options("");
    let exact_goodput = |case: ReferenceCase| {
        let mean_gap_ms = options.poisson_faults(case.node_count).mean_gap_ms();
        (formula::exact_goodput(&case, mean_gap_ms) * 1e4).round() as u32
    };
    assert_eq!(REFERENCE_CASES.map(exact_goodput), [9_608, 8_456, 7_932, 8_620, 8_893, 9_664]);
}

fn trace_event(node: &str, day: f64, event_type: &str, class: &str) -> serde_json::Value {
    json!({
        "node_id": node, "event_time": day, "event_type": event_type,
        "fault_type": { "Level": "Hardware Failure", "Class": class },
    })
}

/// Ten days in which two nodes each have two faults a day. Those of the node `other` overlap, and
/// so form one outage.
fn generated_trace() -> FaultTrace {
    let faults_of_day = [
        ("flaky", "GPU", 0.1, 0.2),
        ("other", "NIC", 0.3, 0.4),
        ("other", "Fan", 0.35, 0.35),
        ("flaky", "Power Supply", 0.6, 0.7),
    ];
    let mut events = Vec::new();
    for day in (0..10).map(f64::from) {
        for (node, class, start, end) in faults_of_day {
            events.push(trace_event(node, day + start, "fault_start", class));
            events.push(trace_event(node, day + end, "fault_end", class));
        }
    }
    FaultTrace::parse(&json!(events).to_string()).unwrap()
}

#[test]
fn a_trace_is_replayed_with_each_mechanism() {
    let options = parse_options("--trace unused --cluster-nodes 6 --nodes 5 --spares 0 --runs 2");
    let mut runner = Runner { options: &options, on_progress: &mut |_| {} };
    let report = Report::new(runner.trace_rows(&generated_trace()).unwrap());
    let json: serde_json::Value = serde_json::from_str(&report.to_json()).unwrap();
    let gain_of = |mechanism: Mechanism| json["rows"][mechanism as usize]["gain"]["mean"].as_f64();
    assert_eq!([gain_of(Mechanism::Repair), gain_of(Mechanism::Spares)], [None, Some(0.0)]);
    assert!(gain_of(Mechanism::AutoResume) > Some(0.0), "{json:#}");
    assert!(gain_of(Mechanism::HangDetection) > Some(0.0), "{json:#}");
    let table = report.to_table();
    // No formula predicts the goodput of a trace, so the table omits that column.
    assert!(table.contains("\n+ hang detection ") && !table.contains("FORMULA"), "{table}");
}

#[test]
fn invalid_traces_are_reported() {
    let error_of = |events| FaultTrace::parse(&json!(events).to_string()).unwrap_err();
    let error = error_of(vec![trace_event("a", 1.0, "fault_end", "GPU")]);
    assert!(error.starts_with("the fault_end of node \"a\" at 1 has no fault_start"), "{error}");
    let error = error_of(vec![trace_event("a", -1.0, "fault_start", "GPU")]);
    assert!(error.starts_with("event_time is -1;"), "{error}");
    assert!(error_of(vec![json!({})]).starts_with("missing field `node_id`"));
    assert!(error_of(vec![]).starts_with("the trace has no event"));
    let options = parse_options("--trace unused --cluster-nodes 6 --nodes 5");
    let mut runner = Runner { options: &options, on_progress: &mut |_| {} };
    let error = runner.trace_rows(&generated_trace()).unwrap_err();
    assert!(error.ends_with("set it to at least 9"), "{error}");
}

#[test]
#[ignore = "slow: restarts a gang of 2,048 nodes 100 times"]
fn a_job_of_2048_nodes_reaches_96_percent() {
    let goodput = simulate_with("--failures 50 --runs 2").rows[0].goodput;
    assert!(goodput.mean >= 0.96, "{goodput:?}");
}
