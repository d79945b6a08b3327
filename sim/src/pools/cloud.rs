//! A fake cloud behind the provider driver's interface, with the documented behavior of Azure, EC2
//! or Google Cloud.

use super::agents::{Defect, GPU_MODEL, Guest};
use super::scenario::{AMOUNTS, CALM_MS, MINUTE, SECOND};
use super::trouble::Trouble;
use super::world::{Event, World};
use std::collections::BTreeMap;
use yard_autoscaler::reconcile::{Action, Call, CreateVm, Reply, VmRef};
use yard_common::id::ClusterId;
use yard_core::provision::{
    Capacity, ErrorKind, ListedVm, MachinePhase, Offering, ProviderError, Resources, VmState,
};

/// How long EC2 still lists a terminated VM.
const TERMINATED_MS: u64 = 60 * MINUTE;

/// Which cloud is imitated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flavor {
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

impl Flavor {
    pub(super) fn name(self) -> &'static str {
        match self {
            Flavor::Azure => "azure",
            Flavor::Ec2 => "ec2",
            Flavor::Google => "google",
        }
    }

    /// The longest time for which the cloud's API may hide a new VM.
    pub(super) fn visibility_ms(self) -> u64 {
        match self {
            Flavor::Azure => 0,
            Flavor::Ec2 => 2 * MINUTE,
            Flavor::Google => 10 * SECOND,
        }
    }
}

/// A VM that exists or has existed.
pub(super) struct Vm {
    pub(super) cluster: ClusterId,
    pub(super) key: VmRef,
    pub(super) is_spot: bool,
    /// `Running`, `Failed`, `Stopped` or `Terminated`.
    pub(super) state: VmState,
    pub(super) guest: Guest,
    /// Whether the cluster has recorded the VM's creation.
    pub(super) is_acknowledged: bool,
    shape: Box<str>,
    is_deleting: bool,
    /// From this time on, every API call sees the VM.
    visible_ms: u64,
    terminated_ms: u64,
}

impl Vm {
    pub(super) fn exists(&self) -> bool {
        !matches!(self.state, VmState::Terminated { .. })
    }

    /// Whether the VM's processes run. They keep running until its deletion is complete.
    pub(super) fn is_on(&self) -> bool {
        self.state == VmState::Running
    }

    fn new(cluster: ClusterId, key: VmRef, guest: Guest) -> Vm {
        Vm {
            cluster,
            key,
            is_spot: false,
            state: VmState::Running,
            guest,
            is_acknowledged: false,
            shape: "".into(),
            is_deleting: false,
            visible_ms: 0,
            terminated_ms: 0,
        }
    }
}

/// One cloud account.
#[derive(Default)]
pub(super) struct Cloud {
    /// Entries are never removed, so an index identifies a VM.
    pub(super) vms: Vec<Vm>,
    /// When each offering that ran out of capacity has capacity again.
    pub(super) exhausted: BTreeMap<Offering, u64>,
    /// Before this time, most calls are throttled.
    pub(super) throttled_until_ms: u64,
    /// An earlier result of `list_vms`, which a faulty call returns again.
    old_list: Vec<ListedVm>,
}

impl Cloud {
    /// An account in which another cluster has VMs, with names like those of this cluster.
    pub(super) fn with_other_cluster() -> Cloud {
        let foreign_vm = |zone: Option<&str>| {
            let name = format!("pool0-other{}", zone.unwrap_or("")).into();
            let key = VmRef { name, zone: zone.map(Box::from) };
            Vm::new(ClusterId::from_u128(2), key, Guest::booting(u64::MAX))
        };
        Cloud { vms: vec![foreign_vm(None), foreign_vm(Some("a"))], ..Cloud::default() }
    }
}

pub(super) fn error(kind: ErrorKind) -> ProviderError {
    ProviderError { kind, message: "simulated".into() }
}

