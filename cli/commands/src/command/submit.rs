//! `yard submit`, and the steps that `yard run` shares with it.

use crate::args::{GlobalArgs, JobSourceArgs, SubmitArgs, typos};
use crate::failure::Failure;
use crate::input;
use crate::output::{print_message, print_to_stdout};
use crate::session::{Session, connect, print_sdk_message};
use std::io::IsTerminal;
use std::path::Path;
use yard_common::limits::JOB_FILE_BYTES_MAX;
use yard_common::spec::JobSpec;
use yard_present::output::Format;
use yard_present::view;
use yard_proto::v1;
use yard_sdk::code::CodeBundle;
use yard_sdk::draft::{self, PreparedJob, UncheckedJob};
use yard_sdk::submit::{report_prices, report_warnings, send, send_request};
use yard_sdk::{Cluster, Error, ErrorKind};

/// Builds a job from its file and flags, and validates it.
pub(crate) async fn prepare(
    global: &GlobalArgs,
    args: &JobSourceArgs,
) -> Result<PreparedJob, Failure> {
    let prepared = validate_job(global, read_job(args)?).await?;
    let flags = &args.fields;
    let resource_flags = [&flags.nodes, &flags.gpus, &flags.cpus, &flags.memory];
    if !prepared.spec.any_of.is_empty() && resource_flags.iter().any(|flag| flag.is_some()) {
        print_message(
            "warning: --nodes, --gpus, --cpus and --memory do not apply to the entries of any_of",
        );
    }
    Ok(prepared)
}

/// Builds a job from its file and flags, without validating it.
pub(super) fn read_job(args: &JobSourceArgs) -> Result<UncheckedJob, Failure> {
    let read_file = |path: &Path| {
        input::read_file_or_stdin(path, JOB_FILE_BYTES_MAX).map_err(|mut error| {
            // This closure also reads the parameter file of `--each`.
            if error.kind == ErrorKind::NotFound && args.file.as_deref() == Some(path) {
                error.fix = typos::missing_job_file_hint(args);
            }
            error
        })
    };
    Ok(draft::read_with(&args.to_job_source(), read_file)?)
}

/// Validates a job, and prints the notes on how its input was interpreted. Connects to the cluster
/// only if validation needs it.
pub(super) async fn validate_job(
    global: &GlobalArgs,
    job: UncheckedJob,
) -> Result<PreparedJob, Failure> {
    let prepared = yard_sdk::submit::prepare(job, || connect(global)).await?;
    let original_job = &prepared.unchecked;
    original_job.notes().for_each(|note| print_message(&format!("note: {note}")));
    Ok(prepared)
}

/// Prints the job with all defaults filled in. Also asks a coordinator to validate the job, if one
/// is reachable.
pub(crate) async fn dry_run(global: &GlobalArgs, args: &JobSourceArgs) -> Result<u8, Failure> {
    let mut prepared = prepare(global, args).await?;
    let bundle_result = yard_sdk::submit::scan(&prepared);
    let remote_check = async {
        let cluster = connect(global).await?;
        let is_dry_run = true;
        let bundle = bundle_result.clone()?;
        let response = send_request(&cluster, &prepared, bundle.as_ref(), is_dry_run).await?;
        print_auto_resume_default(&cluster, &prepared.spec).await;
        Ok::<_, Error>(response)
    };
    let remote_result = remote_check.await;
    let warnings = match remote_result {
        Ok(response) => {
            print_isolation(&response);
            report_prices(print_sdk_message, &response);
            let spec = JobSpec::from_json(&response.canonical_spec).ok();
            if let Some(spec) =
                spec.as_ref().filter(|spec| spec.workspace != prepared.spec.workspace)
            {
                prepared = prepared.in_workspace(spec.workspace.as_str())?;
            }
            let resolved_image = spec.and_then(|spec| spec.image.clone());
            if let Some(image) = resolved_image.filter(|_| prepared.spec.image.is_none()) {
                let image = image.reference;
                print_message(&format!(
                    "note: the job uses its pool's image, {image}; to run without one, set \
                     image: host"
                ));
            }
            response.warnings
        }
        Err(Error { kind: ErrorKind::Unreachable, message, .. }) => {
            print_message(&format!(
                "note: validated locally only, not by a coordinator: {message}"
            ));
            // A failed scan of the code is only a warning, because a job file may be checked on a
            // machine that does not have its code.
            let to_warning = |error: Error| v1::Warning {
                fix: error.cli_fix(),
                message: error.message,
                ..Default::default()
            };
            bundle_result.clone().err().map(to_warning).into_iter().collect()
        }
        Err(error) => return Err(error.into()),
    };
    let bundle = bundle_result.ok().flatten();
    report_warnings(print_sdk_message, &prepared, bundle.as_deref(), &warnings, args.strict)?;
    let code_listing = bundle.as_deref().map(CodeBundle::listing).unwrap_or_default();
    let annotated_spec = &prepared.resolved;
    let text = format!("{annotated_spec}{code_listing}");
    let item = view::submission::dry_run_item(
        &prepared.spec,
        bundle.as_deref().map(CodeBundle::listing_json),
        text,
    );
    // `Format::Table` prints the item's text. That text is already YAML, with comments on the
    // origin of each value, which the generic YAML renderer would lose.
    let format = match global.output.unwrap_or_default() {
        Format::Yaml => Format::Table,
        other_format => other_format,
    };
    print_to_stdout(&item.render(format))?;
    Ok(0)
}

