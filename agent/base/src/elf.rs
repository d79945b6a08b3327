//! Reads parts of an ELF program: the names of the libraries that it is linked against, its library
//! search path, or a named section.
//!
//! Unlike `ldd`, this runs none of the program's code. Only 64-bit little-endian files are
//! supported, which covers all machines that agents run on.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The length limit of a library or section name, including its final NUL. A longer name is
/// ignored.
const NAME_BYTES_MAX: usize = 256;
/// The length limit of a search path, including its final NUL. It is high, because Spack and Nix
/// list a directory for each dependency.
const RUN_PATH_BYTES_MAX: usize = 64 << 10;
/// The limit on the entries that are read from a table. Only a damaged file has more.
const TABLE_ENTRIES_MAX: u64 = 4_096;

/// The size limit for reading a section.
const SECTION_BYTES_MAX: u64 = 64 << 10;

/// Segment types, as named in elf(5).
const PT_LOAD: u64 = 1;
const PT_DYNAMIC: u64 = 2;
/// Tags of the dynamic section's entries, as named in elf(5).
const DT_NULL: u64 = 0;
const DT_NEEDED: u64 = 1;
const DT_STRTAB: u64 = 5;
const DT_RPATH: u64 = 15;
const DT_RUNPATH: u64 = 29;
/// The tags of the entries that hold a library search path.
const RUN_PATH_TAGS: [u64; 2] = [DT_RPATH, DT_RUNPATH];

/// The names of the libraries that a file depends on directly; empty if it is not a supported ELF
/// file.
pub fn needed_libraries(path: &Path) -> Vec<String> {
    let query =
        StringQuery { tags: &[DT_NEEDED], count_max: usize::MAX, bytes_max: NAME_BYTES_MAX };
    dynamic_strings(path, &query)
}

/// The absolute directories in a program's `RPATH` and `RUNPATH`. `$ORIGIN` expands to the
/// directory of `program`; `readable_path` is where this process can read the program.
pub fn run_path_directories(program: &Path, readable_path: &Path) -> Vec<PathBuf> {
    let origin = program.parent().unwrap_or(Path::new("/")).to_string_lossy().into_owned();
    // A valid program has at most one entry per tag. Ignore any others, since thousands could
    // expand to hundreds of megabytes.
    let query = StringQuery {
        tags: &RUN_PATH_TAGS,
        count_max: RUN_PATH_TAGS.len(),
        bytes_max: RUN_PATH_BYTES_MAX,
    };
    let run_paths = dynamic_strings(readable_path, &query);
    let directories = run_paths.iter().flat_map(|path| path.split(':'));
    // Insert `origin` in one pass, so that a placeholder in its own text is not expanded again.
    let directories = directories
        .map(|directory| directory.replace("${ORIGIN}", "$ORIGIN").replace("$ORIGIN", &origin));
    directories.filter(|directory| directory.starts_with('/')).map(PathBuf::from).collect()
}

/// The content of a small section; `None` if the file has no such section, or is damaged.
pub fn read_section(file: File, name: &str) -> Option<Vec<u8>> {
    ElfFile(file).read_section(name)
}

/// Selects strings of the dynamic section.
struct StringQuery {
    /// The tags of the entries to read.
    tags: &'static [u64],
    /// The limit on the number of entries. Later ones are ignored.
    count_max: usize,
    /// The length limit of each string, including its final NUL. A longer string is ignored.
    bytes_max: usize,
}

/// The strings of the dynamic section's entries that match a query.
fn dynamic_strings(path: &Path, query: &StringQuery) -> Vec<String> {
    // The path may be a FIFO, which must not block the open.
    let flags = nix::libc::O_NONBLOCK | nix::libc::O_NOCTTY;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path);
    let file = file.ok().filter(|file| file.metadata().is_ok_and(|metadata| metadata.is_file()));
    file.and_then(|file| ElfFile(file).dynamic_strings(query)).unwrap_or_default()
}

