//! Parses a pickle of protocol 4 or 5 into a graph. Nothing is imported or called: a call becomes
//! an [`Object::Call`]. Python's module `pickletools` documents the opcodes.
//!
//! **Invariant.** Time and memory are linear in the size of the pickle, whatever its bytes.

/// An index into [`Pickle::objects`].
pub(super) type Id = usize;

pub(super) enum Object<'a> {
    None,
    Bool(bool),
    /// Little-endian bytes, and whether they are in two's complement.
    Integer {
        bytes: &'a [u8],
        is_signed: bool,
    },
    Float(f64),
    Text(&'a [u8]),
    Bytes(&'a [u8]),
    List(Vec<Id>),
    Tuple(Vec<Id>),
    Set(Vec<Id>),
    /// Keys alternate with their values.
    Dict(Vec<Id>),
    /// A class or a function.
    Global {
        module: Id,
        name: Id,
    },
    /// `state` is the argument of `__setstate__`. `entries` are added to the result, as to a list
    /// or a dict.
    Call {
        callable: Id,
        arguments: Id,
        state: Option<Id>,
        entries: Vec<Id>,
    },
}

/// The objects may refer to each other in cycles.
pub(super) struct Pickle<'a> {
    pub(super) objects: Vec<Object<'a>>,
    pub(super) root: Id,
}

/// `None` if the pickle is invalid, or has an opcode that results rarely have.
pub(super) fn parse(input: &[u8]) -> Option<Pickle<'_>> {
    let mut parser = Parser { input, ..Parser::default() };
    loop {
        match parser.take(1)?[0] {
            b'.' => return Some(Pickle { root: parser.stack.pop()?, objects: parser.objects }),
            opcode => parser.execute(opcode)?,
        }
    }
}

#[derive(Default)]
struct Parser<'a> {
    input: &'a [u8],
    objects: Vec<Object<'a>>,
    stack: Vec<Id>,
    /// The length of the stack at each open `MARK`.
    marks: Vec<usize>,
    memo: Vec<Id>,
}

impl<'a> Parser<'a> {
    fn execute(&mut self, opcode: u8) -> Option<()> {
        match opcode {
            // PROTO and FRAME
            0x80 => _ = self.take(1)?,
            0x95 => _ = self.take(8)?,
            b'(' => self.marks.push(self.stack.len()),
            // MEMOIZE, BINGET and LONG_BINGET
            0x94 => self.memo.push(*self.stack.last()?),
            b'h' | b'j' => {
                let index = self.number(if opcode == b'h' { 1 } else { 4 })?;
                self.stack.push(*self.memo.get(index)?);
            }
            // POP and POP_MARK
            b'0' => _ = self.stack.pop()?,
            b'1' => _ = self.pop_to_mark()?,
            // APPEND and SETITEM
            b'a' | b's' => {
                let entries = self.pop_last(if opcode == b'a' { 1 } else { 2 })?;
                self.add_to_top(entries)?;
            }
            // APPENDS, SETITEMS and ADDITEMS
            b'e' | b'u' | 0x90 => {
                let entries = self.pop_to_mark()?;
                self.add_to_top(entries)?;
            }
            // BUILD
            b'b' => {
                let new_state = self.stack.pop()?;
                let Object::Call { state, .. } = &mut self.objects[*self.stack.last()?] else {
                    return None;
                };
                *state = Some(new_state);
            }
            _ => {
                let object = self.read_object(opcode)?;
                self.stack.push(self.objects.len());
                self.objects.push(object);
            }
        }
        Some(())
    }

    fn read_object(&mut self, opcode: u8) -> Option<Object<'a>> {
        Some(match opcode {
            b'N' => Object::None,
            0x88 | 0x89 => Object::Bool(opcode == 0x88),
            b'K' => Object::Integer { bytes: self.take(1)?, is_signed: false },
            b'M' => Object::Integer { bytes: self.take(2)?, is_signed: false },
            b'J' => Object::Integer { bytes: self.take(4)?, is_signed: true },
            0x8a => Object::Integer { bytes: self.take_counted(1)?, is_signed: true },
            b'G' => Object::Float(f64::from_be_bytes(self.take(8)?.try_into().ok()?)),
            0x8c => Object::Text(self.take_counted(1)?),
            b'X' => Object::Text(self.take_counted(4)?),
            b'C' => Object::Bytes(self.take_counted(1)?),
            b'B' => Object::Bytes(self.take_counted(4)?),
            0x96 => Object::Bytes(self.take_counted(8)?),
            b']' => Object::List(Vec::new()),
            b'}' => Object::Dict(Vec::new()),
            0x8f => Object::Set(Vec::new()),
            0x91 => Object::Set(self.pop_to_mark()?),
            b')' => Object::Tuple(Vec::new()),
            0x85..=0x87 => Object::Tuple(self.pop_last(usize::from(opcode - 0x84))?),
            b't' => Object::Tuple(self.pop_to_mark()?),
            // STACK_GLOBAL
            0x93 => {
                let [module, name] = self.pop_last(2)?[..] else { return None };
                Object::Global { module, name }
            }
            // REDUCE and NEWOBJ
            b'R' | 0x81 => {
                let [callable, arguments] = self.pop_last(2)?[..] else { return None };
                Object::Call { callable, arguments, state: None, entries: Vec::new() }
            }
            _ => return None,
        })
    }

    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.input.split_at_checked(len)?;
        self.input = rest;
        Some(taken)
    }

    /// An unsigned little-endian number of up to eight bytes.
    fn number(&mut self, len: usize) -> Option<usize> {
        let number = self.take(len)?.iter().rfold(0, |sum, byte| sum << 8 | u64::from(*byte));
        number.try_into().ok()
    }

    /// Bytes that follow their count, which has `count_len` bytes.
    fn take_counted(&mut self, count_len: usize) -> Option<&'a [u8]> {
        let len = self.number(count_len)?;
        self.take(len)
    }

    fn pop_last(&mut self, count: usize) -> Option<Vec<Id>> {
        Some(self.stack.split_off(self.stack.len().checked_sub(count)?))
    }

    fn pop_to_mark(&mut self) -> Option<Vec<Id>> {
        let mark = self.marks.pop()?;
        self.pop_last(self.stack.len().checked_sub(mark)?)
    }

    fn add_to_top(&mut self, new_entries: Vec<Id>) -> Option<()> {
        let (Object::List(entries)
        | Object::Set(entries)
        | Object::Dict(entries)
        | Object::Call { entries, .. }) = &mut self.objects[*self.stack.last()?]
        else {
            return None;
        };
        entries.extend(new_entries);
        Some(())
    }
}
