//! Tracks the health conditions of a node and its GPUs from one poll to the next.
//!
//! A condition that polls detect is active for as long as they detect it, with debouncing against
//! flapping. A condition that an XID (an error from NVIDIA's driver) raised is *sticky*: it stays
//! active until a health check finds the GPU healthy, or until the next boot.

use super::reading::{DriverResponse, GpuReading};
use super::recovery::recovery_conditions;
use super::xid::{XidOverrides, XidVerdict, evaluate_xid, xid_rule};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::condition::{BlockScope, ConditionKind};
use yard_common::gpu::GpuDevice;
use yard_core::command::Condition;
use yard_core::limits::{CONDITION_BYTES_MAX, CONDITIONS_MAX};

/// The most XID events that an agent remembers. The oldest are dropped first.
const XID_EVENTS_MAX: usize = 1_024;
/// How long an XID event is remembered in order to detect a repetition: one day.
const XID_WINDOW_MS: u64 = 24 * 60 * 60 * 1_000;

/// Identifies a condition: its kind, and the index of its device if it concerns one.
type ConditionKey = (ConditionKind, Option<u16>);

/// The results of one health poll.
#[derive(Clone, Debug)]
pub struct HealthObservation<'a> {
    /// The node's devices, in an order that is fixed until the next boot.
    pub devices: &'a [GpuDevice],
    /// One reading for each device that was found. Empty if the driver did not respond.
    pub readings: &'a [GpuReading],
    /// Why the readings are incomplete: the driver has failed or does not respond.
    pub driver_error: Option<&'a str>,
    /// Problems of the node that other checks found, each with its reason.
    pub node_problems: &'a [(ConditionKind, String)],
    /// The conditions that were last reported in this boot.
    pub previous_conditions: &'a [Condition],
    /// The node's wall clock, in milliseconds since 1970.
    pub wall_ms: u64,
    /// The node's boot clock: milliseconds since it booted.
    pub now_ms: u64,
}

/// The health of a node after a poll.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct HealthAssessment {
    /// The active conditions, sorted and without duplicates.
    pub conditions: Vec<Condition>,
    /// The indexes of the devices that are *barred*, which means that they must get no new work.
    pub barred_devices: BTreeSet<u16>,
}

/// The details of an active condition.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ConditionDetails {
    reason: String,
    /// Whether only a reboot clears the condition.
    persists_until_reboot: bool,
}

/// A condition that has appeared or disappeared, but perhaps not for long enough to be reported.
#[derive(Clone, Copy, Debug)]
struct PendingChange {
    /// Whether polls now detect the condition.
    is_detected: bool,
    since_ms: u64,
}

/// One XID that the driver reported.
#[derive(Clone, Copy, Debug)]
struct XidEvent {
    device_index: u16,
    xid: u32,
    at_ms: u64,
}

/// Derives the conditions of one node from health polls and XIDs.
#[derive(Clone, Debug, Default)]
pub struct ConditionTracker {
    xid_overrides: XidOverrides,
    /// The conditions that stay active until a health check or a reboot clears them.
    sticky_conditions: BTreeMap<ConditionKey, ConditionDetails>,
    pending_changes: BTreeMap<ConditionKey, PendingChange>,
    /// The XIDs of the last day, oldest first.
    recent_xids: Vec<XidEvent>,
}

impl ConditionTracker {
    /// A tracker that continues from the conditions that were last reported in this boot.
    #[must_use]
    pub fn new(overrides: XidOverrides, previous_conditions: &[Condition]) -> ConditionTracker {
        let sticky_conditions = previous_conditions
            .iter()
            .filter(|condition| is_sticky_after_restart(condition.kind))
            .map(|condition| {
                let details = ConditionDetails {
                    reason: condition.reason.clone(),
                    persists_until_reboot: condition.persists_until_reboot,
                };
                ((condition.kind, condition.device_index), details)
            });
        ConditionTracker {
            xid_overrides: overrides,
            sticky_conditions: sticky_conditions.collect(),
            ..ConditionTracker::default()
        }
    }

