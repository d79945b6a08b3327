//! Begins to track an assignment whose shim has made no plan: one whose job has been protected
//! since it started, or that the previous release has started.

use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use yard_agent_base::shim_dir::{CAPTURE_STATE_DIR, RESUME_CHOICE_FILE, SNAPSHOT_PLAN_FILE};
use yard_agent_data::outputs::{
    BaseDirectory, COLLECTION_PLAN_FILE, CollectionPlan, OutputSource, PathInBase,
    cluster_stored_outputs,
};
use yard_agent_shim::checkpoints::{OUTPUTS_NAME, Plan, Root, name_of, restored_at};
use yard_core::launch::LaunchSpec;

/// The plan that preserves the working directory and the outputs of running ranks. `None` unless
/// they run, in a directory that is deleted with the attempt.
pub(crate) fn plan_of_workdir(shim_dir: &Path, launch: &LaunchSpec) -> Option<Plan> {
    let collection = CollectionPlan::read(shim_dir)?;
    let started_at: SystemTime =
        shim_dir.join(COLLECTION_PLAN_FILE).metadata().ok()?.modified().ok()?;
    let root = |name: String, location: &PathInBase, is_output: bool| {
        let base = match location.base {
            BaseDirectory::Scratch => PathBuf::from(&collection.scratch_directory),
            BaseDirectory::WritableLayer => PathBuf::from("."),
            BaseDirectory::Inputs | BaseDirectory::StepLayer(_) => return None,
        };
        let on_node: PathBuf = base.join(&location.path).components().collect();
        let in_job = Path::new("/").join(&on_node).components().collect();
        Some(Root { name, in_job, on_node, in_image: None, is_output })
    };
    let mut location = collection.undeclared_files_root.clone()?;
    if let Some(below_code) = launch.workdir.as_deref().filter(|_| launch.code.is_some()) {
        let below_code = Some(below_code).filter(|path| Path::new(path).is_relative())?;
        location.path = format!("{}/{below_code}", location.path);
    }
    let workdir = root(String::new(), &location, /* is_output */ false)?;
    let mut plan =
        Plan { adopted_start: Some(started_at), saves_databases: true, ..Plan::default() };
    plan.roots.push(workdir.clone());
    for output in cluster_stored_outputs(launch) {
        let Some(declared_path) = &output.workdir_path else {
            let on_node = Path::new(&collection.destination).join(&*output.id);
            let name = format!("{OUTPUTS_NAME}/{}", output.id);
            plan.roots.push(Root {
                name,
                in_job: on_node.clone(),
                on_node,
                in_image: None,
                is_output: true,
            });
            continue;
        };
        plan.output_names.push(name_of(declared_path));
        let collected = collection.outputs.iter().find(|it| *it.name == *output.id);
        if let Some(OutputSource::BaseDirectory(location)) = collected.map(|it| &it.source) {
            let root = root(name_of(declared_path), location, /* is_output */ true);
            plan.roots.extend(root.filter(|root| !root.on_node.starts_with(&workdir.on_node)));
        }
    }
    Some(plan)
}

/// Stores `plan` if the previous release has prepared an assignment that reports its checkpoints.
pub(super) fn adopt_reporting_assignment(shim_dir: &Path, plan: Plan) -> io::Result<()> {
    let has = |name: &str| shim_dir.join(name).exists();
    if has(CAPTURE_STATE_DIR) || has(SNAPSHOT_PLAN_FILE) || !has(RESUME_CHOICE_FILE) {
        return Ok(());
    }
    Plan { is_reported: true, adopted_start: Some(restored_at(shim_dir)), ..plan }.write(shim_dir)
}
