//! Maintains the cluster's bucket (docs/adr/storage.md). Every coordinator checks its own access,
//! and the leader deletes garbage. A *stub* is the small file that coordinators store in place of
//! an output copy whose data is an object in the bucket.
//!
//! **Invariant.** No object is deleted unless every coordinator has listed its stubs.

use crate::bucket_index;
use crate::data_dir::FIRST_INCARNATION;
use crate::limits::BUCKET_DAMAGE_CHECKS_MAX;
use crate::member::LocalCoordinator;
use crate::replication::fetch_evacuated_page;
use futures_util::future::join;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard, Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use yard_common::ErrorCode;
use yard_common::id::{JobId, MemberId};
use yard_coordinator_files::backup::{
    BackupPlan, DataKind, KEPT_IN_BUCKET_CAUSE_PREFIX, format_job_list,
};
use yard_coordinator_files::bucket::{AccessCheck, Bucket, BucketError, BucketObject, Collection};
use yard_present::text;
use yard_proto::v1;

/// The longest time between two checks of a coordinator's access.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The same after a failed check. It is shorter, since no upload is admitted meanwhile.
const FAILED_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(15);
/// One in this many checks tries all operations. The others only write, since requests cost money.
const FULL_CHECK_EVERY: u64 = 15;
/// How long an upload waits for the first check. A node waits 20 seconds for the response.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time between two garbage collections.
const COLLECTION_INTERVAL_MAX: Duration = Duration::from_secs(30 * 60);
/// The longest time until a garbage collection that has failed is tried again.
const COLLECTION_RETRY_INTERVAL_MAX: Duration = Duration::from_secs(5 * 60);
/// How long the removal of a test job waits for the bucket.
const TEST_JOB_DELETION_TIMEOUT: Duration = Duration::from_secs(10);

type CollectionError = Box<dyn Error + Send + Sync>;

/// The results of this coordinator's last access check and last garbage collection.
#[derive(Default)]
pub(crate) struct BucketHealth {
    access_problem: watch::Sender<Option<String>>,
    collection_problem: watch::Sender<Option<String>>,
    index_problem: watch::Sender<Option<String>>,
    /// The path of the object that marks a later incarnation, if the bucket has one.
    later_incarnation_marker: watch::Sender<Option<String>>,
    usage: watch::Sender<Option<v1::BucketUsage>>,
    has_checked_access: watch::Sender<bool>,
    /// Notified when a check passes after one that has failed.
    access_restored: Notify,
    /// Held during an access check, since all checks use the same objects.
    check_lock: Mutex<()>,
}

impl BucketHealth {
    /// Checks the access of the coordinator `id`, and records the result. No other check starts
    /// while the returned guard exists.
    pub(crate) async fn check_access(
        &self,
        bucket: &Bucket,
        id: MemberId,
        mut check: AccessCheck,
    ) -> Result<MutexGuard<'_, ()>, BucketError> {
        let guard = self.check_lock.lock().await;
        // Only a check of all operations can show that a problem is resolved.
        let had_problem = self.access_problem.borrow().is_some();
        if had_problem {
            check = AccessCheck::AllOperations;
        }
        let result = bucket.check_access(id, check).await;
        if had_problem && result.is_ok() {
            self.access_restored.notify_one();
        }
        record_problem(&self.access_problem, result.as_ref().err().map(ToString::to_string));
        self.has_checked_access.send_replace(true);
        result.map(|()| guard)
    }

    /// Why no upload may start. Without this check, a node would transfer a whole checkpoint again
    /// and again, only to fail at its end.
    pub(crate) async fn upload_obstacle(&self) -> Option<String> {
        let mut has_checked = self.has_checked_access.subscribe();
        if timeout(FIRST_CHECK_TIMEOUT, has_checked.wait_for(|is_done| *is_done)).await.is_err() {
            return Some("cannot use the bucket: its first check has not finished".into());
        }
        self.access_problem.borrow().clone()
    }

    /// The bucket's size after the last garbage collection, if this coordinator is the leader.
    pub(crate) fn usage(&self) -> Option<v1::BucketUsage> {
        *self.usage.borrow()
    }
}