impl World {
    /// Executes a provider's API call.
    pub(super) fn call_cloud(&mut self, call: &Call) -> Result<Reply, ProviderError> {
        if self.now_ms < self.cloud.throttled_until_ms && self.strikes("throttled", 800) {
            return Err(error(ErrorKind::Throttled));
        }
        let mut vm_index = call.action.vm().and_then(|key| self.find_vm(call.cluster, key));
        if !matches!(call.action, Action::Create(_)) {
            vm_index = vm_index.filter(|index| self.is_visible(*index));
        }
        match (&call.action, vm_index) {
            (Action::Describe(_), _) => {
                let gpus = u16::from(self.scenario.trouble == Some(Trouble::NoGpus));
                let gpu_model = if gpus > 0 { GPU_MODEL } else { "" }.into();
                let resources =
                    Resources { amounts: AMOUNTS, gpus, gpu_model, ..Resources::default() };
                Ok(Reply::Described(resources))
            }
            (Action::List, _) => Ok(Reply::Listed(self.list(call.cluster))),
            (Action::Create(_), Some(_)) => {
                self.count("repeated_create");
                Ok(Reply::Done)
            }
            (Action::Create(create), None) => self.create(call.cluster, create),
            (Action::Get(_), Some(vm_index)) => Ok(Reply::State(self.shown_state(vm_index))),
            (Action::Get(_), None) => Ok(Reply::State(VmState::NotFound)),
            (Action::Delete(_), Some(vm_index)) => {
                let is_ignored = self.strikes("ignored_delete", self.scenario.call_faults);
                if !is_ignored && !self.has_trouble(Trouble::NoDeletion) {
                    self.start_deletion(vm_index);
                }
                Ok(Reply::Done)
            }
            (Action::Delete(_), None) => Ok(Reply::Done),
            (Action::Reboot(_), Some(vm_index))
                if self.shown_state(vm_index) == VmState::Running =>
            {
                self.reboot_guest(vm_index);
                Ok(Reply::Done)
            }
            (Action::BootLog(_), Some(_)) => Ok(Reply::BootLog("console".into())),
            (Action::Reboot(_) | Action::BootLog(_), _) => Err(error(ErrorKind::Invalid)),
        }
    }

    pub(super) fn start_deletion(&mut self, vm_index: usize) {
        let was_deleting = std::mem::replace(&mut self.cloud.vms[vm_index].is_deleting, true);
        if !was_deleting {
            let is_slow = self.strikes("slow_delete", 200);
            let delay_ms = if is_slow { self.rng.between(1, 8) * MINUTE } else { 3 * SECOND };
            self.after(delay_ms, Event::Deleted(vm_index));
        }
    }

    pub(super) fn finish_deletion(&mut self, vm_index: usize) {
        // A restore may have undone the committed deletion, so the VM may run jobs again.
        let machine = self.state.machine_named(&self.cloud.vms[vm_index].key.name);
        if machine.is_some_and(|(_, machine)| machine.phase < MachinePhase::Draining) {
            self.note_harm(vm_index);
        }
        self.set_vm_state(vm_index, VmState::Terminated { reclaimed: false, error: None });
    }

    pub(super) fn fail_creation(&mut self, vm_index: usize) {
        self.count("late_create_failure");
        let error = error(ErrorKind::Capacity);
        let state = match self.scenario.flavor {
            Flavor::Ec2 => VmState::Terminated { reclaimed: false, error: Some(error) },
            Flavor::Azure | Flavor::Google => VmState::Failed(error),
        };
        self.set_vm_state(vm_index, state);
    }

    /// Reclaims a spot VM. A real cloud deletes or only stops it, depending on the VM's settings.
    pub(super) fn reclaim(&mut self, vm_index: usize) {
        let state = if self.rng.chance(500) {
            VmState::Terminated { reclaimed: true, error: None }
        } else {
            VmState::Stopped { reclaimed: true }
        };
        self.set_vm_state(vm_index, state);
    }

    pub(super) fn set_vm_state(&mut self, vm_index: usize, state: VmState) {
        let name = self.cloud.vms[vm_index].key.name.clone();
        self.log(format_args!("{name} is {state:?}"));
        let vm = &mut self.cloud.vms[vm_index];
        if vm.exists() {
            vm.state = state;
            vm.terminated_ms = self.now_ms;
            self.wake_agents(SECOND);
        }
    }

    /// Whether the cloud's API still has a record of the VM.
    fn has_record(&self, vm: &Vm) -> bool {
        let is_ec2 = self.scenario.flavor == Flavor::Ec2;
        vm.exists() || is_ec2 && self.now_ms < vm.terminated_ms + TERMINATED_MS
    }

