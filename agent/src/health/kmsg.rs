//! Reads XID errors, the numbered errors of NVIDIA's driver, from the kernel log. The kernel log
//! has all of them, whereas NVML's events omit some.

use minicbor::{Decode, Encode};
use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;
use yard_agent_base::node_files::{NodeFiles, NodeFilesError};
use yard_common::id::BootId;

/// The size limit of one message; the kernel truncates longer ones.
const MESSAGE_BYTES_MAX: usize = 8 * 1024;
/// The limit on the messages that one call of `read_new_xids` reads: more than the kernel keeps by
/// default.
const MESSAGES_MAX: usize = 16 * 1024;
/// The length limit of a PCI address in a message.
const PCI_ADDRESS_BYTES_MAX: usize = 32;
/// The name of the file, in the agent's data directory, that stores the [`KmsgCursor`]. Existing
/// nodes have a file of this name, so it must not change.
const CURSOR_FILE: &str = "heard";

/// The saved read position in the kernel log, from which the next agent resumes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct KmsgCursor {
    /// The boot during which the position was saved.
    #[n(0)]
    pub(super) boot_id: BootId,
    /// The path of the kernel log.
    #[n(1)]
    pub(super) path: String,
    /// The sequence number of the last message read. If the setting `health.kmsg` names a regular
    /// file instead of `/dev/kmsg`, as in tests, this is a byte offset.
    #[n(2)]
    pub(super) position: u64,
}

impl KmsgCursor {
    /// Loads the position that the previous agent saved, if any.
    pub(super) fn load(node_files: &NodeFiles) -> Result<Option<KmsgCursor>, NodeFilesError> {
        node_files.read(CURSOR_FILE)
    }

    pub(super) fn save(&self, node_files: &NodeFiles) -> Result<(), NodeFilesError> {
        node_files.write(CURSOR_FILE, self)
    }
}

/// An XID error in the kernel log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LoggedXid {
    pub(super) pci_address: String,
    pub(super) number: u32,
    /// Whether the driver calls the error `Nonfatal`. It states that for the errors of NVLink 5.
    pub(super) is_nonfatal: bool,
}

/// A reader of the kernel log that skips messages that were already read.
#[derive(Debug)]
pub(super) struct KmsgReader {
    file: File,
    /// Whether messages have sequence numbers, as those of `/dev/kmsg` do. False if a regular file
    /// is configured in its place.
    has_sequence_numbers: bool,
    /// See [`KmsgCursor::position`].
    position: u64,
}

impl KmsgReader {
    /// Opens the log, and resumes after `saved_position`. The node's first agent has no saved
    /// position, and skips all existing messages: their causes may have been fixed long ago.
    pub(super) fn open(path: &Path, saved_position: Option<u64>) -> std::io::Result<KmsgReader> {
        let flags = nix::libc::O_NONBLOCK | nix::libc::O_CLOEXEC;
        let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
        let has_sequence_numbers = file.metadata()?.file_type().is_char_device();
        let mut kmsg =
            KmsgReader { file, has_sequence_numbers, position: saved_position.unwrap_or(0) };
        match saved_position {
            Some(position) if !has_sequence_numbers => {
                kmsg.file.seek(SeekFrom::Start(position))?;
            }
            // The device starts at its oldest message; `read_new_xids` skips those already read.
            Some(_) => {}
            None => drop(kmsg.read_new_xids()),
        }
        Ok(kmsg)
    }

    /// The position up to which the log has been read.
    pub(super) fn position(&self) -> u64 {
        self.position
    }

    /// Returns the errors since the last call.
    pub(super) fn read_new_xids(&mut self) -> Vec<LoggedXid> {
        let mut xids = Vec::new();
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        for _ in 0..MESSAGES_MAX {
            match self.file.read(&mut buffer) {
                Ok(0) => break,
                Ok(bytes_read) => {
                    let text = String::from_utf8_lossy(&buffer[..bytes_read]);
                    if self.advance(&text, bytes_read) {
                        xids.extend(text.lines().filter_map(parse_xid));
                    }
                }
                // Messages were overwritten. The next read continues after the gap.
                Err(error) if error.raw_os_error() == Some(nix::libc::EPIPE) => {}
                Err(_) => break,
            }
        }
        xids
    }

    /// Advances the position past a message. Returns whether the message is new.
    fn advance(&mut self, text: &str, len_bytes: usize) -> bool {
        if !self.has_sequence_numbers {
            self.position += len_bytes as u64;
            return true;
        }
        // The sequence number is the second field: `4,339,5140900,-;text`.
        let sequence = text.split(',').nth(1).and_then(|sequence| sequence.parse().ok());
        let is_new = sequence.is_none_or(|sequence: u64| sequence > self.position);
        self.position = self.position.max(sequence.unwrap_or(0));
        is_new
    }
}

/// Parses a line such as `NVRM: Xid (PCI:0000:17:00): 79, pid=1234, GPU has fallen off the bus.`
/// For a MIG instance, the instance follows the address: `(PCI:0000:17:00 GPU-I:05)`.
fn parse_xid(line: &str) -> Option<LoggedXid> {
    // Match only at the start of the message, so that another program's line cannot be mistaken for
    // the driver's.
    let message = line.split_once(';').map_or(line, |(_, message)| message);
    let after_prefix = message.strip_prefix("NVRM: Xid (PCI:")?;
    let (location, after_location) = after_prefix.split_once("): ")?;
    let address = location.split(' ').next()?;
    let xid_digits: String = after_location.chars().take_while(char::is_ascii_digit).collect();
    let is_address_char =
        |character: char| character.is_ascii_hexdigit() || character == ':' || character == '.';
    if address.len() > PCI_ADDRESS_BYTES_MAX || !address.chars().all(is_address_char) {
        return None;
    }
    // The severity follows the unit: `145, pid=7, name=python, RLW_RXPIPE Nonfatal XC0 i0 Link 13`.
    // The process is optional. Its name precedes the last comma, and so cannot forge the severity.
    let description = after_location.rsplit(',').next().unwrap_or_default();
    let is_nonfatal = matches!(
        description.split_whitespace().take(3).collect::<Vec<_>>()[..],
        [unit, "Nonfatal", containment] if !unit.contains('=') && containment.starts_with("XC")
    );
    let number = xid_digits.parse().ok()?;
    Some(LoggedXid { pci_address: address.to_ascii_lowercase(), number, is_nonfatal })
}

