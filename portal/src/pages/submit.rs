//! `/submit`: submits a job from a form or from YAML, and shows each problem at its field or line.

use crate::actions::Outcome;
use crate::app::AuthenticatedUser;
use crate::error::{Problem, Result, WebError};
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{banner, with_inline_code};
use crate::input::{self, Query};
use crate::queries;
use crate::sessions::new_secret;
use crate::submit::{self, JobFile, Submission};
use axum::response::Response;
use bytes::Bytes;
use maud::{Markup, html};
use std::collections::BTreeMap;
use yard_common::spec::Draft;
use yard_present::output::{self, Tone};

/// For each input of the form: the path of its job field, its label and its placeholder.
const FORM_INPUTS: [[&str; 3]; 15] = [
    ["command", "Command", "python train.py --lr 3e-4"],
    ["name", "Name", "From the command"],
    ["image", "Container image", "The pool's, or none"],
    ["workdir", "Working directory", "A path on the nodes"],
    ["nodes", "Nodes", "1"],
    ["resources.gpus", "GPUs per node", "0; for example 8 or h100:8"],
    ["launch", "Launcher", "plain"],
    ["resources.cpus", "CPUs per node", "auto"],
    ["resources.memory", "Memory per node", "auto; for example 64GiB"],
    ["time_limit", "Time limit", "For example 12h"],
    ["workspace", "Workspace", "Your default"],
    ["queue", "Queue", "default"],
    ["pool", "Pool", "Any"],
    ["experiment", "Experiment", "None"],
    ["priority", "Priority", "0"],
];
/// The index of the command in [`FORM_INPUTS`].
const COMMAND_INPUT_INDEX: usize = 0;
const EXAMPLE_JOB_FILE: &str =
    "name: hello\nnodes: 1\ncommand: echo \"hello from $YARD_NODE_NAME\"\n";

/// The values of the form, by the name of their input.
#[derive(serde::Deserialize)]
#[serde(transparent)]
pub(super) struct Form(BTreeMap<String, String>);

impl Form {
    /// The value of an input, or an empty string. Converts the browser's CRLF line breaks, which
    /// would break a script.
    fn input_value(&self, name: &str) -> String {
        self.0.get(name).map_or(String::new(), |value| value.replace("\r\n", "\n"))
    }

    fn is_yaml(&self) -> bool {
        self.input_value("mode") == "yaml"
    }

    /// The job file: the editor's YAML text, or JSON that is built from the form's inputs.
    fn spec(&self) -> Result<String> {
        if self.is_yaml() {
            return Ok(self.input_value("spec"));
        }
        let mut draft = Draft::empty();
        for [path, label, _] in
            FORM_INPUTS.into_iter().filter(|[path, ..]| self.0.contains_key(*path))
        {
            match path {
                "command" => draft.set_text(path, &self.input_value(path), label),
                _ => draft.set(path, self.input_value(path).trim(), label),
            }
        }
        Ok(submit::validate(&draft)?.to_json())
    }

    async fn submit_job(&self, user: &AuthenticatedUser) -> Result<Outcome> {
        let spec = self.spec()?;
        let workspace = self.input_value("workspace").trim().to_string();
        // The request id consists of the rendered form's nonce and the entered values. So a double
        // click submits only one job, but an edited form submits another.
        let form_nonce = self.0.get("request");
        let request_id = form_nonce.map(|nonce| format!("{nonce} {workspace} {spec}"));
        let dry_run = self.input_value("action") == "check";
        submit::submit(
            user,
            Submission { spec: JobFile::Text(spec), workspace, dry_run, request_id },
        )
        .await
    }

    fn convert_to_yaml(&mut self) -> Result<Outcome> {
        let mut spec: serde_json::Value = serde_json::from_str(&self.spec()?).unwrap_or_default();
        // The canonical JSON omits the workspace `default`, which may not be this user's default
        // workspace. So keep the workspace that was entered.
        if let Some(workspace) = self.0.get("workspace") {
            spec["workspace"] = workspace.trim().into();
        }
        self.0 =
            [("mode".into(), "yaml".into()), ("spec".into(), output::render_yaml(&spec))].into();
        Ok(Outcome::default())
    }
}

pub(super) async fn page(user: AuthenticatedUser, Query(form): Query<Form>) -> Response {
    // Only the mode is taken from the query: a link must not be able to fill in a command.
    let form = Form(
        [("mode".into(), form.input_value("mode")), ("spec".into(), EXAMPLE_JOB_FILE.into())]
            .into(),
    );
    render(&user, &form, Ok(Outcome::default())).await
}

pub(super) async fn handle_post(user: AuthenticatedUser, body: Bytes) -> Result<Response> {
    let mut form: Form = input::parse_form(&body)?;
    let should_convert = form.input_value("action") == "yaml" && !form.is_yaml();
    let result = if should_convert { form.convert_to_yaml() } else { form.submit_job(&user).await };
    Ok(match result {
        Ok(outcome) if !outcome.job_ids.is_empty() => {
            let job_url = outcome.flash_and_get_job_url(&user.session).unwrap_or_default();
            user.app.site.redirect(&job_url)
        }
        result => render(&user, &form, result).await,
    })
}

