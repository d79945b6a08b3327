//! Validates `roles`: the launcher must support them, and the set of *deciding* roles must be
//! valid. A deciding role is one that the job waits for before it finishes (`decides: true`).

use super::job::JobFields;
use super::problem::Issue;
use super::run::Launch;
use super::tree::Node;
use super::walk::{MapView, Walk};
use crate::ErrorCode;

/// The role names that TensorFlow accepts, which it calls task types.
const TENSORFLOW_TASK_TYPES: [&str; 5] = ["chief", "master", "worker", "ps", "evaluator"];
/// Names of roles that serve other roles, and that usually never exit on their own.
const SERVER_ROLE_NAMES: [&str; 3] = ["ps", "server", "evaluator"];

/// Checks the `roles` in `map`, the job file's top-level mapping. Adds errors and warnings to
/// `walk`.
pub(super) fn check_roles(job: &JobFields, map: &MapView<'_>, walk: &mut Walk) {
    let Some(roles_yaml) = map.get("roles") else { return };
    if job.roles.is_empty() {
        return;
    }
    walk.within("roles", |walk| {
        let issue = unsupported_launcher_issue(job)
            .or_else(|| tensorflow_name_issue(job))
            .or_else(|| deciding_roles_issue(job));
        match issue {
            Some(issue) => walk.reject(roles_yaml, issue),
            None => warn_if_waiting_for_server(job, roles_yaml, walk),
        }
    });
}

fn conflict_issue(message: impl Into<String>, fix: &str) -> Option<Issue> {
    Some(Issue::new(ErrorCode::Conflict, message, fix))
}

/// The issue if the launcher starts the ranks of all nodes with a single command. Such a launcher
/// cannot run roles, each of which has its own command.
fn unsupported_launcher_issue(job: &JobFields) -> Option<Issue> {
    let launch = job.launch;
    let runs_single_command =
        launch.uses_mpi() || launch.runs_command_once() || launch == Launch::Ray;
    if !runs_single_command {
        return None;
    }
    conflict_issue(
        format!("launch {launch} does not support roles"),
        "write nodes instead of roles",
    )
}

fn tensorflow_name_issue(job: &JobFields) -> Option<Issue> {
    if job.launch != Launch::Tensorflow {
        return None;
    }
    let role =
        job.roles.iter().find(|role| !TENSORFLOW_TASK_TYPES.contains(&role.name.as_str()))?;
    let message = format!("TensorFlow has no task type {}", role.name);
    conflict_issue(message, "write chief, master, worker, ps or evaluator")
}

/// The issue if the set of deciding roles is invalid. Either all roles must be deciding roles, or
/// only the first, which must then have a single node: a job cannot finish as soon as any one of
/// several nodes exits.
fn deciding_roles_issue(job: &JobFields) -> Option<Issue> {
    let (first, others) = job.roles.split_first()?;
    let all_decide = job.roles.iter().all(|role| role.decides);
    let only_first_decides = first.decides && others.iter().all(|role| !role.decides);
    if all_decide || only_first_decides && first.nodes.max() == 1 {
        return None;
    }
    conflict_issue(
        "either every role decides when the job finishes, or only the first, which must have \
         one node",
        "put the role that decides first, and write decides: false in all others",
    )
}

/// Warns if all roles are deciding roles and one of them is a server, which may never exit.
fn warn_if_waiting_for_server(job: &JobFields, roles_yaml: &Node, walk: &mut Walk) {
    let is_server = |name: &str| SERVER_ROLE_NAMES.contains(&name);
    let server = job.roles.iter().find(|role| role.decides && is_server(role.name.as_str()));
    if let Some(role) = server.filter(|_| job.roles.iter().all(|role| role.decides)) {
        let message =
            format!("the job finishes only when every role has exited, including {}", role.name);
        let fix = "to finish with the first role, write decides: false in the others";
        let location = &roles_yaml.at;
        walk.warn(location, message, fix);
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::Draft;

    /// The messages of the problems, or else of the warnings, of a job with these roles.
    fn validation_messages(launch: &str, roles: &str) -> String {
        let yaml = format!("launch: {launch}\nroles: [{roles}]");
        let draft = Draft::read(yaml.as_bytes(), None);
        match draft.validate() {
            Err(problems) => {
                problems.list().iter().map(|problem| problem.message.clone()).collect()
            }
            Ok(_) => draft.warnings().iter().map(|warning| warning.message.clone()).collect(),
        }
    }

    #[test]
    fn invalid_roles_are_rejected_and_deciding_servers_cause_a_warning() {
        let chief = "{name: chief, command: a}";
        let worker = "{name: worker, nodes: 2, command: a}";
        let non_deciding = "{name: ps, nodes: 2, command: a, decides: false}";
        for (launch, roles, expected) in [
            ("torch", format!("{chief}, {worker}"), ""),
            ("tensorflow", format!("{chief}, {non_deciding}"), ""),
            ("plain", format!("{chief}, {{name: ps, command: a}}"), "the job finishes only when"),
            ("plain", format!("{worker}, {non_deciding}"), "either every role decides"),
            ("plain", format!("{non_deciding}, {chief}"), "either every role decides"),
            ("plain", format!("{chief}, {worker}, {non_deciding}"), "either every role decides"),
            ("plain", non_deciding.to_string(), "either every role decides"),
            ("mpi", format!("{chief}, {worker}"), "launch mpi does not support roles"),
            ("tensorflow", "{name: boss, command: a}".into(), "TensorFlow has no task"),
        ] {
            let messages = validation_messages(launch, &roles);
            assert!(messages.starts_with(expected), "{launch}, {roles}: {messages}");
            assert_eq!(messages.is_empty(), expected.is_empty(), "{launch}, {roles}: {messages}");
        }
    }
}
