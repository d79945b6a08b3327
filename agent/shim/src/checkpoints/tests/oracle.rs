//! A random script loses its node at random points, and must end with the files that it leaves on
//! one machine, where it is stopped and started again after the same saves.

use super::*;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use std::os::unix::fs::symlink;

const EPOCH_COUNT: usize = 5;

/// A way of saving. A script uses several, and always ends a save with `out/state`.
#[derive(Clone, Copy, Debug)]
enum Habit {
    /// Keeps each save, as a script does that averages them.
    Averages,
    /// Keeps two numbered directories, and a symlink to the newer.
    Rotates,
    /// Extends a temporary file, fills it, and renames it.
    FillsSparseFile,
    /// Appends to a file that it never closes.
    KeepsLogOpen,
    /// Writes an output in some epochs.
    KeepsBest,
}

/// How and when an attempt ends.
#[derive(Clone, Copy, Debug)]
struct Fault {
    after_operations: usize,
    /// Whether the node scans once more, as in a drain. Otherwise its power is cut.
    is_drain: bool,
}

/// One run of the script, which does nothing once it is stopped.
struct Attempt<'a> {
    node: &'a mut Node,
    remaining_operations: usize,
    /// Whether the node scans. On one machine, time only passes.
    is_watched: bool,
}

impl Attempt<'_> {
    fn operate<T>(&mut self, operation: impl FnOnce(&Node) -> T) -> Option<T> {
        self.remaining_operations = self.remaining_operations.checked_sub(1)?;
        let result = operation(self.node);
        self.pause(SCAN_INTERVAL_MS);
        Some(result)
    }

    fn pause(&mut self, duration_ms: u64) {
        if self.is_watched { self.node.wait(duration_ms) } else { self.node.now_ms += duration_ms }
    }

    /// Trains until `last_epoch` is saved. `None` if it is stopped before that.
    fn run(&mut self, habits: &[Habit], last_epoch: usize) -> Option<()> {
        fs::create_dir_all(self.node.path("out")).unwrap();
        let log = File::options().append(true).create(true).open(self.node.path("out/history"));
        let log = log.unwrap();
        self.node.write_to(&log, b"");
        for epoch in saved_epoch(self.node) + 1..=last_epoch {
            for habit in habits {
                self.save(*habit, epoch)?;
            }
            let state = self.operate(|node| node.create("out/state"))?;
            self.operate(|node| {
                node.write_to(&state, format!("\0{epoch}").as_bytes());
                if habits.iter().any(|habit| matches!(habit, Habit::KeepsLogOpen)) {
                    node.write_to(&log, format!("{epoch}\n").as_bytes());
                }
                drop(state);
            })?;
            self.pause(SETTLE_MS);
        }
        Some(())
    }

    fn save(&mut self, habit: Habit, epoch: usize) -> Option<()> {
        let text = epoch.to_string();
        match habit {
            Habit::Averages => {
                self.operate(|node| node.write(&format!("out/epoch_{epoch}"), &text))
            }
            Habit::Rotates => {
                self.operate(|node| node.write(&format!("out/step-{epoch}/weights"), &text))?;
                self.operate(|node| {
                    let _ = fs::remove_file(node.path("out/latest"));
                    symlink(format!("step-{epoch}/weights"), node.path("out/latest")).unwrap();
                    let _ =
                        fs::remove_dir_all(node.path(&format!("out/step-{}", epoch as i64 - 2)));
                })
            }
            Habit::FillsSparseFile => {
                let file = self.operate(|node| node.create(&format!("out/.tmpX{epoch}")))?;
                self.operate(|_| file.set_len(64).unwrap())?;
                self.operate(move |node| node.write_to(&file, text.as_bytes()))?;
                self.operate(|node| {
                    fs::rename(node.path(&format!("out/.tmpX{epoch}")), node.path("out/tensors"))
                        .unwrap();
                })
            }
            Habit::KeepsBest if epoch % 2 == 1 => {
                self.operate(|node| node.write("model/best", &text))
            }
            Habit::KeepsBest | Habit::KeepsLogOpen => Some(()),
        }
    }
}

fn saved_epoch(node: &Node) -> usize {
    node.read("out/state").parse().unwrap_or(0)
}

/// The name and content of each file.
fn contents(node: &Node) -> Vec<(String, String)> {
    node.files().into_iter().map(|name| (name.clone(), node.read(&name))).collect()
}

fn check(habits: &[Habit], faults: &[Fault]) {
    let (mut node, mut machine) = (Node::start(), Node::start());
    let run = |node: &mut Node, is_watched, remaining_operations, last_epoch| {
        Attempt { node, remaining_operations, is_watched }.run(habits, last_epoch)
    };
    // No earlier save shows which files the first one needs.
    run(&mut node, true, usize::MAX, 1);
    for fault in faults {
        let finished_epoch = saved_epoch(&node);
        run(&mut node, true, fault.after_operations, EPOCH_COUNT);
        let finished_epoch = saved_epoch(&node).max(finished_epoch);
        if fault.is_drain {
            node.stop(Ranks::Killed);
        }
        let part = node
            .parts
            .iter()
            .rposition(|it| it.save.iter().any(|it| it.evidence != Evidence::Partial));
        let part = node.parts.swap_remove(part.expect("the first save has a snapshot"));
        let now_ms = node.now_ms;
        node = Node::with_plan(|_| {}).restored_from(&[&part]);
        (node.parts, node.now_ms) = (vec![part], node.now_ms.max(now_ms));
        assert!(saved_epoch(&node) >= finished_epoch, "epoch {finished_epoch} is lost");
        run(&mut machine, false, usize::MAX, saved_epoch(&node));
        assert_eq!(contents(&node), contents(&machine));
    }
    run(&mut node, true, usize::MAX, EPOCH_COUNT);
    run(&mut machine, false, usize::MAX, EPOCH_COUNT);
    assert_eq!(contents(&node), contents(&machine));
}

/// Runs a tenth of `PROPTEST_CASES`, like [`super::random_saves`].
#[test]
fn after_faults_a_script_has_the_files_that_it_has_on_one_machine() {
    use Habit::{Averages, FillsSparseFile, KeepsBest, KeepsLogOpen, Rotates};
    let all = vec![Averages, Rotates, FillsSparseFile, KeepsLogOpen, KeepsBest];
    let habits = proptest::sample::subsequence(all, 0..=5).prop_shuffle();
    let fault = (0..20_usize, any::<bool>())
        .prop_map(|(after_operations, is_drain)| Fault { after_operations, is_drain });
    let result = TestRunner::new(super::random_saves::config()).run(
        &(habits, vec(fault, 1..4)),
        |(habits, faults)| {
            check(&habits, &faults);
            Ok(())
        },
    );
    result.unwrap();
}
