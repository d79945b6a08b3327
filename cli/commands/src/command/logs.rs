//! `yard logs`: prints the stdout and stderr of ranks. With `--follow`, it continues with each new
//! attempt.

use super::printer::{LogPrinter, PrintOptions};
use crate::args::{LogsArgs, PastTime};
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::output_writer::StdStream;
use crate::session::{Session, note_stream_wait};
use yard_client::{ClientError, LogItem};
use yard_present::output::Format;
use yard_proto::v1;
use yard_sdk::follow::{is_attempt_running, next_attempt, read_task_status};
use yard_sdk::now_wall_ms;
use yard_sdk::select::{SelectedJob, resolve_one};
use yard_sdk::tasks::{self, Task};

/// Without `--rank`, the logs of all ranks are shown only if the gang has at most this many.
const RANKS_SHOWN_BY_DEFAULT_MAX: u32 = 8;
/// The most ranks that `--rank` may list.
const RANK_LIST_LEN_MAX: usize = 1_024;

/// Whether the request for unavailable logs is retried for a few seconds.
#[derive(Clone, Copy, PartialEq)]
enum Retries {
    Enabled,
    Disabled,
}

/// Whether the process that reads the printed logs still has its pipe open.
enum ReaderState {
    Open,
    Closed,
}

/// Runs `yard logs`.
pub(crate) async fn logs(session: &Session, args: &LogsArgs) -> Result<u8, Failure> {
    let since_wall_ms = args.since.map_or(0, PastTime::wall_ms);
    super::history::warn_if_in_future(since_wall_ms);
    if !matches!(session.format, Format::Table | Format::Wide) {
        print_message("note: --output has no effect: logs are printed as the job wrote them");
    }
    let selected_job = resolve_one(session, &args.job).await?;
    // `only_task` fails if several tasks are selected, and returns `None` for the whole job.
    let Ok(task) = selected_job.only_task() else {
        return print_logs_of_tasks(session, args, &selected_job, since_wall_ms).await;
    };
    if task.is_none() {
        note_first_task_only(session, selected_job.job).await?;
    }
    print_logs_of_task(session, args, selected_job.job, task, since_wall_ms, Retries::Enabled)
        .await
        .map(|_| 0)
}

/// Prints the logs of several tasks in turn. A line on standard error names each task.
async fn print_logs_of_tasks(
    session: &Session,
    args: &LogsArgs,
    selected_job: &SelectedJob,
    since_wall_ms: u64,
) -> Result<u8, Failure> {
    let job_id = selected_job.job;
    let mut exit_code = 0;
    let mut failed_count = 0;
    let mut retries = Retries::Enabled;
    for Task { index, attempt, .. } in tasks::selected_tasks(session, selected_job).await? {
        print_message(&format!("==> {job_id}[{index}] <=="));
        if attempt == 0 && !args.follow {
            print_message("note: this task has not run");
            continue;
        }
        match print_logs_of_task(session, args, job_id, Some(index), since_wall_ms, retries).await {
            Ok(ReaderState::Open) => {}
            Ok(ReaderState::Closed) => break,
            Err(failure) => {
                if failure.exit_code == exit::UNREACHABLE {
                    // Fetch the job to check that the coordinators respond. If so, only a node is
                    // down. That node may have run thousands of the selected tasks, so do not retry
                    // for the remaining tasks.
                    session.client.job(v1::GetJobRequest { job_id }).await?;
                    if !args.follow {
                        retries = Retries::Disabled;
                    }
                }
                failed_count += 1;
                print_message(failure.render().trim_end());
                exit_code = failure.exit_code;
            }
        }
    }
    if failed_count > 0 {
        print_message(&format!(
            "error: cannot read the logs of {failed_count} of the selected tasks"
        ));
    }
    Ok(exit_code)
}

