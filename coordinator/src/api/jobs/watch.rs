//! Watches: streams of the events from a given log index on, until the client disconnects. As in
//! etcd, a *progress* message carries only the log index that the watch has reached.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::limits::{USER_WATCHES_MAX, WATCH_EVENTS_MAX, WATCH_JOBS_MAX};
use crate::member::recent_events::{EntryEvents, Page};
use crate::member::user_limits::UserPermit;
use crate::sessions::ResponseStream;
use futures_util::stream;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;
use yard_common::id::{AllocationId, JobId, LogIndex, PrincipalId, WorkspaceId};
use yard_core::command::{Object, Role};
use yard_core::event::Event;
use yard_core::sharing::Preemptor;
use yard_proto::v1;
use yard_proto::v1::watch_response::What as WatchMessage;

/// How often a watch without events sends a progress message.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// The cost of one poll for events, charged against the user's watch rate limit.
const COST_PER_POLL: Duration = Duration::from_millis(1);
/// The cost of each sent message, charged against the same limit.
const COST_PER_MESSAGE: Duration = Duration::from_micros(50);

/// The events that a watch selects.
enum WatchFilter {
    /// The events of visible jobs, optionally limited to these ids and to one workspace.
    Jobs { ids: BTreeSet<JobId>, workspace: Option<WorkspaceId> },
    /// The events of the whole cluster that have one of these kinds, or any kind if the list is
    /// empty.
    Cluster(Vec<v1::EventKind>),
}

/// The state of one watch stream.
struct Watch {
    api: Api,
    user: PrincipalId,
    /// Counts this watch against its user's limit.
    permit: UserPermit,
    /// The number of messages that were queued since the last charge against the user's watch rate
    /// limit.
    uncharged_message_count: u32,
    filter: WatchFilter,
    /// The log index from which the next poll reads.
    next_index: u64,
    /// Changes when the events of a new log entry become available.
    last_index_rx: watch::Receiver<LogIndex>,
    outgoing_responses: VecDeque<v1::WatchResponse>,
    /// When a progress message is due, unless another message is sent first.
    progress_due_at: Instant,
    /// Whether the watch has caught up with the log at least once.
    has_caught_up: bool,
    is_finished: bool,
}

impl Api {
    /// Streams the events of jobs.
    pub(crate) async fn watch_jobs(
        &self,
        caller: &ApiCaller,
        request: v1::WatchJobsRequest,
    ) -> Result<ResponseStream<v1::WatchResponse>, Refusal> {
        if request.job_ids.len() > WATCH_JOBS_MAX {
            let problem =
                format!("{} jobs exceed the limit of {WATCH_JOBS_MAX}", request.job_ids.len());
            return Err(Refusal::invalid("job_ids", &problem));
        }
        let permit = self.acquire_watch_permit(caller)?;
        let view = self.view(caller, /* page */ None).await?;
        let workspace = match request.workspace.as_str() {
            "" => None,
            name => Some(view.workspace(name)?),
        };
        let ids: Result<BTreeSet<JobId>, Refusal> =
            request.job_ids.iter().map(|id| view.job(*id).map(|(id, _)| id)).collect();
        let filter = WatchFilter::Jobs { ids: ids?, workspace };
        let responses = self.start_watch(permit, &view, request.from_index, filter);
        Ok(self.while_authorized(caller, /* job */ None, responses))
    }

    /// Takes a permit for one more watch. The number of watches is limited, since each scans all
    /// events. At the limit the error is `Unavailable`, so that the client retries, here or on
    /// another coordinator: a program that waits for a job must not fail while the job runs.
    fn acquire_watch_permit(&self, caller: &ApiCaller) -> Result<UserPermit, Refusal> {
        self.user_limits.watches.try_acquire(caller.user()?).ok_or_else(|| {
            let message = format!(
                "you have reached the limit of {USER_WATCHES_MAX} watches at this \
                 coordinator; name up to {WATCH_JOBS_MAX} jobs in one, as `yard wait` does"
            );
            Refusal::unavailable(message)
        })
    }

    /// Streams the events of the whole cluster.
    pub(crate) async fn watch_cluster_events(
        &self,
        caller: &ApiCaller,
        request: v1::EventsRequest,
    ) -> Result<ResponseStream<v1::WatchResponse>, Refusal> {
        let permit = self.acquire_watch_permit(caller)?;
        let view = self.view(caller, /* page */ None).await?;
        // A kind that this version does not know, from a newer client, matches no event. Dropping
        // it could leave an empty list, which selects all events.
        let kinds = request
            .kinds
            .iter()
            .map(|kind| v1::EventKind::try_from(*kind).unwrap_or(v1::EventKind::Unspecified))
            .collect();
        let responses =
            self.start_watch(permit, &view, request.from_index, WatchFilter::Cluster(kinds));
        Ok(self.while_authorized(caller, /* job */ None, responses))
    }

