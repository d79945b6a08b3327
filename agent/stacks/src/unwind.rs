//! Finds the return addresses on a native stack, with the call frame information of its objects
//! (DWARF 5, section 6.4).
//!
//! A running thread is paused while its registers and the top of its stack are copied. A waiting
//! thread is unwound from the two registers that the kernel shows: its stack pointer and its
//! program counter. It is paused only if a frame needs another register, and the pause would not
//! affect its system call.
//!
//! Code without call frame information, such as the vDSO on AArch64, is unwound by frame pointers.

use crate::elf::{Bytes, CodeAddress, Objects, UnwindEntry};
use crate::limits::{EXPRESSION_STEPS_MAX, NATIVE_FRAMES_MAX, STACK_COPY_BYTES_MAX};
use crate::memory::{self, CodeMapping};
use crate::wait::Wait;
use gimli::{CfaRule, EvaluationResult, Register, RegisterRule, UnwindContext, Value};
use nix::errno::Errno;

/// The DWARF number of the stack pointer.
const STACK_POINTER: usize = if cfg!(target_arch = "aarch64") { 31 } else { 7 };
/// The index of the program counter in [`Registers`], where it is the last entry.
const PROGRAM_COUNTER: usize = if cfg!(target_arch = "aarch64") { 32 } else { 16 };
/// The DWARF number of the frame pointer.
const FRAME_POINTER: usize = if cfg!(target_arch = "aarch64") { 29 } else { 6 };
/// The DWARF number of the register with the return address of a leaf function, if there is one.
const LINK_REGISTER: Option<usize> = if cfg!(target_arch = "aarch64") { Some(30) } else { None };
/// A register that points further above the stack pointer than this is not a frame pointer.
const FRAME_BYTES_MAX: u64 = 1 << 20;
/// The bits of a return address without AArch64's pointer authentication code.
const ADDRESS_MASK: u64 = if cfg!(target_arch = "aarch64") { (1 << 48) - 1 } else { u64::MAX };

/// The registers of one frame, each `None` if it is unknown.
type Registers = [Option<u64>; PROGRAM_COUNTER + 1];

/// Unwinds the threads of one process.
pub(crate) struct Unwinder<'a> {
    pub(crate) pid: i32,
    pub(crate) mappings: &'a [CodeMapping],
    pub(crate) objects: &'a Objects,
}

/// A copy of the top of a stack.
struct StackCopy {
    pid: i32,
    start: u64,
    bytes: Vec<u8>,
}

/// Why a stack has no further frame.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StackEnd {
    /// The frame is the outermost, or its rules or memory cannot be read.
    NoCaller,
    /// The caller's frame depends on a register that is unknown.
    UnknownRegister,
}

/// Computes the registers of a frame's caller.
struct UnwindStep<'a> {
    entry: UnwindEntry<'a>,
    registers: &'a Registers,
    stack: &'a StackCopy,
}

