//! Late files, pointer files and deletions of a job with only `checkpoint.format`.

use super::reports::{Node, foreign_input, input};
use crate::checkpoints::files::plan::Plan;
use crate::checkpoints::state::{Ranks, Store};
use crate::checkpoints::{CaptureInput, pruning};
use std::fs;
use std::path::Path;
use yard_core::checkpoints::KEPT_STEPS_MAX;

fn text_of(node: &Node, name: &str) -> String {
    fs::read_to_string(node.path(name)).unwrap()
}

/// Whether the agent would request another copy after `change`.
fn is_late(node: &Node, input: &CaptureInput, change: impl FnOnce(&Node)) -> bool {
    node.capture(input.clone());
    change(node);
    node.has_late_files()
}

#[test]
fn the_file_of_a_slower_rank_is_late_unless_the_next_save_has_begun() {
    for (names, expected) in
        [(&["mlp.1.40"][..], true), (&["latest"], true), (&["mlp.1.40", "mlp.1.60"], false)]
    {
        let node = Node::with_files(Some("mlp.0.*"), &["mlp.1.20"]);
        let input = foreign_input("mlp.0.40", 40);
        let write = |node: &Node| names.iter().for_each(|name| node.write(name, b"40"));
        assert_eq!(is_late(&node, &input, write), expected, "{names:?}");
    }
}

#[test]
fn a_pointer_to_the_latest_save_is_stored_with_the_captured_step() {
    let tensorflow = |step| format!("model_checkpoint_path: \"ckpt-{step}\"\nother: \"ckpt-1\"\n");
    let megatron = "latest_checkpointed_iteration.txt";
    for (format, saves, name, text, expected) in [
        (
            "ckpt-*.index",
            ["ckpt-12.index", "ckpt-9.index"],
            "checkpoint",
            &*tensorflow(12),
            &*tensorflow(9),
        ),
        ("iter_*/m", ["iter_0005/m", "iter_0009/m"], megatron, "5", "9"),
        ("s*.pt", ["s05.pt", "s09.pt"], "last_checkpoint", "/out/s05.pt\n", "/out/s09.pt\n"),
        // This number counts something else.
        ("s*.pt", ["s5.pt", "s9.pt"], "last_step", "3", "3"),
    ] {
        let node = Node::with_files(Some(format), &saves);
        node.write(name, text.as_bytes());
        let input = input(saves[1].split('/').next().unwrap(), 9);
        let copy = node.copy(input.clone());
        assert_eq!(text_of(&copy, name), expected);
        assert!(!copy.path(saves[0]).exists());
        assert_eq!((text_of(&node, name), node.files().len()), (text.into(), 3));
    }
}

#[test]
fn any_other_pointer_brings_the_save_that_it_names() {
    let node = Node::with_files(Some("s-*"), &["s-1/a", "s-10/a", "s-20/a", "s-30/a"]);
    node.write("best.json", br#"{"path": "s-10"}"#);
    node.write("last_evaluated", b"s-20");
    let input = input("s-30", 30);
    let copy = node.copy(input.clone());
    assert_eq!(copy.files(), ["best.json", "last_evaluated", "s-10/a", "s-20/a", "s-30/a"]);
    assert_eq!(text_of(&copy, "last_evaluated"), "s-20");
    assert!(is_late(&node, &input, |node| node.write("best.json", br#"{"path": "s-30"}"#)));
}

#[test]
fn tensorflow_resumes_from_its_prefix_and_any_other_index_file_from_itself() {
    for (other_name, expected) in [("ckpt-2.data-00000-of-00001", "ckpt-2"), ("a", "ckpt-2.index")]
    {
        let part =
            Node::with_files(None, &["ckpt-2.index", other_name]).capture(input("ckpt-2.index", 2));
        let (_, unpacked) = Node::unstarted(None, false).started(&[&part], "ckpt-2.index");
        assert_eq!(unpacked.resume_path, Path::new(expected));
    }
}

#[test]
fn the_checkpoints_that_rank_0_has_deleted_are_deleted_on_the_other_nodes() {
    let first_node = Node::with_files(Some("s-*/DONE"), &["s-2/DONE", "s-4/DONE", "s-100/DONE"]);
    assert_eq!([kept_steps(&first_node, 4), kept_steps(&first_node, 3)], [vec![4, 2], vec![]]);
    let full_list = (4..).take(KEPT_STEPS_MAX).collect::<Vec<u64>>().into_iter().rev().collect();
    let all = ["s-1/1", "s-2/1", "s-3/1", "s-4/1", "s-5/1", "s-6/1"];
    for (kept_steps, expected) in
        [(vec![4, 2], &["s-2/1", "s-4/1", "s-5/1", "s-6/1"][..]), (full_list, &all)]
    {
        let node = Node::with_files(Some("s-*/DONE"), &all);
        node.capture(CaptureInput { kept_steps, ..foreign_input("s-6", 6) });
        assert_eq!(node.files(), expected);
    }
}

#[test]
fn the_first_node_lists_the_sharded_checkpoints_of_the_trainer_and_of_lightning() {
    let trainer = Node::with_files(Some("huggingface"), &["checkpoint-9/a", "checkpoint-10/a"]);
    assert_eq!(kept_steps(&trainer, 10), [10, 9]);
    let names = ["v0/step=10.ckpt/a", "v0/step=9.ckpt/a", "v0/step=8.ckpt", "v0/last.ckpt/a"];
    let lightning = Node::with_files(Some("lightning"), &names);
    assert_eq!(kept_steps(&lightning, 10), [10, 9]);
}

#[test]
fn a_checkpoint_that_rank_0_has_renamed_is_kept_until_rank_0_deletes_it() {
    let node = Node::with_files(Some("step-*/DONE"), &["step-1/DONE", "step-2/DONE"]);
    assert_eq!(kept_steps(&node, 2), [2, 1]);
    fs::rename(node.path("step-1"), node.path("best")).unwrap();
    assert_eq!(kept_steps(&node, 2), [2, 1]);
    fs::remove_dir_all(node.path("best")).unwrap();
    assert_eq!(kept_steps(&node, 2), [2]);
}

/// The steps that `node` announces after a scan, as the first node of a gang.
fn kept_steps(node: &Node, step: u64) -> Vec<u64> {
    let plan = Plan { node_count: 2, ..node.plan.clone() };
    let store = Store::of(node.shim_dir.path());
    let scan = store.update(|state| {
        store.scan(&plan, state, (0, Ranks::Running))?;
        Ok(pruning::kept_steps(&plan, &state.tracker, step))
    });
    scan.unwrap()
}
