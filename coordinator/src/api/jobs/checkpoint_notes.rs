//! Warnings about a job's checkpoints at submission, and notes about them in `yard why`.

use crate::api::Api;
use crate::api::shared::log_replicas::{is_away, may_be_evacuated};
use std::path::Path;
use yard_common::id::{JobId, TaskIndex};
use yard_common::limits::CHECKPOINT_NOTE_PREFIX;
use yard_common::spec::JobSpec;
use yard_common::spec::interpreter::Interpreter;
use yard_common::spec::policy::{Checkpoint, CheckpointMode};
use yard_common::spec::run::Command;
use yard_common::spec::search::Pass;
use yard_common::spec::storage::Output;
use yard_core::command::capability;
use yard_core::job::{IsolationClass, JobPlan};
use yard_core::state::{Job, Phase, State, TaskStatus};
use yard_proto::v1::{Explanation, Warning};

/// Options of the Trainer and of Lightning that take an empty value for a path.
const RESUME_OPTIONS: [&str; 3] =
    ["--resume_from_checkpoint", "--resume-from-checkpoint", "--ckpt"];
/// Commands that prepare for a training program, and are never that program.
const SETUP: [&str; 11] =
    [".", "cd", "conda", "echo", "export", "mkdir", "module", "pip", "set", "source", "ulimit"];

impl Api {
    /// What the first node noted about the checkpoints of the latest attempt, and what the state
    /// implies for the next one.
    pub(crate) async fn checkpoint_remarks(
        &self,
        state: &State,
        (id, job): (JobId, &Job),
        (task, status): (TaskIndex, &TaskStatus),
        explanation: &Explanation,
    ) -> Vec<String> {
        if job.plan.checkpoint.is_none() || status.attempt.0 == 0 {
            return Vec::new();
        }
        let current = status.phase.allocation().and_then(|allocation| {
            let share = state.allocations.get(allocation)?.shares.first()?;
            Some((allocation, (share.node, share.group)))
        });
        let ended = || {
            let (allocation, kept) = self.attempts.find(id, task, status.attempt)?;
            Some((allocation, *kept.shares.first()?))
        };
        let mut remarks = Vec::new();
        let first = current
            .or_else(ended)
            .filter(|(_, (node, _))| !is_away(self, *node) || may_be_evacuated(state, *node));
        if let Some((allocation, share)) = first {
            let log = self.lines_of((id, task, status.attempt), allocation, share, 0, true).await;
            // The job's `prepare` writes to the same log.
            let log = self.mask_secrets(state, job, &log).await;
            let quoted = explanation.failure.as_ref().map(|failure| &*failure.stderr_tail);
            let quoted = String::from_utf8_lossy(quoted.unwrap_or_default());
            let log = String::from_utf8_lossy(&log);
            let notes = log.lines().filter(|line| line.starts_with(CHECKPOINT_NOTE_PREFIX));
            remarks.extend(notes.filter(|line| !quoted.contains(line)).map(str::to_string));
        }
        if job.checkpoint_of(task).is_none() {
            remarks.extend(unreported(state, job, status, explanation));
        }
        remarks
    }
}

/// The consequence for a task that has never reported a checkpoint.
fn unreported(
    state: &State,
    job: &Job,
    status: &TaskStatus,
    explanation: &Explanation,
) -> Option<String> {
    let spec = JobSpec::from_json(&job.spec).ok()?;
    let checkpoint = spec.checkpoint.as_ref().filter(|own| own.format.is_none())?;
    let progress = explanation.progress.as_ref();
    let is_waiting = matches!(status.phase, Phase::Blocked | Phase::Queued | Phase::Backoff(_));
    let text = if progress.is_some_and(|progress| progress.checkpoint_until_cluster_ms.is_some()) {
        "the job has not reported a checkpoint yet. If it never calls `yard report`, this \
         wait is useless: set checkpoint.format, or checkpoint.notice: 0s"
    } else if is_waiting && checkpoint.mode == CheckpointMode::Published {
        // The number of an incarnation is the second of its restore.
        let restored_s = u64::from(state.incarnation.0);
        if restored_s > 1 && job.submitted.wall_ms / 1_000 <= restored_s {
            "the cluster was restored from a backup that has no checkpoint of this task; the next \
             attempt resumes from the last report that is recorded in checkpoint.dir, if any"
        } else {
            "the next attempt starts from the beginning, because the job has reported no checkpoint"
        }
    } else {
        return None;
    };
    Some(format!("{CHECKPOINT_NOTE_PREFIX}{text}"))
}

