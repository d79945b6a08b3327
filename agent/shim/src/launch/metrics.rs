//! Sets up the metric reader, the program that finds metrics in a job's logs and files.

use super::Sandbox;
use super::environment::Variables;
use super::task::{Process, c_string};
use crate::metric_reader::MetricReaderConfig;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use yard_agent_base::paths::assignment_tag;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::METRICS_SOCKET;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_sys::EXTRA_FD;
use yard_common::spec::placeholder::PARAM_PREFIX;
use yard_core::launch::MetricSources;

/// The reader's configuration file, in the shim's directory.
const READER_CONFIG_FILE: &str = "metric-sources";

impl Sandbox {
    /// The job's metric sources, if they belong to a rank that runs on this node. If the job names
    /// a rank that the gang lacks, the node of the last rank runs the reader, which then reports
    /// the problem.
    fn local_metric_sources(&self) -> Option<&MetricSources> {
        let assignment = &self.shim_input.assignment;
        let sources = self.launch.metrics.as_deref()?;
        let rank = sources.rank.min(assignment.world_size().saturating_sub(1));
        let local_rank = rank.checked_sub(assignment.first_rank())?;
        (local_rank < assignment.this_node()?.rank_count).then_some(sources)
    }

    /// Writes the metric reader's configuration file, if this node runs a reader.
    pub(crate) fn write_metric_reader_config(&self) -> Result<(), PrepareError> {
        let Some(mut sources) = self.local_metric_sources().cloned() else { return Ok(()) };
        let context = self.create_first_task_context()?;
        let assignment = &self.shim_input.assignment;
        let variables = self.environment(&context, Some(sources.rank - assignment.first_rank()));
        let mut problems = Vec::new();
        for path in sources.jsonl_file.iter_mut().chain(&mut sources.tensorboard_dir) {
            let has_private_workdir = self.launch.code.is_some() || self.launch.image.is_some();
            let is_same_file_for_all_tasks =
                !path.contains('$') && (!has_private_workdir || path.starts_with('/'));
            if assignment.task_count > 1 && is_same_file_for_all_tasks {
                problems.push(format!(
                    "tasks that share {path} record each other's values; \
                     put $YARD_TASK_INDEX in the path"
                ));
            }
            let absolute_path =
                Path::new(&*self.workdir.to_string_lossy()).join(expand_path(path, &variables));
            *path = absolute_path.components().collect::<PathBuf>().to_string_lossy().into();
        }
        let parameters = variables.iter().filter(|(name, _)| name.starts_with(PARAM_PREFIX));
        let parameter_values = Vec::from_iter(parameters.map(|(_, value)| value.clone()));
        let config = MetricReaderConfig {
            sources,
            // The reader puts this prefix before the ranks' paths. If the ranks run in a container,
            // it reaches their root directory through an inherited file descriptor. Otherwise it
            // needs no prefix.
            rank_root_directory: if self.container.is_some() {
                format!("/proc/self/fd/{EXTRA_FD}")
            } else {
                String::new()
            },
            metrics_socket: self.shim_dir.join(METRICS_SOCKET),
            data_directory: self.shim_input.settings.data_directory.clone(),
            job: assignment.job,
            task: context.task,
            attempt: context.attempt,
            problems,
            // The reader fills in the files' end positions before the ranks start.
            baseline_positions: Default::default(),
            parameter_values: Some(parameter_values).filter(|values| !values.is_empty()),
            search_metric: self
                .launch
                .trial
                .as_ref()
                .map(|trial| trial.objective.metric.to_string()),
        };
        let path = self.shim_dir.join(READER_CONFIG_FILE);
        let write_result =
            minicbor::to_vec(config).map_err(std::io::Error::other).and_then(|bytes| {
                File::options()
                    .write(true)
                    .create_new(true)
                    .mode(0o600)
                    .open(&path)?
                    .write_all(&bytes)
            });
        write_result.map_err(|source| PrepareError::FileAccess { path, source })
    }

    /// Describes the process that runs `yard read-metrics`; `None` if this node runs no reader.
    pub(crate) fn metric_reader_process(
        &self,
        request: &Subprogram,
    ) -> Result<Option<Process>, PrepareError> {
        if self.local_metric_sources().is_none() {
            return Ok(None);
        }
        let path = self.shim_dir.join(READER_CONFIG_FILE);
        let config_file = File::options().read(true).write(true).open(&path);
        Ok(Some(Process {
            stdin: Some(config_file.map_err(|source| PrepareError::FileAccess { path, source })?),
            variables: vec![c_string(&super::assignment_marker(
                &self.shim_input.settings,
                &assignment_tag(self.shim_input.id),
            ))?],
            workdir: Some(c"/".into()),
            gets_image_root: true,
            ..self.yard_program_process(request)?
        }))
    }
}

/// Expands `~/`, `$NAME` and `${NAME}`. An unknown variable is left unexpanded, so that it appears
/// in warnings.
fn expand_path(path: &str, variables: &Variables) -> String {
    let path = path.strip_prefix("~/").map_or(path.into(), |rest| format!("$HOME/{rest}"));
    let mut parts = path.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_string();
    for part in parts {
        let name_len = part
            .find(|character: char| !character.is_ascii_alphanumeric() && character != '_')
            .unwrap_or(part.len());
        let braced_name_and_rest = part.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        let (name, rest) = braced_name_and_rest.unwrap_or(part.split_at(name_len));
        match variables.get(name) {
            Some(value) => expanded.extend([value.as_str(), rest]),
            None => expanded.extend(["$", part]),
        }
    }
    expanded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_may_contain_variables() {
        let variables = [("HOME".into(), "/h".into()), ("I".into(), "$7".into())].into();
        assert_eq!(expand_path("~/${I}a/$I.x/$NONE/$", &variables), "/h/$7a/$7.x/$NONE/$");
    }
}
