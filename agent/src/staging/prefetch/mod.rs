//! Fetches a job's code, image and Python packages while this node is its spare
//! (docs/adr/failures.md).
//!
//! The leader sends the assignment that the spare would run. The agent runs that assignment's
//! stages and some of its prepare steps. They fill the node's caches, where the real assignment
//! later finds the data.
//!
//! **Invariants:** a prefetch reports its status to neither the driver nor the leader, so its
//! failure does not affect the job or the node. No process, secret or directory of a prefetch
//! remains once the node is no longer the spare, or once the next agent has started.

mod packages;

use super::code::CodeStage;
use super::image::ImageStage;
use super::packages::PackagesStage;
use super::run::ensure_account;
use super::secrets::SecretsStage;
use super::{Stage, StageContext, StagedAssignment};
use crate::driver::StartFailure;
use crate::driver::write_shim_input;
use crate::limits::PREFETCH_TRIES_MAX;
use crate::session::SpareAssignmentMap;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;
use yard_agent_base::disk;
use yard_agent_base::paths::parse_spare_tag;
use yard_agent_base::tree::{self, RemoveOutcome};
use yard_agent_shim::launch::{AssignmentDetails, ShimInput};
use yard_common::id::AttemptNumber;
use yard_core::agent::{AssignmentId, Chain, Isolation};
use yard_core::launch::{LaunchSpec, LogSettings};
use yard_runtime::backoff::Backoff;
use yard_runtime::shutdown::CancellationToken;

/// The shortest and the longest delay before a failed prefetch is retried.
const RETRY_DELAY_MS_MIN: u64 = 30_000;
const RETRY_DELAY_MS_MAX: u64 = 600_000;

/// Prefetches the data of the assignments in `spare_rx`, until `stop` is cancelled.
pub(crate) async fn run(
    context: Arc<StageContext>,
    mut spare_rx: watch::Receiver<SpareAssignmentMap>,
    stop: CancellationToken,
) {
    clean_up_leftovers(&context, &stop).await;
    let mut tokio_tasks = JoinSet::new();
    // An entry stays until its cleanup is done, so that two prefetches never share a directory.
    let mut release_tokens: BTreeMap<AssignmentId, CancellationToken> = BTreeMap::new();
    while !stop.is_cancelled() {
        let assignments = spare_rx.borrow_and_update().clone();
        let obsolete = release_tokens.iter().filter(|(id, _)| !assignments.contains_key(id));
        obsolete.for_each(|(_, release)| release.cancel());
        for (id, details) in assignments {
            release_tokens.entry(id).or_insert_with(|| {
                let release = stop.child_token();
                let prefetch = Prefetch {
                    context: context.clone(),
                    id,
                    release: release.clone(),
                    stop: stop.clone(),
                };
                tokio_tasks.spawn(prefetch.run_until_released(details));
                release
            });
        }
        tokio::select! {
            () = stop.cancelled() => {}
            Ok(()) = spare_rx.changed() => {}
            Some(result) = tokio_tasks.join_next() => match result {
                Ok(id) => drop(release_tokens.remove(&id)),
                Err(error) => tracing::error!(%error, "a prefetch panicked"),
            },
        }
    }
    while tokio_tasks.join_next().await.is_some() {}
}

/// Installs the packages of an assignment that is still being staged, so that its shim finds them
/// in the cache. If that fails, the shim tries again and reports the cause.
pub(super) async fn install_packages_early(staged: &StagedAssignment) -> Result<(), StartFailure> {
    if staged.launch.package_file.is_none() {
        return Ok(());
    }
    let (release, stop) = Default::default();
    let prefetch =
        Prefetch { context: staged.context.clone(), id: staged.shim_input.id, release, stop };
    let _cancel_on_drop = prefetch.release.clone().drop_guard();
    let details = staged.shim_input.assignment.clone();
    // Its own Tokio task cleans up even if the assignment is released meanwhile.
    let _ = tokio::spawn(async move {
        let _ = prefetch.fetch(&details).await;
        remove_directory(prefetch.context.paths.spare_dir(prefetch.id), &prefetch.stop).await;
    })
    .await;
    // The cleanup has removed the assignment's secrets.
    if SecretsStage.applies_to(&staged.launch) { SecretsStage.fetch(staged).await } else { Ok(()) }
}

/// The prefetch for one assignment.
struct Prefetch {
    context: Arc<StageContext>,
    id: AssignmentId,
    /// Cancelled once the node is no longer the spare, or the agent stops.
    release: CancellationToken,
    /// Cancelled once the agent stops. The next agent then finishes the cleanup.
    stop: CancellationToken,
}