    /// Records an XID that the driver reported for a device at `now_ms` on the boot clock, and
    /// returns its consequences.
    pub fn record_xid(&mut self, device_index: u16, xid: u32, now_ms: u64) -> XidVerdict {
        self.recent_xids.retain(|event| event.at_ms.saturating_add(XID_WINDOW_MS) > now_ms);
        let is_same_error =
            |event: &&XidEvent| event.device_index == device_index && event.xid == xid;
        let earlier_count = self.recent_xids.iter().filter(is_same_error).count();
        let verdict = evaluate_xid(xid, earlier_count, &self.xid_overrides);
        if self.recent_xids.len() >= XID_EVENTS_MAX {
            self.recent_xids.remove(0);
        }
        self.recent_xids.push(XidEvent { device_index, xid, at_ms: now_ms });
        if let Some(kind) = verdict.condition {
            let reason = format!("XID {xid}: {}", xid_rule(xid, &self.xid_overrides).description);
            let new_details =
                ConditionDetails { reason, persists_until_reboot: verdict.persists_until_reboot };
            let stored_details = self
                .sticky_conditions
                .entry((kind, Some(device_index)))
                .or_insert_with(|| new_details.clone());
            // A fault that lasts until the next boot replaces one that a health check can clear.
            if new_details.persists_until_reboot && !stored_details.persists_until_reboot {
                *stored_details = new_details;
            }
        }
        verdict
    }

    /// Whether an XID that the driver has marked as nonfatal is to be recorded. It is only if the
    /// operator has chosen an action for it. Otherwise the driver's recovery action decides.
    #[must_use]
    pub fn acts_on_nonfatal_xid(&self, xid: u32) -> bool {
        self.xid_overrides.has_override(xid)
    }

    /// Applies a requested health check: clears the sticky conditions of devices that respond, have
    /// no processes and need no recovery. Conditions that only a reboot clears remain. Returns
    /// whether any condition was cleared.
    pub fn clear_recovered_faults(
        &mut self,
        devices: &[GpuDevice],
        readings: &[GpuReading],
    ) -> bool {
        let is_healthy = |device_index: u16| {
            let uuid = devices.get(usize::from(device_index)).map(|device| &device.uuid);
            readings.iter().any(|reading| {
                Some(&reading.uuid) == uuid
                    && reading.response == DriverResponse::Success
                    && reading.processes.is_empty()
                    && recovery_conditions(reading).is_empty()
            })
        };
        let count_before = self.sticky_conditions.len();
        self.sticky_conditions.retain(|(_, device_index), details| {
            details.persists_until_reboot || !device_index.is_none_or(is_healthy)
        });
        self.sticky_conditions.len() < count_before
    }

    /// Records the results of a poll, and returns the conditions that are now active.
    pub fn record_poll(&mut self, observation: &HealthObservation<'_>) -> HealthAssessment {
        let detected_reasons = detected_conditions(observation);
        let previous_by_key: BTreeMap<ConditionKey, &Condition> = observation
            .previous_conditions
            .iter()
            .map(|condition| ((condition.kind, condition.device_index), condition))
            .collect();
        let mut active_conditions =
            self.debounce(&detected_reasons, &previous_by_key, observation.now_ms);
        let is_known_device = |device_index: Option<u16>| {
            device_index
                .is_none_or(|device_index| usize::from(device_index) < observation.devices.len())
        };
        for (key, details) in self
            .sticky_conditions
            .iter()
            .filter(|((_, device_index), _)| is_known_device(*device_index))
        {
            active_conditions.insert(*key, details.clone());
        }
        let conditions: Vec<Condition> = active_conditions
            .into_iter()
            .take(CONDITIONS_MAX)
            .map(|(key, details)| {
                condition_to_report(
                    key,
                    &details,
                    previous_by_key.get(&key).copied(),
                    observation.wall_ms,
                )
            })
            .collect();
        let barred_devices = conditions
            .iter()
            .filter(|condition| condition.kind.block_scope() == BlockScope::Gpu)
            .filter_map(|condition| condition.device_index)
            .collect();
        HealthAssessment { conditions, barred_devices }
    }

