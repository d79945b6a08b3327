//! A process with many simulated agents. It reads each agent's name and join token from stdin,
//! prints a line when an agent has joined, and exits when stdin is closed.

use crate::harness::BenchCluster;
use futures_util::{StreamExt, stream};
use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use tokio::sync::Semaphore;
use yard_agent::simulated::SimulatedAgent;
use yard_proto::v1;

/// Joins are throttled, because a coordinator limits how many connections without a certificate one
/// address may open.
const CONCURRENT_JOINS_MAX: usize = 32;
const CONCURRENT_TOKEN_REQUESTS_MAX: usize = 64;

/// A child process that runs simulated agents. Dropping the value kills the process.
pub(crate) struct AgentsProcess {
    child: Child,
}

impl AgentsProcess {
    /// Starts one agent for each of `node_numbers`, and returns when all have joined.
    pub(crate) async fn start(cluster: &BenchCluster, node_numbers: Range<usize>) -> AgentsProcess {
        let mut command = Command::new(std::env::current_exe().expect("this program has a path"));
        command.args(["agents", &cluster.addresses()[0]]).arg(cluster.scratch_dir().join("agents"));
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut agents = AgentsProcess { child: child.expect("the process starts") };
        let client = cluster.client();
        let request = v1::CreateJoinTokenRequest { pool: "default".into(), ..Default::default() };
        let create_token_calls =
            stream::iter(node_numbers.clone()).map(|_| client.call(request.clone()));
        let responses: Vec<_> =
            create_token_calls.buffered(CONCURRENT_TOKEN_REQUESTS_MAX).collect().await;
        for (number, response) in node_numbers.clone().zip(responses) {
            let token = response
                .expect("the administrator may create tokens")
                .token
                .unwrap_or_default()
                .text;
            let mut stdin = agents.child.stdin.as_ref().expect("stdin is a pipe");
            writeln!(stdin, "sim{number} {token}").expect("the process is running");
        }
        // The child prints one empty line for each agent that has joined.
        let stdout = agents.child.stdout.as_mut().expect("stdout is a pipe");
        let joined_count = BufReader::new(stdout).lines().take(node_numbers.len()).count();
        assert_eq!(joined_count, node_numbers.len(), "some agents failed to join");
        agents
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for AgentsProcess {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The main function of the child process.
pub(crate) fn run_agents(address: &str, directory: &Path) {
    yard_runtime::fd_limit::raise_soft_limit();
    // Thousands of agents would flood the terminal, so they log only on request.
    if std::env::var_os("YARD_FLEET_AGENT_LOGS").is_some() {
        yard_runtime::logging::init(&Default::default()).expect("no logger is installed yet");
    }
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a thread can be started");
    // The first agent joins alone, because it writes the list of coordinators that all agents
    // share. So the semaphore starts with one slot, and gets the others once the first agent has
    // released it.
    let join_slots = Arc::new(Semaphore::new(1));
    for (agent_index, line) in std::io::stdin().lines().map_while(Result::ok).enumerate() {
        let permit = runtime.block_on(join_slots.clone().acquire_owned());
        if agent_index == 1 {
            join_slots.add_permits(CONCURRENT_JOINS_MAX - 1);
        }
        let address = address.to_string();
        let directory = directory.to_path_buf();
        runtime.spawn(async move {
            let (name, token) = line.split_once(' ').expect("a name and a token");
            let token = token.parse().expect("a token");
            let error = match SimulatedAgent::join(&address, &token, name, &directory).await {
                Ok(agent) => {
                    drop(permit);
                    // The empty line signals to the parent process that this agent has joined.
                    println!();
                    agent.run().await
                }
                Err(error) => error,
            };
            eprintln!("{name}: {error}");
            std::process::exit(1)
        });
    }
}
