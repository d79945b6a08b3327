//! Benchmarks of whole clusters: real processes of a release build, on this machine.
//!
//! Prints one measurement per line: `name value unit`. `scripts/bench` runs this program.

#![allow(clippy::disallowed_methods)]

mod agents;
mod code;
mod compare;
mod etcd;
mod fleet;
mod flush_counter;
mod follow;
mod harness;
mod high_availability;
mod history;
mod idle;
mod large_scale;
mod latency;
mod metrics;
mod node;
mod recovery;
mod remove;
mod throttle;
mod throughput;
mod user_isolation;

fn main() {
    // The clock is read first, because the `stamp` subcommand reports this value as the time of the
    // job's first instruction.
    let start_time = latency::wall_time();
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match args.as_slice() {
        ["code"] => code::run(),
        ["latency"] => latency::run(),
        ["throughput"] => throughput::run(),
        ["follow"] => follow::run(),
        // Measures how much a greedy user slows down another user.
        ["greedy"] => user_isolation::run(),
        ["idle"] => idle::run(),
        ["ha"] => high_availability::run(),
        ["history"] => history::run(),
        ["metrics"] => metrics::run(),
        ["node"] => node::run(),
        ["recovery"] => recovery::run(),
        ["remove"] => remove::run(),
        ["fleet", node_count] => fleet::run(node_count.parse().expect("the number of nodes")),
        ["compare", old, new] => compare::run([old.as_ref(), new.as_ref()]),
        ["large", job_count] => large_scale::run(job_count.parse().expect("the number of jobs")),
        ["agents", address, directory] => agents::run_agents(address, directory.as_ref()),
        // The jobs of `latency`, `follow` and `metrics` run this same program.
        ["stamp", directory] => latency::write_start_time(start_time, directory.as_ref()),
        ["flood", directory] => follow::flood_stdout(directory.as_ref()),
        ["report"] => metrics::report_forever(),
        // A plain `cargo bench` on the workspace must not start clusters.
        _ => {
            println!(
                "# give one of: code, follow, greedy, ha, history, idle, latency, metrics, node, \
                 recovery, remove, throughput, fleet NODES, compare OLD NEW, large JOBS"
            )
        }
    }
}
