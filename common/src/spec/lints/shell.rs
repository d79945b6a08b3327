//! A parser for the subset of POSIX shell and bash syntax that the lints and [`super::outline`]
//! need.
//!
//! Nothing is expanded or executed. Text that the parser does not understand gets no warning.

/// The maximum nesting depth of compound commands. Deeper scripts are not parsed.
const DEPTH_MAX: usize = 32;
/// The shell's operators, longest first, so that the first match is the longest.
const OPERATORS: [&str; 24] = [
    "&>>", "<<<", "<<-", ";;&", "&&", "||", "|&", ";;", ";&", "<<", ">>", ">&", "<&", ">|", "<>",
    "&>", ";", "&", "|", "(", ")", "<", ">", "\n",
];
/// Tokens that end a list of commands.
const LIST_TERMINATORS: [&str; 12] =
    ["then", "elif", "else", "fi", "do", "done", "esac", "}", ")", ";;", ";&", ";;&"];

/// A word or an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Token {
    /// The token as it is written.
    pub(super) raw: String,
    /// The token without quotes and escapes.
    pub(super) text: String,
    pub(super) is_operator: bool,
}

impl Token {
    /// A word that is taken literally, as in an argument list.
    pub(super) fn literal(text: &str) -> Token {
        Token { raw: text.into(), text: text.into(), is_operator: false }
    }

    /// Whether the word has the form `NAME=VALUE`.
    pub(super) fn is_assignment(&self) -> bool {
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_+[]".contains(c);
        self.raw.split_once('=').is_some_and(|(name, _)| name.chars().all(is_name_char))
    }

    pub(super) fn is_redirection(&self) -> bool {
        self.is_operator && self.raw.contains(['<', '>'])
    }
}

/// Commands that run in sequence.
pub(super) type CommandList = Vec<AndOrList>;

/// Pipelines that are joined by `&&` and `||`.
#[derive(Clone, Debug)]
pub(super) struct AndOrList {
    pub(super) pipelines: Vec<Pipeline>,
    pub(super) is_background: bool,
}

/// Statements that are joined by `|`.
#[derive(Clone, Debug)]
pub(super) struct Pipeline {
    pub(super) statements: Vec<Statement>,
    /// Whether `||` precedes the pipeline.
    pub(super) is_fallback: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Statement {
    /// The words of a simple command, without its redirections.
    Simple(Vec<Token>),
    /// `{ ...; }`
    Group(CommandList),
    /// `( ... )`
    Subshell(CommandList),
    /// An `if` or a `case`. The first field has the tokens that select the branch: the first
    /// condition of an `if` and its `then`, or the word that a `case` matches and its `in`. The
    /// second has the body of each branch.
    Branches(Vec<Token>, Vec<CommandList>),
    /// The body of `for`, `select`, `while` or `until`.
    Loop(CommandList),
    /// A function definition, with the name and the body.
    Function(String, CommandList),
}

/// The result of splitting a script into tokens.
#[derive(Debug, Default)]
pub(super) struct Scan<'a> {
    /// The tokens, without comments and here-documents.
    pub(super) tokens: Vec<Token>,
    /// The here-documents in which the shell expands parameters and substitutions.
    pub(super) expanded_documents: Vec<&'a str>,
    /// The rest of the script, from the first word in which a quote or bracket is not closed.
    pub(super) unread: &'a str,
}

/// Splits a script into tokens, without comments and here-documents. Returns `None` if a quote or
/// bracket is not closed.
pub(super) fn tokenize(script: &str) -> Option<Vec<Token>> {
    let Scan { tokens, unread, .. } = scan(script);
    unread.is_empty().then_some(tokens)
}

