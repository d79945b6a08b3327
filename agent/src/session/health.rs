//! Monitors the node's health: publishes its inventory and conditions, stops jobs on failing GPUs,
//! and runs checks.
//!
//! The *GPU probe* polls the GPUs in the background, and one poll of all GPUs is a *round*. The
//! *custom health check* is a program that the operator has configured. These checks use both:
//!
//! - The agent's driver (`crate::driver`) asks for a *preflight check* before an assignment starts,
//!   and for another check after a task has failed. Neither runs the job's `preflight` command.
//! - The leader asks for a *requested check*, which also includes the burn-in test. The inventory
//!   reports the last one that has completed as `completed_health_check_number`.
//!
//! **Invariants:** the inventory is published only when its content changes. No round or check
//! delays the handling of the next Xid error.

use super::AssignmentDelays;
use super::inventory_report::{describe_omitted_devices, merge_devices, scan_node};
use super::node_details::{self, HostInfo};
use crate::driver::{self, DriverError, HealthCheckRequest, PreflightRequest, StartFailure};
use crate::fatal::FatalError;
use crate::file_server;
use crate::health::burn_in::BurnIn;
use crate::health::custom_check::CustomCheck;
use crate::health::preflight;
use crate::health::probe::{GpuProbe, ProbeResult};
use crate::health::xids::{XidEvent, XidStream};
use crate::inventory::{self, GpuDetection};
use crate::limits::HEALTH_CHECK_TIMEOUT_MS;
use crate::pool_images;
use crate::setup::SetupStatus;
use crate::volume_health::{self, VolumeStatus};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use yard_agent_base::cgroup::CgroupSupport;
use yard_agent_base::node_files::NodeFiles;
use yard_agent_sys::{boot_clock_ms, wall_ms};
use yard_common::cause::PrepareStep;
use yard_common::condition::ConditionKind;
use yard_common::gpu::GpuDevice;
use yard_common::id::BootId;
use yard_core::agent::AssignmentId;
use yard_core::command::{Condition, Inventory, PathResult, SetupStage};
use yard_core::limits::CONDITIONS_MAX;
use yard_health::{ConditionTracker, GpuReading, HealthObservation, needs_reset};
use yard_proto::v1;
use yard_runtime::shutdown::CancellationToken;

/// The interval for rescanning the node's inventory, except its GPUs, and for retrying a failed
/// custom health check.
const RESCAN_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout of a requested run of the custom health check, including the wait for another run.
const REQUESTED_CHECK_TIMEOUT: Duration = Duration::from_millis(2 * HEALTH_CHECK_TIMEOUT_MS);

/// The health problems that parts of the agent have found: at most one of each kind, with its
/// reason.
pub(crate) type HealthProblems = BTreeMap<ConditionKind, String>;

