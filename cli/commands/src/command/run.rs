//! `yard run`: submits a job, shows its phases and its logs, and exits with the job's exit code.
//!
//! A *phase* is a summary of the job's state, such as queued or running. Each new phase, and the
//! end of each attempt, is printed on standard error. Ctrl-C asks whether to detach, cancel the
//! job, or keep watching. The job keeps running if this process dies. While no coordinator is
//! reachable, the command waits for one. For an array, the command shows a progress line instead of
//! logs, and a table of results at the end.

use super::download;
use super::inspect::print_results;
use super::logs::{choose_default_ranks, first_failed_rank};
use super::printer::{LogPrinter, PrintOptions};
use super::progress::LiveProgress;
use crate::args::RunArgs;
use crate::failure::{Failure, exit};
use crate::outcome::exit_code;
use crate::output::print_message;
use crate::output_writer::StdStream;
use crate::session::Session;
use std::io::{self, BufRead, IsTerminal};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use yard_client::{ClientError, LogItem, Logs, Watch, WatchItem};
use yard_present::view::state::has_ended;
use yard_present::{text, view};
use yard_proto::v1;
use yard_proto::v1::event::What as EventKind;
use yard_sdk::draft::PreparedJob;
use yard_sdk::follow::{SAVING_OUTPUTS_NOTE, WAIT_NOTE_DELAY, watch_job};
use yard_sdk::{inspect, submit};

/// How long to wait for the remaining logs of a finished attempt before its end is reported. Its
/// node may be unreachable.
const LOG_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a job may wait for its placement before [`JobFollower::print_live_files_note`] is
/// called.
const LIVE_FILES_NOTE_DELAY: Duration = Duration::from_secs(2);
/// How long a job may be `Preparing` before its current prepare step is shown.
const PREPARE_STEP_DISPLAY_DELAY: Duration = Duration::from_secs(3);
/// The time between updates of the prepare step, or of the reason for a wait in a managed pool.
const STATUS_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The pause before a retry when no coordinator is reachable.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// How long to wait for queued logs to be written before the Ctrl-C prompt is shown.
const PROMPT_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The most tasks that an array may have for its table of results to be printed.
const RESULT_ROWS_MAX: u32 = 200;

/// Submits a job, follows it until it finishes, and downloads its outputs if `--fetch` is given.
pub(crate) async fn run(
    session: &Session,
    args: &RunArgs,
    prepared: &PreparedJob,
) -> Result<u8, Failure> {
    if let Some(fetch_directory) = &args.fetch {
        download::check_fetch_flag(prepared, fetch_directory)?;
    }
    let response = submit::send(session, prepared, args.source.strict).await?;
    let mut follower = JobFollower::new(session, response.job_id, response.applied_index)?;
    // Uploaded code is a snapshot. A job without it runs the live files of its directory.
    if prepared.code.is_none() {
        let directory = prepared.spec.workdir.as_ref().map(|path| path.as_str());
        follower.live_files_directory = directory.unwrap_or(&prepared.submit_dir).to_string();
    }
    follower.printer.print_message(&format!(
        "job {} ({}) is submitted",
        response.job_id,
        prepared.spec.name()
    ));
    match follower.follow().await {
        Ok(job_exit_code) => {
            // For a failed job, the explanation has already included the warnings.
            if job_exit_code == 0 {
                for warning in inspect::warnings(session, response.job_id, &prepared.spec).await {
                    follower.printer.print_message_once(&format!("warning: {warning}"));
                }
            }
            follower.finish_printing().await?;
            super::output_warnings::print_warnings(session, response.job_id).await?;
            let Some(fetch_directory) = &args.fetch else { return Ok(job_exit_code) };
            let selector_suffix = if prepared.spec.search.is_some() { ":best" } else { "" };
            let fetch_exit_code = download::fetch_outputs(
                session,
                &prepared.spec,
                &format!("{}{selector_suffix}", response.job_id),
                fetch_directory,
                args.per_node,
            )
            .await?;
            Ok(if job_exit_code == 0 { fetch_exit_code } else { job_exit_code })
        }
        Err(StopReason::Detached) => Ok(0),
        Err(StopReason::Failed(failure)) => {
            // Write the queued logs first, so that the error is printed after them.
            follower.finish_printing().await?;
            Err(*failure)
        }
    }
}

