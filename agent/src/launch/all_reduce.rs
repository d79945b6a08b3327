//! An all-reduce of all nodes before the first task, by the PyTorch that the job's own Python has.

use super::command::paths;
use super::error::PrepareError;
use super::sandbox::Sandbox;
use super::task::{Process, process};
use crate::sys::Disguise;
use std::path::Path;

/// What runs on each node.
const PROGRAM: &str = include_str!("../prepare/all_reduce.py");

impl Sandbox {
    /// Whether this node can take part, found out without running anything.
    pub(super) fn offers_all_reduce(&self) -> bool {
        let Ok(task) = self.before_first_task() else { return false };
        let variables = self.environment(&task, None);
        let _disguise = Disguise::of(self.owner());
        let outside = |path: &Path| self.outside(path);
        let path = variables.get("PATH").map_or("", String::as_str);
        // The first is the one that runs.
        let mut programs = paths("python3", path).into_iter();
        let python = programs.find(|path| outside(Path::new(path)).is_some_and(|at| at.is_file()));
        let prefix = python.and_then(|at| Some(Path::new(&at).parent()?.parent()?.join("lib")));
        prefix.and_then(|lib| outside(&lib)).is_some_and(|lib| has_torch(&lib))
    }

    /// The process of this node; none: not all of them can take part.
    pub(crate) fn all_reduce(&self) -> Result<Option<Process>, PrepareError> {
        let nodes = &self.orders.assignment.nodes;
        let all_can = self.offers.len() > 1 && self.offers.iter().all(|offer| offer.all_reduce);
        // It was free for the network check, and is again.
        let port = self.offers.first().and_then(|offer| offer.ports.first());
        let (Some(port), Some(first), true) = (port, nodes.first(), all_can) else {
            return Ok(None);
        };
        let (rank, count) = (self.orders.assignment.node_rank.to_string(), nodes.len().to_string());
        let words = ["python3", "-c", PROGRAM, &rank, &count, &first.address, &port.to_string()];
        let task = self.before_first_task()?;
        let variables = self.environment(&task, None);
        process(None, &words.map(String::from), &variables, task.files.streams("prepare")).map(Some)
    }
}

/// Whether there is PyTorch among the packages of a Python with these libraries.
fn has_torch(lib: &Path) -> bool {
    let versions = std::fs::read_dir(lib).into_iter().flatten().flatten();
    let mut pythons = versions.filter(|at| at.file_name().to_string_lossy().starts_with("python3"));
    pythons.any(|at| {
        let packages = ["site-packages", "dist-packages"].map(|name| at.path().join(name));
        packages.iter().any(|at| at.join("torch/__init__.py").is_file())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_are_found_where_distributions_and_environments_have_them() {
        for path in ["python3/dist-packages", "python3.11/site-packages"] {
            let lib = tempfile::tempdir().unwrap();
            let torch = lib.path().join(path).join("torch");
            std::fs::create_dir_all(&torch).unwrap();
            assert!(!has_torch(lib.path()));
            std::fs::write(torch.join("__init__.py"), "").unwrap();
            assert!(has_torch(lib.path()), "{path}");
        }
    }
}
