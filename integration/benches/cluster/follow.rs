//! Measures whether a client that follows the logs slows down the ranks that write them. Four ranks
//! of one job flood their stdout with 50 MB/s each. The baseline is the same program writing to
//! files without a cluster. A slowed rank shows a lower write rate, or a long single write.
//!
//! Also measures the time to read 3,000,000 stored lines with `yard logs`, with `yard logs --raw`,
//! and with `cat` on the node's log files.
//!
//! Prints one measurement per line: `name value unit`.

use crate::harness::{BenchCluster, is_finished, submit_request};
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use yard_client::{Client, LogItem};
use yard_proto::v1;

/// The number of ranks of the job that writes the logs.
const RANK_COUNT: usize = 4;
/// How long each rank writes.
const WRITE_DURATION: Duration = Duration::from_secs(10);
/// The size of one write. With `BLOCKS_PER_SECOND`, it gives 50 MB/s.
const BLOCK_BYTES: usize = 50_000;
const BLOCKS_PER_SECOND: u32 = 1_000;
/// The total number of lines that the job of `measure_stored_logs` prints, over all its ranks.
const LINE_COUNT: u32 = 3_000_000;
/// The log size limit of each rank. It is less than a rank writes, so that the node discards parts
/// of the log while it is followed.
const LOG_SIZE_LIMIT: &str = "128MiB";

