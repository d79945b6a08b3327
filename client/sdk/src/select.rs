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

/// The maximum number of jobs that one command may select.
const JOBS_MAX: usize = 10_000;
/// The largest `N` in the selector `@N`.
const RECENT_POSITION_MAX: u32 = 1_000;

/// A reference to a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobRef {
    /// The job with this id.
    Id(u64),
    /// One of the user's recent jobs: 1 is the newest, 2 is the one before it, and so on.
    Recent(u32),
    /// The user's own newest job with this name. Jobs that are not archived take precedence.
    Name(String),
}

/// A parsed selector of a job, or of some of its tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    /// The job.
    pub job: JobRef,
    /// The selected tasks. Empty means all tasks.
    pub tasks: Vec<TaskRange>,
    /// Whether the selector names the best trial of a search.
    pub is_best: bool,
}

/// A selector whose job has been resolved to an id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelectedJob {
    /// The id of the job.
    pub job: u64,
    /// The selected tasks. Empty means all tasks.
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
    /// The job's id, for a `command` that accepts only whole jobs.
    ///
    /// # Errors
    /// If tasks are selected.
    pub fn whole_job_id(&self, command: &str) -> Result<u64, Error> {
        if self.tasks.is_empty() {
            Ok(self.job)
        } else {
            let message = format!("{command} takes whole jobs, not {self}");
            Err(Error::invalid(message, format!("yard {command} {}", self.job)))
        }
    }

    /// The index of the single selected task, or `None` if the whole job is selected.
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

/// Parses a selector.
///
/// # Errors
/// If the text is not a selector.
pub fn parse(text: &str) -> Result<Selector, Error> {
    let invalid_selector_error = || {
        let fix = "write an id (812), tasks (812[3-7]), `last`, `@2`, or a name";
        Error::invalid(format!("invalid job reference {text:?}"), fix)
    };
    let invalid_tasks_error = || {
        let fix = format!(
            "write tasks as 812[3] or 812[0,3-7], with at most {SPEC_ENTRIES_MAX} ascending ranges \
             and indices below {ARRAY_TASKS_MAX}"
        );
        Error::invalid(format!("invalid job reference {text:?}"), fix)
    };
    let (text, is_best) = strip_best(text);
    let (job_text, tasks) = match text.split_once('[').filter(|_| !is_best) {
        Some((job_text, rest)) => {
            let list = rest.strip_suffix(']').ok_or_else(invalid_selector_error)?;
            (job_text, parse_ranges(list).ok_or_else(invalid_tasks_error)?)
        }
        None => (text, Vec::new()),
    };
    let is_id = !job_text.is_empty() && job_text.bytes().all(|byte| byte.is_ascii_digit());
    let job = if is_id {
        JobRef::Id(job_text.parse().map_err(|_| invalid_selector_error())?)
    } else if job_text == "last" {
        JobRef::Recent(1)
    } else if let Some(position) = job_text.strip_prefix('@') {
        let position =
            position.parse().ok().filter(|position| (1..=RECENT_POSITION_MAX).contains(position));
        JobRef::Recent(position.ok_or_else(invalid_selector_error)?)
    } else if is_name(job_text) {
        JobRef::Name(job_text.into())
    } else {
        return Err(invalid_selector_error());
    };
    Ok(Selector { job, tasks, is_best })
}

/// Parses task ranges such as `3`, `3-7` and `0,3-7`.
fn parse_ranges(text: &str) -> Option<Vec<TaskRange>> {
    let parse_range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let parse_index = |text: &str| {
            let is_all_digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            text.parse::<u32>().ok().filter(|index| is_all_digits && *index < ARRAY_TASKS_MAX)
        };
        let first = parse_index(first)?;
        let last = parse_index(last)?;
        (first <= last).then(|| TaskRange::between(first, last + 1))
    };
    let task_ranges: Option<Vec<TaskRange>> =
        text.split(',').take(SPEC_ENTRIES_MAX).map(parse_range).collect();
    task_ranges.filter(|_| text.split(',').count() <= SPEC_ENTRIES_MAX)
}

