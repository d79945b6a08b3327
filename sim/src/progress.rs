//! Searches and batch scoring jobs: their submission, the leader's sampling, and their progress
//! reports. Only seeds from [`FIRST_SEARCH_SEED`] on have such jobs, so that the runs of lower
//! seeds keep their plain arrays.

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
    pub(crate) fn add_progress(&mut self, compiled: &mut JobPlan, behavior: &mut Behaviour) {
        if self.scenario.seed < FIRST_SEED
            || compiled.array.is_none()
            || !compiled.after.each.is_empty()
        {
            return;
        }
        // The tasks must run long enough to send a few reports.
        let (run_min_ms, run_max_ms) = behavior.run_ms;
        behavior.run_ms = (run_min_ms.max(1_500), run_max_ms.max(6_000));
        if self.rng.chance(250) {
            compiled.batch_size = Some(3);
        } else if self.rng.chance(850) {
            let halving = Some(Halving { min_steps: 1, factor: 2, pauses: self.rng.chance(600) });
            let objective = Objective { metric: "loss".into(), maximizes: false, halving };
            let gpu_time_max = self.rng.chance(150).then_some(100_000_000);
            let parameter_names = vec!["lr".into()];
            compiled.search = Some(Box::new(SearchPolicy {
                names: parameter_names,
                objective,
                gpu_time_max,
                extends: None,
                bytes: 0,
            }));
            let group = &mut compiled.shape.groups[0];
            let node_count = self.rng.pick(&[1, 1, 1, 2]);
            group.nodes_min = node_count;
            group.nodes_max = node_count;
        }
    }

    /// Lets the leader propose parameters for trials that have none, and abort searches where that
    /// is due. It does so even if its earlier proposals for the same trials are not applied yet.
    pub(crate) fn advance_searches(&mut self, leader_index: usize) {
        if self.scenario.seed < FIRST_SEED {
            return;
        }
        let state = self.members[leader_index].state.clone();
        for (job_id, job) in state.jobs.iter() {
            let sample_parameters =
                |task| Draw { task, values: vec![self.now_us.to_string().into()] };
            let samples: Vec<_> = job.trials_to_draw().into_iter().map(sample_parameters).collect();
            if !samples.is_empty() || state.abort_due(job, state.now_ms()).is_some() {
                let advance = JobCommand::AdvanceSearch {
                    job: job_id,
                    revision: job.revision,
                    draws: samples,
                };
                self.propose_own(leader_index, Command::Job(advance));
            }
        }
    }

    /// Sends a progress report for each trial and batch worker that runs on a machine. Some trials
    /// repeat a rung, or skip one.
    pub(crate) fn report_progress(&mut self, machine_index: usize) {
        let Some(host) = &self.machines[machine_index].agent else { return };
        let reports_progress =
            |job_id| self.truth.jobs.get(&job_id).is_some_and(|job| job.plan.reports_progress());
        let records = host.agent.kept().records.values();
        let running_assignments: Vec<_> = records
            .filter(|record| record.state == AssignmentState::Running)
            .filter(|record| reports_progress(record.assignment.job))
            .map(|record| (record.id(), record.assignment.permit.clone()))
            .collect();
        for (id, permit) in running_assignments {
            let progress = match permit.as_deref() {
                Some(Permit::Rungs(rungs_passed)) => {
                    let value =
                        if self.rng.chance(30) { f64::NAN } else { self.rng.below(20) as f64 };
                    let score = Score::new(value);
                    let step = 4.min(u64::from(*rungs_passed) + self.rng.pick(&[0, 1, 1, 1, 2]));
                    let rung_scores = vec![score; step as usize];
                    let last_observation = Some(Observation { step, score });
                    Progress::Trial(TrialReport {
                        rungs: rung_scores,
                        last: last_observation,
                        is_finished: false,
                    })
                }
                Some(Permit::Work(grant)) => {
                    let newly_completed = self.rng.between(1, 2).min(grant.units.len() as u64);
                    let completed = grant.completed + newly_completed as u32;
                    Progress::Work(WorkReport { completed, listed: 20, failed: 0 })
                }
                None => Progress::Work(WorkReport::default()),
            };
            self.agent_step(machine_index, Input::Progress(id, progress));
        }
    }
}
