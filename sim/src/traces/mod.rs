//! Replays a job trace on a fixed cluster, through the real state machine and scheduler. Jobs start
//! and stop without delay, and nothing fails. `docs/benchmarks/scheduling.md` has the results.

mod estimates;
mod input;
mod run;
mod table;

use clap::{Args, ValueEnum, value_parser};
use std::path::PathBuf;

// Two flags use the word "estimates" in unrelated senses. `--estimates` selects the estimated run
// times, which become the time limits. `--check-estimates` checks the estimated start times.

/// The cluster and the policy of a replay.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// CSV file, plain or .gz, with `submit_s`, `duration_s`, and `gpus_total` or `cpus`; optional:
    /// `limit_s`, `user`, `mem_mib`.
    #[arg(long)]
    pub trace: Option<PathBuf>,
    /// Number of identical nodes.
    #[arg(long, requires = "trace", value_parser = value_parser!(u32).range(1..=10_000))]
    nodes: Option<u32>,
    /// CPUs per node [default: 12 per GPU, or 1].
    #[arg(long, requires = "nodes", value_parser = value_parser!(u32).range(1..=100_000))]
    cpus_per_node: Option<u32>,
    /// GPUs per node.
    #[arg(long, requires = "nodes", default_value_t = 0)]
    #[arg(value_parser = value_parser!(u16).range(..=64))]
    gpus_per_node: u16,
    /// CSV file of nodes, with `cpus`, `mem_mib`, `gpus` and `gpu_model`.
    #[arg(long, requires = "trace", conflicts_with = "nodes")]
    node_file: Option<PathBuf>,
    /// Queue policy.
    #[arg(long, requires = "trace", default_value = "easy")]
    policy: PolicyName,
    /// Source of the jobs' time limits.
    #[arg(long, requires = "trace", default_value = "user")]
    estimates: TimeLimitSource,
    /// Number of waiting jobs that backfill must not delay.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=1_024))]
    backfill_depth: u32,
    /// Guarantee each user an equal part of the cluster, and reclaim it by preempting jobs in this
    /// order. Jobs checkpoint every 30 minutes, but not when they are preempted.
    #[arg(long, requires = "trace")]
    preempt: Option<VictimOrder>,
    /// Also compare the start that is estimated at submission with the actual one, for every tenth
    /// job.
    #[arg(long, requires = "trace", conflicts_with = "arrive_pct")]
    check_estimates: bool,
    /// Measure packing: jobs arrive in random order and never leave, until they have requested this
    /// percentage of the GPUs.
    #[arg(long, requires = "trace", value_parser = value_parser!(u64).range(1..=1_000))]
    arrive_pct: Option<u64>,
    /// Seed of the arrival order for --arrive-pct.
    #[arg(long, requires = "arrive_pct", default_value_t = 1)]
    seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PolicyName {
    /// Submission order, without backfill.
    Fifo,
    /// EASY backfill: later jobs start early if they do not delay the first waiting jobs.
    Easy,
    /// EASY backfill, with the shortest job backfilled first.
    EasySjbf,
    /// Fair share by user, with EASY backfill.
    Fair,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TimeLimitSource {
    /// The `limit_s` column, or the run time if that is longer; no limit if the column is missing.
    User,
    /// The actual run time.
    Perfect,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum VictimOrder {
    /// The jobs that lose the least work, as in production.
    LeastLostWork,
    /// The jobs that started last.
    Newest,
}

/// One measured result: its name, value and unit.
pub type Metric = (&'static str, f64, &'static str);

/// Replays a trace.
///
/// # Errors
/// If a file cannot be read, or no cluster is described.
pub fn replay(options: &Options) -> Result<Vec<Metric>, String> {
    let nodes = input::cluster_nodes(options)?;
    let path = options.trace.as_ref().ok_or("name a trace with --trace")?;
    let jobs = table::read(path, |row| input::parse_job(row, &nodes, options.estimates))?;
    run::run(options, &nodes, jobs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Command, FromArgMatches as _};

    /// Replays `csv` with these command-line arguments, and returns the value of one metric.
    fn replay_metric(arguments: &str, csv: &str, name: &str) -> Result<f64, String> {
        let command_line = format!("replay --trace unused {arguments}");
        let matches =
            Options::augment_args(Command::new("replay")).get_matches_from(command_line.split(' '));
        let options = Options::from_arg_matches(&matches).unwrap();
        let nodes = input::cluster_nodes(&options)?;
        let jobs = table::parse(csv, |row| input::parse_job(row, &nodes, options.estimates))?;
        let metrics = run::run(&options, &nodes, jobs)?;
        let (_, value, _) = metrics.iter().find(|(metric_name, ..)| *metric_name == name).unwrap();
        Ok(*value)
    }

    #[test]
    fn policies_produce_their_textbook_schedules() {
        // The second job needs all four CPUs at 100 s. One of the last two can run before it.
        let csv =
            "\u{feff}submit_s,duration_s,\"cpus\"\r\n0,100,2\r\n0,100,4\r\n0,80,2\r\n0,40,2\r\n";
        for cluster_flags in ["--nodes 4", "--nodes 1 --cpus-per-node 4"] {
            let metric_under = |policy: &str, name| {
                replay_metric(
                    &format!("{cluster_flags} --estimates perfect --policy {policy}"),
                    csv,
                    name,
                )
                .unwrap()
            };
            assert_eq!(
                ["fifo", "easy"].map(|policy| metric_under(policy, "wait_mean")),
                [125.0, 75.0]
            );
            assert_eq!(
                ["easy", "easy-sjbf"].map(|policy| metric_under(policy, "makespan")),
                [240.0, 280.0]
            );
        }
    }

    #[test]
    fn invalid_rows_are_reported_and_jobs_that_cannot_run_are_counted() {
        let jobs_not_run = |rows| {
            replay_metric("--nodes 2", &format!("submit_s,duration_s,cpus\n{rows}"), "jobs_not_run")
        };
        assert!(
            jobs_not_run("0,1,1\n0,x,1").unwrap_err().starts_with("line 3: duration_s is \"x\"")
        );
        assert_eq!(jobs_not_run("0,1,1\n0,1,3\n0,,1"), Ok(2.0));
    }
}
