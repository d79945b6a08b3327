//! Measures durable proposals per second of one coordinator on a real disk, compared with the
//! disk's raw `fdatasync` rate.
//!
//! Prints one measurement per line: `name value unit`.

#![allow(clippy::disallowed_methods)]

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use yard_common::id::{ClusterId, Incarnation, MemberId, PrincipalId};
use yard_coordinator::BuildInfo;
use yard_coordinator::env::SystemEnv;
use yard_coordinator::proposer::{
    DEFAULT_ROUND_TRIP_MS, DiskOptions, Options, RaftHandle, Service,
};
use yard_coordinator::raft::{OutboundRpc, Transport, TransportError};
use yard_coordinator::storage::{Peer, StorageIdentity};
use yard_core::command::{Actor, ClusterCommand, Command, ConfigCommand};

/// How long each measurement runs.
const MEASUREMENT_DURATION: Duration = Duration::from_secs(3);

/// The transport of a single-coordinator cluster: every request fails.
struct NoPeersTransport;

impl Transport for NoPeersTransport {
    fn send_rpc(&self, request: OutboundRpc) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let error = TransportError::Unreachable(
            request.recipient,
            "the benchmark has no other coordinator".into(),
        );
        futures_util::future::ready(Err(error)).boxed()
    }
}

/// Measures `fdatasync` calls per second, each after writing one record. With `should_preallocate`,
/// the file is filled with zeros first, so that the records overwrite it instead of extending it.
fn measure_flush_rate(directory: &Path, record_bytes: usize, should_preallocate: bool) -> f64 {
    let path = directory.join("raw");
    let mut file = std::fs::File::create(&path).expect("the directory is writable");
    if should_preallocate {
        let preallocated_bytes = 32 << 20;
        file.write_all(&vec![0; preallocated_bytes]).expect("the disk has free space");
        file.sync_all().expect("the disk works");
        std::io::Seek::rewind(&mut file).expect("a regular file is seekable");
    }
    let record = vec![1; record_bytes];
    let started_at = Instant::now();
    let mut flush_count = 0u32;
    while started_at.elapsed() < MEASUREMENT_DURATION {
        file.write_all(&record).expect("the disk has free space");
        file.sync_data().expect("the disk works");
        flush_count += 1;
    }
    f64::from(flush_count) / started_at.elapsed().as_secs_f64()
}

/// The throughput and latency of proposals in one measurement.
struct ProposalMeasurement {
    proposals_per_second: f64,
    /// The median latency.
    p50_ms: f64,
    /// The 99th percentile of the latency.
    p99_ms: f64,
}

/// Measures `client_count` concurrent clients, each of which proposes one command at a time.
async fn measure_proposals(handle: &RaftHandle, client_count: usize) -> ProposalMeasurement {
    let started_at = Instant::now();
    let mut client_tasks = tokio::task::JoinSet::new();
    for client_index in 0..client_count {
        let handle = handle.clone();
        client_tasks.spawn(async move {
            let mut latencies_ms = Vec::new();
            for sequence in 0u64.. {
                if started_at.elapsed() >= MEASUREMENT_DURATION {
                    break;
                }
                let key = format!("bench.{client_index}");
                let value = format!("{sequence:064}");
                let setting = ConfigCommand::SetClusterSetting(key, Some(value));
                let proposed_at = Instant::now();
                let command = Command::Config(setting);
                let outcome = handle.propose(Actor::User(PrincipalId(0)), None, &command).await;
                // The outer result reports a failure to propose, and the inner one a rejection.
                outcome.expect("this coordinator is the leader").expect("a setting can be set");
                latencies_ms.push(proposed_at.elapsed().as_secs_f64() * 1e3);
            }
            latencies_ms
        });
    }
    let mut all_latencies_ms: Vec<f64> =
        client_tasks.join_all().await.into_iter().flatten().collect();
    let elapsed_seconds = started_at.elapsed().as_secs_f64();
    all_latencies_ms.sort_by(f64::total_cmp);
    let latency_at_quantile =
        |quantile: f64| all_latencies_ms[((all_latencies_ms.len() - 1) as f64 * quantile) as usize];
    ProposalMeasurement {
        proposals_per_second: all_latencies_ms.len() as f64 / elapsed_seconds,
        p50_ms: latency_at_quantile(0.5),
        p99_ms: latency_at_quantile(0.99),
    }
}

async fn run_benchmarks(directory: &Path) {
    let record_bytes = 256;
    for (name, should_preallocate) in [("fdatasync_append", false), ("fdatasync_overwrite", true)] {
        println!(
            "{name} {:.0} 1/s",
            measure_flush_rate(directory, record_bytes, should_preallocate)
        );
    }
    let cluster = ClusterId::from_u128(1);
    let incarnation = Incarnation(1);
    let identity = StorageIdentity { cluster, incarnation, member: MemberId(1) };
    let options = Options {
        identity,
        directory: directory.join("data"),
        disk: DiskOptions::DEFAULT,
        round_trip_ms: DEFAULT_ROUND_TRIP_MS,
        build: BuildInfo::CURRENT,
    };
    let service = Service::start(options, Arc::new(SystemEnv), Arc::new(NoPeersTransport)).await;
    let service = service.expect("the data directory is new");
    let handle = service.handle();
    let initialize =
        ClusterCommand::Initialize { cluster, admin_name: "admin".into(), unix_login: None };
    let init_result = handle.init_cluster(Peer::default(), &Command::Cluster(initialize)).await;
    // The outer result reports a failure to propose, and the inner one a rejection.
    init_result.expect("the only coordinator becomes the leader").expect("the cluster is new");
    for client_count in [1, 4, 16, 64, 256] {
        let ProposalMeasurement { proposals_per_second, p50_ms, p99_ms } =
            measure_proposals(&handle, client_count).await;
        println!("proposals_{client_count} {proposals_per_second:.0} 1/s");
        println!("proposals_{client_count}_p50 {p50_ms:.3} ms");
        println!("proposals_{client_count}_p99 {p99_ms:.3} ms");
    }
    handle.shutdown();
    service.wait().await.expect("no fatal error occurred");
}

fn main() {
    let directory = tempfile::tempdir().expect("a temporary directory can be created");
    let runtime = tokio::runtime::Runtime::new().expect("the Tokio runtime starts");
    runtime.block_on(run_benchmarks(directory.path()));
}
