//! Runs the stages that the driver requests: assignments concurrently, and the stages of each in
//! sequence.

use super::{Context, StagedAssignment, stages_of};
use crate::driver::{PreflightFailure, StageOrder};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::secret_files;
use yard_agent_base::shim_dir::DETAIL;
use yard_agent_shim::launch::Orders;
use yard_agent_sys as sys;
use yard_agent_volumes::mounts;
use yard_common::cause::PrepareStep;
use yard_core::agent::AssignmentId;
use yard_runtime::shutdown::CancellationToken;

/// A stage that takes longer is reported as slow.
const SLOW_STAGE: Duration = Duration::from_millis(500);

/// Runs until `stop` is cancelled. The next agent repeats any unfinished work.
pub(crate) async fn run(
    context: Arc<Context>,
    mut request_rx: mpsc::Receiver<StageOrder>,
    stop: CancellationToken,
) {
    let paths = context.paths.clone();
    let program = context.program.clone();
    let mut runner = Runner {
        context,
        tasks: JoinSet::new(),
        fetching: BTreeMap::new(),
        saving: BTreeMap::new(),
    };
    runner.tasks.spawn(super::copy_queue::run(runner.context.clone()));
    runner.tasks.spawn(async move {
        let secret_sweep_paths = paths.clone();
        let sweep_secrets = move || {
            secret_files::sweep(secret_sweep_paths.root(), |id| {
                secret_sweep_paths.shim(id).exists()
            })
        };
        // Both sweeps remove leftovers of assignments that this agent does not know.
        let _ = tokio::task::spawn_blocking(sweep_secrets).await;
        mounts::sweep(&paths, &program).await;
    });
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Some(request) = request_rx.recv() => runner.start_order(request),
            Some(result) = runner.tasks.join_next() => {
                if let Err(error) = result && let Ok(panic) = error.try_into_panic() {
                    std::panic::resume_unwind(panic);
                }
            }
        }
    }
    runner.tasks.shutdown().await;
}

struct Runner {
    context: Arc<Context>,
    tasks: JoinSet<()>,
    /// For each fetch, a token that cancels it, and a channel that closes when its Tokio task has
    /// exited.
    fetching: BTreeMap<AssignmentId, (CancellationToken, oneshot::Receiver<()>)>,
    saving: BTreeMap<AssignmentId, watch::Sender<Instant>>,
}

impl Runner {
    fn start_order(&mut self, request: StageOrder) {
        let context = self.context.clone();
        match request {
            StageOrder::Fetch(id) => {
                let cancel = CancellationToken::new();
                let (done_tx, done_rx) = oneshot::channel();
                self.fetching.insert(id, (cancel.clone(), done_rx));
                self.tasks.spawn(async move {
                    let _done_tx = done_tx;
                    tokio::select! {
                        () = cancel.cancelled() => {}
                        outcome = fetch(&context, id) => {
                            // An error means that the driver has stopped.
                            let _ = context.driver.fetched(id, outcome).await;
                        }
                    }
                });
            }
            StageOrder::Save { id, within_ms: timeout_ms } => {
                let deadline = Instant::now() + Duration::from_millis(timeout_ms);
                if let Some(deadline_tx) = self.saving.get(&id) {
                    deadline_tx.send_modify(|current| *current = deadline.min(*current));
                    return;
                }
                let (deadline_tx, deadline_rx) = watch::channel(deadline);
                self.saving.insert(id, deadline_tx);
                self.tasks.spawn(async move {
                    let losses = save(&context, id, deadline_rx).await;
                    let _ = context.driver.saved(id, losses).await;
                });
            }
            StageOrder::Release(id) => {
                self.saving.remove(&id);
                let active_fetch = self.fetching.remove(&id);
                self.tasks.spawn(async move {
                    if let Some((cancel, done_rx)) = active_fetch {
                        cancel.cancel();
                        // Nothing is ever sent: the channel closes when the Tokio task exits.
                        let _ = done_rx.await;
                    }
                    release(&context, id).await;
                    let _ = context.driver.stages_released(id).await;
                });
            }
        }
    }
}

async fn fetch(context: &Arc<Context>, id: AssignmentId) -> Result<(), PreflightFailure> {
    let staged = load_assignment(context, id)?;
    // Create the account first, because stages make it the owner of files.
    if let (Some(accounts), Some(login)) = (&context.accounts, &staged.orders.assignment.login) {
        let account_failure = |reason| PreflightFailure { step: PrepareStep::Account, why: reason };
        accounts.ensure(login).await.map_err(account_failure)?;
    }
    for stage in stages_of(&staged.launch) {
        let started_wall_ms = sys::wall_ms();
        let mut stage_fetch = stage.fetch(&staged);
        match timeout(SLOW_STAGE, &mut stage_fetch).await {
            Ok(outcome) => outcome?,
            Err(_) => {
                let _ = context.driver.stage_slow(id, stage.name(), started_wall_ms).await;
                stage_fetch.await?;
            }
        }
    }
    Ok(())
}

/// Runs the stages' saves. Returns messages that describe any lost data.
async fn save(
    context: &Arc<Context>,
    id: AssignmentId,
    mut deadline_rx: watch::Receiver<Instant>,
) -> Vec<String> {
    // If the shim's input is unreadable, nothing was fetched and nothing ran.
    let Ok(staged) = load_assignment(context, id) else { return Vec::new() };
    let mut all_losses = Vec::new();
    for stage in stages_of(&staged.launch).rev() {
        tokio::select! {
            losses = stage.save(&staged) => all_losses.extend(losses),
            () = wait_for_deadline(&mut deadline_rx) => {
                stage.save_timed_out(&staged);
                all_losses.push(format!("{}: timed out before everything was saved", stage.name()));
            }
        }
    }
    all_losses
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

async fn release(context: &Arc<Context>, id: AssignmentId) {
    // If the shim's input is unreadable, nothing was fetched.
    let Ok(staged) = load_assignment(context, id) else { return };
    for stage in stages_of(&staged.launch).rev() {
        stage.release(&staged).await;
    }
}

fn load_assignment(
    context: &Arc<Context>,
    id: AssignmentId,
) -> Result<StagedAssignment, PreflightFailure> {
    let shim_dir = context.paths.shim(id);
    let loaded = read_orders(&shim_dir)
        .and_then(|shim_input| Ok((shim_input.assignment.launch_spec()?, shim_input)));
    let (launch, shim_input) =
        loaded.map_err(|error| PreflightFailure { step: error.step(), why: error.to_string() })?;
    Ok(StagedAssignment {
        orders: shim_input,
        launch,
        shim_path: shim_dir,
        context: context.clone(),
    })
}

fn read_orders(shim_dir: &Path) -> Result<Orders, PrepareError> {
    let bytes = std::fs::read(shim_dir.join(DETAIL));
    Orders::from_bytes(&bytes.map_err(|error| PrepareError::Details(error.to_string()))?)
}
