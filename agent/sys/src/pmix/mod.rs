//! A PMIx server for the ranks of one node, built on the PMIx library, which is loaded at run time.
//!
//! The library is third-party code, so it runs in a dedicated, unprivileged process: as the job's
//! user, and in the job's cgroup (`yard_agent_shim::pmix`). It invokes callbacks on its own thread.

mod library;
mod namespace;

pub use library::{PmixError, is_known_pmix};
pub use namespace::Namespace;

use library::{
    Attributes, DONE, ERROR, EVERY_RANK, FLAG, Library, MAP, Module, NOT_SUPPORTED, NUMBER,
    OnBytes, OnDone, Process, SUCCESS, Status, TEXT,
};
use nix::libc::{c_char, c_void};
use nix::unistd::{getgid, getuid};
use std::ffi::{CStr, CString};
use std::path::Path;
use std::ptr;
use std::sync::OnceLock;

/// A notification or request from the ranks.
pub enum Event {
    /// This rank has initialized MPI. A rank may do so repeatedly, in consecutive programs.
    Connected(u32),
    /// This rank has finalized MPI.
    Finalized(u32),
    /// This rank has aborted the job with this code.
    Aborted(u32, i32),
    /// All ranks of this node have entered a PMIx fence (a barrier), with this data for the other
    /// nodes.
    Fence(Vec<u8>, Reply),
    /// A local rank requests the data that the given rank, on another node, has published.
    DataRequested(u32, Reply),
    /// The result of [`Server::request_data`], with the request's id.
    DataReady(u64, Option<Vec<u8>>),
}

/// A handle for replying to a request that waits for data.
pub struct Reply {
    callback: OnBytes,
    context: *mut c_void,
}

// SAFETY: the pointer is opaque to this code, and the library accepts replies from any thread.
unsafe impl Send for Reply {}

