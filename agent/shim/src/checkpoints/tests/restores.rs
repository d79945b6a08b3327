//! What a snapshot contains, and how it is restored.

use super::*;
use crate::checkpoints::pruning::delete_obsolete_saves;
use std::os::unix::fs::{PermissionsExt, symlink};

#[test]
fn modes_times_links_and_earlier_outputs_are_restored() {
    let mut node = Node::start();
    node.write("model/best", "early");
    node.write("out/run/a", "1");
    fs::set_permissions(node.path("out/run/a"), fs::Permissions::from_mode(0o640)).unwrap();
    symlink(node.path("out/run/a"), node.path("out/latest")).unwrap();
    fs::create_dir(node.path("out/samples")).unwrap();
    node.wait(SETTLE_MS);
    let resumed = node.resumed();
    for name in ["out/run/a", "out/run", "out/latest", "out/samples"] {
        let describe = |node: &Node| {
            let metadata = node.path(name).symlink_metadata().unwrap();
            (metadata.permissions().mode(), metadata.modified().unwrap())
        };
        assert_eq!(describe(&resumed), describe(&node), "{name}");
    }
    drop(node);
    assert_eq!([resumed.read("out/latest"), resumed.read("model/best")], ["1", "early"]);
}

#[test]
fn files_of_the_code_are_not_stored_and_stay_deleted() {
    let with_code = || {
        let node = Node::with_plan(|_| {});
        ["out/kept", "out/deleted", "out/changed"].iter().for_each(|name| node.write(name, "code"));
        node
    };
    let mut node = with_code().restored_from(&[]);
    fs::remove_file(node.path("out/deleted")).unwrap();
    node.save(&["out/changed"], "saved");
    assert_eq!(node.resumed().files(), ["out/changed"]);
    for step in ["2", "3"] {
        node = with_code().restored_from(&[&node.parts[0]]);
        assert_eq!(node.files(), ["out/changed", "out/kept"]);
        node.save(&["out/changed"], step);
    }
}

#[test]
fn with_keep_a_snapshot_has_the_newest_saves_the_best_and_all_of_an_output() {
    let mut node = Node::with_plan(|plan| {
        (plan.keep_count, plan.output_names) = (Some(2), vec!["out/folds".into()])
    })
    .restored_from(&[]);
    for step in [1, 2, 10, 11, 12] {
        let state = r#"{"best_model_checkpoint": "out/checkpoint-10"}"#;
        node.write_text(&format!("out/checkpoint-{step}/trainer_state.json"), state);
        node.write_text(&format!("out/eval_step_{step}.json"), "{}");
        node.save(&[&format!("out/checkpoint-{step}/w"), &format!("out/folds/{step}/w")], "w");
    }
    let files = node.resumed().files();
    let count = |prefix: &str| files.iter().filter(|name| name.starts_with(prefix)).count();
    assert_eq!(
        ["out/checkpoint-1/", "out/checkpoint-2/", "out/checkpoint-10/"].map(count),
        [0, 0, 2]
    );
    assert_eq!(["out/checkpoint-", "out/fold", "out/eval"].map(count), [6, 5, 5]);
    node.assert_note("the copies omit older numbered saves, such as out/checkpoint-1;");
}

#[test]
fn each_node_captures_only_its_own_files_and_a_deletion_reaches_the_others() {
    let node_at =
        |position| Node::with_plan(|plan| (plan.position, plan.node_count) = (position, 2));
    let mut nodes = [0, 1].map(|position| node_at(position).restored_from(&[]));
    nodes[0].save(&["out/last"], "1");
    nodes[1].save(&["out/shard1", "out/obsolete"], "1");
    let [first, second] = nodes.each_ref().map(|node| &node.parts[0]);
    let mut nodes =
        [node_at(0).restored_from(&[first, second]), node_at(1).restored_from(&[second, first])];
    fs::remove_file(nodes[0].path("out/obsolete")).unwrap();
    nodes[0].save(&["out/last"], "2");
    nodes[1].write("out/shard1", "2");
    nodes[1].exit();
    nodes[1].capture(/* has_succeeded */ true);
    assert_eq!(nodes[1].files(), ["out/obsolete", "out/shard1"], "outputs get no outdated copy");
    let restored = node_at(1).restored_from(&[&nodes[1].parts[0], &nodes[0].parts[0]]);
    assert_eq!(restored.files(), ["out/last", "out/shard1"]);
    assert_eq!([restored.read("out/last"), restored.read("out/shard1")], ["2", "2"]);
}

