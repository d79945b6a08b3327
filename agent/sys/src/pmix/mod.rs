//! A PMIx server for the ranks of one node, built on the PMIx library, which is loaded at run time.
//!
//! The library is third-party code, so it runs in a dedicated, unprivileged process: as the job's
//! user, and in the job's cgroup (`yard_agent_shim::pmix`). The library invokes callbacks on a
//! thread of its own.

mod library;
mod namespace;

pub use library::{PmixError, is_supported_pmix};
pub use namespace::PmixNamespace;

use library::{
    AttributeArray, DoneCallback, ERROR, Library, NOT_SUPPORTED, OPERATION_SUCCEEDED,
    OptionalReplyCallback, ProcessId, RANK_WILDCARD, SUCCESS, ServerCallbacks, Status, TYPE_BOOL,
    TYPE_REGEX, TYPE_STRING, TYPE_UINT32,
};
use nix::libc::{c_char, c_void};
use nix::unistd::{getgid, getuid};
use std::ffi::{CStr, CString};
use std::path::Path;
use std::ptr;
use std::sync::OnceLock;

/// A notification or request from the ranks.
pub enum PmixEvent {
    /// This rank has initialized MPI. A rank may do so repeatedly, in consecutive programs.
    Connected(u32),
    /// This rank has finalized MPI.
    Finalized(u32),
    /// This rank has aborted the job with this code.
    Aborted(u32, i32),
    /// All ranks of this node have entered a PMIx fence (a barrier), with this data for the other
    /// nodes.
    FenceEntered(Vec<u8>, PmixReply),
    /// A local rank requests the data that a rank on another node has published. The number is that
    /// remote rank. The request is answered through the [`PmixReply`].
    DataRequested(u32, PmixReply),
    /// A local rank's data, which [`PmixLibraryServer::request_data`] has requested for another
    /// node. The values are the request's id, and the data unless the request failed.
    DataReady(u64, Option<Vec<u8>>),
}

/// A handle for replying to a request that waits for data.
pub struct PmixReply {
    callback: OptionalReplyCallback,
    context: *mut c_void,
}

// SAFETY: the pointer is opaque to this code, and the library accepts replies from any thread.
unsafe impl Send for PmixReply {}

impl PmixReply {
    /// Sends the reply. `None` means that the data is permanently unavailable.
    pub fn send(self, bytes: Option<Vec<u8>>) {
        extern "C" fn drop_bytes(bytes: *mut c_void) {
            // SAFETY: the pointer comes from `Box::into_raw` below, and is passed back only once.
            drop(unsafe { Box::from_raw(bytes.cast::<Vec<u8>>()) });
        }
        let Some(callback) = self.callback else { return };
        let status = if bytes.is_some() { SUCCESS } else { ERROR };
        let Some(bytes) = bytes.filter(|bytes| !bytes.is_empty()) else {
            // SAFETY: the library is waiting for this call, which passes no data.
            return unsafe {
                callback(status, ptr::null(), 0, self.context, None, ptr::null_mut())
            };
        };
        let bytes = Box::new(bytes);
        let data = bytes.as_ptr().cast();
        let len = bytes.len();
        let release_context = Box::into_raw(bytes).cast();
        // SAFETY: the library is waiting for this call. The data stays valid until the library
        // calls `drop_bytes`.
        unsafe { callback(status, data, len, self.context, Some(drop_bytes), release_context) }
    }
}

/// The receiver of events. It is global, since the library's callbacks get no pointer that could
/// identify a server.
struct EventSink {
    /// The number of ranks on all nodes.
    world_size: usize,
    on_event: Box<dyn Fn(PmixEvent) + Send + Sync>,
}

static EVENT_SINK: OnceLock<EventSink> = OnceLock::new();

fn emit(event: PmixEvent) {
    if let Some(sink) = EVENT_SINK.get() {
        (sink.on_event)(event);
    }
}

/// The PMIx server. A process can have only one.
pub struct PmixLibraryServer {
    library: Library,
    namespace_name: CString,
}

