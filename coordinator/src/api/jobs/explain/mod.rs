//! Explanations of jobs in every state: what the scheduler says, how the last attempt failed, and
//! how far the present one is.

mod failure_report;
mod findings;
mod leases;
pub(super) mod message;
mod policies;
pub(super) mod pool_waits;
mod saving;
mod stderr_tail;
mod unavailable_mounts;
mod unreachable_nodes;

use crate::api::Api;
use crate::api::jobs::positions;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::env::run_blocking;
use crate::member::attempts::Kept;
use failure_report::FailedAttempt;
use std::io;
use unreachable_nodes::unreachable_nodes_of;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, TaskIndex};
use yard_common::limits::{LATE_TOLD_MAX, STALL_ODD_MAX, STUCK_TOLD_MAX};
use yard_common::spec::JobSpec;
use yard_common::spec::policy::Stall;
use yard_common::state::{AssignmentState, AttemptState, TaskState};
use yard_convert::{TaskIndices, ToProto};
use yard_core::fit::Demand;
use yard_core::stall::{Outliers, outliers};
use yard_core::state::{Allocation, Job, Phase, State, TaskStatus};
use yard_present::view::{progress, search};
use yard_proto::v1;
use yard_proto::v1::constraint::What;
use yard_scheduler::{Explanation, Policy, explain};

impl Api {
    /// Explains one task of a job. The explanation is complete only on the leader.
    pub(crate) async fn explain_task(
        &self,
        view: View,
        request: v1::ExplainRequest,
    ) -> Result<v1::ExplainResponse, Refusal> {
        self.refuse_archived(&view, request.job_id).await?;
        let (id, job) = view.job(request.job_id)?;
        let task = match request.task_index {
            Some(first) => {
                let one = v1::TaskRange { first, len: 1 };
                let found = positions(job, Some(&one))?.map_or(first, |range| range.first);
                job.tasks.get(found).ok_or_else(|| Refusal::no_such("task", first))?;
                found
            }
            None => most_relevant_task(job),
        };
        let told = Some(yard_convert::job(&view.state, id, job));
        let status = job.tasks.get(task).copied();
        let status = status.ok_or_else(|| Refusal::no_such("task", task))?;
        let now_ms = self.raft.time_ms().max(view.state.now_ms());
        let state = view.state.clone();
        // It plays rounds of the scheduler, which may take a while.
        let permit = self.dry_runs.enter().await?;
        let policy = Policy { locality: self.sessions.locality(), ..Policy::default() };
        let work = move || -> io::Result<Option<Explanation>> {
            let _permit = permit;
            Ok(explain(&state, now_ms, &policy, id, task))
        };
        let explained = run_blocking(&*self.env, work).await.unwrap_or_else(|error| {
            tracing::error!(%error, job = %id, task, "cannot explain a job");
            None
        });
        let explained = explained.ok_or_else(|| {
            Refusal::plain(
                tonic::Code::Internal,
                "cannot explain the job; see the coordinator's log",
            )
        })?;
        let mut explanation =
            message::explanation(&view.state, &explained, view.now_ms(), &|job| view.sees_job(job));
        self.add_reserves(&view.state, &mut explanation);
        explanation.failure = self.failure(&view, (id, job), task, &status);
        if let Some(failure) = &mut explanation.failure {
            let tail = self.last_lines(id, task, failure.attempt).await;
            failure.stderr_tail = self.mask_secrets(&view.state, job, &tail).await.into();
        }
        explanation.progress = self.progress(&view.state, job, &status, now_ms).await;
        if let Some(progress) = &mut explanation.progress {
            let of = |one: &v1::StuckProcesses| one.allocation_id;
            progress.stuck = self.of_nodes(&view.state, &status, |facts| facts.stuck, of);
            // Nodes tell of it seconds later, when the task may run already.
            if matches!(status.phase, Phase::Preparing(_)) {
                let of = |one: &v1::PreparingStep| one.allocation_id;
                let part = |facts: v1::NodeFacts| facts.preparing;
                progress.preparing = self.of_nodes(&view.state, &status, part, of);
            }
            progress.late = self.delayed_log_exports(&view.state, (id, task), &status);
            progress.mounts = self.mounts_away(&view.state, &status);
            progress.unheard = unreachable_nodes_of(&view.state, &status, now_ms);
        }
        explanation.remarks =
            self.notes_and_warnings(&view, (id, job), (task, &status), &explanation).await;
        Ok(v1::ExplainResponse {
            explanation: Some(explanation),
            job: told,
            applied_index: view.applied_index(),
            now: view.now(),
        })
    }

