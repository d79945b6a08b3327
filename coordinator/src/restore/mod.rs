//! `yard coordinator restore`: a cluster comes back from a backup, as a new incarnation.
//!
//! **Invariants.** The data directory is complete or absent. The incarnation is the second of the
//! restore, and higher than that of the backup, so no other restore has it. Log positions, leases,
//! allocations and coordinator ids continue from it: no number that was issued after the backup, or
//! by an earlier restore of it, is issued again. A single command changes the state.

mod stored;

pub use stored::stored_files;

use crate::atomic_dir::{AtomicDir, AtomicDirError};
use crate::backup::{BackupError, BackupHead, Contents, Report, Source};
use crate::data_dir::{DataDir, FIRST_INCARNATION, certify, write_incarnation};
use crate::env::Env;
use crate::member::forgotten::LostJobs;
use crate::peers::Peers;
use crate::proposer::{self, DiskOptions, StartError};
use crate::raft::{FatalError, MembersError};
use crate::storage::{self, Members, Peer, Position, StorageError};
use crate::timeouts::Timeouts;
use crate::version::Build;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use thiserror::Error;
use yard_common::format_rounded_duration;
use yard_common::id::{ClusterId, Incarnation, JobId, LogIndex, MemberId};
use yard_core::command::{Cluster, Command, Rejection};
use yard_core::state::State;
use yard_runtime::files::FileError;
use yard_runtime::identity::{Authority, Identity, IdentityError, Principal};
use yard_runtime::tls::{self, ClientTls, ConnectError, TlsError};

/// How far the clock of this machine may be behind that of the member that wrote the backup, in
/// milliseconds.
const BEHIND_MS_MAX: u64 = 10 * 60 * 1_000;

/// Where the cluster is to go on.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The folder of its first member; must not exist, or be empty.
    pub folder: PathBuf,
    /// Host and port that everybody reaches the member by.
    pub address: String,
    /// What the program understands.
    pub build: Build,
    /// Data directories of previous coordinators, whose stored files complete the source.
    pub copies_from: Vec<PathBuf>,
    /// Whether a backup without an intact end is accepted.
    pub allows_truncated: bool,
}

/// A cluster that was restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its life from here on.
    pub incarnation: Incarnation,
    /// Its only member.
    pub member: MemberId,
    /// The stored data that it has, and the data that it lacks.
    pub report: Report,
    /// Jobs that are newer than the backup, and whose copies were recovered from a directory.
    pub newer_jobs: BTreeSet<JobId>,
}

