//! Renders the sentences of an explanation as HTML. Jobs, and the nodes, queues, pools and quotas
//! that the typed explanation names, become links. Commands become links, buttons or copyable code.

use super::commands::{self, DialogValues, JobSelector, copyable_command};
use crate::html;
use crate::input::encode_segment;
use crate::quotas;
use maud::{Markup, html};
use std::collections::BTreeMap;
use yard_present::view::report::Block;
use yard_proto::v1;
use yard_proto::v1::constraint::What as Constraint;

/// The objects that the sentences about one job may mention.
#[derive(Default)]
pub(super) struct Prose {
    job_id: u64,
    /// The URL of each node, and of each phrase such as `queue default`.
    url_by_name: BTreeMap<String, String>,
    /// The page's dialogs. Each pair is the `yard` subcommand that a dialog replaces, such as
    /// `retry`, and the dialog's action, such as `rerun`.
    dialogs: Vec<(&'static str, &'static str)>,
}

/// The first `len` bytes of a text, rendered as HTML.
struct Span {
    len: usize,
    markup: Markup,
}

impl Prose {
    pub(super) fn new(job: &v1::Job, explanation: &v1::Explanation) -> Prose {
        let mut prose = Prose { job_id: job.id, ..Prose::default() };
        prose.add_object("queue", &job.queue);
        prose.add_object("pool", &job.pool);
        prose
            .url_by_name
            .insert(format!("workspace {}", job.workspace), quotas::url(&job.workspace));
        prose.add_nodes(job.nodes_held.iter().chain(&job.spares_held));
        prose.add_nodes(explanation.failure.iter().map(|failure| &failure.node));
        if let Some(start) = &explanation.start {
            prose.add_nodes(&start.nodes);
            let reservation = format!("reservation {}", start.reservation);
            prose.url_by_name.insert(reservation, "reservations".into());
        }
        for constraint in explanation.constraints.iter().filter_map(|entry| entry.what.as_ref()) {
            prose.add_constraint(constraint);
        }
        if let Some(status) = &explanation.progress {
            prose.add_attempt_status(status);
        }
        prose
    }

    /// Makes the command `yard SUBCOMMAND` a button that opens the page's dialog for `action`.
    pub(super) fn add_dialog(&mut self, subcommand: &'static str, action: &'static str) {
        self.dialogs.push((subcommand, action));
    }

    pub(super) fn blocks(&self, blocks: &[Block]) -> Markup {
        html! {
            @for block in blocks {
                @match block {
                    Block::Statement(text) => p.statement { (self.sentence(text)) },
                    Block::Detail(text) | Block::Subdetail(text) => {
                        p.muted { (self.sentence(text)) }
                    }
                    Block::Item(text) => (self.item(text)),
                    Block::Log(text) => pre { (text) },
                    // Warnings are shown at the top of the page.
                    Block::Warning(_) => {}
                }
            }
        }
    }

    /// An item of a list. Its further lines elaborate the first.
    pub(super) fn item(&self, text: &str) -> Markup {
        html! {
            div.point {
                @for (index, line) in text.lines().enumerate() {
                    p.muted[index > 0] { (self.sentence(line.trim())) }
                }
            }
        }
    }

    /// Renders `text` with a capital first letter, unless it begins with a link, code, or a word
    /// that is not all lower-case letters, such as `n1`.
    pub(super) fn sentence(&self, text: &str) -> Markup {
        let first_word = text.split([' ', ':', ';', ',']).next().unwrap_or_default();
        let is_plain_word = first_word.chars().all(|c| c.is_ascii_lowercase());
        let mut markup = self.inline(text);
        // Markup such as a link begins with `<`, which has no capital.
        if is_plain_word && let Some(initial) = markup.0.get_mut(..1) {
            initial.make_ascii_uppercase();
        }
        markup
    }

    pub(super) fn inline(&self, text: &str) -> Markup {
        let mut output = String::new();
        let mut offset = 0;
        while offset < text.len() {
            let rest = &text[offset..];
            let span = self.special_span(&text[..offset], rest).unwrap_or_else(|| {
                let first_char_len = rest.chars().next().map_or(1, char::len_utf8);
                let len = leading_word(rest).len().max(first_char_len);
                Span { len, markup: html! { (rest[..len]) } }
            });
            output += &span.markup.0;
            offset += span.len;
        }
        maud::PreEscaped(output)
    }

