//! Monitors the node's health: publishes its inventory and conditions, stops jobs on failing GPUs,
//! and runs preflight checks.
//!
//! **Invariants:** the published inventory changes only when its content does. No GPU probe or
//! health check delays the handling of the next Xid error.

use super::Delays;
use super::inventory_report::{merge_devices, scan};
use super::node_facts::{self, MachineInfo};
use crate::driver::{self, Check, DriverError, PreflightFailure, PreflightRequest};
use crate::fatal::Fatal;
use crate::file_server;
use crate::health::command::Command;
use crate::health::preflight;
use crate::health::probe::{Probe, ProbeResult};
use crate::health::xids::{Xid, Xids};
use crate::inventory::{self, GpuDetection};
use crate::limits::CHECK_MS;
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
use yard_agent_sys::{boot_ms, wall_ms};
use yard_common::cause::PrepareStep;
use yard_common::condition::ConditionKind;
use yard_common::gpu::GpuDevice;
use yard_common::id::BootId;
use yard_core::agent::AssignmentId;
use yard_core::command::{Condition, Inventory, PathResult, SetupStage};
use yard_health::{ConditionTracker, Reading, Seen, waits_for_reset};
use yard_proto::v1;
use yard_runtime::shutdown::CancellationToken;

/// How often the inventory other than GPUs is rescanned, and a failed custom check is retried.
const RESCAN_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout of a requested run of the custom health check, including the wait for another run.
const REQUESTED_CHECK_TIMEOUT: Duration = Duration::from_millis(2 * CHECK_MS);

/// The health problems that parts of the agent have found: at most one of each kind, with its
/// reason.
pub(crate) type Findings = BTreeMap<ConditionKind, String>;

/// The Tokio task that monitors the node's health.
#[derive(Debug)]
pub(crate) struct HealthMonitor {
    pub(crate) options: inventory::Options,
    pub(crate) cgroups: CgroupSupport,
    pub(crate) node_files: NodeFiles,
    pub(crate) driver: Arc<driver::Handle>,
    pub(crate) probe: Probe,
    pub(crate) xids: Xids,
    pub(crate) tracker: ConditionTracker,
    /// The driver's requests for checks before a job and after a failure.
    pub(crate) check_requests: mpsc::Receiver<Check>,
    /// Whether GPUs are probed before each job.
    pub(crate) probes_before_jobs: bool,
    /// The custom health check that the operator has configured.
    pub(crate) command: Arc<Command>,
    /// The problems found by the custom health check and by other parts of the agent.
    pub(crate) findings: watch::Sender<Findings>,
    /// The stuck processes and slow prepare steps of assignments.
    pub(crate) delays: watch::Receiver<Delays>,
    /// Log exports that are stalled or failing.
    pub(crate) late_exports: watch::Receiver<Vec<v1::LateOutput>>,
    /// The current status of the pool's setup.
    pub(crate) setup: watch::Receiver<SetupStatus>,
    /// The published status of the setup. A success is published only after a new scan of the node:
    /// the script may have installed drivers and tools, and the cluster uses a ready node's
    /// inventory to describe all machines of its shape.
    pub(crate) setup_reported: SetupStatus,
    /// The results of the path checks.
    pub(crate) path_results: watch::Receiver<Vec<PathResult>>,
    /// The volumes of jobs, and whether they respond.
    pub(crate) volumes: watch::Receiver<Vec<VolumeStatus>>,
    /// The directories that this node exports to other nodes.
    pub(crate) served: watch::Receiver<Vec<v1::ServedDirectory>>,
    /// The check results for the images of the node's pool.
    pub(crate) pool_images: watch::Receiver<Vec<v1::PoolImageCheck>>,
    /// The number of the last self-check that the leader requested.
    pub(crate) requested_check: watch::Receiver<u32>,
    /// The inventory without GPUs, as of the last scan.
    pub(crate) base: Inventory,
    pub(crate) inventory: watch::Sender<Inventory>,
    /// Information about the node that is only displayed.
    pub(crate) machine: MachineInfo,
    /// Publishes the details of the node that are shown to users.
    pub(crate) facts: watch::Sender<v1::NodeFacts>,
    pub(crate) checks: JoinSet<CheckResult>,
}

