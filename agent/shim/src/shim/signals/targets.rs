//! Decides which processes of a rank get a signal. Pure functions over a [`Tree`].

use super::tree::{Disposition, Kind, Tree};

/// A process, distinguished from a later one with the same id by its start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub(super) pid: i32,
    pub(super) started: u64,
}

/// The processes that can take a checkpoint signal now.
#[derive(Debug, Default)]
pub(super) struct CheckpointTargets {
    pub(super) targets: Vec<Target>,
    /// False while a process that is expected to handle the signal does not do so yet.
    pub(super) is_complete: bool,
}

/// How the processes of a task are stopped.
#[derive(Debug, Default)]
pub(super) struct StopPlan {
    /// These get the signal now, parents first: a shell must not start its next command.
    pub(super) signalled: Vec<Target>,
    pub(super) launchers: Vec<Launcher>,
    /// Commands of a shell that would just exit. They are spared if another process saves its
    /// state, since that process may write to them, as in `train | tee log`.
    bystanders: Vec<Target>,
    /// Whether any process handles the signal.
    is_handled: bool,
}

/// A launcher, which must not cut the grace period of its workers short.
#[derive(Debug)]
pub(super) struct Launcher {
    pub(super) process: Target,
    pub(super) workers: Vec<Target>,
    /// Whether it is signalled after its workers have exited. Otherwise its parent handles the
    /// signal, and decides what the launcher gets.
    pub(super) is_deferred: bool,
}

/// Why the stop reaches a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// It is a main process or the worker of a launcher.
    Rank,
    /// Its parent exits on the signal.
    Orphan,
    /// A shell with a trap waits for it, and may want it to finish.
    BelowTrap,
}

impl Tree {
    fn target(&self) -> Target {
        Target { pid: self.pid, started: self.started }
    }

    /// The children that a shell waits for. It cannot run a trap before they exit.
    fn foreground(&self) -> impl Iterator<Item = &Tree> {
        self.children.iter().filter(|child| !child.is_background)
    }

    fn has_launcher(&self) -> bool {
        self.children.iter().any(|child| child.kind == Kind::Launcher || child.has_launcher())
    }
}

/// The topmost processes that handle the signal, other than launchers. Their children get nothing:
/// forked `DataLoader` workers inherit the handler, and would each write a checkpoint.
///
/// `is_user_signal`: USR1 or USR2. Libraries catch the other signals in order to exit.
pub(super) fn checkpoint(tree: &Tree, is_user_signal: bool) -> CheckpointTargets {
    let handles = tree.disposition == Disposition::Handles;
    let children: Vec<&Tree> = match tree.kind {
        Kind::Shell if handles => tree.foreground().collect(),
        Kind::Program if handles => Vec::new(),
        Kind::Program if !is_user_signal && !tree.has_launcher() => Vec::new(),
        Kind::Shell | Kind::Launcher | Kind::Mpi | Kind::Program => tree.children.iter().collect(),
    };
    let below: Vec<_> = children.iter().map(|child| checkpoint(child, is_user_signal)).collect();
    let is_target = handles && matches!(tree.kind, Kind::Shell | Kind::Program);
    let is_complete = match tree.kind {
        // Between its `trap` and its next command, which may be the program that saves.
        Kind::Shell if tree.children.is_empty() => false,
        _ if below.is_empty() => is_target,
        Kind::Launcher | Kind::Mpi => below.iter().all(|child| child.is_complete),
        Kind::Shell | Kind::Program => below.iter().any(|child| child.is_complete),
    };
    let own = is_target.then(|| tree.target());
    let targets = own.into_iter().chain(below.into_iter().flat_map(|child| child.targets));
    CheckpointTargets { targets: targets.collect(), is_complete }
}

/// Stops the program of each rank, wherever it is below the main process.
pub(super) fn stop_ranks(trees: &[Tree]) -> StopPlan {
    let mut plan = StopPlan::default();
    trees.iter().for_each(|tree| plan.add(tree, Role::Rank));
    if !plan.is_handled {
        plan.signalled.append(&mut plan.bystanders);
    }
    plan
}

/// For `stop.to: all`: the launchers, which are the only processes that get the signal later.
pub(super) fn defer_launchers(trees: &[Tree]) -> StopPlan {
    let mut plan = StopPlan::default();
    trees.iter().for_each(|tree| plan.add_all_launchers(tree, true));
    plan
}

impl StopPlan {
    fn add(&mut self, tree: &Tree, role: Role) {
        if self.add_launcher(tree, true) {
            return tree.children.iter().for_each(|worker| self.add(worker, Role::Rank));
        }
        if tree.disposition != Disposition::Exits && tree.kind != Kind::Launcher {
            return self.add_survivor(tree, role);
        }
        let is_bystander = tree.kind == Kind::Program && tree.children.is_empty();
        match role {
            Role::BelowTrap if tree.kind != Kind::Launcher => {}
            Role::Orphan if is_bystander => self.bystanders.push(tree.target()),
            Role::Rank | Role::Orphan | Role::BelowTrap => self.signalled.push(tree.target()),
        }
        let role = if role == Role::BelowTrap { role } else { Role::Orphan };
        tree.children.iter().for_each(|child| self.add(child, role));
    }

