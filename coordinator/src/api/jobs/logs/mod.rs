//! Logs of an attempt: the streams of all ranks as one, from the agents that have them.

mod merge;
mod node_logs;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::position;
use crate::api::shared::attempt_location::{AttemptLocation, ShareLocation, streams};
use crate::api::shared::refusal::Refusal;
use crate::limits::LOG_RANKS_MAX;
use crate::sessions::Answers;
use futures_util::StreamExt;
use futures_util::stream;
use merge::in_order;
use node_logs::{NodeLogs, first_answer};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::AttemptNumber;
use yard_proto::internal::{LogSource, LogWant};
use yard_proto::v1::{self, LogsResponse, logs_response};

impl Api {
    /// Reads logs, and goes on until the attempt has ended if that is asked for.
    pub(crate) async fn read_logs(
        &self,
        who: &ApiCaller,
        request: v1::LogsRequest,
    ) -> Result<Answers<LogsResponse>, Refusal> {
        let view = self.view(who, None).await?;
        self.refuse_archived(&view, request.job_id).await?;
        let (id, job) = view.job(request.job_id)?;
        let task = position(job, request.task, request.task_index)?;
        let location = self.location(&view, id, job, task, AttemptNumber(request.attempt))?;
        let wants = node_requests(&location, &request)?;
        let head = v1::LogHead { attempt: location.attempt.0, ranks: location.ranks() };
        // One question for each machine, all at once.
        let alone = wants.len() == 1;
        let user = who.user().ok();
        let share = |(share, want): (&ShareLocation, LogWant)| {
            NodeLogs::new(self, user, (share.node, share.first_rank), want, alone)
        };
        let mut shares: Vec<NodeLogs> = wants.into_iter().map(share).collect();
        for share in &mut shares {
            share.switch_to_replicas().await;
        }
        if !shares.iter().any(NodeLogs::has_copies) {
            first_answer(&mut shares).await?;
        }
        let head = LogsResponse { what: Some(logs_response::What::Head(head)) };
        let merged = in_order(shares.into_iter().map(NodeLogs::stream).collect(), request.follow);
        let stop = self.stop.clone();
        let ends = async move { stop.cancelled().await };
        let rest = merged.take_until(Box::pin(ends));
        let logs = Box::pin(stream::iter([Ok(head)]).chain(rest));
        Ok(self.while_admitted(who, Some(id), logs))
    }
}

/// What is asked of each machine.
fn node_requests<'a>(
    location: &'a AttemptLocation,
    request: &v1::LogsRequest,
) -> Result<Vec<(&'a ShareLocation, LogWant)>, Refusal> {
    let ranks: BTreeSet<u32> = request.ranks.iter().copied().collect();
    if let Some(rank) = ranks.iter().find(|rank| **rank >= location.ranks()) {
        return Err(Refusal::no_such("rank", rank));
    }
    let count = match (request.prepare, ranks.is_empty()) {
        (true, _) => location.shares.len(),
        (false, true) => location.ranks() as usize,
        (false, false) => ranks.len(),
    };
    if count > LOG_RANKS_MAX {
        let problem = format!(
            "cannot read the logs of {count} ranks in one request; name at most \
             {LOG_RANKS_MAX} of them"
        );
        return Err(Refusal::invalid("ranks", &problem));
    }
    let offsets: BTreeMap<(u32, i32), u64> = request
        .positions
        .iter()
        .map(|position| ((position.rank, position.stream), position.offset))
        .collect();
    let mut found: Vec<(&ShareLocation, LogWant)> = Vec::new();
    for share in &location.shares {
        let mut sources = Vec::new();
        // Before the ranks there is one of each machine, which its first rank stands for.
        let of_share = share.first_rank..share.first_rank.saturating_add(share.ranks);
        let is_named = ranks.is_empty() || of_share.clone().any(|rank| ranks.contains(&rank));
        let prepare = request.prepare && is_named;
        let local_ranks = if request.prepare { 0..u32::from(prepare) } else { 0..share.ranks };
        for local_rank in local_ranks {
            let rank = share.first_rank + local_rank;
            if !prepare && !ranks.is_empty() && !ranks.contains(&rank) {
                continue;
            }
            for stream in streams(request.stream()) {
                let known = offsets.get(&(rank, *stream as i32)).copied();
                sources.push(LogSource {
                    local_rank,
                    stream: *stream as i32,
                    offset: known.unwrap_or(request.offset),
                });
            }
        }
        if !sources.is_empty() {
            let want = LogWant {
                assignment: Some(share.assignment),
                sources,
                tail_lines: request.tail_lines,
                follow: request.follow,
                since_wall_ms: request.since_wall_ms,
                times: request.times,
                prepare,
            };
            found.push((share, want));
        }
    }
    // Several machines are put in order by the times of their pieces.
    let are_several = found.len() > 1;
    found.iter_mut().for_each(|(_, want)| want.times |= are_several);
    Ok(found)
}