    /// Returns the polled conditions that are active. A condition is raised or cleared only after
    /// all polls during its debounce delay gave the same result.
    fn debounce(
        &mut self,
        detected_reasons: &BTreeMap<ConditionKey, String>,
        previous_by_key: &BTreeMap<ConditionKey, &Condition>,
        now_ms: u64,
    ) -> BTreeMap<ConditionKey, ConditionDetails> {
        // A previous GPU fault may come from an XID rather than a poll, so it is left out here.
        // `record_poll` keeps it active if it is sticky.
        let previous_polled_keys =
            previous_by_key.keys().filter(|(kind, _)| !is_sticky_after_restart(*kind));
        let keys: BTreeSet<ConditionKey> =
            detected_reasons.keys().chain(previous_polled_keys).copied().collect();
        self.pending_changes.retain(|key, _| keys.contains(key));
        let mut active_conditions = BTreeMap::new();
        for key in keys {
            let detected_reason = detected_reasons.get(&key);
            let previous_condition = previous_by_key.get(&key);
            let is_detected = detected_reason.is_some();
            let was_active = previous_condition.is_some();
            let (kind, _) = key;
            let (raise_delay_ms, clear_delay_ms) = debounce_delays_ms(kind);
            if is_detected == was_active {
                self.pending_changes.remove(&key);
            } else {
                let new_change = PendingChange { is_detected, since_ms: now_ms };
                let change = self.pending_changes.entry(key).or_insert(new_change);
                // A change in the opposite direction restarts the delay. That happens if a
                // condition disappears in the poll right after it was raised, or reappears right
                // after it was cleared.
                if change.is_detected != is_detected {
                    *change = new_change;
                }
            }
            let has_lasted = |delay_ms: u64| {
                let since_ms =
                    self.pending_changes.get(&key).map_or(now_ms, |change| change.since_ms);
                now_ms.saturating_sub(since_ms) >= delay_ms
            };
            let is_active = match (is_detected, was_active) {
                (true, true) => true,
                (true, false) => has_lasted(raise_delay_ms),
                (false, true) => !has_lasted(clear_delay_ms),
                (false, false) => false,
            };
            if is_active {
                let previous_reason = || {
                    previous_condition.map(|condition| condition.reason.clone()).unwrap_or_default()
                };
                let reason = detected_reason.cloned().unwrap_or_else(previous_reason);
                active_conditions
                    .insert(key, ConditionDetails { reason, persists_until_reboot: false });
            }
        }
        active_conditions
    }
}

/// The conditions that one poll detected, each with its reason, before debouncing.
fn detected_conditions(observation: &HealthObservation<'_>) -> BTreeMap<ConditionKey, String> {
    let mut reasons_by_condition = BTreeMap::new();
    for (device_index, device) in (0..).zip(observation.devices) {
        let reading = observation.readings.iter().find(|reading| reading.uuid == device.uuid);
        for (kind, reason) in device_conditions(reading, observation.driver_error) {
            reasons_by_condition.insert((kind, Some(device_index)), reason);
        }
    }
    if let Some(reason) = observation.driver_error {
        reasons_by_condition.insert((ConditionKind::DriverFailed, None), reason.to_string());
    }
    for (kind, reason) in observation.node_problems {
        reasons_by_condition.insert((*kind, None), reason.clone());
    }
    reasons_by_condition
}

/// Builds the report of an active condition. A condition that was reported before keeps its start
/// time and its reason, since a reason that changes with each poll would cause a new report each
/// time. There are two exceptions: a condition whose `persists_until_reboot` has changed, and the
/// `Setup` condition, whose reason shows how far the pool's setup has advanced.
fn condition_to_report(
    (kind, device_index): ConditionKey,
    details: &ConditionDetails,
    previous: Option<&Condition>,
    wall_ms: u64,
) -> Condition {
    let persists_until_reboot = details.persists_until_reboot;
    let unchanged_previous = previous.filter(|previous| {
        let has_setup_progressed =
            kind == ConditionKind::Setup && previous.reason != truncated_reason(&details.reason);
        previous.persists_until_reboot == persists_until_reboot && !has_setup_progressed
    });
    let since_wall_ms = unchanged_previous.map_or(wall_ms, |condition| condition.since_wall_ms);
    let reason = unchanged_previous
        .map_or_else(|| truncated_reason(&details.reason), |condition| condition.reason.clone());
    Condition { kind, device_index, since_wall_ms, reason, persists_until_reboot }
}

/// Whether a restarted agent treats all reported conditions of this kind as sticky. That includes
/// those that a poll raised, which would otherwise be cleared by the first poll that does not
/// detect them.
fn is_sticky_after_restart(kind: ConditionKind) -> bool {
    matches!(kind, ConditionKind::GpuFault)
}

