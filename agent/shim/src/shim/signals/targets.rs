//! Decides which processes of a rank get a signal, with pure functions over a [`ProcessTree`].
//!
//! A *main process* is one that the shim has started itself. Here a *launcher* is a program such as
//! `torchrun` or `uv run`, and a *worker* is one of its child processes. `mpirun` does not count as
//! a launcher, since it forwards signals to every rank.

use super::tree::{Disposition, ProcessKind, ProcessTree};

/// A process. Its start time distinguishes it from a later process that reuses its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub(super) pid: i32,
    pub(super) start_ticks: u64,
}

/// The processes that are ready to handle a checkpoint signal.
#[derive(Debug, Default)]
pub(super) struct CheckpointTargets {
    pub(super) targets: Vec<Target>,
    /// False while a process that is expected to handle the signal does not do so yet.
    pub(super) is_complete: bool,
}

/// The processes of a task that get the stop signal, now or later.
#[derive(Debug, Default)]
pub(super) struct StopTargets {
    /// The processes that get the signal now. Parents come first, so that a shell cannot start its
    /// next command.
    pub(super) immediate_targets: Vec<Target>,
    pub(super) launchers: Vec<Launcher>,
    /// Childless programs that would exit on the signal, and whose parent exits on it too, such as
    /// `tee` in `train | tee log`. They get no signal if another process handles it, since that
    /// process may write to them while it saves its state.
    bystanders: Vec<Target>,
    /// Whether any process handles the signal.
    is_handled: bool,
}

/// A launcher and its workers. The shim must keep the launcher from killing the workers before
/// their grace period is over.
#[derive(Debug)]
pub(super) struct Launcher {
    pub(super) process: Target,
    pub(super) workers: Vec<Target>,
    /// Whether the shim signals the launcher after its workers have exited. If false, the shim
    /// leaves the signal to an ancestor of the launcher, which may forward it.
    pub(super) is_deferred: bool,
}

/// The position of a process in its tree, which decides whether it gets the stop signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TreePosition {
    /// The process is a main process, or the worker of a launcher.
    MainOrWorker,
    /// The process's parent exits on the signal.
    BelowExitingParent,
    /// A shell that traps or ignores the signal is waiting for the process, and may need it to run
    /// to completion. So if the process would exit on the signal, it is signaled only if it is a
    /// launcher.
    BelowSurvivingShell,
}

impl ProcessTree {
    fn root_target(&self) -> Target {
        Target { pid: self.pid, start_ticks: self.start_ticks }
    }

    /// The children that a shell waits for. The shell cannot run a trap before they exit.
    fn foreground_children(&self) -> impl Iterator<Item = &ProcessTree> {
        self.children.iter().filter(|child| !child.is_background)
    }

    fn has_launcher_descendant(&self) -> bool {
        self.children.iter().any(|child| {
            child.kind == ProcessKind::LauncherOrWrapper || child.has_launcher_descendant()
        })
    }
}

/// Selects the topmost programs that handle the checkpoint signal, and the shells above them that
/// trap it. Launchers get no signal. Neither do the children of a selected program: the processes
/// that PyTorch's `DataLoader` forks inherit the handler, and would each write a checkpoint.
///
/// `is_usr1_or_usr2` is whether the signal is `SIGUSR1` or `SIGUSR2`. With any other signal, a
/// handler in a child of a `ProcessKind::Program` does not mean that the child saves checkpoints:
/// a `DataLoader` process, for example, catches `SIGTERM` only to exit. Such children are then not
/// examined, unless a launcher is among the program's descendants.
pub(super) fn select_for_checkpoint(
    tree: &ProcessTree,
    is_usr1_or_usr2: bool,
) -> CheckpointTargets {
    let has_handler = tree.disposition == Disposition::Handles;
    let children: Vec<&ProcessTree> = match tree.kind {
        ProcessKind::Shell if has_handler => tree.foreground_children().collect(),
        ProcessKind::Program if has_handler => Vec::new(),
        ProcessKind::Program if !is_usr1_or_usr2 && !tree.has_launcher_descendant() => Vec::new(),
        ProcessKind::Shell
        | ProcessKind::LauncherOrWrapper
        | ProcessKind::Mpi
        | ProcessKind::Program => tree.children.iter().collect(),
    };
    let child_selections: Vec<_> =
        children.iter().map(|child| select_for_checkpoint(child, is_usr1_or_usr2)).collect();
    let is_target = has_handler && matches!(tree.kind, ProcessKind::Shell | ProcessKind::Program);
    let is_complete = match tree.kind {
        // The shell may be between its `trap` and its next command, and that command may be the
        // program that saves the checkpoint.
        ProcessKind::Shell if tree.children.is_empty() => false,
        _ if child_selections.is_empty() => is_target,
        ProcessKind::LauncherOrWrapper | ProcessKind::Mpi => {
            child_selections.iter().all(|child| child.is_complete)
        }
        ProcessKind::Shell | ProcessKind::Program => {
            child_selections.iter().any(|child| child.is_complete)
        }
    };
    let own_target = is_target.then(|| tree.root_target());
    let targets =
        own_target.into_iter().chain(child_selections.into_iter().flat_map(|child| child.targets));
    CheckpointTargets { targets: targets.collect(), is_complete }
}