struct ElfFile(File);

/// An integer field of an ELF structure.
#[derive(Clone, Copy)]
struct Field {
    /// The field's offset from the start of the structure.
    offset: u64,
    /// The field's size in bytes.
    len: usize,
}

// The fields of the file header, as named in elf(5): the offset, the entry size and the entry count
// of the program header table and of the section header table, and the index of the section that
// holds the section names.
const E_PHOFF: Field = Field { offset: 32, len: 8 };
const E_PHENTSIZE: Field = Field { offset: 54, len: 2 };
const E_PHNUM: Field = Field { offset: 56, len: 2 };
const E_SHOFF: Field = Field { offset: 40, len: 8 };
const E_SHENTSIZE: Field = Field { offset: 58, len: 2 };
const E_SHNUM: Field = Field { offset: 60, len: 2 };
const E_SHSTRNDX: Field = Field { offset: 62, len: 2 };

// The fields of a program header, which describes a segment.
const P_TYPE: Field = Field { offset: 0, len: 4 };
const P_OFFSET: Field = Field { offset: 8, len: 8 };
const P_VADDR: Field = Field { offset: 16, len: 8 };
const P_FILESZ: Field = Field { offset: 32, len: 8 };

// The fields of a section header.
const SH_NAME: Field = Field { offset: 0, len: 4 };
const SH_OFFSET: Field = Field { offset: 24, len: 8 };
const SH_SIZE: Field = Field { offset: 32, len: 8 };

// The fields and the size of an entry of the dynamic section.
const D_TAG: Field = Field { offset: 0, len: 8 };
const D_VAL: Field = Field { offset: 8, len: 8 };
const DYNAMIC_ENTRY_BYTES: u64 = 16;

/// A part of the file that is mapped into memory.
#[derive(Clone, Copy)]
struct Segment {
    kind: u64,
    file_offset: u64,
    virtual_address: u64,
    /// The segment's size in the file.
    file_bytes: u64,
}

impl ElfFile {
    /// Reads a little-endian field of the structure that starts at file offset `start`.
    fn read_field(&self, start: u64, field: Field) -> Option<u64> {
        let mut bytes = [0; 8];
        self.0.read_exact_at(bytes.get_mut(..field.len)?, start.checked_add(field.offset)?).ok()?;
        Some(u64::from_le_bytes(bytes))
    }

    fn read_header_field(&self, field: Field) -> Option<u64> {
        self.read_field(/* start */ 0, field)
    }

    /// Whether the header has the ELF magic number, and declares 64 bits and little-endian.
    fn is_supported(&self) -> bool {
        let identification = self.read_header_field(Field { offset: 0, len: 6 });
        identification == Some(u64::from_le_bytes(*b"\x7fELF\x02\x01\0\0"))
    }

    fn read_section(&self, name: &str) -> Option<Vec<u8>> {
        if !self.is_supported() {
            return None;
        }
        let table_offset = self.read_header_field(E_SHOFF)?;
        let entry_bytes = self.read_header_field(E_SHENTSIZE)?;
        let section_count = self.read_header_field(E_SHNUM)?;
        let section_field = |index: u64, field: Field| {
            self.read_field(table_offset.checked_add(index * entry_bytes)?, field)
        };
        let names_offset = section_field(self.read_header_field(E_SHSTRNDX)?, SH_OFFSET)?;
        let name_of = |index| {
            let name_offset = names_offset.checked_add(section_field(index, SH_NAME)?)?;
            self.string_at(name_offset, NAME_BYTES_MAX)
        };
        let index = (0..section_count.min(TABLE_ENTRIES_MAX))
            .find(|index| name_of(*index).as_deref() == Some(name))?;
        let len = section_field(index, SH_SIZE).filter(|len| *len <= SECTION_BYTES_MAX)?;
        let mut bytes = vec![0; usize::try_from(len).ok()?];
        self.0.read_exact_at(&mut bytes, section_field(index, SH_OFFSET)?).ok()?;
        Some(bytes)
    }

