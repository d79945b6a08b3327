//! Rules of roles: launchers that start each its own command, and whose end is that of the job.

use super::job::JobFields;
use super::problem::Issue;
use super::run::Launch;
use super::tree::Node;
use super::walk::{MapView, Walk};
use crate::ErrorCode;

/// What TensorFlow calls its tasks.
const TENSORFLOW: [&str; 5] = ["chief", "master", "worker", "ps", "evaluator"];
/// Names of roles that serve others, and do not end by themselves as a rule.
const SERVERS: [&str; 3] = ["ps", "server", "evaluator"];

pub(super) fn check(job: &JobFields, map: &MapView<'_>, walk: &mut Walk<'_>) {
    let (Some(node), false) = (map.get("roles"), job.roles.is_empty()) else { return };
    walk.within("roles", |walk| {
        let issue = one_command(job).or_else(|| names(job)).or_else(|| end(job));
        match issue {
            Some(issue) => walk.refuse(node, issue),
            None => servers(job, node, walk),
        }
    });
}

fn conflict(message: impl Into<String>, fix: &str) -> Option<Issue> {
    Some(Issue::new(ErrorCode::Conflict, message, fix))
}

/// Some launchers start one command, and that starts the ranks of all nodes.
fn one_command(job: &JobFields) -> Option<Issue> {
    let launch = job.launch;
    let is_one = launch.is_over_mpi() || matches!(launch, Launch::Custom | Launch::Ray);
    if !is_one {
        return None;
    }
    conflict(format!("launch {launch} does not support roles"), "write nodes instead of roles")
}

fn names(job: &JobFields) -> Option<Issue> {
    if job.launch != Launch::Tensorflow {
        return None;
    }
    let role = job.roles.iter().find(|role| !TENSORFLOW.contains(&role.name.as_str()))?;
    let message = format!("TensorFlow has no task type {}", role.name);
    conflict(message, "write chief, master, worker, ps or evaluator")
}

/// Which roles decide the end. That any of several does is not there.
fn end(job: &JobFields) -> Option<Issue> {
    let (first, others) = job.roles.split_first()?;
    let all = job.roles.iter().all(|role| role.decides);
    let first_alone = first.decides && others.iter().all(|role| !role.decides);
    if all || first_alone && first.nodes.max() == 1 {
        return None;
    }
    conflict(
        "either every role decides when the job finishes, or only the first, which must have \
         one node",
        "put the role that decides first, and write decides: false in all others",
    )
}

/// Tells that the job waits for a role that may never end.
fn servers(job: &JobFields, node: &Node, walk: &mut Walk<'_>) {
    let is_server = |name: &str| SERVERS.contains(&name);
    let server = job.roles.iter().find(|role| role.decides && is_server(role.name.as_str()));
    if let Some(role) = server.filter(|_| job.roles.iter().all(|role| role.decides)) {
        let message =
            format!("the job finishes only when every role has exited, including {}", role.name);
        let fix = "to finish with the first role, write decides: false in the others";
        walk.warn(&node.at, message, fix);
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::{Draft, Features};

    /// What is wrong with a job of these roles, or told of it; empty: nothing.
    fn told(launch: &str, roles: &str) -> String {
        let yaml = format!("launch: {launch}\nroles: [{roles}]");
        let draft = Draft::read(yaml.as_bytes(), None);
        match draft.validate(&Features::all()) {
            Err(problems) => {
                problems.list().iter().map(|problem| problem.message.clone()).collect()
            }
            Ok(_) => draft.warnings().iter().map(|warning| warning.message.clone()).collect(),
        }
    }

    #[test]
    fn who_decides_the_end_is_said_and_not_guessed() {
        let chief = "{name: chief, command: a}";
        let worker = "{name: worker, nodes: 2, command: a}";
        let quiet = "{name: ps, nodes: 2, command: a, decides: false}";
        for (launch, roles, expected) in [
            ("torch", format!("{chief}, {worker}"), ""),
            ("tensorflow", format!("{chief}, {quiet}"), ""),
            ("plain", format!("{chief}, {{name: ps, command: a}}"), "the job finishes only when"),
            ("plain", format!("{worker}, {quiet}"), "either every role decides"),
            ("plain", format!("{quiet}, {chief}"), "either every role decides"),
            ("plain", format!("{chief}, {worker}, {quiet}"), "either every role decides"),
            ("plain", quiet.to_string(), "either every role decides"),
            ("mpi", format!("{chief}, {worker}"), "launch mpi does not support roles"),
            ("tensorflow", "{name: boss, command: a}".into(), "TensorFlow has no task"),
        ] {
            let told = told(launch, &roles);
            assert!(told.starts_with(expected), "{launch}, {roles}: {told}");
            assert_eq!(told.is_empty(), expected.is_empty(), "{launch}, {roles}: {told}");
        }
    }
}
