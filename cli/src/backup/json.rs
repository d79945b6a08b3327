//! The JSON form of a verified backup, as `yard cluster snapshot show` prints it. The field names
//! are released JSON keys.

use schemars::JsonSchema;
use serde::Serialize;
use yard_coordinator::backup::{BackupHeader, Loss, Losses, Report};
use yard_present::text;

/// A backup that was read completely.
#[derive(Serialize, JsonSchema)]
pub(super) struct Backup {
    /// The path or the URL of the backup.
    source: String,
    /// The cluster's id, in hexadecimal.
    cluster_id: String,
    /// The cluster's incarnation, which changes with each restore.
    incarnation: u32,
    /// When the backup was made, as in RFC 3339.
    made: String,
    /// The last log entry that it includes.
    index: u64,
    /// The number of jobs.
    jobs: u64,
    /// The number of unfinished jobs.
    jobs_live: u64,
    /// The number of nodes.
    nodes: u64,
    /// Whether it includes the secrets' encryption keys.
    has_secret_keys: bool,
    /// The coordinators at that time.
    members: Vec<Coordinator>,
    /// The `yard` version of the coordinator that made the backup.
    version: String,
    /// The cluster's feature level.
    feature_level: u32,
    /// The version of the file format.
    format: Option<u8>,
    /// Whether no data is missing.
    complete: bool,
    /// The number of secrets.
    secrets: u64,
    /// The number of code uploads.
    code_uploads: u64,
    /// The number of copies of outputs.
    output_copies: u64,
    /// The number of parts of managed checkpoints.
    checkpoint_parts: u64,
    /// The number of copies of logs.
    log_copies: u64,
    /// The data that should be included, but is not.
    missing: Vec<AbsentData>,
    /// The data that was left out on purpose.
    omitted: Vec<AbsentData>,
}

/// A coordinator of the cluster.
#[derive(Serialize, JsonSchema)]
struct Coordinator {
    /// The coordinator's id.
    id: u64,
    /// Its address, as `HOST:PORT`.
    address: String,
}

/// Data that a backup does not include.
#[derive(Serialize, JsonSchema)]
struct AbsentData {
    /// The kind of data.
    data: &'static str,
    /// The jobs that it belongs to.
    job_ids: Vec<u64>,
    /// The reason, for people.
    why: String,
}

impl Backup {
    pub(super) fn new(header: &BackupHeader, report: &Report, source: String) -> Backup {
        let coordinators = header.coordinators.iter().cloned();
        Backup {
            source,
            cluster_id: header.cluster.to_string(),
            incarnation: header.incarnation.0,
            made: text::timestamp(header.created_wall_ms),
            index: header.last_applied.index.0,
            jobs: header.job_count,
            jobs_live: header.unfinished_job_count,
            nodes: header.node_count,
            has_secret_keys: header.has_sealing_keys,
            members: coordinators.map(|(id, address)| Coordinator { id: id.0, address }).collect(),
            version: header.program_version.clone(),
            feature_level: header.feature_level.0,
            format: report.format,
            complete: report.is_complete(),
            secrets: report.secret_count,
            code_uploads: report.code_count,
            output_copies: report.output_count,
            checkpoint_parts: report.checkpoint_count,
            log_copies: report.log_count,
            missing: absent_data_list(&report.missing),
            omitted: absent_data_list(&report.omitted),
        }
    }
}

/// Converts a report's list of missing data, or of omitted data; both have the type `Losses`.
fn absent_data_list(losses: &Losses) -> Vec<AbsentData> {
    let to_absent_data = |Loss { kind, cause, jobs }: Loss<'_>| AbsentData {
        data: kind.json_name(),
        job_ids: jobs.iter().map(|job| job.0).collect(),
        why: cause.into(),
    };
    losses.iter().map(to_absent_data).collect()
}