/// Whether two PCI addresses name the same device. The kernel omits the function number, and NVML
/// writes the domain with more digits.
pub(super) fn is_same_device(kernel_address: &str, nvml_address: &str) -> bool {
    let parse = |address: &str| {
        let without_function = address.split('.').next().unwrap_or_default().to_ascii_lowercase();
        let mut parts = without_function.rsplit(':').map(|part| u32::from_str_radix(part, 16).ok());
        let device = parts.next().flatten()?;
        let bus = parts.next().flatten()?;
        let domain = parts.next().flatten().unwrap_or(0);
        Some((domain, bus, device))
    };
    let kernel_device = parse(kernel_address);
    kernel_device.is_some() && kernel_device == parse(nvml_address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn only_xid_lines_of_the_driver_are_parsed() {
        for (line, expected) in [
            (
                "4,1234,5678,-;NVRM: Xid (PCI:0000:17:00): 79, pid='<unknown>', GPU has fallen",
                Some(("0000:17:00", 79)),
            ),
            ("NVRM: Xid (PCI:0000:3B:00): 13, pid=77", Some(("0000:3b:00", 13))),
            ("NVRM: Xid (PCI:0000:17:00): 48", Some(("0000:17:00", 48))),
            ("NVRM: Xid (PCI:0000:17:00 GPU-I:05): 94, pid=7194", Some(("0000:17:00", 94))),
            ("NVRM: Xid (PCI:0000:17:00 GPU-I:05 GPU-CI:00): 13", Some(("0000:17:00", 13))),
            ("NVRM: Xid (PCI:0000:17:00): , pid=1", None),
            ("NVRM: Xid (PCI:0000:17:00): 99999999999", None),
            ("NVRM: Xid (PCI:; rm -rf): 79", None),
            ("12,1,1,-;login: NVRM: Xid (PCI:0000:17:00): 79", None),
            ("", None),
        ] {
            let expected = expected.map(|(address, xid)| (address.to_string(), xid));
            assert_eq!(
                parse_xid(line).map(|xid| (xid.pci_address, xid.number)),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn the_severity_of_nvlink_errors_is_read_but_not_from_a_process_name() {
        for (text, is_nonfatal) in [
            ("145, RLW_REMAP Nonfatal XC0 i0 Link 02 (0x4 0x1)", true),
            ("149, NETIR_LINK_EVT Fatal XC0 i0 Link 00 (0x2 0x0)", false),
            ("48, pid=7, name=a Nonfatal XC0", false),
            ("145, pid=7, name=ray::Worker, RLW_RXPIPE Nonfatal XC0 i0 Link 00 (0x4 0x1)", true),
            ("145, pid=7, name=,a Nonfatal XC, RLW_RXPIPE Fatal XC0 i0 Link 00 (0x4 0x1)", false),
        ] {
            let xid = parse_xid(&format!("NVRM: Xid (PCI:0000:17:00): {text}")).unwrap();
            assert_eq!(xid.is_nonfatal, is_nonfatal, "{text}");
        }
    }

    #[test]
    fn pci_addresses_are_compared_numerically() {
        assert!(is_same_device("0000:17:00", "00000000:17:00.0"));
        assert!(is_same_device("0001:3b:00", "00000001:3B:00.0"));
        assert!(!is_same_device("0000:17:00", "00000001:17:00.0"));
        assert!(!is_same_device("", ""));
    }

    #[test]
    fn old_messages_are_not_read_again() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let xid_line = |xid| format!("NVRM: Xid (PCI:0000:17:00): {xid}, x\n");
        file.write_all(xid_line(13).as_bytes()).unwrap();
        let mut kmsg = KmsgReader::open(file.path(), None).unwrap();
        assert_eq!(kmsg.read_new_xids(), []);
        file.write_all((xid_line(79) + &xid_line(45)).as_bytes()).unwrap();
        let new_xids = |kmsg: &mut KmsgReader| -> Vec<u32> {
            kmsg.read_new_xids().into_iter().map(|xid| xid.number).collect()
        };
        assert_eq!(new_xids(&mut kmsg), [79, 45]);
        // The next agent reads the messages that were logged while no agent ran.
        let position = kmsg.position();
        file.write_all(xid_line(95).as_bytes()).unwrap();
        assert_eq!(new_xids(&mut KmsgReader::open(file.path(), Some(position)).unwrap()), [95]);
    }

    #[test]
    fn sequence_numbers_identify_new_messages() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut kmsg = KmsgReader::open(file.path(), Some(0)).unwrap();
        kmsg.has_sequence_numbers = true;
        kmsg.position = 7;
        for (text, is_new) in [("6,6,1,-;a", false), ("6,7,1,-;a", false), ("4,9,1,-;a", true)] {
            assert_eq!(kmsg.advance(text, text.len()), is_new, "{text}");
        }
        assert_eq!(kmsg.position(), 9);
    }
}
