//! Prints a pickled value for people: plain data, dates, paths, enums, NumPy scalars and vectors,
//! and the fields of the user's own classes.
//! Any other object is shown by its class, such as `<DataFrame>`.

use super::pickle::{self, Id, Object, Pickle};
use std::path::PathBuf;
use yard_present::text;

/// Printing stops once the text has this size, and at this depth. So a cycle does no harm.
const TEXT_BYTES_MAX: usize = 2_000;
const DEPTH_MAX: usize = 8;
const PATH_PARTS_MAX: usize = 64;

/// The value of a pickle. A string that is the whole value has no quotes.
pub(super) fn describe(bytes: &[u8]) -> String {
    let Some(pickle) = pickle::parse(bytes) else { return describe_size(bytes.len() as u64) };
    let mut printer = Printer { pickle: &pickle, output: String::new() };
    match &pickle.objects[pickle.root] {
        Object::Text(text) => printer.output = String::from_utf8_lossy(text).into(),
        _ => printer.print(pickle.root, 0),
    }
    printer.output
}

/// Stands for a value that cannot be printed.
pub(super) fn describe_size(size_bytes: u64) -> String {
    format!("<a Python object of {}>", text::bytes(size_bytes))
}

/// The string with which a pickled tuple begins.
pub(super) fn first_text(bytes: &[u8]) -> Option<String> {
    let pickle = pickle::parse(bytes)?;
    pickle.text(*pickle.tuple(pickle.root).first()?).map(String::from)
}

impl Pickle<'_> {
    fn text(&self, id: Id) -> Option<&str> {
        let Object::Text(bytes) = self.objects[id] else { return None };
        std::str::from_utf8(bytes).ok()
    }

    fn tuple(&self, id: Id) -> &[Id] {
        if let Object::Tuple(entries) = &self.objects[id] { entries } else { &[] }
    }

    /// The top-level package and the name of a class or a function.
    fn global(&self, id: Id) -> Option<(&str, &str)> {
        let Object::Global { module, name } = self.objects[id] else { return None };
        Some((self.text(module)?.split('.').next()?, self.text(name)?))
    }

    /// The name of a class of the caller's script, which the SDK pickles as a call of `find_class`.
    fn own_class_name(&self, id: Id) -> Option<&str> {
        let Object::Call { callable, arguments, .. } = self.objects[id] else { return None };
        self.global(callable).filter(|(_, name)| *name == "find_class")?;
        self.text(*self.tuple(arguments).get(2)?)
    }

    /// The values in a NumPy buffer, up to the number that a text can show. `None` for a type
    /// other than little-endian integers, floats, Booleans and strings.
    fn elements(&self, buffer: Id, dtype: Id) -> Option<Vec<String>> {
        let Object::Bytes(bytes) = self.objects[buffer] else { return None };
        let Object::Call { arguments, state, .. } = self.objects[dtype] else { return None };
        self.text(*self.tuple(state?).get(1)?).filter(|byte_order| *byte_order != ">")?;
        let (kind, size) = self.text(*self.tuple(arguments).first()?)?.split_at_checked(1)?;
        let size = size.parse().ok().filter(|size| *size > 0)?;
        if kind == "U" {
            // The size counts UTF-32 characters, and zeros pad a shorter string.
            let strings = bytes.chunks(usize::checked_mul(size, 4)?).take(TEXT_BYTES_MAX);
            return strings.map(|string| Some(format!("{:?}", decode_utf32(string)?))).collect();
        }
        let format = |bytes: &[u8]| match (kind, size) {
            ("f", 4) => Some(format!("{:?}", f32::from_le_bytes(bytes.try_into().ok()?))),
            ("f", 8) => Some(format!("{:?}", f64::from_le_bytes(bytes.try_into().ok()?))),
            ("i" | "u", _) => format_integer(bytes, kind == "i"),
            ("b", 1) => Some(format_bool(bytes != [0]).into()),
            _ => None,
        };
        bytes.chunks_exact(size).take(TEXT_BYTES_MAX).map(format).collect()
    }
}

struct Printer<'a> {
    pickle: &'a Pickle<'a>,
    output: String,
}

