//! Submits a copy of a running job, which starts from that job's newest checkpoint.

use super::{check_no_hidden_values, retry_spec, submit_retry, with_explicit_isolation};
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use crate::key_order;
use serde_json::{Value, json};
use yard_common::id::TaskRange;
use yard_common::spec::JobSpec;
use yard_common::spec::policy::Checkpoint;
use yard_proto::v1;

/// Submits the copy of a job, or of its task with this index, and returns its id. The copy's
/// volumes are read-only, and the cluster stores all of its outputs.
///
/// # Errors
/// If a copy could overwrite the job's files, or the cluster refuses it.
pub async fn submit_rehearsal(
    cluster: &Cluster,
    job_id: u64,
    index: Option<u32>,
) -> Result<u64, Error> {
    let response = cluster.client.job(v1::GetJobRequest { job_id }).await?;
    let job = response.job.clone().unwrap_or_default();
    check_no_hidden_values(&response.spec, &job)?;
    let refusal = |cause: &str| {
        let fix = "add --in-place, which restarts the job itself";
        Error::new(ErrorKind::Refused, format!("cannot copy job {job_id}: {cause}"), fix)
    };
    let mut spec =
        JobSpec::from_json(&response.spec).map_err(|_| refusal("its spec is unreadable"))?;
    if spec.search.is_some() || spec.batch.is_some() {
        return Err(refusal("it is a search or a scoring job"));
    } else if spec.code.is_none() && spec.image.is_none() {
        return Err(refusal(
            "without code or an image, the copy would write to the same directory",
        ));
    }
    let mut fields = (*spec).clone();
    fields.mounts.iter_mut().for_each(|mount| mount.read_only = true);
    let own_outputs = fields.outputs.0.iter().filter(|(_, output)| !output.is_stored());
    let own_outputs: Vec<String> = own_outputs.map(|(name, _)| name.to_string()).collect();
    spec = JobSpec::from_fields(&fields).map_err(|_| refusal("it needs a writable volume"))?;

    let tasks: Vec<TaskRange> = index.map(TaskRange::one).into_iter().collect();
    let text = retry_spec(&with_explicit_isolation(&spec.to_json(), &job), &tasks, &[])?;
    let mut copy: Value = serde_json::from_str(&text).unwrap_or_default();
    for field in ["experiment", "notify", "singleton", "spares", "tracker", "logs"] {
        copy.as_object_mut().and_then(|fields| fields.remove(field));
    }
    own_outputs.iter().for_each(|name| copy["outputs"][name] = json!({}));
    copy["name"] = format!("rehearsal-{job_id}").into();
    copy["labels"] = json!({ Checkpoint::REHEARSAL_LABEL: job_id.to_string() });
    copy["checkpoint"]["from"] =
        index.map_or(job_id.to_string(), |it| format!("{job_id}[{it}]")).into();
    copy["checkpoint"].as_object_mut().and_then(|checkpoint| checkpoint.remove("from_step"));
    let text = key_order::restore(copy.to_string(), &response.spec);
    let submitted =
        submit_retry(cluster, None, text, response.code.clone(), None, &job, &[]).await?;
    Ok(submitted.response.job_id)
}