/// The Tokio task that monitors the node's health.
#[derive(Debug)]
pub(crate) struct HealthMonitor {
    pub(crate) inventory_options: inventory::Options,
    pub(crate) cgroups: CgroupSupport,
    pub(crate) node_files: NodeFiles,
    pub(crate) agent_driver: Arc<driver::DriverHandle>,
    pub(crate) probe: GpuProbe,
    pub(crate) xid_events: XidStream,
    pub(crate) condition_tracker: ConditionTracker,
    /// Requests from the agent's driver for preflight checks, and for checks after a failure.
    pub(crate) driver_check_requests: mpsc::Receiver<HealthCheckRequest>,
    /// Whether GPUs are probed before each assignment starts, and after a task has failed.
    pub(crate) should_probe_around_jobs: bool,
    /// The custom health check that the operator has configured.
    pub(crate) custom_check: Arc<CustomCheck>,
    /// The long test that the operator has configured for repaired nodes.
    pub(crate) burn_in: BurnIn,
    /// The conditions of the node's network links.
    pub(crate) link_conditions: watch::Receiver<Vec<Condition>>,
    /// The problems found by the custom health check and by other parts of the agent.
    pub(crate) health_problems: watch::Sender<HealthProblems>,
    /// The stuck processes, slow prepare steps and overdue progress of assignments.
    pub(crate) assignment_delays: watch::Receiver<AssignmentDelays>,
    /// Log exports that are stalled or failing. The API calls each of them a `LateOutput`.
    pub(crate) log_export_problems: watch::Receiver<Vec<v1::LateOutput>>,
    /// The current status of the pool's setup script on this node.
    pub(crate) setup_status: watch::Receiver<SetupStatus>,
    /// The published status of the setup script. A success is published only after a new scan of
    /// the node: the script may have installed drivers and tools, and the cluster uses a ready
    /// node's inventory to describe all machines of the same machine type.
    pub(crate) published_setup_status: SetupStatus,
    /// The results of the path checks.
    pub(crate) path_results: watch::Receiver<Vec<PathResult>>,
    /// The volumes of jobs, and whether they respond.
    pub(crate) volumes: watch::Receiver<Vec<VolumeStatus>>,
    /// The directories that this node serves to other nodes as a file server.
    pub(crate) served_directories: watch::Receiver<Vec<v1::ServedDirectory>>,
    /// The check results for the images of the node's pool.
    pub(crate) pool_images: watch::Receiver<Vec<v1::PoolImageCheck>>,
    /// The sequence number of the last check that the leader requested.
    pub(crate) requested_check_number: watch::Receiver<u32>,
    /// The inventory without GPUs, as of the last scan.
    pub(crate) base_inventory: Inventory,
    pub(crate) published_inventory: watch::Sender<Inventory>,
    /// Information about the node that is shown to users, and affects no decision.
    pub(crate) host_info: HostInfo,
    /// Publishes the details of the node that are shown to users.
    pub(crate) node_details: watch::Sender<v1::NodeFacts>,
    pub(crate) running_checks: JoinSet<CheckResult>,
}

/// The result of a background check.
#[derive(Debug)]
pub(crate) enum CheckResult {
    /// The preflight check of an assignment.
    Preflight(AssignmentId, Result<(), StartFailure>),
    /// The check after a task failure.
    AfterFailure(AssignmentId, Result<(), String>),
    /// A retry of the custom health check.
    Retry(Result<(), String>),
    /// A requested check: its sequence number, the result of the GPU probe's round, and the
    /// outcome of the custom health check.
    Requested(u32, Arc<ProbeResult>, Result<(), String>),
    /// The GPUs were probed again after a successful setup. Holds the status of that setup.
    ProbedAfterSetup(SetupStatus),
}

