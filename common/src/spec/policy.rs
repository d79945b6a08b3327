//! The fields that control a job's lifecycle: priority, dependencies, checkpoints, isolation,
//! stopping, stall detection and notifications.
//!
//! `keyword_enum!` declares an enum of keywords, and `record!` a mapping of the job file. A record
//! may have a *short form*, in which a scalar stands for one field: `stop: 1m` means
//! `stop: {grace: 1m}`. With the option `reads "grace"`, the short form is accepted; with
//! `short "grace"`, it is also written. The option `manual` omits the `SpecValue` implementation,
//! and `check f` validates with the function `f`. A `Node` is a YAML node, and a `Walk` is a
//! traversal of those nodes that collects problems.

mod checkpoint_format;
mod checkpoint_path;
mod checkpoint_short_form;

pub use checkpoint_format::{CheckpointFormat, StepPattern};
#[doc(hidden)]
pub use checkpoint_path::{expand_resume_argument, step_of_save};
pub(crate) use checkpoint_short_form::expand as expand_checkpoint;

use super::declare::{keyword_enum, record};
use super::json::Json;
use super::json_schema::Schema;
use super::problem::Issue;
use super::producer::Producer;
use super::scalar::{Count, parse_integer};
use super::text::{AbsPath, AnyPath, Name, Text, Word};
use super::time::DurationMs;
use super::tree::{Location, Node, Value};
use super::walk::{FieldOutline, JsonDetail, MapView, Scalar, SpecValue, Walk, expand_short_form};
use crate::ErrorCode;
use crate::id::JobId;
use crate::limits::{DEPENDENCIES_MAX, PRIORITY_ABS_MAX};

/// Priority within a queue, from -1000 to 1000. Jobs with a higher priority run first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Priority(i16);

impl Priority {
    /// The default priority.
    pub const NORMAL: Priority = Priority(0);

    /// The priority as a number.
    #[must_use]
    pub fn get(self) -> i16 {
        self.0
    }
}

impl std::str::FromStr for Priority {
    /// The problem and its fix.
    type Err = String;

    fn from_str(text: &str) -> Result<Priority, String> {
        Scalar::parse(text).map_err(|issue: Issue| format!("{}; {}", issue.message, issue.fix))
    }
}

impl Scalar for Priority {
    const EXPECTED: &'static str = "a priority: -1000 to 1000, low, normal or high";

    fn parse(text: &str) -> Result<Priority, Issue> {
        if text.starts_with(|c: char| c == '-' || c.is_ascii_digit()) {
            let max = i64::from(PRIORITY_ABS_MAX);
            return parse_integer(text, -max, max).map(|value| Priority(value as i16));
        }
        let named_priorities = [("low", -500), ("normal", 0), ("high", 500)];
        super::scalar::parse_keyword(text, &named_priorities, |(word, _)| word)
            .map(|(_, value)| Priority(value))
    }

    fn to_json(&self) -> Json {
        Json::Int(self.0.into())
    }
}

impl Scalar for JobId {
    const EXPECTED: &'static str = "a job id";
    const LIST_MAX: usize = DEPENDENCIES_MAX;

    fn parse(text: &str) -> Result<JobId, Issue> {
        parse_integer(text, 0, i64::MAX).map(|id| JobId(id as u64))
    }

    /// Splits `812,813`, and also Slurm's `812:813`.
    fn split(text: &str) -> Result<Vec<String>, String> {
        let items = text.split([',', ':', ' ']).filter(|item| !item.is_empty());
        Ok(items.map(str::to_string).collect())
    }

    fn to_json(&self) -> Json {
        Json::Int(self.0 as i64)
    }
}

record! {
    /// The jobs that must finish before this job starts.
    pub struct After manual check check_after {
        /// Jobs that must succeed.
        ok: Vec<JobId> = Vec::new(),
        /// Jobs that must finish, with any result.
        any: Vec<JobId> = Vec::new(),
        /// Jobs that must finish without succeeding.
        failed: Vec<JobId> = Vec::new(),
        /// Arrays with the same indices as this job. Each task waits for the task with its index to
        /// succeed.
        each: Vec<JobId> = Vec::new(),
    }
}

impl After {
    /// No dependencies.
    pub const NONE: After =
        After { ok: Vec::new(), any: Vec::new(), failed: Vec::new(), each: Vec::new() };

    /// All jobs that this job depends on.
    pub fn jobs(&self) -> impl Iterator<Item = JobId> {
        [&self.ok, &self.any, &self.failed, &self.each].into_iter().flatten().copied()
    }
}

