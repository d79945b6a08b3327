//! The VMs that still exist when pools are stopped or removed, and why.

use super::doctor::{Finding, finding};
use super::vm::{self, one_line};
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
    /// Its minimum.
    pub min: u32,
    /// Its maximum.
    pub max: u32,
}

impl PreviousSize {
    /// The command that restores this size; none if the pool was already stopped.
    pub fn undo(&self) -> Option<String> {
        let PreviousSize { pool, min, max } = self;
        (*max > 0).then(|| format!("yard pool set {pool} --min {min} --max {max}"))
    }
}

/// Whether waiting can change an obstacle. The later ones deserve a longer wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outlook {
    /// An operator has to act.
    Blocked,
    /// An operator has to act, unless the cause is brief, such as the election of a leader.
    Doubtful,
    /// The cluster is working on it.
    InProgress,
}

/// A VM that exists, or may exist.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Remaining {
    name: String,
    /// Empty: not known.
    pool: String,
    provider: String,
    /// A released JSON value: `Running`, `Kept`, `Draining`, `Deleting` or `Unknown`.
    status: &'static str,
    price_micros: Option<u64>,
    outlook: Outlook,
    why: Finding,
}

/// Everything that keeps a teardown from being complete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    vms: Vec<Remaining>,
    /// Reasons why further VMs may exist, now or later.
    problems: Vec<(Outlook, Finding)>,
}

impl Survey {
    /// What the cluster's own records show about these pools and their machines.
    pub fn of_pools(pools: &[v1::Pool], machines: &[v1::Machine]) -> Survey {
        let mut survey = Survey::default();
        for v1::Pool { name, managed, .. } in pools {
            let Some(managed) = managed else { continue };
            let max = managed.settings.as_ref().map_or(0, |settings| settings.max);
            if max > 0 {
                let problem =
                    format!("pool {name} can still order {}", text::count(max.into(), "VM"));
                let fix = format!("yard pool stop {name}");
                survey.problems.push((Outlook::Blocked, finding(problem, fix)));
            }
            let own = machines.iter().filter(|machine| machine.pool == *name);
            survey.vms.extend(own.map(|machine| of_machine(machine, managed.instance.is_some())));
        }
        survey
    }

    /// Adds the VMs that `is_wanted` selects from the providers' lists, and the lists that failed.
    pub fn add_listed(&mut self, lists: &[v1::ProviderVms], is_wanted: impl Fn(&v1::Vm) -> bool) {
        let mut seen: BTreeSet<String> = self.vms.iter().map(|vm| vm.name.clone()).collect();
        for list in lists {
            let new = list.vms.iter().filter(|vm| is_wanted(vm) && seen.insert(vm.name.clone()));
            self.vms.extend(new.map(|vm| of_listed(vm, list)));
            if !list.error.is_empty() {
                let problem = format!(
                    "cannot check which VMs provider {} has: {}",
                    list.provider,
                    one_line(&list.error)
                );
                let fix = "fix that cause, or search the cloud for VMs with the tag yard-cluster";
                self.problems.push((Outlook::Doubtful, finding(problem, fix)));
            }
        }
    }

    /// The best outlook of any obstacle; none if there is no obstacle.
    pub fn outlook(&self) -> Option<Outlook> {
        let of_problems = self.problems.iter().map(|(outlook, _)| *outlook);
        self.vms.iter().map(|vm| vm.outlook).chain(of_problems).max()
    }

    /// Each obstacle with its fix.
    pub fn findings(&self) -> Vec<Finding> {
        let of_problems = self.problems.iter().map(|(_, problem)| problem);
        self.vms.iter().map(|vm| &vm.why).chain(of_problems).cloned().collect()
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
        let left = format!("{} left ({counts})", text::count(self.vms.len() as u64, "VM"));
        match (self.vms.is_empty(), self.problems.is_empty()) {
            (true, true) => "no VM is left".into(),
            (true, false) => "cannot confirm that no VM is left".into(),
            (false, true) => left,
            (false, false) => format!("{left}, and there may be more"),
        }
    }

    /// The summary, with the obstacle that most needs attention.
    pub fn progress(&self) -> String {
        let of_problems = self.problems.iter().map(|(outlook, problem)| (*outlook, problem));
        let all = self.vms.iter().map(|vm| (vm.outlook, &vm.why)).chain(of_problems);
        match all.min_by_key(|(outlook, _)| *outlook) {
            Some((_, why)) => format!("{}; {}", self.summary(), why.problem),
            None => self.summary(),
        }
    }

