//! The stage that flushes the outputs that a job has written to directories of the user, so that
//! they are on disk before the job succeeds. Volumes with a server are flushed by `mounts`.

use super::{Stage, StageFuture, StagedAssignment};
use crate::uncopied_outputs::AttemptKey;
use tokio::process::Command;
use yard_agent_base::account::encode_account_argument;
use yard_agent_base::result_paths;
use yard_agent_base::subprogram::Subprogram;
use yard_core::launch::{LaunchSpec, OutputDestination};

pub(super) struct UserOutputsStage;

impl Stage for UserOutputsStage {
    fn name(&self) -> &'static str {
        "outputs"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        launch.outputs.iter().any(|output| output.destination != OutputDestination::Cluster)
            || originals_in_workdir(launch).next().is_some()
    }

    fn must_finish_save(&self) -> bool {
        true
    }

    fn save<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, Vec<String>> {
        Box::pin(async move {
            let error = flush(staged).await.err();
            error.map(|error| format!("outputs: {error}")).into_iter().collect()
        })
    }
}

/// The outputs in a working directory of the user. The cluster stores copies, and these stay.
fn originals_in_workdir(launch: &LaunchSpec) -> impl Iterator<Item = std::path::PathBuf> {
    let workdir = launch.workdir.as_deref().map(std::path::Path::new);
    let workdir = workdir.filter(|path| path.is_absolute());
    launch
        .outputs
        .iter()
        .filter_map(move |output| Some(workdir?.join(output.workdir_path.as_deref()?)))
}

async fn flush(staged: &StagedAssignment) -> Result<(), String> {
    let context = &staged.context;
    let Some(attempt) = AttemptKey::for_assignment(staged) else { return Ok(()) };
    let paths = result_paths::read(&attempt.directory(&context.paths));
    let mut paths = paths.map_err(|error| format!("cannot list their paths: {error}"))?;
    // That list omits volumes. A local one is a directory of the node.
    let local_volumes =
        staged.launch.mounts.iter().filter(|mount| &*mount.kind == "local" && !mount.read_only);
    paths.extend(local_volumes.map(|mount| mount.source.as_ref().into()));
    paths.extend(originals_in_workdir(&staged.launch));
    if paths.is_empty() {
        return Ok(());
    }
    let login = staged.shim_input.assignment.login.as_deref().unwrap_or_default();
    let account = encode_account_argument(login, &context.dropped_groups);
    let request = Subprogram::FlushResults { account, paths };
    let mut command = Command::from(request.command(&context.agent_executable));
    command.kill_on_drop(true);
    let output = command.output().await.map_err(|error| format!("cannot flush them: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().into())
    }
}
