//! `run`: submit, show the phases, then the output of the ranks, and end as the job ends.
//!
//! Phases are told on standard error, the end of every attempt among them. Ctrl-C asks whether to
//! detach, cancel, or go on; a client that dies leaves the job alone, and so does a coordinator
//! that does not answer: it is waited for. Of an array, one line tells how far it is, and its table
//! ends it.

use super::download;
use super::inspect::print_results;
use super::logs::{first_failed, relevant_ranks};
use super::printer::{PrintOptions, Printer};
use super::progress::LiveProgress;
use crate::args::RunArgs;
use crate::failure::{Failure, exit};
use crate::outcome::exit_code;
use crate::output::say;
use crate::output_writer::Pipe;
use crate::session::Session;
use std::io::{self, BufRead, IsTerminal};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use yard_client::{ClientError, LogItem, Logs, Watch, WatchItem};
use yard_present::view::state::has_ended;
use yard_present::{text, view};
use yard_proto::v1;
use yard_proto::v1::event::What;
use yard_sdk::draft::PreparedJob;
use yard_sdk::follow::{QUIET, SAVING, watch};
use yard_sdk::inspect::warnings;
use yard_sdk::submit::send;

/// How long the output of an attempt that has ended may take to come before its end is told: its
/// node may be away.
const OUTPUT_PATIENCE: Duration = Duration::from_secs(2);
/// How long a job may take to start before it counts as one that waits.
const START_PATIENCE: Duration = Duration::from_secs(2);
/// How long its nodes may prepare before it is told what they do, and how often after that.
const STEP_PATIENCE: Duration = Duration::from_secs(3);
const STEP_AGAIN: Duration = Duration::from_secs(5);
/// Pause before coordinators are asked again of which none answered.
const AGAIN: Duration = Duration::from_secs(1);
/// How long a reader of the output may take that is asked something else.
const READER_PATIENCE: Duration = Duration::from_secs(1);
/// How long the notes of an image may take to come from a node that is busy.
const NOTES_PATIENCE: Duration = Duration::from_secs(8);
/// Tasks of an array whose table is shown at the end.
const ROWS_MAX: u32 = 200;

/// Runs a job.
pub(crate) async fn run(
    session: &Session,
    args: &RunArgs,
    prepared: &PreparedJob,
) -> Result<u8, Failure> {
    if let Some(to) = &args.fetch {
        download::check_fetch(prepared, to)?;
    }
    let answer = send(session, prepared, args.submit.strict).await?;
    let mut running = Running::new(session, answer.job_id, answer.applied_index)?;
    // What travels is as it was.
    if prepared.code.is_none() {
        let directory = prepared.spec.workdir.as_ref().map(|path| path.as_str());
        running.directory = directory.unwrap_or(&prepared.submit_dir).to_string();
    }
    running.printer.say(&format!("job {} ({}) is submitted", answer.job_id, prepared.spec.name()));
    match running.follow().await {
        Ok(code) => {
            // The explanation of a failure has included them.
            if code == 0 {
                for warning in warnings(session, answer.job_id, &prepared.spec).await {
                    running.printer.say_once(&format!("warning: {warning}"));
                }
            }
            running.close().await?;
            super::output_report::warn(session, answer.job_id).await?;
            let Some(to) = &args.fetch else { return Ok(code) };
            let best = if prepared.spec.search.is_some() { ":best" } else { "" };
            let fetched =
                download::fetch(session, &format!("{}{best}", answer.job_id), to, args.per_node)
                    .await?;
            Ok(if code == 0 { fetched } else { code })
        }
        Err(Stop::Detached) => Ok(0),
        Err(Stop::Failed(failure)) => {
            // What came before it is told before it is.
            running.close().await?;
            Err(failure)
        }
    }
}

