//! The feature level that a job needed in a released version, for replaying old logs: apply must
//! reject the same submissions again. Nothing here may change.

use super::capability;
use crate::feature;
use crate::job::CompiledJob;
use yard_common::id::FeatureLevel;

/// The level that introduced the newest feature that a job uses. The checks go from the newest
/// features to the oldest.
pub(super) fn legacy_job_level(compiled: &CompiledJob) -> FeatureLevel {
    if compiled.singleton_marker.is_some()
        || compiled.owner_secrets.is_some()
        || compiled.original_name_hash.is_some()
    {
        return feature::replay::PERSONAL_SECRETS;
    }
    let capabilities =
        || compiled.shape.selector.required_capabilities.iter().flatten().map(|name| &**name);
    let capability_level = capabilities().filter_map(level_of_capability).max();
    if let Some(level) = capability_level.filter(|level| *level >= feature::replay::SNAPSHOTS) {
        return level;
    }
    if compiled.has_steps() {
        return feature::replay::STEPS;
    }
    if compiled.slow_preparation_marker.is_some() {
        return feature::replay::GUARANTEES;
    }
    if compiled.auto_resumes() {
        return feature::replay::AUTO_RESUME;
    }
    if compiled.search.as_ref().is_some_and(|search| {
        search.retried_trials.is_some() || search.objective.ranks_by_best == Some(true)
    }) {
        return feature::replay::EXPERIMENTS;
    }
    if let Some(level) = capability_level.filter(|level| *level > feature::replay::SHARING) {
        return level;
    }
    if !compiled.other_shapes.is_empty() || compiled.preemptible.is_some() {
        return feature::replay::SHARING;
    }
    if compiled.subscriptions.is_some() {
        return feature::replay::PORTAL;
    }
    let spot_level = compiled.shape.selector.spot.map(|_| feature::replay::PROVISIONING);
    let search_level = compiled.is_search_or_batch().then_some(feature::replay::SEARCH);
    if let Some(level) = capability_level.max(spot_level).max(search_level) {
        return level;
    }
    level_of_oldest_features(compiled)
}

fn level_of_oldest_features(compiled: &CompiledJob) -> FeatureLevel {
    let capabilities =
        || compiled.shape.selector.required_capabilities.iter().flatten().map(|name| &**name);
    // An older leader would send the job to nodes without its image.
    if compiled.has_image() {
        return feature::replay::IMAGES;
    }
    // An older leader would ignore the job's own lease duration, would stop the job without waiting
    // for a checkpoint, and would ignore its spares and elastic size (`sizing`).
    if compiled.isolation.lease_ms.is_some()
        || compiled.checkpoint.is_some()
        || compiled.sizing.is_some()
    {
        return feature::replay::RECOVERY;
    }
    if compiled.locality.is_some() {
        return feature::replay::FILE_SERVERS;
    }
    if compiled.required_paths.as_ref().is_some_and(|paths| paths.inputs.is_some()) {
        return feature::replay::POOL_VOLUMES;
    }
    if capabilities().any(capability::is_volume_reachability) {
        return feature::replay::POOL_VOLUMES;
    }
    if compiled.code.is_some() || capabilities().any(is_for_job_data) {
        return feature::replay::JOB_DATA;
    }
    if compiled.shape.selector.required_capabilities.is_some() {
        feature::replay::CAPABILITIES
    } else if compiled.required_paths.is_some() {
        feature::replay::REQUIRED_PATHS
    } else if compiled.retry.reset_runtime_ms.is_some() {
        feature::replay::NODE_FAULTS
    } else {
        feature::replay::INITIAL
    }
}

/// The level of the job fields that use a capability; `None` below `RESULTS`.
fn level_of_capability(name: &str) -> Option<FeatureLevel> {
    Some(match name {
        "inputs.jobs" | "outputs.path" | "packages.conda" | "packages.options" | "secrets.mask"
        | "checkpoint.resume" | "checkpoint.tasks" => feature::replay::RESULTS,
        "checkpoint.restore" | "buckets.options" | "images.user" => {
            feature::replay::RESTORE_AND_ACCESS
        }
        "metrics" => feature::replay::METRICS,
        "search" | "batch" => feature::replay::SEARCH,
        "egress" => feature::replay::PORTAL,
        "files.batches" | "checkpoint.managed" | "batch.managed" | "spare.prefetch" => {
            feature::replay::MANAGED_STORAGE
        }
        "batch.manifests" | "batch.retry" | "params.variable" | "search.best" => {
            feature::replay::EXPERIMENTS
        }
        "probe" => feature::replay::AUTO_RESUME,
        "steps" => feature::replay::STEPS,
        "checkpoint.index" => feature::replay::SURVIVING_CHECKPOINTS,
        "checkpoint.path" | "checkpoint.args" => feature::replay::SNAPSHOTS,
        "checkpoint.chunks" | "checkpoint.own" => feature::replay::LARGE_CHECKPOINTS,
        _ => return None,
    })
}

fn is_for_job_data(name: &str) -> bool {
    ["code", "packages", "packages.locked", "secrets", "inputs", "save"].contains(&name)
        || name.starts_with("mount.")
}
