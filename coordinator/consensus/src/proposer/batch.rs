//! Batches queued commands into one log entry.

use super::handle::ProposeError;
use crate::limits::{BATCH_BYTES_MAX, BATCH_COMMANDS_MAX};
use bytes::Bytes;
use minicbor::Encoder;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use yard_common::id::{LeaderId, RequestId};
use yard_core::command::{Actor, Envelope, Rejection, Reply, Stamp};

/// The result of a proposal: the state machine's reply or rejection, or the reason why there is
/// neither.
pub(super) type ProposalResult = Result<Result<Reply, Rejection>, ProposeError>;

/// A command that waits to be proposed.
pub(super) struct Proposal {
    pub(super) actor: Actor,
    pub(super) request_id: Option<RequestId>,
    pub(super) encoded_command: Vec<u8>,
    pub(super) result_tx: oneshot::Sender<ProposalResult>,
    /// Counts the command's size against the queue's byte limit, until the permit is dropped.
    pub(super) queue_bytes_permit: Option<OwnedSemaphorePermit>,
}

/// The result channels of an entry's commands, in the order of the commands.
pub(super) type ResultSenders = Vec<oneshot::Sender<ProposalResult>>;

impl Proposal {
    /// Reports to the caller that the command was not proposed.
    pub(super) fn refuse(self, error: ProposeError) {
        // The caller may have stopped waiting.
        let _ = self.result_tx.send(Err(error));
    }
}

/// Collects `first_proposal` and as many queued proposals as fit into one entry. A proposal that
/// was dequeued but does not fit is stored in `carried_over`.
pub(super) fn collect_batch(
    first_proposal: Proposal,
    queue: &mut mpsc::Receiver<Proposal>,
    carried_over: &mut Option<Proposal>,
) -> Vec<Proposal> {
    let mut batch_bytes = first_proposal.encoded_command.len();
    let mut batch = vec![first_proposal];
    while batch.len() < BATCH_COMMANDS_MAX
        && let Ok(proposal) = queue.try_recv()
    {
        if batch_bytes + proposal.encoded_command.len() > BATCH_BYTES_MAX {
            *carried_over = Some(proposal);
            break;
        }
        batch_bytes += proposal.encoded_command.len();
        batch.push(proposal);
    }
    batch
}

/// Encodes a batch as the payload of an entry: a list of (envelope, command) pairs. Also returns
/// the commands' result channels.
pub(super) fn encode_batch(
    batch: Vec<Proposal>,
    leader: LeaderId,
    stamp: Stamp,
) -> (Bytes, ResultSenders) {
    let envelope_bytes_estimate = 64;
    let capacity: usize =
        batch.iter().map(|proposal| proposal.encoded_command.len() + envelope_bytes_estimate).sum();
    let mut bytes = Vec::with_capacity(capacity);
    let mut result_senders = Vec::with_capacity(batch.len());
    let expect_message = "writing to memory does not fail";
    Encoder::new(&mut bytes).array(batch.len() as u64).expect(expect_message);
    for Proposal { actor, request_id, encoded_command, result_tx, queue_bytes_permit } in batch {
        let envelope = Envelope { actor, leader, stamp, request_id };
        Encoder::new(&mut bytes).array(2).expect(expect_message);
        minicbor::encode(&envelope, &mut bytes).expect(expect_message);
        bytes.extend_from_slice(&encoded_command);
        result_senders.push(result_tx);
        drop(queue_bytes_permit);
    }
    (bytes.into(), result_senders)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::MemberId;
    use yard_core::command::{ClusterCommand, Command};

    fn proposal(command: &Command) -> Proposal {
        let (result_tx, _) = oneshot::channel();
        let encoded_command = minicbor::to_vec(command).unwrap();
        Proposal {
            actor: Actor::Leader,
            request_id: None,
            encoded_command,
            result_tx,
            queue_bytes_permit: None,
        }
    }

    #[test]
    fn batch_encodes_as_a_list_of_envelope_command_pairs() {
        let commands = [
            Command::Cluster(ClusterCommand::Tick),
            Command::Cluster(ClusterCommand::LeaderStarted),
        ];
        let leader = LeaderId { term: 3, member: MemberId(2) };
        let stamp = Stamp { cluster_ms: 5, wall_ms: 7 };
        let (bytes, result_senders) =
            encode_batch(commands.iter().map(proposal).collect(), leader, stamp);
        assert_eq!(result_senders.len(), 2);
        let envelope = Envelope { actor: Actor::Leader, leader, stamp, request_id: None };
        let pairs: Vec<(Envelope, Command)> =
            commands.into_iter().map(|command| (envelope.clone(), command)).collect();
        assert_eq!(bytes, minicbor::to_vec(&pairs).unwrap());
        assert_eq!(minicbor::decode::<Vec<(Envelope, Command)>>(&bytes).unwrap(), pairs);
    }

    #[test]
    fn batch_respects_the_command_and_byte_limits() {
        let (queue_tx, mut queue) = mpsc::channel(2_000);
        let mut carried_over = None;
        for _ in 0..BATCH_COMMANDS_MAX + 3 {
            queue_tx.try_send(proposal(&Command::Cluster(ClusterCommand::Tick))).ok().unwrap();
        }
        let first_proposal = queue.try_recv().unwrap();
        assert_eq!(
            collect_batch(first_proposal, &mut queue, &mut carried_over).len(),
            BATCH_COMMANDS_MAX
        );
        let first_proposal = queue.try_recv().unwrap();
        assert_eq!(collect_batch(first_proposal, &mut queue, &mut carried_over).len(), 3);
        let large_proposal = || {
            let encoded_command = vec![0; BATCH_BYTES_MAX / 2 + 1];
            Proposal { encoded_command, ..proposal(&Command::Cluster(ClusterCommand::Tick)) }
        };
        queue_tx.try_send(large_proposal()).ok().unwrap();
        assert_eq!(collect_batch(large_proposal(), &mut queue, &mut carried_over).len(), 1);
        assert!(carried_over.is_some(), "the second proposal waits for the next entry");
    }
}
