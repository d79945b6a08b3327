//! A fake cloud behind the provider driver's interface, with the documented behavior of Azure, EC2
//! or Google Cloud.

use super::agents::{Defect, GPU_MODEL, Guest};
use super::persistent_faults::PersistentFault;
use super::scenario::{FAULTS_END_AT_MS, MINUTE_MS, SECOND_MS, VM_AMOUNTS};
use super::world::{Event, World};
use std::collections::BTreeMap;
use yard_autoscaler::reconcile::{Action, Call, CreateVm, Reply, VmRef};
use yard_common::id::ClusterId;
use yard_core::provision::{
    CapacityType, ListedVm, MachinePhase, MachineResources, Offering, ProviderError,
    ProviderFailureKind, VmState,
};

/// How long EC2 still lists a terminated VM.
const TERMINATED_RETENTION_MS: u64 = 60 * MINUTE_MS;

/// Which cloud is imitated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloudKind {
    /// A name is unique across all zones while its VM exists. A failed VM exists until it is
    /// deleted.
    Azure,
    /// A create request is idempotent within its zone, even after the VM was terminated. The API
    /// may hide a new VM for longer than it takes to boot.
    Ec2,
    /// A name is unique within its zone while its VM exists. A creation fails asynchronously, after
    /// the call has succeeded.
    Google,
}

impl CloudKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            CloudKind::Azure => "azure",
            CloudKind::Ec2 => "ec2",
            CloudKind::Google => "google",
        }
    }

    /// The longest time for which the cloud's API may hide a new VM.
    pub(super) fn visibility_delay_max_ms(self) -> u64 {
        match self {
            CloudKind::Azure => 0,
            CloudKind::Ec2 => 2 * MINUTE_MS,
            CloudKind::Google => 10 * SECOND_MS,
        }
    }
}

/// A VM that exists or has existed.
pub(super) struct Vm {
    pub(super) cluster: ClusterId,
    pub(super) vm_ref: VmRef,
    pub(super) is_spot: bool,
    /// `Running`, `Failed`, `Stopped` or `Terminated`.
    pub(super) state: VmState,
    /// The system that runs in the VM: its agent, its ranks and its disk.
    pub(super) guest: Guest,
    /// Whether the cluster has recorded the VM's creation.
    pub(super) is_acknowledged: bool,
    shape: Box<str>,
    is_deleting: bool,
    /// From this time on, every API call sees the VM.
    visible_at_ms: u64,
    /// When `state` last changed. This time matters only for a terminated VM.
    state_changed_at_ms: u64,
}

impl Vm {
    pub(super) fn exists(&self) -> bool {
        !matches!(self.state, VmState::Terminated { .. })
    }

    /// Whether the VM's processes run. They keep running until its deletion is complete.
    pub(super) fn is_running(&self) -> bool {
        self.state == VmState::Running
    }

    fn new(cluster: ClusterId, vm_ref: VmRef, guest: Guest) -> Vm {
        Vm {
            cluster,
            vm_ref,
            is_spot: false,
            state: VmState::Running,
            guest,
            is_acknowledged: false,
            shape: "".into(),
            is_deleting: false,
            visible_at_ms: 0,
            state_changed_at_ms: 0,
        }
    }
}

/// One cloud account.
#[derive(Default)]
pub(super) struct Cloud {
    /// Entries are never removed, so an index identifies a VM.
    pub(super) vms: Vec<Vm>,
    /// When each offering that ran out of capacity has capacity again.
    pub(super) shortage_ends_at_ms: BTreeMap<Offering, u64>,
    /// Before this time, most calls are throttled.
    pub(super) throttling_ends_at_ms: u64,
    /// An earlier result of `list_vms`, which a faulty call returns again.
    stale_list: Vec<ListedVm>,
}

impl Cloud {
    /// An account in which another cluster has VMs, with names like those of this cluster.
    pub(super) fn with_foreign_vms() -> Cloud {
        let foreign_vm = |zone: Option<&str>| {
            let name = format!("pool0-other{}", zone.unwrap_or("")).into();
            let vm_ref = VmRef { name, zone: zone.map(Box::from) };
            let other_cluster = ClusterId::from_u128(2);
            let agent_starts_at_ms = u64::MAX;
            Vm::new(other_cluster, vm_ref, Guest::booting(agent_starts_at_ms))
        };
        Cloud { vms: vec![foreign_vm(None), foreign_vm(Some("a"))], ..Cloud::default() }
    }
}

pub(super) fn simulated_error(kind: ProviderFailureKind) -> ProviderError {
    ProviderError { kind, message: "simulated".into() }
}

