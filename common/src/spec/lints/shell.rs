//! A parser for as much of the POSIX shell and bash as the lints need.
//!
//! Nothing is expanded or executed. Text that the parser does not understand gets no warning.

/// Nesting of compound commands beyond which parsing stops.
const DEPTH_MAX: usize = 32;
/// Longer ones come first.
const OPERATORS: [&str; 24] = [
    "&>>", "<<<", "<<-", ";;&", "&&", "||", "|&", ";;", ";&", "<<", ">>", ">&", "<&", ">|", "<>",
    "&>", ";", "&", "|", "(", ")", "<", ">", "\n",
];
/// Tokens that end a list of commands.
const LIST_ENDS: [&str; 12] =
    ["then", "elif", "else", "fi", "do", "done", "esac", "}", ")", ";;", ";&", ";;&"];

/// A word or an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Token {
    /// As it is written.
    pub(super) raw: String,
    /// Without quotes and escapes.
    pub(super) text: String,
    pub(super) is_operator: bool,
}

impl Token {
    /// A word of a command that no shell reads.
    pub(super) fn literal(text: &str) -> Token {
        Token { raw: text.into(), text: text.into(), is_operator: false }
    }

    fn is_redirection(&self) -> bool {
        self.is_operator && self.raw.contains(['<', '>'])
    }
}

/// Commands that run one after the other.
pub(super) type List = Vec<Chain>;

/// Pipelines that are joined by `&&` and `||`.
#[derive(Clone, Debug)]
pub(super) struct Chain {
    pub(super) pipelines: Vec<Pipeline>,
    pub(super) in_background: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Pipeline {
    pub(super) commands: Vec<Statement>,
    /// Whether `||` precedes it.
    pub(super) is_fallback: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Statement {
    /// Without its redirections.
    Simple(Vec<Token>),
    Group(List),
    Subshell(List),
    /// `if` and `case`, with the tokens of the first condition.
    Branches(Vec<Token>, Vec<List>),
    /// The body of `for`, `while` and `until`.
    Loop(List),
    Function(String, List),
}

/// The tokens of a script, without comments and here-documents; none: a quote is not closed.
pub(super) fn tokens(script: &str) -> Option<Vec<Token>> {
    let mut rest = script;
    let mut tokens = Vec::<Token>::new();
    let mut delimiters: Vec<String> = Vec::new();
    loop {
        rest = rest.trim_start_matches([' ', '\t', '\r']);
        let after_digits = rest.trim_start_matches(|c: char| c.is_ascii_digit());
        if after_digits.starts_with(['<', '>']) {
            rest = after_digits;
        }
        let is_word = ["((", "<(", ">("].iter().any(|start| rest.starts_with(start));
        let operator = OPERATORS.iter().find(|operator| !is_word && rest.starts_with(**operator));
        if rest.is_empty() {
            return Some(tokens);
        } else if let Some(next_line) = rest.strip_prefix("\\\n") {
            rest = next_line;
        } else if rest.starts_with('#') {
            rest = &rest[rest.find('\n').unwrap_or(rest.len())..];
        } else if let Some(operator) = operator {
            rest = &rest[operator.len()..];
            tokens.push(Token { is_operator: true, ..Token::literal(operator) });
            if *operator == "\n" {
                rest = delimiters.drain(..).fold(rest, |rest, end| after_here_document(rest, &end));
            }
        } else {
            let word = word(rest)?;
            rest = &rest[word.raw.len()..];
            if tokens.last().is_some_and(|last| matches!(last.raw.as_str(), "<<" | "<<-")) {
                delimiters.push(word.text.clone());
            }
            tokens.push(word);
        }
    }
}

fn after_here_document<'a>(text: &'a str, delimiter: &str) -> &'a str {
    let mut end = 0;
    for line in text.split_inclusive('\n') {
        end += line.len();
        if line.trim() == delimiter {
            break;
        }
    }
    &text[end..]
}

/// The word at the start of a text. It is never empty.
fn word(source: &str) -> Option<Token> {
    let mut at = 0;
    let mut text = String::new();
    let mut in_quotes = false;
    while let Some(c) = source[at..].chars().next() {
        let rest = &source[at + c.len_utf8()..];
        let takes_parenthesis = match c {
            '$' => true,
            '<' | '>' | '(' => at == 0,
            _ => !in_quotes && "=@!+*?".contains(c),
        };
        let len = match c {
            '\\' => {
                let next = rest.chars().next()?;
                text.extend((in_quotes && !"$`\"\\\n".contains(next)).then_some('\\'));
                text.extend((next != '\n').then_some(next));
                at += 1 + next.len_utf8();
                continue;
            }
            '"' => {
                (in_quotes, at) = (!in_quotes, at + 1);
                continue;
            }
            '\'' if !in_quotes => {
                let end = rest.find('\'')?;
                text.push_str(&rest[..end]);
                at += end + 2;
                continue;
            }
            '`' => rest.find('`')? + 2,
            '$' if rest.starts_with('{') => 1 + enclosed(rest, '{', '}')?,
            '(' if at == 0 => enclosed(source, '(', ')')?,
            _ if takes_parenthesis && rest.starts_with('(') => 1 + enclosed(rest, '(', ')')?,
            _ if at > 0 && !in_quotes && " \t\r\n;&|()<>".contains(c) => break,
            _ => c.len_utf8(),
        };
        text.push_str(&source[at..at + len]);
        at += len;
    }
    (!in_quotes).then(|| Token { raw: source[..at].into(), text, is_operator: false })
}

