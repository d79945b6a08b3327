//! Prints the stacks of processes as a node would sample them, for work on hang detection:
//!
//! `cargo run -p yard-agent-stacks --example sample_stacks -- [--cbor] COUNT INTERVAL_MS PID...`
//!
//! With `--cbor`, the output is the CBOR of a `Vec<RankStacks>`.

use std::error::Error;
use std::io::Write;
use std::process::ExitCode;
use yard_agent_stacks::{SUBPROGRAM, StackRequest, collect};
use yard_watchdog::stack::{Frame, Process};

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let mut args = std::env::args().skip(1).peekable();
    // `collect` runs this executable again as the sampler, with the argument `SUBPROGRAM`.
    if args.next_if_eq(SUBPROGRAM).is_some() {
        return Ok(yard_agent_stacks::main());
    }
    let prints_cbor = args.next_if_eq("--cbor").is_some();
    let result = collect(&StackRequest {
        sample_count: args.next().ok_or("COUNT is missing")?.parse()?,
        sample_interval_ms: args.next().ok_or("INTERVAL_MS is missing")?.parse()?,
        pids: args.map(|pid| pid.parse()).collect::<Result<_, _>>()?,
        first_rank: 0,
        rank_count: 1,
        timeout_ms: 20_000,
    });
    result.problems.iter().for_each(|problem| eprintln!("problem: {problem}"));
    if prints_cbor {
        std::io::stdout().write_all(&minicbor::to_vec(&result.ranks)?)?;
        return Ok(ExitCode::SUCCESS);
    }
    for rank in &result.ranks {
        println!("rank {}", rank.rank);
        rank.processes.iter().for_each(print_process);
    }
    Ok(ExitCode::SUCCESS)
}

fn print_process(process: &Process) {
    let Process { pid, name, counters, threads, problem, .. } = process;
    println!("  process {pid} {name} {counters:?} {}", problem.as_deref().unwrap_or_default());
    for thread in threads {
        for stack in &thread.stacks {
            let count = stack.sample_count;
            let state = stack.state;
            println!("    thread {} {}: {count} x {state:?}", thread.id, thread.name);
            for Frame { function, file, line, object } in
                stack.native_frames.iter().chain(&stack.python_frames)
            {
                println!("      {function} {file}:{line} {object}");
            }
        }
    }
}
