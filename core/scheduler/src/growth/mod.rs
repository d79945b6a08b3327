//! The growth of managed pools: which machines the waiting jobs need (docs/adr/autoscaling.md).
//!
//! A [`forecast()`] considers the jobs in the same order as [`plan`](crate::plan), and uses the
//! same code for quotas, placement and holds. If a task does not fit, the forecast adds the fewest
//! nodes that let it start: machines that are starting, then draining ones, then new ones.
//!
//! - `supply`: whether a pool's machine shapes suit a job, and whether the pool can order now
//! - `candidates`: the machine shapes that may be ordered for a job, to show their prices
//! - `world`: a copy of the state with a latent node for each machine that may become available
//! - `turns`: the loop that gives nodes or holds to repairs, jobs and spares, one after another
//! - `grow`: the choice of machines for one task

mod candidates;
mod grow;
pub(crate) mod supply;
mod turns;
mod world;

pub use candidates::{CandidateShape, candidate_shapes};
pub use supply::check_pools_can_provide;

use crate::cache::Cache;
use crate::job_classes::ClassKey;
use crate::{Round, SchedulerInputs, WorkBudget};
use std::collections::{BTreeMap, BTreeSet};
use turns::Forecaster;
use world::ForecastWorld;
use yard_common::Amounts;
use yard_common::id::{JobId, MachineId, PoolId, WorkspaceId};
use yard_core::fit::Unfit;
use yard_core::provision::{BudgetKey, GangFailures, Offering, OfferingBackoff, ProviderError};
use yard_core::state::{State, Timer};

/// The machines that the waiting jobs need from the managed pools.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// Machines to order, most urgent first.
    pub orders: Vec<NewMachines>,
    /// Existing machines that waiting jobs will use.
    pub needed_machines: BTreeSet<MachineId>,
    /// The needed machines that are draining because they were idle. Their drain should be
    /// cancelled.
    pub machines_to_undrain: Vec<MachineId>,
    /// The reasons why each job waits, for the jobs that the forecast examined.
    waits: BTreeMap<JobId, Vec<PoolWait>>,
    /// For each job class, the first job that could not be placed. The forecast skips the later
    /// jobs of the class, which wait for the same causes.
    first_blocked_jobs: BTreeMap<ClassKey, JobId>,
}

/// Machines to order, all of one shape in one zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewMachines {
    /// The machines' pool.
    pub pool: PoolId,
    /// The machines' shape and zone.
    pub offering: Offering,
    /// The number of machines.
    pub count: u32,
    /// The job whose gang needs all of these machines. `None` if each machine is useful alone.
    pub gang_job: Option<JobId>,
    /// The workspace of the jobs that need the machines.
    pub workspace: WorkspaceId,
}

/// Why a job waits in one managed pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolWait {
    /// The pool.
    pub pool: PoolId,
    /// The cause.
    pub cause: WaitCause,
}

/// The machines that a job waits for, or why a pool orders none for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitCause {
    /// Machines are starting, or about to be ordered.
    AwaitingMachines {
        /// The number of machines.
        count: u32,
        /// The cluster time at which the first machine was ordered or rebooted. `None` if none is
        /// ordered yet.
        requested_at_ms: Option<u64>,
        /// The error of a call that the provider is retrying.
        retried_error: Option<ProviderError>,
    },
    /// The job might not fit this machine shape, so the pool first starts one machine to measure
    /// the shape's real resources.
    MeasuringShape(Box<str>),
    /// The pool would exceed its maximum size with the machines for this job and those ahead of it.
    PoolAtMax,
    /// The gang needs this many nodes, which is more than the pool may ever have.
    GangTooLarge(u32),
    /// Orders of a machine shape failed recently in all zones. This is the backoff that ends first.
    Backoff(OfferingBackoff),
    /// The pool's circuit breaker is open.
    BreakerOpen,
    /// Earlier orders for this gang, or for one with the same task shape, have failed. Further
    /// orders may be paused.
    FailedOrders(GangFailures),
    /// This budget is exhausted.
    OverBudget(BudgetKey),
    /// No instance of the pool's provider service is connected.
    NoProvider,
    /// The resources of this machine shape are unknown. Includes the provider's error, if it has
    /// answered.
    UnknownResources(Box<str>, Option<ProviderError>),
    /// The job does not fit a machine shape.
    ShapeMismatch(ShapeMismatch),
    /// The job requires spot machines and the pool has none, or the reverse.
    CapacityTypeMismatch,
    /// An earlier machine lacked a directory or program that the job needs, so a new machine would
    /// lack it too.
    MissingPath,
}