/// The objects that stubs refer to, by name, each with its job.
type ReferencedObjects = BTreeMap<String, (BucketObject, JobId)>;

/// Maintains the bucket, if there is one, until `stop` is cancelled.
pub(crate) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    let Ok(bucket) = coordinator.output_copies.bucket() else { return stop.cancelled().await };
    let health = &coordinator.bucket_health;
    let interval = Duration::from_millis(bucket.settings.delete_after_ms / 2);
    let check_loop = async {
        for number in 0u64.. {
            let is_full_check = number.is_multiple_of(FULL_CHECK_EVERY);
            let check = if is_full_check { AccessCheck::AllOperations } else { AccessCheck::Write };
            let result = health.check_access(bucket, coordinator.id, check).await.map(drop);
            if result.is_ok() {
                check_for_restore(&coordinator, bucket).await;
            }
            bucket.clear_cache();
            let delay = if result.is_ok() { CHECK_INTERVAL_MAX } else { FAILED_CHECK_INTERVAL_MAX };
            sleep(interval.min(delay)).await;
        }
    };
    let collection_loop = async {
        // The marker keeps earlier incarnations from deleting objects. If it cannot be created now,
        // each collection tries again.
        if coordinator.incarnation > FIRST_INCARNATION {
            let _ = bucket.incarnation_age_ms(coordinator.incarnation).await;
        }
        // A new leader collects soon, so that the bucket's size is known.
        let mut delay_max = CHECK_INTERVAL_MAX;
        let mut indexed_at: Option<Instant> = None;
        loop {
            let is_due = |at: Instant| at.elapsed() >= interval.min(COLLECTION_INTERVAL_MAX);
            if coordinator.is_leader() || indexed_at.is_none_or(is_due) {
                let problem = bucket_index::maintain(&coordinator, bucket).await;
                record_problem(&health.index_problem, problem);
                indexed_at = Some(Instant::now());
            }
            // Otherwise this loop's problems would be shown for minutes after a key is corrected.
            if timeout(interval.min(delay_max), health.access_restored.notified()).await.is_ok() {
                indexed_at = None;
            }
            let mut problem = None;
            if coordinator.is_leader() {
                delay_max = COLLECTION_INTERVAL_MAX;
                problem = collect_garbage(&coordinator, bucket).await.unwrap_or_else(|error| {
                    delay_max = COLLECTION_RETRY_INTERVAL_MAX;
                    Some(format!("cannot delete old objects from the bucket: {error}"))
                });
            } else {
                delay_max = CHECK_INTERVAL_MAX;
                health.usage.send_replace(None);
            }
            record_problem(&health.collection_problem, problem.or_else(|| excess(health)));
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        ((), ()) = join(check_loop, collection_loop) => {}
    }
}

/// This coordinator's most important problem with the bucket, for `yard doctor`.
pub(crate) async fn problem(coordinator: &LocalCoordinator) -> Option<String> {
    if let Err(error) = coordinator.output_copies.bucket() {
        let has_stubs = coordinator.output_copies.has_stubs().await.unwrap_or(false);
        return has_stubs.then(|| error.to_string());
    }
    let health = &coordinator.bucket_health;
    [&health.access_problem, &health.collection_problem, &health.index_problem]
        .into_iter()
        .find_map(|problem| problem.borrow().clone())
}

/// An alarm if the bucket shows that the cluster was restored elsewhere. The coordinator keeps
/// running: a drill leaves the same marker, and so can anyone who may write to the bucket.
pub(crate) fn restore_alarm(coordinator: &LocalCoordinator) -> Option<v1::Alarm> {
    let marker = coordinator.bucket_health.later_incarnation_marker.borrow().clone()?;
    let message = format!(
        "the cluster was restored elsewhere, so jobs that are submitted here may never run. Stop \
         this coordinator; or, if that restore was a drill, delete {marker} in the bucket"
    );
    let code = ErrorCode::NotAMember.to_string();
    Some(v1::Alarm { member_id: coordinator.id.0, code, message })
}

