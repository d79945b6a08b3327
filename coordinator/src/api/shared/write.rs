//! Commits commands for API calls. Any coordinator accepts a command, forwards it to the leader,
//! and retries until the outcome is known, or until it runs out of time or tries.
//!
//! A `Rejection` is the state machine's error for a command. A `Refusal` is the error of an API
//! call.

use super::refusal::Refusal;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::limits::{COMMAND_BYTES_MAX, FORWARD_TRIES_MAX};
use crate::peers::{LeaderReply, PeerError};
use crate::proposer::{Leadership, ProposeError};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{LogIndex, MemberId, RequestId};
use yard_convert::wire::ForwardedCommand;
use yard_core::command::{Actor, Command, Rejection, Reply};
use yard_proto::convert;
use yard_proto::convert::error::ErrorStatus;
use yard_proto::v1;
use yard_runtime::backoff::Backoff;

/// How long a write may take, including all retries.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The retry delay that is suggested to clients while a disk is full.
const DISK_FULL_RETRY_AFTER_MS: u64 = 5_000;
/// The retry delay that is suggested to clients while the leader is overloaded.
const OVERLOADED_RETRY_AFTER_MS: u64 = 50;

/// The result of an accepted command.
pub(crate) struct WriteOutcome {
    /// A coordinator that has applied the log up to this index reflects the command.
    pub(crate) index: LogIndex,
    /// The reply of the state machine.
    pub(crate) reply: Reply,
}

/// The result of one try to commit a command.
enum TryOutcome {
    /// Apply has accepted or rejected the command, at or before this log index.
    Applied(LogIndex, Result<Reply, Rejection>),
    /// The try had no effect: the target is not the leader, or no leader is known.
    NotLeader,
    /// The command may or may not have been committed.
    Unknown,
    /// The command was refused before it was proposed.
    Refused(Refusal),
}

impl Api {
    /// Commits a command on behalf of the calling user. The request id makes a retry harmless.
    pub(crate) async fn write_as_user(
        &self,
        caller: &ApiCaller,
        request_id: &[u8],
        command: Command,
    ) -> Result<WriteOutcome, Refusal> {
        let user = caller.user()?;
        self.write(Actor::User(user), request_id, command).await
    }

    /// A random id, for a write whose caller supplies none. Forwarding needs an id to retry safely.
    pub(crate) fn random_request_id(&self) -> bytes::Bytes {
        let bits = u128::from(self.env.random()) << 64 | u128::from(self.env.random());
        convert::request_id_to_bytes(RequestId::from_u128(bits))
    }

    /// Commits a command on behalf of the calling user, and returns `v1::Changed`, the response
    /// that carries only the command's log index.
    pub(crate) async fn write_and_acknowledge(
        &self,
        caller: &ApiCaller,
        request_id: &[u8],
        command: Command,
    ) -> Result<v1::Changed, Refusal> {
        let outcome = self.write_as_user(caller, request_id, command).await?;
        Ok(v1::Changed { applied_index: outcome.index.0 })
    }

    /// Commits a command. On success, this coordinator has applied it too.
    pub(crate) async fn write(
        &self,
        actor: Actor,
        request_id: &[u8],
        command: Command,
    ) -> Result<WriteOutcome, Refusal> {
        let parsed_request_id = convert::request_id_from_bytes(request_id)?;
        tokio::select! {
            // A stopping coordinator receives no more entries, so it would never learn the outcome.
            () = self.stop.cancelled() => Err(stopping_error()),
            outcome = self.write_and_await_apply(actor, parsed_request_id, command) => outcome,
        }
    }

