//! Searches and batch scoring jobs: their submission, the leader's sampling of trial parameters,
//! and their progress reports. Only seeds from [`FIRST_SEARCH_SEED`] on have such jobs, so that
//! lower seeds still reproduce the same runs, with ordinary arrays.

use crate::ground_truth::JobBehavior;
use crate::managed_checkpoints::FIRST_CHECKPOINT_SEED;
use crate::world::World;
use yard_common::id::JobId;
use yard_common::state::AssignmentState;
use yard_core::agent::{Input, Permit, Progress};
use yard_core::batch::WorkReport;
use yard_core::command::{Command, JobCommand};
use yard_core::job::CompiledJob;
use yard_core::search::{
    BestValues, Halving, MetricObservation, Objective, SampledParameters, Score, SearchPolicy,
    TrialReport,
};

/// The first seed with searches and batch scoring jobs.
pub(crate) const FIRST_SEARCH_SEED: u64 = 1_000_000;

impl World {
    /// Turns most arrays into searches, and some into batch scoring jobs.
    pub(crate) fn maybe_make_search_or_batch_job(
        &mut self,
        compiled: &mut CompiledJob,
        behavior: &mut JobBehavior,
    ) {
        if self.scenario.seed < FIRST_SEARCH_SEED
            || compiled.array.is_none()
            || !compiled.dependencies.per_index.is_empty()
        {
            return;
        }
        // The tasks must run long enough to send a few reports.
        let (run_min_ms, run_max_ms) = behavior.run_time_range_ms;
        behavior.run_time_range_ms = (run_min_ms.max(1_500), run_max_ms.max(6_000));
        if self.rng.chance_permille(250) {
            compiled.batch_size = Some(3);
        } else if self.rng.chance_permille(850) {
            let halving = Some(Halving {
                min_steps: 1,
                factor: 2,
                pauses_trials: self.rng.chance_permille(600),
            });
            let objective =
                Objective { metric: "loss".into(), maximizes: false, halving, ranks_by_best: None };
            let gpu_time_max = self.rng.chance_permille(150).then_some(100_000_000);
            let parameter_names = vec!["lr".into()];
            compiled.search = Some(Box::new(SearchPolicy {
                parameter_names,
                objective,
                gpu_time_max,
                base_search: None,
                trial_state_bytes: 0,
                retried_trials: None,
            }));
            let group = &mut compiled.shape.groups[0];
            let node_count = self.rng.pick(&[1, 1, 1, 2]);
            group.nodes_min = node_count;
            group.nodes_max = node_count;
            // This call draws random numbers, which changes the rest of a run. So only some seeds
            // make it, and the others still produce the same runs as before the call was added.
            if self.scenario.seed.is_multiple_of(2) && self.scenario.seed < FIRST_CHECKPOINT_SEED {
                self.maybe_rank_by_best_or_retry(compiled);
            }
        }
    }

    /// Makes some searches rank by the best value, and some retry the trials of the latest finished
    /// search.
    fn maybe_rank_by_best_or_retry(&mut self, compiled: &mut CompiledJob) {
        let (Some(policy), Some(array)) = (&mut compiled.search, &mut compiled.array) else {
            return;
        };
        policy.objective.ranks_by_best = self.rng.chance_permille(500).then_some(true);
        let is_retry = self.rng.chance_permille(400);
        let Some(index) = self.most_advanced_member_index().filter(|_| is_retry) else { return };
        let jobs = self.members[index].state.jobs.iter();
        let searches = jobs.filter(|(_, job)| job.state.is_terminal() && job.search.is_some());
        let Some((base_id, base_job)) = searches.max_by_key(|(id, _)| *id) else { return };
        let Some((base_policy, _)) = base_job.as_search() else { return };
        let base_tasks = base_job.tasks.range();
        array.tasks.len = array.tasks.len.min(base_tasks.len);
        policy.objective = base_policy.objective.clone();
        policy.base_search = Some(base_id);
        policy.retried_trials = Some(base_tasks.indices().take(array.tasks.len as usize).collect());
    }

