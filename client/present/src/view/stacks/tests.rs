use super::*;
use crate::view::hang::tests::sample_culprit;

fn frame(function: &str, file: &str, line: u32) -> v1::StackFrame {
    let is_library = file.contains("site-packages");
    let object = String::new();
    v1::StackFrame { function: function.into(), file: file.into(), line, object, is_library }
}

fn thread(pid: i32, state: v1::ThreadState, frames: Vec<v1::StackFrame>) -> v1::ThreadStack {
    v1::ThreadStack {
        pid,
        process_name: "python".into(),
        thread_name: "loader".into(),
        state: state.into(),
        sleep_remaining_ms: None,
        frames,
    }
}

fn group(ranges: &[(u32, u32)], node: &str, code_location: (&str, &str, u32)) -> v1::StackGroup {
    let (function, file, line) = code_location;
    v1::StackGroup {
        ranks: ranges.iter().map(|&(first, len)| v1::RankRange { first, len }).collect(),
        node: node.into(),
        function: function.into(),
        file: file.into(),
        line,
        ..Default::default()
    }
}

fn sample_response() -> v1::GetStacksResponse {
    let mut waiting_frames: Vec<_> = ["wait", "inner", "wrapper", "all_reduce"]
        .map(|function| frame(function, "/env/site-packages/torch/c10d.py", 9))
        .into();
    waiting_frames.push(frame("main", "/code/train.py", 212));
    let mut waiting = group(&[(0, 17), (18, 14)], "n1", ("all_reduce", "train.py", 212));
    waiting.threads = vec![
        thread(10, v1::ThreadState::Lock, waiting_frames),
        thread(10, v1::ThreadState::Poll, Vec::new()),
    ];
    let mut odd = group(&[(17, 1)], "n5", ("load_batch", "data.py", 88));
    let loading_frames = vec![frame("load_batch", "/code/data.py", 88)];
    odd.threads = vec![
        thread(20, v1::ThreadState::Poll, vec![frame("main", "/code/train.py", 200)]),
        thread(20, v1::ThreadState::Lock, Vec::new()),
        thread(21, v1::ThreadState::Pipe, loading_frames.clone()),
        thread(22, v1::ThreadState::Stopped, loading_frames),
    ];
    v1::GetStacksResponse {
        job_id: 812,
        attempt: 2,
        groups: vec![waiting, odd],
        culprit: Some(sample_culprit()),
        ..Default::default()
    }
}

#[test]
fn compact_form_begins_with_the_odd_rank_and_folds_library_frames() {
    let expected = "\
31 ranks in all_reduce at train.py:212; rank 17 on n5 in load_batch at data.py:88

rank 17 on n5 in load_batch at data.py:88 (the odd rank)
  process 20 (python): waiting for input or output
    main (train.py:200)
  thread loader of process 20: waiting for a lock or a condition
  child process 21 (python): waiting for a pipe or a terminal
    load_batch (data.py:88)
  child process 22 (python): stopped by a signal
    (the same stack)

ranks 0-16,18-31 in all_reduce at train.py:212 (showing rank 0 on n1)
  process 10 (python): waiting for a lock or a condition
    wait (torch/c10d.py:9)
    ... 2 library frames
    all_reduce (torch/c10d.py:9)
    main (train.py:212)
  1 more thread; show all with --full
";
    assert_eq!(render(&sample_response(), Detail::Compact), expected);
}

#[test]
fn full_form_omits_nothing() {
    let rendered = render(&sample_response(), Detail::Full);
    assert!(rendered.contains("    wrapper (/env/site-packages/torch/c10d.py:9)\n"), "{rendered}");
    assert!(rendered.contains("  thread loader of process 10: "), "{rendered}");
    assert!(!rendered.contains("--full") && !rendered.contains("the same stack"), "{rendered}");
}

#[test]
fn kept_stacks_show_their_time_problems_and_files() {
    let response = v1::GetStacksResponse {
        task: Some(3),
        is_kept: true,
        kept_files: vec!["logs/nccl-ras.txt".into()],
        problems: vec!["n2: the node does not answer".into()],
        ..sample_response()
    };
    let rendered = render(&response, Detail::Compact);
    for expected in [
        &format!("\nkept from attempt 2 at {}\n", text::timestamp(0)),
        "\nwarning: n2: the node does not answer\n",
        "\n  yard files get '812[3]:logs/nccl-ras.txt' --attempt 2\n",
    ] {
        assert!(rendered.contains(expected), "{expected:?} is not in {rendered}");
    }
}

#[test]
fn summary_of_many_groups_is_short_and_names_the_odd_rank() {
    let mut groups: Vec<_> =
        (0..6).map(|rank| group(&[(rank, 1)], "n1", ("step", "a.py", rank + 1))).collect();
    groups.insert(0, group(&[(16, 4)], "n5", ("load_batch", "data.py", 88)));
    assert_eq!(
        summary(&groups, Some(&sample_culprit())),
        "3 ranks in load_batch at data.py:88; rank 0 on n1 in step at a.py:1; rank 1 on n1 in step \
         at a.py:2; 4 ranks elsewhere; rank 17 on n5 in load_batch at data.py:88"
    );
}

#[test]
fn names_from_the_job_cannot_control_the_terminal() {
    let name = "a\x1b[2J\nb";
    let mut response = sample_response();
    let mut named_thread = thread(1, v1::ThreadState::Running, vec![frame(name, name, 1)]);
    named_thread.process_name = name.into();
    named_thread.thread_name = name.into();
    response.groups[0] = group(&[(0, 2)], "n1", (name, name, 1));
    response.groups[0].threads = vec![named_thread.clone(), named_thread];
    response.problems = vec![name.into()];
    response.kept_files = vec![name.into()];
    for detail in [Detail::Compact, Detail::Full] {
        let rendered = render(&response, detail);
        assert!(!rendered.contains('\x1b') && !rendered.contains("\nb"), "{rendered}");
    }
}