impl PmixLibraryServer {
    /// Starts the server for the ranks of this node. `on_event` is called on another thread, and
    /// may block.
    ///
    /// # Errors
    /// If the library cannot be loaded or initialized. After such an error, the library's resources
    /// are freed only when the process exits.
    pub fn start(
        library_path: &Path,
        namespace: &PmixNamespace,
        on_event: impl Fn(PmixEvent) + Send + Sync + 'static,
    ) -> Result<PmixLibraryServer, PmixError> {
        let library = library::load(library_path)?;
        let world_size = namespace.nodes.iter().map(|(_, rank_count)| *rank_count as usize).sum();
        EVENT_SINK.get_or_init(|| EventSink { world_size, on_event: Box::new(on_event) });
        let directory = to_c_string(&namespace.server_directory());
        let (node_name, _) = &namespace.nodes[namespace.node_index as usize];
        let server_attributes = library.build_attributes(&[
            (c"pmix.srvr.tmpdir", AttributeValue::Text(&directory)),
            (c"pmix.sys.tmpdir", AttributeValue::Text(&directory)),
            (c"pmix.hname", AttributeValue::Text(&to_c_string(node_name))),
            // Share the hardware topology, which each rank would otherwise discover for itself.
            (c"pmix.srvr.share", AttributeValue::Flag(true)),
        ])?;
        // SAFETY: the library reads both arguments before the call returns.
        check_status("PMIx_server_init", unsafe {
            (library.init)(&CALLBACKS, server_attributes.elements, server_attributes.len)
        })?;
        let server = PmixLibraryServer { library, namespace_name: to_c_string(&namespace.name) };
        server.register(namespace)?;
        Ok(server)
    }

    /// Registers the job's nodes and this node's ranks with the library.
    fn register(&self, namespace: &PmixNamespace) -> Result<(), PmixError> {
        let library = &self.library;
        let node_names: Vec<&str> = namespace.nodes.iter().map(|(name, _)| name.as_str()).collect();
        let node_list = to_c_string(&node_names.join(","));
        let rank_list = to_c_string(&format_ranks_by_node(namespace));
        let mut node_map = ptr::null_mut();
        let mut rank_map = ptr::null_mut();
        // SAFETY: the input is a valid C string, and the library allocates the map.
        let status = unsafe { (library.encode_node_map)(node_list.as_ptr(), &mut node_map) };
        check_status("PMIx_generate_regex", status)?;
        // SAFETY: as above.
        let status = unsafe { (library.encode_rank_map)(rank_list.as_ptr(), &mut rank_map) };
        check_status("PMIx_generate_ppn", status)?;
        let world_size = namespace.nodes.iter().map(|(_, rank_count)| *rank_count).sum();
        let directory = to_c_string(&namespace.ranks_directory());
        let job_attributes = library.build_attributes(&[
            (c"pmix.jobid", AttributeValue::Text(&self.namespace_name)),
            (c"pmix.nmap", AttributeValue::Map(node_map)),
            (c"pmix.pmap", AttributeValue::Map(rank_map)),
            (c"pmix.job.size", AttributeValue::Number(world_size)),
            (c"pmix.univ.size", AttributeValue::Number(world_size)),
            (c"pmix.max.size", AttributeValue::Number(world_size)),
            (c"pmix.num.nodes", AttributeValue::Number(namespace.nodes.len() as u32)),
            (c"pmix.tmpdir", AttributeValue::Text(&directory)),
            (c"pmix.nsdir", AttributeValue::Text(&directory)),
        ])?;
        let ranks_on_this_node = namespace.ranks_on_this_node();
        // SAFETY: without a callback, the library reads the name and attributes before it returns.
        check_status("PMIx_server_register_nspace", unsafe {
            let name = self.namespace_name.as_ptr();
            let local_rank_count = ranks_on_this_node.len() as i32;
            (library.register_namespace)(
                name,
                local_rank_count,
                job_attributes.elements,
                job_attributes.len,
                None,
                ptr::null_mut(),
            )
        })?;
        for rank in ranks_on_this_node {
            let uid = getuid().as_raw();
            let gid = getgid().as_raw();
            // SAFETY: as above.
            check_status("PMIx_server_register_client", unsafe {
                let process_id = self.process_id(rank);
                let null = ptr::null_mut();
                (library.register_rank)(&process_id, uid, gid, null, None, null)
            })?;
        }
        Ok(())
    }

    /// The library's identifier for a rank of the gang.
    fn process_id(&self, rank: u32) -> ProcessId {
        let mut namespace = [0; 256];
        // The last byte remains the NUL terminator.
        for (c_byte, byte) in namespace[..255].iter_mut().zip(self.namespace_name.to_bytes()) {
            *c_byte = *byte as c_char;
        }
        ProcessId { namespace, rank }
    }

