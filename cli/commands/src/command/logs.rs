//! What ranks wrote, of one attempt after the other if they are followed.

use super::printer::{PrintOptions, Printer};
use crate::args::{LogsArgs, PastTime};
use crate::failure::{Failure, exit};
use crate::output::say;
use crate::output_writer::Pipe;
use crate::session::{Session, on_stream_wait};
use yard_client::LogItem;
use yard_proto::v1;
use yard_sdk::follow::{last_run, next_attempt};
use yard_sdk::now_wall_ms;
use yard_sdk::select::{SelectedJob, resolve_one};
use yard_sdk::tasks::{Task, selected};

/// Ranks up to which all of them are shown.
const ALL_RANKS_MAX: u32 = 8;
/// Ranks that one command line may name.
const RANKS_MAX: usize = 1_024;

/// Whether an unavailable log is requested again for a few seconds.
#[derive(Clone, Copy, PartialEq)]
enum Retries {
    Allowed,
    None,
}

/// Prints what ranks wrote.
pub(crate) async fn logs(session: &Session, args: &LogsArgs) -> Result<u8, Failure> {
    let since_wall_ms = args.since.map_or(0, PastTime::wall_ms);
    let chosen = resolve_one(session, &args.job).await?;
    let Ok(task) = chosen.only_task() else {
        return logs_of_tasks(session, args, &chosen, since_wall_ms).await;
    };
    if task.is_none() {
        note_other_tasks(session, chosen.job).await?;
    }
    logs_of_task(session, args, chosen.job, task, since_wall_ms, Retries::Allowed).await.map(|_| 0)
}

/// Prints several tasks one after the other, each after a line on standard error that names it.
async fn logs_of_tasks(
    session: &Session,
    args: &LogsArgs,
    chosen: &SelectedJob,
    since_wall_ms: u64,
) -> Result<u8, Failure> {
    let job = chosen.job;
    let mut code = 0;
    let mut failed = 0;
    let mut retries = Retries::Allowed;
    for Task { index, attempt, .. } in selected(session, chosen).await? {
        say(&format!("==> {job}[{index}] <=="));
        if attempt == 0 && !args.follow {
            say("note: this task has not run");
            continue;
        }
        match logs_of_task(session, args, job, Some(index), since_wall_ms, retries).await {
            Ok(true) => {}
            Ok(false) => break,
            Err(failure) => {
                if failure.exit == exit::UNREACHABLE {
                    // If the coordinators respond, only a node is down. It may have run thousands
                    // of these tasks, so the command must not wait for each.
                    session.client.job(v1::GetJobRequest { job_id: job }).await?;
                    if !args.follow {
                        retries = Retries::None;
                    }
                }
                failed += 1;
                say(failure.render().trim_end());
                code = failure.exit;
            }
        }
    }
    if failed > 0 {
        say(&format!("error: cannot read the logs of {failed} of the selected tasks"));
    }
    Ok(code)
}

/// Prints one task. Returns false if the reader has closed the pipe.
async fn logs_of_task(
    session: &Session,
    args: &LogsArgs,
    job: u64,
    task: Option<u32>,
    mut since_wall_ms: u64,
    retries: Retries,
) -> Result<bool, Failure> {
    if args.tail == Some(0) {
        // No line of what is there; the request's 0 means all of them.
        if !args.follow {
            return Ok(true);
        }
        since_wall_ms = now_wall_ms();
    }
    let wanted = match (args.attempt, args.previous) {
        (Some(attempt), _) => attempt,
        (None, true) => previous(session, job, task).await?,
        (None, false) => 0,
    };
    let goes_on = args.follow && wanted == 0;
    let first = if goes_on { next_attempt(session, job, task, 0).await? } else { Some(wanted) };
    let Some(mut attempt) = first else {
        say("note: no logs: the job finished without starting an attempt");
        return Ok(true);
    };
    let named = args.rank.as_deref().filter(|list| *list != "all").map(parse_ranks).transpose()?;
    let mut printer = printer(args, named.as_deref())?;
    let mut tail_lines = args.tail.unwrap_or(0);
    loop {
        let ranks = match &named {
            Some(ranks) => ranks.clone(),
            None if args.prepare || args.rank.is_some() => Vec::new(),
            None => {
                let relevant = relevant_ranks(session, job, task).await?;
                relevant.note.iter().for_each(|note| printer.say(note));
                relevant.ranks
            }
        };
        let request = v1::LogsRequest {
            job_id: job,
            task_index: task.unwrap_or(0),
            task,
            attempt,
            ranks,
            stream: if args.stderr { v1::LogStream::Stderr.into() } else { 0 },
            tail_lines,
            follow: args.follow,
            since_wall_ms,
            times: args.timestamps,
            prepare: args.prepare,
            ..v1::LogsRequest::default()
        };
        let shown = show(session, &mut printer, request, retries).await;
        // What came before something went wrong is told before that is.
        printer.end();
        printer.flush().await?;
        let Some(shown) = shown? else { return Ok(false) };
        if !goes_on {
            return Ok(true);
        }
        match next_attempt(session, job, task, shown).await? {
            Some(next) => {
                printer.say(&format!("note: attempt {shown} finished; following attempt {next}"));
                attempt = next;
                // Of what is new, all is wanted.
                tail_lines = 0;
            }
            None => return Ok(true),
        }
    }
}

