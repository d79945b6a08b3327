//! The unwind tables, symbols and line tables of an executable or shared library.
//!
//! Files are mapped, not read, and shared by all processes and samples. So even a library of
//! hundreds of megabytes costs only one pass over its symbol table.

use crate::field_limits::shorten;
use crate::limits::DEBUG_INFO_BYTES_MAX;
use crate::memory::{self, CodeMapping, MappedFile};
use gimli::{BaseAddresses, EhFrame, EhFrameHdr, EndianSlice, FrameDescriptionEntry};
use gimli::{NativeEndian, UnwindSection};
use nix::libc;
use object::read::elf::{ElfFile64, Sym};
use object::{CompressionFormat, Object as _, ObjectSection, ObjectSegment};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::{Arc, OnceLock};
use yard_watchdog::stack::Frame;

/// An object whose path contains one of these is not the job's own code, so its frames get no
/// source file or line number.
const THIRD_PARTY_PATH_FRAGMENTS: [&str; 6] = [
    "/site-packages/",
    "/dist-packages/",
    "/usr/lib",
    "/lib-dynload/",
    "/libpython",
    "/bin/python",
];

pub(crate) type Bytes = EndianSlice<'static, NativeEndian>;
type ElfFile = ElfFile64<'static, object::Endianness>;

/// An executable or shared library.
pub(crate) struct Object {
    pub(crate) file: MappedFile,
    /// `None` if the file cannot be read.
    contents: OnceLock<Option<Contents>>,
}

/// The objects that have been found on stacks.
#[derive(Default)]
pub(crate) struct Objects(Mutex<BTreeMap<MappedFile, Arc<Object>>>);

/// An instruction in an object.
#[derive(Clone)]
pub(crate) struct CodeAddress {
    pub(crate) object: Arc<Object>,
    /// The address that the object's own tables use; `None` if the object cannot be read.
    pub(crate) address: Option<u64>,
}

/// The unwind rules of one function.
pub(crate) struct UnwindEntry<'a> {
    pub(crate) section: &'a EhFrame<Bytes>,
    pub(crate) bases: &'a BaseAddresses,
    pub(crate) frame_description: FrameDescriptionEntry<Bytes>,
}

struct Contents {
    elf: ElfFile,
    eh_frame: EhFrame<Bytes>,
    eh_frame_header: Option<gimli::ParsedEhFrameHdr<Bytes>>,
    bases: BaseAddresses,
}

impl Objects {
    /// Converts an address within `mapping` of process `pid` to an address in the mapped object.
    pub(crate) fn locate(&self, pid: i32, mapping: &CodeMapping, address: u64) -> CodeAddress {
        let mut objects = self.0.lock();
        let new_object =
            || Arc::new(Object { file: mapping.file.clone(), contents: OnceLock::new() });
        let object = Arc::clone(objects.entry(mapping.file.clone()).or_insert_with(new_object));
        // Release the lock before the file is loaded: a file system that hangs must block only the
        // threads that need this file.
        drop(objects);
        let contents = object.contents.get_or_init(|| Contents::parse(load(pid, mapping)?));
        let file_offset = (address - mapping.addresses.start).wrapping_add(mapping.file_offset);
        let address = contents.as_ref().and_then(|contents| contents.address_of(file_offset));
        CodeAddress { object, address }
    }
}