/// Selects the program of each rank for the stop signal, at any depth below the main process.
pub(super) fn select_for_stop(trees: &[ProcessTree]) -> StopTargets {
    let mut stop_targets = StopTargets::default();
    trees.iter().for_each(|tree| stop_targets.add_tree(tree, TreePosition::MainOrWorker));
    if !stop_targets.is_handled {
        stop_targets.immediate_targets.append(&mut stop_targets.bystanders);
    }
    stop_targets
}

/// Selects the launchers for `stop.to: all`. They get the signal after their workers have exited,
/// while all other processes get it immediately.
pub(super) fn select_deferred_launchers(trees: &[ProcessTree]) -> StopTargets {
    let mut stop_targets = StopTargets::default();
    let is_deferred = true;
    trees.iter().for_each(|tree| stop_targets.add_all_launchers(tree, is_deferred));
    stop_targets
}

impl StopTargets {
    fn add_tree(&mut self, tree: &ProcessTree, position: TreePosition) {
        let is_deferred = true;
        if self.try_add_launcher(tree, is_deferred) {
            return tree
                .children
                .iter()
                .for_each(|worker| self.add_tree(worker, TreePosition::MainOrWorker));
        }
        if tree.disposition != Disposition::Exits && tree.kind != ProcessKind::LauncherOrWrapper {
            return self.add_survivor(tree, position);
        }
        let is_childless_program = tree.kind == ProcessKind::Program && tree.children.is_empty();
        match position {
            TreePosition::BelowSurvivingShell if tree.kind != ProcessKind::LauncherOrWrapper => {}
            TreePosition::BelowExitingParent if is_childless_program => {
                self.bystanders.push(tree.root_target())
            }
            TreePosition::MainOrWorker
            | TreePosition::BelowExitingParent
            | TreePosition::BelowSurvivingShell => self.immediate_targets.push(tree.root_target()),
        }
        let position = if position == TreePosition::BelowSurvivingShell {
            position
        } else {
            TreePosition::BelowExitingParent
        };
        tree.children.iter().for_each(|child| self.add_tree(child, position));
    }

    /// Adds a process that handles or ignores the signal, and so survives it. If it is a shell, its
    /// foreground children may be targets too. Any other child is left for the process itself to
    /// stop. Launchers among those children and their descendants are still recorded, so that the
    /// shim can keep them from killing their workers early.
    fn add_survivor(&mut self, tree: &ProcessTree, position: TreePosition) {
        let has_handler = tree.disposition == Disposition::Handles;
        self.is_handled |= has_handler;
        // A process that ignores the signal is a target only if it is a main process or a worker.
        // Any other is a helper, such as Python's resource tracker, and the shim does not wait for
        // it.
        if has_handler || position == TreePosition::MainOrWorker {
            self.immediate_targets.push(tree.root_target());
        }
        for child in &tree.children {
            if tree.kind == ProcessKind::Shell && !child.is_background {
                self.add_tree(child, TreePosition::BelowSurvivingShell);
            } else {
                let is_deferred = false;
                self.add_all_launchers(child, is_deferred);
            }
        }
    }

    fn add_all_launchers(&mut self, tree: &ProcessTree, is_deferred: bool) {
        self.try_add_launcher(tree, is_deferred);
        tree.children.iter().for_each(|child| self.add_all_launchers(child, is_deferred));
    }

    /// Adds the root of `tree` if it is a launcher that has started workers. Returns whether it was
    /// added.
    fn try_add_launcher(&mut self, tree: &ProcessTree, is_deferred: bool) -> bool {
        let has_workers = tree.kind == ProcessKind::LauncherOrWrapper && !tree.children.is_empty();
        if has_workers {
            let workers = tree.children.iter().map(ProcessTree::root_target).collect();
            self.launchers.push(Launcher { process: tree.root_target(), workers, is_deferred });
        }
        has_workers
    }
}

#[cfg(test)]
mod tests {
    use super::Disposition::{Exits, Handles, Ignores};
    use super::ProcessKind::{LauncherOrWrapper, Mpi, Program, Shell};
    use super::*;

    fn tree(
        pid: i32,
        kind: ProcessKind,
        disposition: Disposition,
        children: impl Into<Vec<ProcessTree>>,
    ) -> ProcessTree {
        let children = children.into();
        ProcessTree { pid, start_ticks: 0, kind, disposition, is_background: false, children }
    }