impl Unwinder<'_> {
    /// The instructions that a thread's frames are executing, innermost first.
    pub(crate) fn unwind(&self, tid: i32, wait: &Wait) -> Result<Vec<CodeAddress>, Errno> {
        let mut partial_stack = Vec::new();
        if let Some(call) = wait.call {
            let mut registers: Registers = [None; _];
            registers[STACK_POINTER] = Some(call.stack_pointer);
            registers[PROGRAM_COUNTER] = Some(call.program_counter);
            let (addresses, end) =
                self.walk(registers, &StackCopy::take(self.pid, call.stack_pointer));
            if end == StackEnd::NoCaller {
                return Ok(addresses);
            }
            partial_stack = addresses;
        }
        if !wait.can_pause {
            return Ok(partial_stack);
        }
        let (registers, stack) = yard_agent_sys::with_paused_thread(tid, |values| {
            let registers: Registers = std::array::from_fn(|index| values.get(index).copied());
            (registers, StackCopy::take(self.pid, values[STACK_POINTER]))
        })?;
        let (addresses, _) = self.walk(registers, &stack);
        Ok(addresses)
    }

    fn walk(&self, mut registers: Registers, stack: &StackCopy) -> (Vec<CodeAddress>, StackEnd) {
        let mut addresses = Vec::new();
        let mut context = UnwindContext::new();
        let mut is_return_address = false;
        let mut is_stack_pointer_exact = true;
        while addresses.len() < NATIVE_FRAMES_MAX {
            // A return address may already belong to the next line or function, so look up the byte
            // before it.
            let program_counter = registers[PROGRAM_COUNTER].unwrap_or(0);
            let instruction = program_counter.saturating_sub(u64::from(is_return_address));
            let mut mappings = self.mappings.iter();
            let Some(mapping) = mappings.find(|mapping| mapping.addresses.contains(&instruction))
            else {
                break;
            };
            let code = self.objects.locate(self.pid, mapping, instruction);
            addresses.push(code.clone());
            let address = code.address.filter(|_| is_stack_pointer_exact);
            let rules = address.and_then(|at| Some((at, code.object.unwind_entry(at)?)));
            let Some((address, entry)) = rules else {
                match caller_by_frame_pointer(&registers, stack, mapping, addresses.len() == 1) {
                    Ok(caller_registers) => registers = caller_registers,
                    Err(end) => return (addresses, end),
                }
                is_return_address = true;
                // On AArch64, the saved frame pointer may be anywhere in its frame. The rules of
                // the callers need the stack pointer, so their frame pointers are followed too.
                is_stack_pointer_exact = LINK_REGISTER.is_none();
                continue;
            };
            // The frame that a signal has interrupted continues at its program counter, which is
            // therefore not a return address.
            is_return_address = !entry.frame_description.is_signal_trampoline();
            let step = UnwindStep { entry, registers: &registers, stack };
            match step.caller_registers(&mut context, address) {
                Ok(caller_registers) if caller_registers == registers => break,
                Ok(caller_registers) => registers = caller_registers,
                Err(end) => return (addresses, end),
            }
        }
        (addresses, StackEnd::NoCaller)
    }
}

/// The registers of the caller of a frame in `mapping`, without call frame information. A frame
/// pointer points to the caller's frame pointer, which the return address follows.
fn caller_by_frame_pointer(
    registers: &Registers,
    stack: &StackCopy,
    mapping: &CodeMapping,
    is_innermost: bool,
) -> Result<Registers, StackEnd> {
    let value_of = |index: usize| registers[index].ok_or(StackEnd::UnknownRegister);
    let (frame_pointer, stack_pointer) = (value_of(FRAME_POINTER)?, value_of(STACK_POINTER)?);
    let link = LINK_REGISTER.filter(|_| is_innermost).and_then(|index| registers[index]);
    let link = link.map(|address| address & ADDRESS_MASK);
    let mut caller: Registers = [None; _];
    // A leaf function saves no frame pointer, so following it would skip the calling library.
    if link.is_some_and(|address| !mapping.addresses.contains(&address)) {
        caller[FRAME_POINTER] = Some(frame_pointer);
        caller[STACK_POINTER] = Some(stack_pointer);
        caller[PROGRAM_COUNTER] = link;
        return Ok(caller);
    }
    if frame_pointer.wrapping_sub(stack_pointer) > FRAME_BYTES_MAX {
        return Err(StackEnd::NoCaller);
    }
    caller[FRAME_POINTER] = Some(stack.word_at(frame_pointer)?);
    caller[STACK_POINTER] = Some(frame_pointer.wrapping_add(16));
    caller[PROGRAM_COUNTER] = Some(stack.word_at(frame_pointer.wrapping_add(8))? & ADDRESS_MASK);
    Ok(caller)
}

impl StackCopy {
    fn take(pid: i32, stack_pointer: u64) -> StackCopy {
        // On x86-64, a function may keep saved registers in 128 bytes below the stack pointer.
        let start = stack_pointer.saturating_sub(128);
        let bytes = memory::read(pid, start, STACK_COPY_BYTES_MAX).unwrap_or_default();
        StackCopy { pid, start, bytes }
    }

