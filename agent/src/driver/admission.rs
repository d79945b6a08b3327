//! Admission of an assignment to the node: disk space and CPUs, before it has a shim.

use super::disk_quota::DiskQuota;
use super::event_loop::EventLoop;
use super::shims::Shim;
use std::io;
use std::path::Path;
use yard_agent_base::disk;
use yard_agent_base::shim_dir::{DETAIL, WRITABLE_LAYER};
use yard_agent_base::task_files::write_prepare_error;
use yard_agent_shim::launch::Orders;
use yard_common::cause::PrepareStep;
use yard_common::limits::DISK_RESERVE_PERCENT;
use yard_core::agent::{AssignmentId, Input};
use yard_runtime::reserved_space::is_full;

/// Why an assignment is not admitted.
pub(super) struct Refusal {
    pub(super) step: PrepareStep,
    /// The human-readable reason.
    pub(super) text: String,
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Refusal {
        let step = if is_full(&error) { PrepareStep::Disk } else { PrepareStep::Limits };
        Refusal { step, text: error.to_string() }
    }
}

impl EventLoop {
    /// Checks disk space, allocates CPUs, and starts the shim of an assignment.
    pub(super) fn admit(&mut self, id: AssignmentId, directory: &Path) -> Result<Shim, Refusal> {
        if let Some(refusal) = self.refused.remove(&id) {
            return Err(refusal);
        }
        let orders = match read_orders(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // The agent drops details that are too new for it, which is not the node's fault.
                let text = "this agent cannot read the assignment details from the coordinator: \
                     upgrade the agent";
                return Err(Refusal { step: PrepareStep::Code, text: text.into() });
            }
            // The shim reports orders that cannot be decoded.
            orders => orders.ok(),
        };
        if let Some(orders) = &orders {
            self.check_free_space(orders)?;
            let cpu_milli = orders.assignment.amounts.cpu_milli;
            if self.settings.cpus_bound && cpu_milli > 0 && self.options.cgroups.has_cpusets() {
                self.cpus.choose(id, cpu_milli, directory)?;
            }
        }
        let shim = Shim::make(directory.to_path_buf(), id, &mut self.standby)?;
        if let Some(orders) = &orders {
            self.watch_disk_quota(id, orders);
        }
        Ok(shim)
    }

    /// Refuses the assignment if the disk is low on free space.
    fn check_free_space(&self, orders: &Orders) -> Result<(), Refusal> {
        let path = self.paths.root();
        let Some(shortage) = disk::shortage(path) else { return Ok(()) };
        let text = format!(
            "less than {DISK_RESERVE_PERCENT} % of the {shortage} of the disk of node {} are free; \
             no new jobs start there until you free space in {}",
            self.settings.node,
            path.display()
        );
        self.log_refusal(orders, &text);
        Err(Refusal { step: PrepareStep::Disk, text })
    }

    /// Restores the CPU allocations, disk quotas and stage tracking of adopted assignments.
    pub(super) fn restore_adopted(&mut self) {
        let adopted: Vec<_> =
            self.shims.iter().map(|(id, shim)| (*id, shim.directory().to_path_buf())).collect();
        for (id, directory) in adopted {
            self.cpus.restore(id, &directory);
            if let Ok(orders) = read_orders(&directory) {
                self.watch_disk_quota(id, &orders);
                self.track_stages(id, &orders);
            }
        }
        self.remove_stale_scratch();
    }

    /// Starts monitoring the assignment's disk usage, if it has a quota.
    fn watch_disk_quota(&self, id: AssignmentId, orders: &Orders) {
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
            [scratch, self.paths.shim(id).join(WRITABLE_LAYER)].into_iter().chain(logs).collect();
        self.quota_monitor.watch(id, DiskQuota { directories, bytes_max });
    }

    /// Kills the assignments that exceed their disk quota.
    pub(super) fn enforce_disk_quotas(&mut self) {
        for id in self.quota_monitor.take_exceeded() {
            if let Some(shim) = self.shims.get_mut(&id).filter(|shim| !shim.is_dead) {
                tracing::warn!(assignment = %id, "job exceeded its disk quota");
                shim.send_quota_exceeded();
                // An unresponsive shim cannot report why its ranks were killed.
                self.inputs.push_back(Input::Full(id));
            }
        }
    }

    /// Writes the reason for a refusal to the log directory of the assignment's first task.
    fn log_refusal(&self, orders: &Orders, text: &str) {
        let Some((task, attempt)) = orders.chain.tasks().next() else { return };
        write_prepare_error(&self.paths.attempt_logs(orders.assignment.job, task, attempt), text);
    }

    /// Removes the scratch directories of unknown assignments, which an agent crash can leave
    /// behind.
    fn remove_stale_scratch(&mut self) {
        let list = |directory: &Path| std::fs::read_dir(directory).into_iter().flatten().flatten();
        for job in list(&self.paths.jobs()).map(|entry| entry.path()) {
            for scratch in list(&job) {
                let id = scratch.file_name().to_str().and_then(yard_agent_base::paths::from_tag);
                if id.is_some_and(|id| !self.shims.contains_key(&id)) {
                    self.cleaner.remove(&scratch.path());
                }
            }
            // Fails unless the job's directory is empty.
            let _ = std::fs::remove_dir(&job);
        }
    }
}

fn read_orders(directory: &Path) -> io::Result<Orders> {
    let bytes = std::fs::read(directory.join(DETAIL))?;
    Orders::from_bytes(&bytes).map_err(io::Error::other)
}