/// Splits a script into tokens, as far as possible.
pub(super) fn scan(script: &str) -> Scan<'_> {
    let mut rest = script;
    let mut tokens = Vec::<Token>::new();
    let mut expanded_documents = Vec::new();
    let mut here_document_delimiters: Vec<Token> = Vec::new();
    loop {
        rest = rest.trim_start_matches([' ', '\t', '\r']);
        // Drop the file descriptor number of a redirection, such as the 2 in `2>&1`.
        let after_digits = rest.trim_start_matches(|c: char| c.is_ascii_digit());
        if after_digits.starts_with(['<', '>']) {
            rest = after_digits;
        }
        // `((` starts an arithmetic command, and `<(` and `>(` a process substitution. They are
        // scanned as words, although they begin like operators.
        let starts_word = ["((", "<(", ">("].iter().any(|start| rest.starts_with(start));
        let operator =
            OPERATORS.iter().find(|operator| !starts_word && rest.starts_with(**operator));
        if rest.is_empty() {
            break;
        } else if let Some(next_line) = rest.strip_prefix("\\\n") {
            rest = next_line;
        } else if rest.starts_with('#') {
            rest = &rest[rest.find('\n').unwrap_or(rest.len())..];
        } else if let Some(operator) = operator {
            rest = &rest[operator.len()..];
            tokens.push(Token { is_operator: true, ..Token::literal(operator) });
            if *operator == "\n" {
                for delimiter in here_document_delimiters.drain(..) {
                    let document;
                    (document, rest) = split_here_document(rest, &delimiter.text);
                    // Quotes in the delimiter turn the expansions off.
                    expanded_documents
                        .extend((delimiter.raw == delimiter.text).then_some(document));
                }
            }
        } else {
            let Some(word) = scan_word(rest) else { break };
            rest = &rest[word.raw.len()..];
            if tokens.last().is_some_and(|last| matches!(last.raw.as_str(), "<<" | "<<-")) {
                here_document_delimiters.push(word.clone());
            }
            tokens.push(word);
        }
    }
    Scan { tokens, expanded_documents, unread: rest }
}

/// Splits a text after the line that ends a here-document.
fn split_here_document<'a>(text: &'a str, delimiter: &str) -> (&'a str, &'a str) {
    let mut end = 0;
    for line in text.split_inclusive('\n') {
        end += line.len();
        if line.trim() == delimiter {
            break;
        }
    }
    text.split_at(end)
}

/// Scans the word at the start of `source`. The word has at least one character. Returns `None` if
/// a quote or bracket is not closed.
fn scan_word(source: &str) -> Option<Token> {
    let mut offset = 0;
    let mut text = String::new();
    let mut in_double_quotes = false;
    while let Some(c) = source[offset..].chars().next() {
        let rest = &source[offset + c.len_utf8()..];
        // After these characters, a parenthesis is part of the word: `$(a)`, `<(a)`, `a=(b c)`.
        let may_precede_parenthesis = match c {
            '$' => true,
            '<' | '>' | '(' => offset == 0,
            _ => !in_double_quotes && "=@!+*?".contains(c),
        };
        // The number of bytes that are copied to `text` unchanged.
        let verbatim_len = match c {
            '\\' => {
                let escaped = rest.chars().next()?;
                text.extend((in_double_quotes && !"$`\"\\\n".contains(escaped)).then_some('\\'));
                text.extend((escaped != '\n').then_some(escaped));
                offset += 1 + escaped.len_utf8();
                continue;
            }
            '"' => {
                in_double_quotes = !in_double_quotes;
                offset += 1;
                continue;
            }
            '\'' if !in_double_quotes => {
                let end = rest.find('\'')?;
                text.push_str(&rest[..end]);
                offset += end + 2;
                continue;
            }
            '`' => rest.find('`')? + 2,
            '$' if !in_double_quotes && rest.starts_with('\'') => 1 + escaped_quote_len(rest)?,
            '$' if rest.starts_with('{') => 1 + bracketed_len(rest, '{', '}')?,
            '(' if offset == 0 => bracketed_len(source, '(', ')')?,
            _ if may_precede_parenthesis && rest.starts_with('(') => {
                1 + bracketed_len(rest, '(', ')')?
            }
            _ if offset > 0 && !in_double_quotes && " \t\r\n;&|()<>".contains(c) => break,
            _ => c.len_utf8(),
        };
        text.push_str(&source[offset..offset + verbatim_len]);
        offset += verbatim_len;
    }
    (!in_double_quotes).then(|| Token { raw: source[..offset].into(), text, is_operator: false })
}

/// The length in bytes of the quoted part of `$'...'`, with which `text` starts.
fn escaped_quote_len(text: &str) -> Option<usize> {
    let mut is_escaped = false;
    let (end, _) = text.char_indices().skip(1).find(|(_, c)| {
        let was_escaped = is_escaped;
        is_escaped = !was_escaped && *c == '\\';
        !was_escaped && *c == '\''
    })?;
    Some(end + 1)
}