/// Follows a submitted job, and prints its phases and logs.
struct JobFollower<'a> {
    session: &'a Session,
    job_id: u64,
    watch: Watch,
    /// The phase that was printed last, so that it is not printed twice.
    last_phase: String,
    /// Whether the job is an array. Arrays have too many logs to show.
    is_array: bool,
    /// The open log stream of the current attempt.
    logs: Option<Logs>,
    /// The last attempt whose placement was printed; 0 before the first.
    last_placed_attempt: u32,
    /// The last attempt whose logs were opened or skipped; 0 before the first.
    last_logs_attempt: u32,
    /// The ranks of that attempt whose logs are shown; empty means all ranks.
    shown_ranks: Vec<u32>,
    /// Whether the logs of those ranks were received to their end.
    are_logs_complete: bool,
    /// Whether the user was notified that no coordinator is reachable, and none has answered since.
    is_disconnected: bool,
    /// The working directory of a job without uploaded code; empty for other jobs.
    live_files_directory: String,
    /// When to call [`Self::print_live_files_note`]; `None` after that time.
    live_files_note_at: Option<Instant>,
    /// When to show the current prepare step next; `None` unless the job is `Preparing`.
    show_prepare_step_at: Option<Instant>,
    /// When to fetch the reason for the job's wait in a managed pool again; `None` if it is not
    /// waiting in one.
    pool_wait_refresh_at: Option<Instant>,
    /// When to print the note that outputs are being saved. Set when the logs end, and cleared when
    /// the attempt ends.
    saving_note_at: Option<Instant>,
    /// The status display of a search or a batch scoring job. Its summary, if it has one, replaces
    /// the phase. An ordinary array's progress line does not come from here.
    progress: LiveProgress,
    printer: LogPrinter,
    interrupts: Signal,
}

/// An input of the loop in [`JobFollower::follow`].
enum FollowerInput {
    /// An item of the job's watch stream; `None` if the stream has ended.
    Watch(Option<WatchItem>),
    /// An item of the log stream; `None` if the stream has ended.
    Log(Option<LogItem>),
    /// The user pressed Ctrl-C.
    Interrupt,
}

/// Whether a log stream had been read to its end before it was closed.
#[derive(Clone, Copy)]
enum LogCompleteness {
    Complete,
    Incomplete,
}

/// Why the command stops following a job that may still be running.
enum StopReason {
    Failed(Box<Failure>),
    /// The user detached from the job.
    Detached,
}

impl<E: Into<Failure>> From<E> for StopReason {
    fn from(error: E) -> StopReason {
        StopReason::Failed(Box::new(error.into()))
    }
}