/// Warnings about checkpoints and outputs that attempts or tasks would overwrite or not find.
pub(crate) fn warnings(spec: &JobSpec, plan: &JobPlan) -> Vec<Warning> {
    let of_checkpoint = spec.checkpoint.iter().flat_map(|own| {
        let command = command_text(spec);
        [
            overlapping_attempts(own, plan),
            shared_by_tasks(own, plan, &command),
            empty_resume_path(&command),
            unused_resume_flag(spec, own),
        ]
    });
    of_checkpoint
        .flatten()
        .chain(shared_outputs(spec, plan))
        .chain(unused_parameters(spec))
        .collect()
}

/// The warning for a `checkpoint.dir` in the submission directory, if the ranks start in the
/// `WORKDIR` of an image instead. `names_workdir`: the user chose where they start.
pub(crate) fn outside_image_workdir(
    spec: &JobSpec,
    has_image: bool,
    names_workdir: bool,
) -> Option<Warning> {
    let uses_workdir = spec.container().and_then(|image| image.use_workdir);
    let is_moved = has_image && uses_workdir.unwrap_or(!names_workdir);
    // A program that publishes its checkpoints has to read the variable.
    let own = spec.checkpoint.as_ref().filter(|own| own.mode == CheckpointMode::Simple)?;
    let dir = own.dir.as_str();
    let command = command_text(spec);
    let relative = Path::new(dir).strip_prefix(spec.workdir.as_ref()?.as_str()).ok()?;
    let is_found = command.contains("YARD_CHECKPOINT_DIR") || command.contains(dir);
    (is_moved && !is_found).then(|| {
        let message = format!(
            "the directory is {dir}, but ranks start in the image's WORKDIR if it has one: \
             checkpoints that they save to ./{} are deleted with the attempt",
            relative.display()
        );
        let fix = "save to $YARD_CHECKPOINT_DIR or to that absolute path, or submit with \
                   --workdir .";
        warning("checkpoint.dir", message, fix)
    })
}

fn warning(field: &str, message: String, fix: &str) -> Warning {
    Warning { field: field.into(), message, fix: fix.into() }
}

/// The commands and arguments of all roles.
fn command_text(spec: &JobSpec) -> String {
    let commands = spec.command.iter().chain(spec.roles.iter().map(|role| &role.command));
    let words = commands.flat_map(|command| match command {
        Command::Shell(line) => vec![line.as_str()],
        Command::Exec(words) => words.iter().map(|word| word.as_str()).collect(),
    });
    words.chain(spec.args.iter().map(|word| word.as_str())).collect::<Vec<_>>().join(" ")
}

fn overlapping_attempts(own: &Checkpoint, plan: &JobPlan) -> Option<Warning> {
    // Below feature level 8 there is no other mode to advise.
    let may_overlap = own.mode == CheckpointMode::Simple
        && plan.isolation.class == IsolationClass::Fenced
        && plan.checkpoint.is_some();
    // A format needs one directory for all attempts, and checks its files before each of them.
    (may_overlap && own.format.is_none()).then(|| {
        let message = format!(
            "all attempts write to {}, so an attempt may load a partly written checkpoint, or \
             overlap with an earlier attempt on a partitioned node",
            own.dir
        );
        let fix = "set checkpoint.format (huggingface, lightning or a pattern), or use \
                   checkpoint.mode: published and call `yard report`; isolation: strict prevents \
                   overlaps";
        warning("checkpoint.dir", message, fix)
    })
}

