//! Quotas: the limits on all jobs of a quota scope (a queue, a workspace or a user) together. The
//! public API calls a whole quota a `limit`.

use crate::args::QuotaArgs;
use crate::failure::Failure;
use crate::output::print_message;
use crate::session::Session;
use yard_common::Bytes;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_proto::v1::limit_scope::What as QuotaScope;
use yard_proto::v1::{self, HolderLimit as Quota};

/// Applies the quota flags to the `current` quota of `scope`. An unchanged quota is not sent,
/// but a limit on a GPU model always is.
pub(super) async fn update_quota(
    session: &Session,
    scope: QuotaScope,
    current: Option<Quota>,
    args: &QuotaArgs,
) -> Result<(), Failure> {
    let current = current.unwrap_or_default();
    let mut quota = apply_quota_flags(current, args)?;
    let scope = Some(v1::LimitScope { what: Some(scope) });
    if let Some(gpu_model) = &args.gpu_model {
        // `--gpus-max` is then the quota on that model, and not the one on all GPUs.
        let gpu_parts = std::mem::replace(&mut quota.gpu_parts, current.gpu_parts);
        let request = v1::SetModelLimitRequest {
            scope: scope.clone(),
            gpu_model: gpu_model.clone(),
            gpu_parts,
            ..Default::default()
        };
        note_resolved_model(gpu_model, &session.client.call(request).await?);
    }
    if quota == current {
        return Ok(());
    }
    // A quota without any limit is removed rather than stored.
    let amounts = quota.amounts.filter(|amounts| *amounts != v1::ResourceAmounts::default());
    let has_any_limit = Quota { amounts, ..quota } != Quota::default();
    let request = v1::SetLimitRequest {
        scope,
        limit: has_any_limit.then_some(quota),
        ..v1::SetLimitRequest::default()
    };
    session.client.set_limit(request).await?;
    Ok(())
}

/// Prints a note if nodes report a GPU model under another name than the user wrote.
pub(super) fn note_resolved_model(written_model: &str, response: &v1::GpuModelChanged) {
    let model = &response.gpu_model;
    if !model.eq_ignore_ascii_case(written_model) {
        print_message(&format!("note: the change applies to all GPUs of the model {model}"));
    }
}

/// Checks the values of the quota flags, so that a command can fail before it changes anything.
pub(super) fn check_quota_flags(args: &QuotaArgs) -> Result<(), Failure> {
    apply_quota_flags(Quota::default(), args).map(drop)
}

/// Returns whether any quota flag is given.
pub(super) fn has_quota_flag(args: &QuotaArgs) -> bool {
    let QuotaArgs { jobs_max, job_bytes_max, tasks_max, gpus_max, gpu_model: _ } = args;
    [jobs_max, job_bytes_max, tasks_max, gpus_max].into_iter().any(Option::is_some)
}

/// Returns the `current` quota with the given flags applied.
fn apply_quota_flags(current: Quota, args: &QuotaArgs) -> Result<Quota, Failure> {
    let parse_count =
        |text: &str| text.parse::<u64>().map_err(|_| "not a whole number".to_string());
    let parse_bytes = |text: &str| match text.parse::<Bytes>() {
        Ok(Bytes(size_bytes)) => Ok(size_bytes),
        Err(error) => Err(error.to_string()),
    };
    // Quotas count fractions of a GPU; one whole GPU has `WHOLE_GPU_PARTS` of them.
    let parse_gpu_parts =
        |text: &str| Ok(parse_count(text)?.saturating_mul(WHOLE_GPU_PARTS.into()));
    Ok(Quota {
        jobs: apply_limit_flag("--jobs-max", args.jobs_max.as_deref(), current.jobs, parse_count)?,
        job_bytes: {
            let text = args.job_bytes_max.as_deref();
            apply_limit_flag("--job-bytes-max", text, current.job_bytes, parse_bytes)?
        },
        tasks: apply_limit_flag(
            "--tasks-max",
            args.tasks_max.as_deref().map(unlimited_as_none),
            current.tasks,
            parse_count,
        )?,
        gpu_parts: apply_limit_flag(
            "--gpus-max",
            args.gpus_max.as_deref().map(unlimited_as_none),
            current.gpu_parts,
            parse_gpu_parts,
        )?,
        ..current
    })
}

/// Accepts `unlimited` as a synonym of `none`. `--jobs-max` and `--job-bytes-max` lack this
/// synonym, because the coordinators apply a default to a user for whom those limits are unset.
fn unlimited_as_none(flag_value: &str) -> &str {
    if flag_value == "unlimited" { "none" } else { flag_value }
}

/// Returns one limit after applying its flag: the parsed value, `None` (unset) for `none`, or
/// `current` if the flag is absent.
fn apply_limit_flag(
    flag: &str,
    flag_value: Option<&str>,
    current: Option<u64>,
    parse: impl Fn(&str) -> Result<u64, String>,
) -> Result<Option<u64>, Failure> {
    match flag_value {
        None => Ok(current),
        Some("none") => Ok(None),
        Some(flag_value) => match parse(flag_value) {
            Ok(limit) => Ok(Some(limit)),
            Err(reason) => Err(Failure::usage(
                format!("{flag} {flag_value:?}: {reason}"),
                "give a number, or none for no quota",
            )),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::exit;

    #[test]
    fn omitted_flags_keep_the_current_limits() {
        let current = Quota { jobs: Some(5), tasks: Some(7), ..Default::default() };
        assert_eq!(apply_quota_flags(current, &QuotaArgs::default()).unwrap(), current);
        let flag_value = |text: &str| Some(text.to_string());
        let args = QuotaArgs {
            jobs_max: flag_value("none"),
            job_bytes_max: flag_value("1GiB"),
            gpus_max: flag_value("8"),
            ..QuotaArgs::default()
        };
        let quota = apply_quota_flags(current, &args).unwrap();
        assert_eq!((quota.jobs, quota.job_bytes, quota.tasks), (None, Some(1 << 30), Some(7)));
        assert_eq!(quota.gpu_parts, Some(8 * u64::from(WHOLE_GPU_PARTS)));
        let unlimited = QuotaArgs { gpus_max: flag_value("unlimited"), ..QuotaArgs::default() };
        assert_eq!(apply_quota_flags(quota, &unlimited).unwrap().gpu_parts, None);
        let invalid_args = QuotaArgs { jobs_max: flag_value("many"), ..QuotaArgs::default() };
        assert_eq!(apply_quota_flags(current, &invalid_args).unwrap_err().exit_code, exit::USAGE);
    }
}
