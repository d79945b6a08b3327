//! `/submit`: submits a new job or a clone, from a form or from YAML. `view` renders the page.
//!
//! The portal stores no drafts. Each request carries the whole job, and `editor.js` keeps a copy in
//! the browser, separately for each user.

mod view;

use crate::access::Access;
use crate::actions::Outcome;
use crate::app::{App, AuthenticatedUser};
use crate::cloning::{self, CloneQuery, EditableClone};
use crate::error::{Problem, Result, WebError};
use crate::input::{self, Query, with_query};
use crate::job_file::{self, form::FormValues};
use crate::submit::{self, JobFile, Submission};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{Html, IntoResponse, Response};
use bytes::Bytes;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use view::EditorPage;
use yard_common::ErrorCode;
use yard_common::spec::Draft;
use yard_common::spec::tree::Node;
use yard_sdk::retry::{StartChoice, find_start_choice};

/// If a user without a session posts a job, the sign-in page shows it as YAML, so that the user can
/// copy it. The page omits the job if the posted form is larger than this.
const ANONYMOUS_FORM_BYTES_MAX: usize = 64 << 10;
/// The choice of a clone's start that leaves `checkpoint` as the user has written it.
const START_AS_WRITTEN: &str = "written";
const EXAMPLE_JOB_FILE: &str =
    "name: hello\nnodes: 1\ncommand: echo \"hello from $YARD_NODE_NAME\"\n";

/// The query of the page and of its form. It has no job fields: a link must not be able to fill in
/// a command.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct EditorQuery {
    /// `yaml` opens the YAML tab.
    mode: String,
    /// The id of the job to clone.
    clone: Option<u64>,
    /// Clones only this task.
    task: Option<u32>,
    /// Clones only the tasks, trials or batch items that are unfinished.
    failed: bool,
}

/// The job in the open tab of the editor.
enum Content {
    Yaml(String),
    /// `commented_yaml` is the text from which the form was filled, if that text has comments.
    Form {
        values: FormValues,
        commented_yaml: String,
    },
}

/// The posted inputs, by name.
#[derive(Deserialize)]
#[serde(transparent)]
struct PostedForm(BTreeMap<String, String>);

pub(super) async fn page(
    user: AuthenticatedUser,
    Query(query): Query<EditorQuery>,
) -> Result<Response> {
    Access::USER.require(&user, "submit jobs")?;
    let clone = query.load_clone(&user).await?;
    let job_file = clone.as_ref().map(|clone| clone.job_file.clone());
    let content = if query.mode == "yaml" {
        Content::Yaml(job_file.as_ref().map_or(EXAMPLE_JOB_FILE.into(), job_file::to_yaml))
    } else {
        let values = job_file.map(FormValues::from_job_file).unwrap_or_default();
        Content::Form { values, commented_yaml: String::new() }
    };
    Ok(EditorPage { query, clone, content, start: None, result: None }.respond(&user).await)
}

pub(super) async fn handle_post(
    State(app): State<Arc<App>>,
    user: Result<AuthenticatedUser>,
    headers: HeaderMap,
    Query(mut query): Query<EditorQuery>,
    body: Bytes,
) -> Result<Response> {
    let form: PostedForm = input::parse_form(&body)?;
    let mut content = form.content();
    let user = match user {
        Err(error) if error.status == StatusCode::UNAUTHORIZED => {
            // Another site must not be able to show its own job as the user's.
            let host = crate::site::header(&headers, "host").unwrap_or_default();
            let may_show_job =
                app.site.is_same_origin(&headers, host) && body.len() <= ANONYMOUS_FORM_BYTES_MAX;
            let text = may_show_job.then(|| content.to_yaml().ok()).flatten();
            return Ok(view::sign_in_page(&app, &query.url(), &error, text));
        }
        user => user?,
    };
    if form.0.get("author").is_some_and(|author| *author != author_key(&user)) {
        let message = "the job was not submitted: another user has signed in since it was typed";
        let fix = "sign in as its author to restore the draft";
        return Err(WebError::new(StatusCode::CONFLICT, message, fix));
    }
    let result = match form.value("action").as_str() {
        "lint" => return Ok(lint(&form.value("spec"), query.clone.is_some())),
        "yaml" => content.switch_to_yaml(),
        "form" => content.switch_to_form(),
        action @ ("clone_all" | "clone_failed") => {
            let failed = action == "clone_failed";
            let new_query = EditorQuery { clone: query.clone, failed, ..EditorQuery::default() };
            select_tasks(&user, &mut content, &mut query, new_query).await
        }
        _ => submit_job(&user, &form, &content, &query).await,
    };
    Ok(match result {
        Ok(outcome) if !outcome.job_ids.is_empty() => {
            let job_url = outcome.flash_and_get_next_page_url(&user.session).unwrap_or_default();
            user.app.site.redirect(&job_url)
        }
        result => {
            // Ignore an error in loading the clone. The page then lacks the notes about the
            // original job, but still keeps the user's input.
            let clone = query.load_clone(&user).await.ok().flatten();
            let start = form.0.get("start").cloned();
            EditorPage { query, clone, content, start, result: Some(result) }.respond(&user).await
        }
    })
}