    /// Notes and warnings about a task, each once: the job's stderr repeats some of them.
    async fn notes_and_warnings(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
        (task, status): (TaskIndex, &TaskStatus),
        explanation: &v1::Explanation,
    ) -> Vec<String> {
        let mut remarks: Vec<String> = if status.phase == Phase::Succeeded {
            let lines = self.final_notices(id, task, status.attempt).await.join("\n");
            let lines = self.mask_secrets(&view.state, job, lines.as_bytes()).await;
            String::from_utf8_lossy(&lines).lines().map(Into::into).collect()
        } else {
            self.leaving(view, (id, job), (task, status), explanation)
        };
        remarks.extend(self.saving_remarks(&view.state, (id, job), (task, status)).await);
        let mut notes = self.warnings((id, job), task, status).await;
        notes.extend(
            self.checkpoint_remarks(&view.state, (id, job), (task, status), explanation).await,
        );
        remarks.retain(|remark| {
            !notes
                .iter()
                .any(|note| note == remark || note.strip_prefix("warning: ") == Some(remark))
        });
        remarks.extend(notes);
        remarks.extend(self.lease_warnings(&view.state, job, status).await);
        remarks.extend(policies::remarks(view, job, task, status));
        remarks.extend(crate::api::services::portal::warnings(&view.state, id, self.env.wall_ms()));
        if job.plan.reports_progress() {
            let details = super::job_details(&view.state, id, job);
            remarks.extend(details.search.as_ref().and_then(|it| search::decision(it, task)));
            remarks.extend(progress::warnings(&details).iter().map(|it| format!("warning: {it}")));
        }
        remarks
    }

    /// Adds what nodes keep for their systems where that alone is in the way, as they have told a
    /// member that leads: a job of a whole machine asks for more than is given.
    fn add_reserves(&self, state: &State, explanation: &mut v1::Explanation) {
        let constraints = explanation.constraints.iter_mut();
        let numbers = constraints.filter_map(|constraint| match &mut constraint.what {
            Some(What::Nodes(numbers)) => Some(&mut numbers.groups),
            _ => None,
        });
        for group in numbers.flatten() {
            let wanted = group.amounts.as_ref().map_or(0, |amounts| amounts.memory_bytes);
            self.sessions.each_facts(|node, facts| {
                let has = state.nodes.get(node).map_or(0, |node| node.facts.amounts.memory_bytes);
                let kept = facts.memory_reserved_bytes;
                if has < wanted && wanted <= has.saturating_add(kept) {
                    group.memory_reserved_bytes = group.memory_reserved_bytes.max(kept);
                }
            });
        }
        for constraint in &mut explanation.constraints {
            if let Some(what @ What::Nodes(_)) = &constraint.what {
                constraint.text = yard_present::view::constraint::describe(what, state.now_ms());
            }
        }
    }

    /// What the present attempt waits for, as its nodes have told a member that leads: the part of
    /// their facts that is `of` its allocation.
    fn of_nodes<T: PartialEq>(
        &self,
        state: &State,
        status: &TaskStatus,
        part: fn(v1::NodeFacts) -> Vec<T>,
        of: fn(&T) -> u64,
    ) -> Vec<T> {
        let Some(id) = status.phase.allocation() else { return Vec::new() };
        let shares = state.allocations.get(id).map(|allocation| &allocation.shares);
        let told = shares.into_iter().flatten().filter_map(|share| self.sessions.facts(share.node));
        let mut told: Vec<T> = told.flat_map(part).filter(|one| of(one) == id.0).collect();
        // Groups of one gang may share a node.
        told.dedup();
        told.truncate(STUCK_TOLD_MAX);
        told
    }

    /// Which output of the present attempt does not arrive in its directory, as its nodes have told
    /// a member that leads.
    fn delayed_log_exports(
        &self,
        state: &State,
        (job, task): (JobId, TaskIndex),
        status: &TaskStatus,
    ) -> Vec<v1::LateOutput> {
        let Some(id) = status.phase.allocation() else { return Vec::new() };
        let shares = state.allocations.get(id).map(|allocation| &allocation.shares);
        let told = shares.into_iter().flatten().filter_map(|share| self.sessions.facts(share.node));
        let mut late: Vec<_> = told.flat_map(|facts| facts.late).collect();
        late.retain(|one| {
            let of = (one.job_id, one.task_index, one.attempt);
            of == (job.0, task, status.attempt.0)
        });
        late.dedup();
        late.truncate(LATE_TOLD_MAX);
        late
    }

