use super::*;
use crate::env::{MemoryDisk, TestEnv};

fn stream_id(job: u64, rank: u32) -> StreamId {
    let task = 3;
    let attempt = AttemptNumber(1);
    StreamId { job: JobId(job), task, attempt, rank, is_stderr: rank % 2 == 1 }
}

fn piece(job: u64, offset: u64, text: &str) -> ReplicaPiece {
    ReplicaPiece {
        stream: stream_id(job, 0),
        offset,
        data: Bytes::copy_from_slice(text.as_bytes()),
    }
}

fn test_env(disk: &MemoryDisk) -> Arc<dyn Env> {
    let seed = 1;
    let start_wall_ms = 1_000_000;
    Arc::new(TestEnv::new(disk.clone(), seed, start_wall_ms))
}

fn open_replicas(env: &Arc<dyn Env>) -> LogReplicas {
    LogReplicas::new(PathBuf::from("/replicas"), Arc::clone(env))
}

async fn advance_clock(duration_ms: u64) {
    tokio::time::advance(Duration::from_millis(duration_ms)).await;
}

fn change_limits(replicas: &LogReplicas, change: impl FnOnce(&mut ReplicaLimits)) {
    change(&mut replicas.index.lock().limits);
}

/// Reads rank 0's stream of a job from `offset`. Returns the offset at which the text starts, and
/// the text.
async fn read_text(replicas: &LogReplicas, job: u64, offset: u64) -> Option<(u64, String)> {
    let (offset, bytes) = replicas.read(stream_id(job, 0), offset).await?;
    Some((offset, String::from_utf8(bytes.into()).unwrap()))
}

#[test]
fn stream_ids_round_trip_as_file_names() {
    for id in [stream_id(8, 0), stream_id(812, 1_023)] {
        assert_eq!(id.to_string().parse(), Ok(id));
    }
    for invalid_name in ["8.3.1.0", "8.3.1.0.log", "08.3.1.0.out", "8.3.1.0.out.new", "lost+found"]
    {
        assert_eq!(invalid_name.parse::<StreamId>(), Err(()), "{invalid_name}");
    }
}

