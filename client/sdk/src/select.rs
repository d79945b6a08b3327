//! Job selectors: `812`, `812[3-7]`, `812:best`, `last`, `@2`, a name, `-`.

use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use std::fmt;
use yard_common::id::TaskRange;
use yard_common::limits::{ARRAY_TASKS_MAX, SPEC_ENTRIES_MAX};
use yard_common::name::is_name;
use yard_common::spec::producer::strip_best;
use yard_present::view;
use yard_proto::v1;

/// Jobs that one command line may name.
const JOBS_MAX: usize = 10_000;
/// How far back `@2` and names reach.
const RECENT_MAX: u32 = 1_000;

/// Which job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobRef {
    /// By id.
    Id(u64),
    /// The user's last one is 1, the one before it 2.
    Recent(u32),
    /// The user's newest one of this name.
    Name(String),
}

/// A job, or tasks of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    /// The job.
    pub job: JobRef,
    /// Empty: all tasks.
    pub tasks: Vec<TaskRange>,
    /// Whether it names the best trial of a search.
    pub is_best: bool,
}

/// A job that exists, or tasks of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelectedJob {
    /// The id of the job.
    pub job: u64,
    /// Empty: all tasks.
    pub tasks: Vec<TaskRange>,
}

impl fmt::Display for SelectedJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.job)?;
        if !self.tasks.is_empty() {
            let ranges: Vec<String> = self.tasks.iter().map(TaskRange::to_string).collect();
            write!(f, "[{}]", ranges.join(","))?;
        }
        Ok(())
    }
}

impl SelectedJob {
    /// The job, for commands that know whole jobs only.
    ///
    /// # Errors
    /// If tasks are selected.
    pub fn whole(&self, command: &str) -> Result<u64, Error> {
        if self.tasks.is_empty() {
            Ok(self.job)
        } else {
            let message = format!("{command} takes whole jobs, not {self}");
            Err(Error::invalid(message, format!("yard {command} {}", self.job)))
        }
    }

    /// The one task that is meant; `None`: the job as a whole.
    ///
    /// # Errors
    /// If several tasks are selected.
    pub fn only_task(&self) -> Result<Option<u32>, Error> {
        match self.tasks.as_slice() {
            [] => Ok(None),
            [range] if range.len == 1 => Ok(Some(range.first)),
            _ => {
                Err(Error::invalid(format!("{self} selects more than one task"), "select one task"))
            }
        }
    }
}

/// Reads a selector.
///
/// # Errors
/// If the text is not a selector.
pub fn parse(text: &str) -> Result<Selector, Error> {
    let bad = || {
        let fix = "write an id (812), tasks (812[3-7]), `last`, `@2`, or a name";
        Error::invalid(format!("invalid job reference {text:?}"), fix)
    };
    let bad_tasks = || {
        let fix = format!(
            "write tasks as 812[3] or 812[0,3-7], with at most {SPEC_ENTRIES_MAX} ascending ranges \
             and indices below {ARRAY_TASKS_MAX}"
        );
        Error::invalid(format!("invalid job reference {text:?}"), fix)
    };
    let (text, is_best) = strip_best(text);
    let (head, tasks) = match text.split_once('[').filter(|_| !is_best) {
        Some((head, rest)) => {
            let list = rest.strip_suffix(']').ok_or_else(bad)?;
            (head, ranges(list).ok_or_else(bad_tasks)?)
        }
        None => (text, Vec::new()),
    };
    let digits = !head.is_empty() && head.bytes().all(|b| b.is_ascii_digit());
    let job = if digits {
        JobRef::Id(head.parse().map_err(|_| bad())?)
    } else if head == "last" {
        JobRef::Recent(1)
    } else if let Some(count) = head.strip_prefix('@') {
        let count = count.parse().ok().filter(|count| (1..=RECENT_MAX).contains(count));
        JobRef::Recent(count.ok_or_else(bad)?)
    } else if is_name(head) {
        JobRef::Name(head.into())
    } else {
        return Err(bad());
    };
    Ok(Selector { job, tasks, is_best })
}

