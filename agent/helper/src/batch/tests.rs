//! Tests of the batch worker: item lists, the isolation of bad items, the replies of the
//! user's program, and the merge of all results.

use super::program::Reply;
use super::scorer::{ItemOutcome, ScoringProgram};
use super::variables::PathVariables;
use super::*;
use std::fs;
use std::time::Instant;

fn numbered_items(range: std::ops::Range<u32>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

/// The items of `source` below `root`, joined by spaces, with paths relative to `root`.
fn list_items(root: &Path, source: &str) -> Result<String, String> {
    let mut listed_items = Vec::new();
    let prefix = format!("{}/", root.display());
    fs::create_dir_all(root.join("out")).unwrap();
    let read_result =
        items::read_items(&format!("{prefix}{source}"), &root.join("out"), &mut |item| {
            listed_items.push(item.replace(&prefix, ""));
            Ok(())
        });
    read_result.map(|()| listed_items.join(" ")).map_err(|error| error.to_string())
}

#[test]
fn directories_and_patterns_list_each_file_once() {
    let root = tempfile::tempdir().unwrap();
    for name in ["a/a/1.png", "a/é2.png", "b.txt", ".git/x.png", "a/._3.png", "out/x.png"] {
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, "")).unwrap();
    }
    for (pattern, expected) in [
        ("", "a/a/1.png a/é2.png b.txt"),
        ("**/a/**/*.png", "a/a/1.png a/é2.png"),
        ("*/?[0-9].p*g", "a/é2.png"),
        ("a/.*", "a/._3.png"),
        ("*.png", ""),
    ] {
        assert_eq!(
            list_items(root.path(), pattern).unwrap().replace('"', ""),
            expected,
            "{pattern}"
        );
    }
    std::os::unix::fs::symlink(".", root.path().join("loop")).unwrap();
    assert_eq!(list_items(root.path(), "*/[!a].txt").unwrap(), r#""loop/b.txt""#);
    assert!(list_items(root.path(), "").unwrap_err().contains("loop is a symlink to a directory"));
    // A pattern with many stars must not take exponential time.
    assert!(!glob::matches_component(&"*a".repeat(50), &("a".repeat(200) + "b")));
}

/// A fake scoring program. `reply` answers a request, given its items and the number of requests
/// since the last restart.
struct FakeProgram<F> {
    reply: F,
    request_count: u32,
    restart_count: u32,
}

impl<F: FnMut(&[String], u32) -> Reply> ScoringProgram for FakeProgram<F> {
    fn score(&mut self, items: &[String]) -> io::Result<Reply> {
        self.request_count += 1;
        Ok((self.reply)(items, self.request_count - 1))
    }

    fn next_request_gets_new_process(&self) -> bool {
        self.request_count == 0
    }

    fn kill(&mut self) {
        self.request_count = 0;
        self.restart_count += 1;
    }
}

fn fake_scorer<F: FnMut(&[String], u32) -> Reply>(
    retries: u32,
    reply: F,
) -> Scorer<FakeProgram<F>> {
    Scorer::new(retries, FakeProgram { reply, request_count: 0, restart_count: 0 })
}

#[test]
fn a_program_that_stops_working_is_restarted_and_fails_no_healthy_item() {
    // The program stops working, without exiting, after `lifetime` requests or when it receives the
    // bad item. The cases include a bad item that is first in the list (0), and one that is the
    // first of `sample_items` (11). `""` means that no item is bad.
    for (lifetime, bad_item) in [(1, ""), (2, "5"), (3, ""), (100, "0"), (100, "11"), (100, "6")] {
        for (retries, batch_size) in [(0, 1), (0, 4), (2, 1), (2, 4)] {
            let mut is_dead = false;
            let mut scorer = fake_scorer(retries, |items, request_count| {
                is_dead = (is_dead && request_count > 0)
                    || request_count >= lifetime
                    || items.iter().any(|item| item == bad_item);
                if is_dead { Err("CUDA error".into()) } else { Ok(items.to_vec()) }
            });
            let sample_items = || Ok(["11", "7", "3"].map(String::from).into());
            for batch in numbered_items(0..12).chunks(batch_size) {
                for ItemOutcome { item, result } in scorer.score(batch, &sample_items).unwrap() {
                    assert_eq!(result.is_err(), item == bad_item, "{item} {lifetime} {retries}");
                }
            }
        }
    }
}

