//! Admits an assignment to the node: checks the free disk space, allocates CPUs, and starts its
//! shim and the monitoring of its disk quota.

use super::disk_quota::DiskQuota;
use super::event_loop::EventLoop;
use super::shims::ShimHandle;
use std::io;
use std::path::Path;
use yard_agent_base::disk;
use yard_agent_base::own_files::{JOB_SCRATCH, SCRATCH};
use yard_agent_base::shim_dir::{SHIM_INPUT_FILE, WRITABLE_LAYER_DIR};
use yard_agent_base::task_files::write_prepare_error;
use yard_agent_shim::launch::ShimInput;
use yard_common::cause::PrepareStep;
use yard_common::limits::DISK_RESERVE_PERCENT;
use yard_core::agent::{AssignmentId, Input};
use yard_runtime::ownership::{is_private_directory, own_entries};
use yard_runtime::reserved_space::is_disk_full;

/// Why an assignment is not admitted.
pub(super) struct Refusal {
    /// The prepare step that is reported as failed.
    pub(super) step: PrepareStep,
    /// The human-readable reason.
    pub(super) reason: String,
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Refusal {
        // Except for a full disk, an I/O error is reported as a failure of the `Limits` step,
        // whatever its source.
        let step = if is_disk_full(&error) { PrepareStep::Disk } else { PrepareStep::Limits };
        Refusal { step, reason: error.to_string() }
    }
}

