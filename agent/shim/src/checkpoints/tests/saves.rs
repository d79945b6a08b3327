//! When a snapshot is taken, for the ways in which real programs save.

use super::*;
use crate::checkpoints::advice::unpreserved;
use Evidence::{Declared, Partial, Repeated, Unconfirmed};
use std::io::Read;
use std::process::{Command, Stdio};
use yard_agent_base::shim_dir::RANKS_ENDING_FILE;

const PAIR: [&str; 2] = ["out/model", "out/optimizer"];

#[test]
fn a_fixed_name_gets_one_snapshot_per_save_and_a_configuration_gets_none() {
    let mut node = Node::start();
    node.wait(1_000);
    node.write_text("out/args.yaml", "lr: 1");
    node.wait(SETTLE_MS);
    assert_eq!(node.evidence(), []);
    node.save(&["out/ckpt"], "1");
    node.save(&["out/ckpt"], "2");
    node.wait(120_000);
    assert_eq!(node.evidence(), [Unconfirmed, Repeated]);
    assert_eq!(&*node.last_save().path, "out/ckpt");
    assert_eq!(node.resumed().files(), ["out/args.yaml", "out/ckpt"]);
}

#[test]
fn a_save_that_lacks_a_usual_file_is_awaited_and_then_stored_as_partial() {
    let mut node = Node::start();
    node.save(&PAIR, "1");
    node.write(PAIR[0], "2");
    node.wait(50_000);
    assert_eq!(node.evidence(), [Unconfirmed]);
    node.wait(20_000);
    assert_eq!(node.evidence(), [Unconfirmed, Partial]);
    node.assert_note("because it lacks out/optimizer, which earlier saves had");
    node.save(&PAIR[1..], "2");
    assert_eq!(node.evidence(), [Unconfirmed, Partial, Repeated]);
}

#[test]
fn a_resumed_attempt_recognizes_an_interrupted_first_save() {
    let mut node = Node::start();
    node.save(&PAIR, "1");
    let mut node = node.resumed();
    node.write_text("out/args.yaml", "lr: 1");
    node.wait(SETTLE_MS);
    node.save(&PAIR[..1], "2");
    node.exit();
    assert_eq!(node.evidence(), []);
}

#[test]
fn a_save_need_not_have_the_best_model_or_a_numbered_copy_of_the_last() {
    let mut node = Node::start();
    node.save(&["out/last.x", "out/checkpoint-1.x", "out/model_best.x"], "1");
    node.save(&["out/last.x"], "2");
    assert_eq!(node.evidence(), [Unconfirmed, Repeated]);
    node.save(&["out/last.x", "out/checkpoint-3.x", "out/model_best.x"], "3");
    assert_eq!(&*node.last_save().path, "out/last.x");
}

#[test]
fn a_truncated_or_open_file_delays_the_snapshot_and_causes_a_warning() {
    let mut node = Node::start();
    node.write_text("out/checkpoint.pth.tar", "PK\x03\x04 and no end");
    node.wait(70_000);
    assert_eq!(node.evidence(), [Partial]);
    node.assert_note("out/checkpoint.pth.tar is truncated");

    let mut node = Node::start();
    node.save(&["out/ckpt"], "1");
    let file = node.create("out/ckpt");
    node.write_to(&file, b"\0half");
    node.wait(70_000);
    assert_eq!(node.evidence(), [Unconfirmed]);
    node.assert_note("no snapshot is taken while out/ckpt is open for writing");
    drop(file);
    node.wait(SETTLE_MS);
    assert_eq!(node.evidence(), [Unconfirmed, Repeated]);
}

#[test]
fn a_save_in_place_that_the_exit_interrupts_gets_no_snapshot() {
    for ranks in [Ranks::Killed, Ranks::Exited] {
        let mut node = Node::start();
        node.save(&["out/array"], "11");
        let file = File::options().write(true).open(node.path("out/array")).unwrap();
        node.write_to(&file, b"\x002");
        node.wait(SCAN_INTERVAL_MS);
        drop(file);
        // Other ranks may take long to exit.
        File::create(node.directory.path().join(RANKS_ENDING_FILE)).unwrap();
        node.wait(SETTLE_MS);
        node.stop(ranks);
        assert_eq!(node.resumed().read("out/array"), "11", "{ranks:?}");
    }
}

