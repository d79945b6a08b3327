//! Copies the outputs of attempts to the store, and records the results on the node
//! (docs/adr/outputs.md). A job that declares no output has its undeclared files copied instead.

use super::TaskAttempt;
use super::attempt::output_copies;
use super::run_blocking;
use super::upload::{ResponseTally, Uploader};
use crate::limits::{OUTPUT_NOTE_BYTES_MAX, REPLICA_COUNT};
use crate::session::SessionState;
use crate::uncopied_outputs::AttemptKey;
use futures_util::{StreamExt, stream};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use yard_agent_base::output_record::OutputRecord;
use yard_agent_sys::wall_ms;
use yard_common::id::MemberId;
use yard_runtime::digest::Hash;

/// The result of one round of copies. The variants are listed from best to worst.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CopyOutcome {
    /// Every copy exists.
    Done,
    /// Some copies are missing, but the job need not wait for them.
    RetryLater,
    /// An output exists only on this host, for this reason.
    Unsafe(String),
    /// An output cannot be read in this version, for this reason.
    Unreadable(String, Hash),
}

/// How many attempts are copied concurrently at most, and how many share one of those turns. Each
/// turn costs a process.
const CONCURRENT_ATTEMPTS_MAX: usize = 8;
const ATTEMPTS_PER_TURN: usize = 16;

/// Tries once to make each copy that some attempts lack, and returns the outcome for each. Their
/// records need not be stored, since the disk may be full.
pub(crate) async fn copy_outputs(
    session: &SessionState,
    attempts: &[(AttemptKey, OutputRecord)],
) -> Vec<CopyOutcome> {
    let uploader = Uploader::new(session);
    let copy = |(key, record): &'_ (AttemptKey, OutputRecord)| {
        copy_attempt(session, &uploader, *key, record.clone())
    };
    let copies: Vec<_> = attempts.iter().map(copy).collect();
    let turn_count = attempts.len().div_ceil(ATTEMPTS_PER_TURN).clamp(1, CONCURRENT_ATTEMPTS_MAX);
    stream::iter(copies).buffered(turn_count).collect().await
}

async fn copy_attempt(
    session: &SessionState,
    uploader: &Uploader<'_>,
    key: AttemptKey,
    record: OutputRecord,
) -> CopyOutcome {
    let attempt = TaskAttempt { job: key.job, task: key.task, number: key.attempt };
    let list_copies = || {
        let (paths, record) = (session.paths.clone(), record.clone());
        run_blocking(move || {
            let mut copies = output_copies(&paths, attempt, Some(&record), wall_ms())?;
            copies.retain(|copy| {
                record.outputs.is_empty() || record.find_output(&copy.name).is_some()
            });
            Ok(copies)
        })
    };
    let copies = match list_copies().await {
        Ok(copies) => copies,
        Err(error) => {
            return CopyOutcome::Unreadable(format!("cannot list the outputs: {error}"), [0; 32]);
        }
    };
    let mut updated_record = record.clone();
    let mut outcome = CopyOutcome::Done;
    for copy in &copies {
        let tally = uploader.store_on_coordinators(attempt, copy, /* listing */ None).await;
        let is_declared = record.find_output(&copy.name).is_some();
        outcome = outcome.max(match &tally.problem {
            None => CopyOutcome::Done,
            Some(problem) if is_declared && problem.is_unreadable => CopyOutcome::Unreadable(
                format!("cannot copy output {}: {}", copy.name, problem.reason),
                copy.version,
            ),
            Some(problem) if !is_declared && (problem.is_unreadable || !problem.is_temporary) => {
                CopyOutcome::RetryLater
            }
            Some(_) if is_safe(&tally, &remote_coordinators(session).await) => {
                CopyOutcome::RetryLater
            }
            Some(problem) => {
                CopyOutcome::Unsafe(format!("cannot copy {}: {}", copy.name, problem.reason))
            }
        });
        for output in updated_record.outputs.iter_mut().filter(|output| output.name == copy.name) {
            let reason = tally.problem.as_ref().map_or("", |problem| &problem.reason);
            output.copy_error = reason[..reason.floor_char_boundary(OUTPUT_NOTE_BYTES_MAX)].into();
            output.coordinators_with_copy.clone_from(&tally.holders);
            let is_redundant = tally.holders.len() >= REPLICA_COUNT || tally.is_in_bucket;
            // Only an answer after the retention period counts: copies may be lost until then.
            output.is_released =
                (is_redundant || tally.is_job_removed) && record.kept_until_wall_ms < wall_ms();
        }
    }
    // Another role of the gang may still be writing to the same directory.
    let versions = |copies: &[super::upload::CopySpec]| -> Vec<Hash> {
        copies.iter().map(|copy| copy.version).collect()
    };
    if !list_copies().await.is_ok_and(|current| versions(&current) == versions(&copies)) {
        outcome = CopyOutcome::Unsafe("the outputs changed while they were copied".into());
    }
    let is_settled = matches!(outcome, CopyOutcome::Done | CopyOutcome::Unreadable(..));
    record_results(session, key, updated_record, is_settled).await;
    outcome
}