    /// The best values in a trial's report, if its search ranks by them.
    fn best_values(&self, job_id: JobId, observation: MetricObservation) -> Option<BestValues> {
        let policy = self.ground_truth.jobs.get(&job_id)?.compiled.search.as_ref()?;
        let mut best_values = BestValues::default();
        let resume_step = 0;
        best_values.observe(&policy.objective, observation, resume_step);
        (policy.objective.ranks_by_best == Some(true)).then_some(best_values)
    }

    /// Proposes parameters for trials that have none, and proposes to abort the searches that have
    /// an abort reason. A proposal is made even if an earlier one for the same trials is not
    /// applied yet.
    pub(crate) fn advance_searches(&mut self, leader_index: usize) {
        if self.scenario.seed < FIRST_SEARCH_SEED {
            return;
        }
        let state = self.members[leader_index].state.clone();
        for (job_id, job) in state.jobs.iter() {
            let sample_parameters = |task| SampledParameters {
                task,
                parameter_values: vec![self.now_us.to_string().into()],
            };
            let trial_parameters: Vec<_> =
                job.trials_to_sample().into_iter().map(sample_parameters).collect();
            if !trial_parameters.is_empty() || state.due_abort_reason(job, state.now_ms()).is_some()
            {
                let advance_search = JobCommand::AdvanceSearch {
                    job: job_id,
                    revision: job.revision,
                    trial_parameters,
                };
                self.propose_as_leader(leader_index, Command::Job(advance_search));
            }
        }
    }

    /// Sends a progress report for each trial and batch worker that runs on a machine. Some trials
    /// repeat a rung, or skip one.
    pub(crate) fn report_progress(&mut self, machine_index: usize) {
        let Some(agent) = &self.machines[machine_index].agent else { return };
        let is_search_or_batch = |job_id| {
            self.ground_truth.jobs.get(&job_id).is_some_and(|job| job.compiled.is_search_or_batch())
        };
        let records = agent.automaton.persistent_state().records.values();
        let running_assignments: Vec<_> = records
            .filter(|record| record.state == AssignmentState::Running)
            .filter(|record| is_search_or_batch(record.assignment.job))
            .map(|record| (record.id(), record.assignment.job, record.assignment.permit.clone()))
            .collect();
        for (id, job_id, permit) in running_assignments {
            let progress = match permit.as_deref() {
                Some(Permit::Rungs(rungs_passed)) => {
                    let metric_value = if self.rng.chance_permille(30) {
                        f64::NAN
                    } else {
                        self.rng.below(20) as f64
                    };
                    let score = Score::new(metric_value);
                    let rungs_max = 4;
                    let rungs_reached = u64::min(
                        rungs_max,
                        u64::from(*rungs_passed) + self.rng.pick(&[0, 1, 1, 1, 2]),
                    );
                    let rung_scores = vec![score; rungs_reached as usize];
                    let observation = MetricObservation { step: rungs_reached, score };
                    Progress::Trial(TrialReport {
                        rung_scores,
                        last_observation: Some(observation),
                        is_finished: false,
                        best_values: self.best_values(job_id, observation),
                    })
                }
                Some(Permit::Work(grant)) => {
                    // A unit of work is the listing of the items, or the scoring of one batch.
                    let newly_completed_count =
                        self.rng.between(1, 2).min(grant.units.len() as u64);
                    let completed_unit_count =
                        grant.completed_unit_count + newly_completed_count as u32;
                    Progress::Work(WorkReport {
                        completed_unit_count,
                        listed_item_count: 20,
                        ..WorkReport::default()
                    })
                }
                // Without a permit, there is no completed work to report.
                None => Progress::Work(WorkReport::default()),
            };
            self.step_agent(machine_index, Input::Progress(id, progress));
        }
    }
}