/// Deletes the objects of a test job that was just removed. The garbage collection would keep them
/// for `bucket.delete_after`, and a restore in that time would report them as lost work.
pub(crate) async fn delete_objects_of_test_job(coordinator: &LocalCoordinator, job: JobId) {
    let Ok(bucket) = coordinator.output_copies.bucket() else { return };
    let deletion = bucket.delete_objects_of_job(coordinator.incarnation, job);
    if !matches!(timeout(TEST_JOB_DELETION_TIMEOUT, deletion).await, Ok(Ok(()))) {
        tracing::info!(%job, "the objects of a test job are left to the garbage collection");
    }
}

/// Protects the objects that a backup's stubs refer to from deletion, and records in the plan that
/// the backup does not contain those objects. Must be called before the stubs are read.
pub(crate) async fn pin_for_backup(
    coordinator: &LocalCoordinator,
    plan: &mut BackupPlan,
    scheduled_wall_ms: Option<u64>,
) {
    let mut names = Vec::new();
    let mut jobs = Vec::new();
    for item in &plan.outputs_and_logs {
        if let Some(object) = item.retention.as_ref().and_then(|record| record.object.as_ref()) {
            names.push(object.name.as_str());
            jobs.extend(&item.jobs);
        }
    }
    if names.is_empty() {
        return;
    }
    let pin = async {
        let bucket = coordinator.output_copies.bucket()?;
        bucket.pin(&names, scheduled_wall_ms).await?;
        Ok::<_, BucketError>(&bucket.settings)
    };
    match pin.await {
        Ok(settings) => {
            let cause = format!(
                "{KEPT_IN_BUCKET_CAUSE_PREFIX}{}, which keeps it for this backup for up to {} days",
                settings.url, settings.backup_days
            );
            plan.summary.omitted.add(DataKind::KeptInBucket, &cause, jobs);
        }
        Err(error) => {
            let cause = format!(
                "their data is in the bucket, and is not protected from deletion for this backup: \
                 {error}"
            );
            plan.summary.omitted.add(DataKind::Other, &cause, jobs);
        }
    }
}

/// Updates the evidence for [`restore_alarm`]. After an error, the last result stays.
async fn check_for_restore(coordinator: &LocalCoordinator, bucket: &Bucket) {
    let Ok(marker) = bucket.later_incarnation_marker(coordinator.incarnation).await else { return };
    let previous = coordinator.bucket_health.later_incarnation_marker.send_replace(marker.clone());
    if let Some(marker) = marker.filter(|_| previous.is_none()) {
        tracing::warn!(marker, "the bucket shows that the cluster was restored elsewhere");
    }
}

/// A problem if the bucket holds more than its limit. Uploads are admitted by the size of the live
/// copies alone, so backups can cause that.
fn excess(health: &BucketHealth) -> Option<String> {
    let usage = health.usage().filter(|usage| usage.total_bytes > usage.limit_bytes)?;
    Some(format!(
        "the bucket holds {}, above its limit of {}, and {} of that is kept for backups; lower \
         `bucket.backup_days`, or raise `bucket.size_mib`",
        text::bytes(usage.total_bytes),
        text::bytes(usage.limit_bytes),
        text::bytes(usage.pinned_bytes + usage.backup_bytes)
    ))
}

