//! Reads from an ELF file the libraries that a program is linked against, and their search path.
//!
//! Unlike `ldd`, this runs none of the program's code. Only 64-bit little-endian files are
//! supported, which covers all machines that agents run on.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The longest string that is read. No relevant library name is longer.
const NAME_BYTES_MAX: usize = 256;
/// The most entries that are read of a table. Only a damaged file has more.
const ENTRIES_MAX: u64 = 4_096;

/// The longest section that is read.
const SECTION_BYTES_MAX: u64 = 64 << 10;

/// Kinds of segments, `PT_LOAD` and `PT_DYNAMIC`.
const LOAD: u64 = 1;
const DYNAMIC: u64 = 2;
/// Tags of the dynamic section, `DT_NULL`, `DT_NEEDED`, `DT_STRTAB`, `DT_RPATH` and `DT_RUNPATH`.
const END: u64 = 0;
const NEEDED: u64 = 1;
const STRINGS: u64 = 5;
const RUN_PATHS: [u64; 2] = [15, 29];

/// The names of the libraries that a file depends on directly; empty if it is not a supported ELF
/// file.
pub fn needed(path: &Path) -> Vec<String> {
    dynamic_strings(path, &[NEEDED])
}

/// The directories in a program's `RPATH` and `RUNPATH`. `$ORIGIN` expands to the directory of
/// `program`; `file` is the path at which this process can read the program.
pub fn run_path(program: &Path, file: &Path) -> Vec<PathBuf> {
    let origin = program.parent().unwrap_or(Path::new("/")).to_string_lossy().into_owned();
    let run_paths = dynamic_strings(file, &RUN_PATHS);
    // A program has one entry of each kind. Thousands would expand to hundreds of megabytes.
    let parts = run_paths.iter().take(RUN_PATHS.len()).flat_map(|path| path.split(':'));
    let parts =
        parts.map(|directory| directory.replace("$ORIGIN", &origin).replace("${ORIGIN}", &origin));
    parts.filter(|directory| directory.starts_with('/')).map(PathBuf::from).collect()
}

/// The content of a small section; none if the file has no such section, or is damaged.
pub fn section(file: File, name: &str) -> Option<Vec<u8>> {
    ElfFile(file).section(name)
}

/// The strings of the dynamic section's entries with these tags.
fn dynamic_strings(path: &Path, tags: &[u64]) -> Vec<String> {
    // The path may be a FIFO, which must not block the open.
    let flags = nix::libc::O_NONBLOCK | nix::libc::O_NOCTTY;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path);
    let file = file.ok().filter(|file| file.metadata().is_ok_and(|metadata| metadata.is_file()));
    file.and_then(|file| ElfFile(file).dynamic_strings(tags)).unwrap_or_default()
}

struct ElfFile(File);

/// A part of the file that is mapped into memory.
#[derive(Clone, Copy)]
struct Segment {
    kind: u64,
    offset: u64,
    address: u64,
    bytes: u64,
}

impl ElfFile {
    /// Reads a little-endian integer that is `bytes` long, at file offset `at`.
    fn number(&self, at: u64, bytes: usize) -> Option<u64> {
        let mut number = [0; 8];
        self.0.read_exact_at(number.get_mut(..bytes)?, at).ok()?;
        Some(u64::from_le_bytes(number))
    }

    /// Whether the header has the ELF magic number, and declares 64 bits and little-endian.
    fn is_supported(&self) -> bool {
        self.number(0, 6) == Some(u64::from_le_bytes(*b"\x7fELF\x02\x01\0\0"))
    }

    fn section(&self, name: &str) -> Option<Vec<u8>> {
        if !self.is_supported() {
            return None;
        }
        let table_offset = self.number(40, 8)?;
        let entry_bytes = self.number(58, 2)?;
        let count = self.number(60, 2)?;
        let field = |index: u64, offset: u64, bytes| {
            self.number(table_offset.checked_add(index * entry_bytes + offset)?, bytes)
        };
        let names = field(self.number(62, 2)?, 24, 8)?;
        let name_of = |index| self.string_at(names.checked_add(field(index, 0, 4)?)?);
        let index =
            (0..count.min(ENTRIES_MAX)).find(|index| name_of(*index).as_deref() == Some(name))?;
        let len = field(index, 32, 8).filter(|len| *len <= SECTION_BYTES_MAX)?;
        let mut bytes = vec![0; usize::try_from(len).ok()?];
        self.0.read_exact_at(&mut bytes, field(index, 24, 8)?).ok()?;
        Some(bytes)
    }