/// Runs the benchmark and prints its results.
pub(crate) fn run() {
    let cluster = BenchCluster::start(1);
    let scratch = cluster.scratch_dir();
    // The first run warms the disk up.
    for (name, is_measured) in [("warm", false), ("alone", true)] {
        let directory = scratch.join(name);
        std::fs::create_dir_all(&directory).expect("the disk has free space");
        run_without_cluster(&directory);
        if is_measured {
            print_rank_results(name, &directory);
        }
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.expect("a runtime can be created");
    let client = cluster.client();
    for (name, should_follow) in [("unfollowed", false), ("followed", true)] {
        let directory = scratch.join(name);
        std::fs::create_dir_all(&directory).expect("the disk has free space");
        let stats = runtime.block_on(run_flood_job(&client, &directory, should_follow));
        print_rank_results(name, &directory);
        if should_follow {
            println!("follow_bytes {:.1} MB", stats.received_bytes as f64 / 1e6);
            println!("follow_missing {:.1} MB", stats.discarded_bytes as f64 / 1e6);
            println!("follow_lag {:.0} ms", stats.lag.as_secs_f64() * 1e3);
        }
    }
    measure_stored_logs(&cluster, &client, &runtime);
}

/// Times the ways to read the logs of a finished job.
fn measure_stored_logs(cluster: &BenchCluster, client: &Client, runtime: &tokio::runtime::Runtime) {
    for rank_count in [1, 2] {
        let lines_per_rank = (LINE_COUNT / rank_count).to_string();
        let spec = format!(
            r#"{{"command":["seq","{lines_per_rank}"],"ranks_per_node":{rank_count},
                "resources":{{"cpus":1}}}}"#
        );
        let job_id = runtime.block_on(async {
            let response = client.submit(submit_request(spec, &cluster.scratch_dir())).await;
            let job_id = response.expect("the job is accepted").job_id;
            loop {
                let job =
                    client.job(v1::GetJobRequest { job_id }).await.expect("the job exists").job;
                if is_finished(job.unwrap_or_default().state) {
                    return job_id.to_string();
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        // `0.1` is task 0, attempt 1.
        let directory = cluster.dev_dir().join(format!("n1/logs/{job_id}/0.1"));
        let files = (0..rank_count).map(|rank| directory.join(format!("{rank}.out")));
        let mut cat = Command::new("cat");
        let readers = [
            ("cat", cat.args(files)),
            ("logs_raw", &mut cluster.command(&["logs", &job_id, "--raw"])),
            ("logs", &mut cluster.command(&["logs", &job_id])),
        ];
        for (name, command) in readers {
            let durations = (0..5).map(|_| {
                let output_file = std::fs::File::create(cluster.scratch_dir().join("read"));
                command.stdout(output_file.expect("the disk has free space")).stderr(Stdio::null());
                let started_at = Instant::now();
                assert!(command.status().is_ok_and(|status| status.success()), "{name}");
                started_at.elapsed()
            });
            let fastest = durations.min().unwrap_or_default();
            println!("read_{name}_{rank_count} {:.0} ms", fastest.as_secs_f64() * 1e3);
        }
    }
}

/// Runs the ranks without a cluster, each with its stdout redirected to a file.
fn run_without_cluster(directory: &Path) {
    let this_program = std::env::current_exe().expect("this program has a path");
    let spawn_rank = |rank: usize| {
        let file = std::fs::File::create(directory.join(format!("out{rank}")))
            .expect("the disk has free space");
        let mut command = Command::new(&this_program);
        command.arg("flood").arg(directory).env("YARD_RANK", rank.to_string());
        command.stdout(Stdio::from(file)).spawn().expect("the process starts")
    };
    let ranks: Vec<_> = (0..RANK_COUNT).map(spawn_rank).collect();
    for mut rank in ranks {
        assert!(rank.wait().is_ok_and(|status| status.success()));
    }
    for rank in 0..RANK_COUNT {
        let _ = std::fs::remove_file(directory.join(format!("out{rank}")));
    }
}

/// Statistics of the client that follows the logs.
#[derive(Default)]
struct FollowStats {
    received_bytes: u64,
    discarded_bytes: u64,
    /// The time from the last rank's final write until the client has received the whole stream.
    lag: Duration,
}

/// Runs one job with `RANK_COUNT` ranks, and follows all their logs if `should_follow` is set.
async fn run_flood_job(client: &Client, directory: &Path, should_follow: bool) -> FollowStats {
    let this_program = std::env::current_exe().expect("this program has a path");
    let this_program = this_program.display();
    let directory_arg = directory.display();
    let spec = format!(
        r#"{{"command":["{this_program}","flood","{directory_arg}"],"ranks_per_node":{RANK_COUNT},
            "resources":{{"cpus":1,"memory":"64MiB"}},
            "logs":{{"max_per_rank":"{LOG_SIZE_LIMIT}"}}}}"#
    );
    let job_id =
        client.submit(submit_request(spec, directory)).await.expect("the job is accepted").job_id;
    let mut stats = FollowStats::default();
    let mut stream_ended_at = None;
    loop {
        let job = client.job(v1::GetJobRequest { job_id }).await.expect("the job exists").job;
        let state = job.unwrap_or_default().state;
        if is_finished(state) {
            assert_eq!(state, i32::from(v1::JobState::Succeeded), "job {job_id}");
            break;
        }
        if should_follow && state == i32::from(v1::JobState::Running) {
            let request = v1::LogsRequest { job_id, follow: true, ..v1::LogsRequest::default() };
            let mut logs = client.logs(request);
            while let Some(item) = logs.next().await.expect("the logs can be read") {
                match item {
                    LogItem::Chunk(chunk) => stats.received_bytes += chunk.data.len() as u64,
                    LogItem::Gap(gap) => stats.discarded_bytes += gap.len,
                    LogItem::Head(_) | LogItem::End(_) => {}
                }
            }
            stream_ended_at = Some(std::time::SystemTime::now());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let rank_finished_at = |rank: usize| {
        let metadata = std::fs::metadata(directory.join(rank.to_string()));
        metadata.and_then(|metadata| metadata.modified()).expect("the rank wrote its results")
    };
    if let (Some(stream_ended_at), Some(last_finished_at)) =
        (stream_ended_at, (0..RANK_COUNT).map(rank_finished_at).max())
    {
        stats.lag = stream_ended_at.duration_since(last_finished_at).unwrap_or_default();
    }
    stats
}

/// The program of each rank. It writes blocks to stdout at a fixed rate, and then saves its
/// achieved rate and its longest write in `directory`.
pub(crate) fn flood_stdout(directory: &Path) {
    let rank = std::env::var("YARD_RANK").expect("ranks have a number");
    let block = vec![b'x'; BLOCK_BYTES];
    let mut stdout = std::io::stdout().lock();
    let started_at = Instant::now();
    let mut block_count = 0u32;
    let mut longest_write = Duration::ZERO;
    while started_at.elapsed() < WRITE_DURATION {
        let next_block_due_after = Duration::from_secs(1) * block_count / BLOCKS_PER_SECOND;
        std::thread::sleep(next_block_due_after.saturating_sub(started_at.elapsed()));
        let write_started_at = Instant::now();
        stdout.write_all(&block).and_then(|()| stdout.flush()).expect("the disk has free space");
        longest_write = longest_write.max(write_started_at.elapsed());
        block_count += 1;
    }
    let seconds = started_at.elapsed().as_secs_f64();
    let text = format!("{} {}", f64::from(block_count) / seconds, longest_write.as_secs_f64());
    std::fs::write(directory.join(rank), text).expect("the disk has free space");
}

/// Prints the rate of the slowest rank, and the longest write of any rank.
fn print_rank_results(name: &str, directory: &Path) {
    let mut lowest_block_rate = f64::MAX;
    let mut longest_write_seconds = 0.0f64;
    for rank in 0..RANK_COUNT {
        let mut text = String::new();
        let file = std::fs::File::open(directory.join(rank.to_string()));
        file.and_then(|mut file| file.read_to_string(&mut text))
            .expect("the rank wrote its results");
        let mut numbers = text.split(' ').map(|number| number.parse::<f64>().expect("a number"));
        lowest_block_rate = lowest_block_rate.min(numbers.next().expect("blocks per second"));
        longest_write_seconds = longest_write_seconds.max(numbers.next().expect("seconds"));
    }
    println!("{name}_slowest_rank {:.1} MB/s", lowest_block_rate * BLOCK_BYTES as f64 / 1e6);
    println!("{name}_longest_write {:.1} ms", longest_write_seconds * 1e3);
}
