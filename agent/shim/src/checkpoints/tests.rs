use super::sharing::{self, Problem};
use super::{Order, Resume, integrity, resume};
use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;

/// What `torch.save` writes for a dictionary of small integers, reduced to the parts that are read.
fn archive(entries: &[(&str, u8)]) -> Vec<u8> {
    let mut bytes = b"PK\x03\x04archive/data.pkl\x80\x02}(".to_vec();
    for (key, value) in entries {
        let len = (key.len() as u32).to_le_bytes();
        bytes.extend([b"X", &len[..], key.as_bytes(), &[b'q', 1, b'K', *value]].concat());
    }
    [&bytes[..], b"u.PK\x03\x04archive/data/0PK\x05\x06", &[0; 18]].concat()
}

fn safetensors() -> Vec<u8> {
    let header = br#"{"__metadata__":{},"w":{"dtype":"U8","shape":[4],"data_offsets":[0,4]}}"#;
    [&(header.len() as u64).to_le_bytes()[..], header, b"data"].concat()
}

const STATE: &[u8] = br#"{"log": [{"loss": NaN, "note": "\"}]}"}]}"#;

struct Place {
    directory: TempDir,
    order: Order,
}

impl Place {
    fn new(format: Option<&str>) -> Place {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().display().to_string();
        let order = Order {
            directory: root.clone(),
            root,
            format: format.map(Into::into),
            attempt: 2,
            nodes: vec!["n1".into(), "n2".into()],
            ..Order::default()
        };
        Place { directory, order }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        fs::create_dir_all(self.at(name).parent().unwrap()).unwrap();
        fs::write(self.at(name), bytes).unwrap();
    }

    fn truncate(&self, name: &str) {
        let bytes = fs::read(self.at(name)).unwrap();
        self.write(name, &bytes[..bytes.len() - 1]);
    }

    fn location(&self, name: &str, step: u64) -> Option<(Box<str>, u64)> {
        Some((self.at(name).to_string_lossy().into(), step))
    }

    fn resume(&self) -> Resume {
        resume::prepare(&self.order).unwrap()
    }

    /// Saves as the Trainer does with three ranks. Returns the names of the required files.
    fn save_trainer(&self, step: u64) -> Vec<&'static str> {
        let write = |name, bytes: &[u8]| self.write(&format!("checkpoint-{step}/{name}"), bytes);
        write("training_args.bin", &archive(&[("num_processes", 3)]));
        write("model.safetensors", &safetensors());
        write("trainer_state.json", STATE);
        let archives = ["optimizer.pt", "scheduler.pt", "rng_state_0.pth", "rng_state_1.pth"];
        let archives = [&archives[..], &["rng_state_2.pth"]].concat();
        archives.iter().for_each(|name| write(name, &archive(&[])));
        [archives, vec!["model.safetensors", "trainer_state.json"]].concat()
    }

    fn save_lightning(&self, name: &str, step: u8) {
        self.write(name, &archive(&[("global_step", step), ("optimizer_states", 0)]));
    }
}

#[test]
fn a_file_that_is_cut_at_any_byte_is_incomplete() {
    let place = Place::new(None);
    for (name, bytes) in
        [("a.pt", archive(&[])), ("a.safetensors", safetensors()), ("a.json", STATE.into())]
    {
        for len in 0..=bytes.len() {
            place.write(name, &bytes[..len]);
            let is_complete = integrity::is_complete(&place.at(name)).unwrap();
            assert_eq!(is_complete, len == bytes.len(), "{name}, {len} bytes");
        }
    }
}

#[test]
fn a_trainer_checkpoint_with_any_file_missing_or_truncated_is_set_aside() {
    let place = Place::new(Some("huggingface"));
    place.save_trainer(9);
    let files = place.save_trainer(10);
    let cases = files.iter().flat_map(|file| [(file, true), (file, false)]);
    for (number, (file, is_missing)) in (1..).zip(cases) {
        place.save_trainer(100);
        assert_eq!(place.resume().from, place.location("checkpoint-100", 100));
        let name = format!("checkpoint-100/{file}");
        match is_missing {
            true => fs::remove_file(place.at(&name)).unwrap(),
            false => place.truncate(&name),
        }
        let other_node = resume::prepare(&Order { node_rank: 1, ..place.order.clone() }).unwrap();
        assert!(place.at("checkpoint-100").exists(), "only the first node moves it");
        let Resume { from, previous, notes } = place.resume();
        assert_eq!(from, place.location("checkpoint-10", 10), "{name}");
        assert_eq!((other_node.from, previous), (from, place.location("checkpoint-9", 9)));
        assert!(notes[1].contains("checkpoint-100 is incomplete"), "{notes:?}");
        assert!(!place.at("checkpoint-100").exists());
        assert!(
            place.at(&format!(".set-aside/checkpoint-100.{number}/training_args.bin")).exists()
        );
    }
}

