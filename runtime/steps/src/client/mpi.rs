//! Routes the messages between the MPI servers of a step's nodes. No I/O.

use crate::protocol::MpiMessage;
use minicbor::bytes::ByteVec;

/// Completes all-gather rounds, and forwards requests and replies. A node is identified by its
/// position among the step's nodes.
#[derive(Debug)]
pub(super) struct MpiRouter {
    /// Each node's contribution to the current all-gather round; `None` until it arrives.
    parts: Vec<Option<ByteVec>>,
}

impl MpiRouter {
    pub(super) fn new(node_count: usize) -> MpiRouter {
        MpiRouter { parts: vec![None; node_count] }
    }

    /// Handles a message from the node at position `sender`. Returns the messages to send, each
    /// with the position of its recipient.
    pub(super) fn route(&mut self, sender: usize, message: MpiMessage) -> Vec<(usize, MpiMessage)> {
        match message {
            MpiMessage::Part(part) => {
                self.parts[sender] = Some(part);
                if self.parts.iter().any(Option::is_none) {
                    return Vec::new();
                }
                let parts: Vec<ByteVec> = self.parts.iter_mut().filter_map(Option::take).collect();
                (0..parts.len()).map(|node| (node, MpiMessage::Round(parts.clone()))).collect()
            }
            MpiMessage::Request(recipient, id, body) => {
                vec![(recipient as usize, MpiMessage::Request(sender as u32, id, body))]
            }
            MpiMessage::Reply(recipient, id, body) => {
                vec![(recipient as usize, MpiMessage::Reply(sender as u32, id, body))]
            }
            MpiMessage::Round(_) => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_completes_with_the_last_part_and_a_request_names_its_sender() {
        let bytes = |byte: u8| ByteVec::from(vec![byte]);
        let mut router = MpiRouter::new(2);
        for _ in 0..2 {
            assert_eq!(router.route(1, MpiMessage::Part(bytes(1))), []);
            let round = MpiMessage::Round(vec![bytes(0), bytes(1)]);
            assert_eq!(
                router.route(0, MpiMessage::Part(bytes(0))),
                [(0, round.clone()), (1, round)]
            );
        }
        assert_eq!(
            router.route(0, MpiMessage::Request(1, 7, bytes(9))),
            [(1, MpiMessage::Request(0, 7, bytes(9)))]
        );
    }
}