    /// How the last attempt of a task ended, unless it succeeded or is still running.
    fn failure(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
        task: TaskIndex,
        status: &TaskStatus,
    ) -> Option<v1::FailureReport> {
        let state = &view.state;
        let cause = status.cause.filter(|cause| !cause.is_success())?;
        let mut report = v1::FailureReport { cause: Some(cause.into()), ..Default::default() };
        // The last attempt that ended is the one before, while another one is under way.
        let ended = self.attempts.of(id).into_iter().find(|(_, kept)| kept.end_of(task).is_some());
        if let Some((_, kept)) = &ended {
            report.attempt = kept.attempt_of(task).map_or(0, |attempt| attempt.0);
            report.ended = kept.end_of(task).map(|end| end.at.to_proto());
            if let Some(fault) = kept.fault_of(task) {
                report.node = kept.names.of(state, fault.node);
                report.rank = kept.rank_of(state, fault);
            }
        } else {
            let running = status.phase.allocation().is_some();
            report.attempt = status.attempt.0 - u32::from(running && status.attempt.0 > 0);
        }
        match status.phase {
            Phase::Backoff(until_ms) => {
                report.set_next(v1::NextStep::Retry);
                report.retry_cluster_ms = Some(until_ms);
            }
            Phase::Succeeded | Phase::Failed | Phase::Cancelled => {
                report.set_next(v1::NextStep::None);
            }
            Phase::Blocked
            | Phase::Queued
            | Phase::Preparing(_)
            | Phase::Running(_)
            | Phase::Stopping(_) => report.set_next(v1::NextStep::Retry),
        }
        let blame = ended.as_ref().and_then(|(_, kept)| kept.fault_of(task).copied());
        let attempt = report.attempt;
        let goes_on = report.next() == v1::NextStep::Retry;
        let end = FailedAttempt { view, id, job, task, status, cause, attempt, goes_on, blame };
        let failure = end.failure();
        report.facts = failure.fact().into_iter().chain(failure.old_agent_note()).collect();
        report.hint = failure.hint();
        let is_of_cluster = end.moved_for_missing_path() || failure.pool_image.is_some();
        if let Some(cause) = report.cause.as_mut().filter(|_| is_of_cluster) {
            cause.set_fault(v1::Fault::Infra);
        }
        Some(report)
    }
}

/// The task that tells most: one that failed, else one that waits, else one that runs.
fn most_relevant_task(job: &Job) -> TaskIndex {
    let is_routine = job.plan.reports_progress() && !job.waits.any() && job.cancels.is_empty();
    let order = |state: TaskState| match state {
        TaskState::Failed => 0,
        TaskState::Backoff => 1,
        TaskState::Queued => 2,
        // Trials that are paused, stopped or not sampled yet, and workers that were not needed.
        TaskState::Blocked | TaskState::Cancelled if is_routine => 9,
        TaskState::Blocked => 3,
        TaskState::Stopping => 4,
        TaskState::Running => 5,
        TaskState::Preparing => 6,
        TaskState::Cancelled => 7,
        TaskState::Succeeded => 8,
    };
    let runs = job.tasks.iter();
    let most = runs.min_by_key(|(_, status)| order(status.phase.state()));
    most.map_or(job.tasks.range().first, |(run, _)| run.first)
}

impl Api {
    /// How far the present attempt is, and what its ranks do.
    async fn progress(
        &self,
        state: &State,
        job: &Job,
        status: &TaskStatus,
        now_ms: u64,
    ) -> Option<v1::ProgressReport> {
        let id = status.phase.allocation()?;
        let allocation = state.allocations.get(id)?;
        let mut report = progress(allocation, status);
        if !matches!(status.phase, Phase::Running(_)) {
            return Some(report);
        }
        let since_ms = allocation.silent_since_ms();
        report.silent_ms = since_ms.map(|since_ms| now_ms.saturating_sub(since_ms));
        report.stall_cluster_ms = allocation.stall_ms;
        if since_ms.is_none() {
            let silent = allocation.shares.iter().filter(|share| share.silent_ms.is_some());
            let names = silent.map(|share| yard_convert::node_name(state, share.node));
            report.silent_nodes = names.take(STALL_ODD_MAX).collect();
        }
        let ranks = self.silent_ranks(state, id, allocation).await;
        let spec = JobSpec::from_json(&job.spec).ok();
        let matters = spec.and_then(|spec| spec.stall.warn.or(spec.stall.kill));
        let matters = matters.or(Stall::DEFAULT.warn);
        report.contrast = contrast(&ranks, matters.map_or(u64::MAX, |after| after.ms()));
        Some(report)
    }
}

