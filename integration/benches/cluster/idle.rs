//! The cost of an idle one-node cluster: the memory and CPU use of its processes, and the size of
//! the `yard` binary.
//!
//! Prints one measurement per line: `name value unit`.

use crate::harness::{BenchCluster, cpu_seconds, resident_kib};
use std::time::Duration;

const MEASUREMENT_PERIOD: Duration = Duration::from_secs(20);

/// Runs the benchmark and prints its results.
pub(crate) fn run() {
    let cluster = BenchCluster::start(1);
    let daemons = ["coordinator", "n1"];
    let initial_cpu_seconds = daemons.map(|daemon| cpu_seconds(cluster.pid(daemon)));
    std::thread::sleep(MEASUREMENT_PERIOD);
    for (daemon, cpu_seconds_before) in daemons.into_iter().zip(initial_cpu_seconds) {
        let pid = cluster.pid(daemon);
        let cpu_percent =
            100.0 * (cpu_seconds(pid) - cpu_seconds_before) / MEASUREMENT_PERIOD.as_secs_f64();
        println!("idle_cpu_{daemon} {cpu_percent:.2} percent_of_a_core");
        println!("idle_memory_{daemon} {:.1} MiB", resident_kib(pid) as f64 / 1024.0);
    }
    let binary_path = std::env::var_os("YARD_BIN").expect("YARD_BIN is set");
    let binary_bytes = std::fs::metadata(binary_path).expect("the binary exists").len();
    println!("program {:.1} MiB", binary_bytes as f64 / (1024.0 * 1024.0));
}
