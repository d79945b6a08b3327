//! Assembles, loads and attaches BPF programs for v2 cgroups. See bpf(2) and `linux/bpf.h`.

use nix::libc;
use std::ffi::CStr;
use std::io;
use std::net::Ipv6Addr;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

/// An instruction as its eight bytes.
pub(crate) type Instruction = [u8; 8];

// Opcodes. Their operand registers share one byte, which is written `destination | source << 4`.
pub(crate) const LOAD_WORD: u8 = 0x61;
/// The 32-bit form of the comparison. The 64-bit form would sign-extend the instruction's constant.
const SKIP_UNLESS_EQUAL: u8 = 0x56;
pub(crate) const SKIP_IF_EQUAL: u8 = 0x15;
pub(crate) const STORE_IMMEDIATE: u8 = 0x62;
pub(crate) const STORE_REGISTER: u8 = 0x63;
pub(crate) const MOVE_IMMEDIATE: u8 = 0xb7;
pub(crate) const MOVE_REGISTER: u8 = 0xbf;
pub(crate) const CALL: u8 = 0x85;
const ADD_IMMEDIATE: u8 = 0x07;
const LOAD_WIDE: u8 = 0x18;
const EXIT: u8 = 0x95;

/// The register that holds the result of a call, and the program's verdict.
pub(crate) const R0: u8 = 0;
/// The register that initially points to the program's context. Registers 1 to 5 also hold the
/// arguments of a call.
pub(crate) const R1: u8 = 1;
pub(crate) const R2: u8 = 2;
pub(crate) const R3: u8 = 3;
pub(crate) const R4: u8 = 4;
/// The register that points just past the program's stack, so stack offsets are negative.
pub(crate) const FRAME_POINTER: u8 = 10;

/// The number of instructions that [`exit_with`] returns.
pub(crate) const EXIT_SEQUENCE_LEN: i16 = 2;

/// The result of a program.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Verdict {
    Deny = 0,
    Allow = 1,
}

/// Encodes an instruction. `registers` has the source in its high four bits, and the destination in
/// its low ones.
pub(crate) fn instruction(opcode: u8, registers: u8, offset: i16, value: u32) -> Instruction {
    let offset = offset.to_ne_bytes();
    let value = value.to_ne_bytes();
    [opcode, registers, offset[0], offset[1], value[0], value[1], value[2], value[3]]
}

/// Loads into `register` the 32 bits at byte `offset` of the structure that `R1` points to.
pub(crate) fn load_word(register: u8, offset: i16) -> Instruction {
    instruction(LOAD_WORD, register | R1 << 4, offset, 0)
}

/// Skips `count` instructions, unless the register holds `value`.
pub(crate) fn skip_unless_equal(register: u8, value: u32, count: i16) -> Instruction {
    instruction(SKIP_UNLESS_EQUAL, register, count, value)
}

/// Runs `body` if the word at `offset` of the program's context equals `value`. `load_word` reads
/// through `R1`, which points to the context when a program starts.
pub(crate) fn if_word_equals(offset: i16, value: u32, body: &[Instruction]) -> Vec<Instruction> {
    [&[load_word(R2, offset), skip_unless_equal(R2, value, body.len() as i16)], body].concat()
}

/// Points a register to `offset` bytes from the frame pointer.
pub(crate) fn point_to_stack(register: u8, offset: i16) -> [Instruction; 2] {
    [
        instruction(MOVE_REGISTER, register | FRAME_POINTER << 4, 0, 0),
        instruction(ADD_IMMEDIATE, register, 0, i32::from(offset) as u32),
    ]
}

/// Points `R1` to a map. A wide load takes two instructions.
pub(crate) fn load_map(map: &OwnedFd) -> [Instruction; 2] {
    const PSEUDO_MAP_FD: u8 = 1;
    [instruction(LOAD_WIDE, R1 | PSEUDO_MAP_FD << 4, 0, map.as_raw_fd() as u32), [0; 8]]
}

/// Exits the program with a verdict.
pub(crate) fn exit_with(verdict: Verdict) -> [Instruction; EXIT_SEQUENCE_LEN as usize] {
    [instruction(MOVE_IMMEDIATE, R0, 0, verdict as u32), instruction(EXIT, 0, 0, 0)]
}