    fn dynamic_strings(&self, tags: &[u64]) -> Option<Vec<String>> {
        if !self.is_supported() {
            return None;
        }
        let segments = self.segments()?;
        let dynamic = segments.iter().find(|segment| segment.kind == DYNAMIC)?;
        let mut names = Vec::new();
        let mut strings = None;
        for entry in 0..(dynamic.bytes / 16).min(ENTRIES_MAX) {
            let at = dynamic.offset.checked_add(entry * 16)?;
            let value = self.number(at.checked_add(8)?, 8)?;
            match self.number(at, 8)? {
                END => break,
                STRINGS => strings = Some(value),
                tag if tags.contains(&tag) => names.push(value),
                _ => {}
            }
        }
        // The string table's location is given as a virtual address.
        let address = strings?;
        let contains_address = |segment: &&Segment| {
            let relative = address.checked_sub(segment.address);
            segment.kind == LOAD && relative.is_some_and(|relative| relative < segment.bytes)
        };
        let segment = segments.iter().find(contains_address)?;
        let table_offset = segment.offset.checked_add(address - segment.address)?;
        let name = |at: u64| self.string_at(table_offset.checked_add(at)?);
        Some(names.into_iter().filter_map(name).collect())
    }

    fn segments(&self) -> Option<Vec<Segment>> {
        let table_offset = self.number(32, 8)?;
        let entry_bytes = self.number(54, 2)?;
        let count = self.number(56, 2)?;
        let segment = |number: u64| {
            let at = table_offset.checked_add(number * entry_bytes)?;
            let field = |offset: u64, bytes| self.number(at.checked_add(offset)?, bytes);
            let kind = field(0, 4)?;
            let offset = field(8, 8)?;
            Some(Segment { kind, offset, address: field(16, 8)?, bytes: field(32, 8)? })
        };
        (0..count.min(ENTRIES_MAX)).map(segment).collect()
    }

    /// Reads a NUL-terminated string.
    fn string_at(&self, at: u64) -> Option<String> {
        let mut bytes = [0; NAME_BYTES_MAX];
        let read = self.0.read_at(&mut bytes, at).ok()?;
        let len = bytes[..read].iter().position(|byte| *byte == 0)?;
        Some(String::from_utf8_lossy(&bytes[..len]).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_names_its_libraries() {
        let libraries = needed(Path::new("/proc/self/exe"));
        assert!(libraries.iter().any(|name| name.starts_with("libc.so")), "{libraries:?}");
        let program = Path::new("/proc/self/exe");
        assert_eq!(run_path(program, program), [""; 0].map(PathBuf::from));
    }

    #[test]
    fn a_section_is_found_by_its_name() {
        let own_section = |name| section(File::open("/proc/self/exe").unwrap(), name);
        let loader = String::from_utf8(own_section(".interp").unwrap()).unwrap();
        assert!(loader.starts_with('/') && loader.ends_with('\0'), "{loader}");
        assert_eq!(own_section(".absent"), None);
    }

    #[test]
    fn a_file_that_is_not_a_program_has_no_libraries() {
        let directory = tempfile::tempdir().unwrap();
        let executable = std::fs::read("/proc/self/exe").unwrap();
        // A file that is truncated at any point must not cause a panic.
        for len in [0, 3, 6, 40, 64, 100, 700] {
            let path = directory.path().join(len.to_string());
            std::fs::write(&path, &executable[..len]).unwrap();
            assert_eq!(needed(&path), [""; 0], "{len} bytes");
        }
        let pipe = directory.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        for path in [pipe.as_path(), directory.path(), Path::new("/nowhere")] {
            assert_eq!(needed(path), [""; 0]);
        }
    }
}
