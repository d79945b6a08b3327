//! Splits Rust source into code, comments and strings, so that a word in a string or a comment is
//! not mistaken for code. It is exact enough for searching words, but is not a parser.

/// A Rust source file, split into its code, comments and strings.
#[derive(Debug, Default)]
pub(crate) struct Layers {
    /// The code of each line, with the content of string and character literals replaced by spaces.
    pub(crate) code: Vec<String>,
    /// The comments of each line.
    pub(crate) comments: Vec<String>,
    /// The content of string literals, with line numbers from 1. A multi-line literal has one entry
    /// per line.
    pub(crate) strings: Vec<(usize, String)>,
}

/// The kind of token that the current character belongs to.
#[derive(Clone, Copy)]
enum Within {
    Code,
    LineComment,
    /// A block comment, with its nesting depth.
    BlockComment(u32),
    /// A string literal. `is_escaped` is set after an escaping backslash.
    Text {
        escaped: bool,
    },
    /// A raw string literal, with the number of `#` that closes it.
    RawText(usize),
}

/// Splits a source file into its code, comments and strings.
pub(crate) fn layers(text: &str) -> Layers {
    let mut split = Layers::default();
    let mut state = Within::Code;
    for line in text.lines() {
        let mut code = String::new();
        let mut comment = String::new();
        let mut string = String::new();
        let line_number = split.code.len() + 1;
        let chars: Vec<char> = line.chars().collect();
        let mut position = 0;
        while position < chars.len() {
            let (next_state, consumed) = step(state, &chars, position);
            let token = &chars[position..position + consumed];
            match (state, next_state) {
                // Only a character literal consumes more than one character here. Drop its content.
                (Within::Code, Within::Code) if consumed > 1 => code.push_str("' '"),
                (Within::Code, Within::Code) => code.extend(token),
                (Within::Code, Within::Text { .. } | Within::RawText(_)) => code.push('"'),
                (Within::Text { .. } | Within::RawText(_), Within::Code) => {
                    code.push('"');
                    split.strings.push((line_number, std::mem::take(&mut string)));
                }
                (Within::Text { .. } | Within::RawText(_), _) => {
                    code.push(' ');
                    string.extend(token);
                }
                _ => comment.extend(token),
            }
            state = next_state;
            position += consumed;
        }
        state = match state {
            Within::LineComment => Within::Code,
            // A backslash at the end of a line escapes the line break, not the next line's first
            // character.
            Within::Text { .. } => Within::Text { escaped: false },
            Within::Code | Within::BlockComment(_) | Within::RawText(_) => state,
        };
        if !string.is_empty() {
            split.strings.push((line_number, string));
        }
        split.code.push(code);
        split.comments.push(comment);
    }
    split
}

/// Scans the next token at `position`. Returns the state after it, and its length in characters.
fn step(state: Within, chars: &[char], position: usize) -> (Within, usize) {
    let starts_with = |text: &str| {
        text.chars().enumerate().all(|(offset, c)| chars.get(position + offset) == Some(&c))
    };
    match state {
        Within::Code if starts_with("//") => (Within::LineComment, 2),
        Within::Code if starts_with("/*") => (Within::BlockComment(1), 2),
        Within::Code if starts_with("\"") => (Within::Text { escaped: false }, 1),
        Within::Code => match raw_text_start(chars, position) {
            Some(hashes) => (Within::RawText(hashes), hashes + 2),
            None => (Within::Code, character_len(chars, position).unwrap_or(1)),
        },
        Within::LineComment => (Within::LineComment, 1),
        Within::BlockComment(depth) if starts_with("/*") => (Within::BlockComment(depth + 1), 2),
        Within::BlockComment(1) if starts_with("*/") => (Within::Code, 2),
        Within::BlockComment(depth) if starts_with("*/") => (Within::BlockComment(depth - 1), 2),
        Within::BlockComment(depth) => (Within::BlockComment(depth), 1),
        Within::Text { escaped: true } => (Within::Text { escaped: false }, 1),
        Within::Text { escaped: false } if starts_with("\"") => (Within::Code, 1),
        Within::Text { escaped: false } => (Within::Text { escaped: starts_with("\\") }, 1),
        Within::RawText(hashes) if starts_with("\"") && hashes_after(chars, position) >= hashes => {
            (Within::Code, hashes + 1)
        }
        Within::RawText(hashes) => (Within::RawText(hashes), 1),
    }
}

/// The number of consecutive `#` right after `position`.
fn hashes_after(chars: &[char], position: usize) -> usize {
    chars[position + 1..].iter().take_while(|c| **c == '#').count()
}

/// If a raw string starts at `position`, its number of `#`. This matches the `r` of `r"`, `r#"` and
/// `br"`.
fn raw_text_start(chars: &[char], position: usize) -> Option<usize> {
    let continues_identifier = |c: &char| c.is_alphanumeric() && *c != 'b' || *c == '_';
    if chars[position] != 'r' || position > 0 && continues_identifier(&chars[position - 1]) {
        return None;
    }
    let hashes = hashes_after(chars, position);
    (chars.get(position + 1 + hashes) == Some(&'"')).then_some(hashes)
}

/// The length of the character literal that starts at `position`. `None` for a lifetime or any
/// other token.
fn character_len(chars: &[char], position: usize) -> Option<usize> {
    if chars[position] != '\'' {
        return None;
    }
    match chars.get(position + 1)? {
        '\\' => chars[position + 3..].iter().position(|c| *c == '\'').map(|end| end + 4),
        _ => (chars.get(position + 2) == Some(&'\'')).then_some(3),
    }
}

#[test]
fn strings_and_comments_are_no_code() {
    let source = [
        r##"let a = "x // y"; // why /* not"##,
        r###"let b = r#"in "raw" text"#; let c: &'a u8 = b'"'; /* one /* two */ still */ end"###,
        "let d = \"two",
        "lines \\\" here\"; done('\\'', '\\u{7f}', 'z');",
        "let e = \"three \\",
        "\"; code()",
    ]
    .join("\n");
    let split = layers(&source);
    assert_eq!(split.code[0].trim_end(), "let a = \"      \";");
    assert_eq!(split.comments[0], "// why /* not");
    assert_eq!(split.strings[0], (1, "x // y".to_string()));
    assert_eq!(
        split.code[1], "let b = \"             \"; let c: &'a u8 = b' ';  end",
        "raw text, lifetimes and nested comments"
    );
    assert_eq!(split.comments[1], "/* one /* two */ still */");
    assert_eq!(split.code[2], "let d = \"   ");
    assert_eq!(split.code[3], "             \"; done(' ', ' ', ' ');");
    assert_eq!(
        split.code[5], "\"; code()",
        "the string ends at the first quote of its second line"
    );
}
