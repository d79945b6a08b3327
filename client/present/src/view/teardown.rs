//! The obstacles to a teardown (stopping or removing pools): the VMs that still exist, and why.

use super::doctor::{Finding, finding};
use super::vm::{self, sanitize_to_one_line};
use crate::json::{self, to_value};
use crate::output::Item;
use crate::text;
use std::collections::{BTreeMap, BTreeSet};
use yard_proto::v1::{self, MachineState};

/// The size of a pool before it was stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreviousSize {
    /// The name of the pool.
    pub pool: String,
    /// The pool's minimum number of machines.
    pub min: u32,
    /// The pool's maximum number of machines.
    pub max: u32,
}

impl PreviousSize {
    /// The command that restores this size; `None` if the pool was already stopped.
    pub fn undo_command(&self) -> Option<String> {
        let PreviousSize { pool, min, max } = self;
        (*max > 0).then(|| format!("yard pool set {pool} --min {min} --max {max}"))
    }
}

/// Whether waiting can resolve an obstacle to a teardown. The variants are ordered from the least
/// to the most likely to be resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outlook {
    /// An operator has to act.
    Blocked,
    /// An operator has to act, unless the cause is transient, such as the election of a leader.
    Doubtful,
    /// The cluster is resolving the obstacle automatically.
    InProgress,
}

/// A VM that still exists, or may exist, during a teardown.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RemainingVm {
    name: String,
    /// Empty if the pool is not known.
    pool: String,
    provider: String,
    /// One of `Running`, `Kept` (for its unsaved data), `Draining`, `Deleting` and `Unknown`. These
    /// appear in the stable JSON, and must not change.
    status: &'static str,
    price_micros: Option<u64>,
    outlook: Outlook,
    /// Why the VM still exists, and the fix.
    finding: Finding,
}

/// The obstacles to a complete teardown: remaining VMs, and reasons why there may be more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TeardownObstacles {
    vms: Vec<RemainingVm>,
    /// Reasons why further VMs may exist, now or later.
    reasons_for_more_vms: Vec<(Outlook, Finding)>,
}

impl TeardownObstacles {
    /// The obstacles that the cluster's own records show for these pools and their machines.
    pub fn from_pools(pools: &[v1::Pool], machines: &[v1::Machine]) -> TeardownObstacles {
        let mut obstacles = TeardownObstacles::default();
        for v1::Pool { name, managed, .. } in pools {
            let Some(managed) = managed else { continue };
            let max = managed.settings.as_ref().map_or(0, |settings| settings.max);
            if max > 0 {
                let problem =
                    format!("pool {name} can still order {}", text::count(max.into(), "VM"));
                let fix = format!("yard pool stop {name}");
                obstacles.reasons_for_more_vms.push((Outlook::Blocked, finding(problem, fix)));
            }
            let pool_machines = machines.iter().filter(|machine| machine.pool == *name);
            obstacles.vms.extend(
                pool_machines.map(|machine| classify_machine(machine, managed.instance.is_some())),
            );
        }
        obstacles
    }

    /// Adds the VMs that `should_add` selects from the providers' lists, unless they are already
    /// included. Also adds an obstacle for each provider that could not list its VMs.
    pub fn add_listed_vms(
        &mut self,
        lists: &[v1::ProviderVms],
        should_add: impl Fn(&v1::Vm) -> bool,
    ) {
        let mut seen_names: BTreeSet<String> = self.vms.iter().map(|vm| vm.name.clone()).collect();
        for list in lists {
            let new_vms =
                list.vms.iter().filter(|vm| should_add(vm) && seen_names.insert(vm.name.clone()));
            self.vms.extend(new_vms.map(|vm| classify_listed_vm(vm, list)));
            if !list.error.is_empty() {
                let problem = format!(
                    "cannot check which VMs provider {} has: {}",
                    list.provider,
                    sanitize_to_one_line(&list.error)
                );
                let fix = "fix that cause, or search the cloud for VMs with the tag yard-cluster";
                self.reasons_for_more_vms.push((Outlook::Doubtful, finding(problem, fix)));
            }
        }
    }

