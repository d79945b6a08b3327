//! A server of PMIx for the ranks of one node: the library of that name, loaded at run time.
//!
//! It is code of others, and the only code of a process that has nothing to lose: the job's user,
//! in the job's control group (`yard_agent_shim::pmix`). It calls back on a thread of its own.

mod library;
mod space;

pub use library::{PmixError, is_known_pmix};
pub use space::Space;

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

/// What ranks want of their server.
pub enum Event {
    /// One has begun with MPI. It may do so several times, one program after the other.
    Came(u32),
    /// It has done with it.
    Left(u32),
    /// It gives up with this code, and all others shall.
    Aborted(u32, i32),
    /// All ranks of this node wait for all others, with what they tell them.
    Fence(Vec<u8>, Answer),
    /// One asks what a rank of another node has told.
    Asked(u32, Answer),
    /// What [`Server::find`] has found, by its number.
    Found(u64, Option<Vec<u8>>),
}

/// The way back to whoever waits for bytes.
pub struct Answer {
    to: OnBytes,
    of: *mut c_void,
}

// SAFETY: it is a number for the library, which takes answers from any thread.
unsafe impl Send for Answer {}

impl Answer {
    /// Gives them; none: there are none, and never will be.
    pub fn give(self, bytes: Option<Vec<u8>>) {
        extern "C" fn drop_bytes(bytes: *mut c_void) {
            // SAFETY: it is what is handed over below, and comes back once.
            drop(unsafe { Box::from_raw(bytes.cast::<Vec<u8>>()) });
        }
        let Some(to) = self.to else { return };
        let status = if bytes.is_some() { SUCCESS } else { ERROR };
        let Some(bytes) = bytes.filter(|bytes| !bytes.is_empty()) else {
            // SAFETY: the library waits for it, and there is nothing to read.
            return unsafe { to(status, ptr::null(), 0, self.of, None, ptr::null_mut()) };
        };
        let bytes = Box::new(bytes);
        let (first, len) = (bytes.as_ptr().cast(), bytes.len());
        let kept = Box::into_raw(bytes).cast();
        // SAFETY: the library waits for it. The bytes stay until it says that it has read them.
        unsafe { to(status, first, len, self.of, Some(drop_bytes), kept) }
    }
}

/// Who hears the events. The library hands nothing back by which several could be told apart.
struct Host {
    /// Ranks on all nodes.
    world_size: usize,
    hear: Box<dyn Fn(Event) + Send + Sync>,
}

static HOST: OnceLock<Host> = OnceLock::new();

fn tell(event: Event) {
    if let Some(host) = HOST.get() {
        (host.hear)(event);
    }
}

/// The one of this process.
pub struct Server {
    library: Library,
    space: CString,
}

