//! Submits a finished job again, or those of its tasks that failed.

use crate::cluster::Cluster;
use crate::code::{self, CodeBundle, GeneratedFiles};
use crate::draft::ROWS_DIRECTORY;
use crate::error::{Error, ErrorKind};
use crate::hints::edit_command;
use crate::select::{resolve, resolve_one};
use crate::submit::check_python;
use serde_json::{Map, Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_client::new_request_id;
use yard_common::id::TaskRange;
use yard_common::limits::SPEC_ENTRIES_MAX;
use yard_common::spec::JobSpec;
use yard_common::spec::confidential::HIDDEN;
use yard_present::view::state::has_ended;
use yard_present::{text, view};
use yard_proto::convert::request_id_bytes;
use yard_proto::v1;

/// What to run again.
#[derive(Clone, Debug, Default)]
pub struct Retry {
    /// A selector of the job, or of some of its tasks.
    pub job: String,
    /// Only the tasks that failed.
    pub failed: bool,
    /// Selectors of jobs that must succeed first.
    pub after: Vec<String>,
    /// A directory that replaces the job's code.
    pub code: Option<PathBuf>,
    /// Adds this many trials to a search, instead of repeating it.
    pub trials: Option<u32>,
}

/// A new job that repeats an old one.
#[derive(Clone, Debug)]
pub struct Retried {
    /// The coordinator's answer.
    pub response: v1::SubmitResponse,
    /// The id of the old job.
    pub of: u64,
    /// One line for people.
    pub summary: String,
}

/// Submits a finished job again. Scattered tasks may need several jobs; `submitted` receives each.
///
/// # Errors
/// If the job has not finished, or the cluster refuses a new one.
pub async fn retry(
    cluster: &Cluster,
    args: &Retry,
    mut submitted: impl FnMut(Retried),
) -> Result<(), Error> {
    let chosen = resolve_one(cluster, &args.job).await?;
    let job_id = chosen.job;
    let answer = cluster.client.job(v1::GetJobRequest { job_id }).await?;
    let job = answer.job.unwrap_or_default();
    if !has_ended(&job) {
        let message = format!(
            "cannot retry job {job_id}: it is {}, and has not finished",
            text::job_state(job.state)
        );
        let mut hint = format!("yard wait {job_id}; or cancel it: yard cancel {job_id}");
        if args.code.is_some() && job.state() == v1::JobState::Running {
            hint.push_str(&format!("; or edit its code in place: {}", edit_command(job_id)));
        }
        return Err(Error::new(ErrorKind::Refused, message, hint));
    }
    check_hidden(&answer.spec, &job)?;
    let before = dependencies(cluster, args, &job).await?;
    let tasks = if args.failed && job.is_array {
        failed(cluster, job_id, &chosen.tasks).await?
    } else {
        chosen.tasks
    };
    let nothing_failed = if job.is_array {
        tasks.is_empty()
    } else {
        v1::JobState::try_from(job.state) == Ok(v1::JobState::Succeeded)
    };
    if args.failed && nothing_failed {
        let hint = format!("omit --failed to run the whole job again: yard retry {job_id}");
        return Err(Error::new(
            ErrorKind::Refused,
            format!("job {job_id} has no failed tasks"),
            hint,
        ));
    }
    // A spec names so many ranges, and failures may be scattered.
    let mut parts: Vec<&[TaskRange]> = tasks.chunks(SPEC_ENTRIES_MAX).collect();
    if parts.is_empty() {
        parts.push(&[]);
    }
    // It stays fenced, whatever its pool has made the default since.
    let spec = JobSpec::from_json(&answer.spec).ok();
    let spec = spec.filter(|_| job.isolation() == v1::IsolationClass::Fenced);
    let spec = spec.map_or(answer.spec.clone(), |spec| spec.to_json_with_class());
    let spec = args.trials.map_or(Ok(spec.clone()), |count| extended(&spec, job_id, count))?;
    let specs: Result<Vec<String>, Error> =
        parts.iter().map(|part| again(&spec, part, &before)).collect();
    let fresh =
        args.code.as_deref().map(|root| new_code(cluster, &spec, root, &tasks)).transpose()?;
    if fresh.is_none() && answer.code.is_some() {
        cluster
            .note(format!("this runs the code of job {job_id}; --code DIR uploads current files"));
    }
    if !tasks.is_empty() && JobSpec::from_json(&spec).is_ok_and(|it| !it.outputs.0.is_empty()) {
        cluster.note(format!(
            "the name {} will refer to the new job, which has only the repeated tasks; the \
             outputs of the others stay in job {job_id}: yard files get {job_id}",
            job.name
        ));
    }
    for (spec, part) in specs?.into_iter().zip(parts) {
        submitted(submit(cluster, spec, answer.code.clone(), fresh.as_ref(), &job, part).await?);
    }
    Ok(())
}

/// The jobs of `--after`. A job whose dependency failed needs new ones.
async fn dependencies(cluster: &Cluster, args: &Retry, job: &v1::Job) -> Result<Vec<u64>, Error> {
    let job_id = job.id;
    let mut before = Vec::new();
    for one in resolve(cluster, &args.after).await? {
        before.push(one.whole("retry --after")?);
    }
    let cause = job.cause.as_ref().and_then(|cause| v1::ExitKind::try_from(cause.kind).ok());
    if cause == Some(v1::ExitKind::DependencyFailed) && before.is_empty() {
        let message = format!("job {job_id} never ran: one of its dependencies was not satisfied");
        let hint = format!(
            "`yard why {job_id}` shows the dependency; then: yard retry {job_id} --after JOB"
        );
        return Err(Error::new(ErrorKind::Refused, message, hint));
    }
    Ok(before)
}

/// Scans the directory that replaces the code of a job.
fn new_code(
    cluster: &Cluster,
    spec: &str,
    root: &Path,
    tasks: &[TaskRange],
) -> Result<Arc<CodeBundle>, Error> {
    let spec = JobSpec::from_json(spec).ok().filter(|spec| spec.code.is_some());
    let Some(spec) = spec else {
        let message = "cannot replace the code: the job was submitted without --code";
        let hint = "omit --code: the job runs the current files in its working directory";
        return Err(Error::invalid(message, hint));
    };
    if spec.inputs.values().any(|input| input.path.as_str() == ROWS_DIRECTORY) {
        let message = "cannot replace the code: it contains the rows of --rows-per-task";
        let array = if tasks.is_empty() {
            String::new()
        } else {
            format!(" with --array {}", listed(tasks))
        };
        return Err(Error::invalid(message, format!("repeat the original submission{array}")));
    }
    let bundle = code::scan(root, &GeneratedFiles::new())?;
    check_python(&spec, &bundle)?;
    bundle.summary().iter().for_each(|line| cluster.note(line.clone()));
    bundle.warnings.iter().for_each(|line| cluster.warn(line.clone()));
    Ok(Arc::new(bundle))
}

/// Refuses a job of somebody else whose file does not come whole: it would run with other values.
fn check_hidden(spec: &str, job: &v1::Job) -> Result<(), Error> {
    let Ok(spec) = JobSpec::from_json(spec) else { return Ok(()) };
    let is_hidden =
        |name: &&str| spec.env.iter().any(|(n, v)| n.as_str() == *name && v.as_str() == HIDDEN);
    let hidden: Vec<&str> = spec.confidential().filter(is_hidden).collect();
    if hidden.is_empty() {
        return Ok(());
    }
    let names = hidden.join(", ");
    let owner = &job.owner;
    let message = format!("only {owner} can read {names} of job {}", job.id);
    Err(Error::new(ErrorKind::Denied, message, format!("ask {owner} to retry the job")))
}

/// Submits a job, and says what it is made of.
async fn submit(
    cluster: &Cluster,
    spec: String,
    code: Option<v1::CodeRef>,
    fresh: Option<&Arc<CodeBundle>>,
    of: &v1::Job,
    tasks: &[TaskRange],
) -> Result<Retried, Error> {
    let format = v1::SpecFormat::Json.into();
    let request_id = request_id_bytes(new_request_id());
    let workspace = of.workspace.clone();
    let request =
        v1::SubmitRequest { request_id, workspace, spec, format, code, ..Default::default() };
    let made = code::submit(cluster, request, fresh).await?;
    crate::submit::report_prices(|notice| cluster.notify(notice), &made);
    for warning in &made.warnings {
        cluster.warn(view::submission::warning(warning));
    }
    let which = match tasks {
        [] => String::new(),
        tasks => format!(": tasks {}", listed(tasks)),
    };
    let id = made.job_id;
    let summary = format!("job {id} ({}) submitted as a retry of job {}{which}", of.name, of.id);
    Ok(Retried { response: made, of: of.id, summary })
}

/// The tasks that failed, among those that were named.
async fn failed(
    cluster: &Cluster,
    job_id: u64,
    named: &[TaskRange],
) -> Result<Vec<TaskRange>, Error> {
    let runs = crate::inspect::task_runs(cluster, job_id, &[v1::TaskState::Failed.into()]).await?;
    let is_named = |task: &u32| named.is_empty() || named.iter().any(|range| range.contains(*task));
    let tasks = runs.iter().flat_map(|run| {
        let range = run.tasks.unwrap_or_default();
        range.first..range.first.saturating_add(range.len)
    });
    let mut tasks: Vec<u32> = tasks.filter(is_named).collect();
    tasks.sort_unstable();
    let mut ranges: Vec<TaskRange> = Vec::new();
    for task in tasks {
        match ranges.last_mut() {
            Some(last) if last.first + last.len == task => last.len += 1,
            _ => ranges.push(TaskRange::between(task, task + 1)),
        }
    }
    Ok(ranges)
}

fn listed(tasks: &[TaskRange]) -> String {
    tasks.iter().map(TaskRange::to_string).collect::<Vec<_>>().join(",")
}

/// The spec of a job that does the same. Tasks keep their index and their parameters. What the old
/// one waited for is over.
fn again(spec: &str, tasks: &[TaskRange], before: &[u64]) -> Result<String, Error> {
    let read: Result<Value, _> = serde_json::from_str(spec);
    let Ok(Value::Object(mut fields)) = read else {
        return Err(Error::new(ErrorKind::Refused, "cannot read the job's spec", ""));
    };
    for waits in ["after", "not_before", "hold"] {
        fields.remove(waits);
    }
    if !before.is_empty() {
        fields.insert("after".into(), json!({ "ok": before }));
    }
    let hints = [
        ("search", "add new trials with --trials N"),
        ("batch", "submit a job with failed.jsonl as batch.items"),
    ];
    if let Some((field, hint)) =
        hints.iter().find(|(it, _)| !tasks.is_empty() && fields.contains_key(*it))
    {
        return Err(Error::invalid(format!("cannot retry single tasks of a {field} job"), *hint));
    }
    if !tasks.is_empty() {
        // Of a sweep, an array of its combinations has the same tasks, and some can be left out.
        if fields.remove("sweep").is_some() {
            fields.insert("array".into(), json!({ "each": combinations(spec) }));
        }
        let Some(Value::Object(array)) = fields.get_mut("array") else {
            let hint = "give the job without task indices";
            return Err(Error::invalid("the job is not an array", hint));
        };
        array.insert("indices".into(), listed(tasks).into());
    }
    Ok(Value::Object(fields).to_string())
}

/// The spec of a search that adds trials to a finished one.
fn extended(spec: &str, job_id: u64, count: u32) -> Result<String, Error> {
    let mut spec: Value = serde_json::from_str(spec).unwrap_or_default();
    let Some(search) = spec.get_mut("search").filter(|it| it.get("samples").is_some()) else {
        let message = format!("--trials: job {job_id} is not a random or TPE search");
        return Err(Error::invalid(message, "omit --trials to run the whole job again"));
    };
    (search["samples"], search["extends"]) = (count.into(), job_id.into());
    Ok(spec.to_string())
}

/// The parameters of every task.
fn combinations(spec: &str) -> Vec<Map<String, Value>> {
    let Ok(spec) = JobSpec::from_json(spec) else { return Vec::new() };
    let row = |task: u32| {
        let parameters = spec.parameters(task).into_iter();
        parameters.map(|(name, value)| (name.to_string(), value.into())).collect()
    };
    (0..spec.task_count().unwrap_or(0)).map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(yaml: &str, tasks: &[TaskRange], before: &[u64]) -> JobSpec {
        let old = JobSpec::from_yaml(yaml).unwrap();
        JobSpec::from_json(&again(&old.to_json(), tasks, before).unwrap()).unwrap()
    }

    #[test]
    fn a_job_is_the_same_but_for_what_it_waited_for() {
        let old = "command: x\nworkdir: /srv\nhold: true\nnot_before: +2h\nafter: { ok: [7] }\n";
        let bare = JobSpec::from_yaml("command: x\nworkdir: /srv\n").unwrap();
        assert_eq!(spec(old, &[], &[]), bare);
        let waits = spec(old, &[], &[9]);
        assert_eq!(waits.after.jobs().map(|job| job.0).collect::<Vec<_>>(), [9]);
    }

    #[test]
    fn tasks_keep_their_index_and_their_parameters() {
        let tasks = [TaskRange::between(1, 2), TaskRange::between(3, 5)];
        let array = spec("command: x\narray: 0-9%2\n", &tasks, &[]);
        assert_eq!(array.task_count(), Some(3));
        assert!(array.to_json().contains(r#""indices":"1,3-4","max_running":2"#));
        for yaml in [
            "command: x\nsweep: { lr: [1, 2], seed: 0..2 }\n",
            "command: x\narray: { each: [{lr: 1, seed: 0}, {lr: 1, seed: 1}, {lr: 1, seed: 2}, \
             {lr: 2, seed: 0}, {lr: 2, seed: 1}] }\n",
        ] {
            let rows = spec(yaml, &tasks, &[]);
            assert_eq!(rows.task_count(), Some(3), "{yaml}");
            assert_eq!(rows.parameters(3), [("lr", "2".into()), ("seed", "0".into())], "{yaml}");
        }
        let one = JobSpec::from_yaml("command: x\n").unwrap().to_json();
        assert_eq!(again(&one, &tasks, &[]).unwrap_err().kind, ErrorKind::Invalid);
    }
}
