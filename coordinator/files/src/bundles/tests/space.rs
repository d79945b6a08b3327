//! Tests of eviction, compaction and quotas. A `tree` is the id of an uploaded file tree, such as a
//! job's code.

use super::*;

/// Uploads code with one file, and lets its protection from eviction end.
async fn upload_old_code(
    store: &BundleStore,
    owner: PrincipalId,
    name: &str,
) -> Result<(), BundleError> {
    upload_files(store, owner, &[name]).await?;
    advance_clock(2 * BUNDLE_EVICTION_GRACE_MS).await;
    store.collect_garbage(BTreeSet::new()).await
}

async fn stored_names<'a>(
    store: &BundleStore,
    owner: PrincipalId,
    names: &[&'a str],
) -> Vec<&'a str> {
    let mut stored = Vec::new();
    for name in names {
        stored.extend(store.has_tree(tree_id(owner, &[name])).await.unwrap().then_some(*name));
    }
    stored
}

#[tokio::test(start_paused = true)]
async fn oldest_code_of_the_user_who_stores_the_most_is_evicted() {
    let store = open_code_store(&MemoryDisk::default());
    change_settings(&store, |settings| settings.total_max.bundle_count = 4);
    upload_old_code(&store, OWNER, "a").await.unwrap();
    let names = ["b", "c", "d", "e", "f"];
    for name in names {
        upload_old_code(&store, OTHER_USER, name).await.unwrap();
    }
    assert_eq!(stored_names(&store, OWNER, &["a"]).await, ["a"]);
    assert_eq!(stored_names(&store, OTHER_USER, &names).await, ["d", "e", "f"]);
}

#[tokio::test(start_paused = true)]
async fn full_disk_causes_eviction_only_if_that_frees_enough_space() {
    let disk = MemoryDisk::default();
    let store = open_code_store(&disk);
    let names = ["a", "b", "c"];
    for name in names {
        upload_old_code(&store, OWNER, name).await.unwrap();
    }
    let set_free_bytes = |bytes: u64| disk.set_capacity(Some(disk.used_bytes() + bytes));
    // Eviction aims to leave `BUNDLES_FREE_BYTES_MIN` free. If that target is out of reach, it aims
    // for the lower `FALLBACK_FREE_BYTES_MIN`. Here the free space is so far below a target that
    // evicting the small bundles would not reach it, so they stay.
    for free_bytes in [BUNDLES_FREE_BYTES_MIN / 2, FALLBACK_FREE_BYTES_MIN / 2] {
        set_free_bytes(free_bytes);
        store.collect_garbage(BTreeSet::new()).await.unwrap();
        let error = upload_files(&store, OWNER, &["d"]).await.unwrap_err();
        assert!(matches!(error, BundleError::Full(Shortage::Disk(_))), "{error}");
        assert_eq!(stored_names(&store, OWNER, &names).await, names);
    }
    // If the free space is one byte below a target, evicting the oldest bundle is enough.
    for (free_bytes, expected) in
        [(BUNDLES_FREE_BYTES_MIN, &names[1..]), (FALLBACK_FREE_BYTES_MIN, &names[2..])]
    {
        set_free_bytes(free_bytes - 1);
        store.collect_garbage(BTreeSet::new()).await.unwrap();
        assert_eq!(stored_names(&store, OWNER, &names).await, expected);
    }
}

