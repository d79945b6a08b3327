//! Admission of an assignment to the node: disk space and CPUs, before it has a shim.

use super::disk_quota::DiskQuota;
use super::event_loop::EventLoop;
use super::shims::Shim;
use std::io;
use std::path::Path;
use yard_agent_base::disk;
use yard_agent_base::shim_dir::{DETAIL, TOP};
use yard_agent_base::task_files::explain;
use yard_agent_shim::launch::Orders;
use yard_common::cause::PrepareStep;
use yard_common::limits::DISK_RESERVE_PERCENT;
use yard_core::agent::{AssignmentId, Input};
use yard_runtime::reserved_space::is_full;

/// Why an assignment gets no shim.
pub(super) struct Refusal {
    pub(super) step: PrepareStep,
    /// For people.
    pub(super) text: String,
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Refusal {
        let step = if is_full(&error) { PrepareStep::Disk } else { PrepareStep::Limits };
        Refusal { step, text: error.to_string() }
    }
}

impl EventLoop {
    /// Makes the shim of an assignment.
    pub(super) fn make_shim(&mut self, id: AssignmentId, at: &Path) -> Result<Shim, Refusal> {
        if let Some(refusal) = self.refused.remove(&id) {
            return Err(refusal);
        }
        let orders = match orders(at) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Those of a later version are refused: that is no fault of this machine.
                let text = "this agent cannot read the assignment details from the coordinator: \
                     upgrade the agent";
                return Err(Refusal { step: PrepareStep::Code, text: text.into() });
            }
            // What cannot be understood the shim tells of.
            orders => orders.ok(),
        };
        if let Some(orders) = &orders {
            self.check_room(orders)?;
            let milli = orders.assignment.amounts.cpu_milli;
            if self.settings.cpus_bound && milli > 0 && self.options.cgroups.has_cpusets() {
                self.cpus.choose(id, milli, at)?;
            }
        }
        let shim = Shim::make(at.to_path_buf(), id, &mut self.standby)?;
        if let Some(orders) = &orders {
            self.measure(id, orders);
        }
        Ok(shim)
    }

    /// Whether the disk has room for something new.
    fn check_room(&self, orders: &Orders) -> Result<(), Refusal> {
        let path = self.paths.root();
        let Some(shortage) = disk::shortage(path) else { return Ok(()) };
        let text = format!(
            "less than {DISK_RESERVE_PERCENT} % of the {shortage} of the disk of node {} are free; \
             no new jobs start there until you free space in {}",
            self.settings.node,
            path.display()
        );
        self.explain(orders, &text);
        Err(Refusal { step: PrepareStep::Disk, text })
    }

    /// Goes on with what an earlier agent set apart.
    pub(super) fn resume(&mut self) {
        let found: Vec<_> =
            self.shims.iter().map(|(id, shim)| (*id, shim.directory().to_path_buf())).collect();
        for (id, at) in found {
            self.cpus.found(id, &at);
            if let Ok(orders) = orders(&at) {
                self.measure(id, &orders);
                self.note_stages(id, &orders);
            }
        }
        self.remove_strays();
    }

    /// Has the disk that it uses measured, if there is a bound.
    fn measure(&self, id: AssignmentId, orders: &Orders) {
        let assignment = &orders.assignment;
        let bytes_max = assignment.amounts.disk_bytes;
        if bytes_max == 0 {
            return;
        }
        let logs = orders.chain.tasks();
        let logs =
            logs.map(|(task, attempt)| self.paths.attempt_logs(assignment.job, task, attempt));
        let scratch = self.paths.scratch(assignment.job, id);
        let directories =
            [scratch, self.paths.shim(id).join(TOP)].into_iter().chain(logs).collect();
        self.quota_monitor.watch(id, DiskQuota { directories, bytes_max });
    }

    /// Ends those that use more of the disk than they may.
    pub(super) fn hear_quota_monitor(&mut self) {
        for id in self.quota_monitor.over() {
            if let Some(shim) = self.shims.get_mut(&id).filter(|shim| !shim.is_dead) {
                tracing::warn!(assignment = %id, "job exceeded its disk quota");
                shim.tell_full();
                // A shim that does not hear of it cannot tell why its ranks ended.
                self.inputs.push_back(Input::Full(id));
            }
        }
    }

    /// Puts the reason where the output of the job's first task would be.
    fn explain(&self, orders: &Orders, text: &str) {
        let Some((task, attempt)) = orders.chain.tasks().next() else { return };
        explain(&self.paths.attempt_logs(orders.assignment.job, task, attempt), text);
    }

    /// Removes scratch directories of assignments that nobody knows any more: an agent that died
    /// at the wrong moment left them.
    fn remove_strays(&mut self) {
        let list = |at: &Path| std::fs::read_dir(at).into_iter().flatten().flatten();
        for job in list(&self.paths.jobs()).map(|entry| entry.path()) {
            for scratch in list(&job) {
                let id = scratch.file_name().to_str().and_then(yard_agent_base::paths::from_tag);
                if id.is_some_and(|id| !self.shims.contains_key(&id)) {
                    self.cleaner.remove(&scratch.path());
                }
            }
            // One that holds something stays.
            let _ = std::fs::remove_dir(&job);
        }
    }
}

fn orders(at: &Path) -> io::Result<Orders> {
    let bytes = std::fs::read(at.join(DETAIL))?;
    Orders::from_bytes(&bytes).map_err(io::Error::other)
}