impl World {
    /// Executes a provider's API call.
    pub(super) fn call_cloud(&mut self, call: &Call) -> Result<Reply, ProviderError> {
        let throttled_permille = 800;
        if self.now_ms < self.cloud.throttling_ends_at_ms
            && self.draw_fault("throttled", throttled_permille)
        {
            return Err(simulated_error(ProviderFailureKind::Throttled));
        }
        let mut vm_index = call.action.vm().and_then(|vm_ref| self.find_vm(call.cluster, vm_ref));
        if !matches!(call.action, Action::Create(_)) {
            vm_index = vm_index.filter(|index| self.draw_is_visible(*index));
        }
        match (&call.action, vm_index) {
            (Action::DescribeShape(_), _) => {
                // Shapes have a GPU only in the scenario that tests a missing GPU driver.
                let gpu_count = u16::from(
                    self.scenario.persistent_fault == Some(PersistentFault::MissingGpuDriver),
                );
                let gpu_model = if gpu_count > 0 { GPU_MODEL } else { "" }.into();
                let resources = MachineResources {
                    amounts: VM_AMOUNTS,
                    gpu_count,
                    gpu_model,
                    ..MachineResources::default()
                };
                Ok(Reply::ShapeResources(resources))
            }
            (Action::List, _) => Ok(Reply::VmList(self.list_vms(call.cluster))),
            (Action::Create(_), Some(_)) => {
                self.count_coverage("repeated_create");
                Ok(Reply::Accepted)
            }
            (Action::Create(create), None) => self.create_vm(call.cluster, create),
            (Action::Get(_), Some(vm_index)) => Ok(Reply::State(self.reported_state(vm_index))),
            (Action::Get(_), None) => Ok(Reply::State(VmState::NotFound)),
            (Action::Delete(_), Some(vm_index)) => {
                let is_ignored =
                    self.draw_fault("ignored_delete", self.scenario.call_fault_permille);
                if !is_ignored && !self.has_persistent_fault(PersistentFault::DeletionIgnored) {
                    self.start_deletion(vm_index);
                }
                Ok(Reply::Accepted)
            }
            (Action::Delete(_), None) => Ok(Reply::Accepted),
            (Action::Reboot(_), Some(vm_index))
                if self.reported_state(vm_index) == VmState::Running =>
            {
                self.reboot_guest(vm_index);
                Ok(Reply::Accepted)
            }
            (Action::BootLog(_), Some(_)) => Ok(Reply::BootLog("console".into())),
            (Action::Reboot(_) | Action::BootLog(_), _) => {
                Err(simulated_error(ProviderFailureKind::Invalid))
            }
        }
    }

    pub(super) fn start_deletion(&mut self, vm_index: usize) {
        let was_deleting = std::mem::replace(&mut self.cloud.vms[vm_index].is_deleting, true);
        if !was_deleting {
            let slow_permille = 200;
            let is_slow = self.draw_fault("slow_delete", slow_permille);
            let delay_ms = if is_slow { self.rng.between(1, 8) * MINUTE_MS } else { 3 * SECOND_MS };
            self.schedule_after(delay_ms, Event::VmDeleted(vm_index));
        }
    }

    pub(super) fn finish_deletion(&mut self, vm_index: usize) {
        // A restore from a backup may have undone the decision to delete this VM. The VM may then
        // run jobs again, and for those jobs its deletion is a fault.
        let machine = self.state.machine_named(&self.cloud.vms[vm_index].vm_ref.name);
        if machine.is_some_and(|(_, machine)| machine.phase < MachinePhase::Draining) {
            self.record_vm_fault(vm_index);
        }
        self.set_vm_state(vm_index, VmState::Terminated { was_reclaimed: false, error: None });
    }

    pub(super) fn fail_creation(&mut self, vm_index: usize) {
        self.count_coverage("late_create_failure");
        let error = simulated_error(ProviderFailureKind::Capacity);
        let state = match self.scenario.cloud_kind {
            CloudKind::Ec2 => VmState::Terminated { was_reclaimed: false, error: Some(error) },
            CloudKind::Azure | CloudKind::Google => VmState::Failed(error),
        };
        self.set_vm_state(vm_index, state);
    }

    /// Reclaims a spot VM. A real cloud either deletes or stops the VM, depending on its settings.
    pub(super) fn reclaim_vm(&mut self, vm_index: usize) {
        let state = if self.rng.chance_permille(500) {
            VmState::Terminated { was_reclaimed: true, error: None }
        } else {
            VmState::Stopped { was_reclaimed: true }
        };
        self.set_vm_state(vm_index, state);
    }

    pub(super) fn set_vm_state(&mut self, vm_index: usize, state: VmState) {
        let name = self.cloud.vms[vm_index].vm_ref.name.clone();
        self.write_trace(format_args!("{name} is {state:?}"));
        let vm = &mut self.cloud.vms[vm_index];
        if vm.exists() {
            vm.state = state;
            vm.state_changed_at_ms = self.now_ms;
            self.wake_agents(SECOND_MS);
        }
    }

    /// Whether the cloud's API still has a record of the VM.
    fn has_record(&self, vm: &Vm) -> bool {
        let is_ec2 = self.scenario.cloud_kind == CloudKind::Ec2;
        vm.exists() || is_ec2 && self.now_ms < vm.state_changed_at_ms + TERMINATED_RETENTION_MS
    }

