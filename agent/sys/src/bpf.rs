//! Assembles, loads and attaches BPF programs for v2 cgroups. See bpf(2) and `linux/bpf.h`.

use nix::libc;
use std::ffi::CStr;
use std::io;
use std::net::Ipv6Addr;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

/// An instruction as its eight bytes.
pub(crate) type Instruction = [u8; 8];

const LOAD_WORD: u8 = 0x61;
/// Compares 32 bits, since the 64-bit comparison would sign-extend the value.
const SKIP_UNLESS_EQUAL: u8 = 0x56;
const SET: u8 = 0xb7;
const EXIT: u8 = 0x95;

/// `registers`: the source in the high four bits, and the destination in the low ones.
pub(crate) fn instruction(code: u8, registers: u8, offset: i16, value: u32) -> Instruction {
    let offset = offset.to_ne_bytes();
    let value = value.to_ne_bytes();
    [code, registers, offset[0], offset[1], value[0], value[1], value[2], value[3]]
}

/// Loads into `register` the 32 bits at byte `offset` of the structure that register 1 points to.
pub(crate) fn load_word(register: u8, offset: i16) -> Instruction {
    instruction(LOAD_WORD, register | 1 << 4, offset, 0)
}

/// Skips `count` instructions, unless the register holds this value.
pub(crate) fn skip_unless(register: u8, value: u32, count: i16) -> Instruction {
    instruction(SKIP_UNLESS_EQUAL, register, count, value)
}

/// Exits the program with a verdict: allow or deny.
pub(crate) fn answer(allow: bool) -> [Instruction; 2] {
    [instruction(SET, 0, 0, u32::from(allow)), instruction(EXIT, 0, 0, 0)]
}

/// The operation that a program allows or denies. All programs of a cgroup and its ancestors must
/// allow an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Opening a device.
    Device,
    /// Connecting to an IPv4 address.
    Connect4,
    /// Connecting to an IPv6 address.
    Connect6,
    /// Sending to an IPv4 address without a connection.
    Send4,
    /// Sending to an IPv6 address without a connection.
    Send6,
    /// Sending a packet.
    Egress,
}

impl Kind {
    /// The kernel's program type and attach type.
    fn kernel_types(self) -> (u32, u32) {
        const CGROUP_SKB: u32 = 8;
        const CGROUP_DEVICE: u32 = 15;
        const CGROUP_SOCK_ADDR: u32 = 18;
        match self {
            Kind::Device => (CGROUP_DEVICE, 6),
            Kind::Connect4 => (CGROUP_SOCK_ADDR, 10),
            Kind::Connect6 => (CGROUP_SOCK_ADDR, 11),
            Kind::Send4 => (CGROUP_SOCK_ADDR, 14),
            Kind::Send6 => (CGROUP_SOCK_ADDR, 15),
            Kind::Egress => (CGROUP_SKB, 1),
        }
    }
}

/// The arguments of `BPF_PROG_LOAD`.
#[repr(C)]
struct LoadArgs {
    kind: u32,
    instructions: u32,
    code: u64,
    license: u64,
    log: [u64; 2],
    version: u32,
    flags: u32,
    name: [u8; 16],
    interface: u32,
    attach_type: u32,
}

/// The arguments of `BPF_PROG_ATTACH` and `BPF_PROG_DETACH`.
#[repr(C)]
struct AttachArgs {
    target: u32,
    program: u32,
    kind: u32,
    flags: u32,
}

/// # Safety
/// `argument`, and any memory that it points to, must be valid for `command`.
// SAFETY: callers must meet the requirements above.
unsafe fn bpf<T>(command: libc::c_int, argument: &mut T) -> io::Result<RawFd> {
    // SAFETY: the pointer is to a structure of the size that is given.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, argument, size_of::<T>()) };
    match result {
        ..0 => Err(io::Error::last_os_error()),
        fd => Ok(fd as RawFd),
    }
}

