//! Tests of [`VmStore`], which keeps a directory, a lock and a process for each VM on this host.

use super::*;

fn vm_key(cluster: u128, name: &str) -> VmKey {
    VmKey { cluster: ClusterId::from_u128(cluster), name: name.into(), zone: None }
}

/// Creates a VM as a driver would, and returns its process, if one is running.
async fn create_vm(store: &VmStore, key: &VmKey) -> Option<Process> {
    let vm = store.lock(key).await.unwrap();
    if vm.begin_create().await.unwrap() {
        vm.start(&["sleep".into(), "60".into()]).await.unwrap();
    }
    vm.process().unwrap()
}

async fn delete_vm(store: &VmStore, key: &VmKey) {
    let vm = store.lock(key).await.unwrap();
    if vm.begin_delete().await.unwrap() {
        vm.remove().await.unwrap();
    }
}

async fn state_of(store: &VmStore, key: &VmKey) -> VmState {
    store.lock(key).await.unwrap().state().unwrap()
}

#[tokio::test]
async fn calls_can_be_repeated_by_another_provider_instance() {
    let directory = tempfile::tempdir().unwrap();
    let first_store = VmStore::open(directory.path()).unwrap();
    let second_store = VmStore::open(directory.path()).unwrap();
    let key = vm_key(1, "a");
    // A store's account name takes the place of a cloud account: equal names mean that the two
    // instances see the same VMs.
    assert_eq!(first_store.account_name(), second_store.account_name());
    let (first_process, second_process) =
        tokio::join!(create_vm(&first_store, &key), create_vm(&second_store, &key));
    assert!(first_process.is_some() && first_process == second_process);
    assert_eq!(first_store.all_vm_keys().unwrap(), std::slice::from_ref(&key));

    let foreign_key = vm_key(2, "a");
    assert_eq!(first_store.list(foreign_key.cluster).unwrap(), []);
    delete_vm(&first_store, &foreign_key).await;
    assert_eq!(state_of(&first_store, &key).await, VmState::Running);

    first_store.lock(&key).await.unwrap().kill().await.unwrap();
    assert_eq!(create_vm(&second_store, &key).await, None, "a stopped VM is not started again");
    assert_eq!(state_of(&first_store, &key).await, VmState::Stopped { was_reclaimed: false });
    for _ in 0..2 {
        delete_vm(&second_store, &key).await;
        assert_eq!(state_of(&first_store, &key).await, VmState::NotFound);
    }
    assert_eq!(fs::read_dir(first_store.root.join(key.cluster.to_string())).unwrap().count(), 0);
}

#[tokio::test]
async fn interrupted_calls_leave_no_second_process() {
    let directory = tempfile::tempdir().unwrap();
    let store = VmStore::open(directory.path()).unwrap();
    let key = vm_key(1, "a");
    let first_process = create_vm(&store, &key).await.unwrap();
    // Imitate a create call that was interrupted before it wrote the `created` marker.
    fs::remove_file(store.lock(&key).await.unwrap().directory().join(CREATED_MARKER)).unwrap();
    assert!(matches!(state_of(&store, &key).await, VmState::Failed(_)));
    let second_process = create_vm(&store, &key).await.unwrap();
    assert!(!first_process.is_running().unwrap() && second_process.is_running().unwrap());

    // Imitate a delete call that was interrupted after its first step.
    assert!(store.lock(&key).await.unwrap().begin_delete().await.unwrap());
    assert_eq!(state_of(&store, &key).await, VmState::Deleting);
    assert_eq!(create_vm(&store, &key).await, None);
}

#[tokio::test]
async fn a_reused_process_id_is_not_killed() {
    let directory = tempfile::tempdir().unwrap();
    let store = VmStore::open(directory.path()).unwrap();
    let key = vm_key(1, "a");
    let other_key = vm_key(1, "b");
    let other_process = create_vm(&store, &other_key).await.unwrap();
    // The process file is short, so its tail is all of it.
    let process_record = store.lock(&other_key).await.unwrap().read_tail(PROCESS_FILE).unwrap();
    let [pid, start_ticks, boot_id] = process_record.split_whitespace().collect::<Vec<_>>()[..]
    else {
        panic!("{process_record}")
    };
    // Both records have the other VM's pid, but a wrong start time or a wrong boot id.
    for stale_record in [format!("{pid} 1 {boot_id}"), format!("{pid} {start_ticks} earlier-boot")]
    {
        let locked_vm = store.lock(&key).await.unwrap();
        locked_vm.begin_create().await.unwrap();
        locked_vm.write_file(PROCESS_FILE, stale_record.as_bytes()).unwrap();
        drop(locked_vm);
        delete_vm(&store, &key).await;
        assert!(other_process.is_running().unwrap());
    }
    delete_vm(&store, &other_key).await;
    assert!(!other_process.is_running().unwrap());
}

#[tokio::test]
async fn program_does_not_run_if_its_process_cannot_be_recorded() {
    let directory = tempfile::tempdir().unwrap();
    let (reader, writer) = io::pipe().unwrap();
    let log = File::from(std::os::fd::OwnedFd::from(writer));
    let unwritable_record_path = directory.path().join("missing/process");
    let command = ["echo".into(), "ran".into()];
    Process::start(&command, directory.path(), log, &unwritable_record_path).await.unwrap_err();
    assert_eq!(io::read_to_string(reader).unwrap(), "");
}

#[tokio::test]
async fn vm_names_cannot_escape_the_directory() {
    let directory = tempfile::tempdir().unwrap();
    let store = VmStore::open(directory.path()).unwrap();
    for name in ["", "..", "a/b"] {
        assert!(store.lock(&vm_key(1, name)).await.is_err(), "{name}");
    }
}