/// Whether a copy that lacks some replicas is safe: another host has it, or none could have it.
fn is_safe(tally: &ResponseTally, remote_coordinators: &[MemberId]) -> bool {
    let is_refused = tally.problem.as_ref().is_some_and(|problem| !problem.is_temporary);
    tally.is_in_bucket
        || tally.holders.iter().any(|id| remote_coordinators.contains(id))
        || remote_coordinators.is_empty() && (is_refused || !tally.holders.is_empty())
}

/// The coordinators on other hosts. An address is this host's if it is the source of its own route.
async fn remote_coordinators(session: &SessionState) -> Vec<MemberId> {
    let members = session.cluster.roster_store.subscribe().borrow().members.clone();
    let all_ids = members.iter().map(|(id, _)| *id).collect();
    let cluster = &session.cluster;
    let is_direct: Vec<bool> =
        members.iter().map(|(_, address)| cluster.relay_address_for(address).is_none()).collect();
    let select = move || {
        let is_local = |address: &str| {
            let mut addresses = address.to_socket_addrs().into_iter().flatten();
            addresses.any(|address| {
                address.ip().is_loopback() || source_of_route_to(address) == Some(address.ip())
            })
        };
        let remote = members
            .iter()
            .zip(is_direct)
            .filter(|((_, address), is_direct)| !is_direct || !is_local(address));
        Ok(remote.map(|((id, _), _)| *id).collect())
    };
    run_blocking(select).await.unwrap_or(all_ids)
}

/// Connecting a UDP socket sends nothing.
fn source_of_route_to(address: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(address).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

async fn record_results(
    session: &SessionState,
    key: AttemptKey,
    record: OutputRecord,
    is_settled: bool,
) {
    let paths = session.paths.clone();
    let store = move || {
        // The attempt was queued when its outputs were collected, but the disk may have been full.
        if is_settled {
            key.dequeue(&paths);
        } else {
            let _ = key.enqueue(&paths);
        }
        if record.outputs.is_empty() {
            return Ok(());
        }
        OutputRecord::update(&key.directory(&paths), |stored| {
            let Some(mut stored) = stored else { return record };
            for output in &mut stored.outputs {
                let Some(updated) = record.find_output(&output.name) else { continue };
                output.coordinators_with_copy.clone_from(&updated.coordinators_with_copy);
                output.copy_error.clone_from(&updated.copy_error);
                output.is_released = updated.is_released;
            }
            stored
        })
    };
    if let Err(error) = run_blocking(store).await {
        tracing::warn!(job = %key.job, %error, "cannot record the copies of a job's outputs");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::output::evacuate::unsaved::EvacuationProblem;

    #[test]
    fn a_copy_is_safe_only_on_another_host_if_there_is_one() {
        let is_safe_on = |holders: &[u64], remote: &[u64], is_temporary| {
            let ids = |ids: &[u64]| ids.iter().map(|id| MemberId(*id)).collect::<Vec<_>>();
            let problem = EvacuationProblem::permanent(None, 0, String::new());
            let problem = Some(EvacuationProblem { is_temporary, ..problem });
            is_safe(
                &ResponseTally { holders: ids(holders), problem, ..Default::default() },
                &ids(remote),
            )
        };
        assert!(is_safe_on(&[2], &[2, 3], true));
        assert!(!is_safe_on(&[1], &[2, 3], false), "the only copy is on this host");
        assert!(!is_safe_on(&[], &[1], false), "the other host is full");
        assert!(is_safe_on(&[], &[], false), "there is no other host");
        assert!(!is_safe_on(&[], &[], true), "the coordinator is restarting");
    }
}