    fn program(pid: i32, disposition: Disposition) -> ProcessTree {
        tree(pid, Program, disposition, [])
    }

    fn background(tree: ProcessTree) -> ProcessTree {
        ProcessTree { is_background: true, ..tree }
    }

    fn pids(targets: &[Target]) -> Vec<i32> {
        targets.iter().map(|target| target.pid).collect()
    }

    #[test]
    fn a_checkpoint_signal_goes_to_the_topmost_handlers_that_are_not_launchers() {
        let handler_with_loader = |pid| tree(pid, Program, Handles, [program(pid + 10, Handles)]);
        let launcher = |workers: Vec<ProcessTree>| tree(2, LauncherOrWrapper, Handles, workers);
        for (rank_tree, expected_pids, is_complete) in [
            (program(1, Exits), vec![], false),
            (program(1, Ignores), vec![], false),
            (handler_with_loader(1), vec![1], true),
            (launcher(vec![]), vec![], false),
            (launcher(vec![handler_with_loader(3), handler_with_loader(4)]), vec![3, 4], true),
            (launcher(vec![handler_with_loader(3), program(4, Exits)]), vec![3], false),
            (tree(1, Mpi, Handles, [program(2, Exits)]), vec![], false),
            (tree(1, Shell, Exits, [handler_with_loader(2), program(3, Exits)]), vec![2], true),
            (tree(1, Shell, Handles, []), vec![1], false),
            (tree(1, Shell, Handles, [program(2, Exits)]), vec![1], false),
            (tree(1, Shell, Handles, [program(2, Handles)]), vec![1, 2], true),
            (tree(1, Shell, Handles, [background(program(2, Handles))]), vec![1], true),
        ] {
            let is_usr1_or_usr2 = true;
            let selection = select_for_checkpoint(&rank_tree, is_usr1_or_usr2);
            assert_eq!(
                (pids(&selection.targets), selection.is_complete),
                (expected_pids, is_complete),
                "{rank_tree:?}"
            );
        }
    }

    #[test]
    fn sigterm_as_a_checkpoint_signal_skips_data_loaders_that_catch_it() {
        let sigusr1_pids = |tree: &ProcessTree| pids(&select_for_checkpoint(tree, true).targets);
        let sigterm_pids = |tree: &ProcessTree| pids(&select_for_checkpoint(tree, false).targets);
        let worker = tree(3, Program, Exits, [program(4, Handles)]);
        assert_eq!(sigusr1_pids(&worker), [4]);
        assert!(sigterm_pids(&worker).is_empty());
        let launcher = tree(2, LauncherOrWrapper, Handles, [worker, program(5, Handles)]);
        assert_eq!(sigterm_pids(&tree(1, Program, Exits, [launcher])), [5]);
    }

    #[test]
    fn a_stop_signal_reaches_the_program_and_spares_its_pipeline() {
        let launcher =
            tree(2, LauncherOrWrapper, Handles, [program(3, Handles), program(4, Exits)]);
        let trainer = program(5, Handles);
        let tee = program(6, Exits);
        // Each expected launcher is a pair of its pid and `is_deferred`.
        for (rank_tree, expected_pids, expected_launchers) in [
            (tree(1, Program, Handles, [trainer.clone()]), vec![1], vec![]),
            (tree(1, Program, Exits, [trainer.clone(), program(7, Ignores)]), vec![1, 5], vec![]),
            (tree(1, Shell, Exits, [trainer.clone(), tee.clone()]), vec![1, 5], vec![]),
            (tree(1, Shell, Exits, [tee.clone()]), vec![1, 6], vec![]),
            (tree(1, Shell, Handles, [trainer.clone(), tee.clone()]), vec![1, 5], vec![]),
            (tree(1, Shell, Handles, [background(trainer)]), vec![1], vec![]),
            (tree(1, LauncherOrWrapper, Handles, []), vec![1], vec![]),
            (
                tree(1, LauncherOrWrapper, Exits, [launcher.clone()]),
                vec![3, 4],
                vec![(1, true), (2, true)],
            ),
            (tree(1, Shell, Exits, [launcher.clone(), tee]), vec![1, 3, 4], vec![(2, true)]),
            (tree(1, Shell, Handles, [background(launcher)]), vec![1], vec![(2, false)]),
        ] {
            let stop_targets = select_for_stop(std::slice::from_ref(&rank_tree));
            let selected_launchers = stop_targets
                .launchers
                .iter()
                .map(|launcher| (launcher.process.pid, launcher.is_deferred));
            assert_eq!(
                (pids(&stop_targets.immediate_targets), selected_launchers.collect()),
                (expected_pids, expected_launchers),
                "{rank_tree:?}"
            );
        }
    }
}