/// A part of a word or of a here-document that the shell replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expansion<'a> {
    /// A parameter. The field is the whole text after its `$` or `${`, which starts with its name.
    Parameter(&'a str),
    /// `$(...)`, `<(...)` or backquotes, with the commands in them.
    Substitution(&'a str),
}

/// The expansions in the raw text of a word, or in a here-document, where quotes have no effect.
pub(super) fn expansions(text: &str, is_here_document: bool) -> Vec<Expansion<'_>> {
    let mut found = Vec::new();
    let mut in_double_quotes = is_here_document;
    let mut remaining = text;
    while let Some(c) = remaining.chars().next() {
        let rest = &remaining[c.len_utf8()..];
        let length_up_to = |end: char| rest.find(end).map_or(rest.len(), |offset| offset + 1);
        let skipped_len = match c {
            '\\' => rest.chars().next().map_or(0, char::len_utf8),
            '"' if !is_here_document => {
                in_double_quotes = !in_double_quotes;
                0
            }
            '\'' if !in_double_quotes => length_up_to('\''),
            '$' if !in_double_quotes && rest.starts_with('\'') => {
                escaped_quote_len(rest).unwrap_or(rest.len())
            }
            '`' => {
                let len = length_up_to('`');
                found.push(Expansion::Substitution(rest[..len].trim_end_matches('`')));
                len
            }
            // Arithmetic, which may contain further expansions.
            '$' if rest.starts_with("((") => 0,
            '$' | '<' if rest.starts_with('(') && (c == '$' || !in_double_quotes) => {
                let len = bracketed_len(rest, '(', ')').unwrap_or(rest.len());
                let commands = &rest[1..len];
                found.push(Expansion::Substitution(commands.strip_suffix(')').unwrap_or(commands)));
                len
            }
            '$' => {
                found.push(Expansion::Parameter(rest.strip_prefix('{').unwrap_or(rest)));
                0
            }
            _ => 0,
        };
        remaining = &rest[skipped_len..];
    }
    found
}

/// The length in bytes of `text`, which starts with `open`, up to and including the matching
/// `close`.
fn bracketed_len(text: &str, open: char, close: char) -> Option<usize> {
    let mut depth = 0_usize;
    let mut open_quote = None;
    let mut is_escaped = false;
    for (offset, c) in text.char_indices() {
        match open_quote {
            _ if std::mem::take(&mut is_escaped) => {}
            None | Some('"') if c == '\\' => is_escaped = true,
            Some(opening) => open_quote = Some(opening).filter(|opening| *opening != c),
            None if c == '"' || c == '\'' => open_quote = Some(c),
            None if c == open => depth += 1,
            None if c == close && depth <= 1 => return Some(offset + 1),
            None if c == close => depth -= 1,
            None => {}
        }
    }
    None
}

/// Parses a script. Returns `None` if its syntax is invalid or not supported.
pub(super) fn parse(script: &str) -> Option<CommandList> {
    let tokens = tokenize(script)?;
    let mut parser = Parser { rest: &tokens, depth: 0 };
    parser.parse_list().filter(|_| parser.rest.is_empty())
}

struct Parser<'a> {
    /// The tokens that have not been consumed yet.
    rest: &'a [Token],
    depth: usize,
}

impl<'a> Parser<'a> {
    fn is_at(&self, candidates: &[&str]) -> bool {
        self.rest.first().is_some_and(|token| candidates.contains(&token.raw.as_str()))
    }

    /// Consumes the next token if it is one of `candidates`. Returns whether it did.
    fn consume(&mut self, candidates: &[&str]) -> bool {
        let is_match = self.is_at(candidates);
        self.rest = &self.rest[usize::from(is_match)..];
        is_match
    }

    fn next_token(&mut self) -> Option<&'a Token> {
        let (first, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(first)
    }

    fn skip_newlines(&mut self) {
        while self.consume(&["\n"]) {}
    }

    /// Consumes and returns the tokens up to and including `end`.
    fn consume_through(&mut self, end: &str) -> Option<Vec<Token>> {
        let end_index = self.rest.iter().position(|token| token.raw == end)?;
        let (consumed, rest) = self.rest.split_at(end_index + 1);
        self.rest = rest;
        Some(consumed.to_vec())
    }

    fn parse_list(&mut self) -> Option<CommandList> {
        let mut list = Vec::new();
        loop {
            while self.consume(&["\n", ";"]) {}
            if self.rest.is_empty() || self.is_at(&LIST_TERMINATORS) {
                return Some(list);
            }
            let is_fallback = false;
            let mut pipelines = vec![self.parse_pipeline(is_fallback)?];
            while self.is_at(&["&&", "||"]) {
                let is_fallback = self.next_token()?.raw == "||";
                pipelines.push(self.parse_pipeline(is_fallback)?);
            }
            list.push(AndOrList { pipelines, is_background: self.consume(&["&"]) });
        }
    }