    /// Starts a watch at `from_index`. If that is 0, starts after the last log entry that `view`
    /// includes.
    fn start_watch(
        &self,
        permit: UserPermit,
        view: &View,
        from_index: u64,
        filter: WatchFilter,
    ) -> ResponseStream<v1::WatchResponse> {
        let next_index = if from_index == 0 { view.applied_index() + 1 } else { from_index };
        let watch = Watch {
            api: self.clone(),
            user: view.user,
            permit,
            uncharged_message_count: 0,
            filter,
            next_index,
            last_index_rx: self.recent_events.subscribe_to_last_index(),
            outgoing_responses: VecDeque::new(),
            progress_due_at: Instant::now() + PROGRESS_INTERVAL,
            has_caught_up: false,
            is_finished: false,
        };
        Box::pin(stream::unfold(watch, |mut watch| async move {
            let response = watch.next_response().await?;
            Some((Ok::<_, Status>(response), watch))
        }))
    }
}

impl Watch {
    async fn next_response(&mut self) -> Option<v1::WatchResponse> {
        loop {
            if let Some(response) = self.outgoing_responses.pop_front() {
                return Some(response);
            }
            if self.is_finished {
                return None;
            }
            self.yield_to_other_watches().await;
            self.last_index_rx.borrow_and_update();
            let previous_index = self.next_index;
            match self.api.recent_events.read_from(self.next_index, WATCH_EVENTS_MAX) {
                Page::Entries(entries, next_index) => {
                    self.next_index = next_index;
                    self.push_entries(&entries);
                }
                Page::Compacted(first_index) => {
                    self.is_finished = true;
                    self.push_message(WatchMessage::Compacted(v1::Compacted { first_index }));
                }
            }
            if !self.outgoing_responses.is_empty() {
                continue;
            }
            // Send progress even while the log advances with events that this watch filters out.
            if Instant::now() >= self.progress_due_at {
                let applied_index = self.next_index - 1;
                self.push_message(WatchMessage::Progress(v1::Progress { applied_index }));
            } else if self.next_index == previous_index {
                let had_caught_up = std::mem::replace(&mut self.has_caught_up, true);
                if had_caught_up {
                    self.wait_for_change().await
                } else {
                    // Report immediately that the watch has caught up, for clients that read only
                    // past events.
                    self.push_message(WatchMessage::Progress(v1::Progress {
                        applied_index: self.next_index - 1,
                    }))
                }
            }
        }
    }

    /// Waits for a new log entry, the next progress deadline, or shutdown.
    async fn wait_for_change(&mut self) {
        let stop = self.api.stop.clone();
        tokio::select! {
            () = stop.cancelled() => self.is_finished = true,
            () = sleep_until(self.progress_due_at) => {}
            result = self.last_index_rx.changed() => self.is_finished = result.is_err(),
        }
    }

    /// Charges this watch's last poll and messages against its user's rate limit, and waits
    /// accordingly. A new entry wakes all of a user's watches together, and this wait makes them
    /// poll in turn. If the user has no other watch, there is no wait.
    async fn yield_to_other_watches(&mut self) {
        let message_count = std::mem::take(&mut self.uncharged_message_count);
        if self.permit.other_permit_count() > 0 {
            let cost = COST_PER_POLL.saturating_add(COST_PER_MESSAGE.saturating_mul(message_count));
            // The wait is capped, so that progress messages stay on time however busy the other
            // watches are.
            let rate_limit = self.api.user_limits.watch_rate.throttle(self.user, cost);
            let _ = timeout(PROGRESS_INTERVAL / 2, rate_limit).await;
        }
    }

    fn push_message(&mut self, message: WatchMessage) {
        self.uncharged_message_count += 1;
        self.progress_due_at = Instant::now() + PROGRESS_INTERVAL;
        self.outgoing_responses.push_back(v1::WatchResponse { what: Some(message) });
    }