    /// The best outlook among the obstacles, which shows whether waiting can still help; `None` if
    /// there is no obstacle.
    pub fn outlook(&self) -> Option<Outlook> {
        let other_outlooks = self.reasons_for_more_vms.iter().map(|(outlook, _)| *outlook);
        self.vms.iter().map(|vm| vm.outlook).chain(other_outlooks).max()
    }

    /// Each obstacle with its fix.
    pub fn findings(&self) -> Vec<Finding> {
        let other_findings = self.reasons_for_more_vms.iter().map(|(_, reason)| reason);
        self.vms.iter().map(|vm| &vm.finding).chain(other_findings).cloned().collect()
    }

    /// The number of VMs by status, and whether there may be more.
    pub fn summary(&self) -> String {
        let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
        for vm in &self.vms {
            *counts.entry(vm.status).or_default() += 1;
        }
        let counts =
            counts.iter().map(|(status, count)| format!("{count} {}", status.to_lowercase()));
        let counts = counts.collect::<Vec<_>>().join(", ");
        let remaining_text =
            format!("{} left ({counts})", text::count(self.vms.len() as u64, "VM"));
        match (self.vms.is_empty(), self.reasons_for_more_vms.is_empty()) {
            (true, true) => "no VM is left".into(),
            (true, false) => "cannot confirm that no VM is left".into(),
            (false, true) => remaining_text,
            (false, false) => format!("{remaining_text}, and there may be more"),
        }
    }

    /// A status line for the wait: the summary, with the obstacle that most needs attention.
    pub fn progress_line(&self) -> String {
        let reasons = self.reasons_for_more_vms.iter().map(|(outlook, reason)| (*outlook, reason));
        let obstacles = self.vms.iter().map(|vm| (vm.outlook, &vm.finding)).chain(reasons);
        match obstacles.min_by_key(|(outlook, _)| *outlook) {
            Some((_, most_urgent)) => format!("{}; {}", self.summary(), most_urgent.problem),
            None => self.summary(),
        }
    }

    /// The result of `yard pool stop`.
    pub fn report(&self, sizes: &[PreviousSize]) -> Item {
        let pools = sizes.iter().map(|size| json::StoppedPool {
            name: size.pool.clone(),
            previous_min: size.min,
            previous_max: size.max,
            undo: size.undo_command(),
        });
        let vms = self.vms.iter().map(|vm| json::RemainingVm {
            name: vm.name.clone(),
            pool: (!vm.pool.is_empty()).then(|| vm.pool.clone()),
            provider: vm.provider.clone(),
            status: vm.status,
            price_micros: vm.price_micros,
            why: (&vm.finding).into(),
        });
        let value = to_value(json::PoolStop {
            complete: self.outlook().is_none(),
            pools: pools.collect(),
            vms: vms.collect(),
            problems: self.reasons_for_more_vms.iter().map(|(_, reason)| reason.into()).collect(),
        });
        let mut lines = self.summary() + "\n";
        for Finding { problem, fix } in self.findings() {
            lines += &format!("{problem}\n  fix: {fix}\n");
        }
        let names: Vec<&str> = self.vms.iter().map(|vm| &*vm.name).collect();
        Item::new("PoolStop", names.join("\n"), value, text::sanitize(&lines))
    }
}