#[test]
fn a_safetensors_file_that_was_extended_but_not_filled_gets_no_snapshot() {
    const DATA_BYTES: usize = 1 << 20;
    let header = format!(r#"{{"w":{{"data_offsets":[0,{DATA_BYTES}]}}}}"#);
    let start = [&(header.len() as u64).to_le_bytes(), header.as_bytes()].concat();
    let whole = [&start[..], &[1; DATA_BYTES]].concat();
    for (data, snapshot_count) in [(&start, 1), (&whole, 2)] {
        let mut node = Node::start();
        node.write_to(&node.create("out/model.safetensors"), &whole);
        node.wait(SETTLE_MS);
        let file = node.create("out/.tmpAb3xYz");
        file.set_len(whole.len() as u64).unwrap();
        node.write_to(&file, data);
        drop(file);
        node.stop(Ranks::Killed);
        assert_eq!(node.evidence().len(), snapshot_count);
    }
}

#[test]
fn a_model_in_the_directory_of_a_tracker_is_a_save() {
    let mut node = Node::start();
    node.save(&["out/mlruns/1/metrics/loss"], "0");
    node.save(&["out/mlruns/1/checkpoints/step=5.ckpt"], "weights");
    node.save(&["out/mlruns/1/checkpoints/step=9.ckpt"], "weights");
    assert_eq!(node.evidence(), [Unconfirmed, Repeated]);
}

#[test]
fn logs_neither_trigger_nor_delay_a_snapshot_and_are_part_of_it() {
    let mut node = Node::start();
    let open_log = node.create("out/train.txt");
    for second in 0..30 {
        node.write_to(&open_log, b"step\n");
        node.append("out/losses.txt", "0.5\n");
        node.write_text("out/status.json", &format!("{{\"second\": {second}}}"));
        node.write("out/events.out.tfevents.1", &second.to_string());
        if second % 10 == 1 {
            node.write("out/ckpt", &second.to_string());
        }
        node.wait(1_000);
    }
    assert_eq!(node.evidence(), [Unconfirmed, Repeated, Repeated]);
    let resumed = node.resumed();
    assert_eq!((resumed.read("out/ckpt"), resumed.files().len()), ("21".into(), 5));
    assert_eq!(resumed.read("out/train.txt").lines().count(), 24);
}

#[test]
fn a_file_that_stays_empty_and_open_for_long_is_still_expected_of_later_saves() {
    let mut node = Node::start();
    node.write(PAIR[0], "1");
    let file = node.create(PAIR[1]);
    node.wait(70_000);
    node.write_to(&file, b"\x001");
    drop(file);
    node.wait(SETTLE_MS);
    node.save(&PAIR[..1], "2");
    let file = node.create(PAIR[1]);
    node.wait(SCAN_INTERVAL_MS);
    node.write_to(&file, b"\x002");
    drop(file);
    node.wait(SETTLE_MS);
    node.save(&PAIR[..1], "3");
    node.exit();
    let resumed = node.resumed();
    assert_eq!(PAIR.map(|name| resumed.read(name)), ["2", "2"]);
}

#[test]
fn opening_another_file_continues_the_first_save() {
    let mut node = Node::start();
    node.write(PAIR[0], "1");
    node.wait(1_400);
    let _file = node.create(PAIR[1]);
    node.wait(1_400);
    assert_eq!(node.evidence(), []);
    // A file that stays empty may be a lock.
    node.wait(SETTLE_MS);
    assert_eq!(node.evidence(), [Unconfirmed]);
}

#[test]
fn a_pointer_file_that_follows_its_save_is_in_the_snapshot() {
    let mut node = Node::start();
    for step in 1..=3 {
        node.save(&[&format!("out/iter_{step}/shard")], "weights");
        node.write_text("out/latest.txt", &step.to_string());
        node.wait(SETTLE_MS);
        assert_eq!(node.resumed().read("out/latest.txt"), step.to_string());
    }
    assert_eq!(node.evidence(), [Unconfirmed, Unconfirmed, Repeated, Repeated]);
    assert_eq!(&*node.last_save().path, "out/iter_3");
}

#[test]
fn the_largest_file_is_resumed_from_unless_it_is_the_optimizer() {
    let mut node = Node::start();
    for (name, len) in [("out/netG_epoch_3", 42), ("out/netD_epoch_3", 26), ("out/optim", 90)] {
        node.write(name, &"w".repeat(len));
        node.wait(SCAN_INTERVAL_MS);
    }
    node.wait(SETTLE_MS);
    assert_eq!(&*node.last_save().path, "out/netG_epoch_3");
}

#[test]
fn a_numbered_save_is_resumed_from_rather_than_the_final_model() {
    for (numbered, len, expected) in [
        ("out/step-7/weights", 90, "out/step-7"),
        ("out/ckpt-7", 9, "out/ckpt-7"),
        ("out/predictions-epoch-7", 9, "out/model"),
    ] {
        let mut node = Node::start();
        node.save(&[numbered], &"w".repeat(len));
        node.save(&["out/model"], &"w".repeat(100));
        assert_eq!(&*node.last_save().path, expected);
    }
}

#[test]
fn a_checkpoint_directory_is_complete_without_the_model_that_was_exported_once() {
    let mut node = Node::start();
    node.save(&["out/checkpoint-4/weights", "out/unet/weights", "out/index"], "1");
    node.save(&["out/checkpoint-8/weights", "out/9.orbax-checkpoint-tmp/weights"], "2");
    assert_eq!(node.evidence(), [Unconfirmed, Repeated]);
    assert_eq!(&*node.last_save().path, "out/checkpoint-8");
}

#[test]
fn a_job_that_replaces_its_saves_by_a_model_gets_a_last_snapshot() {
    let mut node = Node::start();
    node.save(&["out/mlp.1"], "1");
    node.save(&["out/model"], "2");
    fs::remove_file(node.path("out/mlp.1")).unwrap();
    node.wait(SETTLE_MS);
    node.capture(/* has_succeeded */ false);
    assert_eq!(node.last_save().evidence, Partial);
    assert!(node.exit().has_new_files);
}

#[test]
fn tensorflow_resumes_from_the_prefix_of_its_files() {
    let mut node = Node::start();
    node.save(&["out/ckpt-2.data-00000-of-00001", "out/ckpt-2.index"], "weights");
    assert_eq!(&*node.last_save().path, "out/ckpt-2");

    let mut node = Node::start();
    node.write("out/w2v.model.vectors.raw", "large vectors");
    node.save(&["out/w2v.model"], "w");
    assert_eq!(&*node.last_save().path, "out/w2v.model");
}

#[test]
fn state_that_is_only_text_is_preserved() {
    let mut node = Node::start();
    for step in 8..=10 {
        node.write_text("out/step", &format!("{step}\n"));
        node.wait(SETTLE_MS);
        assert_eq!(node.resumed().read("out/step"), format!("{step}\n"));
    }
}

#[test]
fn a_program_that_is_never_quiet_gets_snapshots_between_its_saves() {
    for (pause_ms, gap_ms) in [(0, 250), (750, 250), (250, 750)] {
        let mut node = Node::start();
        for step in 0..40 {
            node.write(PAIR[0], &step.to_string());
            node.wait(pause_ms);
            node.write(PAIR[1], &step.to_string());
            node.wait(gap_ms);
        }
        node.write(PAIR[0], "interrupted");
        node.wait(SETTLE_MS);
        assert!((1..=8).contains(&node.parts.len()), "{pause_ms}: {}", node.parts.len());
        for part in &node.parts {
            let restored = Node::with_plan(|_| {}).restored_from(&[part]);
            assert_eq!(restored.read(PAIR[0]), restored.read(PAIR[1]), "{pause_ms}");
        }
    }
}

#[test]
fn a_format_decides_when_a_save_is_finished() {
    let mut node = Node::with_plan(|plan| plan.format = Some("s-*/DONE".into())).restored_from(&[]);
    node.save(&["out/s-1/model"], "1");
    assert_eq!(node.evidence(), []);
    node.write_text("out/s-1/DONE", "");
    node.wait(SETTLE_MS);
    assert_eq!((node.evidence(), &*node.last_save().path), (vec![Declared], "out/s-1"));
}

#[test]
fn the_last_files_can_be_captured_after_the_outputs_are_moved_away() {
    let mut node = Node::start();
    node.save(&["out/backup/weights"], "1");
    assert!(!Node::start().exit().has_new_files);
    fs::remove_dir_all(node.path("out/backup")).unwrap();
    let mut without_model = node.resumed();
    fs::remove_dir_all(without_model.path("out/backup")).unwrap();
    assert!(!without_model.exit().has_new_files);
    node.write("model/final", "2");
    assert!(node.exit().has_new_files);
    fs::rename(node.path("model"), node.path("collected")).unwrap();
    node.capture(/* has_succeeded */ true);
    let restored = Node::with_plan(|_| {}).restored_from(&[node.parts.last().unwrap()]);
    assert_eq!(restored.files(), ["model/final"]);
    assert_eq!(node.parts.last().unwrap().save, None);
}

#[test]
fn a_model_outside_the_preserved_paths_is_found() {
    let node = Node::start();
    for name in ["out/a.pt", "data/b.pt", "notes.txt", "features.npy", "runs/exp1/ckpt.pt"] {
        node.write_text(name, "x");
    }
    let find = |since_ms| unpreserved::find_model(&node.path(""), &[&node.path("out")], since_ms);
    assert_eq!(find(u64::MAX), None);
    let model = find(0).unwrap();
    assert_eq!(
        (unpreserved::suggested_path(&model), model),
        ("runs".into(), "runs/exp1/ckpt.pt".into())
    );
    assert_eq!(unpreserved::suggested_path(Path::new("step-5/a.pt")), ".");
}

#[test]
fn a_save_may_be_smaller_than_the_previous_one() {
    let mut node = Node::start();
    for len in [90_000, 9_000, 100] {
        node.save(&["out/pruned"], &"w".repeat(len));
    }
    assert_eq!(node.evidence(), [Unconfirmed, Repeated, Repeated]);
}

#[test]
fn scores_that_are_written_between_saves_are_not_resumed_from() {
    let mut node = Node::start();
    for name in ["out/model_1.pt", "out/model_2.pt"] {
        node.save(&[name], &"w".repeat(1_000));
        for _ in 0..3 {
            node.save(&["out/scores"], "1");
            assert_eq!(&*node.last_save().path, name);
        }
    }
    let mut node = Node::start();
    node.save(&["out/data.npz.cache"], &"w".repeat(1_000));
    (0..3).for_each(|_| node.save(&["out/state"], "1"));
    assert_eq!(&*node.last_save().path, "out/state", "a file that is written once is no model");
}

#[test]
fn a_memory_map_that_stays_open_is_copied_while_its_writer_is_frozen() {
    let mut node = Node::with_plan(|plan| plan.saves_databases = true).restored_from(&[]);
    let names = ["out/a.bin", "out/b.bin"];
    names.iter().for_each(|name| node.write(name, "0000000000"));
    let script = r#"exec 3<>"$0" 4<>"$1"; i=1000000000; echo; while :; do i=$((i + 1))
        printf $i 1<>/dev/fd/3; printf $i 1<>/dev/fd/4; done"#;
    let mut command = Command::new("sh");
    command.args(["-c", script]).args(names.map(|name| node.path(name))).stdout(Stdio::piped());
    let mut writer = command.spawn().unwrap();
    writer.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    for _ in 0..8 {
        node.wait(5_000);
    }
    let status = fs::read_to_string(format!("/proc/{}/stat", writer.id())).unwrap();
    writer.kill().and_then(|()| writer.wait()).unwrap();
    assert!(!status.contains(") T"), "the writer continues");
    assert!(node.parts.len() > 2, "{}", node.parts.len());
    for part in &node.parts {
        let restored = Node::with_plan(|_| {}).restored_from(&[part]);
        let [a, b] = names.map(|name| restored.read(name)[..10].parse::<u64>().unwrap());
        assert!(a == b || a == b + 1, "{a} and {b}");
    }
}

#[test]
fn a_node_that_wrote_only_a_configuration_has_no_save_after_a_restore_either() {
    let mut node = Node::start();
    node.write_text("out/config.yaml", "lr: 1");
    node.wait(SETTLE_MS);
    node.capture(/* has_succeeded */ false);
    for name in ["out/config.yaml", "out/second/config.yaml"] {
        let mut resumed = Node::with_plan(|_| {}).restored_from(&[&node.parts[0]]);
        resumed.write_text(name, "lr: 1");
        resumed.wait(SETTLE_MS);
        resumed.capture(/* has_succeeded */ false);
        assert_eq!(resumed.parts[0].save, None, "{name}");
    }
}

#[test]
fn a_log_in_json_is_no_save() {
    let mut node = Node::start();
    node.write_text("out/scalars.json", "{\"loss\": 9}\n");
    for _ in 0..5 {
        node.wait(4_500);
        node.append("out/scalars.json", "{\"loss\": 1}\n");
    }
    assert_eq!(node.evidence(), []);
}

#[test]
fn commits_to_an_open_database_are_saves_until_the_job_saves_other_files() {
    let mut node = Node::with_plan(|plan| plan.saves_databases = true).restored_from(&[]);
    node.write_text("out/state.db", "SQLite format 3\0");
    let journal = node.create("out/state.db-wal");
    for _ in 0..12 {
        node.write_to(&journal, b"\0c");
        node.wait(1_000);
    }
    node.wait(10_000);
    assert_eq!((node.parts.len(), &*node.last_save().path), (4, "out/state.db"));
    assert_eq!(node.resumed().read("out/state.db-wal"), "c".repeat(12));
    node.save(&["out/model"], "1");
    node.write_to(&journal, b"\0c");
    node.wait(10_000);
    assert_eq!((node.parts.len(), &*node.last_save().path), (6, "out/model"));
}

#[test]
fn outputs_that_follow_a_save_get_further_snapshots() {
    let mut node = Node::start();
    node.save(&["out/ckpt"], "1");
    for line in ["a", "b", "c", "d"] {
        node.write_text("model/history.csv", line);
        node.wait(SETTLE_MS);
    }
    assert_eq!(node.resumed().read("model/history.csv"), "c");
    node.wait(SETTLE_MS);
    assert_eq!(node.resumed().read("model/history.csv"), "d");
    node.write("model/best.bin", "best");
    for _ in 0..8 {
        node.append("model/history.csv", "step");
        node.wait(500);
    }
    assert_eq!(node.resumed().read("model/best.bin"), "best");
    node.write_text("model/history.csv", "e");
    node.stop(Ranks::Killed);
    assert_eq!(node.resumed().read("model/history.csv"), "e");
}

#[test]
fn an_open_file_of_another_job_delays_no_snapshot() {
    let (mut node, other) = (Node::start(), Node::start());
    let file = other.create("out/ckpt");
    other.write_to(&file, b"\x001");
    node.save(&["out/ckpt"], "1");
    assert_eq!(node.evidence(), [Unconfirmed]);
}

#[test]
fn a_pattern_matches_in_subdirectories_and_is_warned_of_if_it_never_does() {
    for (format, expected) in [("*_net", &[Declared; 3][..]), ("*.other", &[])] {
        let mut node = Node::with_plan(|plan| plan.format = Some(format.into())).restored_from(&[]);
        (1..=3).for_each(|epoch| node.save(&[&format!("out/run/{epoch}_net")], "w"));
        assert_eq!(node.evidence(), expected);
        let has_warned = node.notes.iter().any(|note| note.contains("checkpoint.format"));
        assert_eq!(has_warned, expected.is_empty());
    }
}

#[test]
fn a_job_that_resumes_by_a_number_gets_the_numbered_copy_of_its_latest_save() {
    for (needs_step, expected) in [(false, "out/latest_G"), (true, "out/12_G")] {
        let mut node = Node::with_plan(|plan| plan.needs_step = needs_step).restored_from(&[]);
        node.save(&["out/latest_G", "out/12_G"], "w");
        assert_eq!(&*node.last_save().path, expected);
    }
}
