//! Replays transcripts of ranks and the PMI servers of their nodes. Each line is a rank's request
//! or action, and the indented lines below it are the expected results.

use super::{PmiAction, PmiServer};

/// The subject and the text of each transcript. The files are in the directory `conversations`.
const TRANSCRIPTS: [(&str, &str); 6] = [
    ("mpich", include_str!("conversations/mpich.txt")),
    ("two_nodes", include_str!("conversations/two_nodes.txt")),
    ("refused_requests", include_str!("conversations/refused.txt")),
    ("barrier_released_early", include_str!("conversations/released.txt")),
    ("barrier_without_an_exited_rank", include_str!("conversations/left_alone.txt")),
    ("sessions", include_str!("conversations/sessions.txt")),
];

/// The servers of all nodes of a gang, and the exchange between them.
struct SimulatedGang {
    servers: Vec<PmiServer>,
    /// The first global rank of each node.
    first_ranks: Vec<u32>,
    /// Each node's part of the current all-gather round, once the node has sent it.
    parts: Vec<Option<Vec<u8>>>,
    /// The results of the current transcript line, formatted as indented transcript lines.
    result_lines: String,
}

impl SimulatedGang {
    fn new(rank_counts: &[u32]) -> SimulatedGang {
        let first_ranks =
            (0..rank_counts.len()).map(|node_rank| rank_counts[..node_rank].iter().sum());
        SimulatedGang {
            servers: (0..rank_counts.len())
                .map(|node_rank| PmiServer::new(rank_counts, node_rank))
                .collect(),
            first_ranks: first_ranks.collect(),
            parts: vec![None; rank_counts.len()],
            result_lines: String::new(),
        }
    }

    /// The node and the local rank of a global rank.
    fn locate_rank(&self, rank: u32) -> (usize, u32) {
        let node_rank = self.first_ranks.partition_point(|first_rank| *first_rank <= rank) - 1;
        (node_rank, rank - self.first_ranks[node_rank])
    }

    /// Records the actions of a node's server as result lines. Completes the round once every node
    /// has contributed.
    fn perform_actions(&mut self, node_rank: usize, actions: Vec<PmiAction>) {
        for action in actions {
            let first_rank = self.first_ranks[node_rank];
            // The wording must match the transcript files.
            let text = match action {
                PmiAction::Reply(rank, line) => format!("{} <- {line}", first_rank + rank),
                PmiAction::Disconnect(rank, reason) => {
                    format!("{} is hung up on: {reason}", first_rank + rank)
                }
                PmiAction::Abort(rank, exit_code) => {
                    format!("{} ends the gang with {exit_code}", first_rank + rank)
                }
                PmiAction::ExitedWithoutFinalize(rank) => {
                    format!("{} has left without MPI_Finalize", first_rank + rank)
                }
                PmiAction::AllExited => format!("node {node_rank} knows that all have ended"),
                PmiAction::Contribute(part) => {
                    assert!(self.parts[node_rank].is_none(), "a node contributes once per round");
                    self.parts[node_rank] = Some(part);
                    continue;
                }
            };
            self.result_lines += &format!("    {text}\n");
        }
        if self.parts.iter().all(Option::is_some) {
            let parts: Vec<Vec<u8>> = self.parts.iter_mut().filter_map(Option::take).collect();
            for node_rank in 0..self.servers.len() {
                let actions = self.servers[node_rank].on_round_complete(&parts);
                self.perform_actions(node_rank, actions);
            }
        }
    }

    /// Runs one transcript line: a global rank, followed by its PMI request or by an event such as
    /// its exit.
    fn run_line(&mut self, line: &str) {
        let (rank, event) = line.split_once(' ').expect("a line has a rank and a request or event");
        let (node_rank, local_rank) =
            self.locate_rank(rank.parse().expect("a line starts with a rank number"));
        // In the transcript files, "ends" is a rank's exit, and "waits for long" is a long wait in
        // a barrier.
        let actions = match event {
            "ends" => self.servers[node_rank].on_exit(local_rank),
            "waits for long" => self.servers[node_rank].release_barrier_early(),
            request => self.servers[node_rank].on_line(local_rank, request),
        };
        self.perform_actions(node_rank, actions);
    }
}

/// Runs the unindented lines of a transcript, and returns the transcript with the actual results.
fn replay(expected_transcript: &str) -> String {
    let mut gang = SimulatedGang::new(&[]);
    let mut transcript = String::new();
    for line in expected_transcript.lines().filter(|line| !line.starts_with("    ")) {
        transcript += &format!("{line}\n");
        if let Some(counts_text) = line.strip_prefix("ranks on each node: ") {
            let rank_counts =
                counts_text.split(' ').map(|count| count.parse().expect("a rank count"));
            gang = SimulatedGang::new(&rank_counts.collect::<Vec<u32>>());
        } else if !line.is_empty() && !line.starts_with('#') {
            gang.run_line(line);
            transcript += &std::mem::take(&mut gang.result_lines);
        }
    }
    transcript
}

#[test]
fn server_replies_match_the_transcripts() {
    for (name, transcript) in TRANSCRIPTS {
        assert_eq!(replay(transcript), transcript, "{name}");
    }
}