/// Classifies a machine that the cluster has a record of.
fn classify_machine(machine: &v1::Machine, is_provider_connected: bool) -> RemainingVm {
    let v1::Machine { name, provider, .. } = machine;
    let state = machine.state();
    let (status, outlook, vm_finding) = if let Some((problem, fix)) =
        vm::unsaved_data_problem(machine)
    {
        ("Kept", Outlook::Blocked, finding(problem, fix))
    } else if state == MachineState::Draining {
        let activity = match machine.job_ids.as_slice() {
            [] => "is saving its outputs and logs".into(),
            jobs => format!("is waiting for {}", vm::describe_jobs(jobs)),
        };
        let fix = "wait, or add --force to delete it with its jobs and data";
        ("Draining", Outlook::InProgress, finding(format!("machine {name} {activity}"), fix))
    } else if !vm::is_being_removed(state) {
        let problem = format!("machine {name} has not started to drain");
        let fix = "a file server's node never does: see `yard fileserver ls`, copy its data, and \
                   add --force";
        ("Running", Outlook::Doubtful, finding(problem, fix))
    } else if is_provider_connected {
        let error = machine.retrying.as_ref().map(vm::describe_provider_error).unwrap_or_default();
        let is_refused = machine.retrying.as_ref().map(v1::ProviderError::kind)
            == Some(v1::ProviderErrorKind::Invalid);
        let outlook = if is_refused { Outlook::Doubtful } else { Outlook::InProgress };
        ("Deleting", outlook, pending_deletion_finding(name, &error))
    } else {
        let problem = format!("cannot delete VM {name}: provider {provider} is not connected");
        let fix = format!(
            "start `yard provider`; or delete the VM with the cloud's tools, and run `yard machine \
             rm {name} --forget`"
        );
        ("Deleting", Outlook::Doubtful, finding(problem, fix))
    };
    RemainingVm {
        name: name.clone(),
        pool: machine.pool.clone(),
        provider: provider.clone(),
        status,
        price_micros: machine.price_micros,
        outlook,
        finding: vm_finding,
    }
}

/// Classifies a VM from a provider's list.
fn classify_listed_vm(listed_vm: &v1::Vm, list: &v1::ProviderVms) -> RemainingVm {
    let name = sanitize_to_one_line(&listed_vm.name);
    let provider = &list.provider;
    let (status, outlook, vm_finding) = if listed_vm.deleting {
        let outlook = if list.error.is_empty() { Outlook::InProgress } else { Outlook::Doubtful };
        (
            "Deleting",
            outlook,
            pending_deletion_finding(&name, &sanitize_to_one_line(&listed_vm.delete_error)),
        )
    } else if listed_vm.unknown {
        let zone = sanitize_to_one_line(&listed_vm.zone);
        let zone = if zone.is_empty() { zone } else { format!(" in zone {zone}") };
        let problem =
            format!("provider {provider} has the unknown VM {name}{zone}, with this cluster's tag");
        let fix = if listed_vm.foreign {
            "the cluster did not create it; delete it, or remove its tag, with the cloud's tools"
                .into()
        } else {
            format!("copy what you need from it, and run `yard machine rm {name} --force`")
        };
        ("Unknown", Outlook::Blocked, finding(problem, fix))
    } else {
        let problem = format!("provider {provider} has the VM {name} of pool {}", listed_vm.pool);
        (
            "Running",
            Outlook::Doubtful,
            finding(problem, format!("yard pool stop {}", listed_vm.pool)),
        )
    };
    RemainingVm {
        name: listed_vm.name.clone(),
        pool: listed_vm.pool.clone(),
        provider: provider.clone(),
        status,
        price_micros: None,
        outlook,
        finding: vm_finding,
    }
}

/// The finding for a deletion that the provider has not confirmed. `error` is the error of the last
/// call to delete the VM, or empty.
fn pending_deletion_finding(name: &str, error: &str) -> Finding {
    if error.is_empty() {
        let problem = format!("the deletion of VM {name} is not confirmed yet");
        return finding(problem, "wait; if `yard provider` is not running, start it");
    }
    let fix = "the provider keeps retrying; fix the cause, or delete the VM with the cloud's tools";
    finding(format!("cannot delete VM {name}: {error}"), fix)
}

#[cfg(test)]
mod tests;
