//! Bindings to the PMIx library, following its headers `pmix.h` and `pmix_server.h`.
//!
//! **Invariant:** only interfaces that are identical from version 4.1 to 5 are declared here. The
//! library builds the arrays of *attributes* (key-value pairs, `pmix_info_t`) itself, so this code
//! need not know the size of an attribute.

use nix::libc::{self, c_char, c_int, c_void};
use std::ffi::{CStr, CString};
use std::fs::OpenOptions;
use std::io::{BufRead, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use thiserror::Error;

/// The versions whose functions and structures match these declarations.
const SUPPORTED_VERSIONS: std::ops::RangeInclusive<(u32, u32)> = (4, 1)..=(5, u32::MAX);

/// How many bytes at the start of a library file are scanned for its version text. Its code and
/// constants take about 2 MiB, and only debug information follows them.
const VERSION_SCAN_BYTES_MAX: u64 = 16 << 20;
/// How many bytes of the library are read at a time.
const CHUNK_BYTES: u64 = 64 * 1024;
/// How many bytes of the version text are parsed.
const VERSION_TEXT_BYTES_MAX: usize = 64;

/// A PMIx status code.
pub(crate) type Status = c_int;
pub(super) const SUCCESS: Status = 0;
pub(super) const ERROR: Status = -1;
pub(super) const NOT_SUPPORTED: Status = -47;
/// The operation completed synchronously, so its callback is not called.
pub(super) const OPERATION_SUCCEEDED: Status = -157;

// PMIx data types.
pub(super) const TYPE_BOOL: u16 = 1;
pub(super) const TYPE_STRING: u16 = 3;
pub(super) const TYPE_UINT32: u16 = 14;
pub(super) const TYPE_REGEX: u16 = 49;

/// The wildcard for all ranks of a *namespace*, which is PMIx's term for the ranks of one gang.
pub(super) const RANK_WILDCARD: u32 = u32::MAX - 1;

/// `pmix_proc_t`: identifies a rank. The namespace is NUL-terminated.
#[repr(C)]
pub(super) struct ProcessId {
    pub(super) namespace: [c_char; 256],
    pub(super) rank: u32,
}

/// `pmix_data_array_t`: an array of attributes.
#[repr(C)]
pub(super) struct AttributeArray {
    pub(super) element_type: u16,
    pub(super) len: usize,
    pub(super) elements: *mut c_void,
}

/// The completion callback of an operation.
// SAFETY: callers must call it only once, with the context pointer that came with it.
pub(super) type DoneCallback = Option<unsafe extern "C" fn(Status, *mut c_void)>;
/// The callback that releases a buffer when the library no longer needs it.
pub(super) type ReleaseCallback = Option<extern "C" fn(*mut c_void)>;
/// The callback through which this server passes data to the library; `None` for a null pointer.
// SAFETY: callers must call it only once, and keep the data valid until it is released.
pub(super) type OptionalReplyCallback = Option<ReplyCallback>;
// SAFETY: callers must call it only once, and keep the data valid until it is released.
type ReplyCallback = unsafe extern "C" fn(
    status: Status,
    data: *const c_char,
    data_len: usize,
    context: Context,
    release: ReleaseCallback,
    release_context: Context,
);
/// An opaque pointer that is passed back unchanged.
type Context = *mut c_void;
/// The callback through which the library returns the data that a local rank has published. The
/// library keeps ownership of the data.
pub(super) type RankDataCallback = extern "C" fn(Status, *const c_char, usize, *mut c_void);

/// `pmix_server_module_t`: the callbacks that the library calls. Unimplemented ones are null, which
/// the library tolerates where possible.
#[repr(C)]
pub(super) struct ServerCallbacks {
    /// Unused: this server implements the successor, `client_connected2`.
    pub(super) client_connected: Unimplemented,
    pub(super) finalized:
        extern "C" fn(*const ProcessId, *mut c_void, DoneCallback, *mut c_void) -> Status,
    pub(super) abort: AbortCallback,
    /// A PMIx fence: a barrier among ranks, with an exchange of data.
    pub(super) fence: FenceCallback,
    /// A request for the data that a rank of another node has published. PMIx calls this a direct
    /// modex (module exchange).
    pub(super) direct_modex: ModexCallback,
    pub(super) unused_before_job_control: [Unimplemented; 14],
    pub(super) job_control: JobControlCallback,
    pub(super) unused_after_job_control: [Unimplemented; 7],
    pub(super) client_connected2: ConnectedCallback,
    /// Slots for callbacks that later versions add.
    pub(super) reserved: [Unimplemented; 36],
}

/// A callback that is not implemented.
pub(super) type Unimplemented = Option<extern "C" fn()>;
pub(super) type ConnectedCallback = extern "C" fn(
    *const ProcessId,
    *mut c_void,
    *const c_void,
    usize,
    DoneCallback,
    *mut c_void,
) -> Status;
pub(super) type AbortCallback = extern "C" fn(
    *const ProcessId,
    *mut c_void,
    Status,
    *const c_char,
    *const ProcessId,
    usize,
    DoneCallback,
    *mut c_void,
) -> Status;
pub(super) type FenceCallback = extern "C" fn(
    *const ProcessId,
    usize,
    *const c_void,
    usize,
    *const c_char,
    usize,
    OptionalReplyCallback,
    *mut c_void,
) -> Status;
pub(super) type ModexCallback = extern "C" fn(
    *const ProcessId,
    *const c_void,
    usize,
    OptionalReplyCallback,
    *mut c_void,
) -> Status;
pub(super) type JobControlCallback = extern "C" fn(
    *const ProcessId,
    *const ProcessId,
    usize,
    *const c_void,
    usize,
    *const c_void,
    *mut c_void,
) -> Status;

/// Why a PMIx operation failed.
#[derive(Debug, Error)]
pub enum PmixError {
    /// The library cannot be loaded, or lacks a symbol. The string is the rest of the message, such
    /// as "has no symbol ...".
    #[error("the PMIx library {0}")]
    Load(String),
    /// The library has an untested version.
    #[error("unsupported PMIx library version {0:?}; versions 4.1 to 5 are supported")]
    UnsupportedVersion(String),
    /// A library call returned an error.
    #[error("PMIx call {0} failed with status {1}")]
    CallFailed(&'static str, Status),
}

/// Declares the library's functions, and generates the code that resolves their symbols.
macro_rules! functions {
    ($($(#[$doc:meta])* $name:ident, $symbol:literal, ($($param:ty),*) $(-> $result:ty)?;)*) => {
        /// The functions of the library, which is never unloaded.
        pub(super) struct Library {
            $($(#[$doc])*
            // SAFETY: callers must follow the library's header.
            pub(super) $name: unsafe extern "C" fn($($param),*) $(-> $result)?,)*
        }

        fn resolve_functions(dl_handle: *mut c_void) -> Result<Library, PmixError> {
            Ok(Library {
                $($name: {
                    let address = resolve_symbol(dl_handle, $symbol)?;
                    // SAFETY: the symbol has this type in all supported versions.
                    unsafe {
                        std::mem::transmute::<
                            *mut c_void,
                            // SAFETY: see above.
                            unsafe extern "C" fn($($param),*) $(-> $result)?,
                        >(address)
                    }
                },)*
            })
        }
    };
}

// Each entry gives the field of `Library`, the C symbol, and the signature.
functions! {
    /// Returns the library's version text.
    version, c"PMIx_Get_version", () -> *const c_char;
    /// Creates an attribute list.
    create_list, c"PMIx_Info_list_start", () -> *mut c_void;
    /// Adds an attribute to an attribute list, given its name, value and type. The value is copied.
    add_to_list, c"PMIx_Info_list_add", (*mut c_void, *const c_char, *const c_void, u16) -> Status;
    /// Copies an attribute list into an array.
    list_to_array, c"PMIx_Info_list_convert", (*mut c_void, *mut AttributeArray) -> Status;
    /// Frees an attribute list.
    free_list, c"PMIx_Info_list_release", (*mut c_void);
    /// Encodes a list of node names as a node map.
    encode_node_map, c"PMIx_generate_regex", (*const c_char, *mut *mut c_char) -> Status;
    /// Encodes the ranks of each node as a rank map.
    encode_rank_map, c"PMIx_generate_ppn", (*const c_char, *mut *mut c_char) -> Status;
    /// Initializes the server with its callbacks and attributes.
    init, c"PMIx_server_init", (*const ServerCallbacks, *const c_void, usize) -> Status;
    /// Registers a namespace. This function, `register_rank` and `deregister_namespace` block until
    /// completion if no callback is given.
    register_namespace, c"PMIx_server_register_nspace",
        (*const c_char, c_int, *const c_void, usize, DoneCallback, *mut c_void) -> Status;
    /// Registers a local rank, with its UID and GID.
    register_rank, c"PMIx_server_register_client",
        (*const ProcessId, u32, u32, *mut c_void, DoneCallback, *mut c_void) -> Status;
    /// Deregisters a namespace.
    deregister_namespace, c"PMIx_server_deregister_nspace",
        (*const c_char, DoneCallback, *mut c_void);
    /// Returns the environment variables of a rank, in memory that is never freed.
    get_rank_variables, c"PMIx_server_setup_fork",
        (*const ProcessId, *mut *mut *mut c_char) -> Status;
    /// Requests the data that a local rank has published.
    request_rank_data, c"PMIx_server_dmodex_request",
        (*const ProcessId, RankDataCallback, *mut c_void) -> Status;
}

/// Loads the library from a file, and checks its version.
pub(super) fn load(path: &Path) -> Result<Library, PmixError> {
    let c_path = CString::new(path.as_os_str().as_bytes());
    let c_path = c_path.map_err(|_| PmixError::Load("path contains a NUL byte".into()))?;
    // The plugins that the library loads need its symbols.
    let flags = libc::RTLD_NOW | libc::RTLD_GLOBAL;
    // SAFETY: this process exists to run the library's code; see the parent module.
    let dl_handle = unsafe { libc::dlopen(c_path.as_ptr(), flags) };
    if dl_handle.is_null() {
        return Err(PmixError::Load(format!("cannot be loaded: {}", last_dl_error())));
    }
    let library = resolve_functions(dl_handle)?;
    // SAFETY: the result is a static C string, such as `OpenPMIx 4.2.2 (PMIx Standard: ...)`.
    let version = unsafe { CStr::from_ptr((library.version)()) }.to_string_lossy().into_owned();
    if parse_version(&version)
        .is_some_and(|version_number| SUPPORTED_VERSIONS.contains(&version_number))
    {
        Ok(library)
    } else {
        Err(PmixError::UnsupportedVersion(version))
    }
}

/// Whether a file is a PMIx library of a supported version, according to its version text. The job
/// chooses the file, so the file may have any size, or be a FIFO.
pub fn is_supported_pmix(path: &Path) -> bool {
    let file =
        OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path);
    let file = file.ok().filter(|file| file.metadata().is_ok_and(|metadata| metadata.is_file()));
    file.and_then(find_version).is_some_and(|version| SUPPORTED_VERSIONS.contains(&version))
}

/// The major and minor version that follow the first `OpenPMIx ` near the start of a library file.
fn find_version(library_file: impl Read) -> Option<(u32, u32)> {
    let mut library_file = library_file.take(VERSION_SCAN_BYTES_MAX);
    let mut chunk = Vec::new();
    loop {
        let is_eof = library_file.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk).ok()? == 0;
        // A version text that starts in the last bytes may continue in the next chunk.
        let scan_end =
            if is_eof { chunk.len() } else { chunk.len().saturating_sub(VERSION_TEXT_BYTES_MAX) };
        let mut unscanned = &chunk[..scan_end];
        while unscanned.skip_until(b'O').ok()? > 0 {
            let text = &chunk[scan_end - unscanned.len() - 1..];
            if text.starts_with(b"OpenPMIx ") {
                return parse_version(&String::from_utf8_lossy(
                    &text[..text.len().min(VERSION_TEXT_BYTES_MAX)],
                ));
            }
        }
        if is_eof {
            return None;
        }
        chunk.drain(..scan_end);
    }
}

fn resolve_symbol(dl_handle: *mut c_void, name: &CStr) -> Result<*mut c_void, PmixError> {
    // SAFETY: the library is loaded, and the name is a valid C string.
    let address = unsafe { libc::dlsym(dl_handle, name.as_ptr()) };
    if address.is_null() {
        return Err(PmixError::Load(format!("has no symbol {}", name.to_string_lossy())));
    }
    Ok(address)
}

fn last_dl_error() -> String {
    // SAFETY: the call has no preconditions.
    let error = unsafe { libc::dlerror() };
    if error.is_null() {
        return String::new();
    }
    // SAFETY: the string stays valid until this thread's next call to the dynamic loader.
    unsafe { CStr::from_ptr(error) }.to_string_lossy().into_owned()
}

/// The major and minor number in a version string.
fn parse_version(version: &str) -> Option<(u32, u32)> {
    let word = version
        .split(' ')
        .find(|word| word.starts_with(|character: char| character.is_ascii_digit()))?;
    let mut parts = word.split('.').map(|part| part.parse().ok());
    Some((parts.next()??, parts.next()??))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untested_versions_are_rejected() {
        for (text, is_supported) in [
            ("OpenPMIx 4.2.2rc2 (PMIx Standard: 4.2, Stable ABI: 0.0)", true),
            ("OpenPMIx 5.0.11rc1 (PMIx Standard: 5.1)", true),
            ("OpenPMIx 4.0.0", false),
            ("OpenPMIx 3.2.3 (PMIx Standard: 3.1)", false),
            ("OpenPMIx 6.0.0", false),
            ("OpenPMIx", false),
        ] {
            assert_eq!(
                parse_version(text).is_some_and(|version| SUPPORTED_VERSIONS.contains(&version)),
                is_supported,
                "{text}"
            );
        }
    }

    #[test]
    fn only_the_start_of_a_library_is_scanned_for_its_version() {
        let version_after_padding = |padding_bytes: u64| {
            find_version(std::io::repeat(0).take(padding_bytes).chain(&b"OpenPMIx 5.10.1\0"[..]))
        };
        for padding_bytes in
            (CHUNK_BYTES - 80..=CHUNK_BYTES).chain([0, VERSION_SCAN_BYTES_MAX - 16])
        {
            assert_eq!(version_after_padding(padding_bytes), Some((5, 10)), "{padding_bytes}");
        }
        assert_eq!(version_after_padding(VERSION_SCAN_BYTES_MAX), None);
        assert!(!is_supported_pmix(Path::new("/dev/zero")));
    }

    #[test]
    fn load_errors_name_the_missing_file_or_symbol() {
        let missing_file_error =
            load(Path::new("/nowhere/libpmix.so.2")).err().unwrap().to_string();
        assert!(missing_file_error.contains("/nowhere/libpmix.so.2"), "{missing_file_error}");
        let missing_symbol_error = load(Path::new("libc.so.6")).err().unwrap().to_string();
        assert_eq!(missing_symbol_error, "the PMIx library has no symbol PMIx_Get_version");
    }
}
