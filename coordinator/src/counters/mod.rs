//! The Prometheus counters, which are updated as events occur. The `metrics` module renders them.

mod provisioning;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

/// A label set with one (name, value) pair.
pub(crate) type SingleLabel = [(&'static str, &'static str); 1];

/// The counters of a coordinator.
#[derive(Default)]
pub(crate) struct Counters {
    /// RPC calls, by status code.
    pub(crate) calls: Family<SingleLabel, Counter>,
    /// Rounds of the scheduler.
    pub(crate) scheduler_rounds: Counter,
    /// Scheduler rounds that panicked.
    pub(crate) scheduler_panics: Counter,
    /// The total time of scheduler rounds, in microseconds.
    pub(crate) scheduler_time_us: Counter,
    /// Requests from nodes for job code, by the kind of source to which the node was directed: a
    /// coordinator or another node.
    job_code_requests: Family<SingleLabel, Counter>,
    /// The counters of managed pools.
    pub(crate) provisioning: provisioning::ProvisioningCounters,
}

impl Counters {
    /// Counts a call.
    pub(crate) fn count_call(&self, status_code: tonic::Code) {
        self.calls.get_or_create(&[("code", status_label(status_code))]).inc();
    }

    /// Counts a node's request for job code. `source` is `coordinator` or `node`.
    pub(crate) fn count_job_code_request(&self, source: &'static str) {
        self.job_code_requests.get_or_create(&[("from", source)]).inc();
    }
}

/// The label value for a gRPC status code.
fn status_label(code: tonic::Code) -> &'static str {
    use tonic::Code;
    match code {
        Code::Ok => "ok",
        Code::Cancelled => "cancelled",
        Code::Unknown => "unknown",
        Code::InvalidArgument => "invalid_argument",
        Code::DeadlineExceeded => "deadline_exceeded",
        Code::NotFound => "not_found",
        Code::AlreadyExists => "already_exists",
        Code::PermissionDenied => "permission_denied",
        Code::ResourceExhausted => "resource_exhausted",
        Code::FailedPrecondition => "failed_precondition",
        Code::Aborted => "aborted",
        Code::OutOfRange => "out_of_range",
        Code::Unimplemented => "unimplemented",
        Code::Internal => "internal",
        Code::Unavailable => "unavailable",
        Code::DataLoss => "data_loss",
        Code::Unauthenticated => "unauthenticated",
    }
}

/// Registers the counters. Their Prometheus names cannot change between releases, so some differ
/// from the field names.
pub(crate) fn register_counters(counters: &Counters, registry: &mut Registry) {
    registry.register("calls", "RPC calls by status code", counters.calls.clone());
    registry.register("plans", "Scheduler rounds", counters.scheduler_rounds.clone());
    let panics = counters.scheduler_panics.clone();
    registry.register("plans_broken", "Scheduler rounds that panicked", panics);
    let scheduler_time_us = counters.scheduler_time_us.clone();
    registry.register("plan_microseconds", "Time spent in the scheduler", scheduler_time_us);
    // Create the series, so that they are exported as 0 before the first request.
    for source in ["coordinator", "node"] {
        counters.job_code_requests.get_or_create(&[("from", source)]).inc_by(0);
    }
    let help = "Requests of nodes for job code, by the source they were directed to";
    registry.register("code_reads", help, counters.job_code_requests.clone());
}