/// Reads `3`, `3-7`, `0,3-7`.
fn ranges(text: &str) -> Option<Vec<TaskRange>> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let number = |text: &str| {
            let plain = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
            text.parse::<u32>().ok().filter(|number| plain && *number < ARRAY_TASKS_MAX)
        };
        let first = number(first)?;
        let last = number(last)?;
        (first <= last).then(|| TaskRange::between(first, last + 1))
    };
    let found: Option<Vec<TaskRange>> = text.split(',').take(SPEC_ENTRIES_MAX).map(range).collect();
    found.filter(|_| text.split(',').count() <= SPEC_ENTRIES_MAX)
}

/// Parses lists of selectors; `-` stands for the list that `job_list` returns.
///
/// # Errors
/// If a selector is invalid, there are too many, or `job_list` fails.
pub fn parse_all(
    texts: &[String],
    job_list: impl FnOnce() -> Result<String, Error>,
) -> Result<Vec<Selector>, Error> {
    let listed = if texts.iter().any(|text| text == "-") { job_list()? } else { String::new() };
    let mut found = Vec::new();
    for text in texts {
        if text.trim().is_empty() {
            parse(text)?;
        }
        for name in names(if text == "-" { &listed } else { text }) {
            found.push(parse(name)?);
        }
    }
    if found.len() > JOBS_MAX {
        return Err(Error::invalid(
            format!("cannot select more than {JOBS_MAX} jobs"),
            "select fewer jobs at a time",
        ));
    }
    Ok(found)
}

/// The names of a list: a line, a space or a comma ends one, but for a comma between tasks.
fn names(list: &str) -> Vec<&str> {
    let mut in_tasks = false;
    let ends = |c: char| {
        in_tasks = (in_tasks || c == '[') && c != ']' && c != '\n';
        c.is_whitespace() || c == ',' && !in_tasks
    };
    list.split(ends).filter(|name| !name.is_empty()).collect()
}

/// Finds the jobs that selectors name.
///
/// # Errors
/// If a selector is invalid, or no job matches it.
pub async fn resolve(cluster: &Cluster, texts: &[String]) -> Result<Vec<SelectedJob>, Error> {
    let selectors = parse_all(texts, cluster.options.job_list)?;
    let mut chosen = Vec::new();
    for selector in selectors {
        let job = match &selector.job {
            JobRef::Id(id) => *id,
            JobRef::Recent(count) => recent(cluster, *count).await?,
            JobRef::Name(name) => newest_named(cluster, name).await?,
        };
        chosen.push(if selector.is_best {
            best_trial(cluster, job).await?
        } else {
            SelectedJob { job, tasks: selector.tasks }
        });
    }
    Ok(chosen)
}

/// Finds the one job that a selector names.
///
/// # Errors
/// If the selector is invalid, or does not match exactly one job.
pub async fn resolve_one(cluster: &Cluster, text: &str) -> Result<SelectedJob, Error> {
    let mut chosen = resolve(cluster, &[text.to_string()]).await?;
    match (chosen.pop(), chosen.is_empty()) {
        (Some(one), true) => Ok(one),
        _ => Err(Error::invalid("this command takes exactly one job", "give one job id or name")),
    }
}

async fn best_trial(cluster: &Cluster, job_id: u64) -> Result<SelectedJob, Error> {
    let details = cluster.client.job(v1::GetJobRequest { job_id }).await?;
    let Some(search) = details.search else {
        let fix =
            format!("find a task with yard results {job_id} --sort METRIC, and name its index");
        return Err(Error::invalid(format!("job {job_id} is not a search"), fix));
    };
    let best = view::search::best(&search).ok_or_else(|| {
        let message =
            format!("no trial of job {job_id} has succeeded with a finite {}", search.metric);
        Error::new(ErrorKind::NotFound, message, format!("list the trials: yard results {job_id}"))
    })?;
    if details.job.is_some_and(|job| job.ended.is_none()) {
        cluster
            .note(format!("job {job_id} has not finished; trial {} is the best so far", best.task));
    }
    if best.job_id != job_id {
        cluster
            .note(format!("the best trial ran in job {}, which job {job_id} extends", best.job_id));
    }
    Ok(SelectedJob { job: best.job_id, tasks: vec![TaskRange::one(best.task)] })
}