#[test]
fn bad_items_are_isolated_and_retried() {
    // Items 0 and 7 always fail. Item 5 fails until it is tried alone for the third time.
    let mut flaky_item_tries = 0;
    let item_retries = 2;
    let mut scorer = fake_scorer(item_retries, |items, _| {
        flaky_item_tries += u32::from(items == ["5"]);
        let is_bad = items
            .iter()
            .any(|item| item == "0" || item == "7" || (item == "5" && flaky_item_tries < 3));
        if is_bad { Err("bad".into()) } else { Ok(items.to_vec()) }
    });
    let expected_outcomes = numbered_items(0..10).into_iter().map(|item| {
        let result = if item == "0" || item == "7" { Err("bad".into()) } else { Ok(item.clone()) };
        ItemOutcome { item, result }
    });
    // The scorer tries sample items to distinguish bad items from a broken program.
    let sample_items = || Ok(numbered_items(7..9));
    assert_eq!(
        scorer.score(&numbered_items(0..10), &sample_items).unwrap(),
        Vec::from_iter(expected_outcomes)
    );
    assert_eq!(scorer.program.restart_count, 0);
}

#[test]
fn a_broken_program_fails_the_worker_instead_of_its_items() {
    let mut call_count = 0;
    let item_retries = 2;
    let mut scorer = fake_scorer(item_retries, |items, _| {
        call_count += 1;
        if call_count > 1 { Err("no GPU".into()) } else { Ok(items.to_vec()) }
    });
    let sample_items = || Ok(numbered_items(0..3));
    scorer.score(&numbered_items(0..4), &sample_items).unwrap();
    let error = scorer.score(&numbered_items(4..8), &sample_items).unwrap_err();
    assert!(error.to_string().contains("every item that was tried: no GPU"));
    assert!(!error.to_string().contains("node"), "{error}");
    assert_eq!(scorer.program.restart_count, 4);
}

#[test]
fn a_program_that_fails_on_short_requests_fails_only_bad_items() {
    // The last batch has one item, and a worker may get it first. `""` means that no item is bad.
    for (len_min, first_batch) in [(2, 0), (2, 3), (4, 0)] {
        for bad_item in ["", "5", "8", "12"] {
            let mut scorer = fake_scorer(2, |items, _| match items {
                _ if items.iter().any(|item| item == bad_item) => Err("bad".into()),
                _ if items.len() < len_min => Err("a single float".into()),
                _ => Ok(items.to_vec()),
            });
            let sample_items = || Ok(["12", "9", "6", "3"].map(String::from).into());
            for batch in numbered_items(0..13).chunks(4).cycle().skip(first_batch).take(4) {
                for ItemOutcome { item, result } in scorer.score(batch, &sample_items).unwrap() {
                    assert_eq!(result, if item == bad_item { Err("bad".into()) } else { Ok(item) });
                }
            }
            assert_eq!(scorer.program.restart_count, 0);
        }
    }
}

#[test]
fn a_batch_of_bad_items_does_not_repeat_a_good_batch_for_each() {
    let mut good_item_count = 0;
    let mut scorer = fake_scorer(0, |items, _| {
        let is_good = items.iter().all(|item| item.len() < 3);
        good_item_count += if is_good { items.len() } else { 0 };
        if is_good { Ok(items.to_vec()) } else { Err("bad".into()) }
    });
    for items in [numbered_items(0..100), numbered_items(100..200)] {
        scorer.score(&items, &|| Ok(Vec::new())).unwrap();
    }
    assert_eq!(good_item_count, 200);
}

