//! Makes the driver calls that the reconciler chooses, and sends the reconciler's observations to
//! the leader.

mod vm_list;

use crate::check::{self, CheckReport};
use crate::config::Config;
use crate::driver::{Driver, DriverContext, NewVm, VmKey, VmState};
use crate::error::transient_error;
use crate::{first_boot, text};
use futures_util::future::LocalBoxFuture;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use vm_list::DeleteErrors;
use yard_autoscaler::reconcile::{Action, Call, Reconciler, Reply, VmRef};
use yard_common::format_duration;
use yard_convert::wire::{Payload, PayloadError};
use yard_core::limits::{BOOT_LOG_BYTES_MAX, OBSERVATIONS_MAX, PROVIDER_MESSAGE_BYTES_MAX};
use yard_core::provision::{
    IntentList, Observation, PoolCheck, ProviderError, ProviderFailureKind, ProviderHello,
    ServiceInstance, VmQuery,
};
use yard_proto::instance::QUERY_TIMEOUT;
use yard_proto::v1::CheckPoolResponse;
use yard_service::{self as service, ActiveWork, Service, ServiceError};
use zeroize::Zeroizing;

/// Runs the provider service until SIGTERM or SIGINT. The VMs keep running after the service exits.
///
/// # Errors
/// If the driver's prerequisites are missing, or the cluster refuses this instance.
pub fn run<'a>(
    config: Config,
    context: &'a DriverContext,
    version: &'a str,
) -> LocalBoxFuture<'a, Result<(), ServiceError>> {
    Box::pin(async move {
        let Config { directory, coordinators, token_file, driver_settings, .. } = config;
        let service = Service::open(service::Options { directory, coordinators, token_file })?;
        let driver = driver_settings.create_driver(context);
        let driver = driver.map_err(|error| ServiceError::Refused(error.message.into()))?;
        // A provider reports its driver and account. In the same fields, a portal reports its
        // issuer and URL.
        let instance = ServiceInstance {
            host: rustix::system::uname().nodename().to_string_lossy().into(),
            version: version.into(),
            driver_or_issuer: config.driver_name.into(),
            account_or_url: driver.account_name().into(),
        };
        tracing::info!(
            driver = config.driver_name,
            account = &*instance.account_or_url,
            "provider starting"
        );
        let hello = ProviderHello { instance }.to_payload().map_err(payload_error)?;
        let call_timeout = Duration::from_millis(config.call_timeout_ms);
        let delete_errors = DeleteErrors::default();
        let executor = Arc::new(CallExecutor {
            driver,
            first_boot: config.first_boot,
            call_timeout,
            delete_errors,
        });
        let reconciler = Reconciler::new(driver_settings.polling_settings());
        let vm_list_trigger = Notify::new();
        let (work_tx, work_rx) = watch::channel(None);
        tokio::select! {
            result = service.run(hello, &work_tx) => result,
            result = reconcile(reconciler, executor.clone(), work_rx, &vm_list_trigger) => result,
            () = answer_queries(&service, &executor, &vm_list_trigger) => Ok(()),
        }
    })
}

/// Answers the leader's queries: for the list of VMs, and for `yard pool check`.
async fn answer_queries(service: &Service, executor: &Arc<CallExecutor>, vm_list_trigger: &Notify) {
    let mut queries = service.subscribe_to_queries();
    loop {
        // A lagging receiver misses queries. That needs no handling here: the leader reports an
        // unanswered query to its client.
        let Ok(query) = queries.recv().await else { continue };
        let executor = executor.clone();
        if let Ok(VmQuery { cluster }) = VmQuery::from_payload(&query.payload) {
            // Make the reconciler list the VMs too, so that the state's record of unknown VMs does
            // not lag behind this answer.
            vm_list_trigger.notify_one();
            tokio::spawn(async move {
                query.answer(vm_list::list(&executor, cluster).await.encode_to_vec().into());
            });
            continue;
        }
        let Ok(pool_check) = PoolCheck::from_payload(&query.payload) else { continue };
        tokio::spawn(async move {
            let mut report = CheckReport::default();
            let checks =
                check::run(&*executor.driver, &executor.first_boot, &pool_check, &mut report);
            if timeout(QUERY_TIMEOUT, checks).await.is_err() {
                report.add_failure(
                    "timeout",
                    "the cloud responds too slowly, so the remaining checks did not run",
                );
            }
            let CheckReport(findings) = report;
            query.answer(CheckPoolResponse { findings }.encode_to_vec().into());
        });
    }
}