/// The length of a text up to and including the bracket that closes its first one.
fn enclosed(text: &str, open: char, close: char) -> Option<usize> {
    let mut depth = 0_usize;
    let mut quote = None;
    let mut is_escaped = false;
    for (at, c) in text.char_indices() {
        match quote {
            _ if std::mem::take(&mut is_escaped) => {}
            None | Some('"') if c == '\\' => is_escaped = true,
            Some(opening) => quote = Some(opening).filter(|opening| *opening != c),
            None if c == '"' || c == '\'' => quote = Some(c),
            None if c == open => depth += 1,
            None if c == close && depth <= 1 => return Some(at + 1),
            None if c == close => depth -= 1,
            None => {}
        }
    }
    None
}

/// The commands of a script; none: its syntax is wrong or not supported.
pub(super) fn parse(script: &str) -> Option<List> {
    let tokens = tokens(script)?;
    let mut parser = Parser { rest: &tokens, depth: 0 };
    parser.list().filter(|_| parser.rest.is_empty())
}

struct Parser<'a> {
    rest: &'a [Token],
    depth: usize,
}

impl<'a> Parser<'a> {
    fn is_at(&self, any: &[&str]) -> bool {
        self.rest.first().is_some_and(|token| any.contains(&token.raw.as_str()))
    }

    /// Consumes the next token if it is one of these.
    fn eat(&mut self, any: &[&str]) -> bool {
        let found = self.is_at(any);
        self.rest = &self.rest[usize::from(found)..];
        found
    }

    fn next(&mut self) -> Option<&'a Token> {
        let (first, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(first)
    }

    fn skip_newlines(&mut self) {
        while self.eat(&["\n"]) {}
    }

    /// Consumes tokens up to and including `end`.
    fn through(&mut self, end: &str) -> Option<Vec<Token>> {
        let at = self.rest.iter().position(|token| token.raw == end)?;
        let (taken, rest) = self.rest.split_at(at + 1);
        self.rest = rest;
        Some(taken.to_vec())
    }

    fn list(&mut self) -> Option<List> {
        let mut list = Vec::new();
        loop {
            while self.eat(&["\n", ";"]) {}
            if self.rest.is_empty() || self.is_at(&LIST_ENDS) {
                return Some(list);
            }
            let mut pipelines = vec![self.pipeline(false)?];
            while self.is_at(&["&&", "||"]) {
                let is_fallback = self.next()?.raw == "||";
                pipelines.push(self.pipeline(is_fallback)?);
            }
            list.push(Chain { pipelines, in_background: self.eat(&["&"]) });
        }
    }

    fn list_until(&mut self, end: &str) -> Option<List> {
        self.list().filter(|_| self.eat(&[end]))
    }

    fn pipeline(&mut self, is_fallback: bool) -> Option<Pipeline> {
        let mut commands = vec![self.statement()?];
        while self.eat(&["|", "|&"]) {
            commands.push(self.statement()?);
        }
        Some(Pipeline { commands, is_fallback })
    }

    fn statement(&mut self) -> Option<Statement> {
        self.skip_newlines();
        self.eat(&["time"]);
        if self.depth == DEPTH_MAX {
            return None;
        }
        self.depth += 1;
        let is_function = self.rest.get(1).is_some_and(|second| second.raw == "(");
        let statement = match () {
            () if self.eat(&["("]) => Statement::Subshell(self.list_until(")")?),
            () if self.eat(&["{"]) => Statement::Group(self.list_until("}")?),
            () if self.is_at(&["[["]) => Statement::Simple(self.through("]]")?),
            () if self.eat(&["if"]) => self.conditional()?,
            () if self.eat(&["case"]) => self.case()?,
            () if self.eat(&["for", "select", "while", "until"]) => {
                self.through("do")?;
                Statement::Loop(self.list_until("done")?)
            }
            () if self.eat(&["function"]) || is_function => {
                let name = self.next()?.text.clone();
                self.through("{")?;
                Statement::Function(name, self.list_until("}")?)
            }
            () => self.simple()?,
        };
        while self.rest.first().is_some_and(Token::is_redirection) {
            self.rest = self.rest.get(2..)?;
        }
        self.depth -= 1;
        Some(statement)
    }

    fn simple(&mut self) -> Option<Statement> {
        let before = self.rest.len();
        let mut words = Vec::new();
        while let Some(token) = self.rest.first() {
            match token.is_operator {
                true if token.is_redirection() => self.rest = self.rest.get(2..)?,
                true => break,
                false => words.push(self.next()?.clone()),
            }
        }
        (self.rest.len() < before).then_some(Statement::Simple(words))
    }

    fn conditional(&mut self) -> Option<Statement> {
        let condition = self.through("then")?;
        let mut bodies = vec![self.list()?];
        while self.eat(&["else"]) || self.is_at(&["elif"]) && self.through("then").is_some() {
            bodies.push(self.list()?);
        }
        self.eat(&["fi"]).then_some(Statement::Branches(condition, bodies))
    }

    fn case(&mut self) -> Option<Statement> {
        let subject = self.through("in")?;
        let mut bodies = Vec::new();
        loop {
            self.skip_newlines();
            if self.eat(&["esac"]) {
                return Some(Statement::Branches(subject, bodies));
            }
            self.through(")")?;
            bodies.push(self.list()?);
            self.eat(&[";;", ";&", ";;&"]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn quotes_substitutions_and_here_documents_hide_operators() {
        let script = "a 'b;c' \"d|$(e \"f;\")\" g\\;h 2>&1 <<END # i; j\nk; l\nEND\nm=(n o)";
        let texts: Vec<String> = tokens(script).unwrap().into_iter().map(|it| it.text).collect();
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
            let _ = parse(&script);
        }
    }
}
