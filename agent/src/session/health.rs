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

/// The health problems that parts of the agent have found, at most one of each kind.
pub(crate) type Findings = BTreeMap<ConditionKind, String>;

/// The task that monitors the node's health.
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
    pub(crate) command: Arc<Command>,
    /// The problems found by the custom health check and by other parts of the agent.
    pub(crate) findings: watch::Sender<Findings>,
    /// The stuck processes and slow prepare steps of assignments.
    pub(crate) delays: watch::Receiver<Delays>,
    /// Log exports that are stalled or failing.
    pub(crate) late_exports: watch::Receiver<Vec<v1::LateOutput>>,
    /// The current status of the pool's setup.
    pub(crate) setup: watch::Receiver<SetupStatus>,
    /// The published status of the setup. A success waits for a new scan of the node: the script
    /// may have installed drivers and tools, and a ready node's inventory describes its shape.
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
    /// A self-check that the leader requested, with its number.
    Requested(u32, Arc<ProbeResult>, Result<(), String>),
    /// The GPUs were probed after this success of the setup.
    Setup(SetupStatus),
}

impl HealthMonitor {
    /// Monitors the node until it is stopped.
    ///
    /// # Errors
    /// If the driver has exited.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), Fatal> {
        let mut rescans = interval(RESCAN_INTERVAL);
        rescans.set_missed_tick_behavior(MissedTickBehavior::Delay);
        rescans.tick().await;
        let mut findings = self.findings.subscribe();
        let mut litter = self.driver.cleanup_failure();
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
                Some(result) = self.checks.join_next(), if !self.checks.is_empty() => match result {
                    Ok(result) => self.on_check_result(result).await,
                    Err(error) => match error.try_into_panic() {
                        Ok(panic) => std::panic::resume_unwind(panic),
                        Err(_) => continue,
                    },
                },
                changed = self.requested_check.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    self.start_requested_check();
                    continue;
                }
                _ = findings.changed() => Ok(()),
                Ok(()) = litter.changed() => Ok(()),
                changed = self.delays.changed() => match changed {
                    Ok(()) => Ok(()),
                    Err(_) => return Ok(()),
                },
                changed = self.late_exports.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    Ok(())
                }
                changed = self.path_results.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    Ok(())
                }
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
        let gpu_nodes = self.probe.current().scan.numa_nodes();
        match scan(&self.options, &self.cgroups, Vec::new(), gpu_nodes).await {
            Ok(facts) => {
                let checked = self.base.checked;
                let disk = self.base.amounts.disk_bytes;
                self.base = Inventory { checked, ..facts.inventory };
                let scanned_disk = &mut self.base.amounts.disk_bytes;
                *scanned_disk = inventory::steady_size(disk, *scanned_disk);
                self.machine.hardware = facts.hardware;
                self.machine.memory_reserved = facts.memory_reserved;
            }
            Err(error) => tracing::warn!(%error, "cannot refresh the node's inventory"),
        }
        if self.findings.borrow().contains_key(&ConditionKind::CheckFailed) {
            let command = self.command.clone();
            self.checks.spawn(async move { CheckResult::Retry(command.run().await) });
        }
    }

    fn on_setup(&mut self) {
        let status = self.setup.borrow_and_update().clone();
        let is_done = status.report.is_some_and(|report| report.stage == SetupStage::Done);
        if !is_done || status == self.setup_reported {
            self.setup_reported = status;
            return;
        }
        let mut rounds = self.probe.watch();
        self.checks.spawn(async move {
            rounds.fresh_round().await;
            CheckResult::Setup(status)
        });
    }

    /// Starts the last self-check that the leader requested, unless it has completed.
    fn start_requested_check(&mut self) {
        let asked = *self.requested_check.borrow_and_update();
        if asked <= self.inventory.borrow().checked {
            return;
        }
        let mut rounds = self.probe.watch();
        let command = self.command.clone();
        self.checks.spawn(async move {
            let round = rounds.fresh_round().await;
            let timed_out =
                || Err("the custom health check timed out waiting for another run".to_string());
            let outcome = tokio::time::timeout(REQUESTED_CHECK_TIMEOUT, command.run()).await;
            CheckResult::Requested(asked, round, outcome.unwrap_or_else(|_| timed_out()))
        });
    }

    fn check_before(&mut self, request: PreflightRequest) {
        let gpus = self.probes_before_jobs;
        let mut rounds = self.probe.watch();
        let command = self.command.clone();
        let fault = self.known_gpu_fault(&request);
        self.checks.spawn(async move {
            let outcome = match fault {
                None => preflight::check(gpus, &command, &mut rounds, &request).await,
                Some(why) => Err(PreflightFailure { step: PrepareStep::GpuCheck, why }),
            };
            CheckResult::Before(request.id, outcome)
        });
    }

    /// Checks the node after a task has failed. The probe's result is published as usual.
    fn check_after(&mut self, id: AssignmentId) {
        let gpus = self.probes_before_jobs;
        let mut rounds = self.probe.watch();
        let command = self.command.clone();
        self.checks.spawn(async move {
            if gpus {
                rounds.fresh_round().await;
            }
            CheckResult::After(id, command.run_uncached().await)
        });
    }

    /// The fault of a GPU that was granted to a job before the leader learned of the fault.
    fn known_gpu_fault(&self, request: &PreflightRequest) -> Option<String> {
        let inventory = self.inventory.borrow();
        let faults = inventory
            .conditions
            .iter()
            .filter(|condition| condition.kind == ConditionKind::GpuFault);
        let mut affected = faults.filter_map(|condition| {
            let device = inventory.devices.get(usize::from(condition.device?))?;
            request
                .gpus
                .contains(&device.uuid)
                .then(|| format!("GPU {}: {}", device.uuid, condition.why))
        });
        affected.next()
    }

    async fn on_check_result(&mut self, result: CheckResult) -> Result<(), DriverError> {
        match result {
            CheckResult::Before(id, outcome) => {
                if let Err(refused) = &outcome {
                    tracing::warn!(
                        assignment = %id,
                        why = refused.why,
                        "preflight check failed; the job is not started"
                    );
                }
                match &outcome {
                    Err(PreflightFailure { step: PrepareStep::NodeCheck, why }) => {
                        self.record_custom_check(Err(why))
                    }
                    Ok(()) => self.record_custom_check(Ok(&())),
                    Err(_) => {}
                }
                self.driver.checked(id, outcome).await?;
            }
            CheckResult::After(id, outcome) => {
                if let Err(why) = &outcome {
                    tracing::warn!(
                        assignment = %id,
                        why,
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
            CheckResult::Requested(check_number, round, outcome) => {
                self.record_custom_check(outcome.as_ref());
                let devices = self.inventory.borrow().devices.clone();
                if self.tracker.check(&devices, &round.scan.readings) {
                    tracing::info!("previously failed GPUs are healthy again");
                }
                self.base.checked = self.base.checked.max(check_number);
                // Retrying quarantined leftovers may block the node again, so publish the check
                // first.
                self.publish();
                self.driver.retry_cleanup().await?;
            }
        }
        Ok(())
    }

    /// Raises or clears the finding of the custom health check, if one is configured.
    fn record_custom_check(&self, outcome: Result<&(), &String>) {
        if !self.command.is_configured() {
            return;
        }
        set_finding(&self.findings, ConditionKind::CheckFailed, outcome.err().cloned());
    }

    /// Handles an Xid error from the GPU driver.
    async fn on_xid(&mut self, xid: &Xid) -> Result<(), DriverError> {
        let round = self.probe.current();
        let instances = round.scan.details.iter().filter(|detail| detail.parent == xid.gpu);
        let instances: Vec<&str> = instances.map(|detail| detail.uuid.as_str()).collect();
        let devices = self.inventory.borrow().devices.clone();
        let is_affected = |device: &GpuDevice| {
            device.uuid == xid.gpu || instances.contains(&device.uuid.as_str())
        };
        let affected: Vec<(u16, &GpuDevice)> =
            (0..).zip(&devices).filter(|(_, device)| is_affected(device)).collect();
        let mut stops_jobs = false;
        let mut blamed = Vec::new();
        for (position, device) in affected {
            let verdict = self.tracker.xid(position, xid.number, boot_ms());
            stops_jobs |= verdict.ends;
            if verdict.blames_gpu {
                blamed.push(device.uuid.clone());
            }
        }
        // Publish first: stopping jobs frees the GPU, and no new job may be placed on it.
        self.publish();
        // The GPU driver may now recommend another recovery action.
        self.probe.request_round();
        if blamed.is_empty() {
            return Ok(());
        }
        self.driver.gpu_fault(blamed, xid.number, stops_jobs).await
    }

    /// Publishes the node's facts and inventory, if they have changed.
    fn publish(&mut self) {
        let round = self.probe.current();
        let Delays { stuck, preparing } = self.delays.borrow().clone();
        let late = self.late_exports.borrow().clone();
        let volumes = self.volumes.borrow().clone();
        let litter = self.driver.cleanup_failure().borrow().as_ref().map(node_facts::litter);
        let served = self.served.borrow().clone();
        let conditions = litter.into_iter().chain(volume_health::conditions(&volumes));
        let pool_images = self.pool_images.borrow().clone();
        let conditions = conditions.chain(pool_images::conditions(&pool_images));
        let conditions = conditions.chain(file_server::conditions(&served)).collect();
        let facts = v1::NodeFacts {
            stuck,
            preparing,
            late,
            conditions,
            mounts: volumes.iter().map(|volume| volume.facts.clone()).collect(),
            served,
            pool_images,
            ..node_facts::facts(&self.machine, &round)
        };
        self.facts.send_if_modified(|old| {
            // A new timestamp alone is not a change.
            let same = v1::NodeFacts { told_wall_ms: facts.told_wall_ms, ..old.clone() } == facts;
            *old = facts;
            !same
        });
        let before = self.inventory.borrow().clone();
        let mut findings = self.findings.borrow().clone();
        add_setup_status(&mut self.base, &mut findings, &self.setup_reported);
        self.base.looked =
            Some(self.path_results.borrow().clone()).filter(|looked| !looked.is_empty());
        let capabilities =
            volume_health::with_unavailable_volumes(self.base.capabilities.clone(), &volumes);
        let base = Inventory { capabilities, ..self.base.clone() };
        let new = evaluate_health(&mut self.tracker, &before, base, &round, &findings);
        self.probe.set_nvml_released(may_be_reset(&new, &round.scan.readings));
        if new == before {
            return;
        }
        for cleared in
            before.conditions.iter().filter(|condition| !new.conditions.contains(condition))
        {
            tracing::info!(
                kind = %cleared.kind,
                device = cleared.device,
                why = cleared.why,
                "health condition cleared"
            );
        }
        for raised in
            new.conditions.iter().filter(|condition| !before.conditions.contains(condition))
        {
            tracing::warn!(
                kind = %raised.kind,
                device = raised.device,
                why = raised.why,
                "health condition raised"
            );
        }
        // Saved so that device positions and GPU faults survive a restart of the agent.
        if let Err(error) = self.node_files.save_inventory(&new) {
            tracing::warn!(%error, "cannot save the inventory");
        }
        self.inventory.send_replace(new);
    }
}

/// Whether a GPU awaits a reset and has no processes.
fn may_be_reset(inventory: &Inventory, readings: &[Reading]) -> bool {
    let is_idle = |uuid: &String| {
        readings.iter().all(|reading| reading.uuid != *uuid || reading.processes.is_empty())
    };
    let now_ms = wall_ms();
    let mut awaiting_reset =
        inventory.conditions.iter().filter(|condition| waits_for_reset(condition, now_ms));
    awaiting_reset.any(|condition| {
        let device =
            condition.device.and_then(|position| inventory.devices.get(usize::from(position)));
        device.is_some_and(|device| is_idle(&device.uuid))
    })
}

/// Adds the status of the pool's setup to the inventory and the findings.
pub(crate) fn add_setup_status(
    base: &mut Inventory,
    findings: &mut Findings,
    status: &SetupStatus,
) {
    base.setup = status.report;
    findings.extend(status.why.clone().map(|why| (ConditionKind::Setup, why)));
}

/// Raises a finding with its reason, or clears it if `why` is `None`.
pub(crate) fn set_finding(
    findings: &watch::Sender<Findings>,
    kind: ConditionKind,
    why: Option<String>,
) {
    findings.send_if_modified(|current| match why {
        Some(why) => current.insert(kind, why).is_none(),
        None => current.remove(&kind).is_some(),
    });
}

/// Builds the inventory to publish after a GPU probe, with its conditions and device health.
pub(crate) fn evaluate_health(
    judge: &mut ConditionTracker,
    before: &Inventory,
    base: Inventory,
    round: &ProbeResult,
    findings: &Findings,
) -> Inventory {
    let mut probed = Inventory { devices: round.scan.devices.clone(), ..base };
    // A label from the configuration takes precedence.
    if let Some(domain) = &round.scan.nvlink_domain
        && let Err(index) = probed.labels.binary_search_by(|(key, _)| key.as_str().cmp("nvlink"))
        && probed.labels.len() < yard_common::limits::LABELS_MAX
    {
        probed.labels.insert(index, ("nvlink".into(), domain.clone()));
    }
    let mut new = merge_devices(Some(before), probed, &round.finding);
    let driver = match &round.finding {
        GpuDetection::Nvml | GpuDetection::Fake => None,
        // A node without a GPU driver is healthy if it never had GPUs.
        finding if finding.has_no_driver() && new.devices.is_empty() => None,
        finding => Some(finding.to_string()),
    };
    let mut others: Vec<_> = findings.iter().map(|(kind, why)| (*kind, why.clone())).collect();
    // A GPU that was never listed cannot be reported as missing, so report a driver problem.
    if let Some(why) = round.scan.unusable.as_ref().or(round.scan.unreadable.first()) {
        others.push((ConditionKind::Driver, why.clone()));
    }
    let seen = Seen {
        devices: &new.devices,
        readings: if driver.is_some() { &[] } else { round.scan.readings.as_slice() },
        driver: driver.as_deref(),
        others: &others,
        before: conditions_of(before, new.boot),
        wall_ms: wall_ms(),
        now_ms: boot_ms(),
    };
    let judged = judge.look(&seen);
    for (position, device) in (0..).zip(&mut new.devices) {
        // MIG instances of an unknown profile are unusable, whatever the conditions are.
        let usable =
            round.scan.devices.iter().find(|probed_device| probed_device.uuid == device.uuid);
        let usable = usable.map_or(device.healthy, |probed_device| probed_device.healthy);
        device.healthy = usable && !judged.barred.contains(&position);
    }
    new.conditions = judged.conditions;
    new
}

/// The conditions of an earlier inventory, if it is from the same boot.
pub(crate) fn conditions_of(before: &Inventory, boot: BootId) -> &[Condition] {
    if before.boot == boot { &before.conditions } else { &[] }
}