    fn parse_list_until(&mut self, end: &str) -> Option<CommandList> {
        self.parse_list().filter(|_| self.consume(&[end]))
    }

    fn parse_pipeline(&mut self, is_fallback: bool) -> Option<Pipeline> {
        let mut statements = vec![self.parse_statement()?];
        while self.consume(&["|", "|&"]) {
            statements.push(self.parse_statement()?);
        }
        Some(Pipeline { statements, is_fallback })
    }

    fn parse_statement(&mut self) -> Option<Statement> {
        self.skip_newlines();
        self.consume(&["time"]);
        if self.depth == DEPTH_MAX {
            return None;
        }
        self.depth += 1;
        let is_name_then_parenthesis = self.rest.get(1).is_some_and(|second| second.raw == "(");
        let statement = if self.consume(&["("]) {
            Statement::Subshell(self.parse_list_until(")")?)
        } else if self.consume(&["{"]) {
            Statement::Group(self.parse_list_until("}")?)
        } else if self.is_at(&["[["]) {
            Statement::Simple(self.consume_through("]]")?)
        } else if self.consume(&["if"]) {
            self.parse_if()?
        } else if self.consume(&["case"]) {
            self.parse_case()?
        } else if self.consume(&["for", "select", "while", "until"]) {
            self.consume_through("do")?;
            Statement::Loop(self.parse_list_until("done")?)
        } else if self.consume(&["function"]) || is_name_then_parenthesis {
            let name = self.next_token()?.text.clone();
            self.consume_through("{")?;
            Statement::Function(name, self.parse_list_until("}")?)
        } else {
            self.parse_simple_command()?
        };
        while self.rest.first().is_some_and(Token::is_redirection) {
            // Skip the operator and its target.
            self.rest = self.rest.get(2..)?;
        }
        self.depth -= 1;
        Some(statement)
    }

    fn parse_simple_command(&mut self) -> Option<Statement> {
        let initial_token_count = self.rest.len();
        let mut words = Vec::new();
        while let Some(token) = self.rest.first() {
            if token.is_redirection() {
                // Skip the operator and its target.
                self.rest = self.rest.get(2..)?;
            } else if token.is_operator {
                break;
            } else {
                words.push(self.next_token()?.clone());
            }
        }
        (self.rest.len() < initial_token_count).then_some(Statement::Simple(words))
    }

    fn parse_if(&mut self) -> Option<Statement> {
        let condition = self.consume_through("then")?;
        let mut bodies = vec![self.parse_list()?];
        while self.consume(&["else"])
            || self.is_at(&["elif"]) && self.consume_through("then").is_some()
        {
            bodies.push(self.parse_list()?);
        }
        self.consume(&["fi"]).then_some(Statement::Branches(condition, bodies))
    }

    fn parse_case(&mut self) -> Option<Statement> {
        let subject = self.consume_through("in")?;
        let mut bodies = Vec::new();
        loop {
            self.skip_newlines();
            if self.consume(&["esac"]) {
                return Some(Statement::Branches(subject, bodies));
            }
            self.consume_through(")")?;
            bodies.push(self.parse_list()?);
            self.consume(&[";;", ";&", ";;&"]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn operators_in_quotes_substitutions_and_here_documents_are_not_tokens() {
        let script = "a 'b;c' \"d|$(e \"f;\")\" g\\;h 2>&1 <<END # i; j\nk; l\nEND\nm=(n o)";
        let texts: Vec<String> =
            tokenize(script).unwrap().into_iter().map(|token| token.text).collect();
        let expected =
            ["a", "b;c", "d|$(e \"f;\")", "g;h", ">&", "1", "<<", "END", "\n", "m=(n o)"];
        assert_eq!(texts, expected);
        assert!(parse(&"( ".repeat(100_000)).is_none());
    }

    proptest! {
        #[test]
        fn any_text_is_parsed_without_a_panic(
            script in "(if |then |fi|do |done|case | in |[aä2 \n;&|(){}<>$'\"`\\\\#=]){0,30}"
        ) {
            let _ = (parse(&script), super::super::outline::ShellOutline::of(&script));
        }
    }
}