/// The annotation in which a client stores a job's name as the user wrote it, if that is no valid
/// name. `singleton` does not confuse jobs that differ in it.
pub const ORIGINAL_NAME_ANNOTATION: &str = "original-name";
/// The annotation of a job that one of Slurm's commands has submitted.
#[doc(hidden)]
pub const SLURM_ANNOTATION: &str = "slurm";

/// Slurm's dependency types, each with the equivalent field of [`After`].
const SLURM_DEPENDENCY_TYPES: [(&str, &str); 4] =
    [("afterok", "ok"), ("afterany", "any"), ("afternotok", "failed"), ("aftercorr", "each")];

impl SpecValue for After {
    /// A single job or a list of jobs is short for `after.ok`.
    fn read(node: &Node, walk: &mut Walk) -> Option<After> {
        match &node.value {
            Value::Map(_) => After::read_record(node, walk),
            _ if node.is_null() => After::read_record(node, walk),
            Value::List(_) => After::read_record(&expand_short_form(node, "ok"), walk),
            Value::Scalar(text, style) => {
                let slurm_form = text.split_once(':').and_then(|(dependency_type, jobs)| {
                    let entry = SLURM_DEPENDENCY_TYPES
                        .iter()
                        .find(|(slurm_type, _)| *slurm_type == dependency_type);
                    entry.map(|(_, key)| (*key, jobs))
                });
                let (key, jobs) = slurm_form.unwrap_or(("ok", text));
                let value = Value::Scalar(jobs.to_string(), *style);
                let jobs_node = Node { value, at: node.at.clone() };
                After::read_record(&expand_short_form(&jobs_node, key), walk)
            }
        }
    }

    fn write(&self, detail: JsonDetail) -> Json {
        self.write_record(detail)
    }

    fn field_outlines() -> Vec<FieldOutline> {
        After::fields()
    }

    fn type_name() -> String {
        "job id, list or mapping".into()
    }

    fn schema() -> Schema {
        Schema::record(After::fields()).or_scalar().or_list()
    }
}

fn check_after(after: &After, map: &MapView<'_>, walk: &mut Walk) {
    let mut jobs: Vec<JobId> = after.jobs().collect();
    if jobs.len() > DEPENDENCIES_MAX {
        let message = format!("{} jobs, at most {DEPENDENCIES_MAX} are allowed", jobs.len());
        let issue = Issue::new(ErrorCode::OutOfRange, message, "wait for fewer jobs");
        walk.report(map.location, String::new(), issue);
    }
    jobs.sort_unstable();
    if let Some(pair) = jobs.windows(2).find(|pair| pair[0] == pair[1]) {
        let issue =
            Issue::new(ErrorCode::Conflict, "this job is listed twice", "list it only once");
        walk.report(map.location, pair[0].to_string(), issue);
    }
}

keyword_enum! {
    /// The name of a signal that a job may request, without the prefix `SIG`.
    pub enum SignalName("a signal name") {
        /// Hang up.
        Hup = "HUP",
        /// Interrupt, as Ctrl-C.
        Int = "INT",
        /// Quit.
        Quit = "QUIT",
        /// For the job's own use.
        Usr1 = "USR1",
        /// For the job's own use.
        Usr2 = "USR2",
        /// Terminate.
        Term = "TERM",
    }
}

/// A signal for the ranks. Parsing ignores case, and accepts the prefix `SIG`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Signal(pub SignalName);

impl Scalar for Signal {
    const EXPECTED: &'static str = "a signal name such as TERM";

    fn parse(text: &str) -> Result<Signal, Issue> {
        let uppercase = text.to_ascii_uppercase();
        SignalName::parse(uppercase.strip_prefix("SIG").unwrap_or(&uppercase)).map(Signal)
    }

    fn to_json(&self) -> Json {
        self.0.to_json()
    }
}

keyword_enum! {
    /// How a job's attempts share the checkpoint directory.
    pub enum CheckpointMode("simple or published") {
        /// All attempts write to one directory, in any layout.
        Simple = "simple",
        /// Each attempt has its own directory, and publishes complete checkpoints.
        Published = "published",
    }
}

keyword_enum! {
    /// Which files of a managed checkpoint a node restores.
    pub enum RestoreScope("all or own") {
        /// The files of all nodes.
        All = "all",
        /// The files that its position in the gang has saved, and the small ones of other nodes.
        Own = "own",
    }
}

