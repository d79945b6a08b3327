//! `yard coordinator restore`: re-creates a cluster from a backup, as a new incarnation.
//!
//! **Invariants.**
//!
//! - The data directory is complete or absent.
//! - The new incarnation is the Unix time of the restore in seconds, and is higher than the
//!   backup's incarnation. So no other restore has the same one.
//! - Log indexes and the ids of leases, allocations and coordinators start from a value that is
//!   derived from the incarnation. So the new cluster reuses no number that the old one issued
//!   after the backup, or that an earlier restore of the same backup issued.
//! - The restore changes the state with a single command.

mod stored;

pub use stored::scan_stored_files;

use crate::atomic_dir::{AtomicDir, AtomicDirError};
use crate::backup::{BackupError, BackupHeader, Report, RestoreContents, RestoreSource};
use crate::data_dir::{DataDir, FIRST_INCARNATION, issue_identity, write_incarnation};
use crate::env::Env;
use crate::member::removed_jobs::LostJobs;
use crate::peers::Peers;
use crate::proposer::{self, DiskOptions, StartError};
use crate::raft::{FatalError, MembershipError};
use crate::storage::{self, MembershipConfig, Peer, Position, StorageError};
use crate::timeouts::Timeouts;
use crate::version::BuildInfo;
use futures_util::future::LocalBoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use thiserror::Error;
use yard_common::format_rounded_duration;
use yard_common::id::{ClusterId, Incarnation, JobId, LogIndex, MemberId};
use yard_core::command::{ClusterCommand, Command, Rejection};
use yard_core::state::State;
use yard_runtime::files::FileError;
use yard_runtime::identity::{Authority, Identity, IdentityError, Principal};
use yard_runtime::tls::{self, ClientTls, ConnectError, TlsError};

/// How far this host's clock may be behind the time of the backup, in milliseconds.
const CLOCK_BEHIND_MS_MAX: u64 = 10 * 60 * 1_000;

/// The options of a restore.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The data directory of the new coordinator. It must not exist, or must be empty.
    pub data_dir: PathBuf,
    /// The `host:port` at which clients and agents reach the new coordinator.
    pub address: String,
    /// The version and feature level of this program.
    pub build: BuildInfo,
    /// Data directories of previous coordinators, whose stored files supplement the backup.
    pub previous_data_dirs: Vec<PathBuf>,
    /// Whether a truncated backup is accepted.
    pub allows_truncated: bool,
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreOutcome {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The new incarnation.
    pub incarnation: Incarnation,
    /// The id of the only coordinator.
    pub member: MemberId,
    /// The stored data that was restored, and the data that is missing.
    pub report: Report,
    /// Jobs that are newer than the backup, and whose stored outputs or logs were recovered from a
    /// previous data directory.
    pub newer_jobs: BTreeSet<JobId>,
}

