use super::*;

fn key(cluster: u128, name: &str) -> VmKey {
    VmKey { cluster: ClusterId::from_u128(cluster), name: name.into(), zone: None }
}

async fn create(vms: &Vms, key: &VmKey) -> Option<Process> {
    let vm = vms.lock(key).await.unwrap();
    if vm.begin_create().await.unwrap() {
        vm.start(&["sleep".into(), "60".into()]).await.unwrap();
    }
    vm.process().unwrap()
}

async fn delete(vms: &Vms, key: &VmKey) {
    let vm = vms.lock(key).await.unwrap();
    if vm.begin_delete().await.unwrap() {
        vm.remove().await.unwrap();
    }
}

async fn state_of(vms: &Vms, key: &VmKey) -> VmState {
    vms.lock(key).await.unwrap().state().unwrap()
}

#[tokio::test]
async fn calls_can_be_repeated_by_another_instance() {
    let directory = tempfile::tempdir().unwrap();
    let first = Vms::open(directory.path());
    let second = Vms::open(directory.path());
    let first = first.unwrap();
    let second = second.unwrap();
    let vm = key(1, "a");
    assert_eq!(first.account(), second.account());
    let (one, two) = tokio::join!(create(&first, &vm), create(&second, &vm));
    assert!(one.is_some() && one == two);
    assert_eq!(first.keys().unwrap(), std::slice::from_ref(&vm));

    let foreign = key(2, "a");
    assert_eq!(first.list(foreign.cluster).unwrap(), []);
    delete(&first, &foreign).await;
    assert_eq!(state_of(&first, &vm).await, VmState::Running);

    first.lock(&vm).await.unwrap().kill().await.unwrap();
    assert_eq!(create(&second, &vm).await, None, "a stopped machine is not started again");
    assert_eq!(state_of(&first, &vm).await, VmState::Stopped { reclaimed: false });
    for _ in 0..2 {
        delete(&second, &vm).await;
        assert_eq!(state_of(&first, &vm).await, VmState::NotFound);
    }
    assert_eq!(fs::read_dir(first.root.join(vm.cluster.to_string())).unwrap().count(), 0);
}

#[tokio::test]
async fn interrupted_calls_leave_no_second_process() {
    let directory = tempfile::tempdir().unwrap();
    let vms = Vms::open(directory.path()).unwrap();
    let vm = key(1, "a");
    let first = create(&vms, &vm).await.unwrap();
    fs::remove_file(vms.lock(&vm).await.unwrap().directory().join(CREATED)).unwrap();
    assert!(matches!(state_of(&vms, &vm).await, VmState::Failed(_)));
    let second = create(&vms, &vm).await.unwrap();
    assert!(!first.is_running().unwrap() && second.is_running().unwrap());

    assert!(vms.lock(&vm).await.unwrap().begin_delete().await.unwrap());
    assert_eq!(state_of(&vms, &vm).await, VmState::Deleting);
    assert_eq!(create(&vms, &vm).await, None);
}

#[tokio::test]
async fn a_reused_process_id_is_not_killed() {
    let directory = tempfile::tempdir().unwrap();
    let vms = Vms::open(directory.path()).unwrap();
    let vm = key(1, "a");
    let other = key(1, "b");
    let process = create(&vms, &other).await.unwrap();
    let record = vms.lock(&other).await.unwrap().tail(PROCESS).unwrap();
    let [pid, started, boot] = record.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("{record}")
    };
    for stale in [format!("{pid} 1 {boot}"), format!("{pid} {started} earlier-boot")] {
        let locked = vms.lock(&vm).await.unwrap();
        locked.begin_create().await.unwrap();
        locked.write(PROCESS, stale.as_bytes()).unwrap();
        drop(locked);
        delete(&vms, &vm).await;
        assert!(process.is_running().unwrap());
    }
    delete(&vms, &other).await;
    assert!(!process.is_running().unwrap());
}

#[tokio::test]
async fn a_program_does_not_run_without_its_record() {
    let directory = tempfile::tempdir().unwrap();
    let (reader, writer) = io::pipe().unwrap();
    let log = File::from(std::os::fd::OwnedFd::from(writer));
    let record = directory.path().join("missing/process");
    let command = ["echo".into(), "ran".into()];
    Process::start(&command, directory.path(), log, &record).await.unwrap_err();
    assert_eq!(io::read_to_string(reader).unwrap(), "");
}

#[tokio::test]
async fn names_cannot_leave_the_directory() {
    let directory = tempfile::tempdir().unwrap();
    let vms = Vms::open(directory.path()).unwrap();
    for name in ["", "..", "a/b"] {
        assert!(vms.lock(&key(1, name)).await.is_err(), "{name}");
    }
}
