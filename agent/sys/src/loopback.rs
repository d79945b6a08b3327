//! Keeps the processes of a cgroup from connecting to a loopback server of another such cgroup,
//! although they share the host's network.
//!
//! One BPF program records the *owner* of each new socket. Two more run when a process connects to
//! a loopback address: they look up the listener, and deny the call if it has another owner. The
//! host's own services have no owner, and stay reachable.

use crate::addresses::{PORT_OFFSET, SOCKET_TYPE_OFFSET, V4_ADDRESS_OFFSET, V6_ADDRESS_OFFSET};
use crate::bpf::{
    self, CALL, EXIT_SEQUENCE_LEN, FRAME_POINTER, Hook, Instruction, LOAD_WORD, MOVE_IMMEDIATE,
    MOVE_REGISTER, R0, R1, R2, R3, R4, SKIP_IF_EQUAL, STORE_IMMEDIATE, STORE_REGISTER, Verdict,
    exit_with, if_word_equals, instruction, load_map, load_word, point_to_stack, skip_unless_equal,
};
use nix::libc;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::LazyLock;

/// All cgroups of a machine share the map of owners, and find it by this name.
const MAP_NAME: [u8; 16] = *b"yard_socket_job\0";

// Opcodes.
const AND_IMMEDIATE: u8 = 0x54;
const STORE_HALF_REGISTER: u8 = 0x6b;
// The kernel's helper functions.
const SK_LOOKUP_TCP: u32 = 84;
const SK_RELEASE: u32 = 86;
const SK_STORAGE_GET: u32 = 107;

const R5: u8 = 5;
// These registers survive a call.
const LISTENER: u8 = 6;
const LISTENER_OWNER: u8 = 7;

/// The offset from the frame pointer of the `struct bpf_sock_tuple`: the source address, the
/// destination address, the source port and the destination port.
const TUPLE_OFFSET: i16 = -36;

/// Whether the kernel accepts the programs. If so, this process holds the map from now on, so that
/// the shims that it starts all find the same one.
#[must_use]
pub fn can_isolate_loopback() -> bool {
    static PROGRAMS: LazyLock<io::Result<[(Hook, OwnedFd); 3]>> = LazyLock::new(|| load(0));
    PROGRAMS.is_ok()
}

/// Attaches the programs to a v2 cgroup, for its lifetime. Cgroups with the same `owner` reach each
/// other's servers.
pub fn isolate_loopback(cgroup: BorrowedFd<'_>, owner: u32) -> io::Result<()> {
    load(owner)?.iter().try_for_each(|(hook, program)| bpf::attach(cgroup, program, *hook))
}

fn load(owner: u32) -> io::Result<[(Hook, OwnedFd); 3]> {
    let map = bpf::find_map(MAP_NAME).map_or_else(|| bpf::create_socket_map(MAP_NAME), Ok)?;
    let load = |hook, code: &[Instruction]| bpf::load(hook, code).map(|program| (hook, program));
    let tcp_only = |body: Vec<Instruction>| {
        let check = if_word_equals(SOCKET_TYPE_OFFSET, libc::SOCK_STREAM as u32, &body);
        [check, exit_with(Verdict::Allow).into()].concat()
    };
    Ok([
        load(Hook::CreateSocket, &record_owner(&map, owner))?,
        load(Hook::Connect4, &tcp_only(check_v4(&map, owner, V4_ADDRESS_OFFSET)))?,
        load(Hook::Connect6, &tcp_only(check_v6(&map, owner)))?,
    ])
}

fn set(register: u8, value: u32) -> Instruction {
    instruction(MOVE_IMMEDIATE, register, 0, value)
}

fn copy(destination: u8, source: u8) -> Instruction {
    instruction(MOVE_REGISTER, destination | source << 4, 0, 0)
}

/// Points `R0` to the owner of the socket in `R2`, or sets it to 0 if there is none.
fn find_owner(map: &OwnedFd, should_create: bool) -> Vec<Instruction> {
    let call = [set(R3, 0), set(R4, should_create.into()), instruction(CALL, 0, 0, SK_STORAGE_GET)];
    [&load_map(map)[..], &call].concat()
}