impl HealthMonitor {
    /// Monitors the node until `stop` is cancelled.
    ///
    /// # Errors
    /// If the agent's driver has exited.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), FatalError> {
        let mut rescans = interval(RESCAN_INTERVAL);
        rescans.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The first tick is immediate, so skip it.
        rescans.tick().await;
        let mut health_problems_rx = self.health_problems.subscribe();
        let mut cleanup_failure_rx = self.agent_driver.watch_cleanup_failure();
        self.start_requested_check();
        loop {
            // After a branch that neither continues nor returns, the node's inventory and details
            // are published. `changed()` fails once its sender is dropped. The branches that check
            // for this error then stop the monitor, and the others ignore it.
            let result = tokio::select! {
                () = stop.cancelled() => return Ok(()),
                xid = self.xid_events.next() => self.on_xid(&xid).await,
                Some(check) = self.driver_check_requests.recv() => {
                    self.start_check(check);
                    continue;
                }
                Some(result) = self.running_checks.join_next(),
                    if !self.running_checks.is_empty() =>
                {
                    match result {
                        Ok(result) => self.on_check_result(result).await,
                        Err(error) => match error.try_into_panic() {
                            Ok(panic) => std::panic::resume_unwind(panic),
                            Err(_) => continue,
                        },
                    }
                }
                changed = self.requested_check_number.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    self.start_requested_check();
                    continue;
                }
                _ = health_problems_rx.changed() => Ok(()),
                Ok(()) = cleanup_failure_rx.changed() => Ok(()),
                changed = self.assignment_delays.changed() => match changed {
                    Ok(()) => Ok(()),
                    Err(_) => return Ok(()),
                },
                changed = self.log_export_problems.changed() => match changed {
                    Ok(()) => Ok(()),
                    Err(_) => return Ok(()),
                },
                changed = self.path_results.changed() => match changed {
                    Ok(()) => Ok(()),
                    Err(_) => return Ok(()),
                },
                Ok(()) = self.link_conditions.changed() => Ok(()),
                () = self.burn_in.wait_for_change() => Ok(()),
                Ok(()) = self.volumes.changed() => Ok(()),
                Ok(()) = self.served_directories.changed() => Ok(()),
                Ok(()) = self.pool_images.changed() => Ok(()),
                changed = self.setup_status.changed() => match changed {
                    Ok(()) => {
                        self.on_setup_changed();
                        Ok(())
                    }
                    Err(_) => return Ok(()),
                },
                () = self.probe.wait_for_change() => Ok(()),
                _ = rescans.tick() => {
                    self.rescan().await;
                    Ok(())
                }
            };
            result.map_err(|_| FatalError::DriverStopped)?;
            self.publish();
        }
    }

    fn start_check(&mut self, check: HealthCheckRequest) {
        match check {
            HealthCheckRequest::Preflight(request) => {
                self.start_preflight_check(request);
            }
            HealthCheckRequest::AfterFailure(id) => self.start_check_after_failure(id),
        }
    }

    /// Rescans the inventory other than GPUs, and retries the custom health check if it failed.
    async fn rescan(&mut self) {
        let gpu_numa_nodes = self.probe.latest_result().scan.gpu_numa_nodes();
        let no_gpus = Vec::new();
        match scan_node(&self.inventory_options, &self.cgroups, no_gpus, gpu_numa_nodes).await {
            Ok(node_scan) => {
                let completed_check_number = self.base_inventory.completed_health_check_number;
                let previous_disk_bytes = self.base_inventory.amounts.disk_bytes;
                self.base_inventory = Inventory {
                    completed_health_check_number: completed_check_number,
                    ..node_scan.inventory
                };
                let scanned_disk_bytes = &mut self.base_inventory.amounts.disk_bytes;
                *scanned_disk_bytes =
                    inventory::disk_size_to_report(previous_disk_bytes, *scanned_disk_bytes);
                self.host_info.hardware = node_scan.hardware;
                self.host_info.memory_reserved_bytes = node_scan.memory_reserved_bytes;
            }
            Err(error) => tracing::warn!(%error, "cannot refresh the node's inventory"),
        }
        if self.health_problems.borrow().contains_key(&ConditionKind::CheckFailed) {
            let custom_check = self.custom_check.clone();
            self.running_checks
                .spawn(async move { CheckResult::Retry(custom_check.run_unless_cached().await) });
        }
    }

    /// Stores a new status of the setup, for the next publication. A new success is stored only
    /// after the GPUs have been probed again.
    fn on_setup_changed(&mut self) {
        let status = self.setup_status.borrow_and_update().clone();
        let is_done = status.report.is_some_and(|report| report.stage == SetupStage::Done);
        if !is_done || status == self.published_setup_status {
            self.published_setup_status = status;
            return;
        }
        let mut probe_client = self.probe.client();
        self.running_checks.spawn(async move {
            probe_client.run_fresh_round().await;
            CheckResult::ProbedAfterSetup(status)
        });
    }

    /// Starts the last check that the leader requested, unless it has completed.
    fn start_requested_check(&mut self) {
        let check_number = *self.requested_check_number.borrow_and_update();
        if check_number <= self.published_inventory.borrow().completed_health_check_number {
            return;
        }
        let mut probe_client = self.probe.client();
        let custom_check = self.custom_check.clone();
        self.running_checks.spawn(async move {
            let probe_result = probe_client.run_fresh_round().await;
            let timeout_error =
                || Err("the custom health check timed out waiting for another run".to_string());
            let outcome =
                tokio::time::timeout(REQUESTED_CHECK_TIMEOUT, custom_check.run_unless_cached())
                    .await;
            CheckResult::Requested(
                check_number,
                probe_result,
                outcome.unwrap_or_else(|_| timeout_error()),
            )
        });
    }

    fn start_preflight_check(&mut self, request: PreflightRequest) {
        let should_probe_gpus = self.should_probe_around_jobs;
        let mut probe_client = self.probe.client();
        let custom_check = self.custom_check.clone();
        let fault = self.known_gpu_fault(&request);
        self.running_checks.spawn(async move {
            let outcome = match fault {
                None => {
                    preflight::run_checks(
                        should_probe_gpus,
                        &custom_check,
                        &mut probe_client,
                        &request,
                    )
                    .await
                }
                Some(reason) => Err(StartFailure { step: PrepareStep::GpuCheck, reason }),
            };
            CheckResult::Preflight(request.id, outcome)
        });
    }

    /// Starts a check of the node after a job's task has failed. The result of its GPU probe round
    /// is published like that of any other round.
    fn start_check_after_failure(&mut self, id: AssignmentId) {
        let should_probe_gpus = self.should_probe_around_jobs;
        let mut probe_client = self.probe.client();
        let custom_check = self.custom_check.clone();
        self.running_checks.spawn(async move {
            if should_probe_gpus {
                probe_client.run_fresh_round().await;
            }
            CheckResult::AfterFailure(id, custom_check.run_uncached().await)
        });
    }

    /// Describes the known fault of a GPU in the request, if there is one. The leader may have
    /// granted the GPU before it learned of the fault.
    fn known_gpu_fault(&self, request: &PreflightRequest) -> Option<String> {
        let inventory = self.published_inventory.borrow();
        let faults = inventory
            .conditions
            .iter()
            .filter(|condition| condition.kind == ConditionKind::GpuFault);
        let mut fault_messages = faults.filter_map(|condition| {
            let device = inventory.devices.get(usize::from(condition.device_index?))?;
            request
                .gpu_uuids
                .contains(&device.uuid)
                .then(|| format!("GPU {}: {}", device.uuid, condition.reason))
        });
        fault_messages.next()
    }

    async fn on_check_result(&mut self, result: CheckResult) -> Result<(), DriverError> {
        match result {
            CheckResult::Preflight(id, outcome) => {
                if let Err(failure) = &outcome {
                    tracing::warn!(
                        assignment = %id,
                        why = failure.reason,
                        "preflight check failed; the job is not started"
                    );
                }
                match &outcome {
                    Err(StartFailure { step: PrepareStep::NodeCheck, reason }) => {
                        self.record_custom_check(Err(reason))
                    }
                    Ok(()) => self.record_custom_check(Ok(&())),
                    Err(_) => {}
                }
                self.agent_driver.report_health_check_result(id, outcome).await?;
            }
            CheckResult::AfterFailure(id, outcome) => {
                if let Err(reason) = &outcome {
                    tracing::warn!(
                        assignment = %id,
                        why = reason,
                        "health check failed after a task failure"
                    );
                }
                self.record_custom_check(outcome.as_ref());
            }
            CheckResult::ProbedAfterSetup(status) => {
                self.rescan().await;
                if status == *self.setup_status.borrow() {
                    self.published_setup_status = status;
                }
            }
            CheckResult::Retry(outcome) => self.record_custom_check(outcome.as_ref()),
            CheckResult::Requested(check_number, probe_result, outcome) => {
                self.record_custom_check(outcome.as_ref());
                let devices = self.published_inventory.borrow().devices.clone();
                if self
                    .condition_tracker
                    .clear_recovered_faults(&devices, &probe_result.scan.readings)
                {
                    tracing::info!("previously failed GPUs are healthy again");
                }
                self.burn_in.add_to_health_check(check_number);
                self.publish();
                // A requested check also retries the removal of leftover job files. The published
                // result does not depend on it: a failure is reported separately, as a condition.
                self.agent_driver.retry_cleanup().await?;
            }
        }
        Ok(())
    }

    /// Raises or clears the `CheckFailed` problem, if a custom health check is configured.
    fn record_custom_check(&self, outcome: Result<&(), &String>) {
        if !self.custom_check.is_configured() {
            return;
        }
        set_health_problem(
            &self.health_problems,
            ConditionKind::CheckFailed,
            outcome.err().cloned(),
        );
    }

    /// Handles an Xid, an error event from the GPU driver. Fails if the agent's driver has exited.
    async fn on_xid(&mut self, xid: &XidEvent) -> Result<(), DriverError> {
        if xid.is_nonfatal && !self.condition_tracker.acts_on_nonfatal_xid(xid.number) {
            // The driver may still recommend a recovery action.
            self.probe.request_round();
            return Ok(());
        }
        let probe_result = self.probe.latest_result();
        let mig_instances = probe_result
            .scan
            .details
            .iter()
            .filter(|gpu_detail| gpu_detail.parent_uuid == xid.gpu_uuid);
        let mig_uuids: Vec<&str> = mig_instances.map(|detail| detail.uuid.as_str()).collect();
        let devices = self.published_inventory.borrow().devices.clone();
        let is_affected = |device: &GpuDevice| {
            device.uuid == xid.gpu_uuid || mig_uuids.contains(&device.uuid.as_str())
        };
        let affected_devices: Vec<(u16, &GpuDevice)> =
            (0..).zip(&devices).filter(|(_, device)| is_affected(device)).collect();
        let mut should_stop_jobs = false;
        let mut blamed_uuids = Vec::new();
        for (position, device) in affected_devices {
            let verdict = self.condition_tracker.record_xid(position, xid.number, boot_clock_ms());
            should_stop_jobs |= verdict.is_fatal;
            if verdict.blames_gpu {
                blamed_uuids.push(device.uuid.clone());
            }
        }
        // Publish first: stopping jobs frees the GPU, and no new job may be placed on it.
        self.publish();
        // Probe again, since the GPU driver may now recommend another recovery action.
        self.probe.request_round();
        if blamed_uuids.is_empty() {
            return Ok(());
        }
        self.agent_driver.report_gpu_fault(blamed_uuids, xid.number, should_stop_jobs).await
    }

    /// Publishes the node's details and inventory, if they have changed.
    fn publish(&mut self) {
        let probe_result = self.probe.latest_result();
        let volumes = self.volumes.borrow().clone();
        self.publish_node_details(&probe_result, &volumes);
        self.publish_inventory(&probe_result, &volumes);
    }

    fn publish_node_details(&self, probe_result: &ProbeResult, volumes: &[VolumeStatus]) {
        let AssignmentDelays { stuck_processes, slow_prepare_steps, suspects } =
            self.assignment_delays.borrow().clone();
        let log_export_problems = self.log_export_problems.borrow().clone();
        let cleanup_condition = self
            .agent_driver
            .watch_cleanup_failure()
            .borrow()
            .as_ref()
            .map(node_details::cleanup_failure_condition);
        let served_directories = self.served_directories.borrow().clone();
        let conditions =
            cleanup_condition.into_iter().chain(volume_health::health_conditions(volumes));
        let pool_images = self.pool_images.borrow().clone();
        let conditions = conditions.chain(pool_images::health_conditions(&pool_images));
        let conditions =
            conditions.chain(file_server::health_conditions(&served_directories)).collect();
        let details = v1::NodeFacts {
            stuck: stuck_processes,
            preparing: slow_prepare_steps,
            suspects,
            late: log_export_problems,
            conditions,
            mounts: volumes.iter().map(|volume| volume.details.clone()).collect(),
            served: served_directories,
            pool_images,
            ..node_details::build_node_details(&self.host_info, probe_result)
        };
        self.node_details.send_if_modified(|published| {
            // A change of only `told_wall_ms`, the time of the report, does not count.
            let new_timestamp_ms = details.told_wall_ms;
            let is_unchanged =
                v1::NodeFacts { told_wall_ms: new_timestamp_ms, ..published.clone() } == details;
            *published = details;
            !is_unchanged
        });
    }

    fn publish_inventory(&mut self, probe_result: &ProbeResult, volumes: &[VolumeStatus]) {
        let previous_inventory = self.published_inventory.borrow().clone();
        let mut health_problems = self.health_problems.borrow().clone();
        add_setup_status(
            &mut self.base_inventory,
            &mut health_problems,
            &self.published_setup_status,
        );
        self.base_inventory.path_results =
            Some(self.path_results.borrow().clone()).filter(|results| !results.is_empty());
        let capabilities = volume_health::with_unavailable_volumes(
            self.base_inventory.capabilities.clone(),
            volumes,
        );
        let base_inventory = Inventory { capabilities, ..self.base_inventory.clone() };
        let mut new_inventory = evaluate_health(
            &mut self.condition_tracker,
            &previous_inventory,
            base_inventory,
            probe_result,
            &health_problems,
        );
        add_links_and_burn_in(&mut new_inventory, &self.link_conditions, &mut self.burn_in);
        self.base_inventory.completed_health_check_number =
            new_inventory.completed_health_check_number;
        // A GPU cannot be reset while NVML, NVIDIA's management library, is loaded. So the probe
        // unloads NVML while an idle GPU awaits a reset.
        self.probe.set_nvml_unloading(has_idle_gpu_awaiting_reset(
            &new_inventory,
            &probe_result.scan.readings,
        ));
        if new_inventory == previous_inventory {
            return;
        }
        for cleared_condition in previous_inventory
            .conditions
            .iter()
            .filter(|condition| !new_inventory.conditions.contains(condition))
        {
            tracing::info!(
                kind = %cleared_condition.kind,
                device = cleared_condition.device_index,
                why = cleared_condition.reason,
                "health condition cleared"
            );
        }
        for raised_condition in new_inventory
            .conditions
            .iter()
            .filter(|condition| !previous_inventory.conditions.contains(condition))
        {
            tracing::warn!(
                kind = %raised_condition.kind,
                device = raised_condition.device_index,
                why = raised_condition.reason,
                "health condition raised"
            );
        }
        // Saved so that device positions and GPU faults survive a restart of the agent.
        if let Err(error) = self.node_files.save_inventory(&new_inventory) {
            tracing::warn!(%error, "cannot save the inventory");
        }
        self.published_inventory.send_replace(new_inventory);
    }
}

