//! Extracts the examples and the `yard` commands from a Markdown page.

/// One action of a user who follows a page.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    WriteFile { name: String, text: String },
    RunScript(Script),
}

/// An `sh` block that runs in a test.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Script {
    /// The line number of the opening code fence, counted from 1.
    pub(super) line_number: usize,
    pub(super) text: String,
    /// The line to type, if the block needs a terminal.
    pub(super) terminal_input: Option<String>,
    /// The lines that the block must print.
    pub(super) expected_lines: Vec<String>,
}

/// A fenced code block.
struct Block<'a> {
    line_number: usize,
    language: &'a str,
    /// The text of an HTML comment on the line before the block: `expect` (the block is the
    /// expected output of the previous script), `not run: REASON`, or `terminal: INPUT`.
    marker: Option<&'a str>,
    text: String,
}

/// A page, split into fenced blocks and everything else.
struct SplitPage<'a> {
    blocks: Vec<Block<'a>>,
    prose: String,
}

fn split_page(page: &str) -> SplitPage<'_> {
    let mut result = SplitPage { blocks: Vec::new(), prose: String::new() };
    let mut marker = None;
    let mut lines = page.lines().enumerate();
    while let Some((index, line)) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            let mut text = String::new();
            for (_, line) in lines.by_ref().take_while(|(_, line)| *line != "```") {
                text.push_str(line);
                text.push('\n');
            }
            result.blocks.push(Block {
                line_number: index + 1,
                language,
                marker: marker.take(),
                text,
            });
        } else {
            assert!(marker.is_none(), "line {index}: a marker must directly precede its block");
            marker = line.strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix(" -->"));
            result.prose.push_str(line);
            result.prose.push(' ');
        }
    }
    result
}

/// Returns the file name from a first line such as `# train.py`.
fn declared_file_name(text: &str) -> Option<&str> {
    let name = text.lines().next()?.strip_prefix("# ")?;
    (name.contains('.') && !name.contains(' ')).then_some(name)
}

/// The steps of a page, in order.
pub(super) fn parse_steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for Block { line_number, language, marker, text } in split_page(page).blocks {
        let terminal_input = marker.and_then(|marker| marker.strip_prefix("terminal: "));
        match marker {
            Some("expect") => match steps.last_mut() {
                Some(Step::RunScript(script)) => {
                    script.expected_lines.extend(text.lines().map(String::from))
                }
                _ => panic!("line {line_number}: expected output must follow a block that runs"),
            },
            Some(marker) if marker.starts_with("not run: ") => {}
            Some(marker) if terminal_input.is_none() => {
                panic!("line {line_number}: unknown marker {marker:?}")
            }
            _ if language == "sh" => {
                let terminal_input = terminal_input.map(String::from);
                steps.push(Step::RunScript(Script {
                    line_number,
                    text,
                    terminal_input,
                    expected_lines: Vec::new(),
                }));
            }
            _ => {
                if let Some(name) = declared_file_name(&text).map(String::from) {
                    steps.push(Step::WriteFile { name, text });
                }
            }
        }
    }
    steps
}

/// The arguments, up to `--`, of each `yard` command in `sh` blocks and in inline code.
pub(super) fn extract_yard_commands(page: &str) -> Vec<Vec<String>> {
    let SplitPage { blocks, prose } = split_page(page);
    let shell_blocks = blocks.iter().filter(|block| block.language == "sh");
    let scripts: String = shell_blocks.map(|block| block.text.replace("\\\n", " ")).collect();
    // Every second piece between backticks is inline code.
    let inline_commands =
        prose.split('`').skip(1).step_by(2).filter(|code| code.starts_with("yard "));

    let mut commands = Vec::new();
    for line in scripts.lines().chain(inline_commands) {
        let tokens = split_shell_tokens(line);
        for command in tokens.split(|token| token == ";") {
            if let Some(yard_index) = command.iter().position(|token| token == "yard") {
                let arguments = command[yard_index + 1..].iter().take_while(|token| *token != "--");
                commands.push(arguments.cloned().collect());
            }
        }
    }
    commands
}

/// Splits a shell line into arguments without expanding them. Each operator becomes `;`.
fn split_shell_tokens(line: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    let mut token = String::new();
    let mut open_quote: Option<char> = None;
    for character in line.chars() {
        match (open_quote, character) {
            (Some(quote), _) if character == quote => open_quote = None,
            (Some(_), _) => token.push(character),
            (None, '\'' | '"') => open_quote = Some(character),
            (None, '#') if token.is_empty() => break,
            (None, ' ') => tokens.push(std::mem::take(&mut token)),
            (None, ';' | '|' | '&' | '<' | '>' | '(' | ')') => {
                tokens.extend([std::mem::take(&mut token), ";".to_string()]);
            }
            (None, _) => token.push(character),
        }
    }
    tokens.push(token);
    tokens.retain(|token| !token.is_empty());
    tokens
}

#[test]
fn markers_select_the_steps() {
    let page = "```python\n# a.py\n```\n```yaml\n# job: not a file.\n```\n\
                <!-- not run: needs GPUs -->\n```sh\nskipped\n```\n\
                <!-- terminal: exit -->\n```sh\nbash\n```\n<!-- expect -->\n```text\nexit\n```\n";
    let write_step = Step::WriteFile { name: "a.py".into(), text: "# a.py\n".into() };
    let script = Script {
        line_number: 12,
        text: "bash\n".into(),
        terminal_input: Some("exit".into()),
        expected_lines: vec!["exit".into()],
    };
    assert_eq!(parse_steps(page), [write_step, Step::RunScript(script)]);
}

#[test]
fn commands_are_found_in_scripts_and_prose() {
    let page = "Run `yard why\nlast`, not `ls`.\n<!-- not run: needs GPUs -->\n```sh\n\
                id=$(yard submit \\\n --set 'a={b: c}' -- yard x) # yard y\n\
                yard ls | grep a\n```\n";
    let expected = [vec!["submit", "--set", "a={b: c}"], vec!["ls"], vec!["why", "last"]];
    assert_eq!(extract_yard_commands(page), expected);
}
