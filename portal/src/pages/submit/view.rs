//! Renders the job editor. Each problem is shown next to its input in the form, or with its line
//! of the YAML.

use super::{Content, EditorQuery, START_AS_WRITTEN, author_key};
use crate::actions::Outcome;
use crate::app::{App, AuthenticatedUser};
use crate::cloning::EditableClone;
use crate::error::{Problem, Result, WebError};
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{banner, radios, with_inline_code};
use crate::job_file::form::{FormValues, Input, InputKind, OTHER_FIELDS, SECTIONS, WITHOUT_SHELL};
use crate::job_file::schema;
use crate::{python, queries, sign_in};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use maud::{Markup, html};
use yard_common::Diagnostic;
use yard_common::spec::problem::escaped_excerpt;
use yard_present::output::Tone;

/// A text area grows with its content up to this number of rows.
const ROWS_MAX: usize = 24;
const LIMITS: [&str; 2] = ["resources.memory", "time_limit"];

pub(super) struct EditorPage {
    pub(super) query: EditorQuery,
    pub(super) clone: Option<EditableClone>,
    pub(super) content: Content,
    /// The name of the posted choice of a clone's start.
    pub(super) start: Option<String>,
    /// The result of the posted action. `None` for a page that was opened by its URL.
    pub(super) result: Option<Result<Outcome>>,
}

impl EditorPage {
    pub(super) async fn respond(self, user: &AuthenticatedUser) -> Response {
        let error = self.result.as_ref().and_then(|result| result.as_ref().err());
        let problems = error.map_or(&[][..], |error| &error.problems);
        let is_yaml = matches!(self.content, Content::Yaml(_));
        let suggestions = if is_yaml {
            html! {}
        } else {
            render_suggestions(user).await
        };
        let body = html! {
            // The Enter key presses a form's first button, which must submit the job.
            button form="editor" hidden {}
            @if let Some(clone) = &self.clone {
                (render_clone_notes(clone, &self.query, &user.user.name))
            }
            div #draft .banner.warn.row hidden {
                span.grow role="status" {}
                button type="button" { "Discard draft" }
            }
            @match &self.result {
                Some(Ok(outcome)) if !outcome.message.is_empty() => {
                    (banner(Tone::Good, &outcome.message))
                },
                Some(Err(error)) if error.problems.is_empty() => {
                    (banner(Tone::Bad, &error.message_with_fix()))
                },
                Some(Err(_)) => {
                    (banner(Tone::Bad, "The job was not submitted. Correct the problems below."))
                },
                Some(Ok(_)) | None => {},
            }
            form #editor .stack method="post" action=(self.query.url())
                data-posted[self.result.is_some()] {
                input type="hidden" name="author" value=(author_key(user));
                @let revision = self.clone.as_ref().map_or(0, |clone| clone.original.revision);
                input type="hidden" name="revision" value=(revision);
                input type="hidden" name="mode" value=(if is_yaml { "yaml" } else { "form" });
                (self.render_start_choices())
                nav.tabs aria-label="Editor" {
                    button name="action" value="form"
                        aria-current=[(!is_yaml).then_some("page")] { "Form" }
                    button name="action" value="yaml"
                        aria-current=[is_yaml.then_some("page")] { "YAML" }
                }
                @match &self.content {
                    Content::Yaml(text) => (render_yaml_tab(text, problems)),
                    Content::Form { values, commented_yaml } => {
                        @let clone = self.clone.as_ref();
                        (FormTab { values, problems, clone }.render(commented_yaml))
                    },
                }
                div.row.editor-actions {
                    button.primary { "Submit job" }
                    button name="action" value="check" { "Validate" }
                    @if let Content::Form { commented_yaml, .. } = &self.content {
                        span #comments-warning hidden[commented_yaml.is_empty()] {
                            "A change in the form removes your YAML's comments. To keep them, edit \
                             in the YAML tab."
                        }
                    }
                }
            }
            (suggestions)
        };
        let title = match self.query.clone {
            Some(job_id) => format!("Clone of job {job_id}"),
            None => "New job".into(),
        };
        Page { refresh_interval: RefreshInterval::Never, ..Page::new(title, body) }.respond(user)
    }

    fn render_start_choices(&self) -> Markup {
        let choices = self.clone.iter().flat_map(|clone| &clone.start_choices);
        let mut options: Vec<_> = choices.map(|it| (it.name, it.description.as_str())).collect();
        let Some(&(default, _)) = options.first() else { return html! {} };
        options.push((START_AS_WRITTEN, "use the checkpoint field as written"));
        let posted = self.start.as_deref().filter(|start| options.iter().any(|it| it.0 == *start));
        html! { div.card { (radios("Start", "start", posted.unwrap_or(default), &options)) } }
    }
}