    async fn write_and_await_apply(
        &self,
        actor: Actor,
        request_id: RequestId,
        command: Command,
    ) -> Result<WriteOutcome, Refusal> {
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let timed_outcome =
            timeout_at(deadline, self.retry_until_outcome_known(actor, request_id, command)).await;
        let (index, outcome) = timed_outcome.unwrap_or_else(|_| Err(unknown_outcome_error()))?;
        let reply = outcome.map_err(|rejection| {
            let (_, state) = self.raft.state();
            Refusal::from_rejection(&rejection, &state)
        })?;
        // Wait for the local state, so that a later read here cannot contradict the response.
        match timeout_at(deadline, self.wait_until_applied(index)).await {
            Ok(true) => Ok(WriteOutcome { index, reply }),
            Ok(false) | Err(_) => Err(unknown_outcome_error()),
        }
    }

    async fn retry_until_outcome_known(
        &self,
        actor: Actor,
        request_id: RequestId,
        command: Command,
    ) -> Result<(LogIndex, Result<Reply, Rejection>), Refusal> {
        let forwarded = ForwardedCommand { actor, request_id: Some(request_id), command };
        let delay_ms_min = 20;
        let delay_ms_max = 500;
        let mut backoff = Backoff::new(delay_ms_min, delay_ms_max);
        let mut leadership = self.raft.watch_leadership();
        // This timeout is longer than a failover takes, so the retries can outlast an election.
        let deadline = Instant::now() + self.timeouts.leader_request();
        for _ in 0..FORWARD_TRIES_MAX {
            let current_leadership = *leadership.borrow_and_update();
            let mut leadership_changes = leadership.clone();
            let try_outcome = match current_leadership {
                Leadership::Leader { .. } => self.propose_locally(&forwarded).await,
                // Stop waiting for an unresponsive leader as soon as another one is elected.
                Leadership::Follower { leader: Some(leader) } => tokio::select! {
                    result = timeout_at(deadline, self.forward_to_leader(leader, &forwarded)) => {
                        result.unwrap_or(TryOutcome::Unknown)
                    }
                    _ = leadership_changes.wait_for(|new| new.shows_replacement_of(leader)) => {
                        TryOutcome::Unknown
                    }
                },
                Leadership::Follower { leader: None } => TryOutcome::NotLeader,
            };
            match try_outcome {
                TryOutcome::Applied(index, outcome) => return Ok((index, outcome)),
                TryOutcome::Refused(refusal) => return Err(refusal),
                // A request id takes effect at most once, so a retry is safe in both cases.
                TryOutcome::NotLeader | TryOutcome::Unknown => {}
            }
            if Instant::now() >= deadline {
                break;
            }
            // Retry when the leadership changes, or after the backoff.
            let _ = timeout(backoff.next_delay(self.env.random()), leadership.changed()).await;
        }
        Err(unknown_outcome_error())
    }

    async fn propose_locally(&self, forwarded_command: &ForwardedCommand) -> TryOutcome {
        let ForwardedCommand { actor, request_id, command } = forwarded_command;
        match self.raft.propose(*actor, *request_id, command).await {
            Ok(outcome) => {
                let (applied_index, _) = self.raft.state();
                TryOutcome::Applied(applied_index, outcome)
            }
            Err(ProposeError::NotLeader { .. }) => TryOutcome::NotLeader,
            Err(ProposeError::OutcomeUnknown) => TryOutcome::Unknown,
            Err(error @ ProposeError::TooLarge { .. }) => {
                TryOutcome::Refused(too_large_error(&error))
            }
            Err(error @ ProposeError::Overloaded) => {
                TryOutcome::Refused(busy_error(error.to_string(), OVERLOADED_RETRY_AFTER_MS))
            }
            Err(error @ ProposeError::DiskFull) => TryOutcome::Refused(disk_full_error(&error)),
            Err(error @ ProposeError::Stopped) => {
                TryOutcome::Refused(Refusal::unavailable(error.to_string()))
            }
        }
    }

