//! Watches: events from an index on, until the watcher goes.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::limits::{USER_WATCHES_MAX, WATCH_EVENTS_MAX, WATCH_JOBS_MAX};
use crate::member::recent_events::{Happened, Page};
use crate::member::user_limits::UserPermit;
use crate::sessions::Answers;
use futures_util::stream;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;
use yard_common::id::{AllocationId, JobId, LogIndex, PrincipalId, WorkspaceId};
use yard_core::command::Object;
use yard_core::event::Event;
use yard_proto::v1;
use yard_proto::v1::watch_response::What;

/// How often a quiet watch is told how far it is.
const QUIET: Duration = Duration::from_secs(3);

/// How much time passes between looks of two watches of one user, and for each event that is told.
const LOOK: Duration = Duration::from_millis(1);
const TELL: Duration = Duration::from_micros(50);

/// What a watcher wants to know.
enum WatchFilter {
    /// Jobs that it may see: these, or those of a workspace.
    Jobs { ids: BTreeSet<JobId>, workspace: Option<WorkspaceId> },
    /// Everything of these kinds.
    All(Vec<v1::EventKind>),
}

/// One watch.
struct Watch {
    api: Api,
    user: PrincipalId,
    turn: UserPermit,
    /// What it has told since it last left time for others.
    told: u32,
    wanted: WatchFilter,
    /// The position that comes next.
    next: u64,
    seen: watch::Receiver<LogIndex>,
    out: VecDeque<v1::WatchResponse>,
    /// When it must be told how far it is, if nothing else is told before.
    due: Instant,
    /// Whether it was told all that had happened when it began.
    is_level: bool,
    over: bool,
}

impl Api {
    /// Events of jobs.
    pub(crate) async fn watch_jobs(
        &self,
        who: &ApiCaller,
        request: v1::WatchJobsRequest,
    ) -> Result<Answers<v1::WatchResponse>, Refusal> {
        if request.job_ids.len() > WATCH_JOBS_MAX {
            let problem =
                format!("{} jobs exceed the limit of {WATCH_JOBS_MAX}", request.job_ids.len());
            return Err(Refusal::invalid("job_ids", &problem));
        }
        let turn = self.watcher(who)?;
        let view = self.view(who, None).await?;
        let workspace = match request.workspace.as_str() {
            "" => None,
            name => Some(view.workspace(name)?),
        };
        let ids: Result<BTreeSet<JobId>, Refusal> =
            request.job_ids.iter().map(|id| view.job(*id).map(|(id, _)| id)).collect();
        let wanted = WatchFilter::Jobs { ids: ids?, workspace };
        let answers = self.watch_from(turn, &view, request.from_index, wanted);
        Ok(self.while_admitted(who, None, answers))
    }

    /// A place for one more watch. Each looks at everything that happens. Who finds none asks
    /// another member, or later: a program that waits for a job must not fail while the job runs.
    fn watcher(&self, who: &ApiCaller) -> Result<UserPermit, Refusal> {
        self.user_limits.watches.try_enter(who.user()?).ok_or_else(|| {
            let message = format!(
                "you have reached the limit of {USER_WATCHES_MAX} watches at this \
                 coordinator; name up to {WATCH_JOBS_MAX} jobs in one, as `yard wait` does"
            );
            Refusal::unavailable(message)
        })
    }

    /// Everything that happens.
    pub(crate) async fn watch_all(
        &self,
        who: &ApiCaller,
        request: v1::EventsRequest,
    ) -> Result<Answers<v1::WatchResponse>, Refusal> {
        let turn = self.watcher(who)?;
        let view = self.view(who, None).await?;
        // A kind of a newer version matches nothing here.
        let kinds = request.kinds().collect();
        let answers = self.watch_from(turn, &view, request.from_index, WatchFilter::All(kinds));
        Ok(self.while_admitted(who, None, answers))
    }

    fn watch_from(
        &self,
        turn: UserPermit,
        view: &View,
        from_index: u64,
        wanted: WatchFilter,
    ) -> Answers<v1::WatchResponse> {
        let next = if from_index == 0 { view.applied_index() + 1 } else { from_index };
        let watch = Watch {
            api: self.clone(),
            user: view.user,
            turn,
            told: 0,
            wanted,
            next,
            seen: self.recent.seen(),
            out: VecDeque::new(),
            due: Instant::now() + QUIET,
            is_level: false,
            over: false,
        };
        Box::pin(stream::unfold(watch, |mut watch| async move {
            let response = watch.next().await?;
            Some((Ok::<_, Status>(response), watch))
        }))
    }
}