/// Parses lists of selectors. `-` stands for the list that `read_job_list` returns, which the CLI
/// reads from standard input.
///
/// # Errors
/// If a selector is invalid, there are too many, or `read_job_list` fails.
pub fn parse_all(
    texts: &[String],
    read_job_list: impl FnOnce() -> Result<String, Error>,
) -> Result<Vec<Selector>, Error> {
    let list_for_dash =
        if texts.iter().any(|text| text == "-") { read_job_list()? } else { String::new() };
    let mut selectors = Vec::new();
    for text in texts {
        if text.trim().is_empty() {
            // A blank argument is an error, not an empty list. Parsing it returns that error.
            parse(text)?;
        }
        for selector_text in split_selectors(if text == "-" { &list_for_dash } else { text }) {
            selectors.push(parse(selector_text)?);
        }
    }
    if selectors.len() > JOBS_MAX {
        return Err(Error::invalid(
            format!("cannot select more than {JOBS_MAX} jobs"),
            "select fewer jobs at a time",
        ));
    }
    Ok(selectors)
}

/// Splits a list of selectors at white space and commas, except for the commas in task ranges.
#[must_use]
pub fn split_selectors(list: &str) -> Vec<&str> {
    let mut is_in_brackets = false;
    let is_separator = |c: char| {
        match c {
            '[' => is_in_brackets = true,
            // An unclosed bracket does not affect the next line.
            ']' | '\n' => is_in_brackets = false,
            _ => {}
        }
        c.is_whitespace() || (c == ',' && !is_in_brackets)
    };
    list.split(is_separator).filter(|selector| !selector.is_empty()).collect()
}

/// Finds the jobs that selectors name.
///
/// # Errors
/// If a selector is invalid, or no job matches it.
pub async fn resolve(cluster: &Cluster, texts: &[String]) -> Result<Vec<SelectedJob>, Error> {
    // This function supplies the jobs for the selector `-`. In `yard`, it reads standard input.
    let read_job_list = cluster.options.job_list;
    let selectors = parse_all(texts, read_job_list)?;
    let mut selected_jobs = Vec::new();
    for selector in selectors {
        let job_id = match &selector.job {
            JobRef::Id(id) => *id,
            JobRef::Recent(position) => recent_job_id(cluster, *position).await?,
            JobRef::Name(name) => newest_job_id_by_name(cluster, name).await?,
        };
        selected_jobs.push(if selector.is_best {
            best_trial(cluster, job_id).await?
        } else {
            SelectedJob { job: job_id, tasks: selector.tasks }
        });
    }
    Ok(selected_jobs)
}