record! {
    /// Where checkpoints are stored, and how they are requested.
    pub struct Checkpoint manual check check_checkpoint {
        /// Directories or files to which the script saves, in its copy of the code or image. The
        /// cluster takes a snapshot after each save, and restores it before the next attempt.
        path: Vec<AnyPath> = Vec::new(),
        /// Arguments that are appended to the command only after a restore, such as
        /// `--init_from=resume`. `$YARD_RESUME_FROM` in them stands for the newest checkpoint,
        /// and `$YARD_RESUME_STEP` for its step.
        resume_args: Vec<Text> = Vec::new(),
        /// How many numbered saves, such as `step-100`, a copy includes in addition to the best
        /// one. Only without `dir`. Defaults to all. A declared output is always complete.
        keep: Option<Count<1, 1_000_000>> = None,
        /// Checkpoint directory, on storage that all nodes share. Without it, the cluster copies
        /// the checkpoints from each node's own disk.
        dir: AbsPath = AbsPath::constant(Checkpoint::MANAGED_DIR),
        /// With `simple`, all attempts share `dir`. With `published`, each attempt has its own
        /// subdirectory.
        mode: CheckpointMode = CheckpointMode::Simple,
        /// Signal that is sent with a checkpoint request, in addition to the request file. It takes
        /// the same values as `stop.signal`.
        signal: Option<Signal> = None,
        /// How long a stop waits for a checkpoint, and how long before the time limit one is
        /// requested. With `path` or `format`, stops wait by default only if `signal` or `every`
        /// is set.
        notice: DurationMs = Checkpoint::NOTICE_DEFAULT,
        /// Interval between periodic checkpoint requests, at least one second.
        every: Option<DurationMs> = None,
        /// Maximum time that a stop waits while the job reports checkpoint progress.
        max_grace: DurationMs = Checkpoint::MAX_GRACE_DEFAULT,
        /// Layout by which nodes find and verify the checkpoints of an unmodified script. Only in
        /// `simple` mode.
        format: Option<CheckpointFormat> = None,
        /// Option such as `--resume_from_checkpoint`, appended to the command with
        /// `$YARD_RESUME_FROM` unless that is empty.
        resume_flag: Option<Word> = None,
        /// Whether each task of an array or sweep gets `dir/task-I` in `simple` mode. Defaults to
        /// true if the cluster supports it.
        per_task: Option<bool> = None,
        /// Job whose newest checkpoint a task starts from until it has its own, such as `812`,
        /// `sweep[3]` or `tune:best`. Both jobs must omit `dir`.
        from: Option<Producer> = None,
        /// Step of the checkpoint of `from` to start from, or the number of its snapshot, as
        /// `yard show` lists them. Defaults to the newest.
        from_step: Option<Count<0, { u32::MAX }>> = None,
        /// With `own`, each node restores only the files that it saved, and the small files of the
        /// others. Only without `dir`. Defaults to `all`.
        restore: Option<RestoreScope> = None,
        /// How long the cluster stores the checkpoints after the job has finished. Only without
        /// `dir`. Defaults to the queue's setting, or else until `yard rm`.
        keep_for: Option<DurationMs> = None,
    }
}

impl Checkpoint {
    /// The default `dir`: the path at which a job with managed checkpoints sees its node's own
    /// checkpoint directory.
    pub const MANAGED_DIR: &str = "/run/yard-checkpoint";
    const MAX_GRACE_DEFAULT: DurationMs = DurationMs::minutes(10);
    const NOTICE_DEFAULT: DurationMs = DurationMs::seconds(120);

    /// The effective `checkpoint.notice`: how long a stop waits for a checkpoint, in milliseconds.
    /// (It is unrelated to a cloud's notice.) A job that has a `path` or a `format`, but neither
    /// `signal` nor `every`, is taken to save on its own schedule. A stop waits for such a job only
    /// if `notice` differs from its default.
    #[must_use]
    pub fn wait_ms(&self) -> u64 {
        let is_unmodified = self.format.is_some() || self.has_snapshots();
        let ignores_requests = is_unmodified && self.signal.is_none() && self.every.is_none();
        if ignores_requests && self.notice == Checkpoint::NOTICE_DEFAULT {
            0
        } else {
            self.notice.ms()
        }
    }

    /// Whether the cluster manages the checkpoints, because the job names no directory for them.
    #[must_use]
    pub fn is_managed(&self) -> bool {
        self.dir.as_str() == Checkpoint::MANAGED_DIR
    }