    async fn forward_to_leader(
        &self,
        leader: MemberId,
        forwarded_command: &ForwardedCommand,
    ) -> TryOutcome {
        // Check the size here, because the leader's error would be worded for coordinators, not for
        // users.
        if let Err(refusal) = check_size(&forwarded_command.command) {
            return TryOutcome::Refused(refusal);
        }
        // Check the feature level here too, because an older leader could not decode the command.
        if self.raft.check_feature_level(&forwarded_command.command).is_err() {
            // The local state may lag behind a committed raise of the feature level, so catch up
            // and check again.
            let min_index = LogIndex(0);
            if let Err(refusal) = self.fresh_state(min_index).await {
                return TryOutcome::Refused(refusal);
            }
            if let Err(rejection) = self.raft.check_feature_level(&forwarded_command.command) {
                return TryOutcome::Refused(rejection.into());
            }
        }
        let Some(leader_endpoint) = self.address_of(leader) else { return TryOutcome::NotLeader };
        match self.peers.forward_command(leader, &leader_endpoint.address, forwarded_command).await
        {
            Ok(LeaderReply::Answer(answer)) => {
                TryOutcome::Applied(answer.index, answer.into_outcome())
            }
            Ok(LeaderReply::NotLeader) | Err(PeerError::Address(_)) => TryOutcome::NotLeader,
            Err(PeerError::Busy { retry_after_ms }) => {
                TryOutcome::Refused(busy_error("the leader is busy".into(), retry_after_ms))
            }
            Err(PeerError::Payload(error)) => TryOutcome::Refused(error.into()),
            Err(PeerError::Call(status)) if is_disk_full(&status) => {
                TryOutcome::Refused(disk_full_error(&ProposeError::DiskFull))
            }
            Err(error) => {
                tracing::debug!(%leader, %error, "cannot forward a command to the leader");
                TryOutcome::Unknown
            }
        }
    }
}

/// Refuses a command that is larger than any leader accepts.
fn check_size(command: &Command) -> Result<(), Refusal> {
    let size_bytes = minicbor::to_vec(command).map_or(usize::MAX, |encoded| encoded.len());
    if size_bytes > COMMAND_BYTES_MAX {
        return Err(too_large_error(&ProposeError::TooLarge { size_bytes }));
    }
    Ok(())
}

fn too_large_error(error: &ProposeError) -> Refusal {
    Refusal::new(Code::InvalidArgument, ErrorCode::LimitReached, error.to_string())
}

/// The error for a full disk. A retry succeeds once space has been freed.
pub(crate) fn disk_full_error(error: &ProposeError) -> Refusal {
    let message = format!("{error}; `yard cluster status` shows on which coordinator");
    let error_status = ErrorStatus::new(Code::ResourceExhausted, ErrorCode::DiskFull, message);
    error_status.retry_after(DISK_FULL_RETRY_AFTER_MS).into()
}

fn is_disk_full(status: &tonic::Status) -> bool {
    ErrorStatus::from_status(status).reason == ErrorCode::DiskFull.to_string()
}

fn busy_error(message: String, retry_after_ms: u64) -> Refusal {
    ErrorStatus::without_error_code(Code::ResourceExhausted, message)
        .retry_after(retry_after_ms)
        .into()
}

fn stopping_error() -> Refusal {
    Refusal::without_error_code(
        Code::Unavailable,
        "this coordinator is stopping; retry on another one with the same request id",
    )
}

fn unknown_outcome_error() -> Refusal {
    Refusal::unavailable(
        "no leader answered in time, and the request may or may not take effect: retry with \
         the same request id",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Status;
    use yard_common::id::JobId;
    use yard_core::command::JobCommand;

    #[test]
    fn oversized_command_is_refused_before_it_is_forwarded() {
        let hold_command = |reason_bytes| {
            let reason = "x".repeat(reason_bytes);
            Command::Job(JobCommand::Hold { job: JobId(1), reason })
        };
        assert!(check_size(&hold_command(COMMAND_BYTES_MAX - 100)).is_ok());
        let status = Status::from(check_size(&hold_command(COMMAND_BYTES_MAX)).unwrap_err());
        assert_eq!(status.code(), Code::InvalidArgument);
        assert_eq!(ErrorStatus::from_status(&status).reason, ErrorCode::LimitReached.to_string());
    }
}
