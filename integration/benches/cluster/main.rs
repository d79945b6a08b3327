//! Benchmarks of whole clusters: real processes of a release build, on this machine.
//!
//! Prints figures, one per line: `name value unit`. `scripts/bench` runs it.

#![allow(clippy::disallowed_methods)]

mod agents;
mod code;
mod compare;
mod etcd;
mod fleet;
mod flushes;
mod follow;
mod greedy;
mod ha;
mod history;
mod idle;
mod large;
mod latency;
mod metrics;
mod node;
mod recovery;
mod remove;
mod throughput;
mod world;

fn main() {
    let now = latency::wall();
    let words: Vec<String> = std::env::args().skip(1).filter(|word| word != "--bench").collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["code"] => code::run(),
        ["latency"] => latency::run(),
        ["throughput"] => throughput::run(),
        ["follow"] => follow::run(),
        ["greedy"] => greedy::run(),
        ["idle"] => idle::run(),
        ["ha"] => ha::run(),
        ["history"] => history::run(),
        ["metrics"] => metrics::run(),
        ["node"] => node::run(),
        ["recovery"] => recovery::run(),
        ["remove"] => remove::run(),
        ["fleet", nodes] => fleet::run(nodes.parse().expect("the number of nodes")),
        ["compare", old, new] => compare::run([old.as_ref(), new.as_ref()]),
        ["large", jobs] => large::run(jobs.parse().expect("the number of jobs")),
        ["agents", address, directory] => agents::serve(address, directory.as_ref()),
        // This very program is what the jobs of `latency`, `follow` and `metrics` run.
        ["stamp", folder] => latency::stamp(now, folder.as_ref()),
        ["flood", folder] => follow::flood(folder.as_ref()),
        ["report"] => metrics::report(),
        // Whoever runs all benchmarks of the workspace starts no clusters by that.
        _ => {
            println!(
                "# give one of: code, follow, greedy, ha, history, idle, latency, metrics, node, \
                 recovery, remove, throughput, fleet NODES, compare OLD NEW, large JOBS"
            )
        }
    }
}