fn shared_by_tasks(own: &Checkpoint, plan: &JobPlan, command: &str) -> Option<Warning> {
    let dir = own.dir.as_str();
    let is_by_task = command.contains("YARD_TASK_INDEX");
    if plan.array.is_none() || own.per_task == Some(false) || is_by_task {
        return None;
    }
    let mut needs = plan.shape.place.needs.iter().flatten();
    let is_separated = own.mode == CheckpointMode::Published
        || needs.any(|name| **name == *capability::CHECKPOINT_TASKS);
    let mut words = command.split(|c: char| c.is_whitespace() || "=\"'".contains(c));
    let fix = if words.any(|word| word.trim_end_matches('/') == dir.trim_end_matches('/')) {
        "write $YARD_CHECKPOINT_DIR in the command instead of the path"
    } else if !is_separated {
        "save below $YARD_CHECKPOINT_DIR/$YARD_TASK_INDEX"
    } else {
        return None;
    };
    let message = format!("all tasks use {dir}, so one task may resume from another's checkpoint");
    Some(warning("checkpoint.dir", message, fix))
}

fn empty_resume_path(command: &str) -> Option<Warning> {
    let words: Vec<&str> = command.split([' ', '=']).filter(|word| !word.is_empty()).collect();
    let pair = words.windows(2).find(|pair| {
        RESUME_OPTIONS.iter().any(|option| pair[0].starts_with(option))
            && pair[1].trim_matches(['"', '$', '{', '}', '\n']) == "YARD_RESUME_FROM"
    });
    // A script that tests the variable names it a second time.
    let option = pair.filter(|_| command.matches("YARD_RESUME_FROM").count() == 1)?[0];
    let message = format!("{option} gets an empty path in the first attempt");
    let fix = format!("remove it from the command, and set checkpoint.resume_flag: {option}");
    Some(warning("command", message, &fix))
}

const PASS_ARGUMENTS: &str =
    "write the command as several lines, with \"$@\" after the program's arguments";

fn unused_resume_flag(spec: &JobSpec, own: &Checkpoint) -> Option<Warning> {
    let flag = own.resume_flag.as_ref()?;
    drops_arguments(spec.command.as_ref()?).then(|| {
        let message = format!("{flag} may not reach the training program, which would not resume");
        warning("checkpoint.resume_flag", message, PASS_ARGUMENTS)
    })
}

fn unused_parameters(spec: &JobSpec) -> Option<Warning> {
    let passes = spec.search.as_ref()?.pass != Pass::Env;
    let message = "the parameters may not reach the training program".into();
    (passes && drops_arguments(spec.command.as_ref()?))
        .then(|| warning("search.pass", message, PASS_ARGUMENTS))
}

fn drops_arguments(command: &Command) -> bool {
    match command {
        Command::Shell(script) => script_drops_arguments(script.as_str().trim()),
        // `bash -c SCRIPT` takes the next word for `$0`, and passes the others only on request.
        Command::Exec(words) => {
            match &words.iter().map(|word| word.as_str()).collect::<Vec<_>>()[..] {
                [shell, option, script, rest @ ..] if is_shell_option(shell, option) => {
                    rest.is_empty() || !uses_arguments(script)
                }
                _ => false,
            }
        }
    }
}

fn is_shell_option(program: &str, option: &str) -> bool {
    Interpreter::of(program).is_some_and(Interpreter::is_shell)
        && option.starts_with('-')
        && option.ends_with('c')
}

fn uses_arguments(script: &str) -> bool {
    ["$@", "${@", "$*", "$1", "${1"].iter().any(|one| script.contains(one))
}

/// Whether a shell command may fail to pass its arguments to the training program.
fn script_drops_arguments(script: &str) -> bool {
    if uses_arguments(script) {
        return false;
    }
    if let Some((first, _)) = script.split_once('\n') {
        return !(first.starts_with("#!") && first.contains("python"));
    }
    // Arguments are appended to the line, so only its last command gets them.
    let mut earlier = script.split("&&").flat_map(|part| part.split("; ")).collect::<Vec<_>>();
    earlier.pop();
    let is_setup =
        |command: &&str| command.split_whitespace().next().is_none_or(|name| SETUP.contains(&name));
    [" | ", " || ", " #"].iter().any(|mark| script.contains(mark)) || !earlier.iter().all(is_setup)
}

