//! Checks a job, uploads its code, and submits it. A [`Notice`] here is a message for the user.

use crate::cluster::Cluster;
use crate::code::{self, CodeBundle};
use crate::draft::{PreparedJob, UncheckedJob};
use crate::error::Error;
use crate::notice::Notice;
use crate::select::resolve_one;
pub use crate::submitted_secret::submitted_secret;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use yard_client::new_request_id;
use yard_common::Diagnostic;
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_present::view;
use yard_proto::convert::request_id_to_bytes;
use yard_proto::v1;
use yard_runtime::archive::{Entry, EntryKind};

/// Resolves a job's dependencies (the jobs that it waits for) to job ids, and validates the job.
///
/// `connect` is called only if a dependency is not an id.
///
/// # Errors
/// If a dependency is not found, or the job is invalid.
pub async fn prepare<F>(
    mut job: UncheckedJob,
    connect: impl Fn() -> F,
) -> Result<PreparedJob, Error>
where
    F: Future<Output = Result<Cluster, Error>>,
{
    // A *selector* is the text by which a user refers to a job, such as its id or its name.
    let is_id_list = |selector: &str| {
        selector.bytes().all(|byte| byte.is_ascii_digit() || b", ".contains(&byte))
    };
    let selectors: Vec<_> = job
        .dependency_selectors_mut()
        .into_iter()
        .filter(|selector| !is_id_list(selector))
        .collect();
    if !selectors.is_empty() {
        resolve_dependencies(&connect().await?, selectors).await?;
    }
    let mut prepared = job.check()?;
    let PreparedJob { spec, code, generated, warnings, .. } = &mut prepared;
    warnings.extend(crate::batch_manifest::check(spec, code.as_deref(), generated)?);
    Ok(prepared)
}

/// Replaces each selector by the id of its job.
async fn resolve_dependencies(cluster: &Cluster, selectors: Vec<&mut String>) -> Result<(), Error> {
    for selector in selectors {
        let selected_job = resolve_one(cluster, selector).await?;
        if !selected_job.tasks.is_empty() {
            let message = format!("a job can depend only on whole jobs, not on {selected_job}");
            return Err(Error::invalid(message, format!("name {}", selected_job.job)));
        }
        *selector = selected_job.job.to_string();
    }
    Ok(())
}

/// Uploads the code of a job and submits it. Each warning is reported as a [`Notice`]; with
/// `strict`, any warning is an error.
///
/// # Errors
/// If the job is invalid, its code cannot be uploaded, or the cluster refuses it.
pub async fn send(
    cluster: &Cluster,
    prepared: &PreparedJob,
    strict: bool,
) -> Result<v1::SubmitResponse, Error> {
    let bundle = scan(prepared)?;
    let notify = |notice| cluster.emit_notice(notice);
    if strict {
        // The coordinator's warnings are errors too, so get them from a dry run.
        let dry_run = true;
        let dry_run_response = send_request(cluster, prepared, bundle.as_ref(), dry_run).await?;
        report_warnings(notify, prepared, bundle.as_deref(), &dry_run_response.warnings, strict)?;
    }
    let dry_run = false;
    let response = send_request(cluster, prepared, bundle.as_ref(), dry_run).await?;
    bundle.iter().filter_map(|bundle| bundle.summary()).for_each(|line| cluster.emit_note(line));
    report_prices(notify, &response);
    // The job has been submitted, so warnings can no longer be errors.
    let warnings_are_errors = false;
    report_warnings(notify, prepared, bundle.as_deref(), &response.warnings, warnings_are_errors)?;
    Ok(response)
}

/// Passes the hourly prices of the VMs that a job may start to `notify`. They are notes, not
/// warnings, so `--strict` accepts them.
pub fn report_prices(notify: impl Fn(Notice), response: &v1::SubmitResponse) {
    view::price::notes(&response.prices).into_iter().map(Notice::Note).for_each(notify);
}

/// Scans the files to upload with a job. Returns `None` if there are none.
///
/// # Errors
/// If the code cannot be scanned, lacks a path that the job needs, or ignores its parameters.
pub fn scan(prepared: &PreparedJob) -> Result<Option<Arc<CodeBundle>>, Error> {
    let bundle = build_code_bundle(prepared)?;
    let refusal = crate::parameter_advice::refusal(&prepared.as_written(), bundle.as_deref());
    refusal.map_or(Ok(bundle), Err)
}

