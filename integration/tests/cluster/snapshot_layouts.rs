//! Ways of saving from which a wrong file, or none, could be resumed.

use crate::snapshots::submit;
use crate::world::{Cluster, await_true};

/// `put FILE SIZE` writes a binary file, and `pause` lets a save settle.
const FUNCTIONS: &str = r#"put() { mkdir -p "$(dirname $1)"; head -c $2 /dev/zero > $1; }
    pause() { sleep 4; }"#;
const RESUME_FROM: &str = "{path: out, resume_args: --from $YARD_RESUME_FROM}";
const PRINT_NAME: &str = r#"echo "[${2##*/}]""#;

struct Layout {
    checkpoint: &'static str,
    first_attempt: &'static str,
    second_attempt: &'static str,
    expected: &'static str,
}

const LAYOUTS: [Layout; 7] = [
    // Only a log, before the first save.
    Layout {
        checkpoint: RESUME_FROM,
        first_attempt: r#"mkdir out; for i in 1 2 3; do
            echo "{\"step\": $i}" >> out/scalars.json; pause; done"#,
        second_attempt: PRINT_NAME,
        expected: "[]",
    },
    // Scores that are written more often than the model.
    Layout {
        checkpoint: RESUME_FROM,
        first_attempt: "for i in 1 2; do put out/model_$i.pt 99999; pause
            put out/scores.npy 99; pause; put out/scores.npy 99; pause; done",
        second_attempt: PRINT_NAME,
        expected: "[model_2.pt]",
    },
    // Each save has a numbered file, and a copy with a fixed name.
    Layout {
        checkpoint: "{path: out, resume_args: --epoch $YARD_RESUME_STEP}",
        first_attempt: "for i in 11 12; do put out/${i}_G.pth 999; put out/latest_G.pth 999
            pause; done",
        second_attempt: PRINT_NAME,
        expected: "[12]",
    },
    // An index that still names an earlier save.
    Layout {
        checkpoint: "{format: it-*.pt}",
        first_attempt: r#"cd $YARD_CHECKPOINT_DIR; put it-10.pt 999
            echo '{"newest": "it-10.pt"}' > index.json; pause; put it-20.pt 999; pause"#,
        second_attempt: r#"cd $YARD_CHECKPOINT_DIR; [ -e $(cut -d'"' -f4 index.json) ]; echo [$?]"#,
        expected: "[0]",
    },
    // The temporary file of safetensors has its final length from the start.
    Layout {
        checkpoint: RESUME_FROM,
        first_attempt: "for i in 1 2; do put out/model.bin 1M; pause; done; cd out
            exec 3>.tmpwbdhnl; head -c 99 /dev/zero >&3; truncate -s 1M .tmpwbdhnl; pause",
        second_attempt: PRINT_NAME,
        expected: "[model.bin]",
    },
    // Orbax distributes the arrays over its files differently in each save.
    Layout {
        checkpoint: RESUME_FROM,
        first_attempt: "for i in 1 2 3; do
            put out/step_$i/d/$(echo $i | md5sum | cut -c-32) $((i < 3 ? 9999 : 7000))
            pause; done",
        second_attempt: PRINT_NAME,
        expected: "[step_3]",
    },
    // Lightning saves below the directory of its logger.
    Layout {
        checkpoint: "{path: mlruns, resume_args: --from $YARD_RESUME_FROM}",
        first_attempt: "for i in 1 2; do put mlruns/0/epoch-$i.bin 999; pause; done",
        second_attempt: PRINT_NAME,
        expected: "[epoch-2.bin]",
    },
];

#[test]
#[ignore = "slow: waits for each save to settle"]
fn a_requeued_job_resumes_from_its_newest_model() {
    let cluster = Cluster::start(1);
    let jobs = LAYOUTS.map(|Layout { checkpoint, first_attempt, second_attempt, .. }| {
        let script = format!(
            "{FUNCTIONS}\nif [ $YARD_ATTEMPT != 1 ]; then {second_attempt}; exit; fi\n\
             {first_attempt}\necho saved; exec sleep 1000"
        );
        submit(&cluster.home, &format!("checkpoint: {checkpoint}"), &script)
    });
    let logs = |job: &str| cluster.yard(&["logs", job]).run().stdout;
    let resumed = jobs.map(|job| {
        await_true("the first attempt has saved", || logs(&job).contains("saved"));
        cluster.yard(&["requeue", &job]).run_ok();
        cluster.yard(&["wait", &job]).run();
        logs(&job).trim_end().to_string()
    });
    assert_eq!(resumed, LAYOUTS.map(|layout| layout.expected));
}