async fn recent(cluster: &Cluster, count: u32) -> Result<u64, Error> {
    let request = v1::ListJobsRequest {
        page: Some(v1::Page { size: count, ..v1::Page::default() }),
        mine: true,
        newest_first: true,
        ..v1::ListJobsRequest::default()
    };
    let jobs = cluster.client.jobs(request).await?.jobs;
    let found = usize::try_from(count).ok().and_then(|count| jobs.get(count - 1));
    let missing = || {
        let message = format!("job not found: only {} of your jobs are on record", jobs.len());
        Error::new(ErrorKind::NotFound, message, "list them: yard ls --all")
    };
    found.map(|job| job.id).ok_or_else(missing)
}

async fn newest_named(cluster: &Cluster, name: &str) -> Result<u64, Error> {
    let mut warnings = Vec::new();
    // One's own job goes before one of somebody else.
    for (history, mine) in [(false, true), (false, false), (true, true), (true, false)] {
        let request = v1::ListJobsRequest {
            page: Some(v1::Page { size: 1, ..v1::Page::default() }),
            name: name.to_string(),
            mine,
            history,
            newest_first: true,
            ..v1::ListJobsRequest::default()
        };
        let answer = cluster.client.jobs(request).await?;
        if let Some(job) = answer.jobs.first() {
            return Ok(job.id);
        }
        warnings = answer.warnings;
    }
    warnings.insert(0, format!("there is no job with the name {name}"));
    Err(Error::new(ErrorKind::NotFound, warnings.join("; "), "list the jobs: yard ls --all"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> String {
        match parse(text) {
            Ok(Selector { job, tasks, .. }) => {
                let tasks: Vec<String> = tasks.iter().map(TaskRange::to_string).collect();
                format!("{job:?} {}", tasks.join(","))
            }
            Err(error) => format!("{:?} {}", error.kind, error.message),
        }
    }

    #[test]
    fn an_index_beyond_the_limit_is_rejected_with_that_limit() {
        let error = format!("{:?}", parse("train[3-4000000000]").unwrap_err());
        assert!(error.contains(&format!("indices below {ARRAY_TASKS_MAX}")), "{error}");
    }

    #[test]
    fn selectors_read_as_they_are_written() {
        for (text, meant) in [
            ("812", "Id(812) "),
            ("812[3]", "Id(812) 3"),
            ("812[0,3-7]", "Id(812) 0,3-7"),
            ("last", "Recent(1) "),
            ("last[2]", "Recent(1) 2"),
            ("@2", "Recent(2) "),
            ("llama-ft", "Name(\"llama-ft\") "),
            ("7b", "Name(\"7b\") "),
        ] {
            assert_eq!(shown(text), meant, "{text}");
        }
        for bad in
            ["", "@0", "@x", "812[", "812[]", "812[7-3]", "812[-3]", "812]", "A b", "[3]", "-1"]
        {
            assert!(shown(bad).starts_with("Invalid "), "{bad}: {}", shown(bad));
        }
        assert!(shown(&"9".repeat(30)).starts_with("Invalid "), "too large for an id");
    }

    #[test]
    fn a_dash_stands_for_standard_input() {
        let texts = ["8".to_string(), "-".into()];
        let found = parse_all(&texts, || Ok("9\n10[2]\n\nname\n".into())).unwrap();
        assert_eq!(found.len(), 4);
        let list = "9,10[0,3-7], 11\r\n12\t13,\n";
        let found = parse_all(&texts, || Ok(list.into())).unwrap();
        let ids: Vec<_> = found.iter().map(|one| one.job.clone()).collect();
        assert_eq!(ids, [8, 9, 10, 11, 12, 13].map(JobRef::Id));
        assert_eq!(found[2].tasks.len(), 2);
        assert_eq!(parse_all(&["8,9".to_string()], || Ok(String::new())).unwrap().len(), 2);
        assert!(parse_all(&[String::new()], || Ok(String::new())).is_err());
        let unread = || panic!("nobody asked for standard input");
        assert_eq!(parse_all(&texts[..1], unread).unwrap().len(), 1);
    }

    #[test]
    fn a_choice_displays_as_it_is_written() {
        let chosen = SelectedJob { job: 8, tasks: ranges("0,3-7").unwrap() };
        assert_eq!(chosen.to_string(), "8[0,3-7]");
        assert!(chosen.only_task().is_err());
        let one = SelectedJob { job: 8, tasks: ranges("3").unwrap() };
        assert_eq!(one.only_task(), Ok(Some(3)));
    }
}