impl EditorQuery {
    /// The relative URL of the page, without the parameter `mode`.
    fn url(&self) -> String {
        let clone = self.clone.map(|job_id| job_id.to_string()).unwrap_or_default();
        let task = self.task.map(|task| task.to_string()).unwrap_or_default();
        let failed = if self.failed { "true" } else { "" };
        with_query("submit", &[("clone", &clone), ("task", &task), ("failed", failed)])
    }

    async fn load_clone(&self, user: &AuthenticatedUser) -> Result<Option<EditableClone>> {
        let Some(job_id) = self.clone else { return Ok(None) };
        let query = CloneQuery { task: self.task, failed: self.failed };
        let mut clone = match cloning::load(user, job_id, query).await {
            // A job's page offers to clone its failed tasks even if they cannot be selected, for
            // example because the job is archived. Clone all tasks in that case.
            Err(error) if self.failed && error.status == StatusCode::CONFLICT => {
                user.add_warnings([format!("{}; this clone has all tasks", error.message)]);
                cloning::load(user, job_id, CloneQuery::default()).await?
            }
            result => result?,
        };
        // The choice of the start sets these fields at the submission.
        for field in ["from", "from_step"] {
            job_file::take(&mut clone.job_file, &["checkpoint", field]);
        }
        Ok(Some(clone))
    }
}

impl PostedForm {
    /// The value of an input, or an empty string. Converts the browser's CRLF line breaks, which
    /// would break a script.
    fn value(&self, name: &str) -> String {
        self.0.get(name).map_or(String::new(), |value| value.replace("\r\n", "\n"))
    }

    fn content(&self) -> Content {
        if self.value("mode") == "yaml" {
            return Content::Yaml(self.value("spec"));
        }
        let values = FormValues::read(|name| self.value(name));
        Content::Form { values, commented_yaml: self.value("commented_yaml") }
    }
}

impl Content {
    fn to_yaml(&self) -> Result<String> {
        match self {
            Content::Yaml(text) => Ok(text.clone()),
            Content::Form { values, commented_yaml } => {
                let is_unchanged = job_file::parse(commented_yaml)
                    .is_ok_and(|root| FormValues::from_job_file(root) == *values);
                if is_unchanged {
                    Ok(commented_yaml.clone())
                } else {
                    Ok(job_file::to_yaml(&values.to_job_file()?))
                }
            }
        }
    }

    fn switch_to_yaml(&mut self) -> Result<Outcome> {
        *self = Content::Yaml(self.to_yaml()?);
        Ok(Outcome::default())
    }

    fn switch_to_form(&mut self) -> Result<Outcome> {
        if let Content::Yaml(text) = self {
            let root = job_file::parse(text)?;
            let commented_yaml =
                if has_comments(text, &root) { text.clone() } else { String::new() };
            *self = Content::Form { values: FormValues::from_job_file(root), commented_yaml };
        }
        Ok(Outcome::default())
    }
}

