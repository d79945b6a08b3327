//! XIDs from the messages of the kernel, for drivers that do not hand them out.

use minicbor::{Decode, Encode};
use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;
use yard_agent_base::node_files::{NodeFiles, NodeFilesError};
use yard_common::id::BootId;

/// Bytes of one message; the kernel cuts longer ones.
const MESSAGE_BYTES_MAX: usize = 8 * 1024;
/// Messages that are read at once: more than the kernel keeps by default.
const MESSAGES_MAX: usize = 16 * 1024;

/// Up to where messages were heard, so that the next agent goes on there.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct HeardUntil {
    #[n(0)]
    pub(super) boot: BootId,
    #[n(1)]
    pub(super) path: String,
    /// Number of the last message, or the offset in a file of such messages.
    #[n(2)]
    pub(super) at: u64,
}

impl HeardUntil {
    /// As the last agent left it; none: it has heard nothing.
    pub(super) fn load(node_files: &NodeFiles) -> Result<Option<HeardUntil>, NodeFilesError> {
        node_files.read("heard")
    }

    pub(super) fn save(&self, node_files: &NodeFiles) -> Result<(), NodeFilesError> {
        node_files.write("heard", self)
    }
}

/// The messages of the kernel that nobody has heard.
#[derive(Debug)]
pub(super) struct Kmsg {
    file: File,
    /// Whether messages have numbers: it is the kernel's own device, and no file.
    numbered: bool,
    at: u64,
}

impl Kmsg {
    /// Goes on behind what was heard; none: this is the first agent here, and what was said before
    /// it may be long mended.
    pub(super) fn open(path: &Path, heard: Option<u64>) -> std::io::Result<Kmsg> {
        let flags = nix::libc::O_NONBLOCK | nix::libc::O_CLOEXEC;
        let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
        let numbered = file.metadata()?.file_type().is_char_device();
        let mut kmsg = Kmsg { file, numbered, at: heard.unwrap_or(0) };
        match heard {
            Some(at) if !numbered => drop(kmsg.file.seek(SeekFrom::Start(at))?),
            // It begins with the oldest that the kernel has; `take` passes over what was heard.
            Some(_) => {}
            None => drop(kmsg.take()),
        }
        Ok(kmsg)
    }

    /// Up to where it was heard.
    pub(super) fn at(&self) -> u64 {
        self.at
    }

    /// All that came since: address of the GPU, and XID.
    pub(super) fn take(&mut self) -> Vec<(String, u32)> {
        let mut found = Vec::new();
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        for _ in 0..MESSAGES_MAX {
            match self.file.read(&mut buffer) {
                Ok(0) => break,
                Ok(count) => {
                    let text = String::from_utf8_lossy(&buffer[..count]);
                    if self.is_news(&text, count) {
                        found.extend(text.lines().filter_map(xid_of));
                    }
                }
                // Messages were lost: the next read goes on behind them.
                Err(error) if error.raw_os_error() == Some(nix::libc::EPIPE) => {}
                Err(_) => break,
            }
        }
        found
    }

    /// Whether what was read was not heard before.
    fn is_news(&mut self, text: &str, bytes: usize) -> bool {
        if !self.numbered {
            self.at += bytes as u64;
            return true;
        }
        // `4,339,5140900,-;text`
        let number = text.split(',').nth(1).and_then(|number| number.parse().ok());
        let is_news = number.is_none_or(|number: u64| number > self.at);
        self.at = self.at.max(number.unwrap_or(0));
        is_news
    }
}

/// The XID in a line: `NVRM: Xid (PCI:0000:17:00): 79, pid=1234, GPU has fallen off the bus.` That
/// of a part of a GPU (MIG) names the part behind the address: `(PCI:0000:17:00 GPU-I:05)`.
fn xid_of(line: &str) -> Option<(String, u32)> {
    // Lines of programs cannot look like it: theirs do not begin so.
    let message = line.split_once(';').map_or(line, |(_, message)| message);
    let rest = message.strip_prefix("NVRM: Xid (PCI:")?;
    let (place, rest) = rest.split_once("): ")?;
    let address = place.split(' ').next()?;
    let number: String = rest.chars().take_while(char::is_ascii_digit).collect();
    let legal = |c: char| c.is_ascii_hexdigit() || c == ':' || c == '.';
    if address.len() > 32 || !address.chars().all(legal) {
        return None;
    }
    Some((address.to_ascii_lowercase(), number.parse().ok()?))
}

/// Whether two addresses of the PCI bus are the same device: the kernel leaves the function away,
/// and NVML writes a longer domain.
pub(super) fn same_device(kernel: &str, nvml: &str) -> bool {
    let key = |text: &str| {
        let text = text.split('.').next().unwrap_or_default().to_ascii_lowercase();
        let mut parts = text.rsplit(':').map(|part| u32::from_str_radix(part, 16).ok());
        let (device, bus) = (parts.next().flatten(), parts.next().flatten());
        (parts.next().flatten().unwrap_or(0), bus, device)
    };
    let (kernel, nvml) = (key(kernel), key(nvml));
    kernel.1.is_some() && kernel.2.is_some() && kernel == nvml
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn lines_of_the_driver_are_read_and_others_are_not() {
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
            assert_eq!(xid_of(line), expected, "{line}");
        }
    }

    #[test]
    fn addresses_are_compared_by_what_they_mean() {
        assert!(same_device("0000:17:00", "00000000:17:00.0"));
        assert!(same_device("0001:3b:00", "00000001:3B:00.0"));
        assert!(!same_device("0000:17:00", "00000001:17:00.0"));
        assert!(!same_device("", ""));
    }

    #[test]
    fn what_was_said_before_is_not_heard_again() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let line = |xid| format!("NVRM: Xid (PCI:0000:17:00): {xid}, x\n");
        file.write_all(line(13).as_bytes()).unwrap();
        let mut kmsg = Kmsg::open(file.path(), None).unwrap();
        assert_eq!(kmsg.take(), []);
        file.write_all((line(79) + &line(45)).as_bytes()).unwrap();
        let heard =
            |kmsg: &mut Kmsg| -> Vec<u32> { kmsg.take().into_iter().map(|(_, xid)| xid).collect() };
        assert_eq!(heard(&mut kmsg), [79, 45]);
        // What comes while there is no agent, the next one hears.
        let at = kmsg.at();
        file.write_all(line(95).as_bytes()).unwrap();
        assert_eq!(heard(&mut Kmsg::open(file.path(), Some(at)).unwrap()), [95]);
    }

    #[test]
    fn numbers_of_messages_say_what_is_new() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut kmsg = Kmsg::open(file.path(), Some(0)).unwrap();
        (kmsg.numbered, kmsg.at) = (true, 7);
        for (text, is_news) in [("6,6,1,-;a", false), ("6,7,1,-;a", false), ("4,9,1,-;a", true)] {
            assert_eq!(kmsg.is_news(text, 9), is_news, "{text}");
        }
        assert_eq!(kmsg.at(), 9);
    }
}
