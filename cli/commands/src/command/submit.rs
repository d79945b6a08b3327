//! `submit`, and the steps that `run` shares with it.

use crate::args::{Global, SubmissionArgs, SubmitArgs, typos};
use crate::failure::{Failure, exit};
use crate::input;
use crate::output::{put, say};
use crate::session::{Session, connect, print_notice};
use std::io::IsTerminal;
use yard_common::limits::JOB_FILE_BYTES_MAX;
use yard_common::spec::JobSpec;
use yard_present::output::Format;
use yard_present::view;
use yard_proto::v1;
use yard_sdk::code::CodeBundle;
use yard_sdk::draft::{self, PreparedJob, UncheckedJob};
use yard_sdk::submit::{report_prices, report_warnings, send, send_request};
use yard_sdk::{Error, ErrorKind};

/// Reads and checks a job.
pub(crate) async fn prepare(
    global: &Global,
    source: &SubmissionArgs,
) -> Result<PreparedJob, Failure> {
    let prepared = check(global, read(source)?).await?;
    let flags = &source.fields;
    let sizes = [&flags.nodes, &flags.gpus, &flags.cpus, &flags.memory];
    if !prepared.spec.any_of.is_empty() && sizes.iter().any(|flag| flag.is_some()) {
        say("warning: --nodes, --gpus, --cpus and --memory do not apply to the entries of any_of");
    }
    Ok(prepared)
}

/// The first half of [`prepare`].
pub(super) fn read(source: &SubmissionArgs) -> Result<UncheckedJob, Failure> {
    let job = draft::read_with(&source.source(), |path| input::read(path, JOB_FILE_BYTES_MAX));
    job.map_err(Failure::from).map_err(|failure| match failure.exit {
        exit::NOT_FOUND => Failure { hint: typos::missing_file(source, &failure), ..failure },
        _ => failure,
    })
}

/// The second half of [`prepare`].
pub(super) async fn check(global: &Global, job: UncheckedJob) -> Result<PreparedJob, Failure> {
    let prepared = yard_sdk::submit::prepare(job, || connect(global)).await?;
    prepared.unchecked.notes().for_each(|note| say(&format!("note: {note}")));
    Ok(prepared)
}

/// Prints the job with every default. A coordinator checks it too, if there is one.
pub(crate) async fn dry_run(global: &Global, source: &SubmissionArgs) -> Result<u8, Failure> {
    let mut prepared = prepare(global, source).await?;
    let scanned = yard_sdk::submit::scan(&prepared);
    let asked = async {
        let cluster = connect(global).await?;
        send_request(&cluster, &prepared, scanned.clone()?.as_ref(), true).await
    };
    let answer = asked.await;
    let warnings = match answer {
        Ok(answer) => {
            print_isolation(&answer);
            report_prices(print_notice, &answer);
            let spec = JobSpec::from_json(&answer.canonical_spec).ok();
            if let Some(spec) = spec.as_ref().filter(|it| it.workspace != prepared.spec.workspace) {
                prepared = prepared.in_workspace(spec.workspace.as_str())?;
            }
            let there = spec.and_then(|it| it.image.clone());
            if let Some(image) = there.filter(|_| prepared.spec.image.is_none()) {
                let image = image.reference;
                say(&format!(
                    "note: the job uses its pool's image, {image}; to run without one, set \
                     image: host"
                ));
            }
            answer.warnings
        }
        Err(Error { kind: ErrorKind::Unreachable, message, .. }) => {
            say(&format!("note: validated locally only, not by a coordinator: {message}"));
            // A job file may be checked on a machine that does not have its code.
            let warning =
                |it: Error| v1::Warning { message: it.message, fix: it.fix, ..Default::default() };
            scanned.clone().err().map(warning).into_iter().collect()
        }
        Err(error) => return Err(error.into()),
    };
    let code = scanned.ok().flatten();
    report_warnings(print_notice, &prepared, code.as_deref(), &warnings, source.strict)?;
    // As YAML, people read where each value came from; that is known here alone.
    let format = match global.output.unwrap_or_default() {
        Format::Yaml => Format::Table,
        other => other,
    };
    let listing = code.as_deref().map(CodeBundle::listing).unwrap_or_default();
    let text = format!("{}{listing}", prepared.resolved);
    let item =
        view::submission::dry_run(&prepared.spec, code.as_deref().map(CodeBundle::value), text);
    put(&item.render(format))?;
    Ok(0)
}

/// Shows what the scheduler would do with a job.
pub(crate) async fn plan(
    session: &Session,
    global: &Global,
    source: &SubmissionArgs,
) -> Result<u8, Failure> {
    let prepared = prepare(global, source).await?;
    let code = yard_sdk::submit::scan(&prepared)?;
    let answer = send_request(session, &prepared, code.as_ref(), true).await?;
    report_prices(print_notice, &answer);
    report_warnings(print_notice, &prepared, code.as_deref(), &answer.warnings, source.strict)?;
    let too_old =
        || Error::invalid("the coordinators cannot plan a job", "upgrade them to 0.9.0 or later");
    session.show(&view::start::plan(prepared.spec.name(), answer.plan.ok_or_else(too_old)?))?;
    if prepared.spec.array.is_some() || prepared.spec.sweep.is_some() {
        say("note: the start and the nodes are those of the first task; others may start later");
    }
    Ok(0)
}

/// Submits a job, and prints its id.
pub(crate) async fn submit(
    session: &Session,
    args: &SubmitArgs,
    prepared: &PreparedJob,
) -> Result<u8, Failure> {
    let answer = send(session, prepared, args.submit.strict).await?;
    print_isolation(&answer);
    session.show(&view::submission::submitted(&answer))?;
    if args.wait {
        return super::wait::wait_and_warn(session, &[answer.job_id], false, None).await;
    }
    Ok(0)
}

/// Says to a person what becomes of the ranks of a machine that is cut off.
fn print_isolation(answer: &v1::SubmitResponse) {
    let bound = view::isolation::bound(answer.isolation, answer.cut_off_ms);
    if let Some(bound) = bound.filter(|_| std::io::stderr().is_terminal()) {
        say(&format!("isolation: {bound}"));
    }
}