/// A job that is followed.
struct Running<'a> {
    session: &'a Session,
    job: u64,
    watch: Watch,
    /// What was told last, so that nothing is told twice.
    last_phase: String,
    /// Arrays have too much output to show it.
    is_array: bool,
    /// The output of the present attempt.
    logs: Option<Logs>,
    /// The attempt whose place was told last.
    placed: u32,
    /// The attempt whose output was opened last.
    opened: u32,
    /// The ranks whose output that is; empty: all.
    ranks: Vec<u32>,
    /// Whether all of that output came.
    complete: bool,
    /// Whether it had the notes on its image, which stand in for errors where a rank writes none.
    has_notes: bool,
    /// Whether it was told that no coordinator answers.
    is_lost: bool,
    /// Where its ranks start.
    directory: String,
    /// When it should have started; none: nothing more is to be said of that.
    start_due: Option<Instant>,
    /// When it is asked next what its nodes prepare; none: they do not.
    step_due: Option<Instant>,
    /// When to ask again what it waits for in a managed pool; none: it waits for nothing there.
    pool_due: Option<Instant>,
    /// When its end should have been heard, as its output has ended; none: nothing is to be said.
    end_due: Option<Instant>,
    progress: LiveProgress,
    printer: Printer,
    interrupts: Signal,
}

/// The lines in which a node speaks of an image.
fn notes(chunk: &v1::LogChunk) -> Vec<String> {
    if chunk.stream() != v1::LogStream::Stderr {
        return Vec::new();
    }
    let lines = chunk.data.split(|byte| *byte == b'\n').filter(|line| line.starts_with(b"image: "));
    lines.map(|line| text::harmless(&String::from_utf8_lossy(line))).collect()
}

/// What came first.
enum RunEvent {
    Item(Option<WatchItem>),
    Output(Option<LogItem>),
    Interrupt,
}

/// Why a job is followed no longer, although it may go on.
enum Stop {
    Failed(Failure),
    /// The user wants it so.
    Detached,
}

impl<E: Into<Failure>> From<E> for Stop {
    fn from(error: E) -> Stop {
        Stop::Failed(error.into())
    }
}