    /// Whether `restore` is `own`.
    #[doc(hidden)]
    #[must_use]
    pub fn restores_own_part(&self) -> bool {
        self.restore == Some(RestoreScope::Own)
    }

    /// Whether the cluster takes snapshots of the job's `path`.
    #[must_use]
    pub fn has_snapshots(&self) -> bool {
        !self.path.is_empty()
    }

    /// Whether `format`, `resume_flag` or `per_task` is set.
    #[must_use]
    pub fn needs_resume_support(&self) -> bool {
        self.format.is_some() || self.resume_flag.is_some() || self.per_task.is_some()
    }
}

fn check_checkpoint(checkpoint: &Checkpoint, map: &MapView<'_>, walk: &mut Walk) {
    check_not_zero("every", checkpoint.every, map, walk);
    check_not_zero("keep_for", checkpoint.keep_for, map, walk);
    checkpoint_path::check(checkpoint, map, walk);
    let has_foreign_expiry = checkpoint.keep_for.is_some() && !checkpoint.is_managed();
    if let Some(node) = map.get("keep_for").filter(|_| has_foreign_expiry) {
        let message = "the cluster never deletes the checkpoints in dir";
        let issue = Issue::new(ErrorCode::Conflict, message, "remove keep_for or dir");
        walk.within("keep_for", |walk| walk.reject(node, issue));
    }
    if checkpoint.is_managed() {
        // An invalid `dir` is replaced by the default, and has been reported already.
        let has_invalid_dir = map.get("dir").is_some_and(|dir| {
            !dir.is_null()
                && !matches!(&dir.value, Value::Scalar(text, _) if text == Checkpoint::MANAGED_DIR)
        });
        if !has_invalid_dir {
            check_managed_checkpoint(checkpoint, map, walk);
        }
    } else if let Some(node) = map.get("from").filter(|_| checkpoint.from.is_some()) {
        let message = "from restores a checkpoint to each node's own disk, but this job sets dir";
        let fix = "remove dir; or read the checkpoint as an input: inputs: {start: JOB:checkpoint}";
        let issue = Issue::new(ErrorCode::Conflict, message, fix);
        walk.within("from", |walk| walk.reject(node, issue));
    }
    let incompatible_with_published = [
        ("format", checkpoint.format.is_some(), "the program would not find its checkpoints"),
        ("per_task", checkpoint.per_task == Some(false), "tasks cannot share one"),
    ];
    for (key, has_incompatible_value, consequence) in incompatible_with_published {
        let is_conflict = has_incompatible_value && checkpoint.mode == CheckpointMode::Published;
        let Some(node) = map.get(key).filter(|_| is_conflict) else { continue };
        let message =
            format!("mode: published gives each attempt its own directory, so {consequence}");
        let issue = Issue::new(ErrorCode::Conflict, message, "remove checkpoint.mode");
        walk.within(key, |walk| walk.reject(node, issue));
    }
}

fn check_managed_checkpoint(checkpoint: &Checkpoint, map: &MapView<'_>, walk: &mut Walk) {
    // An invalid `path` has been reported already.
    let has_path = checkpoint.has_snapshots() || checkpoint_path::is_given(map);
    if !has_path && checkpoint.format.is_none() && checkpoint.mode != CheckpointMode::Published {
        let message = "without dir, the cluster copies each checkpoint, and must know when one is \
                       complete";
        let fix = "set path to the directory in which the script saves; or set mode: published and \
                   call `yard report`; or set dir to shared storage";
        walk.report(map.location, String::new(), Issue::new(ErrorCode::Conflict, message, fix));
    }
    if let Some(node) = map.get("per_task").filter(|_| checkpoint.per_task == Some(false)) {
        let message = "without dir, each task has its own checkpoints";
        let fix = "remove per_task, or set dir to shared storage";
        let issue = Issue::new(ErrorCode::Conflict, message, fix);
        walk.within("per_task", |walk| walk.reject(node, issue));
    }
}

/// Reports a problem if the duration in the field `key` is zero.
pub(crate) fn check_not_zero(
    key: &'static str,
    duration: Option<DurationMs>,
    map: &MapView<'_>,
    walk: &mut Walk,
) {
    if duration.is_some_and(|duration| duration.ms() == 0) {
        let at = map.get(key).map_or(map.location, |node| &node.at);
        let fix = "write a longer time, or leave the field out";
        let issue = Issue::new(ErrorCode::OutOfRange, "this duration cannot be zero", fix);
        walk.within(key, |walk| walk.report(at, "0s".into(), issue));
    }
}