/// How long polls must agree before a condition is raised, and before it is cleared, in
/// milliseconds.
fn debounce_delays_ms(kind: ConditionKind) -> (u64, u64) {
    match kind {
        // A job's process that is just starting or exiting may briefly appear to be foreign.
        ConditionKind::GpuForeignProcess => (2_000, 0),
        // The driver frees the memory of a process some time after it exits.
        ConditionKind::GpuMemoryLeaked => (8_000, 0),
        ConditionKind::GpuSlow => (60_000, 60_000),
        // A restarting driver may respond to one poll and fail the next.
        ConditionKind::GpuUnresponsive
        | ConditionKind::GpuMissing
        | ConditionKind::DriverFailed => (0, 1_000),
        // These change immediately.
        ConditionKind::GpuFault
        | ConditionKind::GpuMemoryErrors
        | ConditionKind::GpuResetDue
        | ConditionKind::DiskPressure
        | ConditionKind::CheckFailed
        | ConditionKind::ClockSkew
        | ConditionKind::Setup
        | ConditionKind::NotMounted
        | ConditionKind::MissingPath
        | ConditionKind::CleanupFailed
        | ConditionKind::VolumeUnavailable
        | ConditionKind::LinkDown
        | ConditionKind::LinkFlapping
        | ConditionKind::LinkSlow
        | ConditionKind::LinkDegraded
        | ConditionKind::BurnIn
        | ConditionKind::BurnInFailed
        | ConditionKind::ControlStream => (0, 0),
    }
}

/// The conditions that one poll detected on a device, each with its reason.
fn device_conditions(
    reading: Option<&GpuReading>,
    driver_error: Option<&str>,
) -> Vec<(ConditionKind, String)> {
    let Some(reading) = reading else {
        return vec![match driver_error {
            Some(reason) => (ConditionKind::GpuUnresponsive, reason.to_string()),
            None => (ConditionKind::GpuMissing, "the driver no longer lists the GPU".to_string()),
        }];
    };
    let failure = match &reading.response {
        DriverResponse::Success => None,
        DriverResponse::Lost => Some("the driver reports the GPU as lost".to_string()),
        DriverResponse::Failed(reason) => Some(format!("the driver reports: {reason}")),
        DriverResponse::Hung => Some("the driver did not respond in time".to_string()),
    };
    if let Some(reason) = failure {
        return vec![(ConditionKind::GpuUnresponsive, reason)];
    }
    let mut conditions = Vec::new();
    if reading.uncorrected_error_count > 0 {
        let reason = format!("{} uncorrected memory errors", reading.uncorrected_error_count);
        conditions.push((ConditionKind::GpuMemoryErrors, reason));
    }
    conditions.extend(recovery_conditions(reading));
    if let Some(pid) = reading.foreign_processes.first() {
        let others_suffix = match reading.foreign_processes.len() {
            1 => String::new(),
            count => format!(" and {} others", count - 1),
        };
        let reason = format!("in use outside any job by process {pid}{others_suffix}");
        conditions.push((ConditionKind::GpuForeignProcess, reason));
    }
    if reading.is_dirty() {
        conditions.push((ConditionKind::GpuMemoryLeaked, reading.dirty_reason()));
    }
    if let Some(link) = reading.degraded_link() {
        let reason = format!("the PCI link uses {} of {} lanes", link.width, link.width_max);
        conditions.push((ConditionKind::GpuSlow, reason));
    } else if !reading.throttle_reason.is_empty() {
        conditions.push((ConditionKind::GpuSlow, reading.throttle_reason.clone()));
    }
    conditions
}