    /// The environment variables through which a rank finds the server.
    ///
    /// # Errors
    /// If the library call fails.
    pub fn rank_variables(&self, rank: u32) -> Result<Vec<(String, String)>, PmixError> {
        let mut cursor = ptr::null_mut();
        // SAFETY: the library allocates the list, and terminates it with a null pointer.
        check_status("PMIx_server_setup_fork", unsafe {
            (self.library.get_rank_variables)(&self.process_id(rank), &mut cursor)
        })?;
        let mut variables = Vec::new();
        // SAFETY: the list ends with a null pointer, and each string with a NUL.
        while let Some(entry) = unsafe { cursor.as_ref() }.filter(|entry| !entry.is_null()) {
            // SAFETY: see above.
            let entry = unsafe { CStr::from_ptr(*entry) }.to_string_lossy().into_owned();
            variables
                .extend(entry.split_once('=').map(|(name, value)| (name.into(), value.into())));
            // SAFETY: the current element is not the terminator, so another one follows.
            cursor = unsafe { cursor.add(1) };
        }
        Ok(variables)
    }

    /// Requests the data that a local rank has published. The result arrives as
    /// [`PmixEvent::DataReady`] with `request_id`, once the rank has published it.
    pub fn request_data(&self, rank: u32, request_id: u64) {
        extern "C" fn on_rank_data(
            status: Status,
            data: *const c_char,
            len: usize,
            context: *mut c_void,
        ) {
            // SAFETY: the library keeps `len` bytes valid at `data` until this function returns.
            let bytes = (status == SUCCESS).then(|| unsafe { copy_bytes(data, len) });
            emit(PmixEvent::DataReady(context as u64, bytes));
        }
        let context = request_id as *mut c_void;
        // SAFETY: the context is an integer, and is never dereferenced.
        let status = unsafe {
            (self.library.request_rank_data)(&self.process_id(rank), on_rank_data, context)
        };
        if status != SUCCESS {
            emit(PmixEvent::DataReady(request_id, None));
        }
    }

    /// Deregisters the namespace, which removes shared memory that the ranks failed to clean up.
    pub fn deregister(&self) {
        // SAFETY: without a callback, the library reads the name before the call returns.
        unsafe {
            (self.library.deregister_namespace)(self.namespace_name.as_ptr(), None, ptr::null_mut())
        }
    }
}

/// The value of an attribute.
enum AttributeValue<'a> {
    Flag(bool),
    Number(u32),
    Text(&'a CStr),
    /// A node map or rank map that the library generated, whose length only the library knows.
    Map(*const c_char),
}