#[test]
fn a_save_that_rank_0_has_deleted_is_deleted_on_the_other_nodes() {
    let start = |position| {
        Node::with_plan(|plan| (plan.position, plan.node_count) = (position, 2)).restored_from(&[])
    };
    let mut nodes = [0, 1].map(start);
    for step in 1..=3 {
        for (rank, node) in nodes.iter_mut().enumerate() {
            node.write(&format!("out/step-{step}/rank{rank}"), "w");
            if (rank, step) == (0, 3) {
                fs::remove_dir_all(node.path("out/step-2")).unwrap();
                // The shards of a renamed save are still needed.
                fs::rename(node.path("out/step-1"), node.path("out/first")).unwrap();
            }
            node.wait(SETTLE_MS);
        }
    }
    let [first, second] = &nodes;
    let mut directories = first.parts[2].deleted_directories.clone();
    directories.extend(["out/step-3".into(), "out/../../code".into()]);
    delete_obsolete_saves(&second.plan, &Store::of(second.directory.path()), &directories).unwrap();
    assert_eq!(second.files(), ["out/step-1/rank1", "out/step-3/rank1"]);
}

#[test]
fn a_lower_step_shows_that_the_job_started_over() {
    let mut node = Node::start();
    node.save(&["out/step-100"], "w");
    for (name, expected) in
        [("out/step-10", ResumeCheck::StartedOver), ("out/step-110", ResumeCheck::Loaded)]
    {
        let mut resumed = node.resumed();
        resumed.read("out/step-100");
        resumed.save(&[name], "w");
        assert_eq!(resumed.last_save().resume_check, Some(expected), "{name}");
    }
}

#[test]
fn a_lower_step_in_another_directory_is_no_start_over() {
    let mut node = Node::start();
    node.save(&["out/fold0/epoch_3"], "w");
    let mut resumed = node.resumed();
    resumed.read("out/fold0/epoch_3");
    resumed.save(&["out/fold1/epoch_0"], "w");
    assert_ne!(resumed.last_save().resume_check, Some(ResumeCheck::StartedOver));
}

#[test]
fn an_unread_checkpoint_shows_that_the_job_started_over() {
    let mut node = Node::start();
    node.save(&["out/vocabulary"], "words");
    node.save(&["out/ckpt"], "0");
    node.save(&["out/ckpt"], "1");
    let mount_flags = rustix::fs::statvfs(node.directory.path()).unwrap().f_flag;
    let records_reads = !mount_flags.contains(rustix::fs::StatVfsMountFlags::NOATIME);
    let notes = node.resumed().exit().notes;
    assert_eq!(
        notes.iter().any(|note| note.text.contains("exited without reading")),
        records_reads
    );
    for expected in [ResumeCheck::StartedOver, ResumeCheck::Loaded] {
        let mut resumed = node.resumed();
        resumed.read("out/vocabulary");
        if expected == ResumeCheck::Loaded {
            resumed.read("out/ckpt");
        }
        resumed.write("out/new", "2");
        fs::rename(resumed.path("out/new"), resumed.path("out/ckpt")).unwrap();
        resumed.wait(SETTLE_MS);
        assert_eq!(resumed.last_save().resume_check, records_reads.then_some(expected));
        let has_warned = resumed.notes.iter().any(|note| note.contains("checkpoint.resume_args"));
        assert_eq!(has_warned, records_reads && expected == ResumeCheck::StartedOver);
    }
}

#[test]
fn unchanged_renamed_and_identical_files_are_written_once() {
    const FILE_BYTES: u64 = 1 << 20;
    let data = |letter: &str| letter.repeat(FILE_BYTES as usize);
    let written_files = |node: &Node| node.parts.last().unwrap().written_bytes / FILE_BYTES;
    let mut node = Node::start();
    node.save(&["out/last", "out/best"], &data("a"));
    assert_eq!(node.parts[0].archive.shared().len(), 1);
    node.save(&["out/last"], &data("b"));
    assert_eq!(written_files(&node), 1);
    fs::rename(node.path("out/last"), node.path("out/previous")).unwrap();
    node.save(&["out/last"], &data("c"));
    assert_eq!((node.parts.len(), written_files(&node)), (3, 1));
    let resumed = node.resumed();
    let restored = ["out/best", "out/previous", "out/last"].map(|name| resumed.read(name));
    assert!(restored == ["a", "b", "c"].map(data));
}