impl Prefetch {
    /// Fetches the data, with retries. Then keeps the prefetch's directory, which protects the data
    /// from eviction, until `release` is cancelled. Returns the assignment's id.
    async fn run_until_released(self, details: AssignmentDetails) -> AssignmentId {
        let job = details.job;
        let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
        for remaining_try_count in (0..PREFETCH_TRIES_MAX).rev() {
            match self.fetch(&details).await {
                _ if self.release.is_cancelled() => break,
                Ok(()) => {
                    tracing::info!(%job, "prefetched the job's data as a spare");
                    break;
                }
                Err(cause) => tracing::warn!(
                    %job,
                    cause,
                    remaining_try_count,
                    "cannot prefetch the job's data as a spare"
                ),
            }
            let delay = sleep(backoff.next_delay(rand::random()));
            if self.release.run_until_cancelled(delay).await.is_none() {
                break;
            }
        }
        self.release.cancelled().await;
        remove_directory(self.context.paths.spare_dir(self.id), &self.stop).await;
        self.id
    }

    /// Tries once to fetch all data.
    async fn fetch(&self, details: &AssignmentDetails) -> Result<(), String> {
        if let Some(shortage) = disk::detect_shortage(self.context.paths.root()) {
            return Err(format!("the node's disk has too few free {shortage}"));
        }
        let staged = self.create_staged_assignment(details)?;
        self.until_released(async { ensure_account(&staged).await.map_err(|error| error.reason) })
            .await?;
        // The image and the code do not depend on each other.
        let code_result = self.fetch_stage(&CodeStage, &staged).await;
        let image_result = self.fetch_stage(&ImageStage, &staged).await;
        code_result?;
        if staged.launch.package_file.is_some() {
            let install_result = packages::install(self, &staged).await;
            PackagesStage.release(&staged).await;
            packages::clean_up(&self.context, self.id, &self.stop).await;
            install_result?;
        }
        image_result
    }

    /// Creates the directory of the prefetch, with the input that a shim would have.
    fn create_staged_assignment(
        &self,
        details: &AssignmentDetails,
    ) -> Result<StagedAssignment, String> {
        let launch =
            without_shared_paths(details.launch_spec().map_err(|error| error.to_string())?);
        // No task runs, but the prepare steps need one for their environment variables.
        let task_index = 0;
        let shim_input = ShimInput {
            id: self.id,
            chain: Chain::of_one_task(task_index, AttemptNumber(1)),
            isolation: Isolation::Strict,
            assignment: AssignmentDetails { launch: Some(launch.clone()), ..details.clone() },
            settings: self.context.driver.node_settings.clone(),
            lease_excess_ms: 0,
        };
        let shim_dir = self.context.paths.spare_dir(self.id);
        write_shim_input(&shim_dir, &shim_input)
            .map_err(|error| format!("cannot write to {}: {error}", shim_dir.display()))?;
        Ok(StagedAssignment { shim_input, launch, shim_dir, context: self.context.clone() })
    }

    async fn fetch_stage(
        &self,
        stage: &dyn Stage,
        staged: &StagedAssignment,
    ) -> Result<(), String> {
        if !stage.applies_to(&staged.launch) {
            return Ok(());
        }
        self.until_released(async { stage.fetch(staged).await.map_err(|error| error.reason) }).await
    }

    async fn until_released(
        &self,
        work: impl Future<Output = Result<(), String>>,
    ) -> Result<(), String> {
        let result = self.release.run_until_cancelled(work).await;
        result.unwrap_or_else(|| Err("the node is no longer a spare".into()))
    }
}

/// Removes the volumes, inputs, outputs and other paths to shared files from a launch spec. A spare
/// must not touch the files of the running attempt.
fn without_shared_paths(launch: LaunchSpec) -> LaunchSpec {
    let logs = LogSettings { export_dir: None, ..launch.logs.clone() };
    LaunchSpec {
        mounts: Vec::new(),
        inputs: Vec::new(),
        outputs: Vec::new(),
        checkpoint: None,
        worker: None,
        logs,
        ..launch
    }
}

/// Removes the processes and files of an earlier agent's prefetches.
async fn clean_up_leftovers(context: &StageContext, stop: &CancellationToken) {
    let entries = std::fs::read_dir(context.paths.shim_dirs_root()).into_iter().flatten().flatten();
    let ids: Vec<AssignmentId> =
        entries.filter_map(|entry| parse_spare_tag(entry.file_name().to_str()?)).collect();
    for id in ids {
        packages::clean_up(context, id, stop).await;
        remove_directory(context.paths.spare_dir(id), stop).await;
    }
}

/// Removes a directory that a job may have written to, unless the agent stops first.
async fn remove_directory(path: PathBuf, stop: &CancellationToken) {
    let stop = stop.clone();
    let remove = move || {
        if let RemoveOutcome::Failed(cause) = tree::remove(&path, &mut || !stop.is_cancelled()) {
            tracing::warn!(path = %path.display(), cause, "cannot remove the files of a prefetch");
        }
    };
    if let Err(error) = spawn_blocking(remove).await {
        tracing::warn!(%error, "the removal of a prefetch's files was interrupted");
    }
}
