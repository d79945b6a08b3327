//! Eviction, compaction and quotas.

use super::*;

const CAT: PrincipalId = PrincipalId(3);

/// An output store whose node 2 still serves its outputs.
async fn outputs(disk: &MemoryDisk) -> Packs {
    let packs = output_copies(disk, 1 << 20);
    packs.set_serving([NodeId(2)].into()).await.unwrap();
    packs
}

/// Stores a small copy, and lets a moment pass.
async fn store(packs: &Packs, owner: PrincipalId, label: Label) -> Result<(), PacksError> {
    let list = list(&["a"]).to_bytes().into();
    let contents = vec![content("a")];
    let mut upload = packs.begin(owner, list, contents, Some(label)).await?;
    upload.write("a".into()).await?;
    upload.finish().await?;
    pass(10).await;
    Ok(())
}

fn on_lost_node(job: u64) -> Label {
    Label { node: NodeId(1), ..label(job) }
}

#[tokio::test(start_paused = true)]
async fn an_array_evicts_its_own_oldest_copies_and_not_another_users_model() {
    let packs = outputs(&MemoryDisk::default()).await;
    bound(&packs, |bounds| bounds.all.packs = 4);
    store(&packs, ANN, label(1)).await.unwrap();
    for job in 10..20 {
        store(&packs, BEN, label(job)).await.unwrap();
    }
    assert_eq!(jobs(&packs).await, [1, 17, 18, 19]);
    store(&packs, CAT, label(2)).await.unwrap();
    assert_eq!(jobs(&packs).await, [1, 2, 18, 19], "the largest user makes space for others");
}

#[tokio::test(start_paused = true)]
async fn copies_from_a_lost_node_stay_and_do_not_displace_a_smaller_user() {
    let packs = outputs(&MemoryDisk::default()).await;
    bound(&packs, |bounds| bounds.all.packs = 3);
    store(&packs, ANN, label(1)).await.unwrap();
    for job in [10, 11] {
        store(&packs, BEN, on_lost_node(job)).await.unwrap();
    }
    let error = store(&packs, BEN, label(12)).await.unwrap_err();
    assert!(error.to_string().contains("output copies fill"), "{error}");
    assert_eq!(jobs(&packs).await, [1, 10, 11]);
}