impl EventLoop {
    /// Checks disk space, allocates CPUs, and starts the shim of an assignment.
    pub(super) fn admit(
        &mut self,
        id: AssignmentId,
        shim_dir: &Path,
    ) -> Result<ShimHandle, Refusal> {
        if let Some(refusal) = self.input_write_failures.remove(&id) {
            return Err(refusal);
        }
        let shim_input = match read_shim_input(shim_dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // The agent writes no shim input if the leader's assignment details are in a format
                // that is too new for it. The node is not faulty, so this is reported as a failure
                // of the `Code` step, which does not count against the node.
                let reason = "this agent cannot read the assignment details from the coordinator: \
                     upgrade the agent";
                return Err(Refusal { step: PrepareStep::Code, reason: reason.into() });
            }
            // The shim itself reports an input that cannot be decoded.
            result => result.ok(),
        };
        if let Some(shim_input) = &shim_input {
            self.check_free_space(shim_input)?;
            let cpu_milli = shim_input.assignment.amounts.cpu_milli;
            if self.settings.enforces_cpu_limits
                && cpu_milli > 0
                && self.options.cgroups.has_cpusets()
            {
                self.cpu_allocator.allocate(
                    id,
                    cpu_milli,
                    &shim_input.assignment.gpus,
                    shim_dir,
                )?;
            }
        }
        let shim = ShimHandle::launch(shim_dir.to_path_buf(), id, &mut self.standby_shims)?;
        if let Some(shim_input) = &shim_input {
            self.watch_disk_quota(id, shim_input);
        }
        Ok(shim)
    }

    /// Refuses the assignment if the disk is low on free space.
    fn check_free_space(&self, shim_input: &ShimInput) -> Result<(), Refusal> {
        let data_directory = self.paths.root();
        let Some(scarce_resource) = disk::detect_shortage(data_directory) else { return Ok(()) };
        let reason = format!(
            "less than {DISK_RESERVE_PERCENT} % of the {scarce_resource} of the disk of node {} \
             are free; no new jobs start there until you free space in {}",
            self.settings.node_name,
            data_directory.display()
        );
        self.write_refusal_to_job_log(shim_input, &reason);
        Err(Refusal { step: PrepareStep::Disk, reason })
    }

    /// For the assignments that were adopted from the previous agent, restores the CPU allocations
    /// and disk quotas, and resumes tracking their stages (data transfers). Also removes stale
    /// scratch directories.
    pub(super) fn restore_adopted_assignments(&mut self) {
        let adopted_shims: Vec<_> =
            self.shims.iter().map(|(id, shim)| (*id, shim.directory().to_path_buf())).collect();
        for (id, shim_dir) in adopted_shims {
            self.cpu_allocator.restore(id, &shim_dir);
            if let Ok(shim_input) = read_shim_input(&shim_dir) {
                self.watch_disk_quota(id, &shim_input);
                self.track_stages(id, &shim_input);
            }
        }
        self.remove_stale_scratch();
    }

    /// Starts monitoring the assignment's disk usage, if it has a quota.
    fn watch_disk_quota(&self, id: AssignmentId, shim_input: &ShimInput) {
        let assignment = &shim_input.assignment;
        let bytes_max = assignment.amounts.disk_bytes;
        if bytes_max == 0 {
            return;
        }
        let log_directories = shim_input
            .chain
            .tasks()
            .map(|(task, attempt)| self.paths.attempt_logs(assignment.job, task, attempt));
        let scratch = self.paths.scratch(assignment.job, id);
        let directories = [scratch, self.paths.shim_dir(id).join(WRITABLE_LAYER_DIR)]
            .into_iter()
            .chain(log_directories)
            .collect();
        self.quota_monitor.watch(id, DiskQuota { directories, bytes_max });
    }

    /// Kills the assignments that exceed their disk quota.
    pub(super) fn enforce_disk_quotas(&mut self) {
        for id in self.quota_monitor.take_ids_exceeding_quota() {
            if let Some(shim) = self.shims.get_mut(&id).filter(|shim| !shim.is_dead) {
                tracing::warn!(assignment = %id, "job exceeded its disk quota");
                shim.send_quota_exceeded();
                // Also notify the automaton, since an unresponsive shim cannot report why its ranks
                // were killed.
                self.automaton_inputs.push_back(Input::DiskLimitExceeded(id));
            }
        }
    }

    /// Writes the reason for a refusal to the log directory of the assignment's first task.
    fn write_refusal_to_job_log(&self, shim_input: &ShimInput, reason: &str) {
        let Some((task, attempt)) = shim_input.chain.tasks().next() else { return };
        write_prepare_error(
            &self.paths.attempt_logs(shim_input.assignment.job, task, attempt),
            reason,
        );
    }

    /// Removes the scratch directory of an assignment whose shim input is unreadable, as after a
    /// power failure. While that directory exists, its job counts as active on this node.
    pub(super) fn remove_scratch_of_unknown_job(&self, id: AssignmentId) {
        for job_directory in own_entries(&self.paths.scratch_root(), SCRATCH) {
            let scratch = job_directory.join(yard_agent_base::paths::assignment_tag(id));
            if scratch.exists() {
                self.cleaner.remove(&scratch);
                // Fails unless the job's directory is empty.
                let _ = std::fs::remove_dir(&job_directory);
            }
        }
    }

    /// Removes the scratch directories of unknown assignments, which an agent crash can leave
    /// behind.
    fn remove_stale_scratch(&mut self) {
        for job_directory in own_entries(&self.paths.scratch_root(), SCRATCH) {
            for scratch in own_entries(&job_directory, JOB_SCRATCH) {
                let id = scratch
                    .file_name()
                    .and_then(|name| yard_agent_base::paths::parse_assignment_tag(name.to_str()?));
                if id.is_some_and(|id| !self.shims.contains_key(&id)) {
                    self.cleaner.remove(&scratch);
                }
            }
            if is_private_directory(&job_directory) {
                // Fails unless the job's directory is empty.
                let _ = std::fs::remove_dir(&job_directory);
            }
        }
    }
}

fn read_shim_input(shim_dir: &Path) -> io::Result<ShimInput> {
    let bytes = std::fs::read(shim_dir.join(SHIM_INPUT_FILE))?;
    ShimInput::from_bytes(&bytes).map_err(io::Error::other)
}