    /// A process that handles or ignores the signal is responsible for its children.
    fn add_survivor(&mut self, tree: &Tree, role: Role) {
        let handles = tree.disposition == Disposition::Handles;
        self.is_handled |= handles;
        // Helpers such as Python's resource tracker ignore the signal, and are not waited for.
        if handles || role == Role::Rank {
            self.signalled.push(tree.target());
        }
        for child in &tree.children {
            if tree.kind == Kind::Shell && !child.is_background {
                self.add(child, Role::BelowTrap);
            } else {
                self.add_all_launchers(child, false);
            }
        }
    }

    fn add_all_launchers(&mut self, tree: &Tree, is_deferred: bool) {
        self.add_launcher(tree, is_deferred);
        tree.children.iter().for_each(|child| self.add_all_launchers(child, is_deferred));
    }

    /// Returns whether the process is a launcher that has started workers.
    fn add_launcher(&mut self, tree: &Tree, is_deferred: bool) -> bool {
        let has_workers = tree.kind == Kind::Launcher && !tree.children.is_empty();
        if has_workers {
            let workers = tree.children.iter().map(Tree::target).collect();
            self.launchers.push(Launcher { process: tree.target(), workers, is_deferred });
        }
        has_workers
    }
}

#[cfg(test)]
mod tests {
    use super::Disposition::{Exits, Handles, Ignores};
    use super::Kind::{Launcher, Mpi, Program, Shell};
    use super::*;

    fn tree(
        pid: i32,
        kind: Kind,
        disposition: Disposition,
        children: impl Into<Vec<Tree>>,
    ) -> Tree {
        let children = children.into();
        Tree { pid, started: 0, kind, disposition, is_background: false, children }
    }

    fn program(pid: i32, disposition: Disposition) -> Tree {
        tree(pid, Program, disposition, [])
    }

    fn background(tree: Tree) -> Tree {
        Tree { is_background: true, ..tree }
    }

    fn pids(targets: &[Target]) -> Vec<i32> {
        targets.iter().map(|target| target.pid).collect()
    }

    #[test]
    fn a_checkpoint_signal_goes_to_the_topmost_handlers_that_are_not_launchers() {
        let with_loader = |pid| tree(pid, Program, Handles, [program(pid + 10, Handles)]);
        let launcher = |workers: Vec<Tree>| tree(2, Launcher, Handles, workers);
        for (rank, targets, is_complete) in [
            (program(1, Exits), vec![], false),
            (program(1, Ignores), vec![], false),
            (with_loader(1), vec![1], true),
            (launcher(vec![]), vec![], false),
            (launcher(vec![with_loader(3), with_loader(4)]), vec![3, 4], true),
            (launcher(vec![with_loader(3), program(4, Exits)]), vec![3], false),
            (tree(1, Mpi, Handles, [program(2, Exits)]), vec![], false),
            (tree(1, Shell, Exits, [with_loader(2), program(3, Exits)]), vec![2], true),
            (tree(1, Shell, Handles, []), vec![1], false),
            (tree(1, Shell, Handles, [program(2, Exits)]), vec![1], false),
            (tree(1, Shell, Handles, [program(2, Handles)]), vec![1, 2], true),
            (tree(1, Shell, Handles, [background(program(2, Handles))]), vec![1], true),
        ] {
            let selected = checkpoint(&rank, true);
            assert_eq!(
                (pids(&selected.targets), selected.is_complete),
                (targets, is_complete),
                "{rank:?}"
            );
        }
    }

    #[test]
    fn term_as_a_checkpoint_signal_spares_the_data_loaders_that_catch_it() {
        let worker = tree(3, Program, Exits, [program(4, Handles)]);
        assert_eq!(pids(&checkpoint(&worker, true).targets), [4]);
        assert_eq!(pids(&checkpoint(&worker, false).targets), [0; 0]);
        let launcher = tree(2, Launcher, Handles, [worker, program(5, Handles)]);
        assert_eq!(pids(&checkpoint(&tree(1, Program, Exits, [launcher]), false).targets), [5]);
    }

    #[test]
    fn a_stop_signal_reaches_the_program_and_spares_its_pipeline() {
        let launcher = tree(2, Launcher, Handles, [program(3, Handles), program(4, Exits)]);
        let saves = program(5, Handles);
        let tee = program(6, Exits);
        for (rank, signalled, launchers) in [
            (tree(1, Program, Handles, [saves.clone()]), vec![1], vec![]),
            (tree(1, Program, Exits, [saves.clone(), program(7, Ignores)]), vec![1, 5], vec![]),
            (tree(1, Shell, Exits, [saves.clone(), tee.clone()]), vec![1, 5], vec![]),
            (tree(1, Shell, Exits, [tee.clone()]), vec![1, 6], vec![]),
            (tree(1, Shell, Handles, [saves.clone(), tee.clone()]), vec![1, 5], vec![]),
            (tree(1, Shell, Handles, [background(saves)]), vec![1], vec![]),
            (tree(1, Launcher, Handles, []), vec![1], vec![]),
            (tree(1, Launcher, Exits, [launcher.clone()]), vec![3, 4], vec![(1, true), (2, true)]),
            (tree(1, Shell, Exits, [launcher.clone(), tee]), vec![1, 3, 4], vec![(2, true)]),
            (tree(1, Shell, Handles, [background(launcher)]), vec![1], vec![(2, false)]),
        ] {
            let plan = stop_ranks(std::slice::from_ref(&rank));
            let planned =
                plan.launchers.iter().map(|launcher| (launcher.process.pid, launcher.is_deferred));
            assert_eq!(
                (pids(&plan.signalled), planned.collect()),
                (signalled, launchers),
                "{rank:?}"
            );
        }
    }
}
