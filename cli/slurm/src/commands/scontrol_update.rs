//! `scontrol update`: changes a job's time limit, priority or limit on running tasks.

use super::scontrol::job_failure;
use crate::failure::Failure;
use crate::session::Session;
use crate::status;
use crate::syntax::job_id::JobRef;
use crate::syntax::time::TimeLimit;
use crate::syntax::{list, number};
use yard_proto::v1;

/// The requested changes.
#[derive(Debug, Default, PartialEq, Eq)]
struct Update {
    job_ids: Vec<u64>,
    time_limit: Option<LimitChange>,
    priority: Option<i32>,
    running_max: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LimitChange {
    Set(TimeLimit),
    AddMs(i64),
}

pub(super) async fn update(session: &Session, words: &[&str]) -> Result<(), Failure> {
    let update = parse(words)?;
    for job_id in update.job_ids {
        let data = status::get_job(session, job_id).await?;
        let data =
            data.ok_or_else(|| job_failure("Invalid job id specified", &job_id.to_string()))?;
        let new_limit_ms = |change| new_limit_ms(change, &data.job);
        let request = v1::AdjustRequest {
            job_id,
            time_limit_ms: update.time_limit.map(new_limit_ms).transpose()?,
            priority: update.priority,
            running_max: update.running_max,
            ..v1::AdjustRequest::default()
        };
        for warning in session.cluster.client.adjust(request).await?.warnings {
            session.program.warn(&yard_common::Diagnostic::from(&warning).to_string());
        }
    }
    Ok(())
}

pub(super) fn is_job_key(key: &str) -> bool {
    ["job", "jobid"].iter().any(|name| key.eq_ignore_ascii_case(name))
}

/// Parses settings, each of which is `KEY=VALUE` or `KEY VALUE`.
fn parse(words: &[&str]) -> Result<Update, Failure> {
    let mut update = Update::default();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let invalid =
            || Failure::plain(format!("Invalid input: {word}")).hint("see `scontrol --help`");
        let setting = word.split_once('=').or_else(|| Some((*word, *words.next()?)));
        let (key, value) = setting.ok_or_else(invalid)?;
        match key.to_ascii_lowercase().as_str() {
            key if is_job_key(key) => {
                for id in list(value) {
                    let job = JobRef::parse(id).ok_or_else(invalid)?;
                    if job.tasks.is_some() || job.step.is_some() || job.is_raw_task_id() {
                        return Err(Failure::error(format!("cannot update the task or step {id}"))
                            .hint("name the whole job or array"));
                    }
                    update.job_ids.push(job.job);
                }
            }
            key @ ("timelimit" | "timelimit+" | "timelimit-") => {
                let text = format!("{}{value}", key.trim_start_matches("timelimit"));
                update.time_limit = Some(parse_limit_change(&text).ok_or_else(invalid)?);
            }
            "nice" => {
                let nice = value.parse::<i32>().ok();
                update.priority = Some(nice.and_then(i32::checked_neg).ok_or_else(invalid)?);
            }
            "arraytaskthrottle" => update.running_max = Some(number(value).ok_or_else(invalid)?),
            _ => {
                return Err(Failure::error(format!("updating {key} is not supported"))
                    .hint("a job's TimeLimit, Nice and ArrayTaskThrottle can be updated")
                    .hint("for nodes and partitions, see `yard node drain` and `yard queue set`"));
            }
        }
    }
    if update.job_ids.is_empty() {
        return Err(Failure::plain("No valid entity in update command").hint("add JobId=JOB"));
    }
    Ok(update)
}

fn parse_limit_change(text: &str) -> Option<LimitChange> {
    let Some(amount) = text.strip_prefix(['+', '-']) else {
        return TimeLimit::parse(text).map(LimitChange::Set);
    };
    let amount_ms = i64::try_from(TimeLimit::parse(amount)?.to_ms()?).ok()?;
    Some(LimitChange::AddMs(if text.starts_with('-') { -amount_ms } else { amount_ms }))
}

/// The job's new time limit; 0 for none.
fn new_limit_ms(change: LimitChange, job: &v1::Job) -> Result<u64, Failure> {
    match change {
        LimitChange::Set(limit) => Ok(limit.to_ms().unwrap_or(0)),
        LimitChange::AddMs(added_ms) => {
            let limit_ms = job.time_limit_ms.and_then(|ms| ms.checked_add_signed(added_ms));
            limit_ms.filter(|limit_ms| *limit_ms > 0).ok_or_else(|| {
                let id = job.id;
                Failure::error(format!("job {id} has no time limit, or the change leaves no time"))
                    .hint("give the whole limit, as in TimeLimit=1:30:00")
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_limit_is_set_or_changed_and_never_removed_by_a_decrement() {
        let job = v1::Job { time_limit_ms: Some(600_000), ..v1::Job::default() };
        for (text, expected_minutes) in [
            ("job 7 TimeLimit=90", Some(90)),
            ("JobId=7 timelimit +5", Some(15)),
            ("JobId=7 TimeLimit-=5", Some(5)),
            ("JobId=7 TimeLimit=-10", None),
        ] {
            let update = parse(&Vec::from_iter(text.split(' '))).unwrap();
            let limit_ms = new_limit_ms(update.time_limit.unwrap(), &job).ok();
            assert_eq!(update.job_ids, [7]);
            assert_eq!(limit_ms.map(|ms| ms / 60_000), expected_minutes, "{text}");
        }
    }
}
