//! `yard coordinator extract --bucket`: lists and extracts the checkpoints and outputs in a
//! cluster's bucket, without the cluster.

use super::coordinator::load_options;
use super::extract::create_target_directory;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use yard_cli::args::{CoordinatorExtractArgs, CoordinatorPathArgs};
use yard_cli::failure::{Failure, exit};
use yard_cli::output::{print_message, print_to_stdout};
use yard_common::id::{ClusterId, JobId};
use yard_coordinator::backup::format_job_list;
use yard_coordinator::bucket_contents::{Bucket, BucketError, BucketItem};
use yard_coordinator::env::SystemEnv;
use yard_present::output::Format;
use yard_present::{json, text, view};

/// Lists or extracts the items of the bucket that `config_file` describes.
pub(super) async fn run(
    args: &CoordinatorExtractArgs,
    config_file: &Path,
    format: Format,
) -> Result<u8, Failure> {
    let bucket = open_bucket(config_file, args.cluster.as_deref()).await?;
    let is_wanted = |job: JobId| args.job.is_empty() || args.job.contains(&job.0);
    let mut items = bucket.list_items(is_wanted).await.map_err(bucket_failure)?;
    if args.step.is_some() {
        items.retain(|item| step_of(item) == args.step);
    }
    let Some(target_dir) = &args.to else {
        let items: Vec<_> = items.iter().map(to_json).collect();
        return print_to_stdout(&view::bucket::listing(&items).render(format)).map(|()| 0);
    };
    let mut missing_jobs: BTreeSet<JobId> = args.job.iter().copied().map(JobId).collect();
    missing_jobs.retain(|job| items.iter().all(|item| item.job != *job));
    if items.is_empty() || !missing_jobs.is_empty() {
        let files = args.step.map_or("files".into(), |step| format!("checkpoint of step {step}"));
        let jobs =
            if missing_jobs.is_empty() { "any job".into() } else { format_job_list(&missing_jobs) };
        let message = format!("{} has no {files} of {jobs}", bucket.settings.url);
        return Err(Failure::new(exit::NOT_FOUND, message, "--list prints its contents"));
    }
    create_target_directory(target_dir)?;
    let selected = without_other_checkpoints(&items);
    if selected.len() < items.len() {
        print_message(&format!(
            "note: skipping {}, older or incomplete; --list prints all, and --step selects one",
            text::count((items.len() - selected.len()) as u64, "checkpoint")
        ));
    }
    extract_items(&bucket, &selected, target_dir).await
}

async fn open_bucket(config_file: &Path, cluster: Option<&str>) -> Result<Bucket, Failure> {
    let paths = CoordinatorPathArgs { config: Some(config_file.into()), folder: None };
    let settings = load_options(&paths)?.bucket.ok_or_else(|| {
        let message = format!("{} has no [bucket] table", config_file.display());
        Failure::new(exit::USAGE, message, "add the table: docs/operating/bucket.md")
    })?;
    let settings = settings.without_credentials_socket();
    let clusters = Bucket::list_clusters(settings.clone(), Arc::new(SystemEnv)).await;
    let clusters = clusters.map_err(bucket_failure)?;
    let is_selected = |id: &&ClusterId| cluster.is_none_or(|cluster| id.to_string() == cluster);
    let selected: Vec<ClusterId> = clusters.iter().filter(is_selected).copied().collect();
    let url = &settings.url;
    match selected[..] {
        [cluster] => Ok(Bucket::new(settings, cluster, Arc::new(SystemEnv))),
        _ if clusters.is_empty() => {
            let message = format!("{url} has no data of a cluster");
            Err(Failure::new(exit::NOT_FOUND, message, "check the prefix in `bucket.url`"))
        }
        _ => {
            let ids: Vec<String> = clusters.iter().map(ToString::to_string).collect();
            let message = format!("{url} has the data of these clusters: {}", ids.join(", "));
            Err(Failure::new(exit::USAGE, message, "select one with --cluster ID"))
        }
    }
}

/// Keeps one checkpoint of each task, the newest complete one, and all other items. A checkpoint
/// without a step, such as a final model, is kept in addition.
fn without_other_checkpoints(items: &[BucketItem]) -> Vec<&BucketItem> {
    let mut selected = Vec::new();
    let mut checkpoints = Vec::new();
    for item in items {
        match &item.record {
            Some(record) => checkpoints.push((record, item)),
            None => selected.push(item),
        }
    }
    checkpoints.sort_by_key(|(record, item)| (item.is_complete(), record.checkpoint_key()));
    let mut newest = BTreeMap::new();
    for (record, item) in checkpoints {
        newest.insert((record.id.task, record.step().is_some()), item);
    }
    selected.extend(newest.into_values());
    selected
}

async fn extract_items(
    bucket: &Bucket,
    items: &[&BucketItem],
    target_dir: &Path,
) -> Result<u8, Failure> {
    let mut losses = String::new();
    for item in items {
        let step = step_of(item).map(|step| format!("step {step}, ")).unwrap_or_default();
        let path = target_dir.join(&item.path);
        let name = format!("{} ({step}{})", path.display(), text::bytes(item.size_bytes()));
        match bucket.extract(item, target_dir).await {
            Ok(other_versions) => {
                print_message(&format!("extracted {name}"));
                for directory in other_versions {
                    print_message(&format!(
                        "note: several nodes saved different versions of a file; those of a higher \
                         rank are in {}",
                        directory.display()
                    ));
                }
            }
            // An object without an index is often an upload that was interrupted.
            Err(error) if item.index.is_none() => {
                print_message(&format!("warning: cannot extract {name}: {error}"));
            }
            Err(error) => losses += &format!("\n  {name}: {error}"),
        }
    }
    if losses.is_empty() {
        return Ok(0);
    }
    let message = format!("cannot extract all files. These are missing:{losses}");
    Err(Failure::new(
        exit::INCOMPLETE,
        message,
        "for an older checkpoint, add --job ID --step STEP",
    ))
}

fn step_of(item: &BucketItem) -> Option<u64> {
    item.record.as_ref()?.step()
}

fn to_json(item: &BucketItem) -> json::BucketItem {
    let index = item.index.as_ref();
    let label = index.map(|index| &index.copy.label);
    let report = item.record.as_ref().and_then(|record| record.report.as_ref());
    let (content, name) = match label {
        None => ("unknown", None),
        Some(label) if label.checkpoint_part().is_some() => {
            ("checkpoint", report.map(|report| report.path.to_string()))
        }
        Some(label) if label.is_output() => ("output", Some(label.name.clone())),
        Some(label) if label.is_batch_copy() => ("batch", Some(label.name.clone())),
        Some(_) => ("logs", None),
    };
    json::BucketItem {
        content,
        job_id: item.job.0,
        job_name: index.map(|index| index.job_name.clone()),
        user: index.map(|index| index.user.clone()),
        task_index: index.map(|index| index.task_index),
        attempt: label.map(|label| label.attempt.0),
        name,
        step: step_of(item),
        size_bytes: item.size_bytes(),
        stored_wall_ms: item.stored_wall_ms(),
        is_complete: item.is_complete(),
        path: item.path.display().to_string(),
    }
}

fn bucket_failure(error: BucketError) -> Failure {
    let fix = "check the [bucket] table, and that the key may list and read";
    Failure::new(exit::FAILED, error.to_string(), fix)
}