/// Why no cluster was restored.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// The backup cannot be read.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The data directory, or the staging directory next to it, cannot be used.
    #[error(transparent)]
    UnusableDataDir(#[from] AtomicDirError),
    /// A directory in `previous_data_dirs` does not belong to this cluster.
    #[error("{} is not the data directory of a coordinator of cluster {}", .0.display(), .1)]
    OtherCluster(PathBuf, ClusterId),
    /// The address is not `host:port`.
    #[error("the address of the coordinator is invalid")]
    Address(#[source] ConnectError),
    /// The system clock is behind the backup.
    #[error(
        "the system clock is {} behind the time of the backup; set it first: the \
         new cluster incarnation is derived from it",
        format_rounded_duration(.behind_s.saturating_mul(1_000))
    )]
    ClockBehind {
        /// The difference, in seconds.
        behind_s: u64,
    },
    /// The system clock, or the clock of an earlier restore, is too far in the future.
    #[error("the system clock is, or once was, too far in the future; check `date`")]
    ClockTooFarAhead,
    /// A file in the data directory cannot be written.
    #[error("cannot access a file in the data directory")]
    File(#[from] FileError),
    /// The CA keys or the coordinator's certificate cannot be created.
    #[error("cannot issue the coordinator's certificate")]
    Identity(#[from] IdentityError),
    /// TLS cannot be set up with the new certificate.
    #[error("cannot use the new certificate")]
    Tls(#[from] TlsError),
    /// The restored state cannot be written as a snapshot.
    #[error("cannot install the restored state")]
    Storage(#[from] StorageError),
    /// Raft cannot be started.
    #[error("cannot create the Raft log")]
    Start(#[from] StartError),
    /// The first command cannot be committed.
    #[error("cannot bootstrap the cluster")]
    Bootstrap(#[from] MembershipError),
    /// The state rejected the command that starts the incarnation.
    #[error("cannot start the new cluster incarnation: {0}")]
    Rejected(Rejection),
    /// The caller's last step has failed, with this message.
    #[error("{0}")]
    Finish(String),
    /// Raft stopped after a fatal error, such as a disk failure.
    #[error("the coordinator stopped")]
    Fatal(#[source] Arc<FatalError>),
}

/// The ids and positions with which the new incarnation starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RestoreParams {
    incarnation: Incarnation,
    member: MemberId,
    /// The log position assigned to the restored snapshot. The new log continues after it.
    snapshot_position: Position,
    /// The wall-clock time between the backup and the restore.
    backup_age_ms: u64,
}

fn choose_params(
    header: &BackupHeader,
    state: &State,
    now_wall_ms: u64,
) -> Result<RestoreParams, RestoreError> {
    let behind_ms = header.created_wall_ms.saturating_sub(now_wall_ms);
    if behind_ms > CLOCK_BEHIND_MS_MAX {
        return Err(RestoreError::ClockBehind { behind_s: behind_ms / 1_000 });
    }
    let now_s = u32::try_from(now_wall_ms / 1_000).map_err(|_| RestoreError::ClockTooFarAhead)?;
    let backup_incarnation = header.incarnation.0;
    // If the backup's incarnation comes from an earlier restore, it is a Unix time, and the clock
    // must be past that time. Simply adding one to that incarnation would be unsafe: the new
    // coordinator's id is derived from the incarnation, and could equal the id of a coordinator
    // that joined after the earlier restore.
    if header.incarnation > FIRST_INCARNATION && now_s <= backup_incarnation {
        return Err(RestoreError::ClockBehind {
            behind_s: u64::from(backup_incarnation - now_s) + 1,
        });
    }
    let min_incarnation =
        backup_incarnation.checked_add(1).ok_or(RestoreError::ClockTooFarAhead)?;
    let incarnation = Incarnation(now_s.max(min_incarnation));
    let first_index = incarnation.first_number();
    if header.last_applied.index.0 >= first_index {
        return Err(RestoreError::ClockTooFarAhead);
    }
    let used_ids = header.coordinators.iter().map(|(id, _)| id.0);
    let voters = state.membership.voters.iter().chain(state.membership.new_voters.iter().flatten());
    let used_ids = used_ids.chain(voters.map(|id| id.0)).chain([state.last_member_id]);
    let highest_id = used_ids.max().unwrap_or(0);
    let member = MemberId(u64::from(incarnation.0).max(highest_id.saturating_add(1)));
    let snapshot_position = Position { index: LogIndex(first_index), ..header.last_applied };
    let backup_age_ms = now_wall_ms.saturating_sub(header.created_wall_ms);
    Ok(RestoreParams { incarnation, member, snapshot_position, backup_age_ms })
}

/// Restores a cluster with one new coordinator. A failure leaves no files behind. `on_progress`
/// receives the number of bytes of the backup that were read. `finish` receives the complete
/// directory before that becomes the data directory, and can still fail the restore.
///
/// # Errors
/// Names the step that failed. A missing or damaged stored file is not an error; it is listed in
/// the `report` of the result.
pub fn restore<'a>(
    options: RestoreOptions,
    backup: RestoreContents,
    env: Arc<dyn Env>,
    on_progress: &'a mut dyn FnMut(u64),
    finish: &'a mut dyn FnMut(&Path) -> Result<(), String>,
) -> LocalBoxFuture<'a, Result<RestoreOutcome, RestoreError>> {
    Box::pin(async move {
        tls::endpoint(&options.address).map_err(RestoreError::Address)?;
        let params = choose_params(&backup.header, &backup.state, env.wall_ms())?;
        let cluster = backup.header.cluster;
        for previous_dir in &options.previous_data_dirs {
            let identity = Identity::load(&DataDir::new(previous_dir).identity_dir);
            // A damaged certificate is no reason to reject the directory's files.
            let is_of_this_cluster = identity.map_or(is_data_directory(previous_dir), |identity| {
                identity.certificate_info().cluster == cluster
            });
            if !is_of_this_cluster {
                return Err(RestoreError::OtherCluster(previous_dir.clone(), cluster));
            }
        }
        let atomic_dir = AtomicDir::new(&options.data_dir, "restore")?;
        atomic_dir.check_target()?;
        let _lock = atomic_dir.lock_empty_staging_dir()?;
        let result = populate_data_dir(
            atomic_dir.staging_dir(),
            &options,
            params,
            backup,
            &env,
            on_progress,
        )
        .await;
        let staging_dir = atomic_dir.staging_dir().to_path_buf();
        let result = result.and_then(|outcome| {
            finish(&staging_dir).map_err(RestoreError::Finish)?;
            atomic_dir.commit()?;
            Ok(outcome)
        });
        // Ignore a cleanup error: the original error is more useful.
        result.inspect_err(|_| drop(std::fs::remove_dir_all(&staging_dir)))
    })
}

/// Whether a directory has any of the subdirectories in which a coordinator stores files.
#[must_use]
pub fn is_data_directory(directory: &Path) -> bool {
    let DataDir { raft_storage, bundles, outputs, log_replicas, attempts, .. } =
        DataDir::new(directory);
    [raft_storage, bundles, outputs, log_replicas, attempts].iter().any(|path| path.is_dir())
}

/// Fills the staging directory, which then becomes the data directory.
async fn populate_data_dir(
    staging_dir: &Path,
    options: &RestoreOptions,
    params: RestoreParams,
    backup: RestoreContents,
    env: &Arc<dyn Env>,
    on_progress: &mut dyn FnMut(u64),
) -> Result<RestoreOutcome, RestoreError> {
    let cluster = backup.header.cluster;
    let RestoreContents { authority, state, state_bytes, source, .. } = backup;
    let dir = &DataDir::new(staging_dir);
    let first_new_job_id = bootstrap(dir, options, params, (&authority, state_bytes), env).await?;
    let source_dir =
        if let RestoreSource::Directory(source_dir) = &source { Some(source_dir) } else { None };
    let sources = source_dir.into_iter().chain(&options.previous_data_dirs);
    // The restore advances the next job id past a gap. Jobs that were submitted after the backup
    // have their ids in that gap.
    let lost_jobs = LostJobs::after_restore(state.jobs.next_id()..first_new_job_id, sources);
    lost_jobs.write(staging_dir)?;
    // Restore the stored files last, so that they cannot take the disk space that the log needs.
    let target = stored::Target { dir, env, state: &state, lost_jobs: &lost_jobs };
    let (report, newer_jobs) =
        stored::restore_stored_data(&target, source, options, on_progress).await?;
    Ok(RestoreOutcome {
        cluster,
        incarnation: params.incarnation,
        member: params.member,
        report,
        newer_jobs,
    })
}

/// Creates the identity and the Raft log, and starts the incarnation. Returns the next job id.
async fn bootstrap(
    dir: &DataDir,
    options: &RestoreOptions,
    params: RestoreParams,
    (authority, state_bytes): (&Authority, Vec<u8>),
    env: &Arc<dyn Env>,
) -> Result<JobId, RestoreError> {
    let RestoreOptions { address, build, .. } = options;
    let RestoreParams { incarnation, member, snapshot_position, backup_age_ms } = params;
    authority.save(&dir.authority)?;
    let identity = issue_identity(authority, Principal::Member(member), address, env.wall_ms())?;
    identity.save(&dir.identity_dir)?;
    write_incarnation(dir, incarnation)?;
    let storage_identity =
        storage::StorageIdentity { cluster: authority.trust().cluster(), incarnation, member };
    let members = MembershipConfig {
        voters: BTreeSet::from([member]),
        new_voters: None,
        peers: BTreeMap::from([(member, Peer { address: address.clone() })]),
    };
    storage::initialize_from_state(
        env,
        &dir.raft_storage,
        storage_identity,
        (snapshot_position, state_bytes),
        members,
    )
    .await?;
    let tls = ClientTls::new(&identity)?;
    let timeouts = Timeouts::new(proposer::DEFAULT_ROUND_TRIP_MS);
    let peers = Arc::new(Peers::new(tls, Arc::clone(env), incarnation, timeouts));
    // The disk space limits are settings of the daemon, and do not apply to this short run.
    let disk = DiskOptions { free_bytes_min: 0, reserve_bytes: 0, ..DiskOptions::DEFAULT };
    let raft_dir = dir.raft_storage.clone();
    let round_trip_ms = proposer::DEFAULT_ROUND_TRIP_MS;
    let raft_options = proposer::Options {
        identity: storage_identity,
        directory: raft_dir,
        disk,
        round_trip_ms,
        build: *build,
    };
    let service = proposer::Service::start(raft_options, Arc::clone(env), peers).await?;
    let handle = service.handle();
    let restored_command = ClusterCommand::Restored { incarnation, backup_age_ms };
    let propose_result = handle.propose_when_leader(&Command::Cluster(restored_command)).await;
    let next_job_id = {
        let (_, state) = handle.state();
        state.jobs.next_id()
    };
    handle.shutdown();
    service.wait().await.map_err(RestoreError::Fatal)?;
    propose_result?.map_err(RestoreError::Rejected)?;
    Ok(next_job_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::LeaderId;
    use yard_core::feature;

    const NOW_MS: u64 = 1_795_000_000_000;

    fn backup_header(created_wall_ms: u64) -> BackupHeader {
        let leader = LeaderId { term: 7, member: MemberId(3) };
        BackupHeader {
            cluster: ClusterId::from_u128(5),
            incarnation: Incarnation(1),
            last_applied: Position { leader, index: LogIndex(900) },
            created_wall_ms,
            program_version: "0.1.0".into(),
            feature_level: feature::FEATURE_LEVEL_MIN,
            coordinators: vec![(MemberId(1), "a:1".into()), (MemberId(4), "b:1".into())],
            job_count: 0,
            unfinished_job_count: 0,
            node_count: 0,
            has_sealing_keys: false,
        }
    }

    #[test]
    fn restoring_one_backup_twice_gives_incarnations_that_share_no_ids() {
        let header = backup_header(NOW_MS - 3_600_000);
        let state = State::default();
        let first_restore = choose_params(&header, &state, NOW_MS).unwrap();
        assert_eq!(
            (first_restore.incarnation, first_restore.backup_age_ms),
            (Incarnation(1_795_000_000), 3_600_000)
        );
        assert_eq!(first_restore.member, MemberId(1_795_000_000));
        assert_eq!(first_restore.snapshot_position.leader, header.last_applied.leader);
        let second_restore = choose_params(&header, &state, NOW_MS + 1_000).unwrap();
        assert!(
            second_restore.incarnation > first_restore.incarnation
                && second_restore.member > first_restore.member
        );
        // Each second between two restores leaves room for 2^20 log entries.
        assert_eq!(
            second_restore.snapshot_position.index.0 - first_restore.snapshot_position.index.0,
            1 << 20
        );
        let later_header = BackupHeader {
            incarnation: second_restore.incarnation,
            last_applied: second_restore.snapshot_position,
            ..header
        };
        let third_restore = choose_params(&later_header, &state, NOW_MS + 2_000).unwrap();
        assert!(
            third_restore.incarnation > second_restore.incarnation
                && third_restore.snapshot_position > second_restore.snapshot_position
        );
        // The clock is behind the backup's incarnation. Adding one to that incarnation could reuse
        // the id of a coordinator, so the restore is refused.
        let result = choose_params(&later_header, &state, NOW_MS - 60_000);
        assert!(matches!(result, Err(RestoreError::ClockBehind { behind_s: 62 })), "{result:?}");
    }

    #[test]
    fn wrong_clock_is_refused() {
        let state = State::default();
        let clock_behind =
            choose_params(&backup_header(NOW_MS), &state, NOW_MS - CLOCK_BEHIND_MS_MAX - 1_000);
        assert!(matches!(clock_behind, Err(RestoreError::ClockBehind { behind_s: 601 })));
        assert!(
            choose_params(&backup_header(NOW_MS), &state, NOW_MS - CLOCK_BEHIND_MS_MAX).is_ok()
        );
        let clock_ahead = choose_params(&backup_header(NOW_MS), &state, u64::MAX);
        assert!(matches!(clock_ahead, Err(RestoreError::ClockTooFarAhead)));
        let last_applied = Position { index: LogIndex(u64::MAX), ..backup_header(0).last_applied };
        let clock_ahead =
            choose_params(&BackupHeader { last_applied, ..backup_header(NOW_MS) }, &state, NOW_MS);
        assert!(matches!(clock_ahead, Err(RestoreError::ClockTooFarAhead)));
    }
}