/// The sign-in page for a job that was posted without a session. The editor's script keeps a draft
/// of the job in the browser. For browsers without JavaScript, this page shows the job file, so
/// that the user can copy it.
pub(super) fn sign_in_page(
    app: &App,
    editor_url: &str,
    error: &WebError,
    job_file: Option<String>,
) -> Response {
    let message = format!(
        "The job was not submitted: {}. Sign in to return to the editor.",
        error.message_with_fix()
    );
    let notice = html! {
        (banner(Tone::Plain, &message))
        @if let Some(text) = job_file { noscript { label {
            span { "Copy your job file first, and paste it into the YAML tab" }
            textarea readonly rows="8" { "\n" (text) }
        } } }
    };
    (StatusCode::UNAUTHORIZED, sign_in::page_with_notice(app, editor_url, notice)).into_response()
}

pub(super) fn render_problems_with_lines(text: &str, problems: &[Problem]) -> Markup {
    html! {
        @for problem in problems { div {
            (render_line_button(text, problem.line, problem.column))
            (render_problem(problem, /* input */ ""))
        } }
    }
}

pub(super) fn render_lint_warnings(text: &str, warnings: &[Diagnostic]) -> Markup {
    html! {
        p.valid { "No errors. Validate also checks names and limits in the cluster." }
        @for Diagnostic { at, message, fix, .. } in warnings { div {
            (render_line_button(text, at.line as usize, at.column as usize))
            p.problem.warning {
                "Warning: " (with_inline_code(message))
                span { (with_inline_code(fix)) }
            }
        } }
    }
}

fn render_line_button(text: &str, line: usize, column: usize) -> Markup {
    // A syntax error may be found only after the last line.
    let line = line.min(text.lines().count());
    html! {
        // An unknown line has the number 0.
        @if let Some(source) = line.checked_sub(1).and_then(|index| text.lines().nth(index)) {
            button.line type="button" data-line=(line) data-column=(column) {
                "Line " (line) ": " (escaped_excerpt(source.trim()))
            }
        }
    }
}

/// Next to the `input` for exactly its field, a problem is named by that input's label alone.
fn render_problem(Problem { code, field, message, fix, .. }: &Problem, input: &str) -> Markup {
    html! {
        p.problem {
            @if !field.is_empty() && field != input { code { (field) } ": " }
            (with_inline_code(message))
            @if !code.is_empty() { " (" (code) ")" }
            span { (with_inline_code(fix)) }
        }
    }
}

fn render_clone_notes(clone: &EditableClone, query: &EditorQuery, user_name: &str) -> Markup {
    let job = &clone.original;
    let is_whole_job = query.task.is_none() && !query.failed;
    html! {
        section #clone .card aria-label="About this clone" {
            @if let [scope, others @ ..] = &clone.notes[..] {
                p { (with_inline_code(scope)) }
                details open[job.owner != user_name] {
                    summary { "Owner, code and other inherited settings" }
                    ul { @for note in others { li { (with_inline_code(note)) } } }
                }
            }
            div.row {
                a href={ "jobs/" (job.id) } { "Open job " (job.id) }
                @if job.is_array && !is_whole_job {
                    button form="editor" name="action" value="clone_all" { "Clone all tasks" }
                }
                @if clone.has_unfinished_work && !query.failed {
                    button form="editor" name="action" value="clone_failed" {
                        "Clone the unfinished work"
                    }
                }
            }
        }
    }
}

/// The `datalist` elements from which the form's inputs suggest names.
async fn render_suggestions(user: &AuthenticatedUser) -> Markup {
    // Errors are ignored: without suggestions, the form still works and keeps the user's input.
    let (workspaces, queues, pools) =
        tokio::join!(queries::workspaces(user), queries::queues(user), queries::pools(user));
    let suggestions: [(&str, Vec<String>); 4] = [
        ("workspace", workspaces.into_iter().flatten().map(|workspace| workspace.name).collect()),
        ("queue", queues.into_iter().flatten().map(|queue| queue.name).collect()),
        ("pool", pools.into_iter().flatten().map(|pool| pool.name).collect()),
        ("launch", schema::launcher_names()),
    ];
    html! {
        @for (path, names) in suggestions {
            datalist id={ "list-" (path) } { @for name in names { option value=(name) {} } }
        }
    }
}

fn render_yaml_tab(text: &str, problems: &[Problem]) -> Markup {
    html! {
        div.card.yaml-tab {
            // This class makes `completion.js` add auto-completion to the text area.
            div.completing {
                label for="spec" { span { "Job file" } }
                // HTML parsers drop one leading newline in a `textarea`. Add one, so that a leading
                // newline of the job file survives.
                textarea #spec name="spec" rows=(ROWS_MAX) wrap="off" spellcheck="false"
                    autocapitalize="off" aria-describedby="problems"
                    aria-invalid=(!problems.is_empty()) { "\n" (text) }
            }
            div #problems .stack aria-live="polite" { (render_problems_with_lines(text, problems)) }
        }
    }
}