/// Why no cluster was restored.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// The backup.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The folder, or the place beside it.
    #[error(transparent)]
    AtomicDir(#[from] AtomicDirError),
    /// A directory with copies.
    #[error("{} is not the data directory of a coordinator of cluster {}", .0.display(), .1)]
    OtherCluster(PathBuf, ClusterId),
    /// The address is not `host:port`.
    #[error("the address of the coordinator is invalid")]
    Address(#[source] ConnectError),
    /// The clock is wrong.
    #[error(
        "the system clock is {} behind the time of the backup; set it first: the \
         new cluster incarnation is derived from it",
        format_rounded_duration(.behind_s.saturating_mul(1_000))
    )]
    Clock {
        /// How far.
        behind_s: u64,
    },
    /// The clock is wrong, or was once.
    #[error("the system clock is, or once was, too far in the future; check `date`")]
    Far,
    /// A file.
    #[error("cannot access a file in the data directory")]
    File(#[from] FileError),
    /// Keys and certificates.
    #[error("cannot issue the coordinator's certificate")]
    Identity(#[from] IdentityError),
    /// Connections.
    #[error("cannot use the new certificate")]
    Tls(#[from] TlsError),
    /// The state could not be put in place.
    #[error("cannot install the restored state")]
    Storage(#[from] StorageError),
    /// The log.
    #[error("cannot create the Raft log")]
    Start(#[from] StartError),
    /// The consensus.
    #[error("cannot bootstrap the cluster")]
    Begin(#[from] MembersError),
    /// The command that begins the life.
    #[error("cannot start the new cluster incarnation: {0}")]
    Refused(Rejection),
    /// The disk.
    #[error("the coordinator stopped")]
    Fatal(#[source] Arc<FatalError>),
}

/// What a restore gives out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Plan {
    incarnation: Incarnation,
    member: MemberId,
    /// What the state stands for: the log goes on after it.
    last: Position,
    after_ms: u64,
}

fn plan(head: &BackupHead, state: &State, now_wall_ms: u64) -> Result<Plan, RestoreError> {
    let behind_ms = head.wall_ms.saturating_sub(now_wall_ms);
    if behind_ms > BEHIND_MS_MAX {
        return Err(RestoreError::Clock { behind_s: behind_ms / 1_000 });
    }
    let second = u32::try_from(now_wall_ms / 1_000).map_err(|_| RestoreError::Far)?;
    let former = head.incarnation.0;
    // A life that began with a restore is named after a second. One more than that may be the
    // number of a member that joined it.
    if head.incarnation > FIRST_INCARNATION && second <= former {
        return Err(RestoreError::Clock { behind_s: u64::from(former - second) + 1 });
    }
    let next = former.checked_add(1).ok_or(RestoreError::Far)?;
    let incarnation = Incarnation(second.max(next));
    let first = incarnation.first_number();
    if head.last.index.0 >= first {
        return Err(RestoreError::Far);
    }
    let known = head.members.iter().map(|(id, _)| id.0);
    let voters = state.membership.voters.iter().chain(state.membership.joint.iter().flatten());
    let known = known.chain(voters.map(|id| id.0)).chain([state.member_last]);
    let highest = known.max().unwrap_or(0);
    let member = MemberId(u64::from(incarnation.0).max(highest.saturating_add(1)));
    let last = Position { index: LogIndex(first), ..head.last };
    let after_ms = now_wall_ms.saturating_sub(head.wall_ms);
    Ok(Plan { incarnation, member, last, after_ms })
}

/// Restores a cluster with one new coordinator. A failure leaves nothing behind. `progress` gets
/// the number of bytes of the backup that were read.
///
/// # Errors
/// The step that failed. A stored file that is missing or damaged is no error: see
/// [`Restored::report`].
pub async fn restore(
    options: RestoreOptions,
    backup: Contents,
    env: Arc<dyn Env>,
    progress: &mut dyn FnMut(u64),
) -> Result<Restored, RestoreError> {
    tls::endpoint(&options.address).map_err(RestoreError::Address)?;
    let plan = plan(&backup.head, &backup.state, env.wall_ms())?;
    let cluster = backup.head.cluster;
    for folder in &options.copies_from {
        let identity = Identity::load(&DataDir::of(folder).identity);
        // A damaged certificate is no reason to give up the files.
        let is_ours = identity.map_or(is_data_directory(folder), |it| it.peer().cluster == cluster);
        if !is_ours {
            return Err(RestoreError::OtherCluster(folder.clone(), cluster));
        }
    }
    let target = AtomicDir::of(&options.folder, "restore")?;
    target.check()?;
    let _lock = target.begin_anew()?;
    let filled = fill(target.beside(), &options, plan, backup, &env, progress).await;
    // The first error says more than one of the cleanup.
    let restored = filled.inspect_err(|_| drop(target.clear()))?;
    target.put()?;
    Ok(restored)
}

/// Whether a directory has any of the subdirectories in which a coordinator stores files.
#[must_use]
pub fn is_data_directory(folder: &Path) -> bool {
    let DataDir { data, packs, outputs, copies, attempts, .. } = DataDir::of(folder);
    [data, packs, outputs, copies, attempts].iter().any(|path| path.is_dir())
}

async fn fill(
    folder: &Path,
    options: &RestoreOptions,
    plan: Plan,
    backup: Contents,
    env: &Arc<dyn Env>,
    progress: &mut dyn FnMut(u64),
) -> Result<Restored, RestoreError> {
    let Contents { head, authority, state, state_bytes, source, .. } = backup;
    let dir = &DataDir::of(folder);
    let cluster = head.cluster;
    let next_job = bootstrap(dir, options, plan, (&authority, state_bytes), env).await?;
    let own = if let Source::Directory(own) = &source { Some(own) } else { None };
    let sources = own.into_iter().chain(&options.copies_from);
    let lost = LostJobs::after(state.jobs.next_id()..next_job, sources);
    lost.write(folder)?;
    // Last, so that the files cannot take the space of the log.
    let target = stored::Target { dir, env, state: &state, lost: &lost };
    let (report, newer_jobs) = stored::restore(&target, source, options, progress).await?;
    Ok(Restored { cluster, incarnation: plan.incarnation, member: plan.member, report, newer_jobs })
}

/// Creates the identity and the log, and starts the incarnation. Returns the id of its first job.
async fn bootstrap(
    dir: &DataDir,
    options: &RestoreOptions,
    plan: Plan,
    (authority, state_bytes): (&Authority, Vec<u8>),
    env: &Arc<dyn Env>,
) -> Result<JobId, RestoreError> {
    let RestoreOptions { address, build, .. } = options;
    let Plan { incarnation, member, last, after_ms } = plan;
    authority.save(&dir.authority)?;
    let identity = certify(authority, Principal::Member(member), address, env.wall_ms())?;
    identity.save(&dir.identity)?;
    write_incarnation(dir, incarnation)?;
    let own = storage::Identity { cluster: authority.trust().cluster(), incarnation, member };
    let members = Members {
        voters: BTreeSet::from([member]),
        joint: None,
        peers: BTreeMap::from([(member, Peer { address: address.clone() })]),
    };
    storage::seed(env, &dir.data, own, (last, state_bytes), members).await?;
    let tls = ClientTls::new(&identity)?;
    let timeouts = Timeouts::new(proposer::ROUND_TRIP_MS);
    let peers = Arc::new(Peers::new(tls, Arc::clone(env), incarnation, timeouts));
    // How much room there must be is a setting of the process that will run.
    let disk = DiskOptions { floor_bytes: 0, reserve_bytes: 0, ..DiskOptions::DEFAULT };
    let folder = dir.data.clone();
    let round_trip_ms = proposer::ROUND_TRIP_MS;
    let data = proposer::Options { identity: own, folder, disk, round_trip_ms, build: *build };
    let service = proposer::Service::start(data, Arc::clone(env), peers).await?;
    let handle = service.handle();
    let first = Cluster::Restored { incarnation, after_ms };
    let begun = handle.propose_first(&Command::Cluster(first)).await;
    let next_job = handle.state().1.jobs.next_id();
    handle.shutdown();
    service.wait().await.map_err(RestoreError::Fatal)?;
    begun?.map_err(RestoreError::Refused)?;
    Ok(next_job)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::LeaderId;
    use yard_core::feature;

    const NOW_MS: u64 = 1_795_000_000_000;

    fn head(wall_ms: u64) -> BackupHead {
        let leader = LeaderId { term: 7, member: MemberId(3) };
        BackupHead {
            cluster: ClusterId::from_u128(5),
            incarnation: Incarnation(1),
            last: Position { leader, index: LogIndex(900) },
            wall_ms,
            version: "0.1.0".into(),
            feature_level: feature::INITIAL,
            members: vec![(MemberId(1), "a:1".into()), (MemberId(4), "b:1".into())],
            jobs: 0,
            jobs_live: 0,
            nodes: 0,
            has_secret_keys: false,
        }
    }

    #[test]
    fn one_backup_restored_twice_is_two_lives_that_share_no_number() {
        let head = head(NOW_MS - 3_600_000);
        let state = State::default();
        let first = plan(&head, &state, NOW_MS).unwrap();
        assert_eq!((first.incarnation, first.after_ms), (Incarnation(1_795_000_000), 3_600_000));
        assert_eq!(first.member, MemberId(1_795_000_000));
        assert_eq!(first.last.leader, head.last.leader);
        let second = plan(&head, &state, NOW_MS + 1_000).unwrap();
        assert!(second.incarnation > first.incarnation && second.member > first.member);
        assert_eq!(second.last.index.0 - first.last.index.0, 1 << 20);
        let later = BackupHead { incarnation: second.incarnation, last: second.last, ..head };
        let third = plan(&later, &state, NOW_MS + 2_000).unwrap();
        assert!(third.incarnation > second.incarnation && third.last > second.last);
        // One more than the life could be the number of a member that joined it.
        let behind = plan(&later, &state, NOW_MS - 60_000);
        assert!(matches!(behind, Err(RestoreError::Clock { behind_s: 62 })), "{behind:?}");
    }

    #[test]
    fn a_clock_that_is_wrong_is_refused() {
        let state = State::default();
        let behind = plan(&head(NOW_MS), &state, NOW_MS - BEHIND_MS_MAX - 1_000);
        assert!(matches!(behind, Err(RestoreError::Clock { behind_s: 601 })));
        assert!(plan(&head(NOW_MS), &state, NOW_MS - BEHIND_MS_MAX).is_ok());
        let far = plan(&head(NOW_MS), &state, u64::MAX);
        assert!(matches!(far, Err(RestoreError::Far)));
        let last = Position { index: LogIndex(u64::MAX), ..head(0).last };
        let far = plan(&BackupHead { last, ..head(NOW_MS) }, &state, NOW_MS);
        assert!(matches!(far, Err(RestoreError::Far)));
    }
}