    fn find_vm(&self, cluster_id: ClusterId, key: &VmRef) -> Option<usize> {
        let cloud_kind = self.scenario.flavor;
        self.cloud.vms.iter().position(|vm| {
            (vm.cluster, &vm.key.name) == (cluster_id, &key.name)
                && (cloud_kind == Flavor::Azure || vm.key.zone == key.zone)
                && (cloud_kind == Flavor::Ec2 || vm.exists())
        })
    }

    /// Decides at random whether this call sees a VM. Reads are eventually consistent, so a call
    /// can miss a VM that an earlier call saw.
    fn is_visible(&mut self, vm_index: usize) -> bool {
        let is_hidden = self.now_ms < self.cloud.vms[vm_index].visible_ms && self.rng.chance(800);
        if is_hidden {
            self.count("not_visible_yet");
        }
        !is_hidden && self.has_record(&self.cloud.vms[vm_index])
    }

    fn shown_state(&self, vm_index: usize) -> VmState {
        let vm = &self.cloud.vms[vm_index];
        if vm.is_deleting && vm.exists() { VmState::Deleting } else { vm.state.clone() }
    }

    fn list(&mut self, cluster: ClusterId) -> Vec<ListedVm> {
        if self.strikes("empty_list", 2 * self.scenario.call_faults) {
            return Vec::new();
        }
        if self.strikes("stale_list", 2 * self.scenario.call_faults) {
            return self.cloud.old_list.clone();
        }
        let mut list = Vec::new();
        for vm_index in 0..self.cloud.vms.len() {
            if self.cloud.vms[vm_index].cluster == cluster && self.is_visible(vm_index) {
                let VmRef { name, zone } = self.cloud.vms[vm_index].key.clone();
                list.push(ListedVm { name, zone, state: self.shown_state(vm_index) });
            }
        }
        if self.rng.chance(200) {
            self.cloud.old_list.clone_from(&list);
        }
        list
    }

    fn create(&mut self, cluster: ClusterId, request: &CreateVm) -> Result<Reply, ProviderError> {
        let cloud_kind = self.scenario.flavor;
        let now_ms = self.now_ms;
        let same_shape_vms =
            self.cloud.vms.iter().filter(|vm| vm.exists() && vm.shape == request.offering.shape);
        let same_shape_count = same_shape_vms.count();
        if now_ms < CALM_MS && same_shape_count >= self.scenario.quota
            || self.exceeds_small_quota(same_shape_count)
        {
            self.count("quota_error");
            return Err(error(ErrorKind::Quota));
        }
        let is_exhausted = self
            .cloud
            .exhausted
            .get(&request.offering)
            .is_some_and(|ends_at_ms| now_ms < *ends_at_ms);
        let failure_permille = if is_exhausted { 800 } else { self.scenario.call_faults / 2 };
        let fails = self.strikes("capacity_error", failure_permille);
        let fails_immediately = fails && cloud_kind != Flavor::Google && self.rng.chance(500);
        if fails_immediately && cloud_kind == Flavor::Ec2 {
            return Err(error(ErrorKind::Capacity));
        }
        self.check_new_vm(cluster, &request.vm);
        let boot_duration_ms = self.rng.between(20 * SECOND, 3 * MINUTE);
        let mut guest = Guest::booting(if fails { u64::MAX } else { now_ms + boot_duration_ms });
        if !fails && self.strikes("bad_machine", self.scenario.defects) {
            let defect = self.rng.pick(&[Defect::Hangs, Defect::FailsSetup, Defect::Unhealthy]);
            let survives_reboot = self.rng.chance(500);
            guest.set_defect(defect, survives_reboot);
        }
        let vm_index = self.cloud.vms.len();
        self.cloud.vms.push(Vm {
            is_spot: request.capacity == Capacity::Spot,
            shape: request.offering.shape.clone(),
            visible_ms: now_ms + self.rng.between(0, cloud_kind.visibility_ms()),
            ..Vm::new(cluster, request.vm.clone(), guest)
        });
        self.count("vms");
        self.note_created(&request.vm.name);
        if !fails {
            self.trouble_new_vm(vm_index, boot_duration_ms);
        }
        self.wake_agents(boot_duration_ms);
        if fails {
            let delay_ms = if fails_immediately { 0 } else { self.rng.magnitude(SECOND, MINUTE) };
            self.after(delay_ms, Event::CreateFails(vm_index));
        }
        if fails_immediately { Err(error(ErrorKind::Capacity)) } else { Ok(Reply::Done) }
    }
}