fn payload_error(error: PayloadError) -> ServiceError {
    ServiceError::Failed(error.to_string())
}

/// Runs the reconciler: passes it the *work* (the list of intents) that the leader sends, makes the
/// calls that it chooses, and reports its observations. `work_rx` has the latest work and the
/// stream to the leader, but only while this process is the provider's active instance.
async fn reconcile(
    mut reconciler: Reconciler,
    executor: Arc<CallExecutor>,
    mut work_rx: watch::Receiver<Option<ActiveWork>>,
    vm_list_trigger: &Notify,
) -> Result<(), ServiceError> {
    let started_at = Instant::now();
    let now_ms = || u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
    let mut running_calls = JoinSet::new();
    let mut active_work = None::<ActiveWork>;
    loop {
        // Pass changes to the reconciler before its next step, so that no call starts for work that
        // has been replaced or withdrawn.
        if work_rx.has_changed().unwrap_or(false) {
            let latest_work = work_rx.borrow_and_update().clone();
            let is_same_stream = match (&active_work, &latest_work) {
                (Some(previous), Some(latest)) => previous.is_same_stream(latest),
                _ => false,
            };
            if !is_same_stream {
                reconciler.disconnect();
            }
            if let Some(latest) = &latest_work {
                let intents = IntentList::from_payload(&latest.payload).map_err(payload_error)?;
                reconciler.set_intents(intents, now_ms());
            }
            active_work = latest_work;
        }
        let step = reconciler.step(now_ms());
        if let Some(active_work) = &active_work {
            for batch in step.observations.chunks(OBSERVATIONS_MAX) {
                batch.iter().for_each(log_observation);
                active_work.report(batch.to_vec().to_payload().map_err(payload_error)?);
            }
        }
        for call in step.calls {
            let executor = executor.clone();
            running_calls.spawn(async move { (call.id, executor.call(&call).await) });
        }
        let wake_at =
            step.wake_at_ms.map(|wake_at_ms| started_at + Duration::from_millis(wake_at_ms));
        tokio::select! {
            change_result = work_rx.changed() => match change_result {
                // `changed` marks the work as seen. Undo that, so that the next iteration reads it.
                Ok(()) => work_rx.mark_changed(),
                Err(_) => return Ok(()),
            },
            Some(join_result) = running_calls.join_next() => {
                let (id, result) = join_result.map_err(|error| {
                    ServiceError::Failed(format!("a driver call failed: {error}"))
                })?;
                reconciler.finish_call(id, result, now_ms());
            }
            () = vm_list_trigger.notified() => reconciler.request_list(now_ms()),
            () = sleep_until(wake_at.unwrap_or(started_at)), if wake_at.is_some() => {}
        }
    }
}

/// Makes individual driver calls, with a timeout and logging.
struct CallExecutor {
    driver: Arc<dyn Driver>,
    first_boot: first_boot::Settings,
    call_timeout: Duration,
    delete_errors: DeleteErrors,
}

impl CallExecutor {
    /// Makes and logs a call, within the timeout. Join tokens are redacted from the result.
    async fn call(&self, call: &Call) -> Result<Reply, ProviderError> {
        let started_at = Instant::now();
        let action = call.action.to_string();
        let is_mutation =
            matches!(call.action, Action::Create(_) | Action::Delete(_) | Action::Reboot(_));
        if is_mutation {
            tracing::info!(call = action, "driver call started");
        }
        let result = timeout(self.call_timeout, self.dispatch(call)).await.unwrap_or_else(|_| {
            let timeout_text = format_duration(self.call_timeout.as_millis());
            Err(transient_error(format!(
                "{action} timed out after {timeout_text} (call_timeout_ms)"
            )))
        });
        let result = result.map_err(sanitize_error);
        let elapsed_ms = started_at.elapsed().as_millis();
        if let Action::Delete(vm) = &call.action {
            self.delete_errors.record(&vm.name, result.as_ref().err());
        }
        match &result {
            Ok(_) if is_mutation => {
                tracing::info!(call = action, elapsed_ms, "driver call succeeded")
            }
            Ok(_) => tracing::debug!(call = action, elapsed_ms, "driver call succeeded"),
            Err(error) => {
                let kind = kind_name(error.kind);
                let reason = &*error.message;
                tracing::warn!(call = action, elapsed_ms, kind, why = reason, "driver call failed");
            }
        }
        result
    }