#[tokio::test]
async fn stored_pieces_are_readable_after_a_restart() {
    let env = test_env(&MemoryDisk::default());
    let replicas_before_restart = open_replicas(&env);
    assert_eq!(read_text(&replicas_before_restart, 8, 0).await, None);
    let pieces = vec![piece(8, 0, "abc"), piece(9, 0, "x"), piece(8, 3, "de")];
    assert_eq!(
        replicas_before_restart.store_without_owner_lookup(pieces).await,
        [true, true, true]
    );
    for replicas in [replicas_before_restart, open_replicas(&env)] {
        assert_eq!(read_text(&replicas, 8, 1).await, Some((1, "bcde".into())));
        assert_eq!(read_text(&replicas, 8, 5).await, Some((5, String::new())));
        assert_eq!(read_text(&replicas, 7, 0).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn oldest_replica_is_evicted_beyond_the_byte_or_stream_limit() {
    // Each limit allows exactly two of the replicas below. A replica takes 4,099 bytes: 4,096 for
    // its header, and 3 for its text.
    let limit_setters: [fn(&mut ReplicaLimits); 2] =
        [|limits| limits.streams_max = 2, |limits| limits.bytes_max = 2 * 4_100];
    for set_limit in limit_setters {
        let replicas = open_replicas(&test_env(&MemoryDisk::default()));
        change_limits(&replicas, set_limit);
        for job in [5, 6, 7] {
            advance_clock(1_000).await;
            replicas.store_without_owner_lookup(vec![piece(job, 0, "abc")]).await;
        }
        assert_eq!(read_text(&replicas, 5, 0).await, None);
        assert!(
            read_text(&replicas, 6, 0).await.is_some()
                && read_text(&replicas, 7, 0).await.is_some()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn replica_expires_after_the_retention_period() {
    let replicas = open_replicas(&test_env(&MemoryDisk::default()));
    replicas.store_without_owner_lookup(vec![piece(5, 0, "abc")]).await;
    advance_clock(LOG_REPLICAS_RETENTION_MS + 1_000).await;
    replicas.store_without_owner_lookup(vec![piece(6, 0, "abc")]).await;
    assert_eq!(read_text(&replicas, 5, 0).await, None);
    assert!(read_text(&replicas, 6, 0).await.is_some());
}

#[tokio::test]
async fn only_the_replicas_of_selected_jobs_are_removed() {
    let replicas = open_replicas(&test_env(&MemoryDisk::default()));
    replicas.store_without_owner_lookup(vec![piece(5, 0, "abc"), piece(6, 0, "abc")]).await;
    replicas.remove_replicas_of_jobs(|job| job == JobId(5)).await;
    assert_eq!(read_text(&replicas, 5, 0).await, None);
    assert!(read_text(&replicas, 6, 0).await.is_some());
}

#[tokio::test]
async fn nearly_full_disk_refuses_replicas_and_evicts_only_if_that_frees_enough() {
    let disk = MemoryDisk::default();
    let replicas = open_replicas(&test_env(&disk));
    replicas.store_without_owner_lookup(vec![piece(5, 0, "abc")]).await;
    change_limits(&replicas, |limits| limits.free_bytes_min = u64::MAX);
    disk.set_capacity(Some(1 << 20));
    assert_eq!(replicas.store_without_owner_lookup(vec![piece(6, 0, "abc")]).await, [false]);
    assert!(
        read_text(&replicas, 5, 0).await.is_some() && read_text(&replicas, 6, 0).await.is_none()
    );
    change_limits(&replicas, |limits| limits.free_bytes_min = (1 << 20) - 1);
    assert_eq!(replicas.store_without_owner_lookup(vec![piece(6, 0, "abc")]).await, [true]);
    assert_eq!(read_text(&replicas, 5, 0).await, None);
}

#[tokio::test(start_paused = true)]
async fn replicas_of_the_user_who_has_the_most_are_evicted_first_even_after_a_restart() {
    let env = test_env(&MemoryDisk::default());
    open_replicas(&env).store_without_owner_lookup(vec![piece(1, 0, "of the first user")]).await;
    let replicas = open_replicas(&env);
    change_limits(&replicas, |limits| limits.streams_max = 3);
    for job in 2..8 {
        advance_clock(1_000).await;
        // Job 1 belongs to one user, and all later jobs to another.
        let owner_of = |job: JobId| Some(PrincipalId(u32::from(job > JobId(1))));
        replicas.store_with_owners(vec![piece(job, 0, "abc")], owner_of).await;
    }
    let inventory = replicas.inventory().await.unwrap();
    assert_eq!(inventory.iter().map(|replica| replica.stream.job.0).collect::<Vec<_>>(), [1, 6, 7]);
}

#[tokio::test]
async fn replica_is_complete_only_at_the_final_size_of_its_stream() {
    let env = test_env(&MemoryDisk::default());
    let replicas = open_replicas(&env);
    let stream = stream_id(8, 0);
    let end = StreamEnd { size: 5, is_other_stream_empty: true };
    replicas.store_without_owner_lookup(vec![piece(8, 0, "abc")]).await;
    assert_eq!(
        (replicas.record_ends(vec![(stream, end)]).await, replicas.stream_end(stream).await),
        (vec![false], None)
    );
    replicas.store_without_owner_lookup(vec![piece(8, 3, "de")]).await;
    assert_eq!(replicas.record_ends(vec![(stream, end)]).await, [true]);
    assert_eq!(open_replicas(&env).stream_end(stream).await, Some(end));
    replicas.store_without_owner_lookup(vec![piece(8, 5, "f")]).await;
    assert_eq!(replicas.stream_end(stream).await, None);
}

#[tokio::test(start_paused = true)]
async fn scrub_discards_a_damaged_replica_and_signals_the_damage() {
    let disk = MemoryDisk::default();
    let replicas = open_replicas(&test_env(&disk));
    replicas.store_without_owner_lookup(vec![piece(5, 0, "abc"), piece(6, 0, "abc")]).await;
    let name = stream_id(5, 0).to_string();
    let mut bytes = disk.read_file(&name).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    disk.overwrite_file(&name, &bytes);
    // The scrub never returns, so the timeout ends it.
    tokio::time::timeout(Duration::from_secs(120), replicas.scrub()).await.unwrap_err();
    assert_eq!(disk.file_names(), [stream_id(6, 0).to_string()]);
    assert!(!replicas.verify(stream_id(5, 0)).await && replicas.verify(stream_id(6, 0)).await);
    let damage_signal = replicas.damage_signal();
    tokio::time::timeout(Duration::from_secs(1), damage_signal.notified()).await.unwrap();
}