impl Object {
    pub(crate) fn unwind_entry(&self, address: u64) -> Option<UnwindEntry<'_>> {
        let Contents { eh_frame, eh_frame_header, bases, .. } = self.contents.get()?.as_ref()?;
        let frame_description = match eh_frame_header.as_ref().and_then(|header| header.table()) {
            Some(index) => {
                index.fde_for_address(eh_frame, bases, address, EhFrame::cie_from_offset)
            }
            None => eh_frame.fde_for_address(bases, address, EhFrame::cie_from_offset),
        };
        Some(UnwindEntry { section: eh_frame, bases, frame_description: frame_description.ok()? })
    }

    /// A frame of which only the object is known.
    pub(crate) fn unnamed_frame(&self) -> Frame {
        Frame { object: shorten(self.file.path.trim_end_matches(" (deleted)")), ..Frame::default() }
    }

    /// The frames at each of the sorted `addresses`. An address has several if functions were
    /// inlined, innermost first. The result is empty if the object cannot be read.
    pub(crate) fn frames_at(&self, addresses: &[u64]) -> Vec<Vec<Frame>> {
        let Some(Some(contents)) = self.contents.get() else { return Vec::new() };
        let is_third_party =
            THIRD_PARTY_PATH_FRAGMENTS.iter().any(|part| self.file.path.contains(part));
        let debug_info = if is_third_party { None } else { contents.debug_info() };
        let to_frames = |(address, symbol): (&u64, Option<&[u8]>)| {
            let source_frames = debug_info.as_ref().map(|info| self.source_frames(info, *address));
            let mut frames = source_frames.unwrap_or_default();
            let mut outermost = frames.pop().unwrap_or_else(|| self.unnamed_frame());
            if let Some(symbol) = symbol {
                outermost.function = demangle(&String::from_utf8_lossy(symbol));
            }
            frames.push(outermost);
            frames
        };
        addresses.iter().zip(contents.symbols_at(addresses)).map(to_frames).collect()
    }

    fn source_frames(&self, debug_info: &addr2line::Context<Bytes>, address: u64) -> Vec<Frame> {
        let mut frames = Vec::new();
        let Ok(mut calls) = debug_info.find_frames(address).skip_all_loads() else { return frames };
        while let Ok(Some(call)) = calls.next() {
            let name = call.function.as_ref().and_then(|function| function.raw_name().ok());
            let location = call.location.as_ref();
            frames.push(Frame {
                function: demangle(&name.unwrap_or_default()),
                file: shorten(location.and_then(|location| location.file).unwrap_or_default()),
                line: location.and_then(|location| location.line).unwrap_or(0),
                ..self.unnamed_frame()
            });
        }
        frames
    }
}

impl Contents {
    fn parse(bytes: &'static [u8]) -> Option<Contents> {
        let elf = ElfFile::parse(bytes).ok()?;
        let section_address =
            |name| elf.section_by_name(name).map_or(0, |section| section.address());
        let bases = BaseAddresses::default()
            .set_eh_frame(section_address(".eh_frame"))
            .set_eh_frame_hdr(section_address(".eh_frame_hdr"))
            .set_text(section_address(".text"));
        let mut eh_frame = EhFrame::from(section_bytes(&elf, ".eh_frame"));
        if cfg!(target_arch = "aarch64") {
            eh_frame.set_vendor(gimli::Vendor::AArch64);
        }
        let header = EhFrameHdr::from(section_bytes(&elf, ".eh_frame_hdr"));
        let address_size_bytes = 8;
        let eh_frame_header = header.parse(&bases, address_size_bytes).ok();
        Some(Contents { eh_frame_header, elf, eh_frame, bases })
    }

    /// Converts an offset in the file to the address that the object's own tables use.
    fn address_of(&self, file_offset: u64) -> Option<u64> {
        self.elf.segments().find_map(|segment| {
            let (start, size_bytes) = segment.file_range();
            let offset = file_offset.checked_sub(start).filter(|offset| *offset < size_bytes)?;
            segment.address().checked_add(offset)
        })
    }

    /// The name of the function that contains each of the sorted `addresses`.
    fn symbols_at(&self, addresses: &[u64]) -> Vec<Option<&'static [u8]>> {
        let mut names: Vec<Option<&[u8]>> = vec![None; addresses.len()];
        let (Some(lowest), Some(highest)) = (addresses.first(), addresses.last()) else {
            return names;
        };
        let endian = self.elf.endian();
        let full_table = self.elf.elf_symbol_table();
        let table =
            if full_table.is_empty() { self.elf.elf_dynamic_symbol_table() } else { full_table };
        // Among aliases, prefer `MPI_Wait` to `PMPI_Wait`, and `read` to `__read`.
        let obscurity = |name: &[u8]| (name.starts_with(b"_"), name.len());
        for symbol in table.iter() {
            let start = symbol.st_value(endian);
            let end = start.saturating_add(symbol.st_size(endian));
            if start > *highest || end <= *lowest || symbol.st_type() != object::elf::STT_FUNC {
                continue;
            }
            let first_index = addresses.partition_point(|address| *address < start);
            for index in (first_index..addresses.len()).take_while(|index| addresses[*index] < end)
            {
                let Ok(name) = symbol.name(endian, table.strings()) else { break };
                if names[index].is_none_or(|alias| obscurity(name) < obscurity(alias)) {
                    names[index] = Some(name);
                }
            }
        }
        names
    }

    fn debug_info(&self) -> Option<addr2line::Context<Bytes>> {
        if !(1..=DEBUG_INFO_BYTES_MAX).contains(&section_bytes(&self.elf, ".debug_info").len()) {
            return None;
        }
        let load = |id: gimli::SectionId| Ok::<_, ()>(section_bytes(&self.elf, id.name()));
        addr2line::Context::from_dwarf(gimli::Dwarf::load(load).ok()?).ok()
    }
}