/// The text, truncated to [`CONDITION_BYTES_MAX`] at a character boundary.
pub(crate) fn truncated_reason(text: &str) -> String {
    let mut end = text.len().min(CONDITION_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_string()
}

#[cfg(test)]
mod tests {
    use super::super::reading::PciLink;
    use super::super::recovery::RecoveryAction;
    use super::*;
    use yard_common::Bytes;

    const GIB: u64 = 1 << 30;

    fn devices() -> Vec<GpuDevice> {
        let device = |uuid: &str| GpuDevice {
            uuid: uuid.into(),
            model: "h100".into(),
            memory: Bytes(80 * GIB),
            mig: None,
            healthy: true,
        };
        vec![device("a"), device("b")]
    }

    fn healthy_readings() -> Vec<GpuReading> {
        ["a", "b"].map(|uuid| GpuReading::healthy(uuid, 80 * GIB)).into()
    }

    /// Records one poll at time 0. See `poll_at`.
    fn poll(
        tracker: &mut ConditionTracker,
        reported_conditions: &mut Vec<Condition>,
        readings: &[GpuReading],
        driver_error: Option<&str>,
    ) -> String {
        poll_at(tracker, reported_conditions, readings, driver_error, 0)
    }

    /// Records one poll at `now_ms` on the boot clock, and updates `reported_conditions`. Returns
    /// `CONDITIONS|BARRED_DEVICES`, such as `GpuGone@1 Driver|1`, where `@1` is a device index.
    fn poll_at(
        tracker: &mut ConditionTracker,
        reported_conditions: &mut Vec<Condition>,
        readings: &[GpuReading],
        driver_error: Option<&str>,
        now_ms: u64,
    ) -> String {
        let devices = devices();
        let previous_conditions = reported_conditions.clone();
        let observation = HealthObservation {
            devices: &devices,
            readings,
            driver_error,
            node_problems: &[],
            previous_conditions: &previous_conditions,
            wall_ms: 1_000 + now_ms,
            now_ms,
        };
        let assessment = tracker.record_poll(&observation);
        *reported_conditions = assessment.conditions;
        let format_condition = |condition: &Condition| match condition.device_index {
            Some(device) => format!("{}@{device}", condition.kind),
            None => condition.kind.to_string(),
        };
        let barred_devices: Vec<String> =
            assessment.barred_devices.iter().map(u16::to_string).collect();
        let conditions: Vec<String> = reported_conditions.iter().map(format_condition).collect();
        format!("{}|{}", conditions.join(" "), barred_devices.join(" "))
    }

    #[test]
    fn a_gpu_that_vanishes_is_barred_and_the_other_one_is_not() {
        let mut tracker = ConditionTracker::default();
        let mut reported_conditions = Vec::new();
        assert_eq!(poll(&mut tracker, &mut reported_conditions, &healthy_readings(), None), "|");
        assert_eq!(
            poll(&mut tracker, &mut reported_conditions, &healthy_readings()[..1], None),
            "GpuGone@1|1"
        );
        // One good poll does not clear the condition: the driver may be restarting.
        assert_eq!(
            poll(&mut tracker, &mut reported_conditions, &healthy_readings(), None),
            "GpuGone@1|1"
        );
        assert_eq!(
            poll_at(&mut tracker, &mut reported_conditions, &healthy_readings(), None, 1_000),
            "|"
        );
    }

    #[test]
    fn a_hung_driver_marks_gpus_unresponsive_rather_than_gone() {
        let mut tracker = ConditionTracker::default();
        let mut reported_conditions = Vec::new();
        let all_unresponsive = "GpuUnresponsive@0 GpuUnresponsive@1 Driver|0 1";
        assert_eq!(
            poll(&mut tracker, &mut reported_conditions, &[], Some("no answer")),
            all_unresponsive
        );
        assert_eq!(
            poll(&mut tracker, &mut reported_conditions, &healthy_readings(), None),
            all_unresponsive
        );
        assert_eq!(
            poll_at(&mut tracker, &mut reported_conditions, &healthy_readings(), None, 1_000),
            "|"
        );
        let mut one_gpu_hung = healthy_readings();
        one_gpu_hung[1].response = DriverResponse::Hung;
        assert_eq!(
            poll(&mut tracker, &mut reported_conditions, &one_gpu_hung, None),
            "GpuUnresponsive@1|1"
        );
    }

    #[test]
    fn recovery_conditions_last_as_long_as_the_driver_reports_them() {
        for (faulty_reading, expected) in [
            (
                GpuReading { is_memory_repair_pending: true, ..GpuReading::healthy("a", GIB) },
                "GpuResetDue@0|",
            ),
            (
                GpuReading { has_memory_repair_failed: true, ..GpuReading::healthy("a", GIB) },
                "GpuFault@0|0",
            ),
            // The numbers are NVML's recovery actions (see `RecoveryAction::from_nvml`). 9 is an
            // unknown one.
            (reading_with_recovery_action(1), "GpuFault@0|0"),
            (reading_with_recovery_action(2), "GpuFault@0|0"),
            (reading_with_recovery_action(3), "GpuFault@0|0"),
            // NVIDIA: "no new work should be scheduled", but running work may finish.
            (reading_with_recovery_action(4), "GpuFault@0|0"),
            (reading_with_recovery_action(5), "GpuFault@0|0"),
            (reading_with_recovery_action(6), "GpuFault@0|0"),
            (reading_with_recovery_action(7), "GpuFault@0|0"),
            (reading_with_recovery_action(9), "GpuFault@0|0"),
        ] {
            let mut tracker = ConditionTracker::default();
            let mut reported_conditions = Vec::new();
            let readings = [faulty_reading, GpuReading::healthy("b", GIB)];
            assert_eq!(
                poll(&mut tracker, &mut reported_conditions, &readings, None),
                expected,
                "{readings:?}"
            );
            assert!(!tracker.clear_recovered_faults(&devices(), &readings));
            assert_eq!(
                poll(&mut tracker, &mut reported_conditions, &healthy_readings(), None),
                "|",
                "{readings:?}"
            );
        }
    }

    fn reading_with_recovery_action(nvml_action: u64) -> GpuReading {
        GpuReading {
            recovery_action: RecoveryAction::from_nvml(nvml_action),
            ..GpuReading::healthy("a", GIB)
        }
    }

    #[test]
    fn transient_conditions_are_debounced() {
        let mut tracker = ConditionTracker::default();
        let mut reported_conditions = Vec::new();
        let mut foreign_use_readings = healthy_readings();
        foreign_use_readings[0].processes = vec![7];
        foreign_use_readings[0].foreign_processes = vec![7];
        let mut poll_result_at = |readings: &[GpuReading], now_ms| {
            poll_at(&mut tracker, &mut reported_conditions, readings, None, now_ms)
        };
        assert_eq!(poll_result_at(&foreign_use_readings, 0), "|");
        assert_eq!(poll_result_at(&healthy_readings(), 1_000), "|");
        assert_eq!(poll_result_at(&foreign_use_readings, 2_000), "|", "the delay has restarted");
        assert_eq!(poll_result_at(&foreign_use_readings, 4_000), "GpuForeign@0|0");
        assert_eq!(poll_result_at(&healthy_readings(), 4_001), "|");
        let mut leaked_memory = healthy_readings();
        leaked_memory[1].used_memory_bytes = 40 * GIB;
        assert_eq!(poll_result_at(&leaked_memory, 5_000), "|");
        assert_eq!(poll_result_at(&leaked_memory, 13_000), "GpuDirty@1|1");
        let mut throttled_readings = healthy_readings();
        throttled_readings[0].throttle_reason = "heat".into();
        assert_eq!(poll_result_at(&throttled_readings, 20_000), "|");
        assert_eq!(poll_result_at(&throttled_readings, 79_999), "|");
        assert_eq!(
            poll_result_at(&throttled_readings, 80_000),
            "GpuSlow@0|",
            "a slow GPU is not barred"
        );
        assert_eq!(poll_result_at(&healthy_readings(), 81_000), "GpuSlow@0|");
        assert_eq!(poll_result_at(&healthy_readings(), 141_000), "|");
    }

    #[test]
    fn a_narrow_pci_link_is_reported_only_while_the_gpu_is_busy() {
        let mut tracker = ConditionTracker::default();
        let mut reported_conditions = Vec::new();
        let link = PciLink { width: 8, width_max: 16, generation: 1, generation_max: 5 };
        let mut half_width = healthy_readings();
        half_width[0].link = Some(link);
        let mut poll_result_at = |readings: &[GpuReading], now_ms| {
            poll_at(&mut tracker, &mut reported_conditions, readings, None, now_ms)
        };
        assert_eq!(poll_result_at(&half_width, 0), "|");
        assert_eq!(
            poll_result_at(&half_width, 60_000),
            "|",
            "an idle GPU drops lanes to save power"
        );
        half_width[0].busy_percent = 95;
        assert_eq!(poll_result_at(&half_width, 70_000), "|");
        assert_eq!(poll_result_at(&half_width, 130_000), "GpuSlow@0|");
        assert!(reported_conditions[0].reason.contains("8 of 16 lanes"), "{reported_conditions:?}");
    }

    #[test]
    fn used_memory_is_dirty_only_on_a_discrete_gpu_that_is_known_to_have_no_processes() {
        let half_used_gpu =
            GpuReading { used_memory_bytes: 40 * GIB, ..GpuReading::healthy("a", 80 * GIB) };
        assert!(half_used_gpu.is_dirty());
        assert!(!GpuReading { uses_system_memory: true, ..half_used_gpu.clone() }.is_dirty());
        assert!(!GpuReading { can_list_processes: false, ..half_used_gpu.clone() }.is_dirty());
        assert!(!GpuReading { processes: vec![7], ..half_used_gpu }.is_dirty());
    }

    #[test]
    fn an_active_condition_keeps_its_start_time_and_its_reason() {
        let mut tracker = ConditionTracker::default();
        let mut reported_conditions = Vec::new();
        let mut readings = healthy_readings();
        readings[0].uncorrected_error_count = 1;
        poll(&mut tracker, &mut reported_conditions, &readings, None);
        let first_report = reported_conditions.clone();
        readings[0].uncorrected_error_count = 2;
        poll(&mut tracker, &mut reported_conditions, &readings, None);
        assert_eq!(
            reported_conditions, first_report,
            "a new error count must not cause a new report"
        );
    }

    #[test]
    fn an_xid_fault_lasts_until_a_health_check_or_a_reboot() {
        let mut tracker = ConditionTracker::default();
        let mut reported_conditions = Vec::new();
        // XID 119 needs a reset, and XID 79 a reboot.
        let now_ms = 5;
        assert!(tracker.record_xid(0, 119, now_ms).is_fatal);
        assert!(tracker.record_xid(1, 79, now_ms).is_fatal);
        let both_faulty = "GpuFault@0 GpuFault@1|0 1";
        assert_eq!(
            poll(&mut tracker, &mut reported_conditions, &healthy_readings(), None),
            both_faulty
        );
        assert!(
            reported_conditions[1].persists_until_reboot
                && reported_conditions[1].reason.starts_with("XID 79"),
            "{reported_conditions:?}"
        );
        // The agent restarts without a reboot.
        let mut tracker = ConditionTracker::new(XidOverrides::default(), &reported_conditions);
        assert_eq!(
            poll(&mut tracker, &mut reported_conditions, &healthy_readings(), None),
            both_faulty
        );
        let mut readings_in_use = healthy_readings();
        readings_in_use[0].processes = vec![7];
        assert!(!tracker.clear_recovered_faults(&devices(), &readings_in_use), "the GPU is in use");
        assert!(tracker.clear_recovered_faults(&devices(), &healthy_readings()));
        assert_eq!(
            poll(&mut tracker, &mut reported_conditions, &healthy_readings(), None),
            "GpuFault@1|1"
        );
    }

    #[test]
    fn a_repeated_interconnect_error_within_a_day_bars_the_gpu() {
        let mut tracker = ConditionTracker::default();
        let mut reported_conditions = Vec::new();
        // XID 74 is an interconnect error. The other arguments are the device index and the time.
        assert_eq!(tracker.record_xid(0, 74, 5).condition, None);
        assert_eq!(tracker.record_xid(1, 74, 6).condition, None, "another GPU");
        assert_eq!(tracker.record_xid(0, 74, 5 + XID_WINDOW_MS).condition, None, "another day");
        assert!(tracker.record_xid(0, 74, 7 + XID_WINDOW_MS).condition.is_some());
        assert_eq!(
            poll(&mut tracker, &mut reported_conditions, &healthy_readings(), None),
            "GpuFault@0|0"
        );
    }

    #[test]
    fn xid_history_and_reason_length_are_limited() {
        let mut tracker = ConditionTracker::default();
        for at_ms in 0..2 * XID_EVENTS_MAX as u64 {
            let _ = tracker.record_xid(0, 13, at_ms);
        }
        assert_eq!(tracker.recent_xids.len(), XID_EVENTS_MAX);
        assert_eq!(truncated_reason(&"ä".repeat(200)).len(), CONDITION_BYTES_MAX - 1);
    }
}