keyword_enum! {
    /// What happens to ranks whose node is unreachable.
    pub enum IsolationClass("fenced, strict or tolerant") {
        /// The task restarts elsewhere once the lease expires; the old ranks are killed later,
        /// after the fence time.
        Fenced = "fenced",
        /// The old attempt is dead before the new one starts, so the two never run at the same
        /// time.
        Strict = "strict",
        /// For hours, the task is not rescheduled and its ranks are not killed.
        Tolerant = "tolerant",
    }
}

record! {
    /// How an attempt on an unreachable node is isolated from the next attempt.
    pub struct Isolation short "class" check check_isolation {
        /// Isolation class. If you omit it, the pool's class applies, or else `fenced`.
        class: IsolationClass = IsolationClass::Fenced,
        /// How long a node may be unreachable before the attempt is considered lost. Defaults to
        /// the pool's lease.
        lease: Option<DurationMs> = None,
    }
}

impl Isolation {
    /// `fenced`, with the default lease.
    pub const DEFAULT: Isolation = Isolation { class: IsolationClass::Fenced, lease: None };
}

fn check_isolation(isolation: &Isolation, map: &MapView<'_>, walk: &mut Walk) {
    check_not_zero("lease", isolation.lease, map, walk);
}

keyword_enum! {
    /// The processes that receive the stop signal.
    pub enum StopTarget("main or all") {
        /// Each rank's main process.
        Main = "main",
        /// Every process of the attempt.
        All = "all",
    }
}

record! {
    /// How ranks are stopped.
    pub struct Stop reads "grace" {
        /// Signal that asks the ranks to stop: `TERM`, `INT`, `HUP`, `QUIT`, `USR1` or `USR2`.
        signal: Signal = Signal(SignalName::Term),
        /// Time between the stop signal and killing all processes.
        grace: DurationMs = DurationMs::seconds(30),
        /// Whether the stop signal goes to each rank's program or to every process.
        to: StopTarget = StopTarget::Main,
    }
}

impl Stop {
    /// `TERM` to the main processes, with a grace period of 30 seconds.
    pub const DEFAULT: Stop = Stop {
        signal: Signal(SignalName::Term),
        grace: DurationMs::seconds(30),
        to: StopTarget::Main,
    };
}

record! {
    /// What happens when the ranks show no activity.
    pub struct Stall check check_stall {
        /// Time without activity of any rank after which `yard ls` and `yard why` show a warning.
        /// `none` disables the warning.
        warn: Option<DurationMs> = Some(DurationMs::minutes(10)),
        /// Time without activity of any rank after which the attempt fails with `Stalled`. Must not
        /// be shorter than `stall.warn`.
        kill: Option<DurationMs> = None,
    }
}

impl Stall {
    /// A warning after 10 minutes.
    pub const DEFAULT: Stall = Stall { warn: Some(DurationMs::minutes(10)), kill: None };
}

fn check_stall(stall: &Stall, map: &MapView<'_>, walk: &mut Walk) {
    check_not_zero("warn", stall.warn, map, walk);
    check_not_zero("kill", stall.kill, map, walk);
    if let (Some(warn), Some(kill)) = (stall.warn, stall.kill)
        && kill < warn
    {
        let at: &Location = map.get("kill").map_or(map.location, |node| &node.at);
        let message = format!("the attempt would be killed before the warning at {warn}");
        let issue = Issue::new(
            ErrorCode::Conflict,
            message,
            "make stall.warn shorter than stall.kill, or set it to none",
        );
        walk.within("kill", |walk| walk.report(at, kill.to_string(), issue));
    }
}

keyword_enum! {
    /// An event that is sent to a webhook.
    pub enum NotifyEvent("a job event") {
        /// An attempt started.
        Started = "started",
        /// An attempt failed, and the task is retried.
        Retried = "retried",
        /// The job stalled.
        Stalled = "stalled",
        /// The job succeeded.
        Succeeded = "succeeded",
        /// The job failed.
        Failed = "failed",
        /// The job was cancelled.
        Cancelled = "cancelled",
        /// The job finished, with any result.
        Ended = "ended",
    }
}

record! {
    /// A webhook of the portal, and the events that it receives.
    pub struct Notify {
        /// Events that are sent to the webhook.
        on: Vec<NotifyEvent>,
        /// Name of the webhook.
        webhook: Name,
    }
}
