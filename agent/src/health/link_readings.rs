//! Reads the state of the node's physical network links from sysfs.
//!
//! The attributes are those of the kernel's `Documentation/ABI/testing/sysfs-class-net` and
//! `Documentation/ABI/stable/sysfs-class-infiniband`. A RoCE link is read through its Ethernet
//! interface, because its RDMA port has no `link_downed` counter, and reports `Disabled` even if
//! the link is down only because its cable was pulled.

use crate::inventory::hardware::{read_attribute, sorted_file_names};
use std::path::Path;
use yard_health::{LinkReading, LinkState};

/// The `type` of an Ethernet interface (`ARPHRD_ETHER`). IP over InfiniBand has another.
const ETHERNET_TYPE: &str = "1";
/// The bit of `flags` that `ip link set up` sets.
const IFF_UP: u32 = 0x1;

/// Reads all InfiniBand ports and Ethernet interfaces. This blocks while a driver is busy.
pub(super) fn read_links(sysfs_root: &Path) -> Vec<LinkReading> {
    let mut readings = Vec::new();
    let rdma_dir = sysfs_root.join("class/infiniband");
    for device in sorted_file_names(&rdma_dir) {
        let device_dir = rdma_dir.join(&device);
        let ports = sorted_file_names(&device_dir.join("ports"));
        readings.extend(ports.iter().filter_map(|port| read_port(&device_dir, &device, port)));
    }
    let net_dir = sysfs_root.join("class/net");
    let interfaces = sorted_file_names(&net_dir);
    readings.extend(interfaces.iter().filter_map(|name| read_interface(&net_dir.join(name), name)));
    readings
}

fn read_port(device_dir: &Path, device: &str, port: &str) -> Option<LinkReading> {
    let read = |file: &str| read_attribute(&device_dir.join("ports").join(port).join(file));
    let link_layer = read("link_layer").unwrap_or_default();
    let is_roce = link_layer == "Ethernet";
    let has_interface = !sorted_file_names(&device_dir.join("device/net")).is_empty();
    if !is_physical(device_dir) || is_roce && has_interface {
        return None;
    }
    // These files hold a number and a name, such as `4: ACTIVE` or `5: LinkUp`. Reading them fails
    // if the adapter does not respond.
    let read_state_name = |file| Some(read(file)?.split_once(": ")?.1.to_string());
    let state =
        match (read_state_name("state").as_deref(), read_state_name("phys_state").as_deref()) {
            (Some("ACTIVE" | "ACTIVE_DEFER"), _) => LinkState::Up,
            (_, Some("Disabled")) if !is_roce => LinkState::Disabled,
            (Some(state), Some("LinkUp")) => LinkState::Inactive(format!("{state}, LinkUp")),
            (Some(state), Some(physical)) => LinkState::Down(format!("{state}, {physical}")),
            (None, _) | (_, None) => LinkState::Down("its state cannot be read".into()),
        };
    Some(LinkReading {
        name: format!("{device}/{port}"),
        model: read_model(device_dir, &link_layer),
        is_needed_by_gangs: true,
        state,
        rate_mbit: read("rate").and_then(|text| parse_rate_mbit(&text)),
        down_count: read("counters/link_downed").and_then(|text| text.parse().ok()),
    })
}

fn read_interface(directory: &Path, name: &str) -> Option<LinkReading> {
    let read = |file: &str| read_attribute(&directory.join(file));
    if !is_physical(directory) || read("type")? != ETHERNET_TYPE {
        return None;
    }
    // A representor is the switch port of a virtual function, such as `pf0vf3`.
    let is_representor = read("phys_port_name").is_some_and(|port| port.contains("pf"));
    let is_wireless = || directory.join("phy80211").exists();
    if is_representor || is_wireless() {
        return None;
    }
    let flags = u32::from_str_radix(read("flags")?.trim_start_matches("0x"), 16).ok()?;
    let state = match read("operstate")?.as_str() {
        _ if flags & IFF_UP == 0 => LinkState::Disabled,
        // A driver that does not track the carrier reports `unknown`.
        "up" | "unknown" => LinkState::Up,
        "down" | "lowerlayerdown" => LinkState::Down("no carrier".into()),
        other_state => LinkState::Down(other_state.into()),
    };
    let has_rdma = !sorted_file_names(&directory.join("device/infiniband")).is_empty();
    // The interface is redundant if it belongs to a bond or a team that is up, since those stay up
    // as long as one member is. A bridge is a `master` too, but provides no redundancy.
    let is_redundant = !directory.join("master/bridge").exists()
        && read("master/operstate").is_some_and(|state| state == "up");
    // An unknown speed is -1. Old kernels print it as 4294967295, which fails to parse as `i32`.
    let rate_mbit = read("speed").and_then(|text| text.parse::<i32>().ok());
    Some(LinkReading {
        name: name.into(),
        model: read_model(directory, "Ethernet"),
        is_needed_by_gangs: has_rdma && !is_redundant,
        state,
        rate_mbit: rate_mbit.and_then(|rate| u64::try_from(rate).ok()).filter(|rate| *rate > 0),
        down_count: read("carrier_down_count").and_then(|text| text.parse().ok()),
    })
}

