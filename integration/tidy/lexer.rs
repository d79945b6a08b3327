//! Splits Rust source into code, comments and strings, so that a word in a string or a comment is
//! not mistaken for code. It is exact enough for searching words, but is not a parser.

/// A Rust source file, split into its code, comments and strings.
#[derive(Debug, Default)]
pub(crate) struct SplitSource {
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
enum LexState {
    Code,
    LineComment,
    /// A block comment, with its nesting depth.
    BlockComment(u32),
    /// A string literal. `is_escaped` is set after an escaping backslash.
    StringLiteral {
        is_escaped: bool,
    },
    /// A raw string literal, with the number of `#` that closes it.
    RawStringLiteral(usize),
}

/// Splits a source file into its code, comments and strings.
pub(crate) fn split_source(text: &str) -> SplitSource {
    let mut split = SplitSource::default();
    let mut state = LexState::Code;
    for line in text.lines() {
        let mut code = String::new();
        let mut comment = String::new();
        let mut string = String::new();
        let line_number = split.code.len() + 1;
        let chars: Vec<char> = line.chars().collect();
        let mut position = 0;
        while position < chars.len() {
            let (next_state, token_len) = scan_token(state, &chars, position);
            let token = &chars[position..position + token_len];
            match (state, next_state) {
                // Only a character literal consumes more than one character here. Drop its content.
                (LexState::Code, LexState::Code) if token_len > 1 => code.push_str("' '"),
                (LexState::Code, LexState::Code) => code.extend(token),
                (
                    LexState::Code,
                    LexState::StringLiteral { .. } | LexState::RawStringLiteral(_),
                ) => code.push('"'),
                (
                    LexState::StringLiteral { .. } | LexState::RawStringLiteral(_),
                    LexState::Code,
                ) => {
                    code.push('"');
                    split.strings.push((line_number, std::mem::take(&mut string)));
                }
                (LexState::StringLiteral { .. } | LexState::RawStringLiteral(_), _) => {
                    code.push(' ');
                    string.extend(token);
                }
                _ => comment.extend(token),
            }
            state = next_state;
            position += token_len;
        }
        state = match state {
            LexState::LineComment => LexState::Code,
            // A backslash at the end of a line escapes the line break, not the next line's first
            // character.
            LexState::StringLiteral { .. } => LexState::StringLiteral { is_escaped: false },
            LexState::Code | LexState::BlockComment(_) | LexState::RawStringLiteral(_) => state,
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
fn scan_token(state: LexState, chars: &[char], position: usize) -> (LexState, usize) {
    let starts_with = |text: &str| {
        text.chars().enumerate().all(|(offset, c)| chars.get(position + offset) == Some(&c))
    };
    match state {
        LexState::Code if starts_with("//") => (LexState::LineComment, 2),
        LexState::Code if starts_with("/*") => (LexState::BlockComment(1), 2),
        LexState::Code if starts_with("\"") => (LexState::StringLiteral { is_escaped: false }, 1),
        LexState::Code => match raw_string_hash_count(chars, position) {
            Some(hash_count) => (LexState::RawStringLiteral(hash_count), hash_count + 2),
            None => (LexState::Code, char_literal_len(chars, position).unwrap_or(1)),
        },
        LexState::LineComment => (LexState::LineComment, 1),
        LexState::BlockComment(depth) if starts_with("/*") => {
            (LexState::BlockComment(depth + 1), 2)
        }
        LexState::BlockComment(1) if starts_with("*/") => (LexState::Code, 2),
        LexState::BlockComment(depth) if starts_with("*/") => {
            (LexState::BlockComment(depth - 1), 2)
        }
        LexState::BlockComment(depth) => (LexState::BlockComment(depth), 1),
        LexState::StringLiteral { is_escaped: true } => {
            (LexState::StringLiteral { is_escaped: false }, 1)
        }
        LexState::StringLiteral { is_escaped: false } if starts_with("\"") => (LexState::Code, 1),
        LexState::StringLiteral { is_escaped: false } => {
            (LexState::StringLiteral { is_escaped: starts_with("\\") }, 1)
        }
        LexState::RawStringLiteral(hash_count)
            if starts_with("\"") && hash_sign_count_after(chars, position) >= hash_count =>
        {
            (LexState::Code, hash_count + 1)
        }
        LexState::RawStringLiteral(hash_count) => (LexState::RawStringLiteral(hash_count), 1),
    }
}

/// The number of consecutive `#` right after `position`.
fn hash_sign_count_after(chars: &[char], position: usize) -> usize {
    chars[position + 1..].iter().take_while(|c| **c == '#').count()
}

/// If a raw string starts at `position`, returns its number of `#`. `position` must be that of the
/// `r`, as in `r"`, `r#"` and `br"`.
fn raw_string_hash_count(chars: &[char], position: usize) -> Option<usize> {
    // A `b` before the `r` is taken as the prefix of a raw byte string, not as part of an
    // identifier.
    let continues_identifier = |c: &char| c.is_alphanumeric() && *c != 'b' || *c == '_';
    if chars[position] != 'r' || position > 0 && continues_identifier(&chars[position - 1]) {
        return None;
    }
    let hash_count = hash_sign_count_after(chars, position);
    (chars.get(position + 1 + hash_count) == Some(&'"')).then_some(hash_count)
}

/// The length of the character literal that starts at `position`. `None` for a lifetime or any
/// other token.
fn char_literal_len(chars: &[char], position: usize) -> Option<usize> {
    if chars[position] != '\'' {
        return None;
    }
    match chars.get(position + 1)? {
        // Skip the opening quote, the backslash and the escaped character, which may be a quote.
        '\\' => chars[position + 3..].iter().position(|c| *c == '\'').map(|end| end + 4),
        _ => (chars.get(position + 2) == Some(&'\'')).then_some(3),
    }
}

#[test]
fn strings_and_comments_are_separated_from_code() {
    let source = [
        r##"let a = "x // y"; // why /* not"##,
        r###"let b = r#"in "raw" text"#; let c: &'a u8 = b'"'; /* one /* two */ still */ end"###,
        "let d = \"two",
        "lines \\\" here\"; done('\\'', '\\u{7f}', 'z');",
        "let e = \"three \\",
        "\"; code()",
    ]
    .join("\n");
    let split = split_source(&source);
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