impl Library {
    /// Builds an attribute array, in memory that is never freed.
    fn build_attributes(
        &self,
        attributes: &[(&CStr, AttributeValue<'_>)],
    ) -> Result<AttributeArray, PmixError> {
        let mut array = AttributeArray { element_type: 0, len: 0, elements: ptr::null_mut() };
        // SAFETY: the list is created and released here. Each value has the declared type, and is
        // copied.
        unsafe {
            let list = (self.create_list)();
            for (name, value) in attributes {
                let (data_type, value): (u16, *const c_void) = match value {
                    AttributeValue::Flag(flag) => (TYPE_BOOL, ptr::from_ref(flag).cast()),
                    AttributeValue::Number(number) => (TYPE_UINT32, ptr::from_ref(number).cast()),
                    AttributeValue::Text(text) => (TYPE_STRING, text.as_ptr().cast()),
                    AttributeValue::Map(map) => (TYPE_REGEX, map.cast()),
                };
                check_status(
                    "PMIx_Info_list_add",
                    (self.add_to_list)(list, name.as_ptr(), value, data_type),
                )?;
            }
            let convert_status = (self.list_to_array)(list, &mut array);
            (self.free_list)(list);
            check_status("PMIx_Info_list_convert", convert_status)?;
        }
        Ok(array)
    }
}

/// Lists the ranks of each node, as in `0,1;2,3`.
fn format_ranks_by_node(namespace: &PmixNamespace) -> String {
    let mut first_rank: u32 = 0;
    let format_ranks = |(_, rank_count): &(String, u32)| {
        let ranks: Vec<_> =
            (first_rank..first_rank + rank_count).map(|rank| rank.to_string()).collect();
        first_rank += rank_count;
        ranks.join(",")
    };
    namespace.nodes.iter().map(format_ranks).collect::<Vec<_>>().join(";")
}

fn check_status(function: &'static str, status: Status) -> Result<(), PmixError> {
    match status {
        SUCCESS | OPERATION_SUCCEEDED => Ok(()),
        status => Err(PmixError::CallFailed(function, status)),
    }
}

/// Converts a string for C, truncating it at the first NUL. Node and directory names contain none.
fn to_c_string(text: &str) -> CString {
    let before_nul = text.split('\0').next().unwrap_or_default();
    CString::new(before_nul).unwrap_or_default()
}

/// Copies a buffer of the library.
///
/// # Safety
/// `data` must be null or point to `len` readable bytes.
// SAFETY: callers must meet the requirements above.
unsafe fn copy_bytes(data: *const c_char, len: usize) -> Vec<u8> {
    if data.is_null() || len == 0 {
        return Vec::new();
    }
    // SAFETY: guaranteed by the caller of this function.
    unsafe { std::slice::from_raw_parts(data.cast::<u8>(), len) }.to_vec()
}

/// The callbacks that the library calls, on its own thread. The fields follow the C library's
/// struct, in which `client_connected2` supersedes `client_connected`.
static CALLBACKS: ServerCallbacks = ServerCallbacks {
    client_connected: None,
    finalized: on_finalized,
    abort: on_abort,
    fence: on_fence,
    direct_modex: on_direct_modex,
    unused_before_job_control: [None; 14],
    job_control: on_job_control,
    unused_after_job_control: [None; 7],
    client_connected2: on_connected,
    reserved: [None; 36],
};

fn rank_of(process: *const ProcessId) -> u32 {
    // SAFETY: the library passes a pointer that stays valid until the callback returns.
    unsafe { process.as_ref() }.map_or(0, |process| process.rank)
}

/// Completes a request, so that the calling rank continues. Returns the status for the library:
/// `SUCCESS` means that the result is delivered through `on_done`, and `OPERATION_SUCCEEDED` that
/// the request is complete without a callback.
fn complete_request(on_done: DoneCallback, context: *mut c_void) -> Status {
    let Some(on_done) = on_done else { return OPERATION_SUCCEEDED };
    // SAFETY: the callback is called once, with the context that came with it.
    unsafe { on_done(SUCCESS, context) };
    SUCCESS
}

extern "C" fn on_connected(
    process: *const ProcessId,
    _: *mut c_void,
    _: *const c_void,
    _: usize,
    _: DoneCallback,
    _: *mut c_void,
) -> Status {
    emit(PmixEvent::Connected(rank_of(process)));
    OPERATION_SUCCEEDED
}

extern "C" fn on_finalized(
    process: *const ProcessId,
    _: *mut c_void,
    on_done: DoneCallback,
    context: *mut c_void,
) -> Status {
    // A call without a callback means that the rank disconnected without finalizing.
    if on_done.is_some() {
        emit(PmixEvent::Finalized(rank_of(process)));
    }
    complete_request(on_done, context)
}

extern "C" fn on_abort(
    process: *const ProcessId,
    _: *mut c_void,
    code: Status,
    _: *const c_char,
    _: *const ProcessId,
    _: usize,
    on_done: DoneCallback,
    context: *mut c_void,
) -> Status {
    emit(PmixEvent::Aborted(rank_of(process), code));
    complete_request(on_done, context)
}

extern "C" fn on_fence(
    processes: *const ProcessId,
    process_count: usize,
    _: *const c_void,
    _: usize,
    data: *const c_char,
    len: usize,
    callback: OptionalReplyCallback,
    context: *mut c_void,
) -> Status {
    // Only PMIx fences (barriers) over all ranks are supported, which is all that MPI uses. A fence
    // over some of the ranks would need its own exchange between their nodes.
    let is_wildcard = process_count == 1 && rank_of(processes) == RANK_WILDCARD;
    if !is_wildcard && EVENT_SINK.get().is_none_or(|sink| sink.world_size != process_count) {
        return NOT_SUPPORTED;
    }
    // SAFETY: the library keeps `len` bytes valid at `data` until this function returns.
    let bytes = unsafe { copy_bytes(data, len) };
    emit(PmixEvent::FenceEntered(bytes, PmixReply { callback, context }));
    SUCCESS
}

/// Called when a local rank needs the data that a rank of another node has published. PMIx calls
/// this a "direct modex" (module exchange).
extern "C" fn on_direct_modex(
    process: *const ProcessId,
    _: *const c_void,
    _: usize,
    callback: OptionalReplyCallback,
    context: *mut c_void,
) -> Status {
    emit(PmixEvent::DataRequested(rank_of(process), PmixReply { callback, context }));
    SUCCESS
}

/// Rejects every request. The callback must still exist: without it, the library would not delete
/// the files that ranks register for cleanup.
extern "C" fn on_job_control(
    _: *const ProcessId,
    _: *const ProcessId,
    _: usize,
    _: *const c_void,
    _: usize,
    _: *const c_void,
    _: *mut c_void,
) -> Status {
    NOT_SUPPORTED
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_are_listed_by_node() {
        let nodes = vec![("a".into(), 2), ("b".into(), 1), ("c".into(), 3)];
        let namespace =
            PmixNamespace { name: "x".into(), nodes, node_index: 1, directory: "/tmp".into() };
        assert_eq!(format_ranks_by_node(&namespace), "0,1;2;3,4,5");
        assert_eq!(namespace.ranks_on_this_node(), 2..3);
    }
}