/// Why a job does not fit a machine shape.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShapeMismatch {
    /// The name of the shape.
    pub shape: Box<str>,
    /// The first check that fails.
    pub failed_check: Unfit,
    /// Whether a machine was measured. Otherwise the numbers are estimates.
    pub is_measured: bool,
    /// The resources of one machine. A disk size of 0 means that it is unknown.
    pub machine_amounts: Amounts,
    /// The number of GPUs of one machine.
    pub gpu_count: u32,
    /// The GPU model.
    pub gpu_model: Box<str>,
    /// The per-node request of the first group that does not fit.
    pub requested_amounts: Amounts,
    /// That group's per-node GPU request, in ten-thousandths of a GPU.
    pub requested_gpu_parts: u64,
    /// The label (`KEY=VALUE` or `KEY`) or capability that is missing; empty for other checks.
    pub missing_requirement: Box<str>,
}

impl Forecast {
    /// Why a job waits in managed pools. Empty if the job needs no machine, or is not eligible for
    /// one.
    #[must_use]
    pub fn waits(&self, view: &State, job_id: JobId) -> Vec<PoolWait> {
        if let Some(waits) = self.waits.get(&job_id) {
            return waits.clone();
        }
        let Some(job) = view.jobs.get(job_id) else { return Vec::new() };
        let blocked_job_ahead = self
            .first_blocked_jobs
            .get(&ClassKey::for_job(job_id, job))
            .filter(|blocked_job_id| **blocked_job_id < job_id);
        let waits = blocked_job_ahead
            .and_then(|blocked_job_id| self.waits.get(blocked_job_id))
            .into_iter()
            .flatten();
        // Report the causes of the blocked job ahead, except `AwaitingMachines`: those machines are
        // for that job alone.
        waits
            .filter(|wait| !matches!(wait.cause, WaitCause::AwaitingMachines { .. }))
            .cloned()
            .collect()
    }
}

impl WaitCause {
    /// Whether the pool will never run the job, unless the job or the pool is changed.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        match self {
            WaitCause::GangTooLarge(_) | WaitCause::CapacityTypeMismatch => true,
            WaitCause::ShapeMismatch(mismatch) => mismatch.failed_check.is_permanent(),
            WaitCause::UnknownResources(_, error) => error.is_some(),
            WaitCause::AwaitingMachines { .. }
            | WaitCause::MeasuringShape(_)
            | WaitCause::PoolAtMax
            | WaitCause::Backoff(_)
            | WaitCause::BreakerOpen
            | WaitCause::FailedOrders(_)
            | WaitCause::OverBudget(_)
            | WaitCause::NoProvider
            | WaitCause::MissingPath => false,
        }
    }
}

/// Computes which machines the waiting jobs need.
pub fn forecast(view: &State, now_ms: u64) -> Forecast {
    if view.managed_pools.is_empty() || is_nothing_waiting(view) {
        return Forecast::default();
    }
    let mut cache = Cache::default();
    let inputs = SchedulerInputs::default();
    cache.refresh(view, now_ms);
    let mut world = ForecastWorld::new(view, now_ms, &cache.job_classes);
    // A round cannot add nodes to its view, so latent nodes for new machines (the *stock*) must
    // exist in advance. The first round has no stock. Whenever a round exhausts it, the round is
    // repeated with a larger stock.
    loop {
        cache.refresh(&world.state, now_ms);
        let explained_job = None;
        let round =
            Round::new(&cache, &world.state, now_ms, &inputs, WorkBudget::UNLIMITED, explained_job);
        match Forecaster::new(round, &world).run() {
            Ok(forecast) => return forecast,
            Err(stock_exhausted) => world.add_stock(&stock_exhausted),
        }
    }
}

fn is_nothing_waiting(view: &State) -> bool {
    view.pending_jobs.is_empty()
        && view.sharing.reservations.is_empty()
        && view.repairs.is_empty()
        && view.spare_or_elastic_allocations.is_empty()
        && !view.timers.iter().any(|(_, timer)| matches!(timer, Timer::Backoff(..)))
}
