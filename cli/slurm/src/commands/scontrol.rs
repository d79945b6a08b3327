//! `scontrol`: requeues, holds and changes jobs. The command `show` is in `scontrol_show`.

use super::{refuse_options, scontrol_show};
use crate::failure::Failure;
use crate::program::{Program, print};
use crate::session::Session;
use crate::status;
use crate::syntax::getopt::CommandLine;
use crate::syntax::job_id::JobRef;
use crate::syntax::time::TimeLimit;
use crate::syntax::{indices, list, number};
use yard_proto::v1;

pub(super) const OPTIONS: &str = "all|a details|d json oneliner|o quiet|Q yaml";
pub(super) const OPERANDS_USAGE: &str = " COMMAND\n\nCommands:\n  \
    show config|partition [NAME]|node [NODES]|job [JOB]|hostnames [NODES]|hostlist NAMES\n  \
    requeue|hold|release JOB...\n  update JobId=JOB [TimeLimit=TIME] [ArrayTaskThrottle=N]\n  ping";

pub(super) async fn run(line: &CommandLine) -> Result<u8, Failure> {
    refuse_options(line, &["json", "yaml"], "use `yard show -o json` or `yard node ls -o json`")?;
    let words: Vec<&str> = line.operands.iter().map(String::as_str).collect();
    let Some((keyword, arguments)) = words.split_first() else {
        return Err(
            Failure::error("the interactive mode is not supported").hint("see `scontrol --help`")
        );
    };
    let open_session = || Session::open(Program::Scontrol, line.value("clusters"));
    match keyword.to_ascii_lowercase().as_str() {
        "show" => print(&scontrol_show::show(line, arguments).await?),
        "ping" => {
            let session = open_session().await?;
            session.cluster.client.status(v1::StatusRequest { brief: true }).await?;
            print(&format!("Slurmctld(primary) at {} is UP\n", session.cluster_name()));
        }
        "update" => update(&open_session().await?, arguments).await?,
        command @ ("requeue" | "hold" | "uhold" | "release") => {
            let mut jobs = job_references(arguments)?;
            let session = open_session().await?;
            status::resolve_raw_ids(&session, &mut jobs).await?;
            for job in jobs {
                change_state(&session, command, job).await?;
            }
        }
        _ => {
            let hint = "`scontrol --help` lists the supported commands";
            return Err(Failure::plain(format!("invalid keyword: {keyword}")).hint(hint));
        }
    }
    Ok(0)
}

/// Parses arguments that are lists of job ids, each with an optional key such as `JobId=`.
fn job_references(arguments: &[&str]) -> Result<Vec<JobRef>, Failure> {
    let ids =
        arguments.iter().flat_map(|argument| list(argument.rsplit('=').next().unwrap_or(argument)));
    let jobs: Vec<JobRef> = ids.map(parse_job_id).collect::<Result<_, _>>()?;
    if jobs.is_empty() { Err(Failure::plain("too few arguments for keyword")) } else { Ok(jobs) }
}

fn parse_job_id(id: &str) -> Result<JobRef, Failure> {
    // In an array task, `$SLURM_JOB_ID` refers to that task alone. This holds even for the last
    // task, whose `SLURM_JOB_ID` equals the id of the whole array.
    let variable = |name| std::env::var(name).ok();
    let own_task = variable("SLURM_ARRAY_JOB_ID").zip(variable("SLURM_ARRAY_TASK_ID"));
    let own_task = own_task.filter(|_| variable("SLURM_JOB_ID").as_deref() == Some(id));
    let id = own_task.map_or_else(|| id.into(), |(array, index)| format!("{array}_{index}"));
    JobRef::parse(&id).ok_or_else(|| job_failure("Invalid job id specified", &id))
}

async fn change_state(session: &Session, command: &str, reference: JobRef) -> Result<(), Failure> {
    let client = &session.cluster.client;
    let job_id = reference.job;
    let job = status::get_job(session, job_id).await?;
    let job = job.ok_or_else(|| job_failure("Invalid job id specified", &job_id.to_string()))?;
    if command == "requeue" {
        if !job.description.may_requeue {
            return Err(job_failure(
                "Requested operation is presently disabled",
                &job_id.to_string(),
            ));
        }
        // Each range of tasks needs its own request. A request without a range covers all tasks.
        let ranges = reference.tasks.map(|tasks| Vec::from_iter(indices::ranges(&tasks).map(Some)));
        for tasks in ranges.unwrap_or_else(|| vec![None]) {
            let request = v1::RequeueRequest { job_id, tasks, ..Default::default() };
            let requeued_count = client.requeue(request).await?.tasks;
            if requeued_count == 0 {
                let hint = format!(
                    "only a running job can be requeued; `yard retry {job_id}` submits it again"
                );
                return Err(job_failure("Job is not running", &job_id.to_string()).hint(hint));
            }
        }
    } else if reference.tasks.is_some() {
        return Err(Failure::error(format!("cannot {command} single tasks"))
            .hint(format!("name the array {job_id}")));
    } else if command == "release" {
        client.release(v1::ReleaseRequest { job_id, ..Default::default() }).await?;
    } else {
        client.hold(v1::HoldRequest { job_id, ..Default::default() }).await?;
    }
    Ok(())
}

async fn update(session: &Session, settings: &[&str]) -> Result<(), Failure> {
    let mut request = v1::AdjustRequest::default();
    let mut job = None;
    for setting in settings {
        let invalid =
            || Failure::plain(format!("Invalid input: {setting}")).hint("see `scontrol --help`");
        let (key, value) = setting.split_once('=').ok_or_else(invalid)?;
        match key.to_ascii_lowercase().as_str() {
            "job" | "jobid" => {
                job = Some(
                    JobRef::parse(value).filter(|job| job.tasks.is_none()).ok_or_else(invalid)?,
                )
            }
            "timelimit" => {
                // In the request, 0 means no time limit.
                request.time_limit_ms =
                    Some(TimeLimit::parse(value).ok_or_else(invalid)?.to_ms().unwrap_or(0))
            }
            "arraytaskthrottle" => request.running_max = Some(number(value).ok_or_else(invalid)?),
            _ => {
                return Err(Failure::error(format!("updating {key} is not supported"))
                    .hint("see `yard set` and `yard node drain`"));
            }
        }
    }
    request.job_id = job
        .ok_or_else(|| Failure::plain("No valid entity in update command").hint("add JobId=JOB"))?
        .job;
    for warning in session.cluster.client.adjust(request).await?.warnings {
        session.program.warn(&yard_present::view::submission::format_warning(&warning));
    }
    Ok(())
}

fn job_failure(reason: &str, id: &str) -> Failure {
    Failure::plain(format!("{reason} for job {id}"))
}