fn shared_outputs(spec: &JobSpec, plan: &JobPlan) -> Vec<Warning> {
    if plan.array.is_none() || command_text(spec).contains("YARD_TASK_INDEX") {
        return Vec::new();
    }
    let fixed = spec.outputs.0.iter().filter_map(|(name, output)| {
        let Output::Path(path) = output else { return None };
        let message = format!("all tasks write to {path}, and may overwrite each other's files");
        let fix = format!("write {{under: {path}}}, which gives each task its own directory");
        path.as_str().starts_with('/').then(|| warning(&format!("outputs.{name}"), message, &fix))
    });
    fixed.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::FeatureLevel;
    use yard_core::feature;
    use yard_core::job::{Context, compile};

    fn fixes(yaml: &str, level: FeatureLevel) -> String {
        let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}"));
        let plan = compile(&spec, &Context::NONE).at_level(level);
        warnings(&spec, &plan).into_iter().map(|one| one.fix).collect()
    }

    #[test]
    fn a_checkpoint_directory_that_the_workdir_of_an_image_misses_gets_a_warning() {
        let found = |rest: &str, has_image, names_workdir| {
            let spec = JobSpec::from_yaml(&format!("workdir: /w\n{rest}")).unwrap();
            outside_image_workdir(&spec, has_image, names_workdir).map(|one| one.message)
        };
        let relative = "checkpoint: /w/ck\ncommand: t ck";
        assert!(found(relative, true, false).unwrap().contains("save to ./ck are deleted"));
        assert_eq!((found(relative, false, false), found(relative, true, true)), (None, None));
        for rest in [
            "checkpoint: /w/ck\ncommand: t $YARD_CHECKPOINT_DIR",
            "checkpoint: /w/ck\ncommand: t /w/ck",
            "checkpoint: /share/ck\ncommand: t",
        ] {
            assert_eq!(found(rest, true, false), None, "{rest}");
        }
    }

    #[test]
    fn jobs_that_would_share_or_miss_checkpoints_get_a_warning() {
        let sweep = "sweep: {lr: [1, 2]}\nisolation: strict\n";
        let flag = "checkpoint: {dir: /c, format: huggingface, resume_flag: --from}\n";
        let published = "checkpoint: {dir: /c, mode: published}\n";
        let option = "--resume_from_checkpoint \"$YARD_RESUME_FROM\"";
        for (head, rest, fix) in [
            (sweep, "checkpoint: /c\ncommand: t $YARD_CHECKPOINT_DIR", ""),
            (sweep, "checkpoint: /c\ncommand: t --out=/c/", "instead of the path"),
            (sweep, "checkpoint: {dir: /c, per_task: false}\ncommand: t /c", ""),
            (sweep, "outputs: {m: {path: /m}}\ncommand: t", "{under: /m}"),
            ("", "outputs: {m: {path: /m}}\ncommand: t", ""),
            (published, &*format!("command: t {option}"), "resume_flag: --resume_from_checkpoint"),
            (published, &*format!("command: t ${{YARD_RESUME_FROM:+{option}}}"), ""),
            (flag, "command: t", ""),
            (flag, "command: cd a && . env/bin/activate; t", ""),
            (flag, "command: t && evaluate", "\"$@\""),
            (flag, "command: 't # note'", "\"$@\""),
            (flag, "command: [bash, -c, t]", "\"$@\""),
            (flag, "command: [bash, -c, 't \"$@\"', name]", ""),
            (flag, "command: t | tee log", "\"$@\""),
            (flag, "command: |\n  cd a\n  t", "\"$@\""),
            (flag, "command: |\n  cd a\n  t \"$@\"", ""),
        ] {
            let found = fixes(&format!("{head}{rest}"), feature::RESULTS);
            assert!(found.contains(fix) && found.is_empty() == fix.is_empty(), "{rest}: {found}");
        }
        let before = fixes(&format!("{sweep}checkpoint: /c\ncommand: t"), feature::IMAGES);
        assert!(before.contains("$YARD_TASK_INDEX"), "{before}");
    }
}