    /// Queues the selected events of `entries`.
    fn push_entries(&mut self, entries: &[EntryEvents]) {
        if entries.is_empty() {
            return;
        }
        let (_, state) = self.api.raft.state();
        let view = self.api.view_from_state(state, self.user);
        for entry in entries {
            let mut position = 0;
            for event in &entry.events {
                let is_selected = self.is_selected(&view, event);
                for mut payload in yard_convert::event_to_proto(&view.state, event) {
                    if is_selected {
                        self.add_node_names(&view, &mut payload);
                        add_preemptor(&view, entry, &mut payload);
                        let event = yard_convert::event_message(
                            entry.index,
                            position,
                            entry.stamp,
                            payload,
                        );
                        self.push_message(WatchMessage::Event(event));
                    }
                    // Count the events that are not selected too, so that an event has the same
                    // position in every watch.
                    position += 1;
                }
            }
        }
    }

    /// Adds the node names to a `Granted` event whose allocation has already left the state.
    fn add_node_names(&self, view: &View, payload: &mut v1::event::What) {
        if let v1::event::What::Granted(granted) = payload
            && granted.nodes.is_empty()
        {
            let allocation = AllocationId(granted.allocation_id);
            granted.nodes = self.api.attempts.node_names(allocation, &view.state);
        }
    }

    /// The job that an event is about.
    fn job_of(&self, event: &Event) -> Option<JobId> {
        match event {
            Event::ObjectChanged(Object::Job(job)) | Event::JobArchived(job) => Some(*job),
            Event::JobStateChanged { job, .. }
            | Event::TaskStateChanged { job, .. }
            | Event::AllocationGranted { job, .. }
            | Event::AttemptEnded { job, .. }
            | Event::CheckpointRecorded { job, .. }
            | Event::StallChanged { job, .. } => Some(*job),
            // The allocation may have left the state, so use the attempt history.
            Event::AllocationReleased(allocation)
            | Event::AssignmentsLost { allocation, .. }
            | Event::SparesAllocated { allocation, .. } => self.api.attempts.job_of(*allocation),
            Event::ObjectChanged(_)
            | Event::NodeStateChanged { .. }
            | Event::DesiredSetChanged { .. }
            | Event::BudgetLevelChanged(_) => None,
        }
    }

    fn is_selected(&self, view: &View, event: &Event) -> bool {
        match &self.filter {
            WatchFilter::Cluster(kinds) => kinds.is_empty() || kinds.contains(&kind_of(event)),
            WatchFilter::Jobs { ids, workspace } => {
                let Some(id) = self.job_of(event) else { return false };
                let is_requested = ids.is_empty() || ids.contains(&id);
                let job = view.state.jobs.get(id);
                // The workspace of a job that has left the state is unknown, so only watches that
                // named the job get its events.
                let is_visible = job.map_or(ids.contains(&id), |job| {
                    view.can_see_workspace(job.workspace)
                        && workspace
                            .is_none_or(|selected_workspace| selected_workspace == job.workspace)
                });
                is_requested && is_visible
            }
        }
    }
}

/// Adds the preemptor to the `AttemptEnded` event of a preempted attempt, if the user may see it.
fn add_preemptor(view: &View, entry: &EntryEvents, payload: &mut v1::event::What) {
    let v1::event::What::AttemptEnded(attempt_end) = payload else { return };
    let Some(preemptor) = entry.preemptors.get(&AllocationId(attempt_end.allocation_id)) else {
        return;
    };
    let is_preempted = attempt_end.cause.unwrap_or_default().kind() == v1::ExitKind::Preempted;
    let sees_cluster = view.has_cluster_role(Role::Viewer);
    match preemptor {
        // The same log entry can also finish earlier tasks of the allocation's chain, which were
        // not preempted.
        _ if !is_preempted => {}
        Preemptor::Job(id) => {
            let is_visible = sees_cluster || view.can_see_job(*id);
            attempt_end.preempted_for_job_id = is_visible.then_some(id.0);
        }
        Preemptor::Reservation(name) => {
            attempt_end.preempted_for_reservation = sees_cluster.then(|| name.to_string());
        }
    }
}

/// The kind of an event.
fn kind_of(event: &Event) -> v1::EventKind {
    match event {
        Event::ObjectChanged(_)
        | Event::DesiredSetChanged { .. }
        | Event::BudgetLevelChanged(_) => v1::EventKind::Objects,
        Event::JobStateChanged { .. } | Event::JobArchived(_) => v1::EventKind::Jobs,
        Event::TaskStateChanged { .. } => v1::EventKind::Tasks,
        Event::StallChanged { .. }
        | Event::CheckpointRecorded { .. }
        | Event::AssignmentsLost { .. }
        | Event::SparesAllocated { .. } => v1::EventKind::Attempts,
        Event::AllocationGranted { .. }
        | Event::AttemptEnded { .. }
        | Event::AllocationReleased(_) => v1::EventKind::Attempts,
        Event::NodeStateChanged { .. } => v1::EventKind::Nodes,
    }
}