/// Whether a device has hardware of its own. A virtual function of an adapter does not count, since
/// it only repeats the state of the adapter's port.
fn is_physical(directory: &Path) -> bool {
    directory.join("device").exists() && !directory.join("device/physfn").exists()
}

/// The adapter's PCI ids and the link layer; empty if it is not a PCI device.
fn read_model(directory: &Path, link_layer: &str) -> String {
    let read = |file: &str| read_attribute(&directory.join("device").join(file));
    let ids = read("vendor").zip(read("device"));
    ids.map(|(vendor, device)| format!("{vendor}:{device} {link_layer}")).unwrap_or_default()
}

/// Parses a rate such as `400 Gb/sec (4X NDR)` or `2.5 Gb/sec (1X SDR)`.
fn parse_rate_mbit(text: &str) -> Option<u64> {
    let (number, _) = text.split_once(" Gb/sec")?;
    let (gigabits, tenths) = number.split_once('.').unwrap_or((number, "0"));
    let rate_mbit = u64::from(gigabits.parse::<u32>().ok()?) * 1_000
        + u64::from(tenths.parse::<u8>().ok()?) * 100;
    (rate_mbit > 0).then_some(rate_mbit)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes the files of a fake sysfs directory, given as `PATH=TEXT` and separated by `|`.
    fn write_files(directory: &Path, files: &str) {
        for (path, text) in files.split('|').map(|file| file.split_once('=').unwrap()) {
            let path = directory.join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        }
    }

    fn summaries(sysfs_root: &Path) -> Vec<String> {
        let summarize = |link: LinkReading| {
            let LinkReading { name, state, is_needed_by_gangs, rate_mbit, down_count, .. } = link;
            format!("{name} {state:?} {is_needed_by_gangs} {rate_mbit:?} {down_count:?}")
        };
        read_links(sysfs_root).into_iter().map(summarize).collect()
    }

    #[test]
    fn rdma_ports_are_read_unless_they_are_virtual_or_have_an_ethernet_interface() {
        let sysfs = tempfile::tempdir().unwrap();
        let active = "device/vendor=0x15b3|ports/1/link_layer=InfiniBand|ports/1/state=4: ACTIVE|\
                      ports/1/phys_state=5: LinkUp|ports/1/rate=400 Gb/sec (4X NDR)";
        for (device, changes) in [
            ("a", "ports/1/counters/link_downed=7"),
            ("b", "ports/1/state=2: INIT|ports/1/counters/link_downed=N/A (no PMA)"),
            ("c", "ports/1/state=1: DOWN|ports/1/phys_state=3: Disabled|ports/1/rate=2.5 Gb/sec"),
            ("roce", "ports/1/link_layer=Ethernet|device/net/eth0/type=1"),
            ("vf", "device/physfn/vendor=0x15b3"),
        ] {
            let directory = sysfs.path().join("class/infiniband").join(device);
            write_files(&directory, &format!("{active}|{changes}"));
        }
        let expected = [
            "a/1 Up true Some(400000) Some(7)",
            "b/1 Inactive(\"INIT, LinkUp\") true Some(400000) None",
            "c/1 Disabled true Some(2500) None",
        ];
        assert_eq!(summaries(sysfs.path()), expected);
    }

    #[test]
    fn only_physical_ethernet_interfaces_are_read_and_only_rdma_without_a_bond_is_critical() {
        let sysfs = tempfile::tempdir().unwrap();
        let net_dir = sysfs.path().join("class/net");
        let common_files = "type=1|flags=0x1003|operstate=up|speed=25000|carrier_down_count=1";
        write_files(&net_dir.join("veth0"), common_files);
        for (name, changes) in [
            ("bonded", "device/infiniband/m/x=|operstate=down|master/operstate=up"),
            ("cloud", "operstate=unknown|speed=-1"),
            ("ib0", "type=32"),
            ("off", "flags=0x1002|operstate=down|speed=4294967295"),
            ("representor", "phys_port_name=pf0vf1"),
            ("roce", "device/infiniband/m/x="),
            ("wlan0", "phy80211/name=phy0"),
        ] {
            write_files(
                &net_dir.join(name),
                &format!("{common_files}|device/vendor=0x1|{changes}"),
            );
        }
        let expected = [
            "bonded Down(\"no carrier\") false Some(25000) Some(1)",
            "cloud Up false None Some(1)",
            "off Disabled false None Some(1)",
            "roce Up true Some(25000) Some(1)",
        ];
        assert_eq!(summaries(sysfs.path()), expected);
    }
}