/// The result of a background check.
#[derive(Debug)]
pub(crate) enum CheckResult {
    /// The preflight check of an assignment.
    Before(AssignmentId, Result<(), PreflightFailure>),
    /// The check after a task failure.
    After(AssignmentId, Result<(), String>),
    /// A retry of the custom health check.
    Retry(Result<(), String>),
    /// A self-check that the leader requested: its number, the GPU probe, and the outcome of the
    /// custom health check.
    Requested(u32, Arc<ProbeResult>, Result<(), String>),
    /// The GPUs were probed after the setup succeeded with this status.
    Setup(SetupStatus),
}

impl HealthMonitor {
    /// Monitors the node until `stop` is cancelled.
    ///
    /// # Errors
    /// If the driver has exited.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), Fatal> {
        let mut rescans = interval(RESCAN_INTERVAL);
        rescans.set_missed_tick_behavior(MissedTickBehavior::Delay);
        rescans.tick().await;
        let mut health_problems = self.findings.subscribe();
        let mut cleanup_failure = self.driver.cleanup_failure();
        self.start_requested_check();
        loop {
            let result = tokio::select! {
                () = stop.cancelled() => return Ok(()),
                xid = self.xids.next() => self.on_xid(&xid).await,
                Some(check) = self.check_requests.recv() => {
                    match check {
                        Check::Preflight(request) => self.check_before(request),
                        Check::AfterFailure(id) => self.check_after(id),
                    }
                    continue;
                }
                Some(result) = self.checks.join_next(),
                    if !self.checks.is_empty() =>
                {
                    match result {
                        Ok(result) => self.on_check_result(result).await,
                        Err(error) => match error.try_into_panic() {
                            Ok(panic) => std::panic::resume_unwind(panic),
                            Err(_) => continue,
                        },
                    }
                }
                changed = self.requested_check.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    self.start_requested_check();
                    continue;
                }
                _ = health_problems.changed() => Ok(()),
                Ok(()) = cleanup_failure.changed() => Ok(()),
                changed = self.delays.changed() => match changed {
                    Ok(()) => Ok(()),
                    Err(_) => return Ok(()),
                },
                changed = self.late_exports.changed() => match changed {
                    Ok(()) => Ok(()),
                    Err(_) => return Ok(()),
                },
                changed = self.path_results.changed() => match changed {
                    Ok(()) => Ok(()),
                    Err(_) => return Ok(()),
                },
                Ok(()) = self.volumes.changed() => Ok(()),
                Ok(()) = self.served.changed() => Ok(()),
                Ok(()) = self.pool_images.changed() => Ok(()),
                changed = self.setup.changed() => match changed {
                    Ok(()) => {
                        self.on_setup();
                        Ok(())
                    }
                    Err(_) => return Ok(()),
                },
                () = self.probe.changed() => Ok(()),
                _ = rescans.tick() => {
                    self.rescan().await;
                    Ok(())
                }
            };
            result.map_err(|_| Fatal::Driver)?;
            self.publish();
        }
    }

    /// Rescans the inventory other than GPUs, and retries the custom health check if it failed.
    async fn rescan(&mut self) {
        let gpu_numa_nodes = self.probe.current().scan.numa_nodes();
        match scan(&self.options, &self.cgroups, Vec::new(), gpu_numa_nodes).await {
            Ok(scanned) => {
                let last_check_number = self.base.checked;
                let previous_disk_bytes = self.base.amounts.disk_bytes;
                self.base = Inventory { checked: last_check_number, ..scanned.inventory };
                let scanned_disk_bytes = &mut self.base.amounts.disk_bytes;
                *scanned_disk_bytes =
                    inventory::steady_size(previous_disk_bytes, *scanned_disk_bytes);
                self.machine.hardware = scanned.hardware;
                self.machine.memory_reserved = scanned.memory_reserved;
            }
            Err(error) => tracing::warn!(%error, "cannot refresh the node's inventory"),
        }
        if self.findings.borrow().contains_key(&ConditionKind::CheckFailed) {
            let custom_check = self.command.clone();
            self.checks.spawn(async move { CheckResult::Retry(custom_check.run().await) });
        }
    }

    /// Accepts a new status of the setup, or first probes the GPUs if it is a new success.
    fn on_setup(&mut self) {
        let status = self.setup.borrow_and_update().clone();
        let is_done = status.report.is_some_and(|report| report.stage == SetupStage::Done);
        if !is_done || status == self.setup_reported {
            self.setup_reported = status;
            return;
        }
        let mut probe_watcher = self.probe.watch();
        self.checks.spawn(async move {
            probe_watcher.fresh_round().await;
            CheckResult::Setup(status)
        });
    }

    /// Starts the last self-check that the leader requested, unless it has completed.
    fn start_requested_check(&mut self) {
        let check_number = *self.requested_check.borrow_and_update();
        if check_number <= self.inventory.borrow().checked {
            return;
        }
        let mut probe_watcher = self.probe.watch();
        let custom_check = self.command.clone();
        self.checks.spawn(async move {
            let probe_result = probe_watcher.fresh_round().await;
            let timeout_error =
                || Err("the custom health check timed out waiting for another run".to_string());
            let outcome = tokio::time::timeout(REQUESTED_CHECK_TIMEOUT, custom_check.run()).await;
            CheckResult::Requested(
                check_number,
                probe_result,
                outcome.unwrap_or_else(|_| timeout_error()),
            )
        });
    }

    fn check_before(&mut self, request: PreflightRequest) {
        let should_probe_gpus = self.probes_before_jobs;
        let mut probe_watcher = self.probe.watch();
        let custom_check = self.command.clone();
        let fault = self.known_gpu_fault(&request);
        self.checks.spawn(async move {
            let outcome = match fault {
                None => {
                    preflight::check(should_probe_gpus, &custom_check, &mut probe_watcher, &request)
                        .await
                }
                Some(reason) => Err(PreflightFailure { step: PrepareStep::GpuCheck, why: reason }),
            };
            CheckResult::Before(request.id, outcome)
        });
    }

    /// Starts a check of the node after a job's task has failed. The GPU probe's result is
    /// published like that of any other probe.
    fn check_after(&mut self, id: AssignmentId) {
        let should_probe_gpus = self.probes_before_jobs;
        let mut probe_watcher = self.probe.watch();
        let custom_check = self.command.clone();
        self.checks.spawn(async move {
            if should_probe_gpus {
                probe_watcher.fresh_round().await;
            }
            CheckResult::After(id, custom_check.run_uncached().await)
        });
    }

    /// The fault of a GPU that was granted to a job before the leader learned of the fault.
    fn known_gpu_fault(&self, request: &PreflightRequest) -> Option<String> {
        let inventory = self.inventory.borrow();
        let faults = inventory
            .conditions
            .iter()
            .filter(|condition| condition.kind == ConditionKind::GpuFault);
        let mut fault_messages = faults.filter_map(|condition| {
            let device = inventory.devices.get(usize::from(condition.device?))?;
            request
                .gpus
                .contains(&device.uuid)
                .then(|| format!("GPU {}: {}", device.uuid, condition.why))
        });
        fault_messages.next()
    }

    async fn on_check_result(&mut self, result: CheckResult) -> Result<(), DriverError> {
        match result {
            CheckResult::Before(id, outcome) => {
                if let Err(failure) = &outcome {
                    tracing::warn!(
                        assignment = %id,
                        why = failure.why,
                        "preflight check failed; the job is not started"
                    );
                }
                match &outcome {
                    Err(PreflightFailure { step: PrepareStep::NodeCheck, why: reason }) => {
                        self.record_custom_check(Err(reason))
                    }
                    Ok(()) => self.record_custom_check(Ok(&())),
                    Err(_) => {}
                }
                self.driver.checked(id, outcome).await?;
            }
            CheckResult::After(id, outcome) => {
                if let Err(reason) = &outcome {
                    tracing::warn!(
                        assignment = %id,
                        why = reason,
                        "health check failed after a task failure"
                    );
                }
                self.record_custom_check(outcome.as_ref());
            }
            CheckResult::Setup(status) => {
                self.rescan().await;
                if status == *self.setup.borrow() {
                    self.setup_reported = status;
                }
            }
            CheckResult::Retry(outcome) => self.record_custom_check(outcome.as_ref()),
            CheckResult::Requested(check_number, probe_result, outcome) => {
                self.record_custom_check(outcome.as_ref());
                let devices = self.inventory.borrow().devices.clone();
                if self.tracker.check(&devices, &probe_result.scan.readings) {
                    tracing::info!("previously failed GPUs are healthy again");
                }
                self.base.checked = self.base.checked.max(check_number);
                // Publish the check first: retrying the deletion of quarantined job files may raise
                // a condition that blocks the node again.
                self.publish();
                self.driver.retry_cleanup().await?;
            }
        }
        Ok(())
    }

    /// Raises or clears the problem of the custom health check, if one is configured.
    fn record_custom_check(&self, outcome: Result<&(), &String>) {
        if !self.command.is_configured() {
            return;
        }
        set_finding(&self.findings, ConditionKind::CheckFailed, outcome.err().cloned());
    }

    /// Handles an Xid error from the GPU driver.
    async fn on_xid(&mut self, xid: &Xid) -> Result<(), DriverError> {
        let probe_result = self.probe.current();
        let mig_uuids = probe_result.scan.details.iter().filter(|detail| detail.parent == xid.gpu);
        let mig_uuids: Vec<&str> = mig_uuids.map(|detail| detail.uuid.as_str()).collect();
        let devices = self.inventory.borrow().devices.clone();
        let is_affected = |device: &GpuDevice| {
            device.uuid == xid.gpu || mig_uuids.contains(&device.uuid.as_str())
        };
        let affected_devices: Vec<(u16, &GpuDevice)> =
            (0..).zip(&devices).filter(|(_, device)| is_affected(device)).collect();
        let mut should_stop_jobs = false;
        let mut blamed_uuids = Vec::new();
        for (position, device) in affected_devices {
            let verdict = self.tracker.xid(position, xid.number, boot_ms());
            should_stop_jobs |= verdict.ends;
            if verdict.blames_gpu {
                blamed_uuids.push(device.uuid.clone());
            }
        }
        // Publish first: stopping jobs frees the GPU, and no new job may be placed on it.
        self.publish();
        // The GPU driver may now recommend another recovery action.
        self.probe.request_round();
        if blamed_uuids.is_empty() {
            return Ok(());
        }
        self.driver.gpu_fault(blamed_uuids, xid.number, should_stop_jobs).await
    }

    /// Publishes the node's details and inventory, if they have changed.
    fn publish(&mut self) {
        let probe_result = self.probe.current();
        let volumes = self.volumes.borrow().clone();
        self.publish_node_details(&probe_result, &volumes);
        self.publish_inventory(&probe_result, &volumes);
    }

    fn publish_node_details(&self, probe_result: &ProbeResult, volumes: &[VolumeStatus]) {
        let Delays { stuck, preparing } = self.delays.borrow().clone();
        let export_problems = self.late_exports.borrow().clone();
        let cleanup_condition =
            self.driver.cleanup_failure().borrow().as_ref().map(node_facts::litter);
        let served_directories = self.served.borrow().clone();
        let conditions = cleanup_condition.into_iter().chain(volume_health::conditions(volumes));
        let pool_images = self.pool_images.borrow().clone();
        let conditions = conditions.chain(pool_images::conditions(&pool_images));
        let conditions = conditions.chain(file_server::conditions(&served_directories)).collect();
        let details = v1::NodeFacts {
            stuck,
            preparing,
            late: export_problems,
            conditions,
            mounts: volumes.iter().map(|volume| volume.facts.clone()).collect(),
            served: served_directories,
            pool_images,
            ..node_facts::facts(&self.machine, probe_result)
        };
        self.facts.send_if_modified(|published| {
            // A new timestamp alone is not a change.
            let is_unchanged =
                v1::NodeFacts { told_wall_ms: details.told_wall_ms, ..published.clone() }
                    == details;
            *published = details;
            !is_unchanged
        });
    }

    fn publish_inventory(&mut self, probe_result: &ProbeResult, volumes: &[VolumeStatus]) {
        let previous = self.inventory.borrow().clone();
        let mut health_problems = self.findings.borrow().clone();
        add_setup_status(&mut self.base, &mut health_problems, &self.setup_reported);
        self.base.looked =
            Some(self.path_results.borrow().clone()).filter(|results| !results.is_empty());
        let capabilities =
            volume_health::with_unavailable_volumes(self.base.capabilities.clone(), volumes);
        let base_inventory = Inventory { capabilities, ..self.base.clone() };
        let current = evaluate_health(
            &mut self.tracker,
            &previous,
            base_inventory,
            probe_result,
            &health_problems,
        );
        self.probe.set_nvml_released(may_be_reset(&current, &probe_result.scan.readings));
        if current == previous {
            return;
        }
        for cleared in
            previous.conditions.iter().filter(|condition| !current.conditions.contains(condition))
        {
            tracing::info!(
                kind = %cleared.kind,
                device = cleared.device,
                why = cleared.why,
                "health condition cleared"
            );
        }
        for raised in
            current.conditions.iter().filter(|condition| !previous.conditions.contains(condition))
        {
            tracing::warn!(
                kind = %raised.kind,
                device = raised.device,
                why = raised.why,
                "health condition raised"
            );
        }
        // Saved so that device positions and GPU faults survive a restart of the agent.
        if let Err(error) = self.node_files.save_inventory(&current) {
            tracing::warn!(%error, "cannot save the inventory");
        }
        self.inventory.send_replace(current);
    }
}