#[test]
fn tensorflow_resumes_from_its_prefix_although_the_format_names_the_index() {
    let mut node =
        Node::with_plan(|plan| plan.format = Some("ckpt-*.index".into())).restored_from(&[]);
    node.save(&["out/ckpt-2.data-00000-of-00001", "out/ckpt-2.index"], "w");
    let NodeSave { path, evidence, .. } = node.last_save();
    assert_eq!((&**path, *evidence), ("out/ckpt-2", Evidence::Declared));
}

#[test]
fn a_gang_that_may_load_its_best_checkpoint_is_warned_at_its_first_save() {
    for node_count in [1, 2] {
        let mut node = Node::with_plan(|plan| plan.node_count = node_count).restored_from(&[]);
        node.save(&["out/v0/last.ckpt"], "ModelCheckpoint{'monitor': 'loss'} best_model_path");
        let has_warned = node.notes.iter().any(|note| note.contains("warning: if the script"));
        assert_eq!(has_warned, node_count == 2);
    }
}

#[test]
fn a_snapshot_omits_no_file_for_its_name() {
    let names = ["out/.cache/a", "out/.git/HEAD", "out/ckpt", "out/env/pyvenv.cfg", "out/w.part"];
    let mut node = Node::start();
    node.save(&names, "1");
    assert_eq!(
        (node.resumed().files(), &*node.last_save().path),
        (names.map(String::from).into(), "out/ckpt")
    );
}

#[test]
fn an_output_directory_is_restored_although_the_working_directory_is_preserved() {
    let change = |plan: &mut Plan| {
        let name = format!("{}/model", crate::checkpoints::OUTPUTS_NAME);
        let on_node = plan.roots[1].on_node.join("../../model");
        let output =
            Root { name, in_job: on_node.clone(), on_node, in_image: None, is_output: true };
        plan.roots = vec![plan.workdir.clone().unwrap(), output];
    };
    let mut node = Node::with_plan(|_| {});
    fs::create_dir_all(node.path("model")).unwrap();
    change(&mut node.plan);
    let mut node = node.restored_from(&[]);
    node.save(&["../model/best", "ckpt"], "1");
    let resumed = Node::with_plan(change).restored_from(&[&node.parts[0]]);
    assert_eq!(resumed.read("../model/best"), "1");
}

#[test]
fn a_follow_up_that_fails_leaves_no_inherited_file_in_its_outputs() {
    let mut parent = Node::start();
    parent.save(&["out/ckpt", "out/results/model"], "parent");
    let start = |part, has_new_outputs| {
        let output_names = vec!["out/results".to_string()];
        Node::with_plan(|plan| {
            (plan.output_names, plan.has_new_outputs) = (output_names, has_new_outputs)
        })
        .restored_from(&[part])
    };
    let mut first = start(&parent.parts[0], true);
    first.save(&["out/ckpt"], "own");
    for (ranks, expected) in [(Ranks::Killed, ""), (Ranks::Exited, "parent")] {
        let mut second = start(&first.parts[0], false);
        assert_eq!(second.read("out/results/model"), "parent");
        second.stop(ranks);
        assert_eq!(second.read("out/results/model"), expected);
    }
}

#[test]
fn a_restore_omits_the_shards_of_a_save_that_rank_0_had_just_deleted() {
    let node_at =
        |position| Node::with_plan(|plan| (plan.position, plan.node_count) = (position, 2));
    let mut nodes = [0, 1].map(|position| node_at(position).restored_from(&[]));
    for (rank, node) in nodes.iter_mut().enumerate() {
        node.save(&[&format!("out/step-1/rank{rank}")], "w");
        if rank == 0 {
            fs::remove_dir_all(node.path("out/step-1")).unwrap();
        }
        node.save(&[&format!("out/step-2/rank{rank}")], "w");
    }
    let restored = node_at(1).restored_from(&[&nodes[1].parts[1], &nodes[0].parts[1]]);
    assert_eq!(restored.files(), ["out/step-2/rank0", "out/step-2/rank1"]);
}