/// Completes an inventory from [`evaluate_health`] with the conditions of the network links and of
/// the burn-in test, which are tracked separately. Appending these conditions keeps the list
/// sorted, since their kinds sort last.
pub(crate) fn add_links_and_burn_in(
    inventory: &mut Inventory,
    link_conditions: &watch::Receiver<Vec<Condition>>,
    burn_in: &mut BurnIn,
) {
    let link_conditions = link_conditions.borrow().clone();
    // Leave space for the link conditions, and for the one condition of the burn-in test.
    inventory.conditions.truncate(CONDITIONS_MAX - link_conditions.len() - 1);
    inventory.conditions.extend(link_conditions);
    burn_in.update(inventory);
}

/// Whether a GPU awaits a reset and has no processes.
fn has_idle_gpu_awaiting_reset(inventory: &Inventory, readings: &[GpuReading]) -> bool {
    let is_idle = |uuid: &String| {
        readings.iter().all(|reading| reading.uuid != *uuid || reading.processes.is_empty())
    };
    let now_wall_ms = wall_ms();
    let mut conditions_needing_reset =
        inventory.conditions.iter().filter(|condition| needs_reset(condition, now_wall_ms));
    conditions_needing_reset.any(|condition| {
        let device = condition
            .device_index
            .and_then(|position| inventory.devices.get(usize::from(position)));
        device.is_some_and(|device| is_idle(&device.uuid))
    })
}