async fn measure_usage(
    coordinator: &LocalCoordinator,
    bucket: &Bucket,
    collection: &Collection,
) -> Result<v1::BucketUsage, BucketError> {
    let backup_bytes: u64 =
        bucket.list_backups().await?.iter().map(|backup| backup.size_bytes).sum();
    // Each coordinator has its own limit, and each object counts against two of them.
    let coordinator_count = coordinator.raft.peers().len().max(2) as u64;
    Ok(v1::BucketUsage {
        total_bytes: collection.remaining_bytes + backup_bytes,
        pinned_bytes: collection.pinned_bytes,
        backup_bytes,
        limit_bytes: (bucket.settings.bytes_max / 2).saturating_mul(coordinator_count),
    })
}

fn record_problem(slot: &watch::Sender<Option<String>>, problem: Option<String>) {
    if slot.send_replace(problem.clone()) != problem {
        match problem {
            Some(problem) => tracing::warn!(problem, "the bucket has a problem"),
            None => tracing::info!("a problem with the bucket is resolved"),
        }
    }
}

/// Deletes garbage. Returns a problem if objects that are still needed are missing or damaged.
async fn collect_garbage(
    coordinator: &LocalCoordinator,
    bucket: &Bucket,
) -> Result<Option<String>, CollectionError> {
    let listing = bucket.list_objects().await?;
    let referenced = list_referenced_objects(coordinator).await?;
    // `referenced` omits the objects of damaged stubs, but `local_names` includes them for this
    // coordinator. In a cluster with a single coordinator, no other stub protects those objects.
    let local_names = coordinator.output_copies.object_names().await?;
    let is_referenced = |name: &str| referenced.contains_key(name) || local_names.contains(name);
    let collection =
        bucket.delete_garbage(&listing, coordinator.incarnation, is_referenced).await?;
    if collection.deleted_count > 0 {
        tracing::info!(count = collection.deleted_count, "deleted old objects from the bucket");
    }
    let usage = measure_usage(coordinator, bucket, &collection).await?;
    coordinator.bucket_health.usage.send_replace(Some(usage));
    let mut objects_to_recheck: Vec<_> = referenced.into_values().collect();
    objects_to_recheck.retain(|(object, _)| !listing.has_intact(&object.name, object.size_bytes));
    // The stubs of a test job outlive its objects by a few seconds.
    let (_, state) = coordinator.raft.state();
    objects_to_recheck.retain(|(_, job)| state.jobs.contains(*job));
    objects_to_recheck.truncate(BUCKET_DAMAGE_CHECKS_MAX);
    let mut affected_jobs = BTreeSet::new();
    for (object, job) in objects_to_recheck {
        // The upload may have finished after the listing.
        if !bucket.is_intact(&object).await? {
            affected_jobs.insert(job);
        }
    }
    if let Some(error) = collection.failure.filter(|_| affected_jobs.is_empty()) {
        return Err(error.into());
    }
    Ok((!affected_jobs.is_empty()).then(|| {
        let jobs = format_job_list(&affected_jobs);
        format!("data of {jobs} is missing or damaged in the bucket {}", bucket.settings.url)
    }))
}

async fn list_referenced_objects(
    coordinator: &LocalCoordinator,
) -> Result<ReferencedObjects, CollectionError> {
    // A deposed leader may not know all coordinators.
    if !coordinator.wait_until_applied(coordinator.read_index.fetch().await?).await {
        return Err("the coordinator is stopping".into());
    }
    let membership_index = coordinator.raft.membership_index();
    let mut objects = ReferencedObjects::new();
    for id in coordinator.raft.peers().into_keys() {
        let mut cursor = None;
        loop {
            let page = fetch_evacuated_page(coordinator, id, cursor).await?;
            let Some(last_copy) = page.last() else { break };
            cursor = Some(last_copy.label.clone());
            for copy in page {
                if let Some(object) = copy.retention.object {
                    objects.insert(object.name.clone(), (object, copy.label.job));
                }
            }
        }
    }
    // If the membership has changed, the list may lack a stub. That stub could have moved to a new
    // coordinator, or to one whose stubs had already been listed.
    if coordinator.raft.membership_index() != membership_index {
        return Err("the set of coordinators has changed".into());
    }
    Ok(objects)
}