    /// The code, command, timestamp or link with which `rest` begins, if any. `before` is the text
    /// that precedes `rest`.
    fn special_span(&self, before: &str, rest: &str) -> Option<Span> {
        if let Some((code, _)) = rest.strip_prefix('`').and_then(|rest| rest.split_once('`')) {
            let is_command = commands::leading_command(code) == Some(code);
            let markup = if is_command {
                self.command(code)
            } else {
                html! { code { (code) } }
            };
            return Some(Span { len: code.len() + 2, markup });
        }
        if let Some(command) = commands::leading_command(rest) {
            return Some(Span { len: command.len(), markup: self.command(command) });
        }
        timestamp_span(rest).or_else(|| job_span(before, rest)).or_else(|| self.name_span(rest))
    }

    fn command(&self, command: &str) -> Markup {
        if let Some(page) = commands::page_for(command, self.job_id) {
            return html::link(&page.url, &page.label);
        }
        let in_dialog = |(subcommand, action): &(&str, &'static str)| {
            Some((*action, commands::dialog_values(command, subcommand, self.job_id)?))
        };
        match self.dialogs.iter().find_map(in_dialog) {
            Some((action, DialogValues { memory, time_limit })) => html! {
                button.inline data-opens={ "jobs/" (self.job_id) "/" (action) }
                    data-memory=[memory] data-time-limit=[time_limit] {
                    (action)
                    @if let Some(value) = memory.or(time_limit) { " with " (value) }
                    @else { " the job" }
                }
            },
            None => copyable_command(command),
        }
    }

    /// A node's name, or a phrase of two words such as `queue default`.
    fn name_span(&self, rest: &str) -> Option<Span> {
        let first_word = leading_word(rest);
        let second_word = rest[first_word.len()..].strip_prefix(' ').map(leading_word);
        let phrase = second_word.map(|word| &rest[..first_word.len() + 1 + word.len()]);
        let link = |name: &str| {
            Some(Span { len: name.len(), markup: html::link(self.url_by_name.get(name)?, name) })
        };
        phrase.filter(|phrase| !phrase.ends_with(' ')).and_then(link).or_else(|| link(first_word))
    }

    fn add_object(&mut self, kind: &str, name: &str) {
        let url = format!("{kind}s/{}", encode_segment(name));
        self.url_by_name.insert(format!("{kind} {name}"), url);
    }

    fn add_nodes<'a>(&mut self, names: impl IntoIterator<Item = &'a String>) {
        // A name without letters could not be distinguished from a count.
        for name in names.into_iter().filter(|name| name.contains(char::is_alphabetic)) {
            self.url_by_name.insert(name.clone(), format!("nodes/{}", encode_segment(name)));
        }
    }

    fn add_constraint(&mut self, constraint: &Constraint) {
        match constraint {
            Constraint::Cordoned(list) => self.add_nodes(&list.nodes),
            Constraint::Avoided(list) => self.add_nodes(list.nodes.iter().map(|entry| &entry.node)),
            Constraint::Lacking(list) => self.add_nodes(list.nodes.iter().map(|entry| &entry.node)),
            Constraint::Repair(repair) => self.add_nodes(&repair.nodes),
            Constraint::Machines(list) => {
                list.waits.iter().for_each(|wait| self.add_object("pool", &wait.pool));
            }
            // These name only jobs, the job's own queue and workspace, or nothing.
            Constraint::Dependency(_)
            | Constraint::Claimed(_)
            | Constraint::HeldBy(_)
            | Constraint::Held(_)
            | Constraint::Suspended(_)
            | Constraint::NotBeforeClusterMs(_)
            | Constraint::BackoffClusterMs(_)
            | Constraint::QueueClosed(_)
            | Constraint::Throttle(_)
            | Constraint::Limit(_)
            | Constraint::Nodes(_)
            | Constraint::InDoubt(_)
            | Constraint::Position(_) => {}
        }
    }

    fn add_attempt_status(&mut self, status: &v1::ProgressReport) {
        let nodes_with_stalled_ranks = &status.silent_nodes;
        self.add_nodes(nodes_with_stalled_ranks);
        let unreachable_nodes = status.unheard.iter().flat_map(|unheard| &unheard.nodes);
        self.add_nodes(unreachable_nodes);
        self.add_nodes(status.preparing.iter().map(|step| &step.node));
        self.add_nodes(status.stuck.iter().map(|processes| &processes.node));
        self.add_nodes(status.late.iter().map(|export| &export.node));
        self.add_nodes(status.mounts.iter().map(|mount| &mount.node));
        let outliers = status.contrast.iter().flat_map(|contrast| &contrast.ranks);
        self.add_nodes(outliers.map(|rank| &rank.node));
        let hang_groups = status.hang.iter().flat_map(|hang| &hang.groups);
        self.add_nodes(hang_groups.map(|group| &group.node));
        let hang_culprit = status.hang.iter().flat_map(|hang| &hang.culprit);
        let straggler = status.straggler.iter().flat_map(|straggler| &straggler.culprit);
        self.add_nodes(hang_culprit.chain(straggler).map(|culprit| &culprit.node));
    }
}

