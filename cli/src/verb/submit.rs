//! Submitting.

use crate::args::{Global, JobSource, SubmitArgs, typos};
use crate::code::{self, Shipped};
use crate::draft::{self, Prepared, Unchecked};
use crate::failure::{Failure, exit};
use crate::output::{Format, Row, put, render_one, say};
use crate::select::choose_one;
use crate::session::Session;
use crate::{text, view};
use serde_json::{Value, json};
use std::io::IsTerminal;
use std::sync::Arc;
use std::time::Duration;
use yard_client::{ClientError, new_request_id};
use yard_common::spec::JobSpec;
use yard_common::spec::{Feature, Features, nearest};
use yard_proto::convert::request_id_bytes;
use yard_proto::v1;

/// How long a cluster may take to say what it can do, before a list of problems is told without.
const FEATURES_PATIENCE: Duration = Duration::from_secs(1);

/// Reads and checks a job. If something is wrong with it, its cluster is asked what it can do, so
/// that all problems are told at once; without one, they are told as far as they are known here.
pub(crate) async fn prepare(global: &Global, source: &JobSource) -> Result<Prepared, Failure> {
    let mut read = draft::read(source).map_err(|failure| match failure.exit {
        exit::NOT_FOUND => Failure { hint: typos::missing_file(source, &failure), ..failure },
        _ => failure,
    })?;
    find_jobs(global, &mut read).await?;
    let failure = match read.check(&Features::all()) {
        Ok(prepared) => {
            read.notes().iter().for_each(|note| say(&format!("note: {note}")));
            return Ok(prepared);
        }
        Err(failure) => failure,
    };
    let ask = async { features(&Session::open(global).await.ok()?).await };
    match tokio::time::timeout(FEATURES_PATIENCE, ask).await {
        Ok(Some(features)) => read.check(&features),
        Ok(None) | Err(_) => Err(failure),
    }
}

/// Finds the jobs that must end before this one, where they are not named by their ids.
async fn find_jobs(global: &Global, read: &mut Unchecked) -> Result<(), Failure> {
    let is_id =
        |name: &str| name.bytes().all(|byte| byte.is_ascii_digit() || b", ".contains(&byte));
    let names: Vec<&mut String> =
        read.jobs_before().into_iter().filter(|name| !is_id(name)).collect();
    if names.is_empty() {
        return Ok(());
    }
    let session = Session::open(global).await?;
    for name in names {
        let found = choose_one(&session, name).await?;
        if !found.tasks.is_empty() {
            let message = format!("a job waits for whole jobs, not for {found}");
            return Err(Failure::usage(message, format!("name {}", found.job)));
        }
        *name = found.job.to_string();
    }
    Ok(())
}

/// What the jobs of a cluster may ask for; nothing if it does not say.
async fn features(session: &Session) -> Option<Features> {
    let names = session.client.status(v1::StatusRequest { brief: true }).await.ok()?.features;
    // What this program does not know, no job of it asks for.
    let known = names.iter().filter_map(|name| Feature::find(name));
    (!names.is_empty()).then(|| known.fold(Features::NONE, Features::with))
}

/// Prints the job with every default. A coordinator checks it too, if there is one.
pub(crate) async fn dry_run(global: &Global, source: &JobSource) -> Result<u8, Failure> {
    let prepared = prepare(global, source).await?;
    let asked = async { ask(&Session::open(global).await?, &prepared, true).await };
    let warnings = match asked.await {
        Ok(answer) => {
            tell_isolation(&answer);
            let there =
                JobSpec::from_json(&answer.canonical_spec).ok().and_then(|it| it.image.clone());
            if let Some(image) = there.filter(|_| prepared.spec.image.is_none()) {
                let image = image.reference;
                say(&format!(
                    "note: it gets the image of its pool, {image}; for none: image: host"
                ));
            }
            answer.warnings
        }
        Err(Failure { exit: exit::UNREACHABLE, message, .. }) => {
            say(&format!("note: checked here only, by no coordinator: {message}"));
            Vec::new()
        }
        Err(failure) => return Err(failure),
    };
    warn(&prepared, &warnings, source.strict)?;
    let spec: Value = serde_json::from_str(&prepared.spec.to_json()).unwrap_or_default();
    let value = json!({ "spec": spec });
    let row = Row { value, name: prepared.spec.name().into(), ..Row::default() };
    // As YAML, people read where each value came from; that is known here alone.
    let format = match global.output.unwrap_or_default() {
        Format::Yaml => Format::Table,
        other => other,
    };
    put(&render_one("JobSpec", &row, &prepared.resolved, format))?;
    Ok(0)
}

