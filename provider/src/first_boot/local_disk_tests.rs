//! Tests of `local_disks.py` on loop devices, which a fake sysfs describes as a cloud's disks. Each
//! boot has its own mount namespace. Striping needs the kernel's RAID driver, and is tested in QEMU
//! by `provider/tests/test_boot.py`. The suffix `_as_root` marks the tests that must run as root.

use super::fake_vm::FakeVm;
use super::{LocalDiskPolicy, Settings};
use std::fs;

const AWS_MODEL: &str = "Amazon EC2 NVMe Instance Storage        ";
/// The message with which the script reports that the agent uses the local disks.
const DISKS_USED_MESSAGE: &str = "local disks hold the agent's directory";
/// Shell commands that write the node's identity and an output, as an agent would.
const WRITE_FILES: &str = "cd var/lib/yard/agent; echo my-key >identity/key; echo my-model >output";
const READ_FILES: &str = "cd var/lib/yard/agent; cat identity/key; cat output 2>&1 || true";

/// A VM that has joined, and its loop devices.
struct Fixture {
    vm: FakeVm,
    loop_devices: Vec<String>,
}

impl Fixture {
    fn new(local_disks: LocalDiskPolicy, agent_toml: &str) -> Fixture {
        assert!(rustix::process::geteuid().is_root(), "this test needs root: run it with sudo");
        let settings =
            Settings { local_disks, agent_toml: agent_toml.into(), ..Settings::default() };
        let vm = FakeVm::with_settings(&settings);
        vm.write("var/lib/yard/joined", "");
        Fixture { vm, loop_devices: Vec::new() }
    }

    /// Attaches a blank disk of 32 MiB as `dev/NAME`.
    fn add_disk(&mut self, name: &str, model: &str) {
        let device = self.shell(&format!("truncate -s 32M {name}; losetup --find --show {name}"));
        let device = device.trim();
        self.loop_devices.push(device.into());
        self.vm.link(&format!("dev/{name}"), device);
        self.vm.write(&format!("sys/block/{name}/device/model"), &format!("{model}\n"));
        for attribute in ["dev", "size"] {
            let path = format!("{}/{attribute}", device.replace("/dev", "/sys/block"));
            let value = fs::read_to_string(path).unwrap();
            self.vm.write(&format!("sys/block/{name}/{attribute}"), &value);
        }
    }

    /// Runs shell commands in a new mount namespace, and returns their output.
    fn shell(&self, commands: &str) -> String {
        let mut unshare = self.vm.command("unshare");
        let output = unshare.args(["--mount", "sh", "-ec", commands]).output().unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{commands}\n{stdout}");
        stdout
    }

    /// Runs the shell commands `before`, the first-boot service, and the commands `after`, all in
    /// one mount namespace. Returns their output.
    fn boot(&self, before: &str, after: &str) -> String {
        self.shell(&format!("{before}\n{}\n{after}", self.vm.service_command()))
    }

    /// Like `boot`, without commands before or after the service.
    fn plain_boot(&self) -> String {
        self.boot(/* before */ "", /* after */ "")
    }

    fn checksums(&self, names: &str) -> String {
        self.shell(&format!("cd dev; cksum {names}"))
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _ = self.vm.command("losetup").arg("--detach").args(&self.loop_devices).status();
    }
}

#[track_caller]
fn assert_has(output: &str, expected_parts: &[&str]) {
    assert!(expected_parts.iter().all(|part| output.contains(part)), "{output}");
}

#[yard_test::needs("root, python3 and loop devices")]
#[test]
fn data_survives_a_reboot_and_the_identity_survives_the_loss_of_the_disk_as_root() {
    let mut fixture = Fixture::new(LocalDiskPolicy::Auto, "");
    fixture.add_disk("nvme1n1", AWS_MODEL);
    // The disk claims to be larger than any boot disk.
    fixture.vm.write("sys/block/nvme1n1/size", &(1u64 << 50).to_string());
    assert_has(&fixture.boot("", WRITE_FILES), &["formatting nvme1n1", DISKS_USED_MESSAGE]);
    let entries_on_boot_disk = fs::read_dir(fixture.vm.path("var/lib/yard/agent")).unwrap();
    assert_eq!(entries_on_boot_disk.count(), 0, "the agent must not start before the mount");

    // Run the service twice in one boot: the second run is a restart of the service.
    let output = fixture.boot(&fixture.vm.service_command(), READ_FILES);
    assert_has(&output, &[DISKS_USED_MESSAGE, "already set up", "my-key\nmy-model\n"]);
    assert!(!output.contains("warning"), "{output}");

    let output = fixture.boot("wipefs --all --quiet dev/nvme1n1", READ_FILES);
    assert_has(
        &output,
        &["warning: the local disks were erased", DISKS_USED_MESSAGE, "my-key\ncat: output"],
    );

    let output = fixture.boot("mv sys/block/nvme1n1 detached", READ_FILES);
    assert_has(&output, &["using the boot disk", "are lost", "my-key\n"]);
    // If the disk returns, its outdated files must not hide the newer ones.
    let output = fixture.boot("mv detached sys/block/nvme1n1", READ_FILES);
    assert_has(&output, &["local disks are not used", "my-key\n"]);
}