/// The word, name or path with which `text` begins, without the period that ends a sentence.
fn leading_word(text: &str) -> &str {
    let is_separator = |c: char| !c.is_alphanumeric() && !"-_./".contains(c);
    text.split(is_separator).next().unwrap_or_default().trim_end_matches('.')
}

/// A link for the `8` or `8[6]` with which `rest` begins, if the word `job` precedes it.
fn job_span(before: &str, rest: &str) -> Option<Span> {
    let selector = rest.split([' ', ',', ';', ':', ')', '.']).next()?;
    let job = JobSelector::parse(selector).filter(|_| before.ends_with("job "))?;
    Some(Span { len: selector.len(), markup: html::link(&job.summary_url(), selector) })
}

/// An RFC 3339 timestamp in UTC, which the browser shows in its time zone.
fn timestamp_span(rest: &str) -> Option<Span> {
    const PATTERN: &str = "0000-00-00T00:00:00Z";
    let timestamp = rest.get(..PATTERN.len())?;
    let shape = timestamp.chars().map(|c| if c.is_ascii_digit() { '0' } else { c });
    let is_valid = shape.eq(PATTERN.chars())
        && yard_common::spec::time::Time::parse(
            timestamp,
            yard_common::spec::time::Direction::Past,
        )
        .is_ok();
    let markup = html! { time datetime=(timestamp) { (timestamp) } };
    is_valid.then_some(Span { len: PATTERN.len(), markup })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(text: &str) -> String {
        let nodes_held = vec!["n1".into()];
        let job = v1::Job { id: 8, queue: "gpu".into(), nodes_held, ..Default::default() };
        let mut prose = Prose::new(&job, &v1::Explanation::default());
        prose.add_dialog("release", "release");
        prose.sentence(text).into_string().replace('"', "'")
    }

    #[test]
    fn jobs_are_linked_but_equal_counts_are_not() {
        assert_eq!(render("job 3 has 3 nodes"), "Job <a href='jobs/3'>3</a> has 3 nodes");
        assert_eq!(render("job 7[2], é"), "Job <a href='jobs/7?task=2'>7[2]</a>, é");
    }

    #[test]
    fn only_whole_names_are_linked() {
        assert_eq!(
            render("n1: n10 and /n1 are in queue gpu."),
            "<a href='nodes/n1'>n1</a>: n10 and /n1 are in <a href='queues/gpu'>queue gpu</a>."
        );
    }

    #[test]
    fn commands_become_links_buttons_or_code() {
        assert_eq!(render("see yard logs"), "See <a href='jobs/8/logs'>the logs of job 8</a>");
        assert!(render("`yard release` if it is held").contains("data-opens='jobs/8/release'"));
        assert!(render("run `yard resume`").contains("<code>yard resume</code><button"));
    }

    #[test]
    fn text_is_escaped_and_times_are_marked() {
        assert_eq!(render("<b> `<i>` `"), "&lt;b&gt; <code>&lt;i&gt;</code> `");
        assert!(render("since 2027-01-31T10:00:00Z").contains("<time datetime="));
        assert!(!render("since 2027-99-31T10:00:00Z").contains("<time"));
    }
}
