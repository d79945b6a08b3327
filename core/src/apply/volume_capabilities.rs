//! Keeps jobs off nodes that cannot mount a volume that was redefined after the jobs were
//! submitted.
//!
//! An attempt mounts the volume's current definition, but the capabilities that its job requires
//! were compiled from an earlier one.

use super::Context;
use crate::command::{Object, capability};
use crate::feature;
use crate::launch::parse_stored_volume;
use crate::state::State;
use crate::table::Shared;
use std::collections::BTreeSet;
use yard_common::id::{AllocationId, JobId, VolumeId};

impl State {
    /// Makes the unfinished jobs that mount a volume require the capabilities for its current
    /// definition. No requirement is removed, since a job may need it for another volume.
    pub(super) fn add_volume_requirements_to_jobs(
        &mut self,
        context: &mut Context,
        volume_id: VolumeId,
    ) {
        // Older coordinators leave the jobs unchanged, and all coordinators must compute the same
        // state.
        if self.feature_level < feature::replay::RESTORE_AND_ACCESS {
            return;
        }
        let volume_record = &self.volumes[volume_id];
        let Some(volume) = parse_stored_volume(volume_record.workspace, &volume_record.definition)
        else {
            return;
        };
        let mount_capability = capability::for_mount_kind(&volume.kind);
        let mounting_jobs = self.jobs.iter().filter(|(_, job)| {
            job.workspace == volume_record.workspace
                && !job.state.is_terminal()
                && job.mounts_volume(&volume_record.name)
        });
        let mounting_jobs: Vec<JobId> = mounting_jobs.map(|(id, _)| id).collect();
        let mut changed_jobs = BTreeSet::new();
        for id in mounting_jobs {
            let mut compiled = (*self.jobs[id].compiled).clone();
            let has_added_mount_capability = compiled.require_capability(&mount_capability);
            let has_added_options_capability = volume.has_tuning_options()
                && compiled.require_capability(capability::BUCKET_OPTIONS);
            if has_added_mount_capability || has_added_options_capability {
                let shape_id = self.task_shapes.intern(&compiled.shape);
                let job = &mut self.jobs[id];
                job.compiled = Shared::from(compiled);
                self.task_shapes.release(std::mem::replace(&mut job.task_shape_id, shape_id));
                context.emit_changed(Object::Job(id));
                changed_jobs.insert(id);
            }
        }
        // An allocation must have the same task shape as its job, so update the allocations too.
        let affected_allocations = self
            .allocations
            .iter()
            .filter(|(_, allocation)| changed_jobs.contains(&allocation.job));
        let affected_allocations: Vec<AllocationId> =
            affected_allocations.map(|(id, _)| id).collect();
        for id in affected_allocations {
            let allocation = &mut self.allocations[id];
            let shape_id = self.jobs[allocation.job].task_shape_id;
            self.task_shapes.add_reference(shape_id);
            self.task_shapes.release(std::mem::replace(&mut allocation.task_shape_id, shape_id));
        }
    }
}
