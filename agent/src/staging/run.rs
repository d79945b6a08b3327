//! Runs the stages that the driver requests. Different assignments are staged concurrently, and the
//! stages of one assignment run in sequence, except those that fetch in the background.
//!
//! A stage *fetches* its data before the shim starts, *saves* what the ranks wrote after they have
//! exited, and finally *releases* the data.

use super::chain;
use super::{
    Stage, StageContext, StageFuture, StagedAssignment, outputs, prefetch, stages_of,
    unpreserved_model,
};
use crate::driver::{StageRequest, StartFailure};
use futures_util::future::join;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::secret_files;
use yard_agent_base::shim_dir::SHIM_INPUT_FILE;
use yard_agent_shim::launch::ShimInput;
use yard_agent_sys as sys;
use yard_agent_volumes::mounts;
use yard_common::cause::PrepareStep;
use yard_core::agent::AssignmentId;
use yard_runtime::shutdown::CancellationToken;

/// A stage that takes longer is reported as slow.
const SLOW_STAGE_THRESHOLD: Duration = Duration::from_millis(500);
/// If the copies of outputs take longer, the attempt's resources are released meanwhile. That costs
/// a Raft command, which a quick copy must not.
const SLOW_COPY_THRESHOLD: Duration = Duration::from_secs(1);
/// If a background stage takes this much longer, the job's Python packages are installed meanwhile.
const PACKAGE_PREFETCH_DELAY: Duration = Duration::from_secs(2);

/// Runs until `stop` is cancelled. Unfinished work is repeated when the agent restarts.
pub(crate) async fn run(
    context: Arc<StageContext>,
    mut request_rx: mpsc::Receiver<StageRequest>,
    stop: CancellationToken,
) {
    super::servers::adopt(&context);
    let paths = context.paths.clone();
    let agent_executable = context.agent_executable.clone();
    let mut runner = StageRunner {
        context,
        tokio_tasks: JoinSet::new(),
        fetches: BTreeMap::new(),
        saves: BTreeMap::new(),
    };
    runner.tokio_tasks.spawn(super::copy_queue::run(runner.context.clone()));
    runner.tokio_tasks.spawn(async move {
        let secret_sweep_paths = paths.clone();
        let sweep_secrets = move || {
            secret_files::remove_all_except(secret_sweep_paths.root(), |id| {
                secret_sweep_paths.shim_dir(id).exists()
            })
        };
        // Remove the secrets and mounts of assignments that this agent does not know.
        let _ = tokio::task::spawn_blocking(sweep_secrets).await;
        mounts::clean_up_leftovers(&paths, &agent_executable).await;
    });
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Some(request) = request_rx.recv() => runner.handle_request(request),
            Some(result) = runner.tokio_tasks.join_next() => {
                if let Err(error) = result && let Ok(panic) = error.try_into_panic() {
                    std::panic::resume_unwind(panic);
                }
            }
        }
    }
    runner.tokio_tasks.shutdown().await;
    runner.context.servers.stop();
}

struct StageRunner {
    context: Arc<StageContext>,
    tokio_tasks: JoinSet<()>,
    fetches: BTreeMap<AssignmentId, FetchHandle>,
    saves: BTreeMap<AssignmentId, SaveHandle>,
}

/// Controls the Tokio task that saves an assignment's data.
struct SaveHandle {
    /// The deadline of the stages. A later request can only move it earlier.
    deadline_tx: watch::Sender<Instant>,
    /// Ends the wait for the copies of outputs, which has no deadline.
    end_copy_wait: CancellationToken,
}

/// Controls the Tokio task that fetches an assignment's data.
struct FetchHandle {
    cancel: CancellationToken,
    /// Closes when the Tokio task has exited.
    done_rx: oneshot::Receiver<()>,
}