fn printer(args: &LogsArgs, ranks: Option<&[u32]>) -> Result<Printer, Failure> {
    let one_rank = ranks.is_some_and(|ranks| ranks.len() == 1);
    Printer::new(PrintOptions { raw: args.raw, times: args.timestamps, one_rank })
}

/// Says that an array has more output than that of its first task.
async fn note_other_tasks(session: &Session, job_id: u64) -> Result<(), Failure> {
    let answer = session.client.job(v1::GetJobRequest { job_id }).await?;
    let job = answer.job.unwrap_or_default();
    if job.is_array && job.task_count > 1 {
        let count = job.task_count;
        say(&format!(
            "note: showing the first of {count} tasks; for another: yard logs \
             '{job_id}[INDEX]'"
        ));
    }
    Ok(())
}

/// Prints one attempt. Returns which it was; none: nobody reads any more.
async fn show(
    session: &Session,
    printer: &mut Printer,
    request: v1::LogsRequest,
    retries: Retries,
) -> Result<Option<u32>, Failure> {
    let mut attempt = request.attempt;
    let reader = if request.stream() == v1::LogStream::Stderr { Pipe::Err } else { Pipe::Out };
    let mut logs = session.client.logs(request).on_wait(on_stream_wait);
    if retries == Retries::None {
        logs = logs.without_retries();
    }
    while let Some(item) = logs.next().await? {
        if let LogItem::Head(head) = &item {
            attempt = head.attempt;
        }
        printer.print(&item);
        printer.ready().await?;
        if printer.is_closed(reader) {
            return Ok(None);
        }
    }
    Ok(Some(attempt))
}

/// The attempt before the last.
async fn previous(session: &Session, job: u64, task: Option<u32>) -> Result<u32, Failure> {
    let run = last_run(session, job, task).await?.run;
    let last = run.attempt;
    let hint = "list the attempts: yard show JOB --attempts";
    let none = || Failure::usage(format!("there is no attempt before attempt {last}"), hint);
    last.checked_sub(1).filter(|attempt| *attempt > 0).ok_or_else(none)
}

/// The ranks that tell most of a gang.
#[derive(Debug, Default)]
pub(super) struct RelevantRanks {
    /// Of a large one the first, and the one that failed first. Empty: all.
    pub(super) ranks: Vec<u32>,
    /// What people are told if those are not all.
    pub(super) note: Option<String>,
}

/// Looks which ranks tell most of the last attempt.
pub(super) async fn relevant_ranks(
    session: &Session,
    job_id: u64,
    task_index: Option<u32>,
) -> Result<RelevantRanks, Failure> {
    let tasks = task_index.map(|first| v1::TaskRange { first, len: 1 });
    let page = Some(v1::Page { size: 1, ..v1::Page::default() });
    let request = v1::AttemptsRequest { job_id, tasks, page };
    let attempts = session.client.attempts(request).await?.attempts;
    let count = attempts
        .first()
        .map_or(0, |attempt| attempt.shares.iter().map(|share| share.ranks).sum::<u32>());
    if count <= ALL_RANKS_MAX {
        return Ok(RelevantRanks::default());
    }
    let ranks = relevant(first_failed(session, job_id, task_index).await?);
    let shown: Vec<String> = ranks.iter().map(u32::to_string).collect();
    let (noun, is) = if ranks.len() == 1 { ("rank", "is") } else { ("ranks", "are") };
    let which = shown.join(" and ");
    let name = task_index.map_or(job_id.to_string(), |task| format!("'{job_id}[{task}]'"));
    let note = format!("note: {noun} {which} of {count} {is} shown; yard logs {name} --rank all");
    Ok(RelevantRanks { ranks, note: Some(note) })
}

/// The rank that failed first in the last attempt that failed.
pub(super) async fn first_failed(
    session: &Session,
    job_id: u64,
    task_index: Option<u32>,
) -> Result<Option<u32>, Failure> {
    let answer = session.client.explain(v1::ExplainRequest { job_id, task_index }).await?;
    Ok(answer.explanation.and_then(|why| why.failure).and_then(|failure| failure.rank))
}

fn relevant(failed: Option<u32>) -> Vec<u32> {
    let mut ranks = vec![0];
    ranks.extend(failed.filter(|rank| *rank != 0));
    ranks
}

fn parse_ranks(list: &str) -> Result<Vec<u32>, Failure> {
    let ranks: Result<Vec<u32>, _> = list.split(',').take(RANKS_MAX + 1).map(str::parse).collect();
    let bad = || Failure::usage(format!("invalid rank list {list:?}"), "write 0,3 or all");
    match ranks {
        Ok(ranks) if ranks.len() <= RANKS_MAX => Ok(ranks),
        Ok(_) | Err(_) => Err(bad()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_gang_is_told_by_its_first_rank_and_the_one_that_failed() {
        assert_eq!(relevant(None), [0]);
        assert_eq!(relevant(Some(0)), [0]);
        assert_eq!(relevant(Some(7)), [0, 7]);
    }

    #[test]
    fn ranks_are_a_list_of_numbers() {
        assert_eq!(parse_ranks("0,3").unwrap(), [0, 3]);
        for bad in ["", "x", "0,", "-1", &vec!["1"; RANKS_MAX + 1].join(",")] {
            assert_eq!(parse_ranks(bad).unwrap_err().exit, 64, "{bad}");
        }
    }
}