impl Reply {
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
struct Host {
    /// The number of ranks on all nodes.
    world_size: usize,
    on_event: Box<dyn Fn(Event) + Send + Sync>,
}

static HOST: OnceLock<Host> = OnceLock::new();

fn emit(event: Event) {
    if let Some(sink) = HOST.get() {
        (sink.on_event)(event);
    }
}

/// The PMIx server. A process can have only one.
pub struct Server {
    library: Library,
    space: CString,
}

impl Server {
    /// Starts the server for the ranks of this node. `on_event` is called on another thread, and
    /// may block.
    ///
    /// # Errors
    /// If the library cannot be loaded or initialized. Its resources are freed only when the
    /// process exits.
    pub fn start(
        library_path: &Path,
        namespace: &Namespace,
        on_event: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<Server, PmixError> {
        let library = library::load(library_path)?;
        let world_size = namespace.nodes.iter().map(|(_, rank_count)| *rank_count as usize).sum();
        HOST.get_or_init(|| Host { world_size, on_event: Box::new(on_event) });
        let directory = text(&namespace.server_directory());
        let (node_name, _) = &namespace.nodes[namespace.node_index as usize];
        let settings = library.attributes(&[
            (c"pmix.srvr.tmpdir", Value::Text(&directory)),
            (c"pmix.sys.tmpdir", Value::Text(&directory)),
            (c"pmix.hname", Value::Text(&text(node_name))),
            // Share the hardware topology, which each rank would otherwise discover for itself.
            (c"pmix.srvr.share", Value::Flag(true)),
        ])?;
        // SAFETY: the library reads both arguments before the call returns.
        check("PMIx_server_init", unsafe {
            (library.init)(&MODULE, settings.first, settings.len)
        })?;
        let server = Server { library, space: text(&namespace.name) };
        server.register(namespace)?;
        Ok(server)
    }

    /// Registers the job's nodes and this node's ranks with the library.
    fn register(&self, namespace: &Namespace) -> Result<(), PmixError> {
        let Library {
            map_nodes: encode_node_map,
            map_ranks: encode_rank_map,
            register: register_namespace,
            register_rank,
            ..
        } = self.library;
        let node_names: Vec<&str> = namespace.nodes.iter().map(|(name, _)| name.as_str()).collect();
        let node_list = text(&node_names.join(","));
        let rank_list = text(&ranks_of_nodes(namespace));
        let mut node_map = ptr::null_mut();
        let mut rank_map = ptr::null_mut();
        // SAFETY: the input is a valid C string, and the library allocates the map.
        let node_map_status = unsafe { encode_node_map(node_list.as_ptr(), &mut node_map) };
        // SAFETY: as above.
        let rank_map_status = unsafe { encode_rank_map(rank_list.as_ptr(), &mut rank_map) };
        check("PMIx_generate_regex", node_map_status)?;
        check("PMIx_generate_ppn", rank_map_status)?;
        let world_size = namespace.nodes.iter().map(|(_, rank_count)| *rank_count).sum();
        let directory = text(&namespace.ranks_directory());
        let job_info = self.library.attributes(&[
            (c"pmix.jobid", Value::Text(&self.space)),
            (c"pmix.nmap", Value::Map(node_map)),
            (c"pmix.pmap", Value::Map(rank_map)),
            (c"pmix.job.size", Value::Number(world_size)),
            (c"pmix.univ.size", Value::Number(world_size)),
            (c"pmix.max.size", Value::Number(world_size)),
            (c"pmix.num.nodes", Value::Number(namespace.nodes.len() as u32)),
            (c"pmix.tmpdir", Value::Text(&directory)),
            (c"pmix.nsdir", Value::Text(&directory)),
        ])?;
        let local_ranks = namespace.ranks();
        // SAFETY: without a callback, the library reads the name and attributes before it returns.
        check("PMIx_server_register_nspace", unsafe {
            let name = self.space.as_ptr();
            let count = local_ranks.len() as i32;
            register_namespace(name, count, job_info.first, job_info.len, None, ptr::null_mut())
        })?;
        for rank in local_ranks {
            let uid = getuid().as_raw();
            let gid = getgid().as_raw();
            // SAFETY: as above.
            check("PMIx_server_register_client", unsafe {
                let process_id = self.rank(rank);
                let null = ptr::null_mut();
                register_rank(&process_id, uid, gid, null, None, null)
            })?;
        }
        Ok(())
    }

    /// The library's identifier for a rank of the gang.
    fn rank(&self, rank: u32) -> Process {
        let mut namespace = [0; 256];
        // The last byte remains the NUL terminator.
        for (c_byte, byte) in namespace[..255].iter_mut().zip(self.space.to_bytes()) {
            *c_byte = *byte as c_char;
        }
        Process { namespace, rank }
    }

    /// The environment variables through which a rank finds the server.
    ///
    /// # Errors
    /// If the library call fails.
    pub fn variables(&self, rank: u32) -> Result<Vec<(String, String)>, PmixError> {
        let mut cursor = ptr::null_mut();
        // SAFETY: the library allocates the list, and terminates it with a null pointer.
        check("PMIx_server_setup_fork", unsafe {
            (self.library.variables)(&self.rank(rank), &mut cursor)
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
    /// [`Event::DataReady`] with `request_id`, once the rank has published it.
    pub fn request_data(&self, rank: u32, request_id: u64) {
        extern "C" fn on_found(
            status: Status,
            data: *const c_char,
            len: usize,
            context: *mut c_void,
        ) {
            // SAFETY: the library keeps `len` bytes valid at `data` until this function returns.
            let bytes = (status == SUCCESS).then(|| unsafe { bytes(data, len) });
            emit(Event::DataReady(context as u64, bytes));
        }
        let context = request_id as *mut c_void;
        // SAFETY: the context is an integer, and is never dereferenced.
        let status = unsafe { (self.library.find)(&self.rank(rank), on_found, context) };
        if status != SUCCESS {
            emit(Event::DataReady(request_id, None));
        }
    }

    /// Deregisters the namespace, which removes shared memory that the ranks failed to clean up.
    pub fn deregister(&self) {
        // SAFETY: without a callback, the library reads the name before the call returns.
        unsafe { (self.library.deregister)(self.space.as_ptr(), None, ptr::null_mut()) }
    }
}

/// The value of an attribute.
enum Value<'a> {
    Flag(bool),
    Number(u32),
    Text(&'a CStr),
    /// A node or process map that the library generated, whose length only the library knows.
    Map(*const c_char),
}

impl Library {
    /// Builds an attribute array, in memory that is never freed.
    fn attributes(&self, attributes: &[(&CStr, Value<'_>)]) -> Result<Attributes, PmixError> {
        let mut array = Attributes { kind: 0, len: 0, first: ptr::null_mut() };
        // SAFETY: the list is created and released here. Each value has the declared type, and is
        // copied.
        unsafe {
            let list = (self.list)();
            for (name, value) in attributes {
                let (data_type, value): (u16, *const c_void) = match value {
                    Value::Flag(flag) => (FLAG, ptr::from_ref(flag).cast()),
                    Value::Number(number) => (NUMBER, ptr::from_ref(number).cast()),
                    Value::Text(text) => (TEXT, text.as_ptr().cast()),
                    Value::Map(map) => (MAP, map.cast()),
                };
                check("PMIx_Info_list_add", (self.add)(list, name.as_ptr(), value, data_type))?;
            }
            let convert_status = (self.convert)(list, &mut array);
            (self.release)(list);
            check("PMIx_Info_list_convert", convert_status)?;
        }
        Ok(array)
    }
}

/// Lists the ranks of each node, as in `0,1;2,3`.
fn ranks_of_nodes(namespace: &Namespace) -> String {
    let mut first_rank: u32 = 0;
    let format_ranks = |(_, rank_count): &(String, u32)| {
        let ranks: Vec<_> =
            (first_rank..first_rank + rank_count).map(|rank| rank.to_string()).collect();
        first_rank += rank_count;
        ranks.join(",")
    };
    namespace.nodes.iter().map(format_ranks).collect::<Vec<_>>().join(";")
}

fn check(function: &'static str, status: Status) -> Result<(), PmixError> {
    match status {
        SUCCESS | DONE => Ok(()),
        status => Err(PmixError::Refused(function, status)),
    }
}

/// Converts a string for C, truncating it at the first NUL. Node and directory names contain none.
fn text(text: &str) -> CString {
    let before_nul = text.split('\0').next().unwrap_or_default();
    CString::new(before_nul).unwrap_or_default()
}

/// Copies a buffer of the library.
///
/// # Safety
/// `data` must be null or point to `len` readable bytes.
// SAFETY: callers must meet the requirements above.
unsafe fn bytes(data: *const c_char, len: usize) -> Vec<u8> {
    if data.is_null() || len == 0 {
        return Vec::new();
    }
    // SAFETY: guaranteed by the caller of this function.
    unsafe { std::slice::from_raw_parts(data.cast::<u8>(), len) }.to_vec()
}

/// The callbacks that the library calls, on its own thread.
static MODULE: Module = Module {
    connected: None,
    finalized,
    abort,
    fence,
    modex,
    unused_before_job_control: [None; 14],
    job_control,
    unused_after_job_control: [None; 7],
    connected_2: connected,
    reserved: [None; 36],
};

fn rank(process: *const Process) -> u32 {
    // SAFETY: the library passes a process that stays valid until the callback returns.
    unsafe { process.as_ref() }.map_or(0, |process| process.rank)
}

/// Completes a request, so that the calling rank continues.
fn finish(on_done: OnDone, context: *mut c_void) -> Status {
    let Some(on_done) = on_done else { return DONE };
    // SAFETY: the callback is called once, with the context that came with it.
    unsafe { on_done(SUCCESS, context) };
    SUCCESS
}

extern "C" fn connected(
    process: *const Process,
    _: *mut c_void,
    _: *const c_void,
    _: usize,
    _: OnDone,
    _: *mut c_void,
) -> Status {
    emit(Event::Connected(rank(process)));
    DONE
}

extern "C" fn finalized(
    process: *const Process,
    _: *mut c_void,
    on_done: OnDone,
    context: *mut c_void,
) -> Status {
    // A call without a callback means that the rank disconnected without finalizing.
    if on_done.is_some() {
        emit(Event::Finalized(rank(process)));
    }
    finish(on_done, context)
}

extern "C" fn abort(
    process: *const Process,
    _: *mut c_void,
    code: Status,
    _: *const c_char,
    _: *const Process,
    _: usize,
    on_done: OnDone,
    context: *mut c_void,
) -> Status {
    emit(Event::Aborted(rank(process), code));
    finish(on_done, context)
}

extern "C" fn fence(
    processes: *const Process,
    process_count: usize,
    _: *const c_void,
    _: usize,
    data: *const c_char,
    len: usize,
    callback: OnBytes,
    context: *mut c_void,
) -> Status {
    // Only fences over all ranks are supported, which is all that MPI uses. A fence over some of
    // the ranks would need its own exchange between their nodes.
    let is_wildcard = process_count == 1 && rank(processes) == EVERY_RANK;
    if !is_wildcard && HOST.get().is_none_or(|sink| sink.world_size != process_count) {
        return NOT_SUPPORTED;
    }
    // SAFETY: the library keeps `len` bytes valid at `data` until this function returns.
    let bytes = unsafe { bytes(data, len) };
    emit(Event::Fence(bytes, Reply { callback, context }));
    SUCCESS
}

/// Called when a local rank needs the data that a rank of another node has published.
extern "C" fn modex(
    process: *const Process,
    _: *const c_void,
    _: usize,
    callback: OnBytes,
    context: *mut c_void,
) -> Status {
    emit(Event::DataRequested(rank(process), Reply { callback, context }));
    SUCCESS
}

/// Without this callback, the library would not delete the files that ranks register for cleanup.
extern "C" fn job_control(
    _: *const Process,
    _: *const Process,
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
            Namespace { name: "x".into(), nodes, node_index: 1, directory: "/tmp".into() };
        assert_eq!(ranks_of_nodes(&namespace), "0,1;2;3,4,5");
        assert_eq!(namespace.ranks(), 2..3);
    }
}