impl<'a> JobFollower<'a> {
    fn new(
        session: &'a Session,
        job_id: u64,
        applied_index: u64,
    ) -> Result<JobFollower<'a>, Failure> {
        Ok(JobFollower {
            session,
            job_id,
            watch: watch_job(session, job_id, applied_index),
            last_phase: String::new(),
            is_array: false,
            logs: None,
            last_placed_attempt: 0,
            last_logs_attempt: 0,
            shown_ranks: Vec::new(),
            are_logs_complete: false,
            is_disconnected: false,
            live_files_directory: String::new(),
            live_files_note_at: Some(Instant::now() + LIVE_FILES_NOTE_DELAY),
            show_prepare_step_at: None,
            pool_wait_refresh_at: None,
            saving_note_at: None,
            progress: LiveProgress::default(),
            printer: LogPrinter::new(PrintOptions::default())?,
            interrupts: listen_for_interrupts()?,
        })
    }

    /// Follows the job until it finishes, and returns the command's exit code.
    async fn follow(&mut self) -> Result<u8, StopReason> {
        self.refresh().await?;
        // Only the watch stream decides that the job has finished, so that all earlier events have
        // been printed by then.
        let mut finished_job = None;
        while finished_job.is_none() {
            match self.next_input().await? {
                FollowerInput::Watch(Some(WatchItem::Event(event))) => {
                    finished_job = self.handle_event(&event).await?
                }
                FollowerInput::Watch(Some(WatchItem::Progress(_))) => {}
                // Events were lost: fetch the job again, and watch from that index.
                FollowerInput::Watch(Some(WatchItem::Compacted { .. }) | None) => {
                    let (job, applied_index) = self.refresh().await?;
                    self.watch = watch_job(self.session, self.job_id, applied_index);
                    finished_job = Some(job).filter(has_ended);
                }
                FollowerInput::Log(Some(item)) => self.print_log_item(&item),
                FollowerInput::Log(None) => {
                    self.close_logs(LogCompleteness::Complete);
                    self.saving_note_at = Some(Instant::now() + WAIT_NOTE_DELAY);
                }
                FollowerInput::Interrupt => self.handle_interrupt().await?,
            }
        }
        let job = finished_job.unwrap_or_default();
        let mut interrupts = listen_for_interrupts()?;
        tokio::select! {
            result = self.print_remaining_logs(&job) => result?,
            // The job has finished, so Ctrl-C only skips the remaining logs.
            _ = interrupts.recv() => {
                self.are_logs_complete = false;
                print_message(&format!("note: for the remaining logs: yard logs {}", self.job_id));
            }
        }
        self.printer.finish_attempt_logs();
        let summary = self.progress.summary.take().unwrap_or_else(|| view::job::summary(&job));
        self.printer.print_message(&format!("job {} is {summary}", self.job_id));
        if self.is_array {
            self.print_array_results(&job).await?;
        }
        self.progress.result_line.iter().for_each(|line| self.printer.print_message(line));
        match exit_code(&job) {
            0 if self.last_logs_attempt > 0
                && (self.printer.is_redirected_stdout_incomplete() || !self.are_logs_complete) =>
            {
                Ok(self.exit_code_for_incomplete_logs())
            }
            0 => Ok(0),
            code => {
                self.print_explanation().await?;
                Ok(code)
            }
        }
    }

    /// Returns the exit code for a job that succeeded, but whose logs are incomplete. The code is 0
    /// if standard output is a terminal, where the user has seen the gaps, or a pipe that its
    /// reader has closed. Otherwise this prints an error and returns `exit::INCOMPLETE`, so that a
    /// script does not mistake a partial file for a complete one.
    fn exit_code_for_incomplete_logs(&mut self) -> u8 {
        if io::stdout().is_terminal() || self.printer.is_closed(StdStream::Out) {
            return 0;
        }
        let text = format!(
            "error: the job succeeded, but the logs shown here are incomplete\n  fix: read \
             the stored logs: yard logs {}",
            self.job_id
        );
        self.printer.print_message(&text);
        exit::INCOMPLETE
    }

    /// Prints an event, and refreshes the job. Returns the job if this event finished it.
    async fn handle_event(&mut self, event: &v1::Event) -> Result<Option<v1::Job>, StopReason> {
        match &event.what {
            Some(EventKind::Granted(granted)) => {
                self.print_placement(granted.attempt, &granted.nodes)
            }
            // For an array, the table of results reports on each task instead.
            Some(EventKind::AttemptEnded(ended)) if !self.is_array => {
                self.saving_note_at = None;
                if ended.cause.is_some_and(|cause| cause.kind() == v1::ExitKind::Cancelled) {
                    self.skip_logs_if_unstarted(ended.attempt).await?;
                }
                // A short attempt may end before this command sees it running. Print its logs
                // before the message about its end.
                self.open_logs(ended.attempt).await?;
                if let Ok(drain_result) = timeout(LOG_DRAIN_TIMEOUT, self.drain_logs()).await {
                    drain_result?;
                }
                let cause = ended.cause.as_ref().map_or(String::new(), text::cause);
                self.printer.print_message(&format!("attempt {} ended: {cause}", ended.attempt));
            }
            _ => {}
        }
        let (job, _) = self.refresh().await?;
        // The fetched job may be newer than the event. Treat the job as finished only if this event
        // says so too, so that no earlier event is skipped. `job_at_event` is only a placeholder
        // that passes the event's job state, if it has one, to `has_ended`.
        let job_at_event = match &event.what {
            Some(EventKind::Job(transition)) => {
                v1::Job { state: transition.state, ..v1::Job::default() }
            }
            _ => v1::Job::default(),
        };
        Ok(Some(job).filter(|job| has_ended(&job_at_event) && has_ended(job)))
    }

    /// Waits for the next input. Meanwhile, handles the timers and reconnects to a coordinator.
    async fn next_input(&mut self) -> Result<FollowerInput, StopReason> {
        loop {
            let live_files_note_at = self.live_files_note_at;
            let show_prepare_step_at = self.show_prepare_step_at;
            let saving_note_at = self.saving_note_at;
            let refresh_at = self.progress.refresh_at.or(self.pool_wait_refresh_at);
            let next_log_item = async {
                match &mut self.logs {
                    Some(logs) => {
                        // Backpressure: fetch more logs only once the write queue has space.
                        self.printer.wait_for_space().await?;
                        Ok::<_, Failure>(logs.next().await)
                    }
                    None => std::future::pending().await,
                }
            };
            let connection_error = tokio::select! {
                item = self.watch.next() => match item {
                    Err(error) if is_connection_error(&error) => error,
                    item => return Ok(self.mark_connected(FollowerInput::Watch(item?))),
                },
                item = next_log_item => match item? {
                    Ok(item) => return Ok(self.mark_connected(FollowerInput::Log(item))),
                    Err(error) if is_connection_error(&error) => error,
                    Err(error) => {
                        // The job is not affected, and `yard logs` can be tried later.
                        self.printer.print_message(&format!("note: cannot show the logs: {error}"));
                        self.close_logs(LogCompleteness::Incomplete);
                        continue;
                    }
                },
                _ = self.interrupts.recv() => return Ok(FollowerInput::Interrupt),
                () = sleep_until_or_forever(live_files_note_at) => {
                    self.print_live_files_note();
                    continue;
                }
                () = sleep_until_or_forever(show_prepare_step_at) => {
                    self.show_prepare_step().await?;
                    continue;
                }
                () = sleep_until_or_forever(refresh_at) => {
                    self.refresh().await?;
                    continue;
                }
                () = sleep_until_or_forever(saving_note_at) => {
                    self.saving_note_at = None;
                    self.printer.print_message(&format!("note: {SAVING_OUTPUTS_NOTE}"));
                    continue;
                }
            };
            // Both streams resume at the position where they broke.
            self.pause_before_reconnect(&connection_error).await?;
        }
    }

    /// Prints a note that a job without uploaded code runs the files of its working directory as
    /// they are when it starts. Does nothing if the job has already been placed.
    fn print_live_files_note(&mut self) {
        self.live_files_note_at = None;
        if self.last_placed_attempt == 0
            && self.last_logs_attempt == 0
            && !self.live_files_directory.is_empty()
        {
            let directory = &self.live_files_directory;
            let text =
                format!("note: the job runs the files in {directory} as they are when it starts");
            self.printer.print_message(&text);
        }
    }

    /// Shows the prepare step that is in progress, such as the installation of packages.
    async fn show_prepare_step(&mut self) -> Result<(), StopReason> {
        self.show_prepare_step_at = Some(Instant::now() + STATUS_REFRESH_INTERVAL);
        let request = v1::ExplainRequest { job_id: self.job_id, task_index: None };
        let response =
            self.retry_call(async |session| Ok(session.client.explain(request).await?)).await?;
        let attempt_status =
            response.explanation.as_ref().and_then(|explanation| explanation.progress.as_ref());
        if let Some(preparing) =
            attempt_status.and_then(|attempt_status| attempt_status.preparing.first())
        {
            let text =
                view::explain::describe_slow_step(preparing, response.now.unwrap_or_default());
            self.printer.show_progress(&text, &preparing.step);
        }
        Ok(())
    }

    /// Repeats `call` until a coordinator answers. The job keeps running meanwhile.
    async fn retry_call<T>(
        &mut self,
        call: impl AsyncFn(&Session) -> Result<T, Failure>,
    ) -> Result<T, StopReason> {
        loop {
            match call(self.session).await {
                Err(failure) if failure.exit_code == exit::UNREACHABLE => {
                    self.pause_before_reconnect(&failure.message).await?;
                }
                result => return Ok(self.mark_connected(result?)),
            }
        }
    }

    /// Reports, once per outage, that no coordinator is reachable, and pauses before the next
    /// retry.
    async fn pause_before_reconnect(
        &mut self,
        reason: &dyn std::fmt::Display,
    ) -> Result<(), StopReason> {
        if !std::mem::replace(&mut self.is_disconnected, true) {
            let job_id = self.job_id;
            self.printer.print_message(&format!(
                "note: {reason}\nnote: job {job_id} is not affected; waiting for a coordinator; \
                 Ctrl-C detaches"
            ));
        }
        tokio::select! {
            () = sleep(RECONNECT_DELAY) => Ok(()),
            _ = self.interrupts.recv() => Err(self.detach()),
        }
    }

    /// Records that a coordinator has answered, and reports the end of an outage. Returns `value`
    /// unchanged.
    fn mark_connected<T>(&mut self, value: T) -> T {
        if std::mem::take(&mut self.is_disconnected) {
            self.printer.print_message("note: reconnected to a coordinator");
        }
        value
    }

    /// Fetches the job, prints its phase if it changed, and opens the logs of a new attempt.
    /// Returns the job, and the Raft log index at which it was read.
    async fn refresh(&mut self) -> Result<(v1::Job, u64), StopReason> {
        let job_id = self.job_id;
        let request = v1::GetJobRequest { job_id };
        let mut response =
            self.retry_call(async |session| Ok(session.client.job(request).await?)).await?;
        self.progress.update_and_show(self.session, &mut self.printer, &mut response).await;
        let job = response.job.unwrap_or_default();
        self.is_array = job.is_array;
        let phase = view::job::summary(&job);
        if phase != self.last_phase && !has_ended(&job) && self.progress.summary.is_none() {
            let text = format!("job {job_id} is {phase}");
            if self.is_array {
                let progress_key = text::job_state(job.state);
                // Without a terminal, a progress text is printed only once per key.
                self.printer.show_progress(&text, &progress_key)
            } else {
                self.printer.print_message(&text)
            }
            self.last_phase = phase;
        }
        self.pool_wait_refresh_at =
            job.pool_wait.as_ref().map(|_| Instant::now() + STATUS_REFRESH_INTERVAL);
        // Skip this for an array, whose progress line shows the counts of its tasks instead.
        if let Some(pool_wait) = job.pool_wait.as_ref().filter(|_| !self.is_array) {
            let text = view::pool_wait::describe_cause(
                pool_wait,
                response.now.unwrap_or_default().cluster_ms,
            );
            let progress_key = format!("{} {} {}", pool_wait.pool, pool_wait.kind, pool_wait.error);
            self.printer.show_progress(&text, &progress_key);
        }
        let is_preparing = v1::JobState::try_from(job.state) == Ok(v1::JobState::Preparing);
        let first_display_at = || Instant::now() + PREPARE_STEP_DISPLAY_DELAY;
        self.show_prepare_step_at = (is_preparing && !self.is_array)
            .then(|| self.show_prepare_step_at.unwrap_or_else(first_display_at));
        let is_running = v1::JobState::try_from(job.state) == Ok(v1::JobState::Running);
        if is_running {
            self.open_logs(job.attempt).await?;
        }
        Ok((job, response.applied_index))
    }

    /// Opens the logs of an attempt, unless those of this or a later attempt were opened before.
    async fn open_logs(&mut self, attempt: u32) -> Result<(), StopReason> {
        if self.is_array || attempt <= self.last_logs_attempt {
            return Ok(());
        }
        self.close_logs(LogCompleteness::Incomplete);
        self.last_logs_attempt = attempt;
        let job_id = self.job_id;
        // If the submit was retried, the watch may have started after the placement event.
        if attempt > self.last_placed_attempt
            && let Some(last_attempt) = self.fetch_last_attempt(attempt).await?
        {
            let assignments = &last_attempt.shares;
            let nodes: Vec<String> =
                assignments.iter().map(|assignment| assignment.node.clone()).collect();
            self.print_placement(attempt, &nodes);
        }
        let task_index = None;
        let selection = self
            .retry_call(async |session| choose_default_ranks(session, job_id, task_index).await)
            .await?;
        selection.note.iter().for_each(|note| self.printer.print_message(note));
        self.shown_ranks = selection.ranks;
        self.open_logs_of_ranks(self.shown_ranks.clone());
        Ok(())
    }

    /// Skips the logs of an attempt whose ranks never started: its node may have no record of it.
    async fn skip_logs_if_unstarted(&mut self, attempt: u32) -> Result<(), StopReason> {
        // A missing start time proves that the ranks never started only if the record has its
        // placement time (`granted`). Otherwise the coordinator may have lost both timestamps.
        let is_unstarted =
            |record: v1::Attempt| record.granted.is_some() && record.started.is_none();
        if attempt > self.last_logs_attempt
            && self.fetch_last_attempt(attempt).await?.is_some_and(is_unstarted)
        {
            self.last_logs_attempt = attempt;
        }
        Ok(())
    }

    /// Fetches the record of the job's last attempt; `None` unless it has `attempt_number`.
    async fn fetch_last_attempt(
        &mut self,
        attempt_number: u32,
    ) -> Result<Option<v1::Attempt>, StopReason> {
        let page = Some(v1::Page { size: 1, ..v1::Page::default() });
        let request = v1::AttemptsRequest { job_id: self.job_id, page, ..Default::default() };
        let list_attempts =
            async |session: &Session| Ok(session.client.attempts(request.clone()).await?.attempts);
        let attempts = self.retry_call(list_attempts).await?;
        Ok(attempts.into_iter().next().filter(|record| record.attempt == attempt_number))
    }

    /// Prints the nodes of an attempt, once.
    fn print_placement(&mut self, attempt: u32, nodes: &[String]) {
        if attempt > self.last_placed_attempt && !self.is_array {
            self.last_placed_attempt = attempt;
            self.printer
                .print_message(&format!("attempt {attempt} placed on {}", nodes.join(", ")));
        }
    }

    fn open_logs_of_ranks(&mut self, ranks: Vec<u32>) {
        let request = v1::LogsRequest {
            job_id: self.job_id,
            attempt: self.last_logs_attempt,
            ranks,
            follow: true,
            ..v1::LogsRequest::default()
        };
        self.logs =
            Some(self.session.client.logs(request).on_wait(crate::session::note_stream_wait));
    }

    fn close_logs(&mut self, completeness: LogCompleteness) {
        self.logs = None;
        self.are_logs_complete = matches!(completeness, LogCompleteness::Complete);
        self.printer.finish_attempt_logs();
    }

    fn print_log_item(&mut self, item: &LogItem) {
        self.printer.print(item);
        if self.printer.is_closed(StdStream::Out) {
            // The reader of standard output has exited. Keep following the job for its exit code.
            self.logs = None;
        }
    }

    /// Prints the remaining logs of a finished job.
    async fn print_remaining_logs(&mut self, job: &v1::Job) -> Result<(), StopReason> {
        // If events were lost, the logs of the last attempt may not have been opened yet.
        self.open_logs(job.attempt).await?;
        self.drain_logs().await?;
        // Only some ranks of a large gang are shown, so the rank that failed first may be missing.
        if exit_code(job) != 0 && !self.shown_ranks.is_empty() {
            let job_id = self.job_id;
            let task_index = None;
            let first_failed_rank = self
                .retry_call(async |session| first_failed_rank(session, job_id, task_index).await)
                .await?;
            if let Some(rank) = first_failed_rank.filter(|rank| !self.shown_ranks.contains(rank)) {
                self.printer
                    .print_message(&format!("note: logs of rank {rank}, which failed first:"));
                self.shown_ranks.push(rank);
                self.open_logs_of_ranks(vec![rank]);
                self.drain_logs().await?;
            }
        }
        Ok(())
    }

    /// Prints the open log stream to its end.
    async fn drain_logs(&mut self) -> Result<(), StopReason> {
        while let Some(logs) = &mut self.logs {
            self.printer.wait_for_space().await?;
            match logs.next().await {
                Ok(Some(item)) => self.print_log_item(&item),
                Ok(None) => self.close_logs(LogCompleteness::Complete),
                Err(error) if is_connection_error(&error) => {
                    self.pause_before_reconnect(&error).await?
                }
                Err(ClientError::Refused(refusal)) => {
                    self.printer.print_message(&format!("note: cannot show the logs: {refusal}"));
                    self.close_logs(LogCompleteness::Incomplete);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Prints the table of an array's results, or only a note if it has too many tasks.
    async fn print_array_results(&mut self, job: &v1::Job) -> Result<(), StopReason> {
        let job_id = self.job_id;
        if job.task_count > RESULT_ROWS_MAX {
            let count = job.task_count;
            self.printer.print_message(&format!(
                "note: yard results {job_id} has a row for each of {count} tasks"
            ));
            return Ok(());
        }
        self.printer.flush().await?;
        self.retry_call(async |session| print_results(session, job_id, &Default::default()).await)
            .await
    }

    /// Prints why the job did not succeed, as `yard why` does.
    async fn print_explanation(&mut self) -> Result<(), StopReason> {
        let request = v1::ExplainRequest { job_id: self.job_id, task_index: None };
        let mut response =
            self.retry_call(async |session| Ok(session.client.explain(request).await?)).await?;
        yard_sdk::hints::add_failure_hint(self.session, &mut response).await;
        // Do not repeat the last lines of standard error if they were printed with the logs.
        let failure =
            response.explanation.as_mut().and_then(|explanation| explanation.failure.as_mut());
        if let Some(failure) = failure.filter(|failure| self.has_shown_logs_of(failure)) {
            failure.stderr_tail = Default::default();
        }
        // For an array, the explanation is about one task, so it needs the heading that names it.
        let text = if self.is_array {
            view::explain::render(&response)
        } else {
            view::explain::render_without_headline(&response)
        };
        self.printer.print_message(text.trim_end());
        Ok(())
    }

    /// Whether the logs of the rank that failed were shown to their end.
    fn has_shown_logs_of(&self, failure: &v1::FailureReport) -> bool {
        let is_shown = |rank: u32| self.shown_ranks.is_empty() || self.shown_ranks.contains(&rank);
        self.are_logs_complete
            && failure.attempt == self.last_logs_attempt
            && is_shown(failure.rank.unwrap_or(0))
    }

    /// Handles Ctrl-C: asks whether to detach, cancel the job, or keep watching. Without a
    /// terminal, detaches.
    async fn handle_interrupt(&mut self) -> Result<(), StopReason> {
        if !io::stdin().is_terminal() {
            return Err(self.detach());
        }
        // Show the prompt even if the reader of standard output is blocked.
        let _ = timeout(PROMPT_FLUSH_TIMEOUT, self.printer.flush()).await;
        print_message("\n[d]etach, [c]ancel the job, or keep watching?");
        let read_answer = tokio::task::spawn_blocking(|| {
            let mut line = String::new();
            io::stdin().lock().read_line(&mut line).map(|_| line)
        });
        // A second Ctrl-C detaches.
        let answer = tokio::select! {
            result = read_answer => result.map_err(|error| Failure::local(&error, ""))?,
            _ = self.interrupts.recv() => Ok("d".into()),
        };
        match answer.unwrap_or_default().trim() {
            "d" | "detach" => Err(self.detach()),
            "c" | "cancel" => {
                let request = v1::CancelRequest { job_id: self.job_id, ..Default::default() };
                self.retry_call(async |session| Ok(session.client.cancel(request.clone()).await?))
                    .await?;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn detach(&self) -> StopReason {
        print_message(&format!("detached; to follow the logs again: yard logs {} -f", self.job_id));
        StopReason::Detached
    }

    /// Waits until all queued logs and messages are written.
    async fn finish_printing(&mut self) -> Result<(), Failure> {
        self.printer.finish_attempt_logs();
        self.printer.flush().await
    }
}

/// Whether a call failed because it reached no coordinator. That does not affect the job.
fn is_connection_error(error: &ClientError) -> bool {
    matches!(error, ClientError::Unreachable(_) | ClientError::TimedOut(_))
}

/// Listens for Ctrl-C from now on. A signal that arrives during another await is not lost.
pub(super) fn listen_for_interrupts() -> Result<Signal, Failure> {
    signal(SignalKind::interrupt()).map_err(|error| Failure::local(&error, ""))
}

/// Sleeps until `deadline`, or forever if there is none.
async fn sleep_until_or_forever(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
