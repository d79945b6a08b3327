//! Random programs write, overwrite, rename and delete files, pause at random, and are killed at a
//! random point. The job must resume from a save that the program completed.

use super::*;
use crate::checkpoints::trigger::tracker::QUIET_MS;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

const SAVE_COUNT: usize = 4;
/// The longest pause that the manual allows in any save. A scan sees a change up to one interval
/// late.
const SHORT_PAUSE_MS_MAX: u64 = QUIET_MS - SCAN_INTERVAL_MS - 1;

/// How a program writes one file of each save.
#[derive(Clone, Copy, Debug)]
enum Method {
    Overwrite,
    DeleteAndCreate,
    RenameTemporary,
    /// In a numbered directory, which the next save deletes at its end.
    Numbered,
}

#[derive(Clone, Debug)]
struct Program {
    methods: Vec<Method>,
    /// The pauses after successive operations, repeated as needed.
    pauses_ms: Vec<u64>,
    /// The time from the end of one save to the start of the next.
    gap_ms: u64,
    /// Whether the program ends each save with the marker of its `checkpoint.format`.
    has_marker: bool,
    /// After how many operations the program is killed.
    kill_after: usize,
    /// Whether only the program is killed, so that its node scans once more.
    is_node_alive: bool,
}

/// A run of a [`Program`], which does nothing once it is killed.
struct Run<'a> {
    node: Node,
    program: &'a Program,
    operation_count: usize,
}

impl Run<'_> {
    /// Performs an operation and pauses; `None` if the program has been killed.
    fn operate<T>(&mut self, operation: impl FnOnce(&Node) -> T) -> Option<T> {
        let pauses_ms = &self.program.pauses_ms;
        let result =
            (self.operation_count < self.program.kill_after).then(|| operation(&self.node))?;
        self.node.wait(pauses_ms[self.operation_count % pauses_ms.len()]);
        self.operation_count += 1;
        Some(result)
    }

    fn write_file(&mut self, name: &str, save: usize) -> Option<()> {
        let file = self.operate(|node| node.create(name))?;
        self.operate(|node| node.write_to(&file, format!("\0save {save}").as_bytes()))?;
        self.operate(move |node| node.write_to(&file, b" end"))
    }

    fn save(&mut self, save: usize) -> Option<()> {
        for (index, method) in self.program.methods.iter().enumerate() {
            let name = file_name(index, *method, save);
            match method {
                Method::Overwrite | Method::Numbered => self.write_file(&name, save)?,
                Method::DeleteAndCreate => {
                    if save > 1 {
                        self.operate(|node| fs::remove_file(node.path(&name)).unwrap())?;
                    }
                    self.write_file(&name, save)?;
                }
                Method::RenameTemporary => {
                    let temporary = format!("{name}.tmp");
                    self.write_file(&temporary, save)?;
                    self.operate(|node| {
                        fs::rename(node.path(&temporary), node.path(&name)).unwrap()
                    })?;
                }
            }
        }
        if self.program.has_marker {
            self.operate(|node| node.write_text(&format!("out/step-{save}/DONE"), ""))?;
        }
        self.operate(|node| {
            drop(fs::remove_dir_all(node.path(&format!("out/step-{}", save - 1))))
        })?;
        self.node.wait(self.program.gap_ms);
        Some(())
    }
}

fn file_name(index: usize, method: Method, save: usize) -> String {
    let name = ["model", "optimizer", "scheduler"][index];
    match method {
        Method::Numbered => format!("out/step-{save}/{name}"),
        Method::Overwrite | Method::DeleteAndCreate | Method::RenameTemporary => {
            format!("out/{name}")
        }
    }
}

/// Runs a program. `may_resume_within_first_save` is whether a snapshot that is taken during the
/// first save may be incomplete, since no earlier save shows which files to expect.
fn check(program: &Program, may_resume_within_first_save: bool) {
    let format = program.has_marker.then(|| "step-*/DONE".into());
    let node = Node::with_plan(|plan| plan.format = format).restored_from(&[]);
    let mut run = Run { node, program, operation_count: 0 };
    let finished_count = (1..=SAVE_COUNT).take_while(|save| run.save(*save).is_some()).count();
    if program.is_node_alive {
        run.node.stop(Ranks::Killed);
    }
    if finished_count == 0 && may_resume_within_first_save {
        return;
    }
    if run.node.last_whole_part().is_none() {
        return assert_eq!(finished_count, 0, "a finished save has no snapshot");
    }
    let resumed = run.node.resumed();
    let is_restored = |save: &usize| {
        let mut methods = program.methods.iter().enumerate();
        methods.all(|(index, method)| {
            resumed.read(&file_name(index, *method, *save)) == format!("save {save} end")
        })
    };
    let restored_save = (1..=SAVE_COUNT).rfind(is_restored);
    let contents: Vec<_> =
        resumed.files().iter().map(|name| (name.clone(), resumed.read(name))).collect();
    assert!(restored_save >= Some(finished_count), "save {finished_count} is not in {contents:?}");
}

fn program(pause_ms: impl Strategy<Value = u64>) -> impl Strategy<Value = Program> {
    use Method::{DeleteAndCreate, Numbered, Overwrite, RenameTemporary};
    let method =
        proptest::sample::select(vec![Overwrite, DeleteAndCreate, RenameTemporary, Numbered]);
    (vec(method, 1..=3), vec(pause_ms, 1..12), SETTLE_MS..6_000, 0..50_usize, any::<bool>())
        .prop_map(|(methods, pauses_ms, gap_ms, kill_after, is_node_alive)| Program {
            methods,
            pauses_ms,
            gap_ms,
            has_marker: false,
            kill_after,
            is_node_alive,
        })
}

fn any_pause_ms() -> impl Strategy<Value = u64> {
    prop_oneof![8 => Just(0), 4 => 0..4_000_u64, 1 => 55_000..70_000_u64]
}

/// A case searches `/proc` for open files in many of its scans, and takes almost a second. So this
/// runs a tenth of `PROPTEST_CASES`, which `proptest!` does not allow.
pub(super) fn config() -> ProptestConfig {
    let is_set = std::env::var_os("PROPTEST_CASES").is_some();
    let cases = if is_set { ProptestConfig::default().cases.div_ceil(10) } else { 16 };
    ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() }
}

fn for_random_programs(pause_ms: impl Strategy<Value = u64>, test: impl Fn(Program)) {
    let result = TestRunner::new(config()).run(&program(pause_ms), |program| {
        test(program);
        Ok(())
    });
    result.unwrap();
}

#[test]
fn with_short_pauses_every_snapshot_is_of_a_completed_save() {
    for_random_programs(prop_oneof![Just(0), 0..=SHORT_PAUSE_MS_MAX], |program| {
        // The last scan cannot tell whether the program was killed during its first save.
        check(&program, program.is_node_alive);
    });
}

#[test]
fn after_the_first_save_a_pause_may_have_any_length() {
    for_random_programs(any_pause_ms(), |program| check(&program, true));
}

#[test]
fn with_a_marker_every_snapshot_is_of_a_completed_save() {
    for_random_programs(any_pause_ms(), |program| {
        check(&Program { has_marker: true, ..program }, false);
    });
}