/// The operation to which a program is attached, and which it allows or denies. All programs of a
/// cgroup and its ancestors must allow an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hook {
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
    /// Creating an IPv4 or IPv6 socket.
    CreateSocket,
}

impl Hook {
    /// The kernel's `bpf_prog_type`.
    fn program_type(self) -> u32 {
        const CGROUP_SKB: u32 = 8;
        const CGROUP_SOCK: u32 = 9;
        const CGROUP_DEVICE: u32 = 15;
        const CGROUP_SOCK_ADDR: u32 = 18;
        match self {
            Hook::Device => CGROUP_DEVICE,
            Hook::Connect4 | Hook::Connect6 | Hook::Send4 | Hook::Send6 => CGROUP_SOCK_ADDR,
            Hook::Egress => CGROUP_SKB,
            Hook::CreateSocket => CGROUP_SOCK,
        }
    }

    /// The kernel's `bpf_attach_type`.
    fn attach_type(self) -> u32 {
        match self {
            Hook::Device => 6,
            Hook::Connect4 => 10,
            Hook::Connect6 => 11,
            Hook::Send4 => 14,
            Hook::Send6 => 15,
            Hook::Egress => 1,
            Hook::CreateSocket => 2,
        }
    }
}

/// The arguments of `BPF_PROG_LOAD`.
#[repr(C)]
struct LoadArgs {
    program_type: u32,
    instruction_count: u32,
    instructions_ptr: u64,
    license_ptr: u64,
    /// The level, size and buffer of the verifier's log, which is not used.
    log: [u64; 2],
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
    interface_index: u32,
    attach_type: u32,
}

/// The arguments of `BPF_PROG_ATTACH` and `BPF_PROG_DETACH`.
#[repr(C)]
struct AttachArgs {
    cgroup_fd: u32,
    program_fd: u32,
    attach_type: u32,
    flags: u32,
}