/// Finds the one job that a selector names.
///
/// # Errors
/// If the selector is invalid, or does not match exactly one job.
pub async fn resolve_one(cluster: &Cluster, text: &str) -> Result<SelectedJob, Error> {
    let mut selected_jobs = resolve(cluster, &[text.to_string()]).await?;
    match (selected_jobs.pop(), selected_jobs.is_empty()) {
        (Some(selected_job), true) => Ok(selected_job),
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
    let best = view::search::best_trial(&search).ok_or_else(|| {
        let message =
            format!("no trial of job {job_id} has succeeded with a finite {}", search.metric);
        Error::new(ErrorKind::NotFound, message, format!("list the trials: yard results {job_id}"))
    })?;
    if details.job.is_some_and(|job| job.ended.is_none()) {
        cluster.emit_note(format!(
            "job {job_id} has not finished; trial {} is the best so far",
            best.task
        ));
    }
    if best.job_id != job_id {
        cluster.emit_note(format!(
            "the best trial ran in job {}, which job {job_id} extends",
            best.job_id
        ));
    }
    Ok(SelectedJob { job: best.job_id, tasks: vec![TaskRange::one(best.task)] })
}

/// The id of one of the user's recent jobs; `position` 1 is the newest.
async fn recent_job_id(cluster: &Cluster, position: u32) -> Result<u64, Error> {
    let request = v1::ListJobsRequest {
        page: Some(v1::Page { size: position, ..v1::Page::default() }),
        mine: true,
        newest_first: true,
        ..v1::ListJobsRequest::default()
    };
    let jobs = cluster.client.jobs(request).await?.jobs;
    let job = usize::try_from(position).ok().and_then(|position| jobs.get(position - 1));
    let not_found_error = || {
        let message = format!("job not found: only {} of your jobs are on record", jobs.len());
        Error::new(ErrorKind::NotFound, message, "list them: yard ls --all")
    };
    job.map(|job| job.id).ok_or_else(not_found_error)
}

async fn newest_job_id_by_name(cluster: &Cluster, name: &str) -> Result<u64, Error> {
    let mut warnings = Vec::new();
    for include_history in [false, true] {
        let request = v1::ListJobsRequest {
            page: Some(v1::Page { size: 1, ..v1::Page::default() }),
            name: name.to_string(),
            mine: true,
            history: include_history,
            newest_first: true,
            ..v1::ListJobsRequest::default()
        };
        let response = cluster.client.jobs(request).await?;
        if let Some(job) = response.jobs.first() {
            return Ok(job.id);
        }
        warnings = response.warnings;
    }
    warnings.insert(0, format!("there is no job of yours with the name {name}"));
    let fix = "select another user's job by its id: yard ls --all --all-users";
    Err(Error::new(ErrorKind::NotFound, warnings.join("; "), fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_and_describe(text: &str) -> String {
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
    fn valid_selectors_are_parsed_and_invalid_ones_are_rejected() {
        for (text, expected) in [
            ("812", "Id(812) "),
            ("812[3]", "Id(812) 3"),
            ("812[0,3-7]", "Id(812) 0,3-7"),
            ("last", "Recent(1) "),
            ("last[2]", "Recent(1) 2"),
            ("@2", "Recent(2) "),
            ("llama-ft", "Name(\"llama-ft\") "),
            ("7b", "Name(\"7b\") "),
        ] {
            assert_eq!(parse_and_describe(text), expected, "{text}");
        }
        for invalid_text in
            ["", "@0", "@x", "812[", "812[]", "812[7-3]", "812[-3]", "812]", "A b", "[3]", "-1"]
        {
            assert!(
                parse_and_describe(invalid_text).starts_with("Invalid "),
                "{invalid_text}: {}",
                parse_and_describe(invalid_text)
            );
        }
        assert!(parse_and_describe(&"9".repeat(30)).starts_with("Invalid "), "too large for an id");
    }

    #[test]
    fn a_dash_stands_for_standard_input() {
        let texts = ["8".to_string(), "-".into()];
        let selectors = parse_all(&texts, || Ok("9\n10[2]\n\nname\n".into())).unwrap();
        assert_eq!(selectors.len(), 4);
        let list = "9,10[0,3-7], 11\r\n12\t13,\n";
        let selectors = parse_all(&texts, || Ok(list.into())).unwrap();
        let ids: Vec<_> = selectors.iter().map(|selector| selector.job.clone()).collect();
        assert_eq!(ids, [8, 9, 10, 11, 12, 13].map(JobRef::Id));
        assert_eq!(selectors[2].tasks.len(), 2);
        assert_eq!(parse_all(&["8,9".to_string()], || Ok(String::new())).unwrap().len(), 2);
        assert!(parse_all(&[String::new()], || Ok(String::new())).is_err());
        let panicking_list_reader = || panic!("standard input must not be read");
        assert_eq!(parse_all(&texts[..1], panicking_list_reader).unwrap().len(), 1);
    }

    #[test]
    fn selected_job_displays_in_selector_syntax() {
        let several_tasks = SelectedJob { job: 8, tasks: parse_ranges("0,3-7").unwrap() };
        assert_eq!(several_tasks.to_string(), "8[0,3-7]");
        assert!(several_tasks.only_task().is_err());
        let single_task = SelectedJob { job: 8, tasks: parse_ranges("3").unwrap() };
        assert_eq!(single_task.only_task(), Ok(Some(3)));
    }
}