/// Prints the logs of one task.
async fn print_logs_of_task(
    session: &Session,
    args: &LogsArgs,
    job_id: u64,
    task: Option<u32>,
    mut since_wall_ms: u64,
    retries: Retries,
) -> Result<ReaderState, Failure> {
    if args.tail == Some(0) {
        // `--tail 0` shows no existing lines, but 0 in the request means all lines. So select new
        // lines by their time instead.
        if !args.follow {
            return Ok(ReaderState::Open);
        }
        since_wall_ms = now_wall_ms();
    }
    let requested_attempt = resolve_attempt(session, args, job_id, task).await?;
    let follows_new_attempts = args.follow && requested_attempt == 0;
    let first_attempt = if follows_new_attempts {
        let after_attempt = 0;
        next_attempt(session, job_id, task, after_attempt).await?
    } else {
        Some(requested_attempt)
    };
    let Some(mut attempt) = first_attempt else {
        print_message("note: no logs: the job finished without starting an attempt");
        return Ok(ReaderState::Open);
    };
    let listed_ranks =
        args.rank.as_deref().filter(|list| *list != "all").map(parse_ranks).transpose()?;
    let mut printer = create_printer(args, listed_ranks.as_deref())?;
    let mut tail_lines = args.tail.unwrap_or(0);
    loop {
        let ranks = match &listed_ranks {
            Some(ranks) => ranks.clone(),
            // `--prepare` and `--rank all` select all ranks, which is an empty list in the request.
            None if args.prepare || args.rank.is_some() => Vec::new(),
            None => {
                let selection = choose_default_ranks(session, job_id, task).await?;
                selection.note.iter().for_each(|note| printer.print_message(note));
                selection.ranks
            }
        };
        let request = v1::LogsRequest {
            job_id,
            task_index: 0,
            task,
            attempt,
            ranks,
            stream: if args.stderr {
                v1::LogStream::Stderr.into()
            } else {
                v1::LogStream::Unspecified.into()
            },
            tail_lines,
            follow: args.follow,
            since_wall_ms,
            times: args.timestamps,
            prepare: args.prepare,
            ..v1::LogsRequest::default()
        };
        let result = print_attempt(session, &mut printer, request, retries).await;
        // Flush the logs received so far, so that they precede any error message.
        printer.finish_attempt_logs();
        printer.flush().await?;
        let Some(printed_attempt) = result? else { return Ok(ReaderState::Closed) };
        if !follows_new_attempts {
            return Ok(ReaderState::Open);
        }
        match next_attempt(session, job_id, task, printed_attempt).await? {
            Some(new_attempt) => {
                printer.print_message(&format!(
                    "note: attempt {printed_attempt} finished; following attempt {new_attempt}"
                ));
                attempt = new_attempt;
                // `--tail` applies only to the first attempt; 0 requests all lines.
                tail_lines = 0;
            }
            None => return Ok(ReaderState::Open),
        }
    }
}

/// Returns the attempt that `--attempt` or `--previous` selects, or else 0, which requests the
/// latest attempt.
async fn resolve_attempt(
    session: &Session,
    args: &LogsArgs,
    job_id: u64,
    task: Option<u32>,
) -> Result<u32, Failure> {
    match args.attempt {
        Some(attempt) => Ok(attempt),
        None if args.previous => previous_attempt(session, job_id, task).await,
        None => Ok(0),
    }
}

fn create_printer(args: &LogsArgs, ranks: Option<&[u32]>) -> Result<LogPrinter, Failure> {
    let is_single_rank = ranks.is_some_and(|ranks| ranks.len() == 1);
    LogPrinter::new(PrintOptions {
        is_raw: args.raw,
        shows_timestamps: args.timestamps,
        is_single_rank,
    })
}

/// If the job has several tasks, prints a note that only the first one's logs are shown.
async fn note_first_task_only(session: &Session, job_id: u64) -> Result<(), Failure> {
    let response = session.client.job(v1::GetJobRequest { job_id }).await?;
    let job = response.job.unwrap_or_default();
    if job.is_array && job.task_count > 1 {
        let task_count = job.task_count;
        print_message(&format!(
            "note: showing the first of {task_count} tasks; for another: yard logs \
             '{job_id}[INDEX]'"
        ));
    }
    Ok(())
}