    /// The result of `yard pool stop`.
    pub fn report(&self, sizes: &[PreviousSize]) -> Item {
        let pools = sizes.iter().map(|size| json::StoppedPool {
            name: size.pool.clone(),
            previous_min: size.min,
            previous_max: size.max,
            undo: size.undo(),
        });
        let vms = self.vms.iter().map(|vm| json::RemainingVm {
            name: vm.name.clone(),
            pool: (!vm.pool.is_empty()).then(|| vm.pool.clone()),
            provider: vm.provider.clone(),
            status: vm.status,
            price_micros: vm.price_micros,
            why: (&vm.why).into(),
        });
        let value = to_value(json::PoolStop {
            complete: self.outlook().is_none(),
            pools: pools.collect(),
            vms: vms.collect(),
            problems: self.problems.iter().map(|(_, problem)| problem.into()).collect(),
        });
        let mut lines = self.summary() + "\n";
        for Finding { problem, fix } in self.findings() {
            lines += &format!("{problem}\n  fix: {fix}\n");
        }
        let names: Vec<&str> = self.vms.iter().map(|vm| &*vm.name).collect();
        Item::new("PoolStop", names.join("\n"), value, text::harmless(&lines))
    }
}

fn of_machine(machine: &v1::Machine, has_provider: bool) -> Remaining {
    let v1::Machine { name, provider, .. } = machine;
    let state = machine.state();
    let (status, outlook, why) = if let Some((problem, fix)) = vm::kept(machine) {
        ("Kept", Outlook::Blocked, finding(problem, fix))
    } else if state == MachineState::Draining {
        let doing = match machine.job_ids.as_slice() {
            [] => "is saving its outputs and logs".into(),
            jobs => format!("is waiting for {}", vm::jobs(jobs)),
        };
        let fix = "wait, or add --force to delete it with its jobs and data";
        ("Draining", Outlook::InProgress, finding(format!("machine {name} {doing}"), fix))
    } else if !vm::is_leaving(state) {
        let problem = format!("machine {name} has not started to drain");
        let fix = "a file server's node never does: see `yard fileserver ls`, copy its data, and \
                   add --force";
        ("Running", Outlook::Doubtful, finding(problem, fix))
    } else if has_provider {
        let error = machine.retrying.as_ref().map(vm::provider_error).unwrap_or_default();
        let is_refused = machine.retrying.as_ref().map(v1::ProviderError::kind)
            == Some(v1::ProviderErrorKind::Invalid);
        let outlook = if is_refused { Outlook::Doubtful } else { Outlook::InProgress };
        ("Deleting", outlook, deletion(name, &error))
    } else {
        let problem = format!("cannot delete VM {name}: provider {provider} is not connected");
        let fix = format!(
            "start `yard provider`; or delete the VM with the cloud's tools, and run `yard machine \
             rm {name} --forget`"
        );
        ("Deleting", Outlook::Doubtful, finding(problem, fix))
    };
    Remaining {
        name: name.clone(),
        pool: machine.pool.clone(),
        provider: provider.clone(),
        status,
        price_micros: machine.price_micros,
        outlook,
        why,
    }
}

fn of_listed(listed: &v1::Vm, list: &v1::ProviderVms) -> Remaining {
    let name = one_line(&listed.name);
    let provider = &list.provider;
    let (status, outlook, why) = if listed.deleting {
        let outlook = if list.error.is_empty() { Outlook::InProgress } else { Outlook::Doubtful };
        ("Deleting", outlook, deletion(&name, &one_line(&listed.delete_error)))
    } else if listed.unknown {
        let zone = one_line(&listed.zone);
        let zone = if zone.is_empty() { zone } else { format!(" in zone {zone}") };
        let problem =
            format!("provider {provider} has the unknown VM {name}{zone}, with this cluster's tag");
        let fix = if listed.foreign {
            "the cluster did not create it; delete it, or remove its tag, with the cloud's tools"
                .into()
        } else {
            format!("copy what you need from it, and run `yard machine rm {name} --force`")
        };
        ("Unknown", Outlook::Blocked, finding(problem, fix))
    } else {
        let problem = format!("provider {provider} has the VM {name} of pool {}", listed.pool);
        ("Running", Outlook::Doubtful, finding(problem, format!("yard pool stop {}", listed.pool)))
    };
    Remaining {
        name: listed.name.clone(),
        pool: listed.pool.clone(),
        provider: provider.clone(),
        status,
        price_micros: None,
        outlook,
        why,
    }
}

/// A deletion that the provider has not confirmed. `error` is that of its last call, or empty.
fn deletion(name: &str, error: &str) -> Finding {
    if error.is_empty() {
        let problem = format!("the deletion of VM {name} is not confirmed yet");
        return finding(problem, "wait; if `yard provider` is not running, start it");
    }
    let fix = "the provider keeps retrying; fix the cause, or delete the VM with the cloud's tools";
    finding(format!("cannot delete VM {name}: {error}"), fix)
}

#[cfg(test)]
mod tests;
