//! Sends metrics to all coordinators, so that any of them can answer a reader immediately.

use crate::cluster::{Cluster, link};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use yard_common::id::MemberId;
use yard_proto::internal::PutMetricsRequest;

const TIMEOUT: Duration = Duration::from_secs(20);
/// How long the other coordinators have once the first has answered. One that misses an upload
/// copies it from its peers.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);
/// Larger uploads have connections of their own, so that they do not delay lease renewals.
const SMALL_BYTES: usize = 16 << 10;

#[derive(Default)]
pub(crate) struct Uploader {
    clients: BTreeMap<(MemberId, String), link::Client>,
}

impl Uploader {
    /// Returns the positions of the batches that no coordinator accepted.
    pub(crate) async fn send(
        &mut self,
        cluster: &Cluster,
        request: &PutMetricsRequest,
    ) -> Result<BTreeSet<u32>, String> {
        let members = cluster.rosters.watch().borrow().members.clone();
        let is_small = prost::Message::encoded_len(request) <= SMALL_BYTES;
        self.clients.retain(|member, _| members.contains(member));
        let mut calls = FuturesUnordered::new();
        let is_paused = |address: &str| cluster.connections.pacing.is_paused(address);
        for member in members.into_iter().filter(|(_, address)| !is_paused(address)) {
            let client = if is_small {
                cluster.connections.to(&member.1)
            } else {
                // The client returns to the cache only if the coordinator responds.
                self.clients.remove(&member).map_or_else(
                    || link::client_for_member(None, member.0, &member.1, &cluster.tls),
                    Ok,
                )
            };
            let Ok(mut client) = client else { continue };
            calls.push(async move { (client.put_metrics(request.clone()).await, member, client) });
        }
        let mut outcome: Result<BTreeSet<u32>, _> = Err("no coordinator responds".to_string());
        let mut deadline = Instant::now() + TIMEOUT;
        while let Ok(Some((answer, member, client))) = timeout_at(deadline, calls.next()).await {
            match answer {
                Ok(answer) => {
                    let refused: BTreeSet<u32> = answer.into_inner().refused.into_iter().collect();
                    outcome = Ok(outcome.map(|earlier| &earlier & &refused).unwrap_or(refused));
                    deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
                    self.clients.extend((!is_small).then_some((member, client)));
                }
                Err(status) => outcome = outcome.map_err(|_| link::describe_status(&status)),
            }
        }
        outcome
    }
}