/// A section's bytes; empty if the section is missing or compressed.
fn section_bytes(elf: &ElfFile, name: &str) -> Bytes {
    let data = elf.section_by_name(name).and_then(|section| section.compressed_data().ok());
    let data = data.filter(|data| data.format == CompressionFormat::None);
    EndianSlice::new(data.map_or(&[], |data| data.data), NativeEndian)
}

/// The bytes of a mapped object, from the process's own mount namespace.
fn load(pid: i32, mapping: &CodeMapping) -> Option<&'static [u8]> {
    let CodeMapping { addresses, file: MappedFile { path, .. }, .. } = mapping;
    if path == "[vdso]" {
        let bytes = memory::read(pid, addresses.start, (addresses.end - addresses.start) as usize);
        return Some(bytes.ok()?.leak());
    }
    // This link works even if the program has been rebuilt since it started.
    let executable_link = format!("/proc/{pid}/exe");
    let is_main_executable =
        std::fs::read_link(&executable_link).is_ok_and(|target| target == **path);
    let path = if is_main_executable { executable_link } else { format!("/proc/{pid}/root{path}") };
    // Without `O_NONBLOCK`, this call would hang if the job has replaced the file with a FIFO.
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path).ok()?;
    yard_agent_sys::map_file_permanently(&file).ok()
}

/// A function's name as in its source, without parameters and template arguments.
fn demangle(symbol: &str) -> String {
    if let Some(rust_name) = addr2line::demangle(symbol, gimli::DW_LANG_Rust) {
        return shorten(&rust_name);
    }
    // Remove a symbol version such as `@@GLIBC_2.3.2`, or a compiler's suffix such as `.cold`.
    let symbol = symbol.split(['@', '.']).next().unwrap_or(symbol);
    let options = cpp_demangle::DemangleOptions::new().no_params().no_return_type();
    let cpp_symbol = symbol.starts_with("_Z").then(|| cpp_demangle::Symbol::new(symbol).ok());
    match cpp_symbol.flatten().and_then(|symbol| symbol.demangle_with_options(&options).ok()) {
        // The angle bracket of such an operator would be mistaken for that of a template.
        Some(name) if name.contains("operator<") || name.contains("operator>") => shorten(&name),
        Some(name) => shorten(&without_template_arguments(&name)),
        None => shorten(symbol),
    }
}

fn without_template_arguments(name: &str) -> String {
    let mut depth = 0_u32;
    let is_outside = |character: &char| {
        let depth_before = depth;
        match character {
            '<' => depth += 1,
            '>' => depth = depth.saturating_sub(1),
            _ => {}
        }
        depth_before == 0 && depth == 0
    };
    name.chars().filter(is_outside).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_demangled_without_parameters() {
        for (symbol, expected) in [
            ("_ZN4c10d7Reducer17finalize_backwardEv", "c10d::Reducer::finalize_backward"),
            ("_ZNSt6vectorIiSaIiEE9push_backERKi.cold", "std::vector::push_back"),
            ("_ZN4demo4step17h0123456789abcdefE", "demo::step"),
            ("pthread_cond_wait@@GLIBC_2.3.2", "pthread_cond_wait"),
            ("f", "f"),
        ] {
            assert_eq!(demangle(symbol), expected);
        }
    }
}
