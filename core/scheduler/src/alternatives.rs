//! Chooses among a job's alternative task shapes (`any_of`). All running tasks of a job use the
//! same one.

use crate::placement_request::PlacementRequest;
use crate::round::Round;
use yard_common::id::JobId;
use yard_core::job::TaskShape;

/// How a task with a given task shape could start. The variants are ranked from best to worst.
/// Start times are compared only within `AtTime`, which ranks below `AfterPreemption` however near
/// its time is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StartProspect {
    Now,
    OnNewMachines,
    AfterPreemption,
    /// At this cluster time, in milliseconds; `u64::MAX` if the time is unknown.
    AtTime(u64),
    Never,
}

impl Round<'_> {
    /// Chooses the task shape with the best [`StartProspect`], and records it in this round's
    /// decisions for the job. The job's order of preference breaks ties.
    pub(crate) fn choose_alternative(&mut self, job_id: JobId) {
        let compiled = &self.view.jobs[job_id].compiled;
        if !self.view.may_switch_shape(job_id) || self.job_decisions.contains_key(&job_id) {
            return;
        }
        let mut best_prospect = StartProspect::Never;
        let mut best_index = 0;
        for (shape_index, shape) in (0u8..).zip(compiled.alternatives()) {
            if best_prospect > StartProspect::Now {
                let prospect = self.start_prospect(job_id, shape);
                if prospect < best_prospect {
                    best_prospect = prospect;
                    best_index = shape_index;
                }
            }
        }
        let current_index = compiled.shape_index.unwrap_or(0);
        let new_shape_index = (best_index != current_index).then_some(best_index);
        self.job_decisions.entry(job_id).or_default().new_shape_index = new_shape_index;
    }

    fn start_prospect(&mut self, job_id: JobId, shape: &TaskShape) -> StartProspect {
        let view = self.view;
        let job = &self.view.jobs[job_id];
        let request = PlacementRequest::for_shape(view, job, shape, self.now_ms)
            .with_required_paths(view, job);
        // Each option is a pool, zone and GPU model in which the task might run.
        let mut pool_options = self.pool_options(&request);
        let fits_now = self.choose_gang(&request, &mut pool_options).is_some();
        if fits_now {
            return StartProspect::Now;
        }
        let allowed_options = pool_options.allowed;
        if allowed_options.iter().any(|option| {
            self.could_start_after_growth(&request, option)
                && self.addable_machine_count(option.pool) > 0
        }) {
            return StartProspect::OnNewMachines;
        }
        if self.find_victims(job_id, &request, &allowed_options, self.now_ms).is_some() {
            return StartProspect::AfterPreemption;
        }
        let start_times_ms = allowed_options.iter().filter_map(|option| {
            if !self.could_start_on_idle_cluster(&request, option) {
                // Nodes that another workspace has reserved are unavailable even on an idle
                // cluster. So the task may still fit once such a reservation has ended. Its start
                // time then counts as unknown.
                return self
                    .earliest_fit_after_reservations(job_id, &request, option)
                    .map(|_| u64::MAX);
            }
            // The queue's *backfill depth* limits how many waiting tasks get a hold. Without a
            // hold, other tasks may take the resources first, so the start time is unknown.
            let may_get_hold = self.is_within_backfill_depth(job_id, option);
            let fit = if may_get_hold { self.earliest_fit(job_id, &request, option) } else { None };
            Some(fit.map_or(u64::MAX, |fit| fit.start_moment.at_ms))
        });
        start_times_ms.min().map_or(StartProspect::Never, StartProspect::AtTime)
    }
}