/// Whether `text`, which parses to `root`, has comments. Formatting `root` drops the comments, but
/// keeps each `#` that is part of a value.
fn has_comments(text: &str, root: &Node) -> bool {
    text.matches('#').count() > job_file::to_yaml(root).matches('#').count()
}

/// Makes the editor's job a clone of the tasks that `new_query` selects, and keeps the user's
/// edits. Changes nothing if it fails.
async fn select_tasks(
    user: &AuthenticatedUser,
    content: &mut Content,
    query: &mut EditorQuery,
    new_query: EditorQuery,
) -> Result<Outcome> {
    let text = content.to_yaml()?;
    let mut root = job_file::parse(&text)?;
    let clones = tokio::try_join!(query.load_clone(user), new_query.load_clone(user));
    // Drop the warnings of both loads. The caller loads the selected clone once more to render the
    // page, so the user sees only the warnings about that clone.
    user.clear_warnings();
    let (Some(old), Some(new)) = clones? else { return Ok(Outcome::default()) };
    if has_comments(&text, &root) {
        user.add_warnings(["the comments in your YAML were removed".into()]);
    }
    let replaced_paths = job_file::rebase(&mut root, &old.job_file, &new.job_file);
    user.add_warnings(replaced_paths.iter().map(|path| {
        format!("your change of `{path}` was replaced, because that field selects the tasks")
    }));
    *content = match content {
        Content::Yaml(_) => Content::Yaml(job_file::to_yaml(&root)),
        Content::Form { .. } => {
            Content::Form { values: FormValues::from_job_file(root), commented_yaml: String::new() }
        }
    };
    *query = new_query;
    Ok(Outcome::default())
}

/// Identifies the user who has typed a job.
fn author_key(user: &AuthenticatedUser) -> String {
    format!("{}:{}", user.user.id, user.user.name)
}

/// Submits the editor's job. The action `check` only validates it with the cluster.
async fn submit_job(
    user: &AuthenticatedUser,
    form: &PostedForm,
    content: &Content,
    query: &EditorQuery,
) -> Result<Outcome> {
    let text = content.to_yaml()?;
    let start = match form.0.get("start").filter(|name| *name != START_AS_WRITTEN) {
        Some(name) => chosen_start(user, query, name, &text).await?,
        None => None,
    };
    let submission = Submission {
        spec: JobFile::Text(text),
        workspace: String::new(),
        dry_run: form.value("action") == "check",
        request_id: user.request_id.clone(),
        clone: query.clone,
        start,
    };
    submit::submit(user, submission).await
}

/// The clone's start with this name. Fails if an edit of the job file `text` has made its
/// description untrue.
async fn chosen_start(
    user: &AuthenticatedUser,
    query: &EditorQuery,
    name: &str,
    text: &str,
) -> Result<Option<StartChoice>> {
    let Some(clone) = query.load_clone(user).await? else { return Ok(None) };
    // The caller adds the warnings again if it shows the editor.
    user.clear_warnings();
    let location = |text: &str| {
        let is_clone = true;
        let checkpoint = submit::validate(text, is_clone)?.checkpoint.clone();
        Result::Ok(checkpoint.map(|checkpoint| (checkpoint.dir, checkpoint.from)))
    };
    if Some(location(text)?) != location(&job_file::to_yaml(&clone.job_file)).ok() {
        let message = "your change of this field conflicts with the choice under Start";
        let fix = "choose \"Use the checkpoint field as written\", or undo the change";
        let problem = Problem::new(ErrorCode::Conflict, "checkpoint", message, fix);
        return Err(WebError::invalid_job(vec![problem]));
    }
    Ok(Some(find_start_choice(clone.start_choices, name)?))
}

/// Responds with the problems and warnings that `editor.js` shows while the user types.
fn lint(text: &str, is_clone: bool) -> Response {
    let markup = match submit::validate(text, is_clone) {
        Ok(_) => view::render_lint_warnings(text, &Draft::read(text.as_bytes(), None).warnings()),
        Err(error) => view::render_problems_with_lines(text, &error.problems),
    };
    Html(markup.into_string()).into_response()
}
