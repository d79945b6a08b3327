//! Restricts the destinations of all sockets that the processes of a cgroup create.
//!
//! One BPF program drops packets of any protocol. TCP would retransmit them for minutes, so two
//! more programs make `connect` fail immediately. All three look up the address in one
//! longest-prefix map.

use crate::addresses::{SOCKET_TYPE_OFFSET, V4_ADDRESS_OFFSET, V6_ADDRESS_OFFSET};
use crate::bpf::{
    self, CALL, EXIT_SEQUENCE_LEN, FRAME_POINTER, Hook, Instruction, MOVE_IMMEDIATE, MOVE_REGISTER,
    R0, R1, R2, R3, R4, SKIP_IF_EQUAL, STORE_IMMEDIATE, STORE_REGISTER, Verdict, exit_with,
    if_word_equals, instruction, load_map, load_word, point_to_stack, skip_unless_equal,
};
use nix::libc;
use std::io;
use std::net::Ipv6Addr;
use std::os::fd::{BorrowedFd, OwnedFd};

/// The offset from the frame pointer of the lookup key, which each program builds on its stack. The
/// key is a prefix length of 4 bytes, followed by an IPv6 address that ends at the frame pointer.
const KEY_OFFSET: i16 = -20;
const V4_ADDRESS_BYTES: i16 = 4;
const V6_ADDRESS_BYTES: i16 = 16;

/// Initializes the key as the IPv4-mapped address 0.0.0.0, with a prefix length of 128.
fn init_key() -> Vec<Instruction> {
    let prefix_len = 128;
    let words = [prefix_len, 0, 0, 0xffff_u32.to_be(), 0];
    (KEY_OFFSET..)
        .step_by(4)
        .zip(words)
        .map(|(offset, word)| instruction(STORE_IMMEDIATE, FRAME_POINTER, offset, word))
        .collect()
}

/// Ends the program with the map's verdict on the key.
fn exit_with_map_verdict(map: &OwnedFd) -> Vec<Instruction> {
    const MAP_LOOKUP_ELEM: u32 = 1;
    let mut code = load_map(map).to_vec();
    code.extend(point_to_stack(R2, KEY_OFFSET));
    code.extend([
        instruction(CALL, 0, 0, MAP_LOOKUP_ELEM),
        // If no entry matches, skip to the `Deny` verdict, past the next three instructions and the
        // `Allow` verdict.
        instruction(SKIP_IF_EQUAL, R0, 3 + EXIT_SEQUENCE_LEN, 0),
        // Copy the pointer to the entry from `R0` to `R1`. Then load the entry, and skip to the
        // `Deny` verdict unless it is true.
        instruction(MOVE_REGISTER, R1, 0, 0),
        load_word(R2, 0),
        skip_unless_equal(R2, u32::from(true), EXIT_SEQUENCE_LEN),
    ]);
    code.extend([exit_with(Verdict::Allow), exit_with(Verdict::Deny)].concat());
    code
}

/// The program that checks a `connect` call. Its context is a `struct bpf_sock_addr`, in which the
/// destination address starts at `address_offset` and is `address_bytes` long.
fn connect_program(map: &OwnedFd, address_offset: i16, address_bytes: i16) -> Vec<Instruction> {
    let mut body = init_key();
    // Copy the address, word by word, to the end of the key.
    for word_offset in (0..address_bytes).step_by(4) {
        body.extend([
            load_word(R2, address_offset + word_offset),
            instruction(STORE_REGISTER, FRAME_POINTER | R2 << 4, word_offset - address_bytes, 0),
        ]);
    }
    body.extend(exit_with_map_verdict(map));
    // Check only TCP: applications connect a UDP socket to a public address just to find their own
    // address, and that must not fail. The packet program still filters UDP traffic.
    [
        if_word_equals(SOCKET_TYPE_OFFSET, libc::SOCK_STREAM as u32, &body),
        exit_with(Verdict::Allow).into(),
    ]
    .concat()
}

/// The program that checks a packet. Its context is a `struct __sk_buff`, whose data begins with
/// the IP header.
fn packet_program(map: &OwnedFd) -> Vec<Instruction> {
    const PROTOCOL_OFFSET: i16 = 16;
    const SKB_LOAD_BYTES: u32 = 26;
    let mut code = init_key();
    // The offset and size of the destination address in each protocol's header.
    for (protocol, destination_offset, address_bytes) in
        [(libc::ETH_P_IP, 16, 4), (libc::ETH_P_IPV6, 24, 16)]
    {
        // Copy the destination address into the key, and drop the packet if that fails.
        let mut body = vec![
            instruction(MOVE_IMMEDIATE, R2, 0, destination_offset),
            instruction(MOVE_IMMEDIATE, R4, 0, address_bytes),
        ];
        body.extend(point_to_stack(R3, -(address_bytes as i16)));
        body.extend([
            instruction(CALL, 0, 0, SKB_LOAD_BYTES),
            instruction(SKIP_IF_EQUAL, R0, EXIT_SEQUENCE_LEN, 0),
        ]);
        body.extend(exit_with(Verdict::Deny));
        body.extend(exit_with_map_verdict(map));
        code.extend(if_word_equals(PROTOCOL_OFFSET, (protocol as u16).to_be().into(), &body));
    }
    code.extend(exit_with(Verdict::Deny));
    code
}

/// A filter of destination addresses, loaded into the kernel and ready to be attached to cgroups.
#[derive(Debug)]
pub struct EgressFilter {
    programs: [(Hook, OwnedFd); 3],
}

impl EgressFilter {
    /// Loads a filter. Each rule is a network, the length of its prefix, and whether it is allowed.
    /// An IPv4 network is given as an IPv4-mapped IPv6 network. An address that matches no rule is
    /// denied.
    pub fn new(rules: &[(Ipv6Addr, u8, bool)]) -> io::Result<EgressFilter> {
        let map = bpf::create_prefix_map(rules)?;
        let load =
            |hook, code: Vec<Instruction>| bpf::load(hook, &code).map(|program| (hook, program));
        let programs = [
            load(Hook::Egress, packet_program(&map))?,
            load(Hook::Connect4, connect_program(&map, V4_ADDRESS_OFFSET, V4_ADDRESS_BYTES))?,
            load(Hook::Connect6, connect_program(&map, V6_ADDRESS_OFFSET, V6_ADDRESS_BYTES))?,
        ];
        Ok(EgressFilter { programs })
    }

    /// Attaches the filter to a v2 cgroup, for the lifetime of that cgroup.
    pub fn attach(&self, cgroup: BorrowedFd<'_>) -> io::Result<()> {
        self.programs.iter().try_for_each(|(hook, program)| bpf::attach(cgroup, program, *hook))
    }
}