    async fn dispatch(&self, call: &Call) -> Result<Reply, ProviderError> {
        let driver = &self.driver;
        let cluster = call.cluster;
        let key_of = |vm: &VmRef| VmKey { cluster, name: vm.name.clone(), zone: vm.zone.clone() };
        match &call.action {
            Action::DescribeShape(shape) => {
                let mut resources = driver.describe_shape(shape).await?;
                // A cloud's driver reports the size of the local disks as the disk capacity.
                // Jobs cannot use that capacity if the first boot never sets up those disks.
                if self.first_boot.cloud.is_some()
                    && self.first_boot.local_disks == first_boot::LocalDiskPolicy::Never
                {
                    resources.amounts.disk_bytes = 0;
                }
                Ok(Reply::ShapeResources(resources))
            }
            Action::Create(create) => {
                let name = &create.vm.name;
                let token = &create.join_token;
                let first_boot_inputs = &create.first_boot_inputs;
                let vm = NewVm {
                    key: key_of(&create.vm),
                    pool: create.pool.clone(),
                    offering: create.offering.clone(),
                    capacity_type: create.capacity_type,
                    first_boot_inputs: first_boot_inputs.clone(),
                    token: Zeroizing::new(token.to_string()),
                    first_boot_data: first_boot::user_data(
                        name,
                        token,
                        first_boot_inputs,
                        &self.first_boot,
                    )?,
                };
                driver.create(&vm).await.map(|()| Reply::Accepted)
            }
            Action::Get(vm) => Ok(Reply::State(match driver.get_state(&key_of(vm)).await? {
                VmState::Failed(error) => VmState::Failed(sanitize_error(error)),
                VmState::Terminated { was_reclaimed, error } => {
                    VmState::Terminated { was_reclaimed, error: error.map(sanitize_error) }
                }
                state => state,
            })),
            Action::List => driver.list(cluster).await.map(Reply::VmList),
            Action::Delete(vm) => driver.delete(&key_of(vm)).await.map(|()| Reply::Accepted),
            Action::Reboot(vm) => driver.reboot(&key_of(vm)).await.map(|()| Reply::Accepted),
            Action::BootLog(vm) => {
                let log = text::redact_tokens(&driver.boot_log(&key_of(vm)).await?);
                Ok(Reply::BootLog(text::tail(&log, BOOT_LOG_BYTES_MAX).into()))
            }
        }
    }
}

/// Redacts and truncates an error's message. Redaction is needed because clouds quote the request
/// in their errors, including the first-boot data with its join token.
fn sanitize_error(error: ProviderError) -> ProviderError {
    let message =
        text::head(&text::redact_tokens(&error.message), PROVIDER_MESSAGE_BYTES_MAX).into();
    ProviderError { kind: error.kind, message }
}

fn kind_name(kind: ProviderFailureKind) -> &'static str {
    match kind {
        ProviderFailureKind::Capacity => "capacity",
        ProviderFailureKind::Quota => "quota",
        ProviderFailureKind::Invalid => "invalid",
        ProviderFailureKind::Throttled => "throttled",
        ProviderFailureKind::Transient => "transient",
    }
}

/// Logs the observations that are not evident from the log lines of the driver calls.
fn log_observation(observation: &Observation) {
    match observation {
        Observation::Stopped { machine, was_reclaimed } => {
            tracing::warn!(machine = &**machine, reclaimed = was_reclaimed, "machine stopped");
        }
        Observation::Deleted(name) => tracing::info!(machine = &**name, "deletion confirmed"),
        Observation::CreateFailed(name, error) => {
            tracing::warn!(machine = &**name, why = &*error.message, "machine creation failed");
        }
        Observation::UnknownVms(names) if !names.is_empty() => {
            tracing::warn!(machines = names.join(","), "unknown machines have this cluster's tag");
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests;
