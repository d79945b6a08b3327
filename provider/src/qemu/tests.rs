//! Tests of the `qemu` driver that boot no VM. `scripts/demo-pool` boots real ones.

use super::*;
use yard_core::provision::{CapacityType, FirstBootInputs, Offering, ProviderFailureKind};
use yard_runtime::config;

fn parse_settings(text: &str) -> Result<Settings, config::ConfigError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), text).unwrap();
    config::read(file.path(), |root| Some(Settings::read(root)))
}

fn qemu_driver(directory: &Path, settings_text: &str) -> QemuDriver {
    QemuDriver {
        vms: VmStore::open(directory).unwrap(),
        settings: parse_settings(settings_text).unwrap(),
        uses_kvm: false,
    }
}

fn new_vm_request(name: &str, shape: &str, image: Option<&str>) -> NewVm {
    let coordinator_addresses = vec!["127.0.0.1:7100".into()];
    let vm_image = image.map(Box::from);
    NewVm {
        key: VmKey { cluster: ClusterId::from_u128(1), name: name.into(), zone: None },
        pool: "gpu".into(),
        offering: Offering { shape: shape.into(), zone: None, fallback_capacity_type: None },
        capacity_type: CapacityType::Dedicated,
        first_boot_inputs: FirstBootInputs {
            coordinator_addresses,
            vm_image,
            ..FirstBootInputs::default()
        },
        token: String::new().into(),
        first_boot_data: String::new().into(),
    }
}

/// A request for tests in which the VM's shape and image do not matter.
fn request_with_name(name: &str) -> NewVm {
    let shape = "";
    let image = None;
    new_vm_request(name, shape, image)
}

#[test]
fn invalid_settings_are_refused() {
    assert_eq!(parse_settings("accelerator = \"tcg\"").unwrap().accelerator, Accelerator::Tcg);
    for invalid_text in ["accelerator = \"xen\"", "image = \"a.img\"", "bridge = \"br0,helper=/x\""]
    {
        assert!(parse_settings(invalid_text).is_err(), "{invalid_text}");
    }
}

#[tokio::test]
async fn invalid_create_call_explains_the_problem_and_leaves_a_deletable_vm() {
    let directory = tempfile::tempdir().unwrap();
    for (settings_text, shape, image, expected_message) in [
        ("", "1cpu-1gb", None, "yard pool set gpu --vm-image"),
        ("", "1cpu-1gb", Some("debian.img"), "absolute path"),
        ("", "1cpu-1gb", Some("/no/such.img"), "/no/such.img"),
        ("image = \"/\"", "1cpu-1gb", None, "not a regular file"),
        ("", "1cpu-1gb-1gpu", Some("/a.img"), "have no GPUs"),
        // A VM on a bridge cannot reach the coordinator's loopback address.
        ("bridge = \"br0\"", "1cpu-1gb", Some("/a.img"), "cannot reach the coordinator"),
    ] {
        let qemu = qemu_driver(directory.path(), settings_text);
        let request = new_vm_request("gpu-a", shape, image);
        let error = qemu.create(&request).await.unwrap_err();
        assert!(
            error.kind == ProviderFailureKind::Invalid && error.message.contains(expected_message),
            "{error:?}"
        );
        qemu.delete(&request.key).await.unwrap();
        assert_eq!(qemu.get_state(&request.key).await.unwrap(), VmState::NotFound);
    }
}

#[tokio::test]
async fn vm_address_is_stable_and_unique() {
    let directory = tempfile::tempdir().unwrap();
    let qemu = qemu_driver(directory.path(), "");
    let first_vm = request_with_name("gpu-a");
    let second_vm = request_with_name("gpu-b");
    // Give the first VM the address that the second would prefer.
    let preferred_address = network::find_free_address("gpu-b", &BTreeSet::new()).unwrap();
    let locked_first_vm = qemu.vms.lock(&first_vm.key).await.unwrap();
    locked_first_vm.begin_create().await.unwrap();
    locked_first_vm.write_file(ADDRESS_FILE, preferred_address.to_string().as_bytes()).unwrap();
    let locked_second_vm = qemu.vms.lock(&second_vm.key).await.unwrap();
    locked_second_vm.begin_create().await.unwrap();
    let network = qemu.assign_network(&locked_second_vm, &second_vm).await.unwrap();
    assert!(matches!(network, Network::Private { address, .. } if address != preferred_address));
    assert_eq!(qemu.assign_network(&locked_second_vm, &second_vm).await.unwrap(), network);
}

#[tokio::test]
async fn a_long_console_log_keeps_its_end() {
    let directory = tempfile::tempdir().unwrap();
    let qemu = qemu_driver(directory.path(), "");
    let key = request_with_name("gpu-a").key;
    let vm = qemu.vms.lock(&key).await.unwrap();
    vm.begin_create().await.unwrap();
    let path = vm.directory().join(CONSOLE_FILE);
    fs::write(&path, "x".repeat(CONSOLE_BYTES_MAX as usize) + "last\r\n").unwrap();
    drop(vm);
    // Reading the VM's state also shortens its console log.
    qemu.get_state(&key).await.unwrap();
    assert!(path.metadata().unwrap().len() < CONSOLE_BYTES_MAX);
    assert!(qemu.boot_log(&key).await.unwrap().ends_with("xlast\n"));
}
