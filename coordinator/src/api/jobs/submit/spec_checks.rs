//! Checks of a job that need only its spec and the feature level, and that only the coordinator
//! makes.

use crate::api::shared::refusal::Refusal;
use std::path::Path;
use yard_common::id::FeatureLevel;
use yard_common::spec::JobSpec;
use yard_common::spec::confidential::HIDDEN;
use yard_common::spec::policy::Checkpoint;
use yard_common::spec::storage::Output;
use yard_core::feature;

/// Refuses the placeholder of a hidden value, as copied from another user's job: the job would run
/// with the placeholder as the value.
pub(super) fn check_no_hidden_placeholder(spec: &JobSpec) -> Result<(), Refusal> {
    let Some(field) = spec.hidden_fields().into_iter().next() else { return Ok(()) };
    let problem = format!(
        "{HIDDEN} is the placeholder of a hidden value: ask the owner of the original job to \
         submit it, or write your own value"
    );
    Err(Refusal::invalid(&field, &problem))
}

/// Refuses the fields of the newest feature level while the cluster may have coordinators that
/// cannot read them.
pub(super) fn check_newest_fields_are_supported(
    spec: &JobSpec,
    level: FeatureLevel,
) -> Result<(), Refusal> {
    let allows_failed_items = spec.batch.as_ref().is_some_and(|it| it.max_failed_items.get() > 0);
    let keeps_without_path = |it: &Checkpoint| it.keep.is_some() && !it.has_snapshots();
    let fields = [
        ("inputs.*.data", spec.inputs.values().any(|input| input.data.is_some())),
        ("outputs.*.keep", spec.outputs.0.keys().any(|id| spec.outputs.keep(id).is_some())),
        ("checkpoint.keep_for", spec.checkpoint.as_ref().is_some_and(|it| it.keep_for.is_some())),
        ("checkpoint.keep", spec.checkpoint.as_ref().is_some_and(keeps_without_path)),
        ("skip_checks", !spec.skip_checks.is_empty()),
        ("retry_of", spec.retry_of.is_some()),
        ("batch.max_failed_items", allows_failed_items),
    ];
    let is_unsupported = |(_, is_set): &(&str, bool)| *is_set && level < feature::VERIFIED_RESULTS;
    let Some((field, _)) = fields.into_iter().find(is_unsupported) else { return Ok(()) };
    let problem = format!(
        "the field needs feature level {}, but the cluster is at level {level}; upgrade all \
         coordinators, then run `yard cluster raise-level`",
        feature::VERIFIED_RESULTS
    );
    Err(Refusal::invalid(field, &problem))
}

/// Refuses a `checkpoint.path` on the node's own file system, as every node would. `spec` must have
/// the default image of its pool.
pub(super) fn check_checkpoint_paths(spec: &JobSpec) -> Result<(), Refusal> {
    const CODE_MOUNT_POINT: &str = "/run/yard-code";
    let workdir = Path::new(spec.workdir.as_ref().map_or("", |path| path.as_str()));
    let paths = spec.checkpoint.iter().flat_map(|checkpoint| checkpoint.path.iter());
    let path_on_node = (paths.map(|path| workdir.join(path.as_str())))
        .find(|path| path.is_absolute() && !path.starts_with(CODE_MOUNT_POINT));
    let Some(path) = path_on_node.filter(|_| spec.container_image().is_none()) else {
        return Ok(());
    };
    let problem = format!(
        "{} is not in the job's own copy of its code, and the job has no image; save to a relative \
         path, or set checkpoint.dir instead if this one is on shared storage",
        path.display()
    );
    Err(Refusal::invalid("checkpoint.path", &problem))
}

/// Refuses mounts that overlap the default data directory of agents. Each agent also checks its
/// actual directory.
pub(super) fn check_mount_paths(spec: &JobSpec) -> Result<(), Refusal> {
    const DEFAULT_AGENT_DATA_DIR: &str = "/var/lib/yard/agent";
    for (index, mount) in spec.mounts.iter().enumerate() {
        let path = mount.path.as_str();
        if mount.covers(DEFAULT_AGENT_DATA_DIR)
            || Path::new(path).starts_with(DEFAULT_AGENT_DATA_DIR)
        {
            let problem = format!(
                "{path} would hide the agent's own files in {DEFAULT_AGENT_DATA_DIR}; mount \
                 below /mnt or /data"
            );
            return Err(Refusal::invalid(&format!("mounts[{index}].path"), &problem));
        }
    }
    Ok(())
}

/// Refuses an output whose parent directory (`under` in the job file) is a relative path. Also
/// refuses an output below the working directory if its full path is on a volume, where a node
/// cannot collect it, and a path with a variable, which would never match.
pub(super) fn check_outputs(spec: &JobSpec) -> Result<(), Refusal> {
    let workdir = spec.workdir.as_ref().map_or("", |workdir| workdir.as_str());
    for (name, output) in &spec.outputs.0 {
        let path = match output {
            Output::Default => "",
            Output::Under { under, .. } => under.as_str(),
            Output::Path(path) => path.as_str(),
            Output::Workdir(path) => path.as_str(),
        };
        let problem = match output {
            _ if path.contains("${") || path.contains("$YARD_") => format!(
                "variables are not replaced in {path}; declare outputs: [{name}], and write to \
                 $YARD_OUTPUT_{}, which is a separate directory for each task",
                name.upper()
            ),
            Output::Under { under, .. } if !under.as_str().starts_with('/') => format!(
                "{under} is not an absolute path; for a file or directory below the working \
                 directory, write {name}: {{path: {under}}}"
            ),
            Output::Workdir(path) if workdir.starts_with('/') => {
                let full_path = format!("{}/{path}", workdir.trim_end_matches('/'));
                if !spec.mounts.iter().any(|mount| mount.covers(&full_path)) {
                    continue;
                }
                format!(
                    "{path} is on a volume, so a node cannot collect it; to keep it there, write \
                     {name}: {{path: {full_path}}}"
                )
            }
            Output::Default | Output::Under { .. } | Output::Path(_) | Output::Workdir(_) => {
                continue;
            }
        };
        return Err(Refusal::invalid(&format!("outputs.{name}"), &problem));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_placeholder_of_a_hidden_value_is_refused() {
        let check = |env: &str| {
            let yaml = format!("command: x\nenv: {{{env}}}");
            check_no_hidden_placeholder(&JobSpec::from_yaml(&yaml).unwrap())
        };
        assert!(check("HF_TOKEN: '***'").is_err());
        assert!(check("HF_TOKEN: hf_1, STARS: '****'").is_ok());
    }
}
