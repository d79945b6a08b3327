//! Samples the parameters of trials, and proposes them. Sampling uses floating-point functions
//! whose results differ between machines, so it never runs in `apply` (docs/adr/0073).

mod sampler;

use crate::env::run_blocking;
use crate::member::Member;
use futures_util::future::join_all;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use yard_common::id::JobId;
use yard_common::spec::JobSpec;
use yard_core::command::{Actor, Command, JobCommand};
use yard_core::state::State;

/// How often GPU-hours are checked, and the delay after a failure.
const PERIOD: Duration = Duration::from_secs(1);
/// The pause after a round is this many times as long as its work took.
const REST: u32 = 4;
/// Searches that advance in one round. The others follow in the next.
const ROUND_SEARCHES: usize = 64;

/// Runs until it is stopped.
pub(super) async fn run(member: Arc<Member>, stop: CancellationToken) {
    stop.run_until_cancelled(advance(&member)).await;
}

async fn advance(member: &Member) {
    // None: they have to be found among all jobs.
    let mut applied = member.raft.applied();
    let mut searches = None;
    loop {
        applied.borrow_and_update();
        let start = Instant::now();
        let (_, state) = member.raft.state();
        let now_ms = member.raft.time_ms().max(state.now_ms());
        let known = searches.take();
        let work = move || io::Result::Ok(round(&state, known, now_ms));
        let Ok((open, commands)) = run_blocking(&*member.env, work).await else {
            tracing::error!("cannot sample the trials of a search");
            sleep(PERIOD).await;
            continue;
        };
        let rest = start.elapsed() * REST;
        let replies =
            join_all(commands.iter().map(|it| member.raft.propose(Actor::Leader, None, it))).await;
        sleep(if replies.iter().all(|reply| matches!(reply, Ok(Ok(_)))) { rest } else { PERIOD })
            .await;
        searches = tokio::select! {
            biased;
            () = member.searches.notified() => None,
            Ok(()) = applied.changed(), if !open.is_empty() => Some(open),
            () = sleep(PERIOD), if !open.is_empty() => Some(open),
        };
    }
}

/// The unfinished searches, and the commands that they need.
fn round(state: &State, known: Option<Vec<JobId>>, now_ms: u64) -> (Vec<JobId>, Vec<Command>) {
    let all = state.jobs.iter().filter(|(_, job)| job.search.is_some()).map(|(id, _)| id);
    let mut open = known.unwrap_or_else(|| all.collect());
    open.retain(|id| state.jobs.get(*id).is_some_and(|job| job.ended.is_none()));
    let commands =
        open.iter().filter_map(|id| command(state, *id, now_ms)).take(ROUND_SEARCHES).collect();
    (open, commands)
}

fn command(state: &State, id: JobId, now_ms: u64) -> Option<Command> {
    let job = &state.jobs[id];
    let mut draws = Vec::new();
    if state.abort_due(job, now_ms).is_none() {
        let tasks = Some(job.trials_to_draw()).filter(|tasks| !tasks.is_empty())?;
        let spec = JobSpec::from_json(&job.spec).ok()?;
        let (policy, search) = job.as_search()?;
        let ranking = search.ranking(&policy.objective).into_iter().map(|(_, trial)| trial.clone());
        draws = sampler::draw(spec.search.as_ref()?, ranking.collect(), &tasks);
    }
    Some(Command::Job(JobCommand::AdvanceSearch { job: id, revision: job.revision, draws }))
}