/// Loads a program into the kernel.
pub(crate) fn load(kind: Kind, code: &[Instruction]) -> io::Result<OwnedFd> {
    const PROG_LOAD: libc::c_int = 5;
    const LICENSE: &CStr = c"Apache-2.0";
    let (program_type, attach_type) = kind.kernel_types();
    let mut argument = LoadArgs {
        kind: program_type,
        instructions: code.len() as u32,
        code: code.as_ptr() as u64,
        license: LICENSE.as_ptr() as u64,
        log: [0; 2],
        version: 0,
        flags: 0,
        name: [0; 16],
        interface: 0,
        attach_type,
    };
    // SAFETY: code and licence outlive the call.
    let fd = unsafe { bpf(PROG_LOAD, &mut argument)? };
    // SAFETY: the descriptor is new, and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Attaches a program to a cgroup, which also applies it to the cgroup's descendants.
pub(crate) fn attach(group: BorrowedFd<'_>, program: &OwnedFd, kind: Kind) -> io::Result<()> {
    const PROG_ATTACH: libc::c_int = 8;
    const ALLOW_MULTI: u32 = 2;
    let mut argument = AttachArgs {
        target: group.as_raw_fd() as u32,
        program: program.as_raw_fd() as u32,
        kind: kind.kernel_types().1,
        flags: ALLOW_MULTI,
    };
    // SAFETY: the argument contains no pointers.
    unsafe { bpf(PROG_ATTACH, &mut argument) }.map(drop)
}

/// Replaces all programs of a kind that are attached to the cgroup itself.
pub(crate) fn replace(group: BorrowedFd<'_>, new: Option<&OwnedFd>, kind: Kind) -> io::Result<()> {
    const PROG_DETACH: libc::c_int = 9;
    let old = attached(group, kind)?;
    // Agents before 0.8.0 attached exclusively, so their program must be detached first.
    let retry = new.filter(|new| attach(group, new, kind).is_err());
    for program in old {
        let target = group.as_raw_fd() as u32;
        let program = program.as_raw_fd() as u32;
        // SAFETY: the argument contains no pointers.
        unsafe {
            bpf(
                PROG_DETACH,
                &mut AttachArgs { target, program, kind: kind.kernel_types().1, flags: 0 },
            )?
        };
    }
    retry.map_or(Ok(()), |new| attach(group, new, kind))
}

fn attached(group: BorrowedFd<'_>, kind: Kind) -> io::Result<Vec<OwnedFd>> {
    const PROG_GET_FD_BY_ID: libc::c_int = 13;
    const PROG_QUERY: libc::c_int = 16;
    /// The kernel's limit.
    const PROGRAMS_MAX: usize = 64;
    #[repr(C)]
    #[derive(Default)]
    struct Query {
        target: u32,
        kind: u32,
        flags: [u32; 2],
        ids: u64,
        count: u32,
        /// Newer kernels write further fields, whatever size they are given.
        rest: [u32; 9],
    }
    let mut ids = [0_u32; PROGRAMS_MAX];
    let mut query = Query {
        target: group.as_raw_fd() as u32,
        kind: kind.kernel_types().1,
        ids: ids.as_mut_ptr() as u64,
        count: PROGRAMS_MAX as u32,
        ..Query::default()
    };
    // SAFETY: `ids` outlives the call, and has room for `count` entries.
    unsafe { bpf(PROG_QUERY, &mut query)? };
    let open = |mut id| {
        // SAFETY: the argument contains no pointers, and the result is a new descriptor.
        unsafe { bpf(PROG_GET_FD_BY_ID, &mut id).map(|fd| OwnedFd::from_raw_fd(fd)) }
    };
    ids.into_iter().take(query.count as usize).map(open).collect()
}

/// A longest-prefix map from IPv6 networks to 32-bit booleans.
pub(crate) fn prefix_map(entries: &[(Ipv6Addr, u8, bool)]) -> io::Result<OwnedFd> {
    const MAP_CREATE: libc::c_int = 0;
    const MAP_UPDATE_ELEM: libc::c_int = 2;
    const LPM_TRIE: u32 = 11;
    const NO_PREALLOC: u32 = 1;
    #[repr(C)]
    struct Update {
        map: u32,
        padding: u32,
        key: u64,
        value: u64,
    }
    let key_bytes = 20;
    let value_bytes = 4;
    let mut create = [LPM_TRIE, key_bytes, value_bytes, entries.len() as u32 + 1, NO_PREALLOC];
    // SAFETY: the argument contains no pointers, and the result is a new descriptor.
    let map = unsafe { OwnedFd::from_raw_fd(bpf(MAP_CREATE, &mut create)?) };
    for &(address, prefix, value) in entries {
        let key = [&u32::from(prefix).to_ne_bytes()[..], &address.octets()].concat();
        let value = u32::from(value);
        let mut update = Update {
            map: map.as_raw_fd() as u32,
            padding: 0,
            key: key.as_ptr() as u64,
            value: &raw const value as u64,
        };
        // SAFETY: the key and the value have the map's sizes, and outlive the call.
        unsafe { bpf(MAP_UPDATE_ELEM, &mut update)? };
    }
    Ok(map)
}

/// Interprets a program, for the few instructions that tests need. `words` is the structure that
/// register 1 points to.
#[cfg(test)]
pub(crate) fn run(code: &[Instruction], words: &[u32]) -> bool {
    let mut registers = [0u32; 6];
    let mut counter = 0;
    loop {
        let [opcode, register, offset_0, offset_1, value @ ..] = code[counter];
        let register = usize::from(register & 0xf);
        let offset = i16::from_ne_bytes([offset_0, offset_1]);
        let value = u32::from_ne_bytes(value);
        counter += 1;
        match opcode {
            LOAD_WORD => registers[register] = words[offset as usize / 4],
            SKIP_UNLESS_EQUAL if registers[register] != value => counter += offset as usize,
            SKIP_UNLESS_EQUAL => {}
            SET => registers[register] = value,
            EXIT => return registers[0] == 1,
            opcode => panic!("{opcode:x}"),
        }
    }
}