#[test]
fn replies_are_distinguished_from_log_lines_and_protocol_errors() {
    for (script, expected) in [
        (r#"echo '{"error": "a log"}'; echo '50%{"results": [7], "id": 1}'"#, r#"Ok(Ok(["7"]"#),
        (r#"echo '{"id": 1, "results": []}'"#, "0 results for 1 items"),
        (r#"echo '{"id": 1, "error": 5}'"#, r#"Ok(Err("5"))"#),
        (r#"echo '{"id": 0, "results": [7]}'"#, "request 1 has the id 0"),
        (r#"echo '{"results": [7]}'"#, "invalid reply"),
        (r#"echo "{'id': 1, 'results': [7]}""#, "invalid reply"),
        ("sleep 600 & exit 3", "exit status: 3"),
        ("sleep 600", "batch.timeout"),
    ] {
        let timeout = Duration::from_secs(if expected == "batch.timeout" { 0 } else { 60 });
        let mut program =
            Program::start(["sh", "-c", script].map(String::from).into(), timeout).unwrap();
        let reply = format!("{:?}", program.score(&numbered_items(0..1)));
        assert!(reply.contains(expected), "{script}: {reply}");
    }
}

#[test]
fn a_merge_scores_lost_batches_again_and_can_be_repeated() {
    let root = tempfile::tempdir().unwrap();
    let source = root.path().join("in.jsonl");
    let output_dir = root.path().join("out");
    fs::write(&source, numbered_items(0..5).join("\n")).unwrap();
    let list_id = "1";
    let batch_size = 2;
    let job_id = 7;
    let mut store = BatchStore::new(&output_dir, job_id, list_id, batch_size);
    let mut other_job_store = BatchStore::new(&output_dir, job_id + 1, list_id, batch_size);
    for job_store in [&mut store, &mut other_job_store] {
        // Do not wait for files from other nodes to appear.
        job_store.visibility_deadline = Instant::now();
        assert_eq!(job_store.write_item_list(source.to_str().unwrap()).unwrap(), 5);
    }
    // Item 3 fails, and all others succeed. The error and the result are arbitrary JSON values.
    let score = |store: &BatchStore, batch| {
        let outcome = |item| ItemOutcome {
            result: if item == "3" { Err("0".into()) } else { Ok("9".into()) },
            item,
        };
        store.save_batch(batch, &Vec::from_iter(store.batch_items(batch)?.into_iter().map(outcome)))
    };
    score(&store, 0).unwrap();
    // Write half of batch 1, at `.yard-JOB/LIST/K/BATCH`, where K is BATCH / 1000. Batch 2 is
    // missing.
    fs::write(output_dir.join(".yard-7/1/0/1"), "{\"item\":2,\"result\":9}\n{").unwrap();
    let mut rescored_batches = Vec::new();
    for _ in 0..2 {
        let mut rescore = |batch| score(&store, batch).inspect(|_| rescored_batches.push(batch));
        let failed_count = store.merge(&mut rescore).unwrap();
        assert_eq!(failed_count, 1);
    }
    assert_eq!(rescored_batches, [1, 2]);
    let results = fs::read_to_string(output_dir.join("results.jsonl")).unwrap();
    let item_of_line =
        |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["item"].to_string();
    assert!(results.lines().map(item_of_line).eq(numbered_items(0..5)));
    assert_eq!(fs::read_to_string(output_dir.join("failed.jsonl")).unwrap(), "3\n");
    assert!(!output_dir.join(".yard-7").exists());
    assert!(store.batch_items(0).unwrap_err().to_string().contains("had already finished"));
    let merge_error =
        other_job_store.merge(&mut |batch| score(&other_job_store, batch)).unwrap_err();
    assert!(merge_error.to_string().contains("already exists"));
}

/// A *stored batch* is one or more consecutive batches that the coordinators store together.
#[test]
fn stored_batches_cover_each_batch_once_and_are_limited_in_number() {
    for (item_count, batch_size, expected_count) in
        [(1_u32, 100, 1), (1_000_000, 100, 10_000), (1_000_001, 100, 5_001), (9_999_999, 11, 9_991)]
    {
        let stored_count =
            item_count.div_ceil(super::managed::stored_batch_size(item_count, batch_size));
        assert_eq!(stored_count, expected_count);
        let batches = (0..stored_count).flat_map(|stored_batch| {
            super::managed::batches_of(stored_batch, item_count, batch_size)
        });
        assert!(batches.eq(0..item_count.div_ceil(batch_size)));
    }
}

#[test]
fn each_node_expands_items_with_its_own_path_of_the_input() {
    let variables_with_input = |path: &str| {
        let environment = [("YARD_INPUT_DATA", path), ("YARD_INPUT_ABSENT", ""), ("HOME", "/h")];
        PathVariables::new(environment.into_iter().map(|(name, value)| (name.into(), value.into())))
    };
    let listing_node = variables_with_input("/a/");
    let source = "${YARD_INPUT_DATA}/*.jpg";
    assert_eq!(listing_node.expand_source(source).unwrap(), "/a/*.jpg");
    let item = listing_node.item_for_file(source, "/a/1.jpg");
    assert_eq!(item, r#""${YARD_INPUT_DATA}/1.jpg""#);
    assert_eq!(variables_with_input("/b\"c").expand_item(&item), r#""/b\"c/1.jpg""#);
    assert_eq!(listing_node.item_for_file("/a", "/a/1.jpg"), r#""/a/1.jpg""#);
    assert_eq!(listing_node.expand_item(r#""${HOME}/a""#), r#""${HOME}/a""#);
    let error = listing_node.expand_source("${YARD_INPUT_ABSENT}/a").unwrap_err();
    assert!(error.to_string().contains("no such input"));
}