/// Calls `bpf(2)`.
///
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
pub(crate) fn load(hook: Hook, code: &[Instruction]) -> io::Result<OwnedFd> {
    const PROG_LOAD: libc::c_int = 5;
    const LICENSE: &CStr = c"Apache-2.0";
    let mut load_args = LoadArgs {
        program_type: hook.program_type(),
        instruction_count: code.len() as u32,
        instructions_ptr: code.as_ptr() as u64,
        license_ptr: LICENSE.as_ptr() as u64,
        log: [0; 2],
        kernel_version: 0,
        flags: 0,
        name: [0; 16],
        interface_index: 0,
        attach_type: hook.attach_type(),
    };
    // SAFETY: the code and the license outlive the call.
    let fd = unsafe { bpf(PROG_LOAD, &mut load_args)? };
    // SAFETY: the descriptor is new, and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Attaches a program to a cgroup, which also applies it to the cgroup's descendants.
pub(crate) fn attach(cgroup: BorrowedFd<'_>, program: &OwnedFd, hook: Hook) -> io::Result<()> {
    const PROG_ATTACH: libc::c_int = 8;
    const ALLOW_MULTI: u32 = 2;
    let mut attach_args = AttachArgs {
        cgroup_fd: cgroup.as_raw_fd() as u32,
        program_fd: program.as_raw_fd() as u32,
        attach_type: hook.attach_type(),
        flags: ALLOW_MULTI,
    };
    // SAFETY: the argument contains no pointers.
    unsafe { bpf(PROG_ATTACH, &mut attach_args) }.map(drop)
}

/// Replaces the programs that are attached to a hook of the cgroup with `new_program`, or with
/// none. The programs of its ancestors are unaffected.
pub(crate) fn replace(
    cgroup: BorrowedFd<'_>,
    new_program: Option<&OwnedFd>,
    hook: Hook,
) -> io::Result<()> {
    const PROG_DETACH: libc::c_int = 9;
    let old_programs = attached_programs(cgroup, hook)?;
    // Attach the new program first. That fails if one of the old programs was attached without the
    // flag `ALLOW_MULTI`, which agents before 0.8.0 did not set. In that case, retry after the old
    // programs are detached.
    let program_to_retry = new_program.filter(|program| attach(cgroup, program, hook).is_err());
    for program in old_programs {
        let mut detach_args = AttachArgs {
            cgroup_fd: cgroup.as_raw_fd() as u32,
            program_fd: program.as_raw_fd() as u32,
            attach_type: hook.attach_type(),
            flags: 0,
        };
        // SAFETY: the argument contains no pointers.
        unsafe { bpf(PROG_DETACH, &mut detach_args)? };
    }
    program_to_retry.map_or(Ok(()), |program| attach(cgroup, program, hook))
}

fn attached_programs(cgroup: BorrowedFd<'_>, hook: Hook) -> io::Result<Vec<OwnedFd>> {
    const PROG_GET_FD_BY_ID: libc::c_int = 13;
    const PROG_QUERY: libc::c_int = 16;
    /// The kernel's limit.
    const PROGRAMS_MAX: usize = 64;
    #[repr(C)]
    #[derive(Default)]
    struct QueryArgs {
        cgroup_fd: u32,
        attach_type: u32,
        flags: [u32; 2],
        ids_ptr: u64,
        program_count: u32,
        /// Space for the further fields that newer kernels write, whatever size the caller passes.
        reserved: [u32; 9],
    }
    let mut ids = [0_u32; PROGRAMS_MAX];
    let mut query = QueryArgs {
        cgroup_fd: cgroup.as_raw_fd() as u32,
        attach_type: hook.attach_type(),
        ids_ptr: ids.as_mut_ptr() as u64,
        program_count: PROGRAMS_MAX as u32,
        ..QueryArgs::default()
    };
    // SAFETY: `ids` outlives the call, and has space for `program_count` entries.
    unsafe { bpf(PROG_QUERY, &mut query)? };
    let open_program = |mut id| {
        // SAFETY: the argument contains no pointers, and the result is a new descriptor.
        unsafe { bpf(PROG_GET_FD_BY_ID, &mut id).map(|fd| OwnedFd::from_raw_fd(fd)) }
    };
    ids.into_iter().take(query.program_count as usize).map(open_program).collect()
}

const MAP_CREATE: libc::c_int = 0;

/// Creates a longest-prefix map from IPv6 networks to booleans, which are stored as 32 bits. Each
/// entry is an address, a prefix length and the value.
pub(crate) fn create_prefix_map(entries: &[(Ipv6Addr, u8, bool)]) -> io::Result<OwnedFd> {
    const MAP_UPDATE_ELEM: libc::c_int = 2;
    const LPM_TRIE: u32 = 11;
    const NO_PREALLOC: u32 = 1;
    #[repr(C)]
    struct UpdateArgs {
        map_fd: u32,
        padding: u32,
        key_ptr: u64,
        value_ptr: u64,
    }
    // A key is a prefix length of 4 bytes and an address of 16.
    let key_bytes = 20;
    let value_bytes = 4;
    let entries_max = entries.len() as u32 + 1;
    let mut create_args = [LPM_TRIE, key_bytes, value_bytes, entries_max, NO_PREALLOC];
    // SAFETY: the argument contains no pointers, and the result is a new descriptor.
    let map = unsafe { OwnedFd::from_raw_fd(bpf(MAP_CREATE, &mut create_args)?) };
    for &(address, prefix_len, value) in entries {
        let key = [&u32::from(prefix_len).to_ne_bytes()[..], &address.octets()].concat();
        let value = u32::from(value);
        let mut update = UpdateArgs {
            map_fd: map.as_raw_fd() as u32,
            padding: 0,
            key_ptr: key.as_ptr() as u64,
            value_ptr: &raw const value as u64,
        };
        // SAFETY: the key and the value have the map's sizes, and outlive the call.
        unsafe { bpf(MAP_UPDATE_ELEM, &mut update)? };
    }
    Ok(map)
}

/// Opens the oldest map with this name that any process or program holds.
pub(crate) fn find_map(name: [u8; 16]) -> Option<OwnedFd> {
    const MAP_GET_NEXT_ID: libc::c_int = 12;
    const MAP_GET_FD_BY_ID: libc::c_int = 14;
    const OBJ_GET_INFO_BY_FD: libc::c_int = 15;
    /// The offset of the name in `struct bpf_map_info`.
    const NAME_OFFSET: usize = 24;
    #[repr(C)]
    struct InfoArgs {
        fd: u32,
        info_bytes: u32,
        info_ptr: u64,
    }
    let next_id = |id: &u32| {
        let mut ids = [*id, 0];
        // SAFETY: the argument contains no pointers.
        unsafe { bpf(MAP_GET_NEXT_ID, &mut ids) }.ok().map(|_| ids[1])
    };
    std::iter::successors(next_id(&0), next_id).find_map(|mut id| {
        // SAFETY: the argument contains no pointers, and the result is a new descriptor.
        let map = unsafe { OwnedFd::from_raw_fd(bpf(MAP_GET_FD_BY_ID, &mut id).ok()?) };
        let mut info = [0_u8; NAME_OFFSET + 16];
        let (fd, info_bytes) = (map.as_raw_fd() as u32, info.len() as u32);
        let mut args = InfoArgs { fd, info_bytes, info_ptr: info.as_mut_ptr() as u64 };
        // SAFETY: `info` outlives the call, and has the size that is given.
        unsafe { bpf(OBJ_GET_INFO_BY_FD, &mut args) }.ok()?;
        (info[NAME_OFFSET..] == name).then_some(map)
    })
}

/// Creates a map that stores 32 bits with a socket, for as long as that exists.
pub(crate) fn create_socket_map(name: [u8; 16]) -> io::Result<OwnedFd> {
    const BTF_LOAD: libc::c_int = 18;
    const SK_STORAGE: u32 = 24;
    const NO_PREALLOC: u32 = 1;
    #[repr(C)]
    struct CreateArgs {
        type_sizes_and_flags: [u32; 7],
        name: [u8; 16],
        interface_index: u32,
        types_fd: u32,
        key_and_value_type: [u32; 2],
    }
    // Such a map needs a description of its types in BTF (`linux/btf.h`): the magic number and
    // version, the offsets and sizes of the sections, one integer of 32 bits, and its name.
    let version = [&0xeb9f_u16.to_ne_bytes()[..], &[1, 0]].concat();
    let words = [24_u32, 0, 16, 16, 3, 1, 1 << 24, 4, 32].map(u32::to_ne_bytes);
    let types = [&version, words.as_flattened(), b"\0u\0"].concat();
    let (types_ptr, no_log) = (types.as_ptr() as u64, 0_u64);
    let mut load_args = [types_ptr.to_ne_bytes(), no_log.to_ne_bytes(), [0; 8]];
    load_args[2][..4].copy_from_slice(&(types.len() as u32).to_ne_bytes());
    // SAFETY: `types` outlives the call, and the result is a new descriptor.
    let types = unsafe { OwnedFd::from_raw_fd(bpf(BTF_LOAD, &mut load_args)?) };
    let mut create_args = CreateArgs {
        type_sizes_and_flags: [SK_STORAGE, 4, 4, 0, NO_PREALLOC, 0, 0],
        name,
        interface_index: 0,
        types_fd: types.as_raw_fd() as u32,
        key_and_value_type: [1, 1],
    };
    // SAFETY: the argument contains no pointers, and the result is a new descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(bpf(MAP_CREATE, &mut create_args)?) })
}

/// Interprets a program, for the few instructions that tests need. `context` is the structure that
/// `R1` points to. Returns whether the program allows the operation.
#[cfg(test)]
pub(crate) fn interpret(code: &[Instruction], context: &[u32]) -> bool {
    let mut registers = [0u32; 6];
    let mut program_counter = 0;
    loop {
        let [opcode, register_pair, offset_0, offset_1, value @ ..] = code[program_counter];
        let register = usize::from(register_pair & 0xf);
        let offset = i16::from_ne_bytes([offset_0, offset_1]);
        let value = u32::from_ne_bytes(value);
        program_counter += 1;
        match opcode {
            LOAD_WORD => registers[register] = context[offset as usize / 4],
            SKIP_UNLESS_EQUAL if registers[register] != value => program_counter += offset as usize,
            SKIP_UNLESS_EQUAL => {}
            MOVE_IMMEDIATE => registers[register] = value,
            EXIT => return registers[usize::from(R0)] == Verdict::Allow as u32,
            opcode => panic!("{opcode:x}"),
        }
    }
}