struct FormTab<'a> {
    values: &'a FormValues,
    problems: &'a [Problem],
    clone: Option<&'a EditableClone>,
}

impl FormTab<'_> {
    fn render(&self, commented_yaml: &str) -> Markup {
        html! {
            input type="hidden" name="commented_yaml" value=(commented_yaml);
            @for section in &SECTIONS {
                @let inputs = self.render_inputs(section.inputs);
                @if section.title.is_empty() { div.card { (inputs) } } @else {
                    @let is_open =
                        section.inputs.iter().any(|input| self.has_value_or_problem(input.path));
                    details.card open[is_open] {
                        summary { (section.title) }
                        (inputs)
                    }
                }
            }
            details.card open[self.has_value_or_problem(OTHER_FIELDS)] {
                summary { "Other fields" }
                // This class makes `completion.js` add auto-completion to the text area.
                div.completing {
                    @let label = "Any other job fields, as YAML";
                    @let placeholder = "";
                    (self.render_control(OTHER_FIELDS, label, placeholder, /* is_multiline */ true))
                }
            }
        }
    }

    /// A clone begins with the limits that its original may have exceeded. The command of a
    /// function's job is folded at the end.
    fn render_inputs(&self, inputs: &[Input]) -> Markup {
        let is_first = |input: &&Input| self.clone.is_some() && LIMITS.contains(&input.path);
        let is_folded = |input: &&Input| {
            input.path == "command" && self.clone.is_some_and(|clone| clone.is_function)
        };
        let others = inputs.iter().filter(|input| !is_first(input) && !is_folded(input));
        html! {
            div.inputs {
                @for input in inputs.iter().filter(is_first).chain(others) {
                    (self.render_input(input))
                }
                @for input in inputs.iter().filter(is_folded) {
                    @let is_invalid = self.problems_at(input.path).next().is_some();
                    details #launcher .full-row open[is_invalid] {
                        summary { (python::LAUNCHER_TITLE) }
                        (self.render_input(input))
                    }
                }
            }
        }
    }

    fn problems_at<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Problem> {
        self.problems.iter().filter(move |problem| self.values.input_of(problem) == name)
    }

    fn has_value_or_problem(&self, name: &str) -> bool {
        !self.values.get(name).is_empty() || self.problems_at(name).next().is_some()
    }

    fn render_input(&self, Input { path, label, placeholder, kind }: &Input) -> Markup {
        let is_multiline = !matches!(kind, InputKind::SingleLine);
        html! {
            div.full-row[matches!(kind, InputKind::Command)] {
                (self.render_control(path, label, placeholder, is_multiline))
                @match kind {
                    InputKind::Command => label.checkbox {
                        input type="checkbox" name=(WITHOUT_SHELL) value="true"
                            checked[!self.values.get(WITHOUT_SHELL).is_empty()];
                        span { "Run as an argument list, without a shell" }
                    },
                    InputKind::Lines(format) => p.hint id={ "hint-" (path) } {
                        "One per line: " (with_inline_code(format.syntax))
                    },
                    InputKind::SingleLine => {},
                }
            }
        }
    }

    /// A labeled input with its problems. Each invalid input gets `autofocus`, and the browser
    /// focuses the first of them.
    fn render_control(
        &self,
        name: &str,
        label: &str,
        placeholder: &str,
        is_multiline: bool,
    ) -> Markup {
        let id = format!("input-{name}");
        let value = self.values.get(name);
        let is_invalid = self.problems_at(name).next().is_some();
        let description_ids = format!("problems-{name} hint-{name}");
        html! {
            label for=(id) { span { (label) } }
            @if is_multiline {
                textarea id=(id) name=(name) rows=((value.lines().count() + 1).clamp(3, ROWS_MAX))
                    wrap=[(name == OTHER_FIELDS).then_some("off")] placeholder=(placeholder)
                    spellcheck="false" autocapitalize="off" aria-invalid=(is_invalid)
                    aria-describedby=(description_ids) autofocus[is_invalid] { "\n" (value) }
            } @else {
                input id=(id) name=(name) value=(value) placeholder=(placeholder)
                    list={ "list-" (name) } autocapitalize="off" aria-invalid=(is_invalid)
                    aria-describedby=(description_ids) autofocus[is_invalid];
            }
            div id={ "problems-" (name) } {
                @for problem in self.problems_at(name) { (render_problem(problem, name)) }
            }
        }
    }
}
