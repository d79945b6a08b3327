//! Sends a new commit index with the next log entries, instead of in a message of its own.
//!
//! A follower handles one append at a time, so that message would delay the entries behind it.

use super::types::Config;
use futures_util::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use std::time::Duration;
use tokio::time::timeout;

/// How long a commit index waits for entries.
const DELAY: Duration = Duration::from_millis(1);

type Append = AppendEntriesRequest<Config>;

/// Drops an append without entries if another follows soon, unless `is_urgent`. The next one of a
/// stream starts at the same position, and has at least the same commit index.
pub(super) fn piggyback(
    appends: impl Stream<Item = Append> + Unpin,
    is_urgent: impl Fn() -> bool,
) -> impl Stream<Item = Append> {
    stream::unfold((appends.fuse(), is_urgent), |(mut appends, is_urgent)| async move {
        let mut append = appends.next().await?;
        if append.entries.is_empty()
            && !is_urgent()
            && let Ok(Some(next)) = timeout(DELAY, appends.next()).await
        {
            append = next;
        }
        Some((append, (appends, is_urgent)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{entry_to_raft, position_to_ours, position_to_raft, vote_to_raft};
    use crate::storage::{Entry, Payload, Position, Vote};
    use yard_common::id::{LeaderId, LogIndex, MemberId};

    async fn append((commit, pause_ms, has_entry): (u64, u64, bool)) -> Append {
        if pause_ms > 0 {
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        let leader = LeaderId { term: 1, member: MemberId(1) };
        let position = Position { leader, index: LogIndex(commit) };
        let entry = has_entry.then(|| entry_to_raft(Entry { position, payload: Payload::Blank }));
        Append {
            vote: vote_to_raft(Vote { leader, committed: true }),
            prev_log_id: None,
            entries: entry.into_iter().collect(),
            leader_commit: Some(position_to_raft(position)),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_commit_that_is_superseded_in_time_is_dropped() {
        let input = [(1, 0, true), (2, 0, false), (3, 0, true), (4, 0, false), (5, 9, false)];
        for (is_urgent, expected) in [(false, vec![1, 3, 4, 5]), (true, vec![1, 2, 3, 4, 5])] {
            let sent = piggyback(stream::iter(input).then(append).boxed(), || is_urgent);
            let commits = sent.map(|it| position_to_ours(&it.leader_commit.unwrap()).index.0);
            assert_eq!(commits.collect::<Vec<_>>().await, expected);
        }
    }
}
