//! Reads parts of an ELF program: the names of the libraries that it is linked against, its library
//! search path, or a named section.
//!
//! Unlike `ldd`, this runs none of the program's code. Only 64-bit little-endian files are
//! supported, which covers all machines that agents run on.

use object::LittleEndian;
use object::elf::{self, FileHeader64};
use object::read::elf::{Dyn, FileHeader, ProgramHeader, SectionHeader};
use object::read::{ReadCache, ReadRef};
use std::ffi::CStr;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The length limit of a library's name, including its final NUL. A longer name is ignored.
const NAME_BYTES_MAX: u64 = 256;
/// The length limit of a search path, including its final NUL. It is high, because Spack and Nix
/// list a directory for each dependency.
const RUN_PATH_BYTES_MAX: u64 = 64 << 10;
/// The limit on the entries of a header table. Only a damaged file has more.
const TABLE_ENTRIES_MAX: usize = 4_096;
/// The size limit for reading a section or a segment.
const SECTION_BYTES_MAX: u64 = 64 << 10;
/// The tags of the entries that hold a library search path.
const RUN_PATH_TAGS: [elf::DynamicTag; 2] = [elf::DT_RPATH, elf::DT_RUNPATH];

/// The names of the libraries that a file depends on directly; empty if it is not a supported ELF
/// file.
pub fn needed_libraries(path: &Path) -> Vec<String> {
    let query =
        StringQuery { tags: &[elf::DT_NEEDED], count_max: usize::MAX, bytes_max: NAME_BYTES_MAX };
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
    let data = &ReadCache::new(file);
    let header = FileHeader64::<LittleEndian>::parse(data).ok()?;
    let endian = header.endian().ok()?;
    header.shnum(endian, data).ok().filter(|count| *count as usize <= TABLE_ENTRIES_MAX)?;
    let (_, section) =
        header.sections(endian, data).ok()?.section_by_name(endian, name.as_bytes())?;
    (section.sh_size(endian) <= SECTION_BYTES_MAX).then_some(())?;
    section.data(endian, data).ok().map(<[u8]>::to_vec)
}

/// Selects strings of the dynamic section.
struct StringQuery {
    /// The tags of the entries to read.
    tags: &'static [elf::DynamicTag],
    /// The limit on the number of entries. Later ones are ignored.
    count_max: usize,
    /// The length limit of each string, including its final NUL. A longer string is ignored.
    bytes_max: u64,
}

/// The strings of the dynamic section's entries that match a query.
fn dynamic_strings(path: &Path, query: &StringQuery) -> Vec<String> {
    // The path may be a FIFO, which must not block the open.
    let flags = nix::libc::O_NONBLOCK | nix::libc::O_NOCTTY;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path);
    let file = file.ok().filter(|file| file.metadata().is_ok_and(|metadata| metadata.is_file()));
    file.and_then(|file| read_dynamic_strings(&ReadCache::new(file), query)).unwrap_or_default()
}

/// Reads the segments, as the dynamic linker does: a program need not have section headers.
fn read_dynamic_strings(data: &ReadCache<File>, query: &StringQuery) -> Option<Vec<String>> {
    let header = FileHeader64::<LittleEndian>::parse(data).ok()?;
    let endian = header.endian().ok()?;
    header.phnum(endian, data).ok().filter(|count| *count as usize <= TABLE_ENTRIES_MAX)?;
    let segments = header.program_headers(endian, data).ok()?;
    let mut small_segments = segments.iter().filter(|it| it.p_filesz(endian) <= SECTION_BYTES_MAX);
    let entries = small_segments.find_map(|segment| segment.dynamic(endian, data).ok()?)?;
    let entries = || entries.iter().take_while(|entry| entry.d_tag(endian) != elf::DT_NULL);
    // The string table's location is a virtual address, so convert it to a file offset.
    let address = entries().find(|entry| entry.d_tag(endian) == elf::DT_STRTAB)?.d_val(endian);
    let table_offset = segments.iter().find_map(|segment| {
        let offset = address.checked_sub(segment.p_vaddr(endian))?;
        let has_table = segment.p_type(endian) == elf::PT_LOAD && offset < segment.p_filesz(endian);
        segment.p_offset(endian).checked_add(offset).filter(|_| has_table)
    })?;
    let read_string = |offset: u64| {
        let start = table_offset.checked_add(offset)?;
        let len = data.len().ok()?.checked_sub(start)?.min(query.bytes_max);
        let text = CStr::from_bytes_until_nul(data.read_bytes_at(start, len).ok()?).ok()?;
        Some(text.to_string_lossy().into_owned())
    };
    let matches = entries().filter(|entry| query.tags.contains(&entry.d_tag(endian)));
    Some(
        matches
            .take(query.count_max)
            .filter_map(|entry| read_string(entry.d_val(endian)))
            .collect(),
    )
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
