//! The headline benchmarks for two programs, in turns, so that a noisy machine affects both alike.

use crate::world::{World, percentiles, rate, runtime};
use crate::{latency, throughput};
use std::path::Path;
use std::time::Instant;

const PAIRS: usize = 3;
const FIGURES: [(&str, &str); 4] = [
    ("array_tasks", "per_second"),
    ("command_submit_wait", "ms"),
    ("command_submits", "per_second"),
    ("durable_submits_64_clients", "per_second"),
];

pub(crate) fn run(programs: [&Path; 2]) {
    throughput::best_starts();
    let pairs = [(); PAIRS].map(|()| programs.map(measure));
    for (at, (name, unit)) in FIGURES.into_iter().enumerate() {
        let median = |value: fn(f64, f64) -> f64| {
            let mut values = pairs.map(|[old, new]| value(old[at], new[at]));
            values.sort_by(f64::total_cmp);
            values[PAIRS / 2]
        };
        println!("{name}_old {:.1} {unit}", median(|old, _| old));
        println!("{name}_new {:.1} {unit}", median(|_, new| new));
        println!("{name}_ratio {:.2} new_per_old", median(|old, new| new / old));
    }
}

fn measure(program: &Path) -> [f64; FIGURES.len()] {
    let world = World::start_program(program.into(), 1, 1);
    let runtime = runtime();
    let (wait_ms, _) = percentiles(&latency::commands(&world, &["submit", "--wait", "--", "true"]));
    let (tasks, _) = runtime.block_on(throughput::array(&world, 10_000));
    let began = Instant::now();
    let commands = rate(latency::commands(&world, &["submit", "--", "true"]).len(), began);
    [tasks, wait_ms, commands, runtime.block_on(throughput::submits(&world, 64))]
}