#[tokio::test(start_paused = true)]
async fn a_running_upload_is_not_evicted() {
    let packs = outputs(&MemoryDisk::default()).await;
    bound(&packs, |bounds| bounds.all.packs = 1);
    let list = list(&["a"]).to_bytes().into();
    let contents = vec![content("a")];
    let mut first = packs.begin(ANN, list, contents, Some(label(1))).await.unwrap();
    pass(10).await;
    store(&packs, ANN, label(2)).await.unwrap_err();
    first.write("a".into()).await.unwrap();
    first.finish().await.unwrap();
    assert_eq!(jobs(&packs).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_evicts_only_if_that_frees_enough() {
    let disk = MemoryDisk::default();
    let packs = outputs(&disk).await;
    for job in 1..4 {
        store(&packs, ANN, label(job)).await.unwrap();
    }
    let set_free = |bytes: u64| disk.set_capacity(Some(disk.used_bytes() + bytes));
    for free in [PACKS_SPARED_BYTES / 2, PACKS_URGENT_BYTES / 2] {
        set_free(free);
        packs.keep(BTreeSet::new()).await.unwrap();
        let error = store(&packs, ANN, label(4)).await.unwrap_err();
        assert!(matches!(error, PacksError::Full(Shortage::Disk(_))), "{error}");
        assert_eq!(jobs(&packs).await, [1, 2, 3]);
    }
    for (free, expected) in [(PACKS_SPARED_BYTES, &[2, 3][..]), (PACKS_URGENT_BYTES, &[3])] {
        set_free(free - 1);
        packs.keep(BTreeSet::new()).await.unwrap();
        assert_eq!(jobs(&packs).await, expected);
    }
}

/// Each run changes one large file and adds a small one, so every pack stays partly in use.
#[tokio::test(start_paused = true)]
async fn old_versions_of_a_large_file_do_not_lock_a_user_out() {
    let limits: [fn(&mut Bounds); 2] =
        [|bounds| bounds.owner.bytes = 50_000, |bounds| bounds.owner.packs = 4];
    for limit in limits {
        let disk = MemoryDisk::default();
        let packs = packs(&disk);
        bound(&packs, limit);
        let mut texts = vec![String::new()];
        for run in 0..12 {
            texts[0] = format!("{run:10000}");
            texts.push(format!("run {run}"));
            let all: Vec<&str> = texts.iter().map(String::as_str).collect();
            let (tree, uploaded) = upload_texts(&packs, &all).await.unwrap();
            assert_eq!(uploaded, 2, "run {run}: the small files are kept");
            // The job is unfinished during the next upload.
            pass(PACK_KEPT_MS + 1).await;
            packs.keep([tree].into()).await.unwrap();
            assert!(self::packs(&disk).verify_tree(tree).await.unwrap(), "run {run}");
        }
        assert!(disk.used_bytes() < 50_000, "{}", disk.used_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn whatever_step_of_a_compaction_fails_needed_code_survives_a_crash() {
    let large = "x".repeat(2_000);
    for step in 1.. {
        let disk = MemoryDisk::default();
        let packs = packs(&disk);
        upload_texts(&packs, &["small", &large]).await.unwrap();
        let (needed, _) = upload_texts(&packs, &["small"]).await.unwrap();
        pass(PACK_KEPT_MS + 1).await;
        packs.keep([needed].into()).await.unwrap();
        bound(&packs, |bounds| bounds.owner.bytes = 2_000);
        disk.fail_at(disk.steps() + step);
        let uploaded = upload_texts(&packs, &["other"]).await;
        disk.crash(Crash::Nothing);
        assert!(self::packs(&disk).verify_tree(needed).await.unwrap(), "step {step}");
        if uploaded.is_ok() {
            assert!(step > 10, "nothing was compacted");
            break;
        }
        assert!(step < 100, "{uploaded:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_restart_no_code_is_evicted_until_the_unfinished_jobs_are_known() {
    let disk = MemoryDisk::default();
    let env: Arc<dyn Env> = Arc::new(TestEnv::new(disk, 1, 1_000_000));
    let start = || Packs::new("/packs".into(), Arc::clone(&env), CODE);
    let first = start();
    for name in ["a", "b"] {
        upload(&first, ANN, &[name]).await.unwrap();
    }
    pass(2 * PACK_KEPT_MS).await;
    let packs = start();
    bound(&packs, |bounds| bounds.owner.contents = 4);
    upload(&packs, ANN, &["c"]).await.unwrap_err();
    packs.keep([tree(ANN, &["b"])].into()).await.unwrap();
    upload(&packs, ANN, &["c"]).await.unwrap();
    assert!(!holds(&packs, ANN, &["a"]).await && holds(&packs, ANN, &["b"]).await);
}

#[tokio::test(start_paused = true)]
async fn a_replica_keeps_its_age_and_evicts_nothing() {
    let packs = outputs(&MemoryDisk::default()).await;
    bound(&packs, |bounds| bounds.all.packs = 1);
    let begin = |job| {
        let list = list(&["empty"]).to_bytes().into();
        let contents = vec![content("empty")];
        packs.begin_replica(ANN, list, contents, Some(label(job)), None, 5)
    };
    begin(1).await.unwrap().finish().await.unwrap();
    assert!(matches!(begin(2).await, Err(PacksError::Full(_))));
    assert_eq!(packs.describe(label(1)).await.unwrap(), Some((ANN, None, 5)));
}

#[tokio::test]
async fn one_user_takes_at_most_half_of_the_space_for_evacuated_copies() {
    let packs = output_copies(&MemoryDisk::default(), 1_200);
    let evacuate = async |owner: PrincipalId, job: u64, share: Share| {
        let list = list(&["empty"]).to_bytes().into();
        let contents = vec![content("empty")];
        let pin = Pin { until_wall_ms: u64::MAX, version: [0; 32], listing: Vec::new() };
        packs.begin_evacuated(owner, list, contents, (label(job), pin), share).await?.finish().await
    };
    evacuate(ANN, 1, Share::Half).await.unwrap();
    let error = evacuate(ANN, 2, Share::Half).await.unwrap_err();
    assert!(error.to_string().contains("half of evacuated_mib"), "{error}");
    packs.probe(ANN, (label(2), [0; 32]), 400, Share::Half).await.unwrap_err();
    evacuate(BEN, 3, Share::Half).await.unwrap();
    evacuate(ANN, 2, Share::All).await.unwrap();
}

/// The lock is released between batches: each one is deleted before the next is selected.
#[tokio::test(start_paused = true)]
async fn a_large_job_is_removed_in_batches_and_its_space_is_free_again() {
    let disk = MemoryDisk::default();
    let packs = outputs(&disk).await;
    for task in 0..300 {
        store(&packs, ANN, Label { task, ..label(1) }).await.unwrap();
    }
    store(&packs, ANN, label(2)).await.unwrap();
    let files = Arc::new(Mutex::new(0));
    let watched = disk.clone();
    let seen = Arc::clone(&files);
    let is_forgotten = move |job: JobId| {
        if job == JobId(2) {
            *lock(&seen) = watched.names().len();
        }
        job == JobId(1)
    };
    packs.forget(is_forgotten).await.unwrap();
    assert!((2..300).contains(&*lock(&files)), "{files:?}");
    assert_eq!((jobs(&packs).await, disk.names().len()), (vec![2], 1));
    assert_eq!(lock(&packs.index).accounts[&ANN].usage.packs, 1);
}
