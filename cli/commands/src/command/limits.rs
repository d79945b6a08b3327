//! What all jobs of a queue, workspace or user may have together.

use crate::args::LimitArgs;
use crate::failure::Failure;
use crate::session::Session;
use yard_common::Bytes;
use yard_common::gpu::GPU_PARTS;
use yard_proto::v1;
use yard_proto::v1::limit_scope::What;

/// Changes the bounds that the command line names, if any. `present`: what they are.
pub(super) async fn change(
    session: &Session,
    what: What,
    present: Option<v1::HolderLimit>,
    args: &LimitArgs,
) -> Result<(), Failure> {
    let present = present.unwrap_or_default();
    let limit = changed(present, args)?;
    if limit == present {
        return Ok(());
    }
    // One that bounds nothing is none.
    let amounts = limit.amounts.filter(|amounts| *amounts != v1::ResourceAmounts::default());
    let bounds = v1::HolderLimit { amounts, ..limit } != v1::HolderLimit::default();
    let request = v1::SetLimitRequest {
        scope: Some(v1::LimitScope { what: Some(what) }),
        limit: bounds.then_some(limit),
        ..v1::SetLimitRequest::default()
    };
    session.client.set_limit(request).await?;
    Ok(())
}

/// Whether the command line names any.
pub(super) fn is_named(args: &LimitArgs) -> bool {
    let LimitArgs { jobs_max, job_bytes_max, tasks_max, gpus_max } = args;
    [jobs_max, job_bytes_max, tasks_max, gpus_max].into_iter().any(Option::is_some)
}

/// The bounds with those that the command line names.
fn changed(present: v1::HolderLimit, args: &LimitArgs) -> Result<v1::HolderLimit, Failure> {
    let count = |text: &str| text.parse::<u64>().map_err(|error| error.to_string());
    let bytes = |text: &str| match text.parse::<Bytes>() {
        Ok(bytes) => Ok(bytes.0),
        Err(error) => Err(error.to_string()),
    };
    let gpus = |text: &str| Ok(count(text)?.saturating_mul(GPU_PARTS.into()));
    Ok(v1::HolderLimit {
        jobs: bound("--jobs-max", args.jobs_max.as_deref(), present.jobs, count)?,
        job_bytes: {
            let text = args.job_bytes_max.as_deref();
            bound("--job-bytes-max", text, present.job_bytes, bytes)?
        },
        tasks: bound("--tasks-max", args.tasks_max.as_deref(), present.tasks, count)?,
        gpu_parts: bound("--gpus-max", args.gpus_max.as_deref(), present.gpu_parts, gpus)?,
        ..present
    })
}

/// A bound that is given, `none`, or as it was.
fn bound(
    flag: &str,
    text: Option<&str>,
    present: Option<u64>,
    read: impl Fn(&str) -> Result<u64, String>,
) -> Result<Option<u64>, Failure> {
    match text {
        None => Ok(present),
        Some("none") => Ok(None),
        Some(text) => match read(text) {
            Ok(bound) => Ok(Some(bound)),
            Err(why) => Err(Failure::usage(
                format!("{flag} {text:?}: {why}"),
                "give a number, or none for no quota",
            )),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_named_stays() {
        let present = v1::HolderLimit { jobs: Some(5), tasks: Some(7), ..Default::default() };
        assert_eq!(changed(present, &LimitArgs::default()).unwrap(), present);
        let text = |text: &str| Some(text.to_string());
        let args = LimitArgs {
            jobs_max: text("none"),
            job_bytes_max: text("1GiB"),
            tasks_max: None,
            gpus_max: text("8"),
        };
        let limit = changed(present, &args).unwrap();
        assert_eq!((limit.jobs, limit.job_bytes, limit.tasks), (None, Some(1 << 30), Some(7)));
        assert_eq!(limit.gpu_parts, Some(80_000));
        let bad = LimitArgs { jobs_max: text("many"), ..LimitArgs::default() };
        assert_eq!(changed(present, &bad).unwrap_err().exit, 64);
    }
}