fn build_code_bundle(prepared: &PreparedJob) -> Result<Option<Arc<CodeBundle>>, Error> {
    let generated_files = &*prepared.files_from_memory();
    let mut bundle = match &prepared.code {
        Some(root) => code::scan(root, generated_files)?,
        None if generated_files.is_empty() => return Ok(None),
        None => code::build_bundle(PathBuf::new(), Vec::new(), generated_files)?,
    };
    crate::package_list::check(&prepared.spec, &bundle)?;
    crate::required_paths::check(&prepared.spec, &bundle)?;
    bundle.warnings.extend(stale_output_warnings(&prepared.spec, &bundle));
    Ok(Some(Arc::new(bundle)))
}

/// Warnings about uploaded files that are at the path of an output. Such files are usually the
/// downloaded output of an earlier job.
fn stale_output_warnings(spec: &JobSpec, bundle: &CodeBundle) -> Vec<String> {
    let workdir = Path::new(spec.workdir.as_ref().map_or("", |path| path.as_str()));
    let warnings = spec.outputs.0.iter().filter_map(|(name, output)| {
        let Output::Workdir(path) = output else { return None };
        let output_path = workdir.join(path.as_str());
        let output_path: PathBuf =
            output_path.components().filter(|part| *part != Component::CurDir).collect();
        let is_stale = |entry: &&Entry| {
            let uploaded_path = Path::new(OsStr::from_bytes(&entry.path));
            entry.kind != EntryKind::Directory
                && uploaded_path.starts_with(&output_path)
                && !uploaded_path.ends_with(".gitkeep")
                && !uploaded_path.ends_with(".gitignore")
        };
        bundle.manifest.entries().iter().find(is_stale).map(|_| {
            format!(
                "outputs.{name}: files in {0} are uploaded with the code, so the job starts with \
                 them and they become part of its output; move them away, or add /{0} to \
                 .yardignore",
                output_path.display()
            )
        })
    });
    warnings.collect()
}

/// Uploads code that [`scan`] has found, and submits the job. Unlike [`send`], it leaves the
/// warnings and prices to the caller. With `dry_run`, the coordinator only checks the job.
///
/// # Errors
/// If the upload fails, or the cluster refuses the job.
pub async fn send_request(
    cluster: &Cluster,
    prepared: &PreparedJob,
    bundle: Option<&Arc<CodeBundle>>,
    dry_run: bool,
) -> Result<v1::SubmitResponse, Error> {
    if prepared.spec.inputs.values().any(|input| input.data.is_some()) {
        // Older coordinators would only report an unknown field.
        crate::files::data::check_access(cluster, /* workspace */ "").await?;
    }
    code::submit(cluster, build_request(prepared, dry_run), bundle).await
}

fn build_request(prepared: &PreparedJob, dry_run: bool) -> v1::SubmitRequest {
    v1::SubmitRequest {
        // `code::submit` reuses this id when it repeats the request after an upload.
        request_id: request_id_to_bytes(new_request_id()),
        // The canonical spec omits `workspace: default`. Name it here, or the coordinator would
        // substitute the user's default workspace.
        workspace: prepared.named_workspace().unwrap_or_default().into(),
        spec: prepared.canonical_json(),
        format: v1::SpecFormat::Json.into(),
        submit_dir: prepared.submit_dir.clone(),
        dry_run,
        file_name: prepared.file_name.clone(),
        // The names of the variables whose values are paths on the submitter's machine.
        env_of_machine: prepared.env_of_machine.clone(),
        secrets: prepared.submitted_secrets(),
        ..v1::SubmitRequest::default()
    }
}

/// Passes the warnings about a job and its code, and the coordinator's warnings, to `notify`.
///
/// # Errors
/// With `strict`, if there is any warning.
pub fn report_warnings(
    notify: impl Fn(Notice),
    prepared: &PreparedJob,
    bundle: Option<&CodeBundle>,
    coordinator_warnings: &[v1::Warning],
    strict: bool,
) -> Result<(), Error> {
    let local_warnings =
        prepared.warnings.iter().chain(bundle.into_iter().flat_map(|bundle| &bundle.warnings));
    let all_warnings = local_warnings
        .cloned()
        .chain(coordinator_warnings.iter().map(|warning| Diagnostic::from(warning).to_string()));
    let warnings: Vec<String> = all_warnings.collect();
    let count = warnings.len();
    warnings.into_iter().map(Notice::Warning).for_each(notify);
    if strict && count > 0 {
        let message = match count {
            1 => "1 warning, which --strict treats as an error".to_string(),
            _ => format!("{count} warnings, which --strict treats as errors"),
        };
        let fix = "correct the job, or omit --strict (nothing was submitted)";
        return Err(Error::invalid(message, fix));
    }
    Ok(())
}
