//! The warning of `yard suspend` for a job whose checkpoint is on the local disk of a VM in a
//! managed pool.

use super::submit::vm_paths::is_on_vm_disk;
use yard_common::id::JobId;
use yard_common::spec::JobSpec;
use yard_core::state::State;
use yard_proto::v1::Warning;

/// A warning if the job's checkpoints are, or will be, on a VM's own disk. `None` if its job file
/// has no `checkpoint` field, or if its checkpoints outlive the VMs, as managed checkpoints and
/// those on a volume do.
pub(super) fn local_checkpoint_warning(state: &State, id: JobId) -> Option<Warning> {
    let job = state.jobs.get(id)?;
    let spec = JobSpec::from_json(&job.spec).ok()?;
    let settings = spec.checkpoint.as_ref().filter(|checkpoint| !checkpoint.is_managed())?;
    let configured_dir = settings.dir.as_str();
    let checkpoints = job.checkpoints.iter().flat_map(|by_task| by_task.iter());
    let mut reported_checkpoints = checkpoints
        .filter_map(|(_, checkpoint)| Some((checkpoint.node?, &*checkpoint.uri)))
        .peekable();
    let allocations = state.allocations.iter().filter(|(_, allocation)| allocation.job == id);
    let assignments = allocations.flat_map(|(_, allocation)| &allocation.assignments);
    // A job that has reported a checkpoint resumes from that one, so `checkpoint.dir` then does not
    // matter.
    let has_reported_checkpoint = reported_checkpoints.peek().is_some();
    let configured_locations = assignments
        .filter(|_| !has_reported_checkpoint)
        .map(|assignment| (assignment.node, configured_dir));
    reported_checkpoints.chain(configured_locations).find_map(|(node, path)| {
        let node = state.nodes.get(node)?;
        let machine_name = &state.machine_of(node)?.name;
        let is_mounted = spec.mounts.iter().any(|mount| mount.covers(path));
        if !path.starts_with('/') || is_mounted || !is_on_vm_disk(state, node.pool, path) {
            return None;
        }
        let consequence = if has_reported_checkpoint {
            "the machine is kept, and billed, while the job is suspended, and the job fails if \
             the cloud takes the VM back"
        } else {
            "the machine is kept, and billed, if the job reports a checkpoint before it stops. \
             Otherwise the machine is deleted with these files when it is idle"
        };
        Some(Warning {
            field: "checkpoint.dir".into(),
            message: format!(
                "{path} is not on a volume but on machine {machine_name}: {consequence}"
            ),
            fix: format!(
                "resume the job soon, or run `yard cancel {id}`; for long pauses, omit \
                 checkpoint.dir, so that the cluster stores the checkpoints, or put it on a volume"
            ),
        })
    })
}
