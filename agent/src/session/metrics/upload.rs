//! Sends metrics to all coordinators, so that any of them can serve a query immediately.

use crate::cluster::{Cluster, link};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use yard_common::id::MemberId;
use yard_proto::internal::PutMetricsRequest;

const UPLOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for the other coordinators once the first has responded. A coordinator that
/// misses an upload later copies the data from the others.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);
/// The largest upload that uses the agent's shared connections. Larger uploads have connections of
/// their own, so that they do not delay lease renewals.
const SMALL_UPLOAD_BYTES_MAX: usize = 16 << 10;

/// Uploads metrics to the coordinators.
#[derive(Default)]
pub(crate) struct Uploader {
    /// The connections for large uploads, by coordinator id and address.
    clients: BTreeMap<(MemberId, String), link::Client>,
}

impl Uploader {
    /// Sends the request to all coordinators. Returns the indexes of the batches that every
    /// responding coordinator rejected, or an error if no call succeeded.
    pub(crate) async fn send(
        &mut self,
        cluster: &Cluster,
        request: &PutMetricsRequest,
    ) -> Result<BTreeSet<u32>, String> {
        let members = cluster.roster_store.subscribe().borrow().members.clone();
        let is_small = prost::Message::encoded_len(request) <= SMALL_UPLOAD_BYTES_MAX;
        self.clients.retain(|member, _| members.contains(member));
        let mut calls = FuturesUnordered::new();
        // In a large fleet, skip unreachable coordinators: only the lease renewals reconnect to
        // them, with staggered delays.
        let is_skipped = |address: &str| {
            let connections = &cluster.connections;
            connections.is_large_fleet() && connections.reachable_member_at(address).is_none()
        };
        for member in members.into_iter().filter(|(_, address)| !is_skipped(address)) {
            let (member_id, address) = &member;
            let client = if is_small {
                cluster.connections.client_for_address(address)
            } else {
                // Take the client out of `self.clients`. It is put back only if the call succeeds.
                match self.clients.remove(&member) {
                    Some(cached_client) => Ok(cached_client),
                    None => {
                        let relay_address = None;
                        link::client_for_member(relay_address, *member_id, address, &cluster.tls)
                    }
                }
            };
            let Ok(mut client) = client else { continue };
            calls.push(async move { (client.put_metrics(request.clone()).await, member, client) });
        }
        let mut outcome: Result<BTreeSet<u32>, _> = Err("no coordinator responds".to_string());
        let mut deadline = Instant::now() + UPLOAD_TIMEOUT;
        while let Ok(Some((response, member, client))) = timeout_at(deadline, calls.next()).await {
            match response {
                Ok(response) => {
                    let rejected_indexes: BTreeSet<u32> =
                        response.into_inner().rejected_batch_indexes.into_iter().collect();
                    outcome = Ok(match outcome {
                        Ok(rejected_by_others) => {
                            rejected_by_others.intersection(&rejected_indexes).copied().collect()
                        }
                        Err(_) => rejected_indexes,
                    });
                    deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
                    if !is_small {
                        self.clients.insert(member, client);
                    }
                }
                Err(status) => outcome = outcome.map_err(|_| link::describe_status(&status)),
            }
        }
        outcome
    }
}