impl Server {
    /// Starts it for the ranks of this node. `hear` is called on another thread, and may wait.
    ///
    /// # Errors
    /// If the library does not do it. What it leaves ends with the process.
    pub fn start(
        path: &Path,
        space: &Space,
        hear: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<Server, PmixError> {
        let library = library::load(path)?;
        let world_size = space.nodes.iter().map(|(_, ranks)| *ranks as usize).sum();
        HOST.get_or_init(|| Host { world_size, hear: Box::new(hear) });
        let directory = text(&space.server_directory());
        let (host, _) = &space.nodes[space.here as usize];
        let settings = library.attributes(&[
            (c"pmix.srvr.tmpdir", Value::Text(&directory)),
            (c"pmix.sys.tmpdir", Value::Text(&directory)),
            (c"pmix.hname", Value::Text(&text(host))),
            // Each rank would look for itself what the machine looks like.
            (c"pmix.srvr.share", Value::Flag(true)),
        ])?;
        // SAFETY: both are read before the call returns.
        check("PMIx_server_init", unsafe {
            (library.init)(&MODULE, settings.first, settings.len)
        })?;
        let server = Server { library, space: text(&space.name) };
        server.register(space)?;
        Ok(server)
    }

    /// Tells the library who there is.
    fn register(&self, space: &Space) -> Result<(), PmixError> {
        let Library { map_nodes, map_ranks, register, register_rank, .. } = self.library;
        let names: Vec<&str> = space.nodes.iter().map(|(name, _)| name.as_str()).collect();
        let (names, ranks) = (text(&names.join(",")), text(&ranks_of_nodes(space)));
        let (mut node_map, mut rank_map) = (ptr::null_mut(), ptr::null_mut());
        // SAFETY: the texts are ours, and the maps are made anew.
        let (nodes, ranks) = unsafe {
            (map_nodes(names.as_ptr(), &mut node_map), map_ranks(ranks.as_ptr(), &mut rank_map))
        };
        check("PMIx_generate_regex", nodes)?;
        check("PMIx_generate_ppn", ranks)?;
        let world_size = space.nodes.iter().map(|(_, ranks)| *ranks).sum();
        let directory = text(&space.ranks_directory());
        let known = self.library.attributes(&[
            (c"pmix.jobid", Value::Text(&self.space)),
            (c"pmix.nmap", Value::Map(node_map)),
            (c"pmix.pmap", Value::Map(rank_map)),
            (c"pmix.job.size", Value::Number(world_size)),
            (c"pmix.univ.size", Value::Number(world_size)),
            (c"pmix.max.size", Value::Number(world_size)),
            (c"pmix.num.nodes", Value::Number(space.nodes.len() as u32)),
            (c"pmix.tmpdir", Value::Text(&directory)),
            (c"pmix.nsdir", Value::Text(&directory)),
        ])?;
        let own = space.ranks();
        // SAFETY: name and attributes are read before it returns, since nobody is called back.
        check("PMIx_server_register_nspace", unsafe {
            let (name, count) = (self.space.as_ptr(), own.len() as i32);
            register(name, count, known.first, known.len, None, ptr::null_mut())
        })?;
        for rank in own {
            let (uid, gid) = (getuid().as_raw(), getgid().as_raw());
            // SAFETY: as above.
            check("PMIx_server_register_client", unsafe {
                let (rank, nothing) = (self.rank(rank), ptr::null_mut());
                register_rank(&rank, uid, gid, nothing, None, nothing)
            })?;
        }
        Ok(())
    }

    /// A rank of the gang, as the library names it.
    fn rank(&self, rank: u32) -> Process {
        let mut namespace = [0; 256];
        // The last stays a zero.
        for (to, from) in namespace[..255].iter_mut().zip(self.space.to_bytes()) {
            *to = *from as c_char;
        }
        Process { namespace, rank }
    }

    /// The variables by which a rank finds the server.
    ///
    /// # Errors
    /// If the library has none.
    pub fn variables(&self, rank: u32) -> Result<Vec<(String, String)>, PmixError> {
        let mut texts = ptr::null_mut();
        // SAFETY: the list is made anew, and ends with a null.
        check("PMIx_server_setup_fork", unsafe {
            (self.library.variables)(&self.rank(rank), &mut texts)
        })?;
        let mut variables = Vec::new();
        // SAFETY: the list ends with a null, and each text with a zero.
        while let Some(text) = unsafe { texts.as_ref() }.filter(|text| !text.is_null()) {
            // SAFETY: see above.
            let text = unsafe { CStr::from_ptr(*text) }.to_string_lossy().into_owned();
            variables.extend(text.split_once('=').map(|(name, value)| (name.into(), value.into())));
            // SAFETY: the end has not come.
            texts = unsafe { texts.add(1) };
        }
        Ok(variables)
    }

    /// Asks what a rank of this node has told, or waits until it does. [`Event::Found`] has it.
    pub fn find(&self, rank: u32, number: u64) {
        extern "C" fn found(status: Status, first: *const c_char, len: usize, of: *mut c_void) {
            // SAFETY: the library has so many bytes there until this returns.
            let bytes = (status == SUCCESS).then(|| unsafe { bytes(first, len) });
            tell(Event::Found(of as u64, bytes));
        }
        let of = number as *mut c_void;
        // SAFETY: what is handed back is a number.
        let status = unsafe { (self.library.find)(&self.rank(rank), found, of) };
        if status != SUCCESS {
            tell(Event::Found(number, None));
        }
    }

    /// Takes away what ranks have left in memory that they share, if they could not do so.
    pub fn clean(&self) {
        // SAFETY: the name is read before the call returns, since nobody is called back.
        unsafe { (self.library.deregister)(self.space.as_ptr(), None, ptr::null_mut()) }
    }
}

/// The value of an attribute.
enum Value<'a> {
    Flag(bool),
    Number(u32),
    Text(&'a CStr),
    /// What the library has made, of a length that only it knows.
    Map(*const c_char),
}

impl Library {
    /// Attributes in a row, in memory that nobody takes back.
    fn attributes(&self, all: &[(&CStr, Value<'_>)]) -> Result<Attributes, PmixError> {
        let mut made = Attributes { kind: 0, len: 0, first: ptr::null_mut() };
        // SAFETY: the list is made and given back here. Each value is of the kind that is named,
        // and is copied.
        unsafe {
            let list = (self.list)();
            for (name, value) in all {
                let (kind, value): (u16, *const c_void) = match value {
                    Value::Flag(flag) => (FLAG, ptr::from_ref(flag).cast()),
                    Value::Number(number) => (NUMBER, ptr::from_ref(number).cast()),
                    Value::Text(text) => (TEXT, text.as_ptr().cast()),
                    Value::Map(map) => (MAP, map.cast()),
                };
                check("PMIx_Info_list_add", (self.add)(list, name.as_ptr(), value, kind))?;
            }
            let converted = (self.convert)(list, &mut made);
            (self.release)(list);
            check("PMIx_Info_list_convert", converted)?;
        }
        Ok(made)
    }
}

/// Ranks of each node, as `0,1;2,3`.
fn ranks_of_nodes(space: &Space) -> String {
    let mut first = 0;
    let of_node = |(_, ranks): &(String, u32)| {
        let ranks = (first..first + ranks).map(|rank| rank.to_string()).collect::<Vec<_>>();
        first += ranks.len() as u32;
        ranks.join(",")
    };
    space.nodes.iter().map(of_node).collect::<Vec<_>>().join(";")
}

fn check(what: &'static str, status: Status) -> Result<(), PmixError> {
    match status {
        SUCCESS | DONE => Ok(()),
        status => Err(PmixError::Refused(what, status)),
    }
}

/// Names of nodes and directories have no NUL; one that had would end there.
fn text(text: &str) -> CString {
    let until = text.split('\0').next().unwrap_or_default();
    CString::new(until).unwrap_or_default()
}

/// # Safety
/// So many bytes are there, if any.
// SAFETY: for callers, see above.
unsafe fn bytes(first: *const c_char, len: usize) -> Vec<u8> {
    match first.is_null() || len == 0 {
        true => Vec::new(),
        // SAFETY: as for this function.
        false => unsafe { std::slice::from_raw_parts(first.cast::<u8>(), len) }.to_vec(),
    }
}

/// What the library calls, on its own thread.
static MODULE: Module = Module {
    connected: None,
    finalized,
    abort,
    fence,
    modex,
    others: [None; 14],
    job_control,
    more: [None; 7],
    connected_2: connected,
    later: [None; 36],
};

fn rank(process: *const Process) -> u32 {
    // SAFETY: the library names a rank with each call, which stays until that returns.
    unsafe { process.as_ref() }.map_or(0, |process| process.rank)
}

/// Lets whoever asked go on.
fn finish(done: OnDone, of: *mut c_void) -> Status {
    let Some(done) = done else { return DONE };
    // SAFETY: it is called once, with what came beside it.
    unsafe { done(SUCCESS, of) };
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
    tell(Event::Came(rank(process)));
    DONE
}

extern "C" fn finalized(
    process: *const Process,
    _: *mut c_void,
    done: OnDone,
    of: *mut c_void,
) -> Status {
    // Without a way back, the library tells that a rank is gone which has not done with it.
    if done.is_some() {
        tell(Event::Left(rank(process)));
    }
    finish(done, of)
}

extern "C" fn abort(
    process: *const Process,
    _: *mut c_void,
    code: Status,
    _: *const c_char,
    _: *const Process,
    _: usize,
    done: OnDone,
    of: *mut c_void,
) -> Status {
    tell(Event::Aborted(rank(process), code));
    finish(done, of)
}

extern "C" fn fence(
    processes: *const Process,
    count: usize,
    _: *const c_void,
    _: usize,
    first: *const c_char,
    len: usize,
    to: OnBytes,
    of: *mut c_void,
) -> Status {
    // MPI waits for all. Some ranks of several nodes would need rounds of their own.
    let is_of_all = count == 1 && rank(processes) == EVERY_RANK;
    if !is_of_all && HOST.get().is_none_or(|host| host.world_size != count) {
        return NOT_SUPPORTED;
    }
    // SAFETY: the library has so many bytes there until this returns.
    let bytes = unsafe { bytes(first, len) };
    tell(Event::Fence(bytes, Answer { to, of }));
    SUCCESS
}

extern "C" fn modex(
    process: *const Process,
    _: *const c_void,
    _: usize,
    to: OnBytes,
    of: *mut c_void,
) -> Status {
    tell(Event::Asked(rank(process), Answer { to, of }));
    SUCCESS
}

/// Without it, the library would not take away files that ranks have named for that.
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
    fn ranks_are_told_by_node() {
        let nodes = vec![("a".into(), 2), ("b".into(), 1), ("c".into(), 3)];
        let space = Space { name: "x".into(), nodes, here: 1, directory: "/tmp".into() };
        assert_eq!(ranks_of_nodes(&space), "0,1;2;3,4,5");
        assert_eq!(space.ranks(), 2..3);
    }
}
