//! Sends a new commit index with the next log entries, instead of in a message of its own.
//!
//! A follower handles one append at a time, so a separate message would delay the entries behind
//! it.

use super::types::Config;
use futures_util::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use std::time::Duration;
use tokio::time::timeout;

/// How long an append without entries waits for a later append to supersede it.
const PIGGYBACK_DELAY: Duration = Duration::from_millis(1);

type Append = AppendEntriesRequest<Config>;

/// Drops an append without entries if another append follows within the delay, unless `is_urgent`
/// returns true. Nothing is lost: the next append starts at the same position, and has at least the
/// same commit index.
pub(super) fn piggyback_commit_index(
    appends: impl Stream<Item = Append> + Unpin,
    is_urgent: impl Fn() -> bool,
) -> impl Stream<Item = Append> {
    stream::unfold((appends.fuse(), is_urgent), |(mut appends, is_urgent)| async move {
        let mut append = appends.next().await?;
        if append.entries.is_empty()
            && !is_urgent()
            && let Ok(Some(next_append)) = timeout(PIGGYBACK_DELAY, appends.next()).await
        {
            append = next_append;
        }
        Some((append, (appends, is_urgent)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{entry_to_raft, position_from_raft, position_to_raft, vote_to_raft};
    use crate::storage::{Entry, Payload, Position, Vote};
    use yard_common::id::{LeaderId, LogIndex, MemberId};

    /// One append of the input stream.
    #[derive(Clone, Copy)]
    struct TestAppend {
        commit_index: u64,
        delay_ms: u64,
        has_entry: bool,
    }

    async fn delayed_append(
        TestAppend { commit_index, delay_ms, has_entry }: TestAppend,
    ) -> Append {
        if delay_ms > 0 {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
        let leader = LeaderId { term: 1, member: MemberId(1) };
        let position = Position { leader, index: LogIndex(commit_index) };
        let entry = has_entry.then(|| entry_to_raft(Entry { position, payload: Payload::Blank }));
        Append {
            vote: vote_to_raft(Vote { leader, is_committed: true }),
            prev_log_id: None,
            entries: entry.into_iter().collect(),
            leader_commit: Some(position_to_raft(position)),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn empty_append_is_dropped_only_if_superseded_within_the_delay_and_not_urgent() {
        let test_appends = [
            TestAppend { commit_index: 1, delay_ms: 0, has_entry: true },
            TestAppend { commit_index: 2, delay_ms: 0, has_entry: false },
            TestAppend { commit_index: 3, delay_ms: 0, has_entry: true },
            TestAppend { commit_index: 4, delay_ms: 0, has_entry: false },
            TestAppend { commit_index: 5, delay_ms: 9, has_entry: false },
        ];
        for (is_urgent, expected_commit_indexes) in
            [(false, vec![1, 3, 4, 5]), (true, vec![1, 2, 3, 4, 5])]
        {
            let sent_appends = piggyback_commit_index(
                stream::iter(test_appends).then(delayed_append).boxed(),
                || is_urgent,
            );
            let commit_indexes = sent_appends
                .map(|request| position_from_raft(&request.leader_commit.unwrap()).index.0);
            assert_eq!(commit_indexes.collect::<Vec<_>>().await, expected_commit_indexes);
        }
    }
}
