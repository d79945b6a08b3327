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
use std::ffi::OsStr;
use std::io::IsTerminal;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use yard_client::{ClientError, new_request_id};
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_common::spec::{Feature, Features, nearest};
use yard_proto::convert::request_id_bytes;
use yard_proto::v1;
use yard_runtime::archive::{Entry, Kind};

/// How long a cluster may take to say what it can do, before a list of problems is told without.
const FEATURES_PATIENCE: Duration = Duration::from_secs(1);

/// Reads and checks a job. If something is wrong with it, its cluster is asked what it can do, so
/// that all problems are told at once; without one, they are told as far as they are known here.
pub(crate) async fn prepare(global: &Global, source: &JobSource) -> Result<Prepared, Failure> {
    check(global, read(source)?).await
}

/// The first half of [`prepare`].
pub(super) fn read(source: &JobSource) -> Result<Unchecked, Failure> {
    draft::read(source).map_err(|failure| match failure.exit {
        exit::NOT_FOUND => Failure { hint: typos::missing_file(source, &failure), ..failure },
        _ => failure,
    })
}

/// The second half of [`prepare`].
pub(super) async fn check(global: &Global, mut read: Unchecked) -> Result<Prepared, Failure> {
    find_jobs(global, &mut read).await?;
    let failure = match read.check(&Features::all()) {
        Ok(prepared) => {
            read.notes().for_each(|note| say(&format!("note: {note}")));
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
    let scanned = scan(&prepared);
    let asked = async {
        let session = Session::open(global).await?;
        ask(&session, &prepared, scanned.clone()?.as_ref(), true).await
    };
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
            // A job file may be checked on a machine that does not have its code.
            let warning = |it: Failure| v1::Warning {
                message: it.message,
                fix: it.hint,
                ..Default::default()
            };
            scanned.clone().err().map(warning).into_iter().collect()
        }
        Err(failure) => return Err(failure),
    };
    let code = scanned.ok().flatten();
    warn(&prepared, code.as_deref(), &warnings, source.strict)?;
    let spec: Value = serde_json::from_str(&prepared.spec.to_json()).unwrap_or_default();
    let value = json!({ "spec": spec, "code": code.as_deref().map(Shipped::value) });
    let row = Row { value, name: prepared.spec.name().into(), ..Row::default() };
    // As YAML, people read where each value came from; that is known here alone.
    let format = match global.output.unwrap_or_default() {
        Format::Yaml => Format::Table,
        other => other,
    };
    let listing = code.as_deref().map(Shipped::listing).unwrap_or_default();
    put(&render_one("JobSpec", &row, &format!("{}{listing}", prepared.resolved), format))?;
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
    let code = scan(prepared)?;
    if source.strict {
        // Warnings of the server are errors too, so they must be known before it is taken. A job
        // that is refused here must not upload a file that looks like credentials.
        if code.iter().any(|code| !code.warnings.is_empty()) {
            warn(prepared, code.as_deref(), &[], true)?;
        }
        let asked = ask(session, prepared, code.as_ref(), true).await?;
        warn(prepared, code.as_deref(), &asked.warnings, true)?;
    }
    let answer = ask(session, prepared, code.as_ref(), false).await?;
    code.iter().filter_map(|code| code.summary()).for_each(|line| say(&format!("note: {line}")));
    warn(prepared, code.as_deref(), &answer.warnings, false)?;
    Ok(answer)
}

/// The files that are uploaded with a job, if it has any.
fn scan(prepared: &Prepared) -> Result<Option<Arc<Shipped>>, Failure> {
    let mut code = match &prepared.code {
        Some(root) => code::scan(root, &prepared.generated)?,
        None if prepared.generated.is_empty() => return Ok(None),
        None => code::bundle(PathBuf::new(), Vec::new(), &prepared.generated)?,
    };
    check_python(&prepared.spec, &code)?;
    code.warnings.extend(stale_outputs(&prepared.spec, &code));
    Ok(Some(Arc::new(code)))
}

/// Warnings about uploaded files at the path of an output, usually the download of an earlier run.
fn stale_outputs(spec: &JobSpec, code: &Shipped) -> Vec<String> {
    let workdir = Path::new(spec.workdir.as_ref().map_or("", |path| path.as_str()));
    let stale = spec.outputs.0.iter().filter_map(|(name, output)| {
        let Output::Workdir(path) = output else { return None };
        let full = workdir.join(path.as_str());
        let full: PathBuf = full.components().filter(|part| *part != Component::CurDir).collect();
        let is_stale = |entry: &&Entry| {
            let uploaded = Path::new(OsStr::from_bytes(&entry.path));
            entry.kind != Kind::Directory
                && uploaded.starts_with(&full)
                && !uploaded.ends_with(".gitkeep")
                && !uploaded.ends_with(".gitignore")
        };
        code.manifest.entries().iter().find(is_stale).map(|_| {
            format!(
                "outputs.{name}: files in {0} are uploaded with the code, so the job starts with \
                 them and they become part of its output; move them away, or add /{0} to \
                 .yardignore",
                full.display()
            )
        })
    });
    stale.collect()
}

async fn ask(
    session: &Session,
    prepared: &Prepared,
    code: Option<&Arc<Shipped>>,
    dry_run: bool,
) -> Result<v1::SubmitResponse, Failure> {
    let error = match code::submit(session, request(prepared, dry_run), code).await? {
        Ok(answer) => return Ok(answer),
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

/// Refuses a package list that is not uploaded, before each node fails on it.
pub(super) fn check_python(spec: &JobSpec, code: &Shipped) -> Result<(), Failure> {
    let Some(file) = spec.python.as_ref().map(|python| &python.file) else { return Ok(()) };
    let file = file.as_str().trim_start_matches("./");
    let entries = code.manifest.entries().iter();
    let names: Vec<&str> = entries.filter_map(|one| std::str::from_utf8(&one.path).ok()).collect();
    if names.contains(&file) {
        return Ok(());
    }
    let hint = match nearest(file, names.into_iter()) {
        _ if code.root.join(file).exists() => {
            format!("an ignore file excludes it: add the line !/{file} to .yardignore")
        }
        _ if file.starts_with(|c: char| c.is_ascii_digit()) => {
            "name a package list, such as requirements.txt; the version goes into .python-version"
                .into()
        }
        Some(near) => format!("did you mean {near}?"),
        None => format!("the file must be below {}", code.root.display()),
    };
    Err(Failure::usage(format!("python: {file} is not among the uploaded files"), hint))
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
fn warn(
    prepared: &Prepared,
    code: Option<&Shipped>,
    of_server: &[v1::Warning],
    strict: bool,
) -> Result<(), Failure> {
    let local = prepared.warnings.iter().chain(code.into_iter().flat_map(|code| &code.warnings));
    local.clone().for_each(|line| say(&format!("warning: {line}")));
    tell(of_server);
    let count = local.count() + of_server.len();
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