    fn find_vm(&self, cluster_id: ClusterId, vm_ref: &VmRef) -> Option<usize> {
        let cloud_kind = self.scenario.cloud_kind;
        self.cloud.vms.iter().position(|vm| {
            (vm.cluster, &vm.vm_ref.name) == (cluster_id, &vm_ref.name)
                && (cloud_kind == CloudKind::Azure || vm.vm_ref.zone == vm_ref.zone)
                && (cloud_kind == CloudKind::Ec2 || vm.exists())
        })
    }

    /// Decides at random whether this call sees a VM. Reads are eventually consistent, so a call
    /// can miss a VM that an earlier call saw.
    fn draw_is_visible(&mut self, vm_index: usize) -> bool {
        let is_hidden =
            self.now_ms < self.cloud.vms[vm_index].visible_at_ms && self.rng.chance_permille(800);
        if is_hidden {
            self.count_coverage("not_visible_yet");
        }
        !is_hidden && self.has_record(&self.cloud.vms[vm_index])
    }

    fn reported_state(&self, vm_index: usize) -> VmState {
        let vm = &self.cloud.vms[vm_index];
        if vm.is_deleting && vm.exists() { VmState::Deleting } else { vm.state.clone() }
    }

    fn list_vms(&mut self, cluster: ClusterId) -> Vec<ListedVm> {
        if self.draw_fault("empty_list", 2 * self.scenario.call_fault_permille) {
            return Vec::new();
        }
        if self.draw_fault("stale_list", 2 * self.scenario.call_fault_permille) {
            return self.cloud.stale_list.clone();
        }
        let mut list = Vec::new();
        for vm_index in 0..self.cloud.vms.len() {
            if self.cloud.vms[vm_index].cluster == cluster && self.draw_is_visible(vm_index) {
                let VmRef { name, zone } = self.cloud.vms[vm_index].vm_ref.clone();
                list.push(ListedVm { name, zone, state: self.reported_state(vm_index) });
            }
        }
        if self.rng.chance_permille(200) {
            self.cloud.stale_list.clone_from(&list);
        }
        list
    }

    fn create_vm(
        &mut self,
        cluster: ClusterId,
        request: &CreateVm,
    ) -> Result<Reply, ProviderError> {
        let cloud_kind = self.scenario.cloud_kind;
        let now_ms = self.now_ms;
        let same_shape_vms =
            self.cloud.vms.iter().filter(|vm| vm.exists() && vm.shape == request.offering.shape);
        let same_shape_count = same_shape_vms.count();
        // There are two quotas: the scenario's, which ends with the other faults, and that of the
        // persistent fault `SmallQuota`, which lasts until the operator fixes it.
        if now_ms < FAULTS_END_AT_MS && same_shape_count >= self.scenario.vms_per_shape_max
            || self.exceeds_small_quota(same_shape_count)
        {
            self.count_coverage("quota_error");
            return Err(simulated_error(ProviderFailureKind::Quota));
        }
        let is_exhausted = self
            .cloud
            .shortage_ends_at_ms
            .get(&request.offering)
            .is_some_and(|ends_at_ms| now_ms < *ends_at_ms);
        let failure_permille =
            if is_exhausted { 800 } else { self.scenario.call_fault_permille / 2 };
        let should_fail = self.draw_fault("capacity_error", failure_permille);
        let should_fail_immediately =
            should_fail && cloud_kind != CloudKind::Google && self.rng.chance_permille(500);
        if should_fail_immediately && cloud_kind == CloudKind::Ec2 {
            return Err(simulated_error(ProviderFailureKind::Capacity));
        }
        self.check_new_vm(cluster, &request.vm);
        let boot_duration_ms = self.rng.between(20 * SECOND_MS, 3 * MINUTE_MS);
        // `u64::MAX` means that the agent never starts.
        let mut guest =
            Guest::booting(if should_fail { u64::MAX } else { now_ms + boot_duration_ms });
        if !should_fail && self.draw_fault("bad_machine", self.scenario.defect_permille) {
            let defect = self.rng.pick(&[Defect::Hangs, Defect::FailsSetup, Defect::Unhealthy]);
            let survives_reboot = self.rng.chance_permille(500);
            guest.set_defect(defect, survives_reboot);
        }
        let vm_index = self.cloud.vms.len();
        self.cloud.vms.push(Vm {
            is_spot: request.capacity_type == CapacityType::Spot,
            shape: request.offering.shape.clone(),
            visible_at_ms: now_ms + self.rng.between(0, cloud_kind.visibility_delay_max_ms()),
            ..Vm::new(cluster, request.vm.clone(), guest)
        });
        self.count_coverage("vms");
        self.on_vm_created(&request.vm.name);
        if !should_fail {
            self.apply_persistent_fault(vm_index, boot_duration_ms);
        }
        self.wake_agents(boot_duration_ms);
        if should_fail {
            let delay_ms = if should_fail_immediately {
                0
            } else {
                self.rng.log_uniform(SECOND_MS, MINUTE_MS)
            };
            self.schedule_after(delay_ms, Event::VmCreationFailed(vm_index));
        }
        if should_fail_immediately {
            Err(simulated_error(ProviderFailureKind::Capacity))
        } else {
            Ok(Reply::Accepted)
        }
    }
}
