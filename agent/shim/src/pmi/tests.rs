//! Conversations of ranks with the servers of their nodes, told as stories: what a rank says or
//! does, and below it, further in, what follows.

use super::{Act, Server};

const CONVERSATIONS: [(&str, &str); 6] = [
    ("mpich", include_str!("conversations/mpich.txt")),
    ("two_nodes", include_str!("conversations/two_nodes.txt")),
    ("refused", include_str!("conversations/refused.txt")),
    ("released", include_str!("conversations/released.txt")),
    ("left_alone", include_str!("conversations/left_alone.txt")),
    ("sessions", include_str!("conversations/sessions.txt")),
];

/// The servers of all nodes of a gang, and the way between them.
struct Gang {
    servers: Vec<Server>,
    /// The first rank of each node.
    first: Vec<u32>,
    /// The part of each node for the round that is on.
    parts: Vec<Option<Vec<u8>>>,
    /// What has followed.
    said: String,
}

impl Gang {
    fn new(nodes: &[u32]) -> Gang {
        let first = (0..nodes.len()).map(|node| nodes[..node].iter().sum());
        Gang {
            servers: (0..nodes.len()).map(|node| Server::new(nodes, node)).collect(),
            first: first.collect(),
            parts: vec![None; nodes.len()],
            said: String::new(),
        }
    }

    /// Node and number there of a rank.
    fn place(&self, rank: u32) -> (usize, u32) {
        let node = self.first.partition_point(|first| *first <= rank) - 1;
        (node, rank - self.first[node])
    }

    fn act(&mut self, node: usize, acts: Vec<Act>) {
        for act in acts {
            let first = self.first[node];
            let text = match act {
                Act::Say(rank, line) => format!("{} <- {line}", first + rank),
                Act::HangUp(rank, why) => format!("{} is hung up on: {why}", first + rank),
                Act::Abort(rank, code) => format!("{} ends the gang with {code}", first + rank),
                Act::Left(rank) => format!("{} has left without MPI_Finalize", first + rank),
                Act::Over => format!("node {node} knows that all have ended"),
                Act::Share(part) => {
                    assert!(self.parts[node].is_none(), "a node has one part in a round");
                    self.parts[node] = Some(part);
                    continue;
                }
            };
            self.said += &format!("    {text}\n");
        }
        if self.parts.iter().all(Option::is_some) {
            let parts: Vec<Vec<u8>> = self.parts.iter_mut().filter_map(Option::take).collect();
            for node in 0..self.servers.len() {
                let acts = self.servers[node].shared(&parts);
                self.act(node, acts);
            }
        }
    }

    fn step(&mut self, line: &str) {
        let (rank, does) = line.split_once(' ').expect("a rank and what it does");
        let (node, local) = self.place(rank.parse().expect("the number of a rank"));
        let acts = match does {
            "ends" => self.servers[node].ended(local),
            "waits for long" => self.servers[node].release(),
            says => self.servers[node].on_line(local, says),
        };
        self.act(node, acts);
    }
}

fn retell(text: &str) -> String {
    let mut gang = Gang::new(&[]);
    let mut told = String::new();
    for line in text.lines().filter(|line| !line.starts_with("    ")) {
        told += &format!("{line}\n");
        if let Some(nodes) = line.strip_prefix("ranks on each node: ") {
            let ranks = nodes.split(' ').map(|ranks| ranks.parse().expect("a number"));
            gang = Gang::new(&ranks.collect::<Vec<u32>>());
        } else if !line.is_empty() && !line.starts_with('#') {
            gang.step(line);
            told += &std::mem::take(&mut gang.said);
        }
    }
    told
}

#[test]
fn ranks_are_answered_as_their_library_expects() {
    for (name, text) in CONVERSATIONS {
        assert_eq!(retell(text), text, "{name}");
    }
}
