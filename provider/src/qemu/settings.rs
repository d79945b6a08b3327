//! The table `[qemu]` of a provider's configuration.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use yard_common::Bytes;
use yard_runtime::config::Section;

/// The size of a VM's disk, unless the configuration sets another.
const DEFAULT_DISK_SIZE: Bytes = Bytes(20 << 30);
/// The length limit of a Linux network interface's name.
const INTERFACE_NAME_BYTES_MAX: usize = 15;

/// The settings of the `qemu` driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Settings {
    /// The image for pools without `--vm-image`.
    pub(super) image: Option<PathBuf>,
    pub(super) accelerator: Accelerator,
    /// The size of each disk, unless the image is larger.
    pub(super) disk_size: Bytes,
    /// The operator's bridge; `None` for NAT and a private network.
    pub(super) bridge: Option<String>,
}

/// How guest code is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Accelerator {
    /// KVM if the host supports it, and emulation otherwise.
    Auto,
    Kvm,
    /// Emulation.
    Tcg,
}

impl Settings {
    pub(super) fn read(section: &mut Section<'_>) -> Settings {
        section.describe_next_key("Disk image with cloud-init, for pools without --vm-image");
        let image = section.optional::<PathBuf>("image", "an absolute path");
        if let Some(path) = image.as_ref().filter(|path| !path.is_absolute()) {
            let path_text = path.display().to_string();
            section.report_invalid(
                "image",
                &path_text,
                "the path is relative",
                "write an absolute path",
            );
        }
        section.describe_next_key("kvm, tcg (emulation), or auto: KVM if this host supports it");
        let accelerator = section.value_or("accelerator", Accelerator::Auto, "auto, kvm or tcg");
        section.describe_next_key(
            "Size of each VM's disk; only written blocks take space on this host",
        );
        let disk_size = section.value_or("disk", DEFAULT_DISK_SIZE, "an amount such as \"100GiB\"");
        section.describe_next_key(
            "Bridge with a DHCP server; default: NAT, and a network among the VMs",
        );
        let bridge = section.optional::<Bridge>("bridge", "an interface name such as \"br0\"");
        Settings { image, accelerator, disk_size, bridge: bridge.map(|Bridge(name)| name) }
    }
}

impl FromStr for Accelerator {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Accelerator, &'static str> {
        let accelerators = [Accelerator::Auto, Accelerator::Kvm, Accelerator::Tcg];
        accelerators
            .into_iter()
            .find(|accelerator| accelerator.to_string() == text)
            .ok_or("unknown accelerator")
    }
}

impl fmt::Display for Accelerator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Accelerator::Auto => "auto",
            Accelerator::Kvm => "kvm",
            Accelerator::Tcg => "tcg",
        })
    }
}

/// The validated name of a bridge interface.
struct Bridge(String);

impl FromStr for Bridge {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Bridge, &'static str> {
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if (1..=INTERFACE_NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_valid) {
            Ok(Bridge(text.into()))
        } else {
            Err("not the name of a network interface")
        }
    }
}