/// The ranks that differ from the others.
fn contrast(ranks: &[v1::SilentRank], silence_ms: u64) -> Option<v1::RankContrast> {
    use v1::RankContrastKind as Kind;
    let known: Vec<(u32, u64)> = ranks.iter().map(|one| (one.rank, one.silent_ms)).collect();
    let (kind, named, lead_ms) = match outliers(&known, silence_ms) {
        Outliers::Nobody => return None,
        Outliers::First { rank, lead_ms } => (Kind::FellSilentFirst, vec![rank], lead_ms),
        Outliers::Silent(named) => (Kind::Silent, named, 0),
        Outliers::Active(named) => (Kind::Active, named, 0),
    };
    let of = |rank: &u32| ranks.iter().find(|one| one.rank == *rank).cloned();
    let mut contrast = v1::RankContrast {
        ranks: named.iter().filter_map(of).collect(),
        lead_ms,
        ranks_known: u32::try_from(ranks.len()).unwrap_or(u32::MAX),
        ..v1::RankContrast::default()
    };
    contrast.set_kind(kind);
    Some(contrast)
}

/// How far an attempt is.
fn progress(allocation: &Allocation, status: &TaskStatus) -> v1::ProgressReport {
    let ready = allocation.shares.iter().filter(|share| share.state >= AssignmentState::Ready);
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let mut report = v1::ProgressReport {
        attempt: status.attempt.0,
        granted_cluster_ms: Some(allocation.granted_ms),
        deadline_cluster_ms: allocation.deadline_ms,
        ready: count(ready.count()),
        shares: count(allocation.shares.len()),
        checkpoint_until_cluster_ms: allocation.checkpoint_wait().map(|wait| wait.until_ms),
        checkpoint_until_max_cluster_ms: allocation.checkpoint_wait().map(|wait| wait.until_max_ms),
        stop_cause: allocation.cause.map(Into::into),
        ..v1::ProgressReport::default()
    };
    report.set_state(allocation.state.into());
    report
}

/// The attempts of an allocation that have ended, as this member remembers them.
pub(crate) fn ended_attempts(
    state: &State,
    job: &Job,
    id: AllocationId,
    kept: &Kept,
) -> Vec<v1::Attempt> {
    let indices = TaskIndices::of(&job.plan);
    let group = |group: u8| job.plan.shape.groups.get(usize::from(group));
    let mut found = Vec::new();
    for end in &kept.ends {
        let shares = kept.shares.iter().map(|(node, at)| {
            let requested = group(*at).zip(state.nodes.get(*node)).map(|(group, node)| {
                Demand::of(&job.plan.shape, group, &state.pools[node.pool]).amounts_on(node)
            });
            let mut share = v1::AttemptShare {
                amounts: requested.as_ref().map(Into::into),
                node: kept.names.of(state, *node),
                node_id: node.0,
                group: group(*at).map_or_else(String::new, |group| group.name.to_string()),
                ranks: group(*at).map_or(0, |group| group.ranks_per_node),
                first_rank: kept.first_rank(state, *node, *at).unwrap_or(0),
                exit: kept.exit_of((*node, *at), end).map(Into::into),
                ..v1::AttemptShare::default()
            };
            // Its ranks have all ended, unless it is their node's silence that ended the attempt.
            let gone = share.exit.is_none() && end.cause == ExitCause::NodeLost;
            let state = if gone { AssignmentState::Gone } else { AssignmentState::Exited };
            share.set_state(state.into());
            share
        });
        let shares: Vec<v1::AttemptShare> = shares.collect();
        for shown in indices.shown(end.tasks) {
            let mut attempt = v1::Attempt {
                tasks: Some(shown.into()),
                attempt: end.attempt.0,
                allocation_id: id.0,
                cause: Some(end.cause.into()),
                granted_cluster_ms: Some(kept.granted.cluster_ms),
                granted: Some(kept.granted.to_proto()),
                shares: shares.clone(),
                started: kept.start_of(end.tasks.first).as_ref().map(ToProto::to_proto),
                ended: Some(end.at.to_proto()),
                network: kept.network.clone().unwrap_or_default(),
                ..v1::Attempt::default()
            };
            attempt.set_state(AttemptState::Ended.into());
            found.push(attempt);
        }
    }
    found
}
