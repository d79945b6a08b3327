//! Runs the stages that the driver orders: assignments concurrently, and the stages of each in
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
    mut orders: mpsc::Receiver<StageOrder>,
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
        let sweep_paths = paths.clone();
        let sweep =
            move || secret_files::sweep(sweep_paths.root(), |id| sweep_paths.shim(id).exists());
        // Both sweeps remove leftovers of assignments that this agent does not know.
        let _ = tokio::task::spawn_blocking(sweep).await;
        mounts::sweep(&paths, &program).await;
    });
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Some(order) = orders.recv() => runner.start_order(order),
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
    /// For each fetch, a token that cancels it, and a channel that closes when its task has exited.
    fetching: BTreeMap<AssignmentId, (CancellationToken, oneshot::Receiver<()>)>,
    /// The deadline of each save.
    saving: BTreeMap<AssignmentId, watch::Sender<Instant>>,
}

impl Runner {
    fn start_order(&mut self, order: StageOrder) {
        let context = self.context.clone();
        match order {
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
            StageOrder::Save { id, within_ms } => {
                let deadline = Instant::now() + Duration::from_millis(within_ms);
                if let Some(deadline_tx) = self.saving.get(&id) {
                    deadline_tx.send_modify(|current| *current = deadline.min(*current));
                    return;
                }
                let (deadline_tx, deadline) = watch::channel(deadline);
                self.saving.insert(id, deadline_tx);
                self.tasks.spawn(async move {
                    let lost = save(&context, id, deadline).await;
                    let _ = context.driver.saved(id, lost).await;
                });
            }
            StageOrder::Release(id) => {
                self.saving.remove(&id);
                let fetching = self.fetching.remove(&id);
                self.tasks.spawn(async move {
                    if let Some((cancel, done_rx)) = fetching {
                        cancel.cancel();
                        // Nothing is ever sent: the channel closes when the task exits.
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
        let failure = |why| PreflightFailure { step: PrepareStep::Account, why };
        accounts.ensure(login).await.map_err(failure)?;
    }
    for stage in stages_of(&staged.launch) {
        let since_ms = sys::wall_ms();
        let mut pending = stage.fetch(&staged);
        match timeout(SLOW_STAGE, &mut pending).await {
            Ok(outcome) => outcome?,
            Err(_) => {
                let _ = context.driver.stage_slow(id, stage.name(), since_ms).await;
                pending.await?;
            }
        }
    }
    Ok(())
}

/// Runs the save stages. Returns a message for each loss.
async fn save(
    context: &Arc<Context>,
    id: AssignmentId,
    mut deadline: watch::Receiver<Instant>,
) -> Vec<String> {
    // Without readable orders, nothing was fetched and nothing ran.
    let Ok(staged) = load_assignment(context, id) else { return Vec::new() };
    let mut lost = Vec::new();
    for stage in stages_of(&staged.launch).rev() {
        tokio::select! {
            losses = stage.save(&staged) => lost.extend(losses),
            () = wait_for_deadline(&mut deadline) => {
                stage.save_timed_out(&staged);
                lost.push(format!("{}: timed out before everything was saved", stage.name()));
            }
        }
    }
    lost
}

/// Waits for a deadline that may be moved earlier.
async fn wait_for_deadline(deadline: &mut watch::Receiver<Instant>) {
    loop {
        let current = *deadline.borrow_and_update();
        tokio::select! {
            () = sleep_until(current) => return,
            Ok(()) = deadline.changed() => {}
        }
    }
}

async fn release(context: &Arc<Context>, id: AssignmentId) {
    // Without readable orders, nothing was fetched.
    let Ok(staged) = load_assignment(context, id) else { return };
    for stage in stages_of(&staged.launch).rev() {
        stage.release(&staged).await;
    }
}

fn load_assignment(
    context: &Arc<Context>,
    id: AssignmentId,
) -> Result<StagedAssignment, PreflightFailure> {
    let shim_path = context.paths.shim(id);
    let loaded =
        read_orders(&shim_path).and_then(|orders| Ok((orders.assignment.launch_spec()?, orders)));
    let (launch, orders) =
        loaded.map_err(|error| PreflightFailure { step: error.step(), why: error.to_string() })?;
    Ok(StagedAssignment { orders, launch, shim_path, context: context.clone() })
}

fn read_orders(shim_path: &Path) -> Result<Orders, PrepareError> {
    let bytes = std::fs::read(shim_path.join(DETAIL));
    Orders::from_bytes(&bytes.map_err(|error| PrepareError::Details(error.to_string()))?)
}