    fn dynamic_strings(&self, query: &StringQuery) -> Option<Vec<String>> {
        if !self.is_supported() {
            return None;
        }
        let segments = self.segments()?;
        let dynamic_segment = segments.iter().find(|segment| segment.kind == PT_DYNAMIC)?;
        let mut string_offsets = Vec::new();
        let mut string_table_address = None;
        for index in 0..(dynamic_segment.file_bytes / DYNAMIC_ENTRY_BYTES).min(TABLE_ENTRIES_MAX) {
            let entry_offset =
                dynamic_segment.file_offset.checked_add(index * DYNAMIC_ENTRY_BYTES)?;
            let value = self.read_field(entry_offset, D_VAL)?;
            match self.read_field(entry_offset, D_TAG)? {
                DT_NULL => break,
                DT_STRTAB => string_table_address = Some(value),
                tag if query.tags.contains(&tag) => string_offsets.push(value),
                _ => {}
            }
        }
        // The string table's location is a virtual address, so convert it to a file offset.
        let table_address = string_table_address?;
        let contains_table = |segment: &&Segment| {
            let offset_in_segment = table_address.checked_sub(segment.virtual_address);
            segment.kind == PT_LOAD
                && offset_in_segment.is_some_and(|offset| offset < segment.file_bytes)
        };
        let segment = segments.iter().find(contains_table)?;
        let table_offset =
            segment.file_offset.checked_add(table_address - segment.virtual_address)?;
        let read_string =
            |offset: u64| self.string_at(table_offset.checked_add(offset)?, query.bytes_max);
        Some(string_offsets.into_iter().take(query.count_max).filter_map(read_string).collect())
    }

    fn segments(&self) -> Option<Vec<Segment>> {
        let table_offset = self.read_header_field(E_PHOFF)?;
        let entry_bytes = self.read_header_field(E_PHENTSIZE)?;
        let segment_count = self.read_header_field(E_PHNUM)?;
        let read_segment = |index: u64| {
            let entry_offset = table_offset.checked_add(index * entry_bytes)?;
            Some(Segment {
                kind: self.read_field(entry_offset, P_TYPE)?,
                file_offset: self.read_field(entry_offset, P_OFFSET)?,
                virtual_address: self.read_field(entry_offset, P_VADDR)?,
                file_bytes: self.read_field(entry_offset, P_FILESZ)?,
            })
        };
        (0..segment_count.min(TABLE_ENTRIES_MAX)).map(read_segment).collect()
    }

    /// Reads a NUL-terminated string; `None` if it exceeds `bytes_max`, including the NUL.
    fn string_at(&self, offset: u64, bytes_max: usize) -> Option<String> {
        let mut bytes = vec![0_u8; bytes_max];
        let read_len = self.0.read_at(&mut bytes, offset).ok()?;
        let len = bytes[..read_len].iter().position(|byte| *byte == 0)?;
        Some(String::from_utf8_lossy(&bytes[..len]).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_libraries_of_a_program_are_listed() {
        let libraries = needed_libraries(Path::new("/proc/self/exe"));
        assert!(libraries.iter().any(|name| name.starts_with("libc.so")), "{libraries:?}");
        let program = Path::new("/proc/self/exe");
        assert_eq!(run_path_directories(program, program), Vec::<PathBuf>::new());
    }

    #[test]
    fn a_section_is_found_by_its_name() {
        let own_section = |name| read_section(File::open("/proc/self/exe").unwrap(), name);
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
            assert_eq!(needed_libraries(&path), Vec::<String>::new(), "{len} bytes");
        }
        let pipe = directory.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        for path in [pipe.as_path(), directory.path(), Path::new("/nowhere")] {
            assert_eq!(needed_libraries(path), Vec::<String>::new());
        }
    }
}
