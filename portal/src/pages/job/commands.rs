//! The `yard` commands that an explanation suggests: where they are in a text, and which page of
//! the portal does the same.
//!
//! Coordinators send their advice as text, so a command is recognized by its syntax: it is in
//! backticks, or it extends to the next punctuation mark. If a command is recognized wrongly, only
//! the presentation of the text is affected.

use crate::input::{encode_segment, with_query};
use crate::pages::job_frame::job_url;
use maud::{Markup, html};

const PROGRAM: &str = "yard ";

/// A link to a page that shows the same as a command.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PageLink {
    pub(super) url: String,
    pub(super) label: String,
}

/// The values with which a dialog opens.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DialogValues<'a> {
    pub(super) memory: Option<&'a str>,
    pub(super) time_limit: Option<&'a str>,
}

/// `None` unless the job's dialog for `subcommand` can do the same as `command`.
pub(super) fn dialog_values<'a>(
    command: &'a str,
    subcommand: &str,
    job_id: u64,
) -> Option<DialogValues<'a>> {
    let mut words = command.split(' ').skip(1);
    words.next().filter(|word| *word == subcommand)?;
    // A hint may have a placeholder, such as `SIZE`.
    let is_amount = |word: &&str| word.starts_with(|c: char| c.is_ascii_digit());
    let mut values = DialogValues::default();
    while let Some(word) = words.next() {
        match word {
            // The dialog selects the unfinished work by default.
            "--failed" => {}
            "--memory" => values.memory = Some(words.next()?).filter(is_amount),
            "--time-limit" => values.time_limit = Some(words.next()?).filter(is_amount),
            _ if word.parse() == Ok(job_id) => {}
            _ => return None,
        }
    }
    Some(values)
}

/// A command to run in a terminal, with a button that copies it.
pub(in crate::pages) fn copyable_command(command: &str) -> Markup {
    html! {
        span.command {
            code { (command) }
            button type="button" data-copy-command aria-label={ "Copy " (command) } { "Copy" }
        }
    }
}

/// The command with which `text` begins, if any. The result never contains a character such as `;`
/// or `$`, with which a shell could run further commands.
pub(super) fn leading_command(text: &str) -> Option<&str> {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || " -_./:=+@%[]'".contains(c);
    let safe_text = text.split(|c| !is_safe(c)).next()?;
    // A period or a colon ends the command only if a space follows, since an argument may contain
    // either.
    let clause = safe_text.split(". ").next()?.split(": ").next()?;
    let command = clause.trim_end_matches([' ', '.', ':']);
    command.starts_with(PROGRAM).then_some(command)
}

/// The page that shows the same as `command`. A command without a job refers to `job_id`.
pub(super) fn page_for(command: &str, job_id: u64) -> Option<PageLink> {
    let words: Vec<&str> = command.split(' ').skip(1).collect();
    let link = |url: String, label: String| Some(PageLink { url, label });
    // A word without lower-case letters is a placeholder, such as `NODE`.
    let is_name = |word: &str| word.chars().any(char::is_lowercase);
    match words[..] {
        ["logs", ref arguments @ ..] => logs_page(arguments, job_id),
        ["why" | "show" | "results", selector] => {
            let job = JobSelector::parse(selector)?;
            link(job.summary_url(), job.name())
        }
        ["files", "cat", file] => {
            let (selector, path) = file.trim_matches('\'').split_once(':')?;
            let url = with_query(&JobSelector::parse(selector)?.url("/preview"), &[("path", path)]);
            link(url, path.into())
        }
        ["node", "ls"] => link("nodes".into(), "the node list".into()),
        ["node", "show", name] if is_name(name) => {
            link(format!("nodes/{}", encode_segment(name)), format!("the page of node {name}"))
        }
        [kind @ ("pool" | "queue"), "show", name] if is_name(name) => {
            link(format!("{kind}s/{}", encode_segment(name)), format!("the page of {kind} {name}"))
        }
        ["share", "ls"] => link("quotas".into(), "quotas and fair share".into()),
        _ => None,
    }
}

fn logs_page(arguments: &[&str], job_id: u64) -> Option<PageLink> {
    let job = match arguments.first().filter(|word| !word.starts_with('-')) {
        Some(selector) => JobSelector::parse(selector)?,
        None => JobSelector { job_id, task: None },
    };
    let attempt = arguments.iter().skip_while(|word| **word != "--attempt").nth(1);
    let stream = arguments.iter().find(|word| matches!(**word, "--stderr" | "--prepare"));
    let stream = stream.map_or("", |flag| flag.trim_start_matches('-'));
    let parameters = [("attempt", attempt.copied().unwrap_or_default()), ("stream", stream)];
    let url = with_query(&job.url("/logs"), &parameters);
    Some(PageLink { url, label: format!("the logs of {}", job.name()) })
}

/// A job or a task as commands name it: `8`, or `8[6]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct JobSelector {
    pub(super) job_id: u64,
    task: Option<u32>,
}

impl JobSelector {
    pub(super) fn parse(word: &str) -> Option<JobSelector> {
        let word = word.trim_matches('\'');
        let Some((job_id, task)) = word.split_once('[') else {
            return Some(JobSelector { job_id: word.parse().ok()?, task: None });
        };
        let task = Some(task.strip_suffix(']')?.parse().ok()?);
        Some(JobSelector { job_id: job_id.parse().ok()?, task })
    }

    pub(super) fn summary_url(self) -> String {
        self.url("")
    }

    fn url(self, tab_suffix: &str) -> String {
        job_url(self.job_id, tab_suffix, self.task)
    }

    fn name(self) -> String {
        self.task.map_or(format!("job {}", self.job_id), |task| format!("task {task}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dialog_replaces_only_the_options_that_it_has() {
        let values = |command| dialog_values(command, "retry", 8);
        let more_memory = DialogValues { memory: Some("2GiB"), time_limit: None };
        assert_eq!(values("yard retry 8 --failed --memory 2GiB"), Some(more_memory));
        assert_eq!(values("yard retry"), Some(DialogValues::default()));
        for command in ["yard retry 9", "yard retry 8 --code .", "yard retry --memory", "yard rm 8"]
        {
            assert_eq!(values(command), None, "{command}");
        }
    }

    #[test]
    fn a_command_ends_at_punctuation() {
        for (text, command) in [
            ("yard logs '8[6]' --stderr; or raise it", Some("yard logs '8[6]' --stderr")),
            ("yard doctor. They keep the machine", Some("yard doctor")),
            ("yard files get 8:model.pt (1GiB)", Some("yard files get 8:model.pt")),
            ("yard pool show for", Some("yard pool show for")),
            ("yard share ls.", Some("yard share ls")),
            ("yard ls $(reboot)", Some("yard ls")),
            ("yards", None),
            ("yard ", None),
        ] {
            assert_eq!(leading_command(text), command);
        }
    }

    #[test]
    fn commands_that_only_read_have_pages() {
        for (command, url) in [
            (
                "yard logs '8[6]' --stderr --attempt 2",
                Some("jobs/8/logs?task=6&attempt=2&stream=stderr"),
            ),
            ("yard logs", Some("jobs/3/logs")),
            ("yard why 7", Some("jobs/7")),
            ("yard files cat 7:results/a.txt", Some("jobs/7/preview?path=results%2Fa.txt")),
            ("yard why 'JOB[INDEX]'", None),
            ("yard pool show burst", Some("pools/burst")),
            ("yard node show NODE", None),
            ("yard pool set burst --max 4", None),
        ] {
            assert_eq!(page_for(command, 3).map(|page| page.url).as_deref(), url, "{command}");
        }
    }
}