impl<'a> Running<'a> {
    fn new(session: &'a Session, job: u64, index: u64) -> Result<Running<'a>, Failure> {
        Ok(Running {
            session,
            job,
            watch: watch(session, job, index),
            last_phase: String::new(),
            is_array: false,
            logs: None,
            placed: 0,
            opened: 0,
            ranks: Vec::new(),
            complete: false,
            has_notes: false,
            is_lost: false,
            directory: String::new(),
            start_due: Some(Instant::now() + START_PATIENCE),
            step_due: None,
            pool_due: None,
            end_due: None,
            progress: LiveProgress::default(),
            printer: Printer::new(PrintOptions::default())?,
            interrupts: interrupts()?,
        })
    }

    async fn follow(&mut self) -> Result<u8, Stop> {
        self.refresh().await?;
        // It has ended once its watch says so: what happened before is told by then, too.
        let mut ended = None;
        while ended.is_none() {
            match self.next().await? {
                RunEvent::Item(Some(WatchItem::Event(event))) => {
                    ended = self.handle_event(&event).await?
                }
                RunEvent::Item(Some(WatchItem::Progress(_))) => {}
                // Events were lost: look anew, and watch from there.
                RunEvent::Item(Some(WatchItem::Compacted { .. }) | None) => {
                    let (job, index) = self.refresh().await?;
                    self.watch = watch(self.session, self.job, index);
                    ended = Some(job).filter(has_ended);
                }
                RunEvent::Output(Some(item)) => self.output(&item),
                RunEvent::Output(None) => {
                    self.end_output(true);
                    self.end_due = Some(Instant::now() + QUIET);
                }
                RunEvent::Interrupt => self.ask().await?,
            }
        }
        let job = ended.unwrap_or_default();
        let mut interrupts = interrupts()?;
        tokio::select! {
            rest = self.rest(&job) => rest?,
            // Nothing is left to detach from or to cancel.
            _ = interrupts.recv() => {
                self.complete = false;
                say(&format!("note: for the remaining logs: yard logs {}", self.job));
            }
        }
        self.printer.end();
        let summary = self.progress.summary.take().unwrap_or_else(|| view::job::summary(&job));
        self.printer.say(&format!("job {} is {summary}", self.job));
        if self.is_array {
            self.table(&job).await?;
        }
        self.progress.result.iter().for_each(|line| self.printer.say(line));
        match exit_code(&job) {
            0 if self.opened > 0 && (self.printer.lacks() || !self.complete) => {
                Ok(self.incomplete())
            }
            0 => Ok(0),
            code => {
                self.explain().await?;
                Ok(code)
            }
        }
    }

    /// The code of a job that succeeded, and whose output did not arrive whole. People have seen
    /// what is missing; a file that is used without a look must not pass for whole.
    fn incomplete(&mut self) -> u8 {
        if io::stdout().is_terminal() || self.printer.is_closed(Pipe::Out) {
            return 0;
        }
        let text = format!(
            "error: the job succeeded, but the logs shown here are incomplete\n  fix: read \
             the stored logs: yard logs {}",
            self.job
        );
        self.printer.say(&text);
        exit::INCOMPLETE
    }

    /// Tells an event; the job, if it was its end.
    async fn handle_event(&mut self, event: &v1::Event) -> Result<Option<v1::Job>, Stop> {
        match &event.what {
            Some(What::Granted(granted)) => self.place(granted.attempt, &granted.nodes),
            // Its table tells of each task of an array.
            Some(What::AttemptEnded(ended)) if !self.is_array => {
                self.end_due = None;
                if ended.cause.is_some_and(|cause| cause.kind() == v1::ExitKind::Cancelled) {
                    self.pass_if_unstarted(ended.attempt).await?;
                }
                // A short one may have ended before it was seen to run. Its output comes first.
                self.open(ended.attempt).await?;
                if let Ok(drained) = timeout(OUTPUT_PATIENCE, self.drain()).await {
                    drained?;
                }
                let cause = ended.cause.as_ref().map_or(String::new(), text::cause);
                self.printer.say(&format!("attempt {} ended: {cause}", ended.attempt));
            }
            _ => {}
        }
        let (job, _) = self.refresh().await?;
        let moved = match &event.what {
            Some(What::Job(moved)) => v1::Job { state: moved.state, ..v1::Job::default() },
            _ => v1::Job::default(),
        };
        Ok(Some(job).filter(|job| has_ended(&moved) && has_ended(job)))
    }

    async fn next(&mut self) -> Result<RunEvent, Stop> {
        loop {
            let start_due = self.start_due;
            let step_due = self.step_due;
            let end_due = self.end_due;
            let refresh_due = self.progress.due.or(self.pool_due);
            let output = async {
                match &mut self.logs {
                    Some(logs) => {
                        // Whoever reads it may take as long as it likes.
                        self.printer.ready().await?;
                        Ok::<_, Failure>(logs.next().await)
                    }
                    None => std::future::pending().await,
                }
            };
            let lost = tokio::select! {
                item = self.watch.next() => match item {
                    Err(error) if is_lost(&error) => error,
                    item => return Ok(self.answered(RunEvent::Item(item?))),
                },
                item = output => match item? {
                    Ok(item) => return Ok(self.answered(RunEvent::Output(item))),
                    Err(error) if is_lost(&error) => error,
                    Err(error) => {
                        // The job goes on without its output; `yard logs` can be tried again.
                        self.printer.say(&format!("note: cannot show the logs: {error}"));
                        self.end_output(false);
                        continue;
                    }
                },
                _ = self.interrupts.recv() => return Ok(RunEvent::Interrupt),
                () = passed(start_due) => {
                    self.note_live_files();
                    continue;
                }
                () = passed(step_due) => {
                    self.report_step().await?;
                    continue;
                }
                () = passed(refresh_due) => {
                    self.refresh().await?;
                    continue;
                }
                () = passed(end_due) => {
                    self.end_due = None;
                    self.printer.say(&format!("note: {SAVING}"));
                    continue;
                }
            };
            // Both go on where they broke.
            self.await_coordinator(&lost).await?;
        }
    }

    /// Says of a job that has to wait that nothing was copied for it: files may change until then.
    fn note_live_files(&mut self) {
        self.start_due = None;
        if self.placed == 0 && self.opened == 0 && !self.directory.is_empty() {
            let directory = &self.directory;
            let text =
                format!("note: the job runs the files in {directory} as they are when it starts");
            self.printer.say(&text);
        }
    }

    /// Says which step of preparing takes its time, such as packages that are installed.
    async fn report_step(&mut self) -> Result<(), Stop> {
        self.step_due = Some(Instant::now() + STEP_AGAIN);
        let request = v1::ExplainRequest { job_id: self.job, task_index: None };
        let answer = self.retry_call(async |at| Ok(at.client.explain(request).await?)).await?;
        let progress =
            answer.explanation.as_ref().and_then(|explanation| explanation.progress.as_ref());
        if let Some(one) = progress.and_then(|progress| progress.preparing.first()) {
            let text = view::explain::step(one, answer.now.unwrap_or_default());
            self.printer.show_progress(&text, &one.step);
        }
        Ok(())
    }

    /// Asks until a coordinator answers: the job goes on without one.
    async fn retry_call<T>(
        &mut self,
        call: impl AsyncFn(&Session) -> Result<T, Failure>,
    ) -> Result<T, Stop> {
        loop {
            match call(self.session).await {
                Err(failure) if failure.exit == exit::UNREACHABLE => {
                    self.await_coordinator(&failure.message).await?;
                }
                answer => return Ok(self.answered(answer?)),
            }
        }
    }

    /// Says that no coordinator answers, and waits a moment.
    async fn await_coordinator(&mut self, why: &dyn std::fmt::Display) -> Result<(), Stop> {
        if !std::mem::replace(&mut self.is_lost, true) {
            let job = self.job;
            self.printer.say(&format!(
                "note: {why}\nnote: job {job} is not affected; waiting for a coordinator; \
                 Ctrl-C detaches"
            ));
        }
        tokio::select! {
            () = sleep(AGAIN) => Ok(()),
            _ = self.interrupts.recv() => Err(self.detach()),
        }
    }

    /// A coordinator has answered with this.
    fn answered<T>(&mut self, answer: T) -> T {
        if std::mem::take(&mut self.is_lost) {
            self.printer.say("note: reconnected to a coordinator");
        }
        answer
    }

    /// The job as it is, and at which index; tells its phase, and opens the output of a new
    /// attempt.
    async fn refresh(&mut self) -> Result<(v1::Job, u64), Stop> {
        let job_id = self.job;
        let request = v1::GetJobRequest { job_id };
        let mut answer = self.retry_call(async |at| Ok(at.client.job(request).await?)).await?;
        self.progress.show(self.session, &mut self.printer, &mut answer).await;
        let job = answer.job.unwrap_or_default();
        self.is_array = job.is_array;
        let phase = view::job::summary(&job);
        if phase != self.last_phase && !has_ended(&job) && self.progress.summary.is_none() {
            let text = format!("job {job_id} is {phase}");
            if self.is_array {
                self.printer.show_progress(&text, &text::job_state(job.state))
            } else {
                self.printer.say(&text)
            }
            self.last_phase = phase;
        }
        self.pool_due = job.pool_wait.as_ref().map(|_| Instant::now() + STEP_AGAIN);
        // An array's progress line counts its tasks.
        if let Some(wait) = job.pool_wait.as_ref().filter(|_| !self.is_array) {
            let text = view::pool_wait::cause(wait, answer.now.unwrap_or_default().cluster_ms);
            self.printer
                .show_progress(&text, &format!("{} {} {}", wait.pool, wait.kind, wait.error));
        }
        let prepares = v1::JobState::try_from(job.state) == Ok(v1::JobState::Preparing);
        let next = || Instant::now() + STEP_PATIENCE;
        self.step_due = (prepares && !self.is_array).then(|| self.step_due.unwrap_or_else(next));
        let runs = v1::JobState::try_from(job.state) == Ok(v1::JobState::Running);
        if runs {
            self.open(job.attempt).await?;
        }
        Ok((job, answer.applied_index))
    }

    /// Opens the output of an attempt, unless it or a later one was opened before.
    async fn open(&mut self, attempt: u32) -> Result<(), Stop> {
        if self.is_array || attempt <= self.opened {
            return Ok(());
        }
        self.end_output(false);
        self.opened = attempt;
        let job_id = self.job;
        // A submit that was tried twice is answered after its job may have been placed.
        if attempt > self.placed
            && let Some(last) = self.last_attempt(attempt).await?
        {
            let nodes: Vec<String> = last.shares.iter().map(|s| s.node.clone()).collect();
            self.place(attempt, &nodes);
        }
        let relevant = self.retry_call(async |at| relevant_ranks(at, job_id, None).await).await?;
        relevant.note.iter().for_each(|note| self.printer.say(note));
        self.ranks = relevant.ranks;
        self.follow_ranks(self.ranks.clone());
        Ok(())
    }

    /// Wants no output of an attempt whose ranks never started: its node may know nothing of it.
    async fn pass_if_unstarted(&mut self, attempt: u32) -> Result<(), Stop> {
        // Whoever remembers the grant would remember a start.
        let is_unstarted = |it: v1::Attempt| it.granted.is_some() && it.started.is_none();
        if attempt > self.opened && self.last_attempt(attempt).await?.is_some_and(is_unstarted) {
            self.opened = attempt;
        }
        Ok(())
    }

    /// The last attempt, if it has this number.
    async fn last_attempt(&mut self, number: u32) -> Result<Option<v1::Attempt>, Stop> {
        let page = Some(v1::Page { size: 1, ..v1::Page::default() });
        let request = v1::AttemptsRequest { job_id: self.job, page, ..Default::default() };
        let ask = async |at: &Session| Ok(at.client.attempts(request.clone()).await?.attempts);
        Ok(self.retry_call(ask).await?.into_iter().next().filter(|last| last.attempt == number))
    }

    /// Tells where an attempt is, once.
    fn place(&mut self, attempt: u32, nodes: &[String]) {
        if attempt > self.placed && !self.is_array {
            self.placed = attempt;
            self.printer.say(&format!("attempt {attempt} placed on {}", nodes.join(", ")));
        }
    }

    fn follow_ranks(&mut self, ranks: Vec<u32>) {
        let request = v1::LogsRequest {
            job_id: self.job,
            attempt: self.opened,
            ranks,
            follow: true,
            ..v1::LogsRequest::default()
        };
        self.logs = Some(self.session.client.logs(request).on_wait(crate::session::on_stream_wait));
    }

    fn end_output(&mut self, complete: bool) {
        self.logs = None;
        self.complete = complete;
        self.printer.end();
    }

    fn output(&mut self, item: &LogItem) {
        self.has_notes |= matches!(item, LogItem::Chunk(chunk) if !notes(chunk).is_empty());
        self.printer.print(item);
        if self.printer.is_closed(Pipe::Out) {
            // Nobody reads any more; the exit code still counts.
            self.logs = None;
        }
    }

    /// What is left of the output of a job that has ended.
    async fn rest(&mut self, job: &v1::Job) -> Result<(), Stop> {
        // Where events were lost, its last attempt may not have been seen at all.
        self.open(job.attempt).await?;
        self.drain().await?;
        // Of a large gang, whoever failed first has not been heard yet.
        if exit_code(job) != 0 && !self.ranks.is_empty() {
            let job_id = self.job;
            let failed = self.retry_call(async |at| first_failed(at, job_id, None).await).await?;
            if let Some(rank) = failed.filter(|rank| !self.ranks.contains(rank)) {
                self.printer.say(&format!("note: logs of rank {rank}, which failed first:"));
                self.ranks.push(rank);
                self.follow_ranks(vec![rank]);
                self.drain().await?;
            }
        }
        if exit_code(job) != 0 && !job.image_digests.is_empty() && !self.has_notes {
            // The end of the job is told in any case.
            let _ = timeout(NOTES_PATIENCE, self.report_image()).await;
        }
        Ok(())
    }

    /// Says what is other in its image, such as where ranks start: that explains most failures.
    async fn report_image(&mut self) {
        let job_id = self.job;
        let attempt = self.opened;
        let request = v1::LogsRequest { job_id, attempt, prepare: true, ..Default::default() };
        let mut logs = self.session.client.logs(request);
        while let Ok(Some(item)) = logs.next().await {
            let LogItem::Chunk(chunk) = item else { continue };
            let notes = notes(&chunk);
            notes.iter().for_each(|note| self.printer.say(note));
            if !notes.is_empty() {
                return;
            }
        }
    }

    /// Prints what is open to its end.
    async fn drain(&mut self) -> Result<(), Stop> {
        while let Some(logs) = &mut self.logs {
            self.printer.ready().await?;
            match logs.next().await {
                Ok(Some(item)) => self.output(&item),
                Ok(None) => self.end_output(true),
                Err(error) if is_lost(&error) => self.await_coordinator(&error).await?,
                Err(ClientError::Refused(refusal)) => {
                    self.printer.say(&format!("note: cannot show the logs: {refusal}"));
                    self.end_output(false);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// The results of an array.
    async fn table(&mut self, job: &v1::Job) -> Result<(), Stop> {
        let job_id = self.job;
        if job.task_count > ROWS_MAX {
            let count = job.task_count;
            self.printer
                .say(&format!("note: yard results {job_id} has a row for each of {count} tasks"));
            return Ok(());
        }
        self.printer.flush().await?;
        self.retry_call(async |at| print_results(at, job_id, &Default::default()).await).await
    }

    async fn explain(&mut self) -> Result<(), Stop> {
        let request = v1::ExplainRequest { job_id: self.job, task_index: None };
        let mut answer = self.retry_call(async |at| Ok(at.client.explain(request).await?)).await?;
        yard_sdk::hints::add(self.session, &mut answer).await;
        // Its last lines stand above already, among all others.
        let failure =
            answer.explanation.as_mut().and_then(|explanation| explanation.failure.as_mut());
        if let Some(failure) = failure.filter(|failure| self.has_shown(failure)) {
            failure.stderr_tail = Default::default();
        }
        // Of an array one task is explained, which is not named yet.
        let text = if self.is_array {
            view::explain::render(&answer)
        } else {
            view::explain::details(&answer)
        };
        self.printer.say(text.trim_end());
        Ok(())
    }

    /// Whether the output of the rank that failed was shown to its end.
    fn has_shown(&self, failure: &v1::FailureReport) -> bool {
        let shown = |rank: u32| self.ranks.is_empty() || self.ranks.contains(&rank);
        self.complete && failure.attempt == self.opened && shown(failure.rank.unwrap_or(0))
    }

    /// Asks what Ctrl-C is to mean.
    async fn ask(&mut self) -> Result<(), Stop> {
        if !io::stdin().is_terminal() {
            return Err(self.detach());
        }
        // Whoever does not read on is asked all the same.
        let _ = timeout(READER_PATIENCE, self.printer.flush()).await;
        say("\n[d]etach, [c]ancel the job, or keep watching?");
        let answer = tokio::task::spawn_blocking(|| {
            let mut line = String::new();
            io::stdin().lock().read_line(&mut line).map(|_| line)
        });
        // A second Ctrl-C is an answer too.
        let answer = tokio::select! {
            answer = answer => answer.map_err(|error| Failure::local(&error, ""))?,
            _ = self.interrupts.recv() => Ok("d".into()),
        };
        match answer.unwrap_or_default().trim() {
            "d" | "detach" => Err(self.detach()),
            "c" | "cancel" => {
                let request = v1::CancelRequest { job_id: self.job, ..Default::default() };
                self.retry_call(async |at| Ok(at.client.cancel(request.clone()).await?)).await?;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn detach(&self) -> Stop {
        say(&format!("detached; to follow the logs again: yard logs {} -f", self.job));
        Stop::Detached
    }

    /// Waits until all is written.
    async fn close(&mut self) -> Result<(), Failure> {
        self.printer.end();
        self.printer.flush().await
    }
}

/// Whether a call found no coordinator, of which the job knows nothing.
fn is_lost(error: &ClientError) -> bool {
    matches!(error, ClientError::Unreachable(_) | ClientError::TimedOut(_))
}

/// Every Ctrl-C from now on, also one that comes while something else is awaited.
pub(super) fn interrupts() -> Result<Signal, Failure> {
    signal(SignalKind::interrupt()).map_err(|error| Failure::local(&error, ""))
}

/// Waits for a moment, if there is one to wait for.
async fn passed(due: Option<Instant>) {
    match due {
        Some(due) => sleep_until(due).await,
        None => std::future::pending().await,
    }
}
