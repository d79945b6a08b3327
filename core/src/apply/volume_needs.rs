//! Keeps jobs off nodes that cannot mount a volume that was redefined after their submission.
//!
//! An attempt mounts the current definition, but its job was compiled with an earlier one.

use super::Context;
use crate::command::{Object, capability};
use crate::feature;
use crate::launch::stored_volume;
use crate::state::State;
use crate::table::Shared;
use std::collections::BTreeSet;
use yard_common::id::{AllocationId, JobId, MountId};

impl State {
    /// Adds the capabilities for a volume's definition to the unfinished jobs that mount it. Jobs
    /// keep their other requirements, which may be for other volumes.
    pub(super) fn require_volume_support(&mut self, context: &mut Context, id: MountId) {
        if self.feature_level < feature::OPERATIONS {
            return;
        }
        let mount = &self.mounts[id];
        let Some(volume) = stored_volume(mount.workspace, &mount.definition) else { return };
        let kind = capability::of_mount(&volume.kind);
        let mounting_jobs = self.jobs.iter().filter(|(_, job)| {
            job.workspace == mount.workspace
                && !job.state.is_terminal()
                && job.mounts_volume(&mount.name)
        });
        let mounting_jobs: Vec<JobId> = mounting_jobs.map(|(id, _)| id).collect();
        let mut changed = BTreeSet::new();
        for id in mounting_jobs {
            let mut plan = (*self.jobs[id].plan).clone();
            let has_new_kind = plan.require(&kind);
            let has_new_options =
                volume.has_tuning_options() && plan.require(capability::BUCKET_OPTIONS);
            if has_new_kind || has_new_options {
                let shape = self.shapes.acquire(&plan.shape);
                let job = &mut self.jobs[id];
                job.plan = Shared::from(plan);
                self.shapes.release(std::mem::replace(&mut job.shape, shape));
                context.changed(Object::Job(id));
                changed.insert(id);
            }
        }
        // An allocation always has the shape of its job.
        let affected =
            self.allocations.iter().filter(|(_, allocation)| changed.contains(&allocation.job));
        let affected: Vec<AllocationId> = affected.map(|(id, _)| id).collect();
        for id in affected {
            let allocation = &mut self.allocations[id];
            let shape = self.jobs[allocation.job].shape;
            self.shapes.share(shape);
            self.shapes.release(std::mem::replace(&mut allocation.shape, shape));
        }
    }
}