#[yard_test::needs("root, python3 and loop devices")]
#[test]
fn only_blank_ephemeral_disks_are_formatted_as_root() {
    let mut fixture = Fixture::new(LocalDiskPolicy::Always, "");
    let persistent_models = [
        "Amazon Elastic Block Store",
        "nvme_card-pd",
        "MSFT NVMe Accelerator v1.0",
        "Virtual Disk",
    ];
    fixture.add_disk("nvme0n1", "");
    fixture.add_disk("nvme1n1", "nvme_card");
    fixture.add_disk("nvme2n1", "Microsoft NVMe Direct Disk v2");
    fixture.shell("mkfs.ext4 -q dev/nvme1n1");
    // The signature of an MBR partition table.
    fixture.shell(r"printf '\125\252' | dd of=dev/nvme2n1 bs=1 seek=510 conv=fsync status=none");
    let checksums = fixture.checksums("*");
    for model in persistent_models {
        fixture.vm.write("sys/block/nvme0n1/device/model", model);
        assert_has(&fixture.plain_boot(), &["not used: nvme1n1, nvme2n1: found data"]);
    }
    fixture.add_disk("nvme3n1", "nvme_card0");
    assert_has(&fixture.plain_boot(), &["formatting nvme3n1", DISKS_USED_MESSAGE]);
    assert_eq!(fixture.checksums("nvme[012]n1"), checksums);
}

#[yard_test::needs("root, python3 and loop devices")]
#[test]
fn a_small_disk_or_one_that_the_operator_or_vm_image_claims_is_left_alone_when_run_as_root() {
    // Some VM images have a systemd unit, such as `dlami-nvme`, that sets up the local disks.
    let enable_vm_image_unit = "mkdir etc/systemd/system/multi-user.target.wants
                             touch etc/systemd/system/multi-user.target.wants/dlami-nvme.service";
    let make_hard_disk =
        "mkdir sys/block/nvme1n1/queue; echo 1 >sys/block/nvme1n1/queue/rotational";
    for (policy, agent_toml, before, expected_reason) in [
        (LocalDiskPolicy::Auto, "", "", "free on the boot disk"),
        (LocalDiskPolicy::Never, "", "", "local_disks is never"),
        (LocalDiskPolicy::Always, "directory = '/data'", "", "already set up"),
        (LocalDiskPolicy::Always, "", "mkdir -p var/lib/yard/agent/cache", "has files"),
        (LocalDiskPolicy::Always, "", enable_vm_image_unit, "has not mounted them; using the boot"),
        (LocalDiskPolicy::Always, "", make_hard_disk, "this VM has none"),
    ] {
        let mut fixture = Fixture::new(policy, agent_toml);
        fixture.add_disk("nvme1n1", AWS_MODEL);
        let checksums = fixture.checksums("*");
        assert_has(&fixture.boot(before, ""), &[expected_reason]);
        assert_eq!(fixture.checksums("*"), checksums);
    }
}

#[yard_test::needs("root, python3 and loop devices")]
#[test]
fn an_existing_mount_is_reused_but_not_a_user_owned_directory_when_run_as_root() {
    let mut fixture = Fixture::new(LocalDiskPolicy::Always, "");
    fixture.add_disk("sdb", "Virtual Disk");
    fixture.vm.link("dev/disk/cloud/azure_resource", fixture.vm.path("sdb").to_str().unwrap());
    // As on Azure, the file system is on a partition.
    fixture.shell(
        "cd sys/block/sdb; mkdir sdb1; mv dev sdb1/; echo 1 >sdb1/partition; cd ../../..
         mkdir mnt; mkfs.ext4 -q dev/sdb; mount dev/sdb mnt; echo kept >mnt/readme",
    );
    let mount = "mount dev/sdb mnt";
    assert_has(&fixture.boot(&format!("{mount} -o noexec"), ""), &["not used: sdb: found data"]);
    assert_has(&fixture.boot(mount, WRITE_FILES), &[DISKS_USED_MESSAGE, "/mnt, with"]);
    let output = fixture.boot(mount, &format!("cat mnt/readme; {READ_FILES}"));
    assert_has(&output, &["kept\nmy-key\nmy-model\n"]);
    let output = fixture.boot(&format!("{mount}; chown nobody mnt/yard-*"), READ_FILES);
    assert_has(&output, &["are lost", DISKS_USED_MESSAGE, "my-key\ncat: output"]);
}