    /// The word at `address`. An address outside the copy is read from the process, which may have
    /// continued. That usually works, because outer frames rarely change.
    fn word_at(&self, address: u64) -> Result<u64, StackEnd> {
        let offset = address.wrapping_sub(self.start) as usize;
        match self.bytes.get(offset..).and_then(|bytes| bytes.first_chunk()) {
            Some(bytes) => Ok(u64::from_ne_bytes(*bytes)),
            None => memory::read_word(self.pid, address).ok_or(StackEnd::NoCaller),
        }
    }
}

impl UnwindStep<'_> {
    fn caller_registers(
        &self,
        context: &mut UnwindContext<usize>,
        address: u64,
    ) -> Result<Registers, StackEnd> {
        let UnwindEntry { section, bases, frame_description } = &self.entry;
        let rules = frame_description.unwind_info_for_address(*section, bases, context, address)?;
        // The canonical frame address (CFA) is the caller's stack pointer.
        let frame_address = match rules.cfa() {
            CfaRule::RegisterAndOffset { register, offset } => {
                self.register(*register)?.wrapping_add_signed(*offset)
            }
            CfaRule::Expression(expression) => {
                self.evaluate(expression.get(*section)?, /* initial_value */ None)?
            }
        };
        let value_of = |register| match rules.register(register) {
            None | Some(RegisterRule::SameValue) => self.register(register),
            Some(RegisterRule::Register(other)) => self.register(other),
            Some(RegisterRule::Offset(offset)) => {
                self.stack.word_at(frame_address.wrapping_add_signed(offset))
            }
            Some(RegisterRule::ValOffset(offset)) => Ok(frame_address.wrapping_add_signed(offset)),
            Some(RegisterRule::Expression(expression)) => {
                self.stack.word_at(self.evaluate(expression.get(*section)?, Some(frame_address))?)
            }
            Some(RegisterRule::ValExpression(expression)) => {
                self.evaluate(expression.get(*section)?, Some(frame_address))
            }
            Some(_) => Err(StackEnd::NoCaller),
        };
        let mut caller: Registers =
            std::array::from_fn(|index| value_of(Register(index as u16)).ok());
        caller[STACK_POINTER] = Some(frame_address);
        let return_address = value_of(frame_description.cie().return_address_register())?;
        caller[PROGRAM_COUNTER] = Some(return_address & ADDRESS_MASK);
        Ok(caller)
    }

    fn register(&self, register: Register) -> Result<u64, StackEnd> {
        let value = self.registers.get(usize::from(register.0)).copied().flatten();
        value.ok_or(StackEnd::UnknownRegister)
    }

    fn evaluate(
        &self,
        expression: gimli::Expression<Bytes>,
        initial_value: Option<u64>,
    ) -> Result<u64, StackEnd> {
        let mut evaluation = expression.evaluation(self.entry.frame_description.cie().encoding());
        evaluation.set_max_iterations(EXPRESSION_STEPS_MAX);
        if let Some(initial_value) = initial_value {
            evaluation.set_initial_value(initial_value);
        }
        let mut result = evaluation.evaluate()?;
        loop {
            result = match result {
                EvaluationResult::RequiresMemory { address, .. } => {
                    evaluation.resume_with_memory(Value::Generic(self.stack.word_at(address)?))?
                }
                EvaluationResult::RequiresRegister { register, .. } => {
                    evaluation.resume_with_register(Value::Generic(self.register(register)?))?
                }
                EvaluationResult::Complete => {
                    let value = evaluation.value_result().ok_or(StackEnd::NoCaller)?;
                    let all_bits_mask = u64::MAX;
                    return Ok(value.to_u64(all_bits_mask)?);
                }
                _ => return Err(StackEnd::NoCaller),
            };
        }
    }
}

impl From<gimli::Error> for StackEnd {
    fn from(_: gimli::Error) -> StackEnd {
        StackEnd::NoCaller
    }
}