impl Watch {
    async fn next(&mut self) -> Option<v1::WatchResponse> {
        loop {
            if let Some(response) = self.out.pop_front() {
                return Some(response);
            }
            if self.over {
                return None;
            }
            self.yield_to_other_watches().await;
            self.seen.borrow_and_update();
            let before = self.next;
            match self.api.recent.from(self.next, WATCH_EVENTS_MAX) {
                Page::Some(happened, next) => {
                    self.next = next;
                    self.push_entries(&happened);
                }
                Page::Compacted(first_index) => {
                    self.over = true;
                    self.push_event(What::Compacted(v1::Compacted { first_index }));
                }
            }
            if !self.out.is_empty() {
                continue;
            }
            // Also while much happens that is nothing to this watch.
            if Instant::now() >= self.due {
                let applied_index = self.next - 1;
                self.push_event(What::Progress(v1::Progress { applied_index }));
            } else if self.next == before {
                if std::mem::replace(&mut self.is_level, true) {
                    self.wait().await
                } else {
                    // Who wants what has happened so far need not wait to know that this is all.
                    self.push_event(What::Progress(v1::Progress { applied_index: self.next - 1 }))
                }
            }
        }
    }

    /// Waits for something new, or until it must be told how far the watch is.
    async fn wait(&mut self) {
        let stop = self.api.stop.clone();
        tokio::select! {
            () = stop.cancelled() => self.over = true,
            () = sleep_until(self.due) => {}
            changed = self.seen.changed() => self.over = changed.is_err(),
        }
    }

    /// Lets others have their turn after what this has looked at and told. All watches of a user
    /// wake at once when something happens: they look one after the other. The only one waits for
    /// nobody.
    async fn yield_to_other_watches(&mut self) {
        let told = std::mem::take(&mut self.told);
        if self.turn.others() > 0 {
            let takes = LOOK.saturating_add(TELL.saturating_mul(told));
            // Its client must hear of it in time, whatever its user's others have told.
            let turn = self.api.user_limits.watch_rate.pass(self.user, takes);
            let _ = timeout(QUIET / 2, turn).await;
        }
    }

    fn push_event(&mut self, what: What) {
        self.told += 1;
        self.due = Instant::now() + QUIET;
        self.out.push_back(v1::WatchResponse { what: Some(what) });
    }

    fn push_entries(&mut self, happened: &[Happened]) {
        if happened.is_empty() {
            return;
        }
        let (_, state) = self.api.raft.state();
        let view = self.api.view_of(state, self.user);
        for one in happened {
            let mut position = 0;
            for event in &one.events {
                // Counted whether told or not, so that every watch has the same positions.
                let told = self.wants(&view, event);
                for mut what in yard_convert::event(&view.state, event) {
                    if told {
                        self.place(&view, &mut what);
                        let event = yard_convert::event_at(one.index, position, one.at, what);
                        self.push_event(What::Event(event));
                    }
                    position += 1;
                }
            }
        }
    }

    /// Adds where an attempt is, or was: what has ended is not in the state any more.
    fn place(&self, view: &View, what: &mut v1::event::What) {
        if let v1::event::What::Granted(granted) = what
            && granted.nodes.is_empty()
        {
            let allocation = AllocationId(granted.allocation_id);
            granted.nodes = self.api.attempts.node_names(allocation, &view.state);
        }
    }

    /// The job that an event is about.
    fn job_of(&self, event: &Event) -> Option<JobId> {
        match event {
            Event::Changed(Object::Job(job)) | Event::Forgotten(job) => Some(*job),
            Event::Job { job, .. }
            | Event::Tasks { job, .. }
            | Event::Granted { job, .. }
            | Event::AttemptEnded { job, .. }
            | Event::Checkpoint { job, .. }
            | Event::Silence { job, .. } => Some(*job),
            // It is not in the state any more.
            Event::Freed(allocation)
            | Event::ShareLost { allocation, .. }
            | Event::Spares { allocation, .. } => self.api.attempts.job_of(*allocation),
            Event::Changed(_) | Event::Node { .. } | Event::Desired { .. } | Event::Budget(_) => {
                None
            }
        }
    }

    fn wants(&self, view: &View, event: &Event) -> bool {
        match &self.wanted {
            WatchFilter::All(kinds) => kinds.is_empty() || kinds.contains(&kind_of(event)),
            WatchFilter::Jobs { ids, workspace } => {
                let Some(id) = self.job_of(event) else { return false };
                let asked = ids.is_empty() || ids.contains(&id);
                let job = view.state.jobs.get(id);
                // One that was forgotten can be told of only to those who named it.
                let seen = job.map_or(ids.contains(&id), |job| {
                    view.sees(job.workspace) && workspace.is_none_or(|only| only == job.workspace)
                });
                asked && seen
            }
        }
    }
}

/// The kind of an event.
fn kind_of(event: &Event) -> v1::EventKind {
    match event {
        Event::Changed(_) | Event::Desired { .. } | Event::Budget(_) => v1::EventKind::Objects,
        Event::Job { .. } | Event::Forgotten(_) => v1::EventKind::Jobs,
        Event::Tasks { .. } => v1::EventKind::Tasks,
        Event::Silence { .. }
        | Event::Checkpoint { .. }
        | Event::ShareLost { .. }
        | Event::Spares { .. } => v1::EventKind::Attempts,
        Event::Granted { .. } | Event::AttemptEnded { .. } | Event::Freed(_) => {
            v1::EventKind::Attempts
        }
        Event::Node { .. } => v1::EventKind::Nodes,
    }
}
