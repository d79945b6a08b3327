//! `yard-sim`: runs seeds, replays one, tests itself, and tries deliberate bugs.
#![forbid(unsafe_code)]

use clap::{Args, Parser, Subcommand};
use std::io::IsTerminal as _;
use std::io::Read as _;
use std::process::ExitCode;
use std::time::Instant;
use yard_common::format_duration;
use yard_common::spec::time::DurationMs;
use yard_sim::coverage::{Coverage, POINTS};
use yard_sim::cuts;
use yard_sim::mutants::{self, MUTANTS, Verdict};
use yard_sim::pools;
use yard_sim::replay::{self, Outcome, Settings};
use yard_sim::runner::{Totals, catch_panics, run_seed, run_seeds};
use yard_sim::{shared, traces};

/// Whole clusters in virtual time, from one seed each.
#[derive(Debug, Parser)]
#[command(name = "yard-sim")]
struct Cli {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Runs seeds until all are done or a rule is broken.
    Run(Run),
    /// Cuts networks and stops coordinators, and nothing else, until a rule is broken.
    Cuts {
        /// How many cuts each class of isolation meets.
        #[arg(long, default_value_t = 5_000)]
        count: u64,
        /// With this deliberate bug; for a build that has them.
        #[arg(long)]
        mutant: Option<String>,
    },
    /// Runs managed pools against a fake cloud.
    Pools(Schedules),
    /// Runs a shared cluster under random scheduling policies.
    Shared(Schedules),
    /// Replays a job trace through the scheduler, and prints metrics as `name value unit`.
    ///
    /// Without --trace, it compares an autoscaling pool with a fixed pool of its peak size, for CSV
    /// with `submit_s`, `duration_s`, `nodes_or_tasks` and `gpus_total` on stdin.
    Replay {
        #[command(flatten)]
        options: traces::Options,
        /// The time from the order of a machine until it accepts jobs: seconds, or such as 3m.
        #[arg(long = "boot-s", default_value = "3m", conflicts_with = "trace")]
        #[arg(value_parser = |text: &str| duration_up_to(text, 3_600_000))]
        boot: DurationMs,
        /// The idle time after which a machine is removed: seconds, or such as 10m.
        #[arg(long = "idle-s", default_value = "10m", conflicts_with = "trace")]
        #[arg(value_parser = |text: &str| duration_up_to(text, 86_400_000))]
        idle: DurationMs,
    },
    /// Times one decision of the autoscaler on large states.
    TimeAutoscaler,
    /// Runs seeds twice each and compares the traces.
    Meta {
        /// How many.
        #[arg(long, default_value_t = 3)]
        seeds: u64,
    },
    /// Runs many seeds for the figures of `docs/benchmarks`.
    Bench,
    /// Wakes each deliberate bug in turn and runs seeds until it is caught.
    Mutants {
        /// This one only.
        #[arg(long)]
        only: Option<String>,
        /// Threads to run seeds on.
        #[arg(long, default_value_t = 2)]
        threads: usize,
        /// Records the seed that catches each bug, so that later runs try it first.
        #[arg(long, conflicts_with = "only")]
        record: bool,
    },
}

/// Parses a duration of at most `max_ms`. A bare number is in seconds.
fn duration_up_to(text: &str, max_ms: u64) -> Result<DurationMs, String> {
    let duration = DurationMs::parse_with_default_unit(text, "s")?;
    if duration.ms() > max_ms {
        return Err(format!("the maximum is {}", format_duration(max_ms)));
    }
    Ok(duration)
}

#[derive(Debug, Args)]
struct Run {
    /// How many seeds, from `--from` on.
    #[arg(long, conflicts_with_all = ["seed", "random"])]
    seeds: Option<u64>,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// This seed only.
    #[arg(long)]
    seed: Option<u64>,
    /// So many seeds that nobody has chosen.
    #[arg(long, conflicts_with = "seed")]
    random: Option<u64>,
    /// Prints what happens, of a single seed.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// With this deliberate bug; for a build that has them.
    #[arg(long)]
    mutant: Option<String>,
    /// Threads to run seeds on.
    #[arg(long, default_value_t = 2)]
    threads: usize,
}