/// Each run of a job changes one large file and adds a small one, so every bundle stays partly in
/// use.
#[tokio::test(start_paused = true)]
async fn old_versions_of_a_large_file_do_not_exhaust_the_quota() {
    let limit_setters: [fn(&mut StoreSettings); 2] = [
        |settings| settings.per_owner_max.bytes = 50_000,
        |settings| settings.per_owner_max.bundle_count = 4,
    ];
    for set_limit in limit_setters {
        let disk = MemoryDisk::default();
        let store = open_code_store(&disk);
        change_settings(&store, set_limit);
        let mut texts = vec![String::new()];
        for run in 0..12 {
            texts[0] = format!("{run:10000}");
            texts.push(format!("run {run}"));
            let text_refs: Vec<&str> = texts.iter().map(String::as_str).collect();
            let (tree, uploaded_count) = upload_texts(&store, &text_refs).await.unwrap();
            // The store still has the earlier small files, so only the two new contents are sent.
            assert_eq!(uploaded_count, 2, "run {run}: the small files are kept");
            // This run's job is still unfinished during the next upload, so its code is protected.
            advance_clock(BUNDLE_EVICTION_GRACE_MS + 1).await;
            store.collect_garbage([tree].into()).await.unwrap();
            assert!(open_code_store(&disk).verify_tree(tree).await.unwrap(), "run {run}");
        }
        assert!(disk.used_bytes() < 50_000, "{}", disk.used_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn bundles_are_merged_if_both_the_byte_quota_and_the_bundle_quota_are_exceeded() {
    let store = open_code_store(&MemoryDisk::default());
    let large_text = "x".repeat(2_000);
    // The first bundle stays partly in use, and the second one entirely.
    upload_texts(&store, &["small", &large_text]).await.unwrap();
    let (needed_tree, _) = upload_texts(&store, &["small"]).await.unwrap();
    advance_clock(BUNDLE_EVICTION_GRACE_MS + 1).await;
    store.collect_garbage([needed_tree].into()).await.unwrap();
    change_settings(&store, |settings| {
        settings.per_owner_max.bytes = 2_000;
        settings.per_owner_max.bundle_count = 2;
    });
    upload_texts(&store, &["other"]).await.unwrap();
    assert!(store.verify_tree(needed_tree).await.unwrap());
    assert_eq!(store.index.lock().accounts[&OWNER].usage.bundle_count, 2);
}

#[tokio::test(start_paused = true)]
async fn needed_code_survives_a_crash_at_any_step_of_a_compaction() {
    let large_text = "x".repeat(2_000);
    for step in 1.. {
        let disk = MemoryDisk::default();
        let store = open_code_store(&disk);
        upload_texts(&store, &["small", &large_text]).await.unwrap();
        let (needed_tree, _) = upload_texts(&store, &["small"]).await.unwrap();
        advance_clock(BUNDLE_EVICTION_GRACE_MS + 1).await;
        store.collect_garbage([needed_tree].into()).await.unwrap();
        change_settings(&store, |settings| settings.per_owner_max.bytes = 2_000);
        disk.fail_from_step(disk.step_count() + step);
        let upload_result = upload_texts(&store, &["other"]).await;
        disk.crash(Crash::LoseUnflushed);
        assert!(open_code_store(&disk).verify_tree(needed_tree).await.unwrap(), "step {step}");
        if upload_result.is_ok() {
            assert!(step > 10, "nothing was compacted");
            break;
        }
        assert!(step < 100, "{upload_result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_restart_no_code_is_evicted_until_the_unfinished_jobs_are_known() {
    let disk = MemoryDisk::default();
    let env: Arc<dyn Env> = Arc::new(TestEnv::new(disk, /* seed */ 1, START_WALL_MS));
    let open_store = || BundleStore::new("/packs".into(), Arc::clone(&env), CODE_STORE_SETTINGS);
    let store_before_restart = open_store();
    for name in ["a", "b"] {
        upload_files(&store_before_restart, OWNER, &[name]).await.unwrap();
    }
    advance_clock(2 * BUNDLE_EVICTION_GRACE_MS).await;
    let store = open_store();
    change_settings(&store, |settings| settings.per_owner_max.content_count = 4);
    upload_files(&store, OWNER, &["c"]).await.unwrap_err();
    store.collect_garbage([tree_id(OWNER, &["b"])].into()).await.unwrap();
    upload_files(&store, OWNER, &["c"]).await.unwrap();
    assert!(
        !touch_and_is_complete(&store, OWNER, &["a"]).await
            && touch_and_is_complete(&store, OWNER, &["b"]).await
    );
}

#[tokio::test(start_paused = true)]
async fn code_from_another_coordinator_keeps_its_time_of_last_use_and_evicts_nothing() {
    let store = open_code_store(&MemoryDisk::default());
    change_settings(&store, |settings| settings.total_max.bundle_count = 1);
    let inherited_used_at_ms = 5;
    let begin_replica = |name: &str| {
        let file_list = manifest_of(&[name]).to_bytes().into();
        store.begin_replica(OWNER, file_list, vec![content_of(name)], inherited_used_at_ms)
    };
    begin_replica("empty").await.unwrap().finish().await.unwrap();
    assert!(matches!(begin_replica("a").await, Err(BundleError::Full(_))));
    let tree = tree_id(OWNER, &["empty"]);
    assert_eq!(
        store.find_complete_trees([tree].into()).await.unwrap(),
        [(tree, inherited_used_at_ms)]
    );
}

#[tokio::test]
async fn one_user_takes_at_most_half_of_the_space_for_evacuated_copies() {
    let evacuated_bytes_max = 1_200;
    let store = open_output_store(&MemoryDisk::default(), evacuated_bytes_max);
    let evacuate = async |owner: PrincipalId, job: u64, quota: EvacuationQuota| {
        let copy = NewCopy { owner, quota, ..new_copy(copy_label(job)) };
        begin_copy(&store, copy, &manifest_of(&["empty"])).await?.finish().await
    };
    evacuate(OWNER, 1, EvacuationQuota::Half).await.unwrap();
    let error = evacuate(OWNER, 2, EvacuationQuota::Half).await.unwrap_err();
    assert!(error.to_string().contains("half of evacuated_mib"), "{error}");
    let copy_bytes = 400;
    store.check_evacuated_fits(OWNER, copy_bytes, EvacuationQuota::Half).await.unwrap_err();
    evacuate(OTHER_USER, 3, EvacuationQuota::Half).await.unwrap();
    evacuate(OWNER, 2, EvacuationQuota::All).await.unwrap();
}

/// Checks that the index lock is released between batches: the files of each batch are deleted
/// before the next batch is selected.
#[tokio::test(start_paused = true)]
async fn large_job_is_removed_in_batches_and_frees_its_space() {
    let disk = MemoryDisk::default();
    let store = open_output_store(&disk, /* evacuated_bytes_max */ 1 << 20);
    for label in (0..300).map(|task| CopyLabel { task, ..copy_label(1) }).chain([copy_label(2)]) {
        let upload = begin_copy(&store, new_copy(label), &manifest_of(&["empty"])).await;
        upload.unwrap().finish().await.unwrap();
    }
    // The removal calls `should_remove` for job 2 while it selects the last batch. This is the
    // number of files on the disk at that moment.
    let file_count = Arc::new(Mutex::new(0));
    let observed_disk = disk.clone();
    let shared_file_count = Arc::clone(&file_count);
    let should_remove = move |&CopyLabel { job, .. }: &CopyLabel, _| {
        if job == JobId(2) {
            *shared_file_count.lock() = observed_disk.file_names().len();
        }
        job == JobId(1)
    };
    store.remove_copies_if(should_remove).await.unwrap();
    assert!((2..300).contains(&*file_count.lock()), "{file_count:?}");
    assert_eq!((jobs_with_copies(&store).await, disk.file_names().len()), (vec![2], 1));
    assert_eq!(store.index.lock().accounts[&OWNER].usage.bundle_count, 1);
}
