//! A process with many simulated agents. It reads a name and a token for each from stdin, prints a
//! line when that agent has joined, and exits when stdin is closed.

use crate::world::World;
use futures_util::{StreamExt, stream};
use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use tokio::sync::Semaphore;
use yard_agent::simulated::SimulatedAgent;
use yard_proto::v1;

/// Concurrent joins. A coordinator limits the connections without a certificate from one address.
const JOINS: usize = 4;

/// Dropping it kills the process.
pub(crate) struct Agents(Child);

impl Agents {
    /// Returns when all have joined.
    pub(crate) async fn start(world: &World, numbers: Range<usize>) -> Agents {
        let mut command = Command::new(std::env::current_exe().expect("this program has a path"));
        command.args(["agents", &world.addresses()[0]]).arg(world.scratch().join("agents"));
        let mut agents = Agents(
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts"),
        );
        let client = world.client();
        let request = v1::CreateJoinTokenRequest { pool: "default".into(), ..Default::default() };
        let tokens = stream::iter(numbers.clone()).map(|_| client.join_token(request.clone()));
        for (number, token) in numbers.clone().zip(tokens.buffered(64).collect::<Vec<_>>().await) {
            let token = token.expect("the administrator may invite").token.unwrap_or_default().text;
            writeln!(agents.0.stdin.as_ref().expect("a pipe"), "sim{number} {token}")
                .expect("it runs");
        }
        let joined = BufReader::new(agents.0.stdout.as_mut().expect("a pipe")).lines();
        assert_eq!(joined.take(numbers.len()).count(), numbers.len(), "agents have failed");
        agents
    }

    pub(crate) fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for Agents {
    fn drop(&mut self) {
        // Both fail only if it has exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) fn serve(address: &str, directory: &Path) {
    yard_runtime::fd_limit::raise();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a thread can be started");
    // The first agent writes the list of coordinators for all.
    let joins = Arc::new(Semaphore::new(1));
    for (nth, line) in std::io::stdin().lines().map_while(Result::ok).enumerate() {
        let permit = runtime.block_on(joins.clone().acquire_owned());
        joins.add_permits(if nth == 1 { JOINS - 1 } else { 0 });
        let address = address.to_string();
        let directory = directory.to_path_buf();
        runtime.spawn(async move {
            let (name, token) = line.split_once(' ').expect("a name and a token");
            let token = token.parse().expect("a token");
            let error = match SimulatedAgent::join(&address, &token, name, &directory).await {
                Ok(agent) => {
                    drop(permit);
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