/// The program for a new socket, which is its context.
fn record_owner(map: &OwnedFd, owner: u32) -> Vec<Instruction> {
    let store = [
        instruction(SKIP_IF_EQUAL, R0, 1 + EXIT_SEQUENCE_LEN, 0),
        instruction(STORE_IMMEDIATE, R0, 0, owner),
    ];
    let verdicts = [exit_with(Verdict::Allow), exit_with(Verdict::Deny)].concat();
    [&[copy(R2, R1)][..], &find_owner(map, /* should_create */ true), &store, &verdicts].concat()
}

/// Exits with a verdict if the word at `address_offset` of the context is an IPv4 loopback address.
fn check_v4(map: &OwnedFd, owner: u32, address_offset: i16) -> Vec<Instruction> {
    let word = |address: Ipv4Addr| u32::from_ne_bytes(address.octets());
    let check = check_listener(map, owner, 4);
    let is_loopback = [
        load_word(R3, address_offset),
        // A connection to the unspecified address goes to the loopback address.
        skip_unless_equal(R3, word(Ipv4Addr::UNSPECIFIED), 1),
        set(R3, word(Ipv4Addr::LOCALHOST)),
        copy(R2, R3),
        instruction(AND_IMMEDIATE, R2, 0, word(Ipv4Addr::new(255, 0, 0, 0))),
        skip_unless_equal(R2, word(Ipv4Addr::new(127, 0, 0, 0)), check.len() as i16),
    ];
    [&is_loopback[..], &check].concat()
}

/// Exits with a verdict if the destination is `::1`, `::`, or a mapped IPv4 loopback address.
fn check_v6(map: &OwnedFd, owner: u32) -> Vec<Instruction> {
    let [first, second, third, last] = [0, 4, 8, 12].map(|offset| V6_ADDRESS_OFFSET + offset);
    let check = [vec![set(R3, 1_u32.to_be())], check_listener(map, owner, 16)].concat();
    let is_loopback = [
        load_word(R2, last),
        instruction(AND_IMMEDIATE, R2, 0, !1_u32.to_be()),
        skip_unless_equal(R2, 0, check.len() as i16),
    ];
    let native = if_word_equals(third, 0, &[&is_loopback[..], &check].concat());
    let mapped = if_word_equals(third, 0xffff_u32.to_be(), &check_v4(map, owner, last));
    if_word_equals(first, 0, &if_word_equals(second, 0, &[native, mapped].concat()))
}

/// Exits with the verdict on the listener at the context's port. Its address has `address_bytes`,
/// and is all zeros except for its last word, which is in `R3`.
fn check_listener(map: &OwnedFd, owner: u32, address_bytes: i16) -> Vec<Instruction> {
    const CURRENT_NETWORK_NAMESPACE: u32 = u32::MAX;
    let ports_offset = TUPLE_OFFSET + 2 * address_bytes;
    let clear = |offset| instruction(STORE_IMMEDIATE, FRAME_POINTER, offset, 0);
    let mut code: Vec<Instruction> = (TUPLE_OFFSET..=ports_offset).step_by(4).map(clear).collect();
    code.extend([
        instruction(STORE_REGISTER, FRAME_POINTER | R3 << 4, ports_offset - 4, 0),
        load_word(R2, PORT_OFFSET),
        instruction(STORE_HALF_REGISTER, FRAME_POINTER | R2 << 4, ports_offset + 2, 0),
    ]);
    code.extend(point_to_stack(R2, TUPLE_OFFSET));
    code.extend([
        set(R3, 2 * address_bytes as u32 + 4),
        set(R4, CURRENT_NETWORK_NAMESPACE),
        set(R5, 0),
        instruction(CALL, 0, 0, SK_LOOKUP_TCP),
    ]);
    let mut compare = vec![copy(LISTENER, R0), copy(R2, R0), set(LISTENER_OWNER, owner)];
    compare.extend(find_owner(map, /* should_create */ false));
    compare.extend([
        instruction(SKIP_IF_EQUAL, R0, 1, 0),
        instruction(LOAD_WORD, LISTENER_OWNER | R0 << 4, 0, 0),
        copy(R1, LISTENER),
        instruction(CALL, 0, 0, SK_RELEASE),
        skip_unless_equal(LISTENER_OWNER, owner, EXIT_SEQUENCE_LEN),
    ]);
    // Without a listener, the kernel refuses the connection itself.
    code.push(instruction(SKIP_IF_EQUAL, R0, compare.len() as i16, 0));
    code.extend(compare);
    code.extend([exit_with(Verdict::Allow), exit_with(Verdict::Deny)].concat());
    code
}