impl Printer<'_> {
    fn print(&mut self, id: Id, depth: usize) {
        let pickle = self.pickle;
        let text = match &pickle.objects[id] {
            _ if depth > DEPTH_MAX => "…".into(),
            Object::None => "None".into(),
            Object::Bool(value) => format_bool(*value).into(),
            Object::Integer { bytes, is_signed } => {
                format_integer(bytes, *is_signed).unwrap_or_else(|| "<int>".into())
            }
            Object::Float(value) => format!("{value:?}"),
            Object::Text(bytes) => format!("{:?}", String::from_utf8_lossy(bytes)),
            Object::Bytes(bytes) => format!("<{}>", text::count(bytes.len() as u64, "byte")),
            Object::List(entries) => return self.print_all(["[", ", ", "]"], entries, depth),
            Object::Tuple(entries) => return self.print_all(["(", ", ", ")"], entries, depth),
            Object::Set(entries) if entries.is_empty() => "set()".into(),
            Object::Set(entries) => return self.print_all(["{", ", ", "}"], entries, depth),
            Object::Dict(entries) => return self.print_all(["{", ": ", "}"], entries, depth),
            Object::Global { name, .. } => pickle.text(*name).unwrap_or_default().into(),
            Object::Call { callable, arguments, state, entries } => {
                return self.print_call(*callable, *arguments, *state, entries, depth);
            }
        };
        self.output += &text;
    }

    /// `separator` follows the first, third, fifth entry and so on, and a comma the others.
    fn print_all(&mut self, [open, separator, close]: [&str; 3], entries: &[Id], depth: usize) {
        self.output += open;
        for (index, entry) in entries.iter().enumerate() {
            if index > 0 {
                self.output += if index % 2 == 1 { separator } else { ", " };
            }
            if self.output.len() >= TEXT_BYTES_MAX {
                self.output += "…";
                break;
            }
            self.print(*entry, depth + 1);
        }
        self.output += close;
    }

    fn print_call(
        &mut self,
        callable: Id,
        arguments: Id,
        state: Option<Id>,
        entries: &[Id],
        depth: usize,
    ) {
        let pickle = self.pickle;
        if let Some(name) = pickle.own_class_name(callable) {
            self.output += name;
            let fields = [pickle.tuple(arguments), state.as_slice()].concat();
            return self.print_all(["(", ", ", ")"], &fields, depth);
        }
        let (package, name) = pickle.global(callable).unwrap_or(("", "object"));
        let text = match (package, name, pickle.tuple(arguments)) {
            // The SDK attaches a task's warnings to its next result.
            (_, "with_notes", &[value, ..]) | ("collections", "Counter", &[value]) => {
                return self.print(value, depth + 1);
            }
            ("collections", "OrderedDict" | "defaultdict", _) => {
                return self.print_all(["{", ": ", "}"], entries, depth);
            }
            ("numpy", "scalar", &[dtype, buffer]) => {
                pickle.elements(buffer, dtype).map_or("<NumPy scalar>".into(), |all| all.concat())
            }
            ("numpy", "_frombuffer", &[buffer, dtype, shape, ..]) => {
                match pickle.elements(buffer, dtype).filter(|_| pickle.tuple(shape).len() == 1) {
                    Some(numbers) => format!("[{}]", numbers.join(", ")),
                    None => {
                        let parts = ["<ndarray of shape (", ", ", ")>"];
                        return self.print_all(parts, pickle.tuple(shape), depth);
                    }
                }
            }
            ("numpy", "_reconstruct", _) => "<ndarray>".into(),
            ("torch", "_rebuild_tensor_v2", _) => "<Tensor>".into(),
            // Some versions of Python pickle a member of an enum by its name.
            ("builtins", "getattr", &[class, member]) => {
                let class = pickle.own_class_name(class).or(pickle.global(class).map(|it| it.1));
                format!("{}.{}", class.unwrap_or("object"), pickle.text(member).unwrap_or_default())
            }
            ("pathlib", _, parts) => {
                let parts = parts.iter().take(PATH_PARTS_MAX).filter_map(|part| pickle.text(*part));
                let path: PathBuf = parts.collect();
                format!("{name}({:?})", path.to_string_lossy())
            }
            ("datetime", "date" | "datetime" | "time", &[packed, ref zone @ ..]) => {
                let Object::Bytes(bytes) = pickle.objects[packed] else {
                    return self.output += name;
                };
                self.output += &format_date_and_time(bytes).unwrap_or_else(|| format!("<{name}>"));
                return zone.iter().take(1).for_each(|zone| {
                    self.output += " ";
                    self.print(*zone, depth + 1);
                });
            }
            // Such as a `Decimal`, a `timedelta`, or a member of an enum.
            (_, _, arguments)
                if state.is_none()
                    && entries.is_empty()
                    && !arguments.is_empty()
                    && !name.starts_with('_') =>
            {
                self.output += name;
                return self.print_all(["(", ", ", ")"], arguments, depth);
            }
            _ => format!("<{name}>"),
        };
        self.output += &text;
    }
}

fn decode_utf32(bytes: &[u8]) -> Option<String> {
    let codes = bytes.as_chunks().0.iter().map(|code| u32::from_le_bytes(*code));
    let text: Option<String> = codes.take(TEXT_BYTES_MAX).map(char::from_u32).collect();
    Some(text?.trim_end_matches('\0').into())
}

/// The packed state of a `date`, a `time` or a `datetime`, in the format of Python's `str`. The
/// highest bit of the month or the hour is the attribute `fold`.
fn format_date_and_time(bytes: &[u8]) -> Option<String> {
    Some(match *bytes {
        [year_high, year_low, month, day] => {
            let year = u16::from_be_bytes([year_high, year_low]);
            format!("{year:04}-{:02}-{day:02}", month & 0x7f)
        }
        [hour, minute, second, high, middle, low] => {
            let micros = u32::from_be_bytes([0, high, middle, low]);
            let fraction = if micros == 0 { String::new() } else { format!(".{micros:06}") };
            format!("{:02}:{minute:02}:{second:02}{fraction}", hour & 0x7f)
        }
        _ if bytes.len() == 10 => {
            format!("{} {}", format_date_and_time(&bytes[..4])?, format_date_and_time(&bytes[4..])?)
        }
        _ => return None,
    })
}

fn format_bool(value: bool) -> &'static str {
    if value { "True" } else { "False" }
}

/// `None` for more than 15 little-endian bytes.
fn format_integer(bytes: &[u8], is_signed: bool) -> Option<String> {
    let is_negative = is_signed && bytes.last().is_some_and(|byte| *byte >= 0x80);
    let mut extended = [if is_negative { 0xff } else { 0 }; 16];
    extended[..15].get_mut(..bytes.len())?.copy_from_slice(bytes);
    Some(i128::from_le_bytes(extended).to_string())
}