#[derive(Debug, Args)]
struct Schedules {
    /// Number of schedules.
    #[arg(long, default_value_t = 1_000, conflicts_with = "seed")]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1, conflicts_with = "seed")]
    from: u64,
    /// Run only this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Print each command, call and fault of that seed.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Stop after this many violations.
    #[arg(long, default_value_t = 1)]
    violations: usize,
    /// Activate this deliberate bug; needs a build with the feature `mutants`.
    #[arg(long)]
    mutant: Option<String>,
    /// Threads to run seeds on.
    #[arg(long, default_value_t = 2)]
    threads: usize,
}

fn main() -> ExitCode {
    yard_allocator::use_mimalloc();
    catch_panics();
    let good = match Cli::parse().what {
        What::Run(run) => is_awake(run.mutant.as_deref()) && run_command(&run),
        What::Cuts { count, mutant } => is_awake(mutant.as_deref()) && run_cuts(count),
        What::Pools(run) => run_schedules("pools", pools::run_seed, pools::COVERAGE, &run),
        What::Shared(run) => run_schedules("shared", shared::run_seed, shared::COVERAGE, &run),
        What::Replay { options, .. } if options.trace.is_some() => replay_trace(&options),
        What::Replay { boot, idle, .. } => run_replay(boot.ms(), idle.ms()),
        What::TimeAutoscaler => {
            for (name, time) in replay::time_decisions() {
                println!("decide_{name} {} us", time.as_micros());
            }
            true
        }
        What::Bench => run_many(&(1..=10_000).collect::<Vec<_>>(), 2),
        What::Meta { seeds } => meta(seeds),
        What::Mutants { only, threads, record } => try_mutants(only.as_deref(), threads, record),
    };
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Wakes the deliberate bug that is asked for, if one is. False: there is no such one.
fn is_awake(mutant: Option<&str>) -> bool {
    mutant.map_or(Ok(()), mutants::wake).map_err(|problem| eprintln!("error: {problem}")).is_ok()
}

fn run_cuts(count: u64) -> bool {
    // Nothing here notes a panic as a finding.
    drop(std::panic::take_hook());
    let begin = Instant::now();
    let counts = match cuts::run(count) {
        Ok(counts) => counts,
        Err((seed, violation)) => {
            println!("broken {} seed {seed}: {}", violation.rule, violation.what);
            return false;
        }
    };
    println!("trials {} trials", counts.trials);
    println!("strict_cuts {} cuts", counts.strict_cuts);
    println!("fenced_cuts {} cuts", counts.fenced_cuts);
    println!("outages {} outages", counts.outages);
    println!("nodes_lost {} nodes", counts.nodes_lost);
    println!("fenced_overlap_longest {} ms", counts.overlap_ms_max);
    println!("elapsed {} ms", begin.elapsed().as_millis());
    true
}

fn replay_trace(options: &traces::Options) -> bool {
    drop(std::panic::take_hook());
    let metrics = traces::replay(options).map_err(|problem| eprintln!("error: {problem}"));
    for (name, value, unit) in metrics.iter().flatten() {
        println!("{name} {} {unit}", (value * 1e4).round() / 1e4);
    }
    metrics.is_ok()
}

fn run_schedules(
    command: &str,
    run_seed: fn(u64, bool) -> pools::Outcome,
    coverage: &[&'static str],
    run: &Schedules,
) -> bool {
    if !is_awake(run.mutant.as_deref()) {
        return false;
    }
    let begin = Instant::now();
    let outcome = match run.seed {
        Some(seed) => run_seed(seed, run.trace),
        None => pools::run_seeds(run_seed, run.from, run.seeds, run.threads, run.violations),
    };
    print!("{}", outcome.trace);
    println!("seeds {} runs", outcome.seeds);
    for (point, count) in &outcome.counts {
        println!("{point} {count} times");
    }
    println!("elapsed {} ms", begin.elapsed().as_millis());
    println!("violations {} violations", outcome.violations.len());
    for (seed, violation) in &outcome.violations {
        println!("broken {} seed {seed}: {}", violation.rule, violation.what);
        println!("replay: cargo run --profile sim -p yard-sim -- {command} --seed {seed} --trace");
    }
    let missing = outcome.missing_coverage(coverage);
    for point in &missing {
        println!("coverage gate failed: \"{point}\" occurred in none of the schedules");
    }
    outcome.violations.is_empty() && missing.is_empty()
}

fn run_replay(boot_ms: u64, idle_ms: u64) -> bool {
    // Nothing here notes a panic as a finding.
    drop(std::panic::take_hook());
    let csv = std::io::read_to_string(std::io::stdin()).map_err(|error| error.to_string());
    let jobs = match csv.and_then(|csv| replay::read_trace(&csv)) {
        Ok(jobs) => jobs,
        Err(problem) => {
            eprintln!("error: cannot read the trace from stdin: {problem}");
            return false;
        }
    };
    let begin = Instant::now();
    let gpu_ms =
        jobs.iter().map(|job| job.duration_ms * u64::from(job.nodes) * u64::from(job.gpus));
    println!("jobs {} jobs", jobs.len());
    println!("work {} GPU-hours", gpu_ms.sum::<u64>() / 3_600_000);
    let settings = Settings { boot_ms, idle_ms, fixed: None };
    let scaled = replay::replay(&jobs, settings);
    report_replay("autoscaling", &scaled);
    report_replay(
        "fixed",
        &replay::replay(&jobs, Settings { fixed: Some(scaled.peak), ..settings }),
    );
    println!("elapsed {} ms", begin.elapsed().as_millis());
    true
}

fn report_replay(pool: &str, outcome: &Outcome) {
    let hours = |ms: u64| ms / 3_600_000;
    println!("{pool}_machine_time {} hours", hours(outcome.machine_ms));
    println!("{pool}_until_last_submission {} hours", hours(outcome.machine_ms_while_submitting));
    println!("{pool}_peak {} machines", outcome.peak);
    println!("{pool}_ordered {} machines", outcome.ordered);
    println!("{pool}_deleted_unused {} machines", outcome.unused);
    println!("{pool}_wait_mean {} ms", outcome.mean_wait_ms());
    for percent in [50, 95, 99, 100] {
        println!("{pool}_wait_p{percent} {} ms", outcome.wait_ms(percent));
    }
}

fn run_command(run: &Run) -> bool {
    if let (Some(seed), true) = (run.seed, run.trace) {
        let outcome = run_seed(seed, true);
        print!("{}", outcome.trace.unwrap_or_default());
        return outcome.violation.is_none();
    }
    let seeds: Vec<u64> = match (run.seed, run.random) {
        (Some(seed), _) => vec![seed],
        (None, Some(count)) => random_seeds(count),
        (None, None) => (run.from..run.from + run.seeds.unwrap_or(100)).collect(),
    };
    run_many(&seeds, run.threads)
}

/// Seeds from the operating system; printed, as nothing else could bring them back.
fn random_seeds(count: u64) -> Vec<u64> {
    let mut bytes = vec![0; count as usize * 8];
    let read = std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    read.expect("the system has random bytes");
    let seeds = bytes
        .chunks_exact(8)
        .map(|word| u64::from_le_bytes(word.try_into().expect("a chunk has eight bytes")) >> 16);
    let seeds: Vec<u64> = seeds.collect();
    println!("random seeds {seeds:?}");
    seeds
}

fn run_many(seeds: &[u64], threads: usize) -> bool {
    let begin = Instant::now();
    let terminal = std::io::stderr().is_terminal();
    let totals = run_seeds(seeds, threads, 1, |done| {
        if terminal && done.is_multiple_of(20) {
            eprint!("\r{done} of {} seeds", seeds.len());
        }
    });
    if terminal {
        eprintln!();
    }
    report(&totals, begin.elapsed().as_millis());
    totals.violations.is_empty() && check_coverage(&totals.coverage, seeds)
}

/// Prints the figures, one per line as `name value unit`.
fn report(totals: &Totals, elapsed_ms: u128) {
    let stats = &totals.stats;
    let coverage = &totals.coverage;
    println!("seeds {} runs", totals.seeds);
    println!("applied_commands {} commands", stats.commands);
    println!("tasks_ended {} tasks", stats.tasks_ended);
    println!("faults {} faults", stats.faults);
    println!("elections {} leaders", stats.leaders);
    println!("snapshots {} snapshots", stats.snapshots);
    println!("events {} events", stats.events);
    println!("inputs_copied {} GiB", stats.copied_gib);
    println!("inputs_found {} GiB", stats.found_gib);
    println!("virtual_time {} hours", totals.virtual_us / 3_600_000_000);
    if let Some((commands, tasks, faults)) = totals.least {
        println!("applied_commands_least {commands} commands");
        println!("tasks_ended_least {tasks} tasks");
        println!("faults_least {faults} faults");
    }
    for point in POINTS {
        println!("reached_{} {} seeds", point.replace(' ', "_"), coverage.count(point));
    }
    println!("elapsed {}.{:03} seconds", elapsed_ms / 1_000, elapsed_ms % 1_000);
    println!("violations {} violations", totals.violations.len());
    for (seed, violation) in &totals.violations {
        println!("broken {} seed {seed}: {}", violation.rule, violation.what);
        println!("replay: cargo run --profile sim -p yard-sim -- run --seed {seed} --trace");
    }
}

/// Prints each coverage point that the seeds failed to reach; returns whether there is none.
fn check_coverage(coverage: &Coverage, seeds: &[u64]) -> bool {
    let missing = coverage.missing(seeds);
    for point in &missing {
        let reached = coverage.count(point);
        let runs = seeds.len();
        println!("coverage gate failed: \"{point}\" was reached by {reached} of {runs} seeds");
    }
    if !missing.is_empty() {
        println!(
            "make the scenarios reach these points, or add those that only long runs reach to \
             RARE in sim/src/coverage.rs"
        );
    }
    missing.is_empty()
}

fn meta(seeds: u64) -> bool {
    (1..=seeds).all(|seed| {
        let one = run_seed(seed, true);
        let two = run_seed(seed, true);
        let equal = one.trace == two.trace && one.virtual_us == two.virtual_us;
        println!("seed {seed}: {}", if equal { "the same twice" } else { "DIFFERS" });
        equal
    })
}

fn try_mutants(only: Option<&str>, threads: usize, record: bool) -> bool {
    let root = std::env::current_dir().expect("there is a current directory");
    let program = match mutants::build(&root) {
        Ok(program) => program,
        Err(error) => {
            eprintln!("error: the build with mutants failed: {error}");
            return false;
        }
    };
    let wanted = |name: &str| only.is_none_or(|only| only == name);
    let mut missed = 0;
    let mut tried = 0;
    let mut seeds = String::new();
    for mutant in MUTANTS.iter().filter(|mutant| wanted(mutant.name)) {
        let begin = Instant::now();
        let verdict = mutants::try_mutant(&program, mutant, threads);
        let text = match verdict.expect("the program was just built") {
            Verdict::Caught(line) => {
                seeds += &format!("{} {}\n", mutant.name, mutants::seed_of(&line));
                format!("caught: {line}")
            }
            Verdict::FailsAnyway(line) => {
                missed += 1;
                format!("MISSED; its seed also fails without the bug: {line}")
            }
            Verdict::Missed => {
                missed += 1;
                format!("MISSED; {} should see it", mutant.caught_by)
            }
        };
        tried += 1;
        let ms = begin.elapsed().as_millis();
        println!("{} ({}), {ms} ms: {text}", mutant.name, mutant.breaks);
    }
    println!("mutants {tried} mutants");
    println!("mutants_missed {missed} mutants");
    if record && let Err(error) = std::fs::write(mutants::RECORDED_SEEDS_FILE, seeds) {
        eprintln!("error: cannot write {}: {error}", mutants::RECORDED_SEEDS_FILE);
        return false;
    }
    tried > 0 && missed == 0
}