impl StageRunner {
    fn handle_request(&mut self, request: StageRequest) {
        let context = self.context.clone();
        match request {
            StageRequest::Fetch(id) => {
                let cancel = CancellationToken::new();
                let (done_tx, done_rx) = oneshot::channel();
                self.fetches.insert(id, FetchHandle { cancel: cancel.clone(), done_rx });
                self.tokio_tasks.spawn(async move {
                    let _done_tx = done_tx;
                    let Some(outcome) = cancel.run_until_cancelled(fetch(&context, id)).await
                    else {
                        return;
                    };
                    let (staged, outcome) = match outcome {
                        Ok(staged) => (Some(staged), Ok(())),
                        Err(failure) => (None, Err(failure)),
                    };
                    // An error means that the driver has stopped.
                    let _ = context.driver.report_fetch_result(id, outcome).await;
                    if let Some(staged) = staged {
                        let watches = join(
                            unpreserved_model::watch(&staged),
                            chain::save_before_long_tasks(&staged),
                        );
                        cancel.run_until_cancelled(watches).await;
                    }
                });
            }
            StageRequest::Save { id, timeout_ms } => {
                let deadline = Instant::now() + Duration::from_millis(timeout_ms);
                if let Some(SaveHandle { deadline_tx, .. }) = self.saves.get(&id) {
                    deadline_tx.send_modify(|current| *current = deadline.min(*current));
                    return;
                }
                let (deadline_tx, deadline_rx) = watch::channel(deadline);
                let end_copy_wait = CancellationToken::new();
                let save = save(context.clone(), id, deadline_rx, end_copy_wait.clone());
                self.saves.insert(id, SaveHandle { deadline_tx, end_copy_wait });
                self.tokio_tasks.spawn(async move {
                    let _ = context.driver.report_save_result(id, save.await).await;
                });
            }
            StageRequest::EndCopyWait(id) => {
                self.saves.get(&id).inspect(|save| save.end_copy_wait.cancel());
            }
            StageRequest::Release(id) => {
                self.saves.remove(&id).inspect(|save| save.end_copy_wait.cancel());
                let active_fetch = self.fetches.remove(&id);
                self.tokio_tasks.spawn(async move {
                    if let Some(FetchHandle { cancel, done_rx }) = active_fetch {
                        cancel.cancel();
                        // Nothing is ever sent: the channel closes when the Tokio task exits.
                        let _ = done_rx.await;
                    }
                    release(&context, id).await;
                    let _ = context.driver.report_staged_data_released(id).await;
                });
            }
        }
    }
}

/// Creates the account of the job's user if needed, and calls `fetch` on each stage of an
/// assignment.
async fn fetch(
    context: &Arc<StageContext>,
    id: AssignmentId,
) -> Result<StagedAssignment, StartFailure> {
    let staged = load_assignment(context, id)?;
    ensure_account(&staged).await?;
    let started_wall_ms = sys::wall_ms();
    let (background_stages, stages): (Vec<_>, Vec<_>) =
        stages_of(&staged.launch).partition(|stage| stage.fetches_in_background());
    let background_done = CancellationToken::new();
    let background = async {
        for stage in &background_stages {
            stage.fetch(&staged).await?;
        }
        background_done.cancel();
        Ok(())
    };
    let foreground = async {
        for stage in stages {
            fetch_stage(&staged, stage).await?;
        }
        if let Some(stage) = background_stages.first()
            && timeout(SLOW_STAGE_THRESHOLD, background_done.cancelled()).await.is_err()
        {
            let _ = context.driver.report_slow_stage(id, stage.name(), started_wall_ms).await;
            if timeout(PACKAGE_PREFETCH_DELAY, background_done.cancelled()).await.is_err() {
                prefetch::install_packages_early(&staged).await?;
            }
        }
        Ok(())
    };
    tokio::try_join!(background, foreground)?;
    Ok(staged)
}

async fn fetch_stage(staged: &StagedAssignment, stage: &dyn Stage) -> Result<(), StartFailure> {
    let started_wall_ms = sys::wall_ms();
    let mut stage_fetch = stage.fetch(staged);
    if let Ok(outcome) = timeout(SLOW_STAGE_THRESHOLD, &mut stage_fetch).await {
        return outcome;
    }
    let id = staged.shim_input.id;
    let _ = staged.context.driver.report_slow_stage(id, stage.name(), started_wall_ms).await;
    stage_fetch.await
}

/// Creates the account of the job's user, if this node creates accounts. The account must exist
/// before the stages run, because they give it ownership of files.
pub(super) async fn ensure_account(staged: &StagedAssignment) -> Result<(), StartFailure> {
    let login = staged.shim_input.assignment.login.as_ref();
    if let Some((accounts, login)) = staged.context.accounts.as_ref().zip(login) {
        let account_failure = |reason| StartFailure { step: PrepareStep::Account, reason };
        accounts.ensure_account(login).await.map_err(account_failure)?;
    }
    Ok(())
}

