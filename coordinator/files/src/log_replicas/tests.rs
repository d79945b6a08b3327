use super::*;
use crate::env::{MemoryDisk, TestEnv};

fn stream(job: u64, rank: u32) -> StreamId {
    let task = 3;
    let attempt = AttemptNumber(1);
    StreamId { job: JobId(job), task, attempt, rank, is_err: rank % 2 == 1 }
}

fn piece(job: u64, offset: u64, text: &str) -> Piece {
    Piece { stream: stream(job, 0), offset, data: Bytes::copy_from_slice(text.as_bytes()) }
}

fn env(disk: &MemoryDisk) -> Arc<dyn Env> {
    Arc::new(TestEnv::new(disk.clone(), 1, 1_000_000))
}

fn replicas(env: &Arc<dyn Env>) -> LogReplicas {
    LogReplicas::new(PathBuf::from("/copies"), Arc::clone(env))
}

async fn pass(duration_ms: u64) {
    tokio::time::advance(Duration::from_millis(duration_ms)).await;
}

fn with(replicas: &LogReplicas, change: impl FnOnce(&mut Bounds)) {
    change(&mut replicas.book.lock().unwrap().bounds);
}

async fn read(replicas: &LogReplicas, job: u64, offset: u64) -> Option<(u64, String)> {
    let (offset, bytes) = replicas.read(stream(job, 0), offset).await?;
    Some((offset, String::from_utf8(bytes.into()).unwrap()))
}

#[test]
fn streams_are_names_of_files() {
    for id in [stream(8, 0), stream(812, 1_023)] {
        assert_eq!(id.to_string().parse(), Ok(id));
    }
    for invalid_name in ["8.3.1.0", "8.3.1.0.log", "08.3.1.0.out", "8.3.1.0.out.new", "lost+found"]
    {
        assert_eq!(invalid_name.parse::<StreamId>(), Err(()), "{invalid_name}");
    }
}

#[tokio::test]
async fn what_was_taken_is_read_and_outlives_the_process() {
    let env = env(&MemoryDisk::default());
    let before_restart = replicas(&env);
    assert_eq!(read(&before_restart, 8, 0).await, None);
    let results =
        before_restart.take(vec![piece(8, 0, "abc"), piece(9, 0, "x"), piece(8, 3, "de")]);
    assert_eq!(results.await, [true, true, true]);
    for replicas in [before_restart, replicas(&env)] {
        assert_eq!(read(&replicas, 8, 1).await, Some((1, "bcde".into())));
        assert_eq!(read(&replicas, 8, 5).await, Some((5, String::new())));
        assert_eq!(read(&replicas, 7, 0).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn the_oldest_go_when_there_are_too_many_bytes_or_streams() {
    // Each limit allows two of the replicas below.
    let limit_setters: [fn(&mut Bounds); 2] =
        [|limits| limits.streams = 2, |limits| limits.bytes = 2 * 4_100];
    for set_limit in limit_setters {
        let replicas = replicas(&env(&MemoryDisk::default()));
        with(&replicas, set_limit);
        for job in [5, 6, 7] {
            pass(1_000).await;
            replicas.take(vec![piece(job, 0, "abc")]).await;
        }
        assert_eq!(read(&replicas, 5, 0).await, None);
        assert!(read(&replicas, 6, 0).await.is_some() && read(&replicas, 7, 0).await.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_nobody_wrote_for_long_goes() {
    let replicas = replicas(&env(&MemoryDisk::default()));
    replicas.take(vec![piece(5, 0, "abc")]).await;
    pass(LOG_REPLICAS_LIFE_MS + 1_000).await;
    replicas.take(vec![piece(6, 0, "abc")]).await;
    assert_eq!(read(&replicas, 5, 0).await, None);
    assert!(read(&replicas, 6, 0).await.is_some());
}

#[tokio::test]
async fn copies_go_with_their_jobs() {
    let replicas = replicas(&env(&MemoryDisk::default()));
    replicas.take(vec![piece(5, 0, "abc"), piece(6, 0, "abc")]).await;
    replicas.forget(|job| job == JobId(5)).await;
    assert_eq!(read(&replicas, 5, 0).await, None);
    assert!(read(&replicas, 6, 0).await.is_some());
}

#[tokio::test]
async fn a_nearly_full_disk_gets_no_replicas_and_evicts_only_if_that_helps() {
    let disk = MemoryDisk::default();
    let replicas = replicas(&env(&disk));
    replicas.take(vec![piece(5, 0, "abc")]).await;
    with(&replicas, |limits| limits.spared_bytes = u64::MAX);
    disk.set_capacity(Some(1 << 20));
    assert_eq!(replicas.take(vec![piece(6, 0, "abc")]).await, [false]);
    assert!(read(&replicas, 5, 0).await.is_some() && read(&replicas, 6, 0).await.is_none());
    with(&replicas, |limits| limits.spared_bytes = (1 << 20) - 1);
    assert_eq!(replicas.take(vec![piece(6, 0, "abc")]).await, [true]);
    assert_eq!(read(&replicas, 5, 0).await, None);
}

#[tokio::test(start_paused = true)]
async fn the_user_with_the_most_replicas_is_evicted_first_even_after_a_restart() {
    let env = env(&MemoryDisk::default());
    replicas(&env).take(vec![piece(1, 0, "of the first user")]).await;
    let replicas = replicas(&env);
    with(&replicas, |limits| limits.streams = 3);
    for job in 2..8 {
        pass(1_000).await;
        let owner_of = |job: JobId| Some(PrincipalId(u32::from(job > JobId(1))));
        replicas.take_with_owners(vec![piece(job, 0, "abc")], owner_of).await;
    }
    let inventory = replicas.inventory().await.unwrap();
    assert_eq!(inventory.iter().map(|replica| replica.stream.job.0).collect::<Vec<_>>(), [1, 6, 7]);
}

#[tokio::test]
async fn a_replica_is_complete_only_at_the_final_size_of_its_stream() {
    let env = env(&MemoryDisk::default());
    let store = replicas(&env);
    let id = stream(8, 0);
    let end = End { size: 5, other_is_empty: true };
    store.take(vec![piece(8, 0, "abc")]).await;
    assert_eq!((store.finish(vec![(id, end)]).await, store.end(id).await), (vec![false], None));
    store.take(vec![piece(8, 3, "de")]).await;
    assert_eq!(store.finish(vec![(id, end)]).await, [true]);
    assert_eq!(replicas(&env).end(id).await, Some(end));
    store.take(vec![piece(8, 5, "f")]).await;
    assert_eq!(store.end(id).await, None);
}

#[tokio::test(start_paused = true)]
async fn the_scrub_discards_a_damaged_replica_and_asks_for_a_repair() {
    let disk = MemoryDisk::default();
    let replicas = replicas(&env(&disk));
    replicas.take(vec![piece(5, 0, "abc"), piece(6, 0, "abc")]).await;
    let name = stream(5, 0).to_string();
    let mut bytes = disk.read(&name).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    disk.write(&name, &bytes);
    tokio::time::timeout(Duration::from_secs(120), replicas.scrub()).await.unwrap_err();
    assert_eq!(disk.names(), [stream(6, 0).to_string()]);
    assert!(!replicas.verify(stream(5, 0)).await && replicas.verify(stream(6, 0)).await);
    let damage_signal = replicas.discarded();
    tokio::time::timeout(Duration::from_secs(1), damage_signal.notified()).await.unwrap();
}