/// Whether a GPU awaits a reset and has no processes.
fn may_be_reset(inventory: &Inventory, readings: &[Reading]) -> bool {
    let is_idle = |uuid: &String| {
        readings.iter().all(|reading| reading.uuid != *uuid || reading.processes.is_empty())
    };
    let now_wall_ms = wall_ms();
    let mut awaiting_reset =
        inventory.conditions.iter().filter(|condition| waits_for_reset(condition, now_wall_ms));
    awaiting_reset.any(|condition| {
        let device =
            condition.device.and_then(|position| inventory.devices.get(usize::from(position)));
        device.is_some_and(|device| is_idle(&device.uuid))
    })
}

/// Adds the status of the pool's setup to the inventory, and its failure to the health problems.
pub(crate) fn add_setup_status(
    inventory: &mut Inventory,
    health_problems: &mut Findings,
    status: &SetupStatus,
) {
    inventory.setup = status.report;
    health_problems.extend(status.why.clone().map(|reason| (ConditionKind::Setup, reason)));
}

/// Raises a health problem with its reason, or clears it if `reason` is `None`.
pub(crate) fn set_finding(
    health_problems: &watch::Sender<Findings>,
    kind: ConditionKind,
    reason: Option<String>,
) {
    health_problems.send_if_modified(|problems| match reason {
        Some(reason) => problems.insert(kind, reason).is_none(),
        None => problems.remove(&kind).is_some(),
    });
}

