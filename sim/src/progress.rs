//! Searches and batch scoring jobs: their submission, the leader's sampling, and their reports.
//! Only seeds from [`FIRST_SEED`] on have them, so that lower seeds keep their plain arrays.

use crate::ground_truth::Behaviour;
use crate::world::World;
use yard_common::state::AssignmentState;
use yard_core::agent::{Input, Permit, Progress};
use yard_core::batch::WorkReport;
use yard_core::command::{Command, JobCommand};
use yard_core::job::JobPlan;
use yard_core::search::{Draw, Halving, Objective, Observation, Score, SearchPolicy, TrialReport};

/// The first seed with searches and batch scoring jobs.
pub(crate) const FIRST_SEED: u64 = 1_000_000;

impl World {
    /// Turns most arrays into searches, and some into batch scoring jobs.
    pub(crate) fn add_progress(&mut self, plan: &mut JobPlan, behaviour: &mut Behaviour) {
        if self.scenario.seed < FIRST_SEED || plan.array.is_none() || !plan.after.each.is_empty() {
            return;
        }
        // Long enough for a few reports.
        behaviour.run_ms = (behaviour.run_ms.0.max(1_500), behaviour.run_ms.1.max(6_000));
        if self.rng.chance(250) {
            plan.batch_size = Some(3);
        } else if self.rng.chance(850) {
            let halving = Some(Halving { min_steps: 1, factor: 2, pauses: self.rng.chance(600) });
            let objective = Objective { metric: "loss".into(), maximizes: false, halving };
            let gpu_time_max = self.rng.chance(150).then_some(100_000_000);
            let names = vec!["lr".into()];
            plan.search = Some(Box::new(SearchPolicy {
                names,
                objective,
                gpu_time_max,
                extends: None,
                bytes: 0,
            }));
            let group = &mut plan.shape.groups[0];
            let nodes = self.rng.pick(&[1, 1, 1, 2]);
            (group.nodes_min, group.nodes_max) = (nodes, nodes);
        }
    }

    /// Proposes new values, even if earlier ones for the same trials are not applied yet.
    pub(crate) fn advance_searches(&mut self, at: usize) {
        if self.scenario.seed < FIRST_SEED {
            return;
        }
        let state = self.members[at].state.clone();
        for (id, job) in state.jobs.iter() {
            let draw = |task| Draw { task, values: vec![self.now_us.to_string().into()] };
            let draws: Vec<_> = job.trials_to_draw().into_iter().map(draw).collect();
            if !draws.is_empty() || state.abort_due(job, state.now_ms()).is_some() {
                let advance = JobCommand::AdvanceSearch { job: id, revision: job.revision, draws };
                self.propose_own(at, Command::Job(advance));
            }
        }
    }

    /// Lets the trials and workers of a machine report. Some repeat a rung, or skip one.
    pub(crate) fn report_progress(&mut self, at: usize) {
        let Some(host) = &self.machines[at].agent else { return };
        let reports = |job| self.truth.jobs.get(&job).is_some_and(|it| it.plan.reports_progress());
        let running: Vec<_> = { host.agent.kept().records.values() }
            .filter(|one| one.state == AssignmentState::Running && reports(one.assignment.job))
            .map(|one| (one.id(), one.assignment.permit.clone()))
            .collect();
        for (id, permit) in running {
            let progress = match permit.as_deref() {
                Some(Permit::Rungs(passed)) => {
                    let value =
                        if self.rng.chance(30) { f64::NAN } else { self.rng.below(20) as f64 };
                    let score = Score::new(value);
                    let step = 4.min(u64::from(*passed) + self.rng.pick(&[0, 1, 1, 1, 2]));
                    let rungs = vec![score; step as usize];
                    let last = Some(Observation { step, score });
                    Progress::Trial(TrialReport { rungs, last, is_finished: false })
                }
                Some(Permit::Work(grant)) => {
                    let completed = grant.completed
                        + self.rng.between(1, 2).min(grant.units.len() as u64) as u32;
                    Progress::Work(WorkReport { completed, listed: 20, failed: 0 })
                }
                None => Progress::Work(WorkReport::default()),
            };
            self.agent_step(at, Input::Progress(id, progress));
        }
    }
}
