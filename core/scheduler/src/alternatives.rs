//! Chooses among a job's alternative shapes (`any_of`). All running tasks of a job use one shape.

use crate::placement_request::PlacementRequest;
use crate::round::Round;
use yard_common::id::JobId;
use yard_core::job::Shape;

/// How soon a shape could start, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Prospect {
    Now,
    NewMachines,
    Preemption,
    At(u64),
    Never,
}

impl Round<'_> {
    /// Chooses the shape that starts soonest. The first one wins a tie.
    pub(crate) fn choose_alternative(&mut self, id: JobId) {
        let plan = &self.view.jobs[id].plan;
        if !self.view.may_switch_shape(id) || self.progress.contains_key(&id) {
            return;
        }
        let mut best = (Prospect::Never, 0);
        for (position, shape) in (0u8..).zip(plan.alternatives()) {
            if best.0 > Prospect::Now {
                best = best.min((self.prospect(id, shape), position));
            }
        }
        let switch_to = Some(best.1).filter(|position| *position != plan.chosen.unwrap_or(0));
        self.progress.entry(id).or_default().alternative = switch_to;
    }

    fn prospect(&mut self, id: JobId, shape: &Shape) -> Prospect {
        let view = self.view;
        let job = &self.view.jobs[id];
        let request = PlacementRequest::of(view, job, shape, self.now_ms).with_needs(view, job);
        let mut options = self.options(&request);
        if self.choose(&request, &mut options).is_some() {
            return Prospect::Now;
        }
        let options = options.options;
        let depth = view.queues[job.queue].set.policy().backfill_depth;
        if options.iter().any(|option| {
            self.could_grow(&request, option) && self.machines_to_come(option.pool) > 0
        }) {
            return Prospect::NewMachines;
        }
        if self.find_victims(id, &request, &options).is_some() {
            return Prospect::Preemption;
        }
        let starts = options.iter().filter_map(|option| {
            self.could_start(&request, option).then_some(())?;
            let slot = (self.depth(option) < depth).then(|| self.earliest(id, &request, option));
            Some(slot.flatten().map_or(u64::MAX, |slot| slot.moment.at_ms))
        });
        starts.min().map_or(Prospect::Never, Prospect::At)
    }
}
