//! Replays transcripts of ranks and the PMI servers of their nodes. Each line is a rank's request
//! or action, and the indented lines below it are the expected results.

use super::{Action, Server};

const CONVERSATIONS: [(&str, &str); 6] = [
    ("mpich", include_str!("conversations/mpich.txt")),
    ("two_nodes", include_str!("conversations/two_nodes.txt")),
    ("refused", include_str!("conversations/refused.txt")),
    ("released", include_str!("conversations/released.txt")),
    ("left_alone", include_str!("conversations/left_alone.txt")),
    ("sessions", include_str!("conversations/sessions.txt")),
];

/// The servers of all nodes of a gang, and the exchange between them.
struct Gang {
    servers: Vec<Server>,
    /// The first rank of each node.
    first: Vec<u32>,
    /// Each node's part of the current round.
    parts: Vec<Option<Vec<u8>>>,
    /// The results since the last step, as transcript lines.
    output: String,
}

impl Gang {
    fn new(nodes: &[u32]) -> Gang {
        let first = (0..nodes.len()).map(|node| nodes[..node].iter().sum());
        Gang {
            servers: (0..nodes.len()).map(|node| Server::new(nodes, node)).collect(),
            first: first.collect(),
            parts: vec![None; nodes.len()],
            output: String::new(),
        }
    }

    /// The node and the local rank of a global rank.
    fn locate(&self, rank: u32) -> (usize, u32) {
        let node = self.first.partition_point(|first| *first <= rank) - 1;
        (node, rank - self.first[node])
    }

    fn act(&mut self, node: usize, acts: Vec<Action>) {
        for act in acts {
            let first = self.first[node];
            let text = match act {
                Action::Reply(rank, line) => format!("{} <- {line}", first + rank),
                Action::Disconnect(rank, why) => format!("{} is hung up on: {why}", first + rank),
                Action::Abort(rank, code) => format!("{} ends the gang with {code}", first + rank),
                Action::ExitedWithoutFinalize(rank) => {
                    format!("{} has left without MPI_Finalize", first + rank)
                }
                Action::AllExited => format!("node {node} knows that all have ended"),
                Action::Share(part) => {
                    assert!(self.parts[node].is_none(), "a node has one part in a round");
                    self.parts[node] = Some(part);
                    continue;
                }
            };
            self.output += &format!("    {text}\n");
        }
        if self.parts.iter().all(Option::is_some) {
            let parts: Vec<Vec<u8>> = self.parts.iter_mut().filter_map(Option::take).collect();
            for node in 0..self.servers.len() {
                let acts = self.servers[node].on_round_complete(&parts);
                self.act(node, acts);
            }
        }
    }

    fn step(&mut self, line: &str) {
        let (rank, action) = line.split_once(' ').expect("a rank and what it does");
        let (node, local) = self.locate(rank.parse().expect("the number of a rank"));
        let acts = match action {
            "ends" => self.servers[node].on_exit(local),
            "waits for long" => self.servers[node].release(),
            request => self.servers[node].on_line(local, request),
        };
        self.act(node, acts);
    }
}

fn replay(text: &str) -> String {
    let mut gang = Gang::new(&[]);
    let mut transcript = String::new();
    for line in text.lines().filter(|line| !line.starts_with("    ")) {
        transcript += &format!("{line}\n");
        if let Some(nodes) = line.strip_prefix("ranks on each node: ") {
            let ranks = nodes.split(' ').map(|ranks| ranks.parse().expect("a number"));
            gang = Gang::new(&ranks.collect::<Vec<u32>>());
        } else if !line.is_empty() && !line.starts_with('#') {
            gang.step(line);
            transcript += &std::mem::take(&mut gang.output);
        }
    }
    transcript
}

#[test]
fn ranks_are_answered_as_their_library_expects() {
    for (name, text) in CONVERSATIONS {
        assert_eq!(replay(text), text, "{name}");
    }
}
