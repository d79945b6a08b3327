//! Which files the removal of a finished job deletes, and which remain.

use crate::files::checkpoint::names_checkpoint;
use yard_common::checkpoint_name::CheckpointName;
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_proto::v1;

/// A job that is about to be removed.
#[derive(Debug, Default)]
pub struct JobToRemove {
    /// The job's id.
    pub id: u64,
    /// The job's name.
    pub name: String,
    /// The names of the outputs that the cluster stores, and of the job's checkpoint and undeclared
    /// files. They are deleted with the job.
    pub stored_outputs: Vec<String>,
    /// The paths outside the cluster's storage that the job could write to. They are not deleted.
    external_paths: Vec<String>,
}

impl JobToRemove {
    /// Reads from the job's spec where its files are stored.
    #[must_use]
    pub fn new(job: &v1::Job, spec_json: &str) -> JobToRemove {
        // If the spec cannot be parsed, a later version wrote it. Remove the job anyway.
        let Ok(spec) = JobSpec::from_json(spec_json) else {
            return JobToRemove { id: job.id, name: job.name.clone(), ..JobToRemove::default() };
        };
        let mut stored_outputs = Vec::new();
        let mut external_paths = Vec::new();
        for (name, output) in &spec.outputs.0 {
            match output {
                Output::Default | Output::Workdir(_) => stored_outputs.push(name.to_string()),
                Output::Under { under: parent_dir, .. } => {
                    external_paths.push(parent_dir.to_string())
                }
                Output::Path(path) => external_paths.push(path.to_string()),
            }
        }
        // The summary of an array does not have its tasks' checkpoints.
        let may_have_checkpoint = job.checkpoint.is_some() || job.is_array && job.attempt > 0;
        if may_have_checkpoint && names_checkpoint(&spec, CheckpointName::NEWEST) {
            stored_outputs.push(CheckpointName::NEWEST.into());
        }
        external_paths.extend(spec.logs.dir.as_ref().map(|dir| dir.to_string()));
        let batch_with_directory = spec.batch.as_ref().filter(|batch| !batch.is_managed());
        external_paths.extend(batch_with_directory.map(|batch| batch.output.to_string()));
        let writable_mounts = spec.mounts.iter().filter(|mount| !mount.read_only);
        external_paths.extend(writable_mounts.map(|mount| mount.path.to_string()));
        external_paths.sort();
        external_paths.dedup();
        JobToRemove { id: job.id, name: job.name.clone(), stored_outputs, external_paths }
    }

    /// Adds the undeclared files that `response` lists, or cannot rule out.
    pub fn add_undeclared_files(&mut self, response: &v1::ListOutputsResponse) {
        // A row without a node reports that the whole list is unknown.
        let is_incomplete = !response.busy_nodes.is_empty()
            || response.outputs.iter().any(|row| row.node.is_empty());
        if let Some(row) = response.undeclared.iter().find(|row| row.files > 0) {
            self.stored_outputs.push(format!("{} (undeclared files)", row.name));
        } else if is_incomplete && self.stored_outputs.is_empty() {
            self.stored_outputs.push("any undeclared files, which cannot be listed now".into());
        }
    }

    /// A note for each kind of files that the removal has not deleted.
    #[must_use]
    pub fn remaining_file_notes(&self, response: &v1::RemoveJobResponse) -> Vec<String> {
        let mut notes = Vec::new();
        let problem = &response.problem;
        if !response.missing_nodes.is_empty() {
            let nodes = response.missing_nodes.join(", ");
            notes.push(format!(
                "its logs remain on {nodes} until they expire (logs.keep): {problem}"
            ));
        } else if !problem.is_empty() {
            notes.push(problem.clone());
        }
        if !self.external_paths.is_empty() {
            let paths = self.external_paths.join(", ");
            notes.push(format!("the files that it wrote to {paths} are not deleted"));
        }
        notes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_paths_are_listed_apart_from_stored_outputs() {
        let yaml = "command: x\noutputs: {a: {under: /runs}, b: {path: /data/b}, c: }\n\
                    mounts: [{name: sets, path: /sets, read_only: true}, {name: w, path: /w}]\n\
                    logs: {dir: /runs}";
        let spec_json = JobSpec::from_yaml(yaml).unwrap().to_json();
        let job = JobToRemove::new(&v1::Job::default(), &spec_json);
        assert_eq!(job.external_paths, ["/data/b", "/runs", "/w"]);
        assert_eq!(job.stored_outputs, ["c"]);
    }
}