#[test]
fn every_shard_of_a_model_is_required_and_optimizer_state_is_optional() {
    let place = Place::new(Some("huggingface"));
    place.write("checkpoint-5/trainer_state.json", STATE);
    let index = br#"{"weight_map": {"a": "1.safetensors", "b": "2.safetensors"}}"#;
    place.write("checkpoint-5/model.safetensors.index.json", index);
    place.write("checkpoint-5/1.safetensors", &safetensors());
    place.write("checkpoint-5/2.safetensors", &safetensors());
    assert_eq!(place.resume().from, place.location("checkpoint-5", 5));
    fs::remove_file(place.at("checkpoint-5/2.safetensors")).unwrap();
    let Resume { from, notes, .. } = place.resume();
    assert!(from.is_none() && notes[0].contains("starts from the beginning"), "{notes:?}");
}

#[test]
fn a_truncated_or_outdated_last_ckpt_becomes_a_copy_of_the_newest_checkpoint() {
    let place = Place::new(Some("lightning"));
    let (last, epoch) = ("logs/version_0/last.ckpt", "logs/version_0/epoch=1.ckpt");
    place.write("logs/version_0/weights-only.ckpt", &archive(&[("global_step", 99)]));
    place.save_lightning(epoch, 20);
    for (number, step) in [(1, 20), (2, 10)] {
        place.save_lightning(last, step);
        if step == 20 {
            place.truncate(last);
        }
        let old = fs::read(place.at(last)).unwrap();
        assert_eq!(place.resume().from, place.location(last, 20));
        assert_eq!(fs::read(place.at(last)).unwrap(), fs::read(place.at(epoch)).unwrap());
        assert_eq!(fs::read(place.at(&format!(".set-aside/last.ckpt.{number}"))).unwrap(), old);
    }
    place.save_lightning("logs/version_1/epoch=2.ckpt", 30);
    place.truncate("logs/version_1/epoch=2.ckpt");
    assert_eq!(place.resume().from, place.location(last, 20));
    assert!(place.at(".set-aside/epoch=2.ckpt.1").exists());
}

#[test]
fn a_lost_checkpoint_is_an_error_that_names_its_node_unless_the_previous_one_exists() {
    for format in [None, Some("s*")] {
        let mut place = Place::new(format);
        place.order.last = place.location("s2", 2);
        place.order.previous = place.location("s1", 1);
        place.order.reported_by = Some("n7".into());
        let failure = resume::prepare(&place.order).unwrap_err();
        let parts = ["saved on node n7", "does not exist on node n1", "all nodes share"];
        assert!(failure.is_of_job && parts.iter().all(|part| failure.why.contains(part)));
        place.write("s1", b"weights");
        let Resume { from, notes, .. } = place.resume();
        assert!(from == place.order.previous && notes[0].contains("s2 (step 2"), "{notes:?}");
    }
}

#[test]
fn markers_show_another_directory_and_another_step_and_are_removed() {
    let (mut place, other) = (Place::new(None), Place::new(None));
    place.order.checks_sharing = true;
    let check = |root: &str, step| {
        sharing::write_marker(&place.order, &place.location("s", 1));
        let second = Order { node_rank: 1, root: root.into(), ..place.order.clone() };
        sharing::write_marker(&second, &place.location("s", step));
        sharing::check(&place.order)
    };
    assert_eq!(check(&place.order.root, 1), None);
    assert_eq!(check(&place.order.root, 2), Some(Problem::OtherStep("n2".into())));
    assert_eq!(check(&other.order.root, 1), Some(Problem::NotShared("n2".into())));
    assert_eq!(fs::read_dir(place.at("")).unwrap().count(), 0);
}

#[test]
fn an_empty_file_of_any_type_is_no_checkpoint() {
    let place = Place::new(Some("step-*.pkl"));
    place.write("step-1.pkl", b"weights");
    place.write("step-2.pkl", b"");
    let _ = place.resume();
    assert!(place.at("step-1.pkl").exists() && !place.at("step-2.pkl").exists());
}