/// Prints a note if a job leaves `auto_resume` to its queue, and the queue turns it on.
async fn print_auto_resume_default(cluster: &Cluster, spec: &JobSpec) {
    if spec.auto_resume.is_some() {
        return;
    }
    let queue_name = spec.queue.as_str();
    let request = v1::GetQueueRequest { queue: queue_name.into() };
    // The job is valid, so a failure to read its queue must not fail the dry run.
    let Ok(response) = cluster.client.queue(request).await else { return };
    let policy = response.queue.and_then(|queue| queue.policy);
    if policy.is_some_and(|policy| policy.auto_resume == Some(true)) {
        print_message(&format!(
            "note: queue {queue_name} turns auto_resume on by default, unless the job disables \
             retries or stall detection"
        ));
    }
}

/// Runs `yard plan`: shows when and where the scheduler would start a job, without submitting it.
pub(crate) async fn plan(
    session: &Session,
    global: &GlobalArgs,
    args: &JobSourceArgs,
) -> Result<u8, Failure> {
    let prepared = prepare(global, args).await?;
    let bundle = yard_sdk::submit::scan(&prepared)?;
    let is_dry_run = true;
    let response = send_request(session, &prepared, bundle.as_ref(), is_dry_run).await?;
    report_prices(print_sdk_message, &response);
    report_warnings(
        print_sdk_message,
        &prepared,
        bundle.as_deref(),
        &response.warnings,
        args.strict,
    )?;
    session.print_item(&view::start::plan_command_item(
        prepared.spec.name(),
        response.plan.ok_or(yard_client::ClientError::Incomplete("plan"))?,
    ))?;
    if prepared.spec.array.is_some() || prepared.spec.sweep.is_some() {
        print_message(
            "note: the start and the nodes are those of the first task; others may start later",
        );
    }
    Ok(0)
}

/// Submits a job, and prints its id. With `--wait`, also waits until the job finishes.
pub(crate) async fn submit(
    session: &Session,
    args: &SubmitArgs,
    prepared: &PreparedJob,
) -> Result<u8, Failure> {
    let response = send(session, prepared, args.source.strict).await?;
    print_isolation(&response);
    session.print_item(&view::submission::submitted_item(&response))?;
    if args.wait {
        let wait_for_any = false;
        let timeout = None;
        return super::wait::wait_and_warn(session, &[response.job_id], wait_for_any, timeout)
            .await;
    }
    Ok(0)
}

/// On a terminal, prints what happens to the job's ranks on a partitioned node.
fn print_isolation(response: &v1::SubmitResponse) {
    let isolation_class = response.isolation;
    let partition_time_limit_ms = response.cut_off_ms;
    let description = view::isolation::describe_class(isolation_class, partition_time_limit_ms);
    if let Some(description) = description.filter(|_| std::io::stderr().is_terminal()) {
        print_message(&format!("isolation: {description}"));
    }
}
