//! Explains refusals by clusters whose feature level is too low. An older coordinator cannot give
//! that explanation, because it treats a newer field as a mistake in the job.

use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use yard_common::spec::JobSpec;
use yard_common::spec::search::RankBy;
use yard_proto::v1;

/// The feature level that introduced typed parameters, `search.rank_by`, and the retries of trials
/// and batches.
pub(crate) const EXPERIMENTS_LEVEL: u32 = 20;

/// The cluster's feature level.
pub(crate) async fn fetch(cluster: &Cluster) -> Result<u32, Error> {
    Ok(cluster.client.status(v1::StatusRequest { brief: true }).await?.feature_level)
}

/// Takes the `error` with which the submission of `spec_json` failed. Returns a clearer error if
/// the job needs a higher feature level than the cluster has, and otherwise `error` itself.
pub(crate) async fn explain_refusal(cluster: &Cluster, spec_json: &str, error: Error) -> Error {
    if !matches!(error.kind, ErrorKind::Invalid | ErrorKind::Refused) {
        return error;
    }
    let Some(feature) =
        JobSpec::from_json(spec_json).ok().and_then(|spec| experiments_feature(&spec))
    else {
        return error;
    };
    match fetch(cluster).await {
        Ok(level) if level < EXPERIMENTS_LEVEL => Error::invalid(
            format!(
                "{feature} needs feature level {EXPERIMENTS_LEVEL}, but the cluster has {level}"
            ),
            "upgrade all coordinators, then run `yard cluster raise-level`",
        ),
        Ok(_) | Err(_) => error,
    }
}

/// Names one of the job's features that need [`EXPERIMENTS_LEVEL`], for an error message.
fn experiments_feature(spec: &JobSpec) -> Option<&'static str> {
    let search = spec.search.as_ref();
    if search.is_some_and(|search| search.retry_trials.is_some()) {
        Some("retrying trials")
    } else if search.is_some_and(|search| search.rank_by == RankBy::Best) {
        Some("search.rank_by")
    } else if spec.needs_parameter_types() {
        // `pass` is a field of the job file. The message continues after the final comma.
        Some("pass: argparse, or a parameter that is null, a list or a quoted string,")
    } else {
        None
    }
}
