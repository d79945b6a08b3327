//! The memory and the mappings of another process. Reading them does not pause it.

use crate::procfs;
use nix::errno::Errno;
use nix::sys::uio::{RemoteIoVec, process_vm_readv};
use nix::unistd::Pid;
use std::io::{self, IoSliceMut};

/// The smallest page size.
const PAGE_BYTES: usize = 4_096;

/// A range of addresses that holds machine code from a file, or the vDSO.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CodeMapping {
    pub(crate) addresses: std::ops::Range<u64>,
    /// The position in the file of the first address.
    pub(crate) file_offset: u64,
    pub(crate) file: MappedFile,
}

/// Identifies a file across processes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MappedFile {
    /// The path in the process's mount namespace.
    pub(crate) path: String,
    pub(crate) device: String,
    pub(crate) inode: u64,
}

/// Reads up to `len` bytes, and stops at the first page that is not mapped.
pub(crate) fn read(pid: i32, address: u64, len: usize) -> Result<Vec<u8>, Errno> {
    let start = address as usize;
    let end = start.checked_add(len).ok_or(Errno::EFAULT)?;
    // The kernel guarantees a partial read only at the boundary between two `RemoteIoVec`s, so pass
    // one for each page.
    let pages = (start - start % PAGE_BYTES..end).step_by(PAGE_BYTES).map(|page_start| {
        let base = page_start.max(start);
        RemoteIoVec { base, len: page_start.saturating_add(PAGE_BYTES).min(end) - base }
    });
    let pages: Vec<RemoteIoVec> = pages.collect();
    let mut bytes = vec![0; len];
    let read_len =
        process_vm_readv(Pid::from_raw(pid), &mut [IoSliceMut::new(&mut bytes)], &pages)?;
    bytes.truncate(read_len);
    Ok(bytes)
}

pub(crate) fn read_word(pid: i32, address: u64) -> Option<u64> {
    Some(u64::from_ne_bytes(read(pid, address, 8).ok()?.try_into().ok()?))
}

/// Whether the kernel forbids this process to read the memory of another.
pub(crate) fn is_denied(pid: i32) -> bool {
    // The kernel checks the permission before the address, so any address will do.
    read(pid, 0, 1) == Err(Errno::EPERM)
}

pub(crate) fn code_mappings(pid: i32) -> io::Result<Vec<CodeMapping>> {
    Ok(procfs::read(pid, "maps")?.lines().filter_map(parse_code_mapping).collect())
}

fn parse_code_mapping(line: &str) -> Option<CodeMapping> {
    let mut fields = line.splitn(6, ' ');
    let addresses = fields.next()?;
    fields.next().filter(|permissions| permissions.contains('x'))?;
    let parse_hex = |text| u64::from_str_radix(text, 16).ok();
    let (start, end) = addresses.split_once('-')?;
    let file_offset = parse_hex(fields.next()?)?;
    let device = fields.next()?.into();
    let inode = fields.next()?.parse().ok()?;
    let path = Some(fields.next()?.trim_start()).filter(|path| !path.is_empty())?.into();
    let file = MappedFile { path, device, inode };
    Some(CodeMapping { addresses: parse_hex(start)?..parse_hex(end)?, file_offset, file })
}