/// Calls `save` on each stage of an assignment, in reverse order, and then waits for the copies of
/// its outputs. Returns messages that describe any lost data.
async fn save(
    context: Arc<StageContext>,
    id: AssignmentId,
    mut deadline_rx: watch::Receiver<Instant>,
    end_copy_wait: CancellationToken,
) -> Vec<String> {
    // If the shim's input is unreadable, nothing was fetched and nothing ran.
    let Ok(staged) = load_assignment(&context, id) else { return Vec::new() };
    let mut all_losses = Vec::new();
    for stage in stages_of(&staged.launch).rev() {
        match save_until_deadline(stage.save(&staged), &mut deadline_rx).await {
            Some(losses) => all_losses.extend(losses),
            None => {
                stage.on_save_timeout(&staged);
                let loss = format!("{}: timed out before everything was saved", stage.name());
                all_losses.extend(stage.must_finish_save().then_some(loss));
            }
        }
    }
    if !all_losses.is_empty() {
        all_losses.extend(super::unsaved_files::keep(&staged).await);
    } else if outputs::needs_copies(&staged.launch) {
        let result = end_copy_wait.run_until_cancelled(wait_for_copies(&staged)).await;
        all_losses.extend(result.and_then(Result::err));
    }
    all_losses
}

/// Waits until the outputs have their second copy. Reports the wait to the driver if it is slow.
async fn wait_for_copies(staged: &StagedAssignment) -> Result<(), String> {
    let since_wall_ms = sys::wall_ms();
    let driver = &staged.context.driver;
    let report = |reason| driver.report_copy_wait(staged.shim_input.id, reason, since_wall_ms);
    let (reason_tx, mut reason_rx) = watch::channel("the upload is in progress".to_string());
    let on_status = |reason| drop(reason_tx.send_replace(reason));
    let report_reasons = async {
        sleep(SLOW_COPY_THRESHOLD).await;
        loop {
            let reason = reason_rx.borrow_and_update().clone();
            let _ = report(reason).await;
            // The sender outlives this future.
            let _ = reason_rx.changed().await;
        }
    };
    let attempts = chain::attempts_with_files(staged);
    let result = tokio::select! {
        result = outputs::wait_for_copies(staged, &attempts, &on_status) => result,
        never = report_reasons => never,
    };
    if let Err(reason) = &result {
        // A loss that follows this report is that of a copy, so the task is not run again.
        let _ = report(reason.clone()).await;
    }
    result
}

/// Runs one stage's save. Returns `None` if it was cancelled at the deadline.
async fn save_until_deadline(
    stage_save: StageFuture<'_, Vec<String>>,
    deadline_rx: &mut watch::Receiver<Instant>,
) -> Option<Vec<String>> {
    tokio::select! {
        // A stage with nothing to save loses nothing, even if the deadline has already passed.
        biased;
        losses = stage_save => Some(losses),
        () = wait_for_deadline(deadline_rx) => None,
    }
}

/// Waits for a deadline that may be moved earlier.
async fn wait_for_deadline(deadline_rx: &mut watch::Receiver<Instant>) {
    loop {
        let deadline = *deadline_rx.borrow_and_update();
        tokio::select! {
            () = sleep_until(deadline) => return,
            Ok(()) = deadline_rx.changed() => {}
        }
    }
}

/// Calls `release` on each stage of an assignment, in reverse order.
async fn release(context: &Arc<StageContext>, id: AssignmentId) {
    // If the shim's input is unreadable, nothing was fetched.
    let Ok(staged) = load_assignment(context, id) else { return };
    for stage in stages_of(&staged.launch).rev() {
        stage.release(&staged).await;
    }
}

pub(super) fn load_assignment(
    context: &Arc<StageContext>,
    id: AssignmentId,
) -> Result<StagedAssignment, StartFailure> {
    let shim_dir = context.paths.shim_dir(id);
    let load_result = read_shim_input(&shim_dir)
        .and_then(|shim_input| Ok((shim_input.assignment.launch_spec()?, shim_input)));
    let (launch, shim_input) = load_result
        .map_err(|error| StartFailure { step: error.step(), reason: error.to_string() })?;
    Ok(StagedAssignment { shim_input, launch, shim_dir, context: context.clone() })
}

fn read_shim_input(shim_dir: &Path) -> Result<ShimInput, PrepareError> {
    let bytes = std::fs::read(shim_dir.join(SHIM_INPUT_FILE));
    ShimInput::from_bytes(
        &bytes.map_err(|error| PrepareError::UnreadableShimInput(error.to_string()))?,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test(start_paused = true)]
    async fn a_stage_with_nothing_to_save_does_not_time_out_after_the_deadline() {
        let (_deadline_tx, mut deadline_rx) =
            watch::channel(Instant::now() + Duration::from_secs(1));
        let stalled_save = Box::pin(pending::<Vec<String>>());
        assert_eq!(save_until_deadline(stalled_save, &mut deadline_rx).await, None);
        // Repeat, since a random choice between the result and the deadline could pass by chance.
        for _ in 0..64 {
            let empty_save = Box::pin(ready(Vec::<String>::new()));
            assert_eq!(save_until_deadline(empty_save, &mut deadline_rx).await, Some(Vec::new()));
        }
    }
}