/// Prints the logs of one attempt. Returns the attempt's number, or `None` if the reader has closed
/// the pipe.
async fn print_attempt(
    session: &Session,
    printer: &mut LogPrinter,
    request: v1::LogsRequest,
    retries: Retries,
) -> Result<Option<u32>, Failure> {
    let v1::LogsRequest { job_id, task, follow, mut attempt, .. } = request;
    let main_stream =
        if request.stream() == v1::LogStream::Stderr { StdStream::Err } else { StdStream::Out };
    let mut logs = session.client.logs(request).on_wait(note_stream_wait);
    if retries == Retries::Disabled {
        logs = logs.without_retries();
    }
    loop {
        let item = match logs.next().await {
            Ok(Some(item)) => item,
            Ok(None) => return Ok(Some(attempt)),
            Err(ClientError::TimedOut(reason))
                if follow && is_attempt_running(session, job_id, task, attempt).await =>
            {
                note_stream_wait(&reason);
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        // The stream's header names the attempt, which the request may have left open.
        if let LogItem::Head(head) = &item {
            attempt = head.attempt;
        }
        printer.print(&item);
        printer.wait_for_space().await?;
        if printer.is_closed(main_stream) {
            return Ok(None);
        }
    }
}

/// Returns the number of the attempt before the latest.
async fn previous_attempt(
    session: &Session,
    job_id: u64,
    task: Option<u32>,
) -> Result<u32, Failure> {
    let task_status = read_task_status(session, job_id, task).await?;
    let latest_attempt = task_status.run.attempt;
    let hint = "list the attempts: yard show JOB --attempts";
    let no_such_attempt =
        || Failure::usage(format!("there is no attempt before attempt {latest_attempt}"), hint);
    latest_attempt.checked_sub(1).filter(|attempt| *attempt > 0).ok_or_else(no_such_attempt)
}

/// The ranks whose logs are shown if the user selects none.
#[derive(Debug, Default)]
pub(super) struct DefaultRanks {
    /// For a large gang, rank 0 and the rank that failed first. Empty means all ranks.
    pub(super) ranks: Vec<u32>,
    /// The note for the user if some ranks are omitted.
    pub(super) note: Option<String>,
}

/// Chooses the ranks to show by default, from the size and the failure of the latest attempt.
pub(super) async fn choose_default_ranks(
    session: &Session,
    job_id: u64,
    task_index: Option<u32>,
) -> Result<DefaultRanks, Failure> {
    let tasks = task_index.map(|first| v1::TaskRange { first, len: 1 });
    let page = Some(v1::Page { size: 1, ..v1::Page::default() });
    let request = v1::AttemptsRequest { job_id, tasks, page };
    let attempts = session.client.attempts(request).await?.attempts;
    // In the API, `shares` are the attempt's assignments, and `ranks` is the rank count of each.
    let rank_count = attempts
        .first()
        .map_or(0, |attempt| attempt.shares.iter().map(|assignment| assignment.ranks).sum::<u32>());
    if rank_count <= RANKS_SHOWN_BY_DEFAULT_MAX {
        return Ok(DefaultRanks::default());
    }
    let ranks = ranks_for_large_gang(first_failed_rank(session, job_id, task_index).await?);
    let rank_texts: Vec<String> = ranks.iter().map(u32::to_string).collect();
    let (noun, verb) = if ranks.len() == 1 { ("rank", "is") } else { ("ranks", "are") };
    let rank_list = rank_texts.join(" and ");
    let selector = task_index.map_or(job_id.to_string(), |task| format!("'{job_id}[{task}]'"));
    let note = format!(
        "note: {noun} {rank_list} of {rank_count} {verb} shown; yard logs {selector} --rank all"
    );
    Ok(DefaultRanks { ranks, note: Some(note) })
}

/// Returns the rank that failed first in the latest failed attempt.
pub(super) async fn first_failed_rank(
    session: &Session,
    job_id: u64,
    task_index: Option<u32>,
) -> Result<Option<u32>, Failure> {
    let response = session.client.explain(v1::ExplainRequest { job_id, task_index }).await?;
    Ok(response
        .explanation
        .and_then(|explanation| explanation.failure)
        .and_then(|failure| failure.rank))
}

fn ranks_for_large_gang(failed_rank: Option<u32>) -> Vec<u32> {
    let mut ranks = vec![0];
    ranks.extend(failed_rank.filter(|rank| *rank != 0));
    ranks
}

fn parse_ranks(list: &str) -> Result<Vec<u32>, Failure> {
    let ranks: Result<Vec<u32>, _> =
        list.split(',').take(RANK_LIST_LEN_MAX + 1).map(str::parse).collect();
    let invalid_list = || Failure::usage(format!("invalid rank list {list:?}"), "write 0,3 or all");
    match ranks {
        Ok(ranks) if ranks.len() <= RANK_LIST_LEN_MAX => Ok(ranks),
        Ok(_) | Err(_) => Err(invalid_list()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_gang_shows_rank_zero_and_the_failed_rank() {
        assert_eq!(ranks_for_large_gang(None), [0]);
        assert_eq!(ranks_for_large_gang(Some(0)), [0]);
        assert_eq!(ranks_for_large_gang(Some(7)), [0, 7]);
    }

    #[test]
    fn rank_list_accepts_only_comma_separated_numbers() {
        assert_eq!(parse_ranks("0,3").unwrap(), [0, 3]);
        for invalid_list in ["", "x", "0,", "-1", &vec!["1"; RANK_LIST_LEN_MAX + 1].join(",")] {
            assert_eq!(
                parse_ranks(invalid_list).unwrap_err().exit_code,
                exit::USAGE,
                "{invalid_list}"
            );
        }
    }
}