async fn render(user: &AuthenticatedUser, form: &Form, result: Result<Outcome>) -> Response {
    // Errors are ignored: without suggestions, the form still works and keeps the user's input.
    let (workspaces, queues, pools) =
        tokio::join!(queries::workspaces(user), queries::queues(user), queries::pools(user));
    let suggestions: [(&str, Vec<String>); 4] = [
        ("workspace", workspaces.into_iter().flatten().map(|workspace| workspace.name).collect()),
        ("queue", queues.into_iter().flatten().map(|queue| queue.name).collect()),
        ("pool", pools.into_iter().flatten().map(|pool| pool.name).collect()),
        ("launch", ["plain", "torch", "mpi", "jax", "tensorflow"].map(String::from).into()),
    ];
    let problems = result.as_ref().err().map_or(&[][..], |error| &error.problems);
    let aria_current = |is_selected: bool| is_selected.then_some("page");
    let form_nonce = new_secret();
    let body = html! {
        nav.tabs aria-label="Editor" {
            a href="submit" aria-current=[aria_current(!form.is_yaml())] { "Form" }
            a href="submit?mode=yaml" aria-current=[aria_current(form.is_yaml())] { "YAML" }
        }
        @match &result {
            Ok(outcome) => @if !outcome.message.is_empty() {
                (banner(Tone::Good, &outcome.message))
            },
            Err(WebError { problems, .. }) if !problems.is_empty() => {
                (banner(Tone::Bad, "The job was not submitted. Correct the problems below."))
            },
            Err(error) => (banner(Tone::Bad, &error.message_with_fix())),
        }
        form.card.stack method="post" action="submit" {
            input type="hidden" name="request" value=(form_nonce);
            input type="hidden" name="mode" value=(form.input_value("mode"));
            @if form.is_yaml() { (render_editor(&form.input_value("spec"), problems)) }
            @else { (render_fields(form, problems)) }
            div.row {
                button.primary { "Submit job" }
                button name="action" value="check" { "Validate" }
                @if !form.is_yaml() { button name="action" value="yaml" { "Continue in YAML" } }
            }
        }
        @for (path, names) in suggestions {
            datalist id={ "list-" (path) } { @for name in names { option value=(name) {} } }
        }
    };
    Page { refresh_interval: RefreshInterval::Never, ..Page::new("New job", body) }.respond(user)
}

fn render_problem(Problem { field, message, fix, .. }: &Problem) -> Markup {
    html! {
        p.problem {
            code { (field) } ": " (with_inline_code(message))
            span { (with_inline_code(fix)) }
        }
    }
}

fn render_fields(form: &Form, problems: &[Problem]) -> Markup {
    // If a problem's job field has no input in the form, the problem is shown at the command's
    // input.
    let input_index_of = |problem: &Problem| {
        FORM_INPUTS
            .iter()
            .position(|[path, ..]| problem.field.starts_with(path))
            .unwrap_or(COMMAND_INPUT_INDEX)
    };
    let first_invalid_index = problems.iter().map(input_index_of).min();
    html! {
        div.fields {
            @for (index, [path, label, placeholder]) in FORM_INPUTS.into_iter().enumerate() {
                @let input_problems: Vec<_> =
                    problems.iter().filter(|problem| input_index_of(problem) == index).collect();
                @let problems_id = format!("problems-{index}");
                @let is_invalid = !input_problems.is_empty();
                @let has_focus = first_invalid_index == Some(index);
                div {
                    label {
                        span { (label) }
                        @if index == COMMAND_INPUT_INDEX {
                            textarea name=(path) rows="3" placeholder=(placeholder)
                                spellcheck="false" aria-invalid=(is_invalid)
                                aria-describedby=(problems_id)
                                autofocus[has_focus] { (form.input_value(path)) }
                        } @else {
                            input name=(path) value=(form.input_value(path))
                                placeholder=(placeholder)
                                aria-invalid=(is_invalid) aria-describedby=(problems_id)
                                autofocus[has_focus] list={ "list-" (path) };
                        }
                    }
                    div id=(problems_id) {
                        @for problem in input_problems { (render_problem(problem)) }
                    }
                }
            }
        }
    }
}

fn render_editor(spec: &str, problems: &[Problem]) -> Markup {
    html! {
        label {
            span { "Job file" }
            // HTML parsers drop one leading newline in a `textarea`. Add one, so that a leading
            // newline of the job file survives.
            textarea #spec name="spec" rows="16" spellcheck="false" aria-describedby="problems"
                aria-invalid=(!problems.is_empty()) { "\n" (spec) }
        }
        div #problems .stack {
            @for problem in problems { div {
                // Line numbers start at 1. An unknown line has the number 0, whose index wraps
                // around, so no line is shown.
                @if let Some(line) = spec.lines().nth(problem.line.wrapping_sub(1)) {
                    button.line type="button" data-line=(problem.line) {
                        "Line " (problem.line) ": " (line.trim())
                    }
                }
                (render_problem(problem))
            } }
        }
    }
}