/// Submits a job, and prints its id.
pub(crate) async fn submit(
    session: &Session,
    args: &SubmitArgs,
    prepared: &Prepared,
) -> Result<u8, Failure> {
    let answer = send(session, &args.submit, prepared).await?;
    let id = answer.job_id;
    tell_isolation(&answer);
    let value = json!({
        "id": id,
        "applied_index": answer.applied_index,
        "isolation": text::isolation(answer.isolation),
        "cut_off_ms": answer.cut_off_ms,
    });
    let row = Row { value, name: id.to_string(), ..Row::default() };
    session.one("Submitted", &row, &format!("{id}\n"))?;
    if args.wait {
        return super::wait::until_ended(session, &[id], false, None).await;
    }
    Ok(0)
}

/// Sends a job; warnings are told before.
pub(crate) async fn send(
    session: &Session,
    source: &JobSource,
    prepared: &Prepared,
) -> Result<v1::SubmitResponse, Failure> {
    if source.strict {
        // Warnings of the server are errors too, so they must be known before it is taken.
        let asked = ask(session, prepared, true).await?;
        warn(prepared, &asked.warnings, true)?;
    }
    let answer = ask(session, prepared, false).await?;
    warn(prepared, &answer.warnings, false)?;
    Ok(answer)
}

async fn ask(
    session: &Session,
    prepared: &Prepared,
    dry_run: bool,
) -> Result<v1::SubmitResponse, Failure> {
    let code = prepared.code.as_deref().map(code::scan).transpose()?.map(Arc::new);
    code.iter().try_for_each(|code| check_python(prepared, code))?;
    let mut request = request(prepared, dry_run);
    request.code = code.as_ref().map(|code| code.code.clone());
    let mut answer = session.client.submit(request.clone()).await;
    if let (Err(error), Some(code)) = (&answer, &code)
        && code::is_missing(error)
    {
        code::upload(session, code).await?;
        answer = session.client.submit(request).await;
    }
    let error = match answer {
        Ok(mut answer) => {
            let told = code.iter().flat_map(|code| code.warnings.iter());
            let warning = |message: &String| v1::Warning {
                message: message.clone(),
                ..v1::Warning::default()
            };
            answer.warnings.extend(told.map(warning));
            return Ok(answer);
        }
        Err(error) => error,
    };
    // The server's lines are those of the canonical form. The same problems have their own here.
    if matches!(error, ClientError::Problems { .. })
        && let Some(features) = features(session).await
    {
        prepared.unchecked.check(&features)?;
    }
    Err(error.into())
}

/// Refuses a list of packages that does not travel: its nodes would find that out one by one.
fn check_python(prepared: &Prepared, code: &Shipped) -> Result<(), Failure> {
    let Some(file) = &prepared.spec.python else { return Ok(()) };
    let file = file.as_str().trim_start_matches("./");
    let entries = code.manifest.entries().iter();
    let names: Vec<&str> = entries.filter_map(|one| std::str::from_utf8(&one.path).ok()).collect();
    if names.contains(&file) {
        return Ok(());
    }
    let hint = match nearest(file, names.into_iter()) {
        _ if code.root.join(file).exists() => {
            format!("it is left out, as .gitignore says: write !{file} into .yardignore")
        }
        Some(near) => format!("did you mean {near}?"),
        None => format!("it has to lie below {}", code.root.display()),
    };
    Err(Failure::usage(format!("python: {file} does not travel with the job"), hint))
}

fn request(prepared: &Prepared, dry_run: bool) -> v1::SubmitRequest {
    v1::SubmitRequest {
        // The same for a second try, after an upload.
        request_id: request_id_bytes(new_request_id()),
        spec: prepared.text(),
        format: v1::SpecFormat::Json.into(),
        submit_dir: prepared.submit_dir.clone(),
        dry_run,
        file_name: prepared.file_name.clone(),
        env_of_machine: prepared.env_of_machine.clone(),
        ..v1::SubmitRequest::default()
    }
}

/// Says to a person what becomes of the ranks of a machine that is cut off.
fn tell_isolation(answer: &v1::SubmitResponse) {
    let bound = view::isolation::bound(answer.isolation, answer.cut_off_ms);
    if let Some(bound) = bound.filter(|_| std::io::stderr().is_terminal()) {
        say(&format!("isolation: {bound}"));
    }
}

/// Tells the warnings; with `strict` they are an error.
fn warn(prepared: &Prepared, of_server: &[v1::Warning], strict: bool) -> Result<(), Failure> {
    prepared.warnings.iter().for_each(|line| say(&format!("warning: {line}")));
    tell(of_server);
    let count = prepared.warnings.len() + of_server.len();
    if strict && count > 0 {
        let message = format!("{count} warnings, and --strict takes them as errors");
        return Err(Failure::new(exit::USAGE, message, "nothing was submitted"));
    }
    Ok(())
}

/// Tells the warnings of a coordinator.
pub(super) fn tell(warnings: &[v1::Warning]) {
    for v1::Warning { field, message, fix } in warnings {
        let field = if field.is_empty() { String::new() } else { format!("{field}: ") };
        let fix = if fix.is_empty() { String::new() } else { format!("\n  fix: {fix}") };
        say(&format!("warning: {field}{message}{fix}"));
    }
}