/// Builds the inventory to publish after a GPU probe, with its conditions and device health.
pub(crate) fn evaluate_health(
    tracker: &mut ConditionTracker,
    previous: &Inventory,
    base_inventory: Inventory,
    probe_result: &ProbeResult,
    health_problems: &Findings,
) -> Inventory {
    let mut probed_inventory =
        Inventory { devices: probe_result.scan.devices.clone(), ..base_inventory };
    // A label from the configuration takes precedence.
    if let Some(domain) = &probe_result.scan.nvlink_domain
        && let Err(index) =
            probed_inventory.labels.binary_search_by(|(key, _)| key.as_str().cmp("nvlink"))
        && probed_inventory.labels.len() < yard_common::limits::LABELS_MAX
    {
        probed_inventory.labels.insert(index, ("nvlink".into(), domain.clone()));
    }
    let mut inventory = merge_devices(Some(previous), probed_inventory, &probe_result.finding);
    let driver_error = match &probe_result.finding {
        GpuDetection::Nvml | GpuDetection::Fake => None,
        // A node without a GPU driver is healthy if it never had GPUs.
        detection if detection.has_no_driver() && inventory.devices.is_empty() => None,
        detection => Some(detection.to_string()),
    };
    let mut node_problems: Vec<_> =
        health_problems.iter().map(|(kind, reason)| (*kind, reason.clone())).collect();
    // A GPU that was never listed cannot be reported as missing, so report a driver problem.
    if let Some(reason) =
        probe_result.scan.unusable.as_ref().or(probe_result.scan.unreadable.first())
    {
        node_problems.push((ConditionKind::Driver, reason.clone()));
    }
    let observation = Seen {
        devices: &inventory.devices,
        readings: if driver_error.is_some() { &[] } else { probe_result.scan.readings.as_slice() },
        driver: driver_error.as_deref(),
        others: &node_problems,
        before: conditions_of(previous, inventory.boot),
        wall_ms: wall_ms(),
        now_ms: boot_ms(),
    };
    let assessment = tracker.look(&observation);
    for (position, device) in (0..).zip(&mut inventory.devices) {
        // MIG instances of an unknown profile are unusable, whatever the conditions are.
        let probed_device =
            probe_result.scan.devices.iter().find(|probed| probed.uuid == device.uuid);
        let is_usable = probed_device.map_or(device.healthy, |probed| probed.healthy);
        device.healthy = is_usable && !assessment.barred.contains(&position);
    }
    inventory.conditions = assessment.conditions;
    inventory
}

/// The conditions of an earlier inventory, if it is from the same boot.
pub(crate) fn conditions_of(previous: &Inventory, boot: BootId) -> &[Condition] {
    if previous.boot == boot { &previous.conditions } else { &[] }
}