/// Adds the status of the pool's setup to the inventory, and its failure to the health problems.
pub(crate) fn add_setup_status(
    inventory: &mut Inventory,
    health_problems: &mut HealthProblems,
    status: &SetupStatus,
) {
    inventory.setup = status.report;
    health_problems
        .extend(status.unavailable_reason.clone().map(|reason| (ConditionKind::Setup, reason)));
}

/// Raises a health problem with its reason, or clears it if `reason` is `None`. A new reason for a
/// raised problem is stored, but does not wake the receivers.
pub(crate) fn set_health_problem(
    health_problems: &watch::Sender<HealthProblems>,
    kind: ConditionKind,
    reason: Option<String>,
) {
    health_problems.send_if_modified(|problems| match reason {
        Some(reason) => problems.insert(kind, reason).is_none(),
        None => problems.remove(&kind).is_some(),
    });
}

/// Builds the inventory to publish after a round of the GPU probe, with its conditions and device
/// health.
pub(crate) fn evaluate_health(
    tracker: &mut ConditionTracker,
    previous_inventory: &Inventory,
    base_inventory: Inventory,
    probe_result: &ProbeResult,
    health_problems: &HealthProblems,
) -> Inventory {
    let mut probed_inventory =
        Inventory { devices: probe_result.scan.devices.clone(), ..base_inventory };
    // Add the `nvlink` label, unless the configuration has set one.
    if let Some(domain) = &probe_result.scan.nvlink_domain
        && let Err(index) =
            probed_inventory.labels.binary_search_by(|(key, _)| key.as_str().cmp("nvlink"))
        && probed_inventory.labels.len() < yard_common::limits::LABELS_MAX
    {
        probed_inventory.labels.insert(index, ("nvlink".into(), domain.clone()));
    }
    let mut inventory =
        merge_devices(Some(previous_inventory), probed_inventory, &probe_result.detection);
    let gpu_driver_error = match &probe_result.detection {
        GpuDetection::Nvml | GpuDetection::Fake => None,
        // A node without a GPU driver is healthy if it never had GPUs.
        detection if detection.has_no_driver() && inventory.devices.is_empty() => None,
        detection => Some(detection.to_string()),
    };
    let mut node_problems: Vec<_> =
        health_problems.iter().map(|(kind, reason)| (*kind, reason.clone())).collect();
    // A GPU that the GPU driver never listed has no device entry, so it cannot be reported as
    // missing. Report a problem of the GPU driver instead.
    let scan = &probe_result.scan;
    let driver_problem = (scan.unusable_reason.as_ref())
        .or(scan.unlisted_gpu_messages.first())
        .or(scan.imex_problem.as_ref())
        .cloned()
        .or_else(|| describe_omitted_devices(&scan.devices, &inventory));
    node_problems.extend(driver_problem.map(|reason| (ConditionKind::DriverFailed, reason)));
    let observation = HealthObservation {
        devices: &inventory.devices,
        readings: if gpu_driver_error.is_some() {
            &[]
        } else {
            probe_result.scan.readings.as_slice()
        },
        driver_error: gpu_driver_error.as_deref(),
        node_problems: &node_problems,
        previous_conditions: conditions_if_same_boot(previous_inventory, inventory.boot_id),
        wall_ms: wall_ms(),
        now_ms: boot_clock_ms(),
    };
    let assessment = tracker.record_poll(&observation);
    for (position, device) in (0..).zip(&mut inventory.devices) {
        // The probe marks MIG instances of an unknown profile as unhealthy. They stay unusable,
        // whatever the conditions are.
        let probed_device =
            probe_result.scan.devices.iter().find(|probed| probed.uuid == device.uuid);
        let is_usable = probed_device.map_or(device.healthy, |probed| probed.healthy);
        device.healthy = is_usable && !assessment.barred_devices.contains(&position);
    }
    inventory.conditions = assessment.conditions;
    inventory
}

/// The conditions of an earlier inventory, if it is from the same boot.
pub(crate) fn conditions_if_same_boot(
    previous_inventory: &Inventory,
    boot: BootId,
) -> &[Condition] {
    if previous_inventory.boot_id == boot { &previous_inventory.conditions } else { &[] }
}
